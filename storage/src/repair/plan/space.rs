//! Fits a plan to the free space.
//!
//! A new segment removes the damage from the directory, but may have to hold most of the log. If the
//! space for that is short, and the logs open and lack only entries that the replica has, the repair
//! refills those instead, as a running node would. The damaged bytes then stay until their segment is
//! reclaimed.

use super::{LogPlan, Planner};
use crate::{
    assess::{
        Assessment,
        defect::{Defect, Scope},
        effect::Effect,
        entries::read_unordered,
    },
    directory::Inventory,
    entry::Entry,
    error::Result,
    fs::{Access, Fs, is_known_to_lack},
    repair::{Plan, Refusal, Step, backup::FREE_SPACE_MARGIN, replica::Source, salvage::LogSource},
};

impl Planner<'_> {
    /// Returns the entries to refill in each of `logs`, if that has the result of rebuilding them.
    pub(super) fn as_refills(&self, logs: &[LogPlan]) -> Option<Vec<LogPlan>> {
        let store = self.selected.store;
        let is_refillable = |defect: &Defect| match (defect.effect, &defect.scope) {
            (Effect::Harmless, _) | (Effect::Degraded, Scope::Payload(..)) => true,
            (Effect::Degraded, Scope::Batches(_)) => {
                store.segment(defect.site.segment).is_some_and(|segment| segment.follows_index)
            }
            _ => false,
        };
        let is_possible = !self.mode.rewrite_all
            && self.mode.peer_slots.is_none()
            && !self.diagnosis.needs_segment
            && store.foreign.is_empty()
            && !store.is_newest_lost
            && logs.iter().flat_map(|log| &log.sources).any(|source| source.theirs)
            && store.defects.iter().all(is_refillable);
        logs.iter().map(|log| self.as_refill(log)).collect::<Option<_>>().filter(|_| is_possible)
    }

    fn as_refill(&self, plan: &LogPlan) -> Option<LogPlan> {
        let log = &self.selected.store.logs[&plan.number];
        let mut refill = plan.clone();
        refill.sources.retain(|source| source.theirs);
        let is_unreadable = |source: &Source| {
            let ranges = log.ledger.certain_ranges(source.first);
            ranges.take_while(|range| range.first <= source.last).all(|range| !range.is_intact())
        };
        let is_same = plan.state == log.ledger.state
            && (plan.loss, plan.trimmed, plan.replaced_from) == (None, None, None)
            && plan.snapshot_step.is_none()
            && plan.unusable_snapshots.is_empty()
            && log.corruption().is_none()
            && !log.ledger.is_uncertain()
            && refill.sources.iter().all(is_unreadable);
        is_same.then_some(refill)
    }

    /// Returns whether the new segment of `plan` is too long, or may leave no space for the backup
    /// and the open that go with it.
    pub(super) fn is_short_of_space(&self, plan: &Plan) -> bool {
        let needed = plan.bytes.saturating_mul(2);
        let fs = self.selected.fs;
        plan.hopeless.is_some()
            || fs.free_space().is_ok_and(|free| free == 0)
            || lack_of_space(fs, self.inventory, needed).is_some()
    }
}

impl Plan {
    /// Replaces the new segment with `refills` from the `replica`.
    pub(super) fn refill_instead(
        &mut self,
        refills: &[LogPlan],
        replica: Option<(&dyn Fs, &Assessment)>,
    ) -> Result<()> {
        /// An upper bound on a batch with one refill, apart from its payload.
        const OVERHEAD: u64 = 256;
        self.hopeless = None;
        for log in refills {
            let runs = log.sources.chunk_by(|a, b| a.last + 1 == b.first);
            self.steps.extend(
                runs.map(|run| Step::Refill(log.key, run[0].first, run[run.len() - 1].last)),
            );
        }
        self.steps.push(Step::Open);
        self.bytes = 0;
        read_refills(refills, replica, |_, entry| {
            self.bytes += entry.payload.len() as u64 + OVERHEAD;
            Ok(())
        })
    }
}

/// Passes each entry of `refills` to `each`, with the key of its group.
pub(in crate::repair) fn read_refills(
    refills: &[LogPlan],
    replica: Option<(&dyn Fs, &Assessment)>,
    mut each: impl FnMut(Option<u64>, Entry) -> Result<()>,
) -> Result<()> {
    let mut wanted = Vec::new();
    for log in refills {
        let Some(((fs, store), number)) = replica.zip(log.replica_number) else { continue };
        let theirs = LogSource::new(fs, store, &store.logs[&number]);
        wanted.extend(log.sources.iter().map(|source| theirs.entries(source.first..=source.last)));
    }
    read_unordered(&wanted, |request, entry| each(wanted[request].source.log.key, entry))
}

/// Returns the refusal of a repair that writes `len` bytes, if they do not fit even without the
/// temporary files. Only `apply` can find out about a file system that reports no free space.
pub(super) fn lack_of_space(fs: &dyn Fs, found: &Inventory, len: u64) -> Option<Refusal> {
    // `apply` writes the lock file before it makes its own check.
    let needed = len.saturating_add(FREE_SPACE_MARGIN + fs.block());
    let free = fs.free_space().ok().filter(|&free| is_known_to_lack(free, needed))?;
    // A crash during a rename can leave both names, and deleting one of them frees nothing.
    let is_sole = |dir, name| fs.open(dir, name, Access::Read)?.is_sole();
    let freed =
        found.temporary_files().filter(|&(dir, name, _)| is_sole(dir, name).unwrap_or(true));
    let free = freed.map(|(.., len)| len).fold(free, u64::saturating_add);
    let place = fs.root().display().to_string();
    (free < needed).then_some(Refusal::NoRoom { place, needed, free })
}
