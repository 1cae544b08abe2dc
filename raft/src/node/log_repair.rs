//! A log that does not open: what damage hides comes from the other members, and then it opens.
//!
//! Above: `start`, which has it run on the node's own thread. Below: [`hardlog::repair::Patient`], which
//! says what is wanted and mends, and the [`RecoveryMode`], which asks for it.

use std::time::Instant;

use hardlog::{
    Index, Log,
    repair::{Patient, RepairError, Want},
};

use super::recovery_mode::RecoveryMode;
use crate::{
    boot,
    error::Error,
    identity,
    message::NodeId,
    metrics,
    repair::{LogRepair, logging},
};

/// How it ended.
pub(super) enum RepairOutcome {
    /// The log is open.
    Log(Log),
    /// The node is to end.
    Stopped,
    /// A peer says that the disk was put back to an older copy.
    Refused(Box<Patient>, NodeId),
}

impl RecoveryMode {
    /// Fetches all that the log wants, and mends it. It then remembers who refused this disk.
    pub(super) fn repair_log(
        &mut self,
        mut patient: Box<Patient>,
        refused_by: Option<NodeId>,
    ) -> Result<RepairOutcome, Error> {
        let (id, begun) = (self.id(), Instant::now());
        let mut mending = LogRepair::default();
        let mut told = false;
        while let Some(want) = patient.wants() {
            let ask = mending.next_request(&want)?;
            if let Some((count, range)) = extent(&want) {
                self.publish_missing(count, range.0);
                if !std::mem::replace(&mut told, true) {
                    tracing::info!("{}", logging::faulty_entries(id, count, range, &self.peers()));
                }
            }
            let answer = match self.request(ask) {
                Err(Error::Disowned { by }) => return Ok(RepairOutcome::Refused(patient, by)),
                answer => answer?,
            };
            let Some((from, ask, give)) = answer else { return Ok(RepairOutcome::Stopped) };
            mending.on_response(&mut patient, (from, &ask, give)).map_err(Error::Log)?;
        }
        // It stands in the very segment that leaves the lost end out.
        let lost = patient.lost_end().then(|| patient.hard_state().term);
        let mut promises = boot::slots_after_repair(lost);
        promises.extend(refused_by.map(identity::rejected_slot));
        match patient.mend(&promises) {
            // It would bring back what its cluster has replaced.
            Ok((mut log, _)) if !mending.is_applied_to(&log) => {
                boot::mark_vote_in_doubt(&mut log)?;
                tracing::error!("the log was mended, and does not hold what the others gave");
                Err(Error::VoteInDoubt)
            }
            Ok((log, _)) => {
                metrics::entries_repaired(usize::try_from(mending.entries).unwrap_or(usize::MAX));
                match lost {
                    Some(_) => tracing::info!(
                        "node {id} lost the end of its log: it follows, and does not lead before a \
                         leader has sent that again"
                    ),
                    None => {
                        let took = begun.elapsed();
                        let text = logging::repaired(id, took, mending.entries, &mending.sources);
                        tracing::info!("{text}");
                    }
                }
                Ok(RepairOutcome::Log(log))
            }
            Err(RepairError::Log(error)) => Err(Error::Log(error)),
            Err(refused) => Err(Error::NotMended(refused.to_string())),
        }
    }
}

/// How many entries are wanted, the first and the last of them.
fn extent(want: &Want) -> Option<(u64, (Index, Index))> {
    let (first, last) = match *want {
        Want::Between { from, anchor } => (from, anchor.index.saturating_sub(1)),
        Want::Entry(lack) => (lack.id.index, lack.id.index),
        Want::Snapshot { reaches } => (1, reaches),
        _ => return None,
    };
    Some(((last + 1).saturating_sub(first), (first, last)))
}
