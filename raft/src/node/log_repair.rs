//! Repairs a log that cannot be opened, with data from peers.
//!
//! This runs on the Raft thread before the node participates. [`hardlog::repair::DamagedLog`] lists
//! the missing data and performs the repair, and [`RecoveryMode`] sends the requests.

use std::{ops::RangeInclusive, time::Instant};

use hardlog::{
    Index, Log,
    repair::{DamagedLog, MissingData},
};

use super::{recovery_mode::RecoveryMode, recovery_steps::finish_log_repair};
use crate::{
    error::Error,
    message::NodeId,
    metrics,
    repair::{LogRepair, logging},
};

/// The result of [`RecoveryMode::repair_log`].
pub(super) enum RepairOutcome {
    /// The log is open.
    Log(Log),
    /// The node is shutting down.
    Stopped,
    /// This peer rejected the node because its directory was rolled back.
    Refused(Box<DamagedLog>, NodeId),
}

impl RecoveryMode {
    /// Fetches all missing data and repairs the log. `refused_by` is the peer, if any, that has
    /// rejected this node as rolled back; the rejection is recorded in the repaired log.
    pub(super) fn repair_log(
        &mut self,
        mut damaged: Box<DamagedLog>,
        refused_by: Option<NodeId>,
    ) -> Result<RepairOutcome, Error> {
        let (id, started) = (self.id(), Instant::now());
        let mut repair = LogRepair::default();
        let mut logged = false;
        while let Some(want) = damaged.missing() {
            let request = repair.next_request(&want)?;
            if let Some((count, range)) = extent(&want) {
                self.publish_missing(count, *range.start());
                if !std::mem::replace(&mut logged, true) {
                    tracing::info!("{}", logging::faulty_entries(id, count, range, &self.peers()));
                }
            }
            let answer = match self.request(request) {
                Err(Error::Disowned { by }) => return Ok(RepairOutcome::Refused(damaged, by)),
                answer => answer?,
            };
            let Some((from, request, response)) = answer else { return Ok(RepairOutcome::Stopped) };
            repair.on_response(&mut damaged, from, &request, response).map_err(Error::Log)?;
        }
        let lost_tail = damaged.lost_end();
        let (log, report) = finish_log_repair(*damaged, &repair, refused_by)?;
        self.handle.status_cell.opened(&report);
        metrics::entries_repaired(usize::try_from(repair.entries).unwrap_or(usize::MAX));
        if lost_tail {
            tracing::info!(
                "node {id} lost the tail of its log; it will not campaign until it has caught up \
                 with a leader"
            );
        } else {
            let text = logging::repaired(id, started.elapsed(), repair.entries, &repair.sources);
            tracing::info!("{text}");
        }
        Ok(RepairOutcome::Log(log))
    }
}

/// The number of missing entries, and their first and last indexes.
fn extent(want: &MissingData) -> Option<(u64, RangeInclusive<Index>)> {
    let (first, last) = match *want {
        MissingData::Between { from, anchor } => (from, anchor.index.saturating_sub(1)),
        MissingData::Entry(fault) => (fault.id.index, fault.id.index),
        MissingData::Snapshot { reaches: min_index } => (1, min_index),
        _ => return None,
    };
    Some(((last + 1).saturating_sub(first), first..=last))
}
