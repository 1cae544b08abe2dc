//! A forgetful node: its log lost its end, so it does not know all that it acknowledged.
//!
//! That was of the term which it had reached then, or of an older one. Until it is whole again,
//! - it votes only for logs whose last entry is of a later term. Whoever elected the leader of that
//!   term had forgotten nothing, or voted by this same rule. So such a log has all that was committed;
//! - it does not campaign, also if it knows of no other voter: what it forgot may have named some;
//! - it does not acknowledge the entry that makes it the only voter. The leader could go then, and nobody
//!   would be left who knows what it forgot.
//!
//! It asks the leader where its log ends, and is whole once its own log equals that one up to there: a
//! leader has all that it sent in its term, and all that was committed before. Where the leader cannot
//! answer, a committed entry of a later term proves the same, which the driver looks for.
//!
//! Above: the roles, and the driver, which remembers the loss in a slot of the log.

use hardlog::{EntryId, Index, Term};

use super::{Core, LogView, Role};
use crate::{
    config::Mutation,
    message::{Body, NodeId},
};

#[derive(Debug, Default)]
pub(super) struct LostTail {
    /// The term that the node had reached when its log lost its end.
    since: Option<Term>,
    /// Where the log of the leader of a term ended when it was asked.
    end: Option<(Term, Index)>,
}

impl<L: LogView> Core<L> {
    /// The log lost its end, in this term; None where that is made up for.
    pub(crate) fn set_tail_lost(&mut self, since: Option<Term>) {
        self.lost_tail = LostTail { since, end: None };
    }

    /// The term in which the log lost its end, while the node is forgetful.
    pub(crate) fn tail_lost_term(&self) -> Option<Term> {
        self.lost_tail.since
    }

    /// The leader of `term` has said that its log ends at `last`.
    pub(crate) fn on_leader_last_index(&mut self, term: Term, last: Index) {
        if term == self.term {
            self.lost_tail.end = Some((term, last));
            self.record_leader_last(last);
        }
    }

    /// This log equals that of the leader up to `matched`.
    pub(super) fn on_log_matched(&mut self, matched: Index) {
        self.record_match(matched);
        let whole =
            self.lost_tail.end.is_some_and(|(term, end)| term == self.term && matched >= end);
        if whole {
            self.set_tail_lost(None);
        }
    }

    /// Up to where the log is what this node acknowledged. A lost end may have replaced entries that stand in
    /// the log of a forgetful node, so there only what is committed counts.
    pub(crate) fn trusted_index(&self) -> Index {
        match self.lost_tail.since {
            Some(_) => self.commit,
            None => self.verified_index().unwrap_or(self.log.last_index()),
        }
    }

    /// The entry that makes a forgetful node the only voter, if it is not committed.
    pub(super) fn uncommitted_sole_voter_entry(&self) -> Option<Index> {
        self.lost_tail.since?;
        let index = self.configurations.newest().index;
        (self.voters().is_empty() && index > self.commit).then_some(index)
    }

    /// Whether this node may vote for somebody whose log ends at `last`.
    pub(super) fn may_vote_for(&self, last: EntryId) -> bool {
        let blind = self.config.has(Mutation::VoteAfterLoss);
        let knows = self.lost_tail.since.is_none_or(|since| last.term > since || blind);
        knows && self.is_up_to_date(last)
    }

    /// A forgetful node asks the leader of `term` where its log ends; it surely holds everything up to `last`.
    /// From now on it counts for what it acknowledges anew. None if this node does not lead that term.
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
        // Its answer says whether it has everything, also if nothing new comes.
        self.send(from, Body::Append { prev: end, entries: Vec::new(), commit });
        Some(end.index)
    }
}
