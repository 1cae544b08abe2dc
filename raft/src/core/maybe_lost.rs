//! The election rule for a node whose log reported `maybe_lost` when it was opened.
//!
//! Such a node may have acknowledged entries that it no longer has, so comparing a candidate's log
//! with its own proves too little. It cannot simply abstain, because a power cut can put every node
//! in this state. Instead it votes for a candidate, itself included, only if one of these holds:
//!
//! 1. Every other voter has reported a log that is no newer than the candidate's. If any voter
//!    still has a committed entry, the candidate then has it too.
//! 2. The candidate's last entry is from a later term than the one in which the log was opened. The
//!    leader of that term had every entry that was committed with this node's help.
//! 3. The grace period has expired, or an operator has ended it. This can lose committed entries.
//!
//! The voter enforces the rule, not the candidate. A majority without `maybe_lost` is therefore
//! never delayed.
//!
//! A removed voter reports no entries after its removal, because it is in no quorum for them, and
//! an empty log once it knows that the removal is committed.
//!
//! INVARIANT: a report counts for a vote only if its sender has durably reached the election's term
//! or a later term than the loss. Otherwise the sender could acknowledge an entry after reporting,
//! and the old leader could commit it together with an acknowledgement that this node has lost.
//!
//! `restriction` has the stricter rules for a known loss, and decides when the rule stops applying.

use std::collections::{BTreeMap, BTreeSet};

use hardlog::{EntryId, Index, Term};

use super::{Core, LogView};
use crate::message::NodeId;

/// What a restricted node knows when it decides on a vote.
#[derive(Clone, Debug, Default)]
pub(super) struct Election {
    /// Ticks left in the grace period, or `None` if it is unlimited.
    grace_left: Option<u64>,
    /// The full length of the grace period.
    grace_ticks: Option<u64>,
    reports: BTreeMap<NodeId, LogReport>,
}

/// The end of another node's log, as that node reported it.
#[derive(Clone, Copy, Debug)]
struct LogReport {
    durable_term: Term,
    last: EntryId,
    received_tick: u64,
}

/// A request for this node's vote.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ballot {
    pub(super) candidate: NodeId,
    pub(super) last: EntryId,
    pub(super) pre_vote: bool,
}

/// A vote that was cast only because the grace period was over.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RiskyVote {
    pub(crate) term: Term,
    pub(crate) candidate: NodeId,
    /// Entries from this index on may have been committed and yet be missing on the candidate.
    pub(crate) first_index: Index,
    /// The voters that may hold those entries.
    pub(crate) voters: BTreeSet<NodeId>,
}

impl<L: LogView> Core<L> {
    /// Limits the grace period of a restricted node. Call it at startup.
    pub(crate) fn set_grace_period(&mut self, ticks: Option<u64>) {
        if let Some(loss) = &mut self.restricted {
            loss.election.grace_ticks = ticks;
            loss.election.grace_left = ticks;
        }
    }

    /// The most recent vote since startup that put committed entries at risk.
    pub(crate) fn risky_vote(&self) -> Option<&RiskyVote> {
        self.risky_vote.as_ref()
    }

    // ---- voting

    pub(super) fn record_log_report(&mut self, from: NodeId, durable_term: Term, last: EntryId) {
        let Some(loss) = &mut self.restricted else { return };
        if loss.election.reports.get(&from).is_none_or(|known| known.durable_term <= durable_term) {
            loss.election
                .reports
                .insert(from, LogReport { durable_term, last, received_tick: self.ticks });
        }
    }

    /// The other nodes that may have formed a quorum with this one for an entry that it lost.
    pub(super) fn possible_holders(&self) -> BTreeSet<NodeId> {
        let mut holders = BTreeSet::new();
        let Some(loss) = &self.restricted else { return holders };
        if self.voters().is_empty() {
            return holders;
        }
        for configuration in self.configurations().iter().rev() {
            let membership = &configuration.membership;
            holders.extend(membership.voters().iter().chain(membership.outgoing().iter()));
            // The lost write may have truncated an uncommitted configuration from an earlier term.
            // In that case the lost entries were committed under the previous configuration.
            if self.log.term_at(configuration.index).present() == Some(loss.term) {
                break;
            }
        }
        holders.remove(&self.id);
        holders
    }

    /// The last entry that `voter` reported, if the report counts. A report from a later term than
    /// the loss always counts. Any other must be recent for a pre-vote, and from at least the
    /// current term for a vote (see the module's invariant).
    fn reported_last(&self, voter: NodeId, ballot: Ballot) -> Option<EntryId> {
        let loss = self.restricted.as_ref()?;
        let report = loss.election.reports.get(&voter)?;
        let applies_now = match ballot.pre_vote {
            true => self.is_recent(report.received_tick),
            false => report.durable_term >= self.term,
        };
        (applies_now || report.durable_term > loss.term).then_some(report.last)
    }

    /// The voters that may hold a committed entry which both this node and the candidate lack.
    fn unconfirmed_voters(&self, ballot: Ballot) -> BTreeSet<NodeId> {
        if self.restricted.as_ref().is_none_or(|loss| ballot.last.term > loss.term) {
            return BTreeSet::new();
        }
        let no_newer = |id: EntryId| (id.term, id.index) <= (ballot.last.term, ballot.last.index);
        let mut voters = self.possible_holders();
        voters.retain(|voter| {
            // A granted vote is a report too.
            let granted = ballot.candidate == self.id && self.has_granted(*voter);
            let reported = self.reported_last(*voter, ballot).is_some_and(no_newer);
            *voter != ballot.candidate && !granted && !reported
        });
        voters
    }

    /// Whether this node must wait for more reports before it supports the candidate.
    pub(super) fn must_defer(&self, ballot: Ballot) -> bool {
        !self.unconfirmed_voters(ballot).is_empty() && !self.grace_is_over()
    }

    /// Records the entries that a vote for this candidate puts at risk, if any.
    pub(super) fn record_risk(&mut self, ballot: Ballot) {
        let voters = self.unconfirmed_voters(ballot);
        if !voters.is_empty() {
            let (term, candidate) = (self.term, ballot.candidate);
            let first_index = self.maybe_lost().unwrap_or(0).max(self.commit + 1);
            self.risky_vote = Some(RiskyVote { term, candidate, first_index, voters });
        }
    }

    // ---- the grace period

    /// The voters that have not reported or, if all have, those with a newer log than this node's.
    pub(super) fn awaited_voters(&self) -> BTreeSet<NodeId> {
        if self.grace_is_over() || !self.is_leaderless() || self.abstains() {
            return BTreeSet::new();
        }
        let own = Ballot { candidate: self.id, last: self.log.last_id(), pre_vote: true };
        let unconfirmed = self.unconfirmed_voters(own);
        let mut absent = unconfirmed.clone();
        absent.retain(|voter| self.reported_last(*voter, own).is_none());
        if absent.is_empty() { unconfirmed } else { absent }
    }

    fn grace_is_over(&self) -> bool {
        self.restricted.as_ref().is_none_or(|loss| loss.election.grace_left == Some(0))
            || self.operator_ended_grace()
    }

    /// Ticks until the grace period expires, if it is limited and running.
    pub(super) fn grace_left(&self) -> Option<u64> {
        let ticks = self.restricted.as_ref()?.election.grace_left?;
        if self.majority_is_leaderless() { Some(ticks) } else { None }
    }

    /// Advances the grace period while a majority has no leader. Only a commit restarts it: a node
    /// that cannot write may win every election.
    pub(super) fn tick_grace(&mut self, has_committed: bool) {
        let is_running = self.restricted.is_some() && self.majority_is_leaderless();
        let Some(loss) = &mut self.restricted else { return };
        let election = &mut loss.election;
        if has_committed {
            election.grace_left = election.grace_ticks;
        } else if is_running {
            election.grace_left = election.grace_left.map(|ticks| ticks.saturating_sub(1));
        }
        self.recount();
    }
}
