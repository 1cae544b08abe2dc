//! Keeps all intact entries of a companion, the group in which hardlog-raft-engine stores key-values.
//!
//! They do not depend on each other, and no leader replaces them. A cut would lose all later values,
//! including those that preceded the damage and have only been moved since. Each unusable entry
//! therefore gets an empty payload, which the adapter counts as a lost change. So do those at the end,
//! because an earlier trailer would make the remaining values look complete.

use super::{LogPlan, LogPlanner, Planned};
use crate::{
    clients::is_companion,
    hard_state::data_loss::DataLoss,
    repair::{Loss, replica::Source},
};

impl LogPlanner<'_> {
    /// Replaces the plan `cut` if the log is a companion, unless that plan loses nothing.
    pub(super) fn keep_companion(&self, cut: LogPlan) -> Planned {
        let log = self.ours.log;
        let old = &log.ledger.state;
        let (codec, log_id) = (&self.ours.store.codec, self.ours.log_id());
        let slot = |key| old.slots.get(&key)?.decode(codec, log_id, key).ok();
        let is_companion = log.key.is_some() && is_companion(slot);
        let is_restored = self.theirs.is_some() && cut.state.next >= old.next;
        if !is_companion || is_restored || self.repair_options.is_manual_edit() {
            return Ok(cut);
        }
        let (intact, unusable): (Vec<_>, Vec<_>) =
            log.ledger.parts(old.first..old.next).partition(|range| range.is_intact());
        let mut sources: Vec<Source> = Vec::new();
        for range in intact {
            match sources.last_mut() {
                Some(source) if source.last + 1 == range.first => source.last = range.last,
                _ => sources.push(Source { first: range.first, last: range.last, theirs: false }),
            }
        }
        let first = unusable.first().map_or(old.next, |range| range.first);
        let last = unusable.last().map(|range| range.last).filter(|_| !log.ledger.is_end_lost);
        let loses = last.is_some() || log.ledger.is_end_lost;
        let mut plan = LogPlan {
            emptied_count: unusable.iter().map(|range| range.count()).sum(),
            emptied_end: unusable.last().map_or(0, |range| range.last + 1),
            state: old.clone(),
            sources,
            loss: loses.then(|| Loss { complete: 0, ..self.loss(first, last) }),
            unproven: log.unproven,
            ..self.empty_plan()
        };
        self.update_state(&mut plan, 0)?;
        if loses {
            plan.state.record_loss(DataLoss::SyncedData);
        }
        Ok(plan)
    }
}
