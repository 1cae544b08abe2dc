//! Rules for a node with a lost tail, which may be missing entries that it acknowledged.
//!
//! Those entries are from the term of the loss, or an earlier one. Until it recovers:
//! - The node votes only for logs whose last entry is from a later term. The voters that elected
//!   that term's leader had either lost nothing or followed this same rule, so such a log has every
//!   committed entry.
//! - It does not campaign, even if it knows of no other voter, because the lost entries may have
//!   added some.
//! - It does not acknowledge an entry that makes it the only voter. The leader could then leave,
//!   and no remaining node would have the lost entries.
//!
//! The node asks the leader for its last index, and has recovered once its log matches up to there:
//! a leader has everything that it sent in its term or that was committed earlier. If the leader
//! cannot answer, a committed entry of a later term proves the same; the driver checks for that.
//!
//! The driver persists the loss in a metadata slot.

use hardlog::{EntryId, Index, Term};

use super::{Core, LogView, Role};
use crate::{
    config::Mutation,
    message::{Body, NodeId},
};

#[derive(Debug, Default)]
pub(super) struct LostTail {
    /// The node's term when the tail was lost.
    since: Option<Term>,
    /// A leader's term, and the last index that it reported.
    end: Option<(Term, Index)>,
}

impl<L: LogView> Core<L> {
    /// Sets the term in which the tail was lost, or clears the state with `None`.
    pub(crate) fn set_tail_lost(&mut self, since: Option<Term>) {
        self.lost_tail = LostTail { since, end: None };
    }

    /// The term in which the tail was lost, until the node has recovered.
    pub(crate) fn tail_lost_term(&self) -> Option<Term> {
        self.lost_tail.since
    }

    /// Records that the leader of `term` reported `last` as its last index.
    pub(crate) fn on_leader_last_index(&mut self, term: Term, last: Index) {
        if term == self.term {
            self.lost_tail.end = Some((term, last));
            self.record_leader_last(last);
        }
    }

    /// Records that this log matches the leader's up to `matched`.
    pub(super) fn on_log_matched(&mut self, matched: Index) {
        self.record_match(matched);
        let recovered =
            self.lost_tail.end.is_some_and(|(term, end)| term == self.term && matched >= end);
        if recovered {
            self.set_tail_lost(None);
        }
    }

    /// The index up to which the log is known to be what this node acknowledged. The lost writes
    /// may have overwritten older entries, which the loss has made visible again, so a node with a
    /// lost tail trusts only committed entries.
    pub(crate) fn trusted_index(&self) -> Index {
        match self.lost_tail.since {
            Some(_) => self.commit,
            None => self.verified_index().unwrap_or(self.log.last_index()),
        }
    }

    /// The uncommitted entry, if any, that makes a node with a lost tail the only voter.
    pub(super) fn uncommitted_sole_voter_entry(&self) -> Option<Index> {
        self.lost_tail.since?;
        let index = self.configurations.newest().index;
        (self.voters().is_empty() && index > self.commit).then_some(index)
    }

    /// Whether this node may vote for a candidate whose log ends at `last`.
    pub(super) fn may_vote_for(&self, last: EntryId) -> bool {
        let ignores_loss = self.config.has(Mutation::VoteAfterLoss);
        let is_safe_despite_loss =
            self.lost_tail.since.is_none_or(|since| last.term > since || ignores_loss);
        is_safe_despite_loss && self.is_up_to_date(last)
    }

    /// Returns the last index for follower `from`, which trusts its own log only up to `last`, and
    /// forgets its later acknowledgements. Returns `None` if this node is not the leader of `term`.
    pub(crate) fn answer_last_index_request(
        &mut self,
        from: NodeId,
        term: Term,
        last: Index,
    ) -> Option<Index> {
        let (end, commit) = (self.log.last_id(), self.commit);
        let Role::Leader(leader) = &mut self.role else { return None };
        let peer = leader.peers.get_mut(&from).filter(|_| term == self.term)?;
        peer.cap_matched(last);
        // Send an empty append after the last entry. The follower's reply shows whether it has the
        // whole log, even if there are no new entries to send.
        self.send(from, Body::Append { prev: end, entries: Vec::new(), commit });
        Some(end.index)
    }
}
