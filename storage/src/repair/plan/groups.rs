//! Restores the damaged groups that a request does not select.
//!
//! With a replica, such a group is rebuilt only if it keeps its vote and every entry that no
//! snapshot covers and that can still be committed. Without one, the groups that the request is
//! willing to cut are planned as if each were selected. The time for one group does not depend on
//! their number.

use std::collections::BTreeMap;

use super::{LogPlan, Planner, estimate::estimate_lens, log::LogPlanner};
use crate::{
    assess::Assessment,
    batch::groups::GroupNumber,
    fs::Fs,
    repair::{
        GroupOutcome, Obstacle, Plan, Refusal, RepairError,
        build::SEGMENT_MAX,
        fingerprints::{self, FINGERPRINTS_MAX, Pair},
        salvage::LogSource,
    },
};

impl Planner<'_> {
    /// Plans each damaged added group that can be restored or cut, and records for each other
    /// damaged group why it stays as it is. An *added* group is any group but the default log.
    pub(super) fn restore_groups(
        &self,
        plan: &mut Plan,
        replica: Option<(&dyn Fs, &Assessment)>,
    ) -> Result<Vec<LogPlan>, RepairError> {
        let store = self.selected.store;
        let theirs = replica.iter().flat_map(|&(fs, store)| {
            store.logs.values().map(move |log| (log.key, LogSource::new(fs, store, log)))
        });
        let by_key: BTreeMap<_, _> = theirs.collect();
        let wanted = self.report.added().filter(|it| self.may_rebuild(it.number, false));
        let logs = wanted.filter_map(|group| store.logs.get(&group.number));
        let mut restored = Vec::new();
        let mut pairs = Vec::new();
        let mut count = 0_u64;
        for log in logs.filter(|log| self.diagnosis.damaged_groups.contains(&log.number)) {
            let pair = (LogSource { log, ..self.selected }, by_key.get(&log.key).copied());
            count = count.saturating_add(fingerprints::count(pair));
            if count > FINGERPRINTS_MAX {
                restored.extend(self.restore_together(plan, &std::mem::take(&mut pairs))?);
                count = fingerprints::count(pair);
            }
            pairs.push(pair);
        }
        restored.extend(self.restore_together(plan, &pairs)?);
        Ok(restored)
    }

    fn may_rebuild(&self, number: GroupNumber, drops_entries: bool) -> bool {
        let at = self.report.groups.partition_point(|group| group.number < number);
        self.request.repair_options.replica.is_some()
            || (self.request.may_cut)(&self.report.groups[at], drops_entries)
    }

    /// Plans groups with one pass that compares their entries, and one that measures them.
    fn restore_together(
        &self,
        plan: &mut Plan,
        pairs: &[Pair<'_>],
    ) -> Result<Vec<LogPlan>, RepairError> {
        let mut planned = Vec::new();
        for (&pair, fingerprints) in pairs.iter().zip(fingerprints::read_ahead(pairs)?) {
            let planner = self.log_planner(pair, &fingerprints);
            match plan_group(&planner)? {
                Ok(cut) if !self.may_rebuild(cut.number, cut.loss.is_some()) => {}
                Ok(rebuilt) => planned.push((pair, rebuilt)),
                Err(obstacle) => plan.record_group(planner.ours.log.key, Err(obstacle)),
            }
        }
        let logs: Vec<_> = planned.iter().map(|(pair, rebuilt)| (*pair, rebuilt)).collect();
        let lens = estimate_lens(self.selected.store, &logs)?;
        let mut restored = Vec::new();
        for ((_, rebuilt), len) in planned.into_iter().zip(lens) {
            if plan.bytes + self.selected.store.newest().end + len > SEGMENT_MAX {
                plan.record_group(rebuilt.key, Err(Obstacle::SegmentFull));
            } else {
                plan.bytes += len;
                plan.record_group(rebuilt.key, Ok(&rebuilt));
                restored.push(rebuilt);
            }
        }
        Ok(restored)
    }
}

/// Returns the plan for one group, or the reason why it must stay as it is.
fn plan_group(planner: &LogPlanner<'_>) -> Result<Result<LogPlan, Obstacle>, RepairError> {
    let log = planner.ours.log;
    if planner.repair_options.replica.is_none() {
        // Only the plan of a selected group can explain a lost start.
        let cut = planner.plan_selected()?;
        return Ok(if cut.lacks_base() { Err(Obstacle::NotRequested) } else { Ok(cut) });
    }
    let rebuilt = match planner.plan_unselected() {
        Err(RepairError::Refused(Refusal::ReplicaConflicts { index, .. })) => {
            return Ok(Err(Obstacle::ReplicaConflicts(index)));
        }
        other => other?,
    };
    let next = rebuilt.state.next;
    // A deposed leader's entries may outnumber those that replace them.
    let is_shortened = next < log.ledger.state.next && rebuilt.replaced_from.is_none();
    Ok(if rebuilt.vows_doubtful {
        Err(Obstacle::VoteMayBeLost)
    } else if !log.has_state() {
        Err(Obstacle::StateLost)
    } else if planner.theirs.is_none() {
        Err(Obstacle::NotInReplica)
    } else if rebuilt.trims_without_snapshot && rebuilt.trims_uncovered() {
        Err(Obstacle::EntriesLost(log.ledger.state.first))
    } else if rebuilt.lacks_base() {
        Err(Obstacle::SnapshotLost)
    } else if rebuilt.loss.is_some() || is_shortened || log.has_committed(next) {
        Err(Obstacle::EntriesLost(next))
    } else {
        Ok(rebuilt)
    })
}

impl Plan {
    /// Returns whether a group that is not selected loses entries.
    pub(in crate::repair) fn cuts_groups(&self) -> bool {
        self.groups.iter().any(|group| group.loss.is_some())
    }

    /// Records that an added group is rebuilt, or why it is not.
    pub(super) fn record_group(&mut self, key: Option<u64>, result: Result<&LogPlan, Obstacle>) {
        let at = self.groups.binary_search_by_key(&key, |group| Some(group.key));
        let Some(group) = at.ok().map(|at| &mut self.groups[at]) else { return };
        group.rebuilt = result.is_ok();
        group.obstacle = result.err();
        if let Ok(plan @ LogPlan { state, loss, trimmed, replaced_from, .. }) = result {
            group.fate = state.maybe_lost.map_or(GroupOutcome::Kept, |_| GroupOutcome::Doubtful);
            group.window = (state.first, state.next);
            group.loss = loss.filter(|_| key != self.group);
            group.trimmed = *trimmed;
            group.data_loss = state.data_loss();
            group.slots_doubtful = plan.may_have_older_slots();
            group.replaced_from = *replaced_from;
        }
    }
}
