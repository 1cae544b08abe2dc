//! The batches of a run, and the logs that must result from them.
//!
//! They are computed in advance, so that every store receives the same batches and the timed path
//! neither draws random numbers nor allocates.

use bytes::Bytes;

use super::{Ready, settings::Settings};
use crate::{data::Rng, store::Result};

/// A group is trimmed when it has this many entries.
const TRIM_AT: u64 = 200;
/// The number of entries that a trim retains.
const RETAINED: u64 = 50;
/// Payloads repeat after this many bytes, which is far more than the window of LZ4.
const POOL_BYTES: usize = 1 << 20;

pub(super) struct Script {
    settings: Settings,
    /// The group and index of every entry, in the order of writing.
    steps: Vec<(u32, u32)>,
    /// Step `n` has payload `n % payloads.len()`.
    payloads: Vec<Bytes>,
    /// For each group, the steps whose entries remain at the end.
    live: Vec<Vec<usize>>,
}

impl Script {
    pub(super) fn new(settings: &Settings) -> Result<Self> {
        settings.check()?;
        let batch = settings.batch();
        let batch_count = usize::try_from(u64::from(settings.mib) << 20)?.div_ceil(batch.bytes());
        let mut rng = Rng(1);
        let mut steps: Vec<(u32, u32)> = Vec::with_capacity(batch_count * batch.count);
        let mut live = vec![Vec::<usize>::new(); settings.groups as usize];
        while steps.len() < batch_count * batch.count {
            let group = draw(settings, &mut rng);
            // The writers take the batches in turn, and each has its own groups.
            let writers = settings.writers as usize;
            if group as usize % writers != steps.len() / batch.count % writers {
                continue;
            }
            let log = &mut live[group as usize];
            let batch_start = steps.len() - steps.len() % batch.count;
            if log.last().is_some_and(|&step| step >= batch_start) {
                continue;
            }
            let last_index = log.last().map_or(0, |&step| steps[step].1);
            let index = last_index.checked_add(1).ok_or("a group has too many entries")?;
            log.push(steps.len());
            steps.push((group, index));
            if log.len() as u64 == TRIM_AT {
                log.drain(..usize::try_from(TRIM_AT - RETAINED)?);
            }
        }
        let payloads = rng.payloads((POOL_BYTES / batch.len).max(batch.count), batch.len);
        Ok(Self { settings: *settings, steps, payloads, live })
    }

    pub(super) const fn settings(&self) -> &Settings {
        &self.settings
    }

    pub(super) const fn batch_count(&self) -> usize {
        self.steps.len() / self.settings.batch().count
    }

    pub(super) fn batch(&self, number: usize) -> impl Iterator<Item = Ready<'_>> {
        let count = self.settings.batch().count;
        (number * count..(number + 1) * count).map(|step| self.ready(step))
    }

    fn ready(&self, step: usize) -> Ready<'_> {
        let (group, index) = self.steps[step];
        let index = u64::from(index);
        let is_full = index >= TRIM_AT && (index - TRIM_AT).is_multiple_of(TRIM_AT - RETAINED);
        Ready {
            group,
            index,
            payload: &self.payloads[step % self.payloads.len()],
            // The new entry is not replicated yet, so the commit index is that of the previous one.
            commit: self.settings.has_commit.then_some(index - 1),
            trim_before: is_full.then(|| index + 1 - RETAINED),
        }
    }

    /// Checks a group's entries and commit index after the last batch.
    pub(super) fn verify(&self, group: u32, entries: &[(u64, Bytes)], commit: u64) -> Result<()> {
        let readys = self.live[group as usize].iter().map(|&step| self.ready(step));
        let found = entries.iter().map(|(index, payload)| (*index, payload));
        if !found.eq(readys.clone().map(|ready| (ready.index, ready.payload))) {
            return Err(format!("the entries of group {group} differ from those written").into());
        }
        let written = readys.rev().find_map(|ready| ready.commit).unwrap_or(0);
        if commit != written {
            return Err(format!("group {group} has commit index {commit}, not {written}").into());
        }
        Ok(())
    }
}

/// Returns `floor(u³ × groups)` if the choice is skewed, and `floor(u × groups)` otherwise, for a
/// uniform `u` in `0..1`.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "below `groups`")]
fn draw(settings: &Settings, rng: &mut Rng) -> u32 {
    let uniform = f64::from(rng.next_u64() as u32) / (f64::from(u32::MAX) + 1.0);
    let position = if settings.is_skewed { uniform.powi(3) } else { uniform };
    (position * f64::from(settings.groups)) as u32
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn script() -> Script {
        Script::new(&Settings { groups: 8, batch_groups: 4, mib: 1, ..Settings::DEFAULT }).unwrap()
    }

    #[test]
    fn a_batch_has_distinct_groups_and_trims_a_log_of_200_entries_to_50() {
        let script = script();
        let mut firsts = [1; 8];
        for number in 0..script.batch_count() {
            let groups: BTreeSet<_> = script.batch(number).map(|ready| ready.group).collect();
            assert_eq!(groups.len(), 4);
            for ready in script.batch(number) {
                let first = &mut firsts[ready.group as usize];
                let expected = (ready.index + 1 - *first == 200).then(|| ready.index - 49);
                assert_eq!(ready.trim_before, expected);
                *first = expected.unwrap_or(*first);
            }
        }
        assert!(firsts[0] > 300, "{firsts:?}");
    }

    #[test]
    fn half_of_the_skewed_draws_fall_on_an_eighth_of_the_groups() {
        for (is_skewed, expected) in [(true, 4800..5200), (false, 1050..1450)] {
            let settings = Settings { is_skewed, ..Settings::DEFAULT };
            let mut rng = Rng(1);
            let hot = (0..10_000).filter(|_| draw(&settings, &mut rng) < settings.groups / 8);
            assert!(expected.contains(&hot.count()));
        }
    }

    #[test]
    fn a_missing_entry_a_wrong_payload_and_a_wrong_commit_index_are_detected() {
        let script = script();
        let readys = script.live[0].iter().map(|&step| script.ready(step));
        let mut entries: Vec<_> = readys.map(|r| (r.index, r.payload.clone())).collect();
        script.verify(0, &entries, 0).unwrap();
        assert!(script.verify(0, &entries[1..], 0).is_err());
        assert!(script.verify(0, &entries, 1).is_err());
        entries[0].1 = entries[1].1.clone();
        assert!(script.verify(0, &entries, 0).is_err());
    }
}
