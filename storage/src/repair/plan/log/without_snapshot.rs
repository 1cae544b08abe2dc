//! Restores the start of a log whose application trims entries that no snapshot covers, because its
//! state machine is on disk.
//!
//! INVARIANT: the replica's first index becomes the log's only if the log shows that it was trimmed
//! that far, or if the caller accepts it. The local state machine may not have applied those entries.

use super::{
    LogPlan, LogPlanner,
    fallback::{check_may_follow, is_shown_to_continue},
};
use crate::{
    assess::{AssessedLog, ledger::accept::accept_entry},
    entry::EntryId,
    repair::{RepairError, salvage::LogSource},
    snapshot::continuity::{KnownId, leaves_gap},
};

impl LogPlanner<'_> {
    /// Returns `own`, or a better plan if the replica has trimmed without a snapshot.
    pub(super) fn plan_without_snapshot(
        &self,
        own: LogPlan,
        theirs: LogSource<'_>,
    ) -> Result<LogPlan, RepairError> {
        let replica = &theirs.log.ledger.state;
        let Some(prev) = uncovered_prev(theirs.log) else { return Ok(own) };
        let mut log = self.ours.log.clone();
        // The replica has committed `prev`, which by Log Matching confirms the entries up to there.
        let confirmed = log.ledger.entry_of(prev).filter(|own| own.term > 0);
        if let Some(id) = confirmed {
            log.ledger.confirm_through(id);
        }
        let mut trimmed = None;
        let oldest = self.ours.store.segments.first().map_or(0, |oldest| oldest.header.id);
        if own.trimmed.is_some() && !log.has_state() && replica.first <= own.state.first {
            // The start is only inferred. Lost batches may have held entries before the replica's.
            trimmed = log.lost_in.map(|_| self.loss(1, Some(prev.index)));
            log.ledger.lower_start_to(replica.first);
            log.ledger.state.prev = Some(prev);
        } else if may_lack_trim(&log)
            && let Some(last) = log.ledger.find_lost_trim(oldest, prev)
        {
            log.ledger.repeat_trim(last);
        }
        let plan = self.with_log(&log).plan_with_trim()?;
        let trimmed = plan.trimmed.or(trimmed);
        let confirmed_suspect = plan.confirmed_suspect.or(confirmed);
        let plan = LogPlan { confirmed_suspect, trimmed, trims_without_snapshot: true, ..plan };
        Ok(if plan.state.next >= own.state.next { plan } else { own })
    }

    /// Returns `own`, or a plan that drops the start of the log instead of its end, if the replica
    /// has trimmed the lost entries and a lost batch may have done the same.
    pub(super) fn offer_lost_trim(&self, own: LogPlan) -> Result<LogPlan, RepairError> {
        let ours = self.ours.log;
        let Some(theirs) = self.offline_replica() else { return Ok(own) };
        let Some(prev) = uncovered_prev(theirs.log) else { return Ok(own) };
        let is_needed = own.loss.is_some_and(|loss| loss.first <= prev.index);
        // The application cannot have applied an entry that its log never had.
        let had_prev = prev.index < ours.ledger.state.next || ours.has_committed(prev.index);
        let is_possible = had_prev && may_lack_trim(ours) && check_may_follow(ours, prev).is_ok();
        if !(is_needed && is_possible && is_shown_to_continue(self.ours, theirs, prev)?) {
            return Ok(own);
        }
        let mut log = ours.clone();
        accept_entry(&mut log.ledger, KnownId::Covered(prev));
        log.ledger.repeat_trim(prev);
        let plan = match self.with_log(&log).plan() {
            Ok(plan) if plan.loss.is_none() && plan.hopeless.is_none() => plan,
            Ok(_) | Err(RepairError::Refused(_)) => return Ok(own),
            Err(error) => return Err(error),
        };
        let first = own.trimmed.map_or(ours.ledger.state.first, |lost| lost.first);
        let trimmed = Some(self.loss(first, Some(plan.state.first - 1)));
        Ok(LogPlan { trimmed, trims_without_snapshot: true, ..plan })
    }
}

/// Returns the last entry that `log` has trimmed, unless its snapshot covers that.
fn uncovered_prev(log: &AssessedLog) -> Option<EntryId> {
    let state = &log.ledger.state;
    state.prev.filter(|_| state.mark.is_none_or(|mark| leaves_gap(mark.id, state.first)))
}

/// Returns whether a lost batch may have trimmed `log`. A later State would have repeated the trim,
/// like the slots.
const fn may_lack_trim(log: &AssessedLog) -> bool {
    log.lost_in.is_some() && log.slots_doubtful
}
