//! Restores the start of a log whose application trims entries that no snapshot covers, because its
//! state machine is on disk.
//!
//! INVARIANT: the replica's first index never becomes the log's only because the replica has
//! trimmed further. The local state machine may not have applied those entries.

use super::{LogPlan, LogPlanner};
use crate::repair::{RepairError, salvage::LogSource};

impl LogPlanner<'_> {
    /// Returns `own`, or a better plan if the replica has trimmed without a snapshot.
    pub(super) fn plan_without_snapshot(
        &self,
        own: LogPlan,
        theirs: LogSource<'_>,
    ) -> Result<LogPlan, RepairError> {
        let replica = &theirs.log.ledger.state;
        let is_uncovered = |index| replica.mark.is_none_or(|mark| mark.id.index < index);
        let Some(prev) = replica.prev.filter(|prev| is_uncovered(prev.index)) else {
            return Ok(own);
        };
        let mut log = self.ours.log.clone();
        // The replica has committed `prev`, which by Log Matching confirms the entries up to there.
        let confirmed = Some(prev).filter(|prev| prev.term > 0);
        if let Some(id) = confirmed {
            log.ledger.confirm_through(id);
        }
        let mut trimmed = None;
        // A later State would have repeated the trim, like the slots.
        let may_lack_trim = log.lost_in.is_some() && log.slots_doubtful;
        let oldest = self.ours.store.segments.first().map_or(0, |oldest| oldest.header.id);
        if own.trimmed.is_some() && !log.has_state && replica.first <= own.state.first {
            // The start is only inferred. Lost batches may have held entries before the replica's.
            trimmed = log.lost_in.map(|_| self.loss(1, Some(prev.index)));
            log.ledger.lower_start_to(replica.first);
            log.ledger.state.prev = Some(prev);
        } else if may_lack_trim && let Some(last) = log.ledger.find_lost_trim(oldest, prev) {
            log.ledger.repeat_trim(last);
        }
        let plan = self.with_log(&log).plan_with_trim()?;
        let trimmed = plan.trimmed.or(trimmed);
        let confirmed_suspect = plan.confirmed_suspect.or(confirmed);
        let plan = LogPlan { confirmed_suspect, trimmed, trims_without_snapshot: true, ..plan };
        Ok(if plan.state.next >= own.state.next { plan } else { own })
    }
}
