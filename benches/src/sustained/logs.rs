//! The Readys of each group, and the log that must result from them.
//!
//! Both follow from the group's last index, so the benchmark keeps one number per group.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use bytes::Bytes;

use super::{Ready, Store, shape::Payload};
use crate::{data::Rng, store::Result};

/// A group is trimmed when it has this many entries.
const TRIM_AT: u64 = 200;
/// The number of entries that a trim retains.
const RETAINED: u64 = 50;
/// The bytes from which payloads are cut. This is far more than the window of LZ4.
const POOL_LEN: usize = 8 << 20;

/// The payloads of all entries.
pub(super) struct Payloads {
    noise: Bytes,
    json: Bytes,
    len: usize,
}

impl Payloads {
    pub(super) fn new(len: u16) -> Self {
        Self {
            noise: Rng::new(1).bytes(POOL_LEN),
            json: Rng::new(2).json(POOL_LEN),
            len: len.into(),
        }
    }

    #[expect(clippy::cast_possible_truncation, reason = "any bits of a random number will do")]
    fn get(&self, group: u64, index: u64, payload: Payload) -> &[u8] {
        let pool = match payload {
            Payload::Noise => &self.noise,
            Payload::Json => &self.json,
        };
        let offset = Rng::new(group << 32 | index).next_u64() as usize % (POOL_LEN - self.len);
        &pool[offset..offset + self.len]
    }
}

/// What has been written to one store.
pub(super) struct Logs {
    last_indexes: Vec<AtomicU64>,
    writer_count: AtomicU64,
}

impl Logs {
    pub(super) fn new(groups: u32) -> Self {
        let last_indexes = (0..groups).map(|_| AtomicU64::new(0)).collect();
        Self { last_indexes, writer_count: AtomicU64::new(0) }
    }

    /// Returns a seed that no earlier writer thread of this store has had.
    pub(super) fn next_seed(&self) -> u64 {
        self.writer_count.fetch_add(1, Ordering::Relaxed)
    }

    pub(super) fn group_count(&self) -> usize {
        self.last_indexes.len()
    }

    /// Returns the next Ready of `group`, which the caller must write.
    pub(super) fn next_ready<'a>(
        &self,
        group: usize,
        payloads: &'a Payloads,
        payload: Payload,
    ) -> Ready<'a> {
        let previous = self.last_indexes[group].fetch_add(1, Ordering::Relaxed);
        let index = previous + 1;
        let first = first_index(index);
        Ready {
            group: group as u64,
            index,
            payload: payloads.get(group as u64, index, payload),
            commit: commit_index(index),
            trim_before: (first != first_index(previous)).then_some(first),
        }
    }

    /// Reads and verifies every group's log. Returns the number of entries, and the time of the
    /// reads alone.
    pub(super) fn replay(
        &self,
        store: &dyn Store,
        payloads: &Payloads,
    ) -> Result<(usize, Duration)> {
        let mut entry_count = 0;
        let mut took = Duration::ZERO;
        let mut entries = Vec::new();
        for (group, last) in (0..).zip(&self.last_indexes) {
            let started = Instant::now();
            entries.clear();
            let commit = store.replay(group, &mut entries)?;
            took += started.elapsed();
            entry_count += entries.len();
            let expected = Expected { group, last: last.load(Ordering::Relaxed), payloads };
            expected.verify(&entries, commit)?;
        }
        Ok((entry_count, took))
    }
}

/// The log that a group must have after the Ready with index `last`.
struct Expected<'a> {
    group: u64,
    last: u64,
    payloads: &'a Payloads,
}

impl Expected<'_> {
    fn verify(&self, entries: &[(u64, Bytes)], commit: u64) -> Result<()> {
        let Self { group, last, payloads } = *self;
        let indexes = first_index(last)..last + 1;
        if !entries.iter().map(|(index, _)| *index).eq(indexes.clone()) {
            return Err(format!("group {group} does not have exactly entries {indexes:?}").into());
        }
        for (index, found) in entries {
            // Which shape wrote an entry is not recorded, so it has two possible payloads.
            let written = [Payload::Noise, Payload::Json].map(|of| payloads.get(group, *index, of));
            if !written.contains(&&found[..]) {
                return Err(format!("entry {index} of group {group} has a wrong payload").into());
            }
        }
        let written = commit_index(last);
        if commit != written {
            return Err(format!("group {group} has commit index {commit}, not {written}").into());
        }
        Ok(())
    }
}

const fn first_index(last: u64) -> u64 {
    let trimmed_at_once = TRIM_AT - RETAINED;
    1 + last.saturating_sub(RETAINED) / trimmed_at_once * trimmed_at_once
}

/// The newest entry is not replicated yet, so the commit index is that of the previous one.
const fn commit_index(last: u64) -> u64 {
    last.saturating_sub(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_of_200_entries_is_trimmed_to_50() {
        let payloads = Payloads::new(256);
        let logs = Logs::new(1);
        let mut first = 1;
        for index in 1..1000 {
            let ready = logs.next_ready(0, &payloads, Payload::Noise);
            let expected = (index + 1 - first == 200).then(|| index - 49);
            assert_eq!((ready.index, ready.trim_before), (index, expected));
            first = expected.unwrap_or(first);
        }
    }

    #[test]
    fn a_missing_entry_a_wrong_payload_and_a_wrong_commit_index_are_detected() {
        let payloads = Payloads::new(256);
        let expected = Expected { group: 7, last: 3, payloads: &payloads };
        let entry = |index| (index, payloads.get(7, index, Payload::Json).to_vec().into());
        let mut entries: Vec<(u64, Bytes)> = (1..=3).map(entry).collect();
        expected.verify(&entries, 2).unwrap();
        assert!(expected.verify(&entries[1..], 2).is_err());
        assert!(expected.verify(&entries, 3).is_err());
        entries[0].1 = entries[1].1.clone();
        assert!(expected.verify(&entries, 2).is_err());
    }
}
