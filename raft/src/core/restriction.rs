//! The voting restriction of a node that may be missing entries which it acknowledged.
//!
//! | reason | votes | campaigns |
//! |---|---|---|
//! | `MaybeLost` | by the rule in `maybe_lost` | by the same rule |
//! | `Abstain` | never | only as the sole voter, unless it has seen a later leader |
//! | `LostTail` | by that rule, and only for a log that ends in a later term than the loss | never |
//!
//! A node with `LostVote` does not start.
//!
//! The voters that elected the leader of a later term had either lost nothing or followed these
//! rules, so a log that ends in such a term has every committed entry. A node with a lost tail does
//! not campaign even if it knows of no other voter, because the lost entries may have added some.
//!
//! Every restriction ends in the same way, once the node durably holds all of a leader's log. A
//! leader has everything that it sent in its term or that was committed earlier. The proof is one
//! of these:
//! - The log matches the leader's up to its last index, which the node requests after it starts.
//! - The log holds a committed entry of a later term than the one in which it was opened. This
//!   works with a leader that cannot answer the request. An entry of the same term proves nothing,
//!   because its leader may have counted the lost entries.
//! - The node is the leader.
//!
//! The driver stores the restriction: see `crate::restriction`.

use hardlog::{EntryId, Index, Term};

use super::{Core, LogView, Lookup, Role, maybe_lost::Election};
use crate::{
    config::Mutation,
    message::{Body, NodeId},
    restriction::{Restriction, VotingRestriction},
};

/// A restriction, and the node's progress towards ending it.
#[derive(Clone, Debug)]
pub(super) struct Restricted {
    pub(super) restriction: Restriction,
    /// The term in which the log was opened. No lost acknowledgement is from a later term.
    pub(super) term: Term,
    pub(super) election: Election,
    progress: MatchProgress,
}

/// Progress towards matching the log of the leader of one term.
#[derive(Clone, Copy, Debug, Default)]
struct MatchProgress {
    term: Term,
    /// The last index that the leader reported, once it has answered.
    leader_last: Option<Index>,
    /// The index up to which this log is known to match the leader's.
    matched: Index,
}

impl<L: LogView> Core<L> {
    /// Restricts voting until the node has caught up. Call it at startup.
    pub(crate) fn restrict(&mut self, restriction: Restriction) {
        // Before its first term a node has acknowledged nothing.
        if self.term == 0 && restriction.reason == VotingRestriction::MaybeLost {
            return;
        }
        self.restricted = Some(Restricted {
            restriction,
            term: self.term,
            election: Election::default(),
            progress: MatchProgress::default(),
        });
    }

    /// Sets whether this node may have lost entries that it acknowledged. If so, it neither votes
    /// nor campaigns, unless there is no other voter, until it holds a committed entry of a later
    /// term.
    pub fn abstain(&mut self, abstains: bool) {
        match abstains {
            true => self.restrict(VotingRestriction::Abstain.into()),
            false => self.restricted = None,
        }
    }

    /// The restriction, until the node has caught up.
    pub(crate) fn restriction(&self) -> Option<Restriction> {
        self.restricted.as_ref().map(|restricted| restricted.restriction)
    }

    /// The lowest index that the log reported as possibly lost, until the node has caught up.
    pub(crate) fn maybe_lost(&self) -> Option<Index> {
        self.restriction()?.maybe_lost
    }

    /// The term in which the log lost its tail, until the node has caught up.
    pub(crate) fn tail_lost_term(&self) -> Option<Term> {
        self.restriction()?.tail_lost_term()
    }

    // ---- effects

    /// Whether this node votes for no other node.
    pub(super) fn abstains(&self) -> bool {
        let reason = self.restriction().map(|restriction| restriction.reason);
        matches!(reason, Some(VotingRestriction::Abstain | VotingRestriction::LostVote))
    }

    pub(super) fn restriction_forbids_campaign(&self) -> bool {
        let may_have_peers = || !self.voters().is_empty() || self.has_seen_later_term();
        self.tail_lost_term().is_some() || self.abstains() && may_have_peers()
    }

    /// Whether another node has led or campaigned in a later term than that of the last entry. A
    /// sole voter may then be one only in a part of the log that it is still catching up on.
    fn has_seen_later_term(&self) -> bool {
        let has_followed = self.progress().is_some_and(|progress| progress.matched > 0);
        self.term > self.log.last_id().term && (self.vote != Some(self.id) || has_followed)
    }

    /// Whether this node may vote for a candidate whose log ends at `last`.
    pub(super) fn may_vote_for(&self, last: EntryId) -> bool {
        let ignores_loss = self.config.has(Mutation::VoteAfterLoss);
        let is_safe_despite_loss =
            self.tail_lost_term().is_none_or(|since| last.term > since || ignores_loss);
        !self.abstains() && is_safe_despite_loss && self.is_up_to_date(last)
    }

    /// The index up to which the log is known to be what this node acknowledged. The lost writes
    /// may have replaced entries that are now visible again, so a heartbeat must not commit those.
    pub(crate) fn trusted_index(&self) -> Index {
        self.progress().map_or(self.log.last_index(), |known| known.matched.max(self.commit))
    }

    /// The uncommitted entry, if any, that makes a node with a lost tail the only voter. The node
    /// does not acknowledge it, because the leader could then leave with the lost entries.
    pub(super) fn uncommitted_sole_voter_entry(&self) -> Option<Index> {
        self.tail_lost_term()?;
        let index = self.configurations.newest().index;
        (self.voters().is_empty() && index > self.commit).then_some(index)
    }

    // ---- catching up

    /// The progress in the current term, or `None` without a restriction.
    fn progress(&self) -> Option<MatchProgress> {
        let known = self.restricted.as_ref()?.progress;
        let fresh = MatchProgress { term: self.term, ..MatchProgress::default() };
        Some(if known.term == self.term { known } else { fresh })
    }

    fn update_progress(&mut self, update: impl FnOnce(&mut MatchProgress)) {
        if let (Some(mut progress), Some(restricted)) = (self.progress(), &mut self.restricted) {
            update(&mut progress);
            restricted.progress = progress;
        }
    }

    /// Whether the current leader has yet to be asked for its last index.
    pub(crate) fn needs_leader_last(&self) -> bool {
        self.progress().is_some_and(|progress| progress.leader_last.is_none())
    }

    /// Records that the leader of `term` reported `last` as its last index.
    pub(crate) fn on_leader_last_index(&mut self, term: Term, last: Index) {
        if term == self.term {
            self.update_progress(|known| known.leader_last = known.leader_last.or(Some(last)));
            self.check_caught_up();
        }
    }

    /// Records that this log matches the leader's up to `matched`.
    pub(super) fn on_log_matched(&mut self, matched: Index) {
        self.update_progress(|known| known.matched = known.matched.max(matched));
        self.check_caught_up();
    }

    /// Forgets the progress, because entries that matched were never written.
    pub(super) fn forget_match_progress(&mut self) {
        self.update_progress(|known| *known = MatchProgress::default());
    }

    /// Ends the restriction if the durable log has everything that this node may have acknowledged.
    pub(super) fn check_caught_up(&mut self) {
        let (Some(restricted), Some(progress)) = (&self.restricted, self.progress()) else {
            return;
        };
        let durable = self.saves.durable_index();
        let verified = self.trusted_index().min(durable);
        let target = match self.config.has(Mutation::LossClearedAtCommit) {
            true => self.leader.map(|_| self.commit),
            false => progress.leader_last,
        };
        // An older leader could still replace the matching entries if the term were forgotten.
        let matches = target.is_some_and(|last| verified >= last) && self.term_is_durable();
        let committed = self.log.term_at(self.commit.min(durable));
        let later_term = matches!(committed, Lookup::Present(term) if term > restricted.term);
        if matches || later_term || matches!(self.role, Role::Leader(_)) {
            self.restricted = None;
        }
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
        if term != self.term {
            return None;
        }
        let peer = leader.peers.get_mut(&from)?;
        peer.cap_matched(last);
        // Send an empty append after the last entry. The follower's reply shows whether it has the
        // whole log, even if there are no new entries to send.
        self.send(from, Body::Append { prev: end, entries: Vec::new(), commit });
        Some(end.index)
    }
}
