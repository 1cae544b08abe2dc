//! Restores the start of a log whose application trims entries that no snapshot covers, because its
//! state machine is on disk.
//!
//! INVARIANT: the replica's first index becomes the log's only if the log shows that it was trimmed
//! that far, if the replica is a backup of this log, or if the caller accepts it. The local state
//! machine may not have applied those entries.

use super::{LogPlan, LogPlanner, Planned, fallback::check_may_follow};
use crate::{
    assess::{AssessedLog, site::Site},
    batch::state::LogState,
    entry::EntryId,
    repair::{RepairError, salvage::LogSource},
    snapshot::continuity::{KnownId, leaves_gap},
};

impl LogPlanner<'_> {
    /// Returns `own`, or a better plan if the replica has trimmed without a snapshot.
    pub(super) fn plan_without_snapshot(&self, own: LogPlan, theirs: LogSource<'_>) -> Planned {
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
            log.ledger.repeat_trim(last.index + 1, Some(last));
        }
        let plan = self.with_log(&log).plan_with_trim()?;
        let trimmed = plan.trimmed.or(trimmed);
        let confirmed_suspect = plan.confirmed_suspect.or(confirmed);
        let plan = LogPlan { confirmed_suspect, trimmed, trims_without_snapshot: true, ..plan };
        Ok(if plan.state.next >= own.state.next { plan } else { own })
    }

    /// Returns `own`, or a plan that starts where a backup of this log starts, if that backup
    /// includes the lost batches. One of them has then trimmed or reset the log.
    pub(super) fn repeat_trim_of_backup(&self, own: LogPlan) -> Planned {
        let ours = self.ours.log;
        let Some(theirs) = self.offline_replica() else { return Ok(own) };
        let LogState { first, prev, .. } = theirs.log.ledger.state;
        let is_needed = own.loss.is_some_and(|loss| loss.first < first);
        let gap = ours.ledger.gap_after_entries_before(first);
        let gap = gap.filter(|gap| ours.lost_in == Some(gap.segment));
        let is_shown = gap.zip(backup_end(self.ours, theirs)).is_some_and(|(gap, end)| gap < end);
        if !(is_needed && is_shown && may_lack_trim(ours) && has_uncovered_start(theirs.log)) {
            return Ok(own);
        }
        let mut log = ours.clone();
        log.ledger.repeat_trim(first, prev);
        let Some(plan) = self.plan_if_complete(&log)? else { return Ok(own) };
        let dropped = self.loss(ours.ledger.state.first, Some(first - 1));
        let trimmed = plan.trimmed.or(Some(dropped).filter(|loss| loss.complete > 0));
        Ok(LogPlan { trimmed, ..plan })
    }

    /// Returns `own`, or a plan that drops the start of the log instead of its end, if the replica
    /// has trimmed the lost entries and a lost batch may have done the same.
    pub(super) fn offer_lost_trim(&self, own: LogPlan) -> Planned {
        let ours = self.ours.log;
        let Some(theirs) = self.offline_replica() else { return Ok(own) };
        let Some(prev) = uncovered_prev(theirs.log) else { return Ok(own) };
        let is_needed = own.loss.is_some_and(|loss| loss.first <= prev.index);
        // The application cannot have applied an entry that its log never had.
        let had_prev = prev.index < ours.ledger.state.next || ours.has_committed(prev.index);
        let is_possible = had_prev && may_lack_trim(ours) && check_may_follow(ours, prev).is_ok();
        if !(is_needed && is_possible && self.pair(theirs).is_shown_to_continue(prev)?) {
            return Ok(own);
        }
        let mut log = ours.clone();
        log.ledger.accept_entry(KnownId::Covered(prev));
        log.ledger.repeat_trim(prev.index + 1, Some(prev));
        let Some(plan) = self.plan_if_complete(&log)? else { return Ok(own) };
        let first = own.trimmed.map_or(ours.ledger.state.first, |lost| lost.first);
        Ok(LogPlan { trimmed: Some(self.loss(first, Some(plan.state.first - 1))), ..plan })
    }

    /// Plans `log`, whose lost trim has been repeated, unless it would still lose entries.
    fn plan_if_complete(&self, log: &AssessedLog) -> Planned<Option<LogPlan>> {
        match self.with_log(log).plan() {
            Ok(plan) if plan.loss.is_none() && plan.hopeless.is_none() => {
                Ok(Some(LogPlan { trims_without_snapshot: true, ..plan }))
            }
            Ok(_) | Err(RepairError::Refused(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// Returns where `theirs` ends, if `ours` has held all of its batches. A header has the log's id and
/// a random salt, and a copy that has been opened has a newest segment of its own.
fn backup_end(ours: LogSource<'_>, theirs: LogSource<'_>) -> Option<Site> {
    let newest = theirs.store.newest();
    let own = ours.segment(newest.header.id)?;
    // The damaged log may itself be an older backup.
    let is_prefix = own.header == newest.header && newest.end <= own.end;
    let end = Site { segment: newest.header.id, offset: newest.end };
    (is_prefix && ours.log.number == theirs.log.number).then_some(end)
}

/// Returns whether no snapshot of `log` covers the entries before its first.
fn has_uncovered_start(log: &AssessedLog) -> bool {
    let state = &log.ledger.state;
    state.mark.is_none_or(|mark| leaves_gap(mark.id, state.first))
}

/// Returns the last entry that `log` has trimmed, unless its snapshot covers that.
fn uncovered_prev(log: &AssessedLog) -> Option<EntryId> {
    log.ledger.state.prev.filter(|_| has_uncovered_start(log))
}

/// Returns whether a lost batch may have trimmed `log`. A later State would have repeated the trim,
/// like the slots.
const fn may_lack_trim(log: &AssessedLog) -> bool {
    log.lost_in.is_some() && log.slots_doubtful
}
