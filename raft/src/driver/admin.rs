//! Administrative requests: membership changes and leadership transfers.
//!
//! A change is answered once its entry is committed. A transfer is answered once this node is no
//! longer the leader, or the core has aborted it. A request that cannot start is refused at once.
//!
//! A change of the voters takes effect as soon as it is appended, and cannot be undone without a
//! majority of the new voters. Unless it is forced, it is therefore proposed only after such a
//! majority has responded. Earlier responses do not count, because a node may have just failed.

use hardlog::{EntryId, Index, Term};

use super::Driver;
use crate::{
    call::{AdminCall, Cutoff},
    core::{Change, Lookup, Refused, RoleName, quorum::Tally},
    message::NodeId,
};

/// Election timeouts within which a majority of the new voters must respond.
const CHECK_TIMEOUTS: u32 = 2;

/// The requests in progress.
#[derive(Default)]
pub(super) struct PendingAdmin {
    checking: Option<CheckedChange>,
    changes: Vec<(EntryId, AdminCall<Index>)>,
    /// The term in which the transfer started, its target and its reply handle.
    transfer: Option<(Term, NodeId, AdminCall<NodeId>)>,
}

impl PendingAdmin {
    /// Drops the changes that have timed out, which reports an unknown outcome.
    pub(super) fn end_changes(&mut self, cutoff: Cutoff) {
        self.changes.retain(|(_, call)| !call.has_ended(cutoff));
    }
}

/// A change that waits for responses from a majority of the new voters.
struct CheckedChange {
    change: Change,
    call: AdminCall<Index>,
    /// The commit index when the change was requested. A voter whose log is shorter cannot help to
    /// commit the change, so it does not count as live.
    commit: Index,
    /// Ticks since the change was requested.
    ticks: u32,
}

impl Driver {
    pub(super) fn check_and_change(&mut self, change: Change, call: AdminCall<Index>) {
        if self.admin.checking.is_some() {
            return call.answer(Ok(Err(Refused::ChangeUnderWay)));
        }
        self.check(CheckedChange { change, call, commit: self.core.commit(), ticks: 0 });
    }

    pub(super) fn tick_admin(&mut self) {
        if let Some(pending) = self.admin.checking.take() {
            self.check(CheckedChange { ticks: pending.ticks + 1, ..pending });
        }
    }

    /// Proposes the change, refuses it, or keeps it until the next tick.
    fn check(&mut self, pending: CheckedChange) {
        let ticks_max = self.core.config().election_ticks_max.saturating_mul(CHECK_TIMEOUTS);
        match self.missing_voter(&pending) {
            Ok(None) => self.change(&pending.change, pending.call),
            Ok(Some(_)) if pending.ticks < ticks_max.saturating_add(self.core.sync_allowance()) => {
                self.admin.checking = Some(pending);
            }
            Ok(Some(id)) => pending.call.answer(Ok(Err(Refused::NotCaughtUp(id)))),
            Err(refused) => pending.call.answer(Ok(Err(refused))),
        }
    }

    /// Returns a voter that is not known to be live, if the change would leave no live majority.
    fn missing_voter(&self, pending: &CheckedChange) -> Result<Option<NodeId>, Refused> {
        let next = self.core.check_change(&pending.change)?;
        let is_live = |id| match self.core.followers().and_then(|peers| peers.get(&id)) {
            Some(peer) => peer.quiet_ticks() < pending.ticks && peer.matched >= pending.commit,
            None => id == self.core.id(),
        };
        let same_voters = next.voters() == self.core.membership().voters();
        if same_voters || next.tally(|id| Some(is_live(id))) == Tally::Won {
            return Ok(None);
        }
        Ok(next.voters().iter().chain(next.outgoing().iter()).find(|id| !is_live(*id)))
    }

    pub(super) fn end_grace(&mut self, call: AdminCall<bool>) {
        let ended = self.core.end_grace();
        if ended {
            tracing::warn!(
                "an operator ended the maybe_lost grace period; a plain majority elects"
            );
        }
        call.answer(Ok(Ok(ended)));
    }

    pub(super) fn change(&mut self, change: &Change, mut call: AdminCall<Index>) {
        match self.core.propose_membership(change) {
            Ok(id) => {
                call.mark_received(self.core.ticks());
                call.mark_outcome_unknown();
                self.admin.changes.push((id, call));
            }
            Err(refused) => call.answer(Ok(Err(refused))),
        }
    }

    /// Whether a request is waiting for the configuration entry at `index`.
    pub(crate) fn is_requested(&self, index: Index) -> bool {
        self.admin.changes.iter().any(|(id, _)| id.index == index)
    }

    /// Proposes a membership change if that is possible now, and ignores the result.
    pub(crate) fn try_change(&mut self, change: &Change) {
        let _later = self.core.propose_membership(change);
    }

    pub(super) fn start_leader_transfer(
        &mut self,
        to: Option<NodeId>,
        mut call: AdminCall<NodeId>,
    ) {
        match self.core.transfer_leadership(to) {
            Ok(_) if self.admin.transfer.is_some() => call.answer(Ok(Err(Refused::Transferring))),
            Ok(to) => {
                call.mark_outcome_unknown();
                self.admin.transfer = Some((self.core.term(), to, call));
            }
            Err(refused) => call.answer(Ok(Err(refused))),
        }
    }

    /// Answers the requests that have completed or can no longer complete.
    pub(super) fn answer_admin_requests(&mut self) {
        let (commit, term) = (self.core.commit(), self.core.term());
        let leads = self.core.role() == RoleName::Leader;
        let changes = std::mem::take(&mut self.admin.changes);
        for (id, call) in changes {
            let committed = id.index <= commit;
            if committed && self.core.term_at(id.index) == Lookup::Present(id.term) {
                call.answer(Ok(Ok(id.index)));
            } else if !committed && leads && id.term == term {
                self.admin.changes.push((id, call));
            } // Otherwise the call is dropped, which reports an unknown outcome.
        }
        let Some((started_in, to, call)) = self.admin.transfer.take() else { return };
        if !leads || term != started_in {
            call.answer(Ok(Ok(self.core.leader().unwrap_or(to))));
        } else if let Some(to) = self.core.transferring() {
            self.admin.transfer = Some((started_in, to, call));
        } else {
            call.answer(Ok(Err(Refused::GivenUp)));
        }
    }
}
