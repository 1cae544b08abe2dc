//! Keeps all intact entries of a companion, the group in which hardlog-raft-engine stores key-values.
//!
//! They do not depend on each other, and no leader replaces them. A cut would lose all later values,
//! including those that preceded the damage and have only been moved since. Each unusable entry
//! before an intact one therefore gets an empty payload, which the adapter counts as a lost change.

use super::{LogPlan, LogPlanner, Planned};
use crate::{
    batch::state::LogState,
    clients::is_companion,
    hard_state::data_loss::DataLoss,
    repair::{Loss, replica::Source},
};

impl LogPlanner<'_> {
    /// Returns `None` unless the log is a companion that would otherwise be cut.
    pub(super) fn plan_companion(&self) -> Planned<Option<LogPlan>> {
        let log = self.ours.log;
        let old = &log.ledger.state;
        let (codec, log_id) = (&self.ours.store.codec, self.ours.log_id());
        let slot = |key| old.slots.get(&key)?.decode(codec, log_id, key).ok();
        let is_companion = log.key.is_some() && is_companion(slot);
        if !is_companion || self.theirs.is_some() || self.repair_options.is_manual_edit() {
            return Ok(None);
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
        let next = sources.last().map_or(old.first, |source| source.last + 1);
        let emptied = unusable.iter().filter(|range| range.first < next);
        let mut plan = LogPlan {
            emptied_count: emptied.map(|range| range.count()).sum(),
            state: LogState { next, ..old.clone() },
            sources,
            loss: loses.then(|| Loss { complete: 0, ..self.loss(first, last) }),
            unproven: log.unproven,
            ..self.empty_plan()
        };
        self.update_state(&mut plan, 0)?;
        if loses {
            plan.state.record_loss(DataLoss::SyncedData);
        }
        Ok(Some(plan))
    }
}
