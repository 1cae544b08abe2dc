//! Elections (section 5.2), preceded by a pre-vote if one is configured (dissertation 9.6).
//!
//! A candidate's own vote, like any other, counts only once it is durable.
//!
//! An election may use any term above the current one; the paper uses the next. If a voter rejects
//! a request because it is already in a later term, that voter is campaigning too. Its clock may be
//! so much faster that the candidate's term never overtakes the voter's. Each such rejection
//! therefore doubles the candidate's term increment.

use std::collections::BTreeMap;

use hardlog::{EntryId, Term};

use super::{Core, LogView, Role, TERM_MAX, maybe_lost::Ballot, quorum::Tally};
use crate::{
    config::Config,
    durable::SaveNumber,
    message::{Body, NodeId},
};

/// The maximum number of times that the term increment is doubled.
const DOUBLINGS_MAX: u32 = 6;

/// The state of a running election or pre-vote.
#[derive(Clone, Debug, Default)]
pub(super) struct Candidate {
    answers: BTreeMap<NodeId, bool>,
    /// The save that holds the candidate's term and its vote for itself.
    own_vote: SaveNumber,
    /// The election was started by a leadership transfer.
    transfer: bool,
}

/// Why a node starts an election.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    NoLeader,
    Transfer,
}

impl<L: LogView> Core<L> {
    pub(super) fn restart_election_timer(&mut self) {
        let Config { election_ticks_min: min, election_ticks_max: max, .. } = self.config;
        self.election_elapsed = 0;
        self.slow_disk.awaits_result = false;
        let extra = self.rng.next_u64() % (u64::from(max - min) + 1);
        self.election_timeout = min + u32::try_from(extra).expect("it is at most `max - min`");
    }

    /// The minimum election timeout, in ticks.
    pub(crate) fn shortest_timeout(&self) -> u32 {
        self.config.election_ticks_min
    }

    /// Whether this node may start an election. It may not if it is not a voter, if its disk is
    /// stalled or was recently full, or if it may have lost entries or has unapplied faulty ones.
    pub(super) fn may_campaign(&self) -> bool {
        let able = !self.restriction_forbids_campaign()
            && !self.disk_hangs()
            && self.pause_ticks == 0
            && self.violation.is_none()
            && !self.has_unapplied_faulty();
        // A leader whose removal is only in its own log must be re-elected to replicate it: the
        // others may need its vote, and their logs are too old to get it (dissertation 4.2.2).
        let is_voter = self.configurations().iter().any(|c| c.membership.is_voter(self.id));
        able && (is_voter || self.asked_to_vote && self.membership().is_learner(self.id))
    }

    /// Handles a vote request to a learner, from a candidate whose log ends at `last`.
    ///
    /// The request shows that the candidate's configuration makes this node a voter. If the
    /// candidate's log is outdated, this node may be the only electable one, so it is allowed to
    /// campaign. Like any non-voter (dissertation 4.2.2), it counts only the voters' votes, and
    /// leads only until it has committed an entry.
    pub(super) fn on_vote_request_as_learner(&mut self, last: EntryId) {
        if self.membership().is_learner(self.id) && !self.is_up_to_date(last) {
            self.asked_to_vote = true;
        }
    }

    /// Starts an election now, without waiting for the timeout. With leases, it has no effect while
    /// the last leader may still rely on this node.
    pub fn campaign(&mut self) {
        let breaks_lease = self.config.lease_drift_percent.is_some() && self.has_live_leader();
        if matches!(self.role, Role::Leader(_)) || breaks_lease || !self.may_campaign() {
            return;
        }
        match self.term.checked_add(1) {
            Some(term) if self.config.pre_vote && term <= TERM_MAX => self.start_pre_vote(),
            _ => self.start_election(Cause::NoLeader),
        }
    }

    /// Starts the election for a leadership transfer. It skips the pre-vote, which would fail
    /// because the voters still hear from the leader (dissertation 3.10).
    pub(super) fn on_timeout_now(&mut self) {
        if self.accepts_leadership() {
            self.start_election(Cause::Transfer);
        }
    }

    /// Records that a voter was already in a later term when it received the vote request.
    pub(super) fn record_stale_election(&mut self) {
        if matches!(self.role, Role::Candidate(_)) {
            self.stale_elections = self.stale_elections.saturating_add(1).min(DOUBLINGS_MAX);
        }
    }

    /// The term of the next election, or `None` if the terms are exhausted.
    ///
    /// A transfer bypasses leader stickiness. It must therefore use the very next term, so that no
    /// other leader can have been elected in between.
    fn next_term(&self, cause: Cause) -> Option<Term> {
        if cause == Cause::Transfer {
            return self.term.checked_add(1).filter(|term| *term <= TERM_MAX);
        }
        let highest_seen = self.term.max(self.ignored_term);
        let steps = [1_u64 << self.stale_elections, 1].into_iter();
        steps.filter_map(|step| highest_seen.checked_add(step)).find(|term| *term <= TERM_MAX)
    }

    /// Sends a request to each voter that has not answered. This is repeated at the heartbeat
    /// interval, because any message may be lost (section 5.1) and waiting for the next election
    /// would leave the cluster without a leader for longer.
    pub(super) fn request_missing_votes(&mut self) {
        let (answers, vote) = match &self.role {
            Role::PreCandidate(candidate) => (&candidate.answers, None),
            Role::Candidate(candidate) => (&candidate.answers, Some(candidate.transfer)),
            Role::Follower | Role::Leader(_) => return,
        };
        let silent: Vec<_> =
            self.voters().into_iter().filter(|id| !answers.contains_key(id)).collect();
        let last = self.log.last_id();
        for peer in silent {
            match vote {
                Some(transfer) => self.send_when_durable(peer, Body::Vote { last, transfer }),
                None => self.send_for_term(peer, self.term + 1, Body::PreVote { last }),
            }
        }
    }

    /// Handles a tick before the election timeout has expired.
    pub(super) fn tick_election(&mut self) {
        // The first requests are not sent until the candidate's own vote is durable.
        let requests_sent = match &self.role {
            Role::Candidate(candidate) => candidate.own_vote <= self.saves.durable_number(),
            _ => true,
        };
        if requests_sent && self.election_elapsed.is_multiple_of(self.config.heartbeat_ticks) {
            self.request_missing_votes();
        }
    }

    fn start_pre_vote(&mut self) {
        self.restart_election_timer();
        self.leader = None;
        let mut candidate = Candidate::default();
        candidate.answers.insert(self.id, true);
        self.role = Role::PreCandidate(candidate);
        self.record_role("no leader was heard");
        self.record_vote_request();
        self.request_missing_votes();
        self.count_pre_votes();
    }

    fn start_election(&mut self, cause: Cause) {
        let transfer = cause == Cause::Transfer;
        self.await_election_result();
        let Some(term) = self.next_term(cause) else {
            self.leader = None;
            self.role = Role::Follower;
            self.record_role("there is no later term");
            return;
        };
        self.leader = None;
        self.term = term;
        self.vote = Some(self.id);
        let own_vote = self.covering_save();
        self.role = Role::Candidate(Candidate { answers: BTreeMap::new(), own_vote, transfer });
        let why = match (transfer, self.config.pre_vote) {
            (true, _) => "it was told to take over",
            (false, true) => "a majority would vote for it",
            (false, false) => "no leader was heard",
        };
        self.record_role(why);
        self.record_vote_request();
        self.request_missing_votes();
    }

    pub(super) fn on_pre_vote_reply(&mut self, from: NodeId, term: Term, granted: bool) {
        // A granted reply carries the proposed term, which is one higher than the current term.
        let is_for_this_pre_vote = term.checked_sub(u64::from(granted)) == Some(self.term);
        let Role::PreCandidate(candidate) = &mut self.role else { return };
        if is_for_this_pre_vote {
            candidate.answers.insert(from, granted);
            self.count_pre_votes();
        }
    }

    fn count_pre_votes(&mut self) {
        let Role::PreCandidate(candidate) = &self.role else { return };
        match self.tally(candidate, Ballot { pre_vote: true, ..self.own_ballot() }) {
            Tally::Won => self.start_election(Cause::NoLeader),
            Tally::Lost => {
                self.become_follower(self.term, None, "a majority would not vote for it")
            }
            Tally::Open => {}
        }
    }

    pub(super) fn on_vote_reply(&mut self, from: NodeId, granted: bool) {
        let Role::Candidate(candidate) = &mut self.role else { return };
        candidate.answers.insert(from, granted);
        self.count_votes();
    }

    /// The candidate's own vote counts once it is durable.
    pub(super) fn count_own_vote(&mut self) {
        let durable = self.saves.durable_number();
        let Role::Candidate(candidate) = &mut self.role else { return };
        if candidate.own_vote <= durable {
            candidate.answers.insert(self.id, true);
            self.count_votes();
        }
    }

    fn count_votes(&mut self) {
        let Role::Candidate(candidate) = &self.role else { return };
        let ballot = self.own_ballot();
        match self.tally(candidate, ballot) {
            Tally::Won => {
                if self.tally_of_others(candidate) != Tally::Won {
                    self.record_risk(ballot);
                }
                self.become_leader();
            }
            Tally::Lost => {
                self.slow_disk.awaits_result = false;
                self.become_follower(self.term, None, "a majority votes against it");
            }
            Tally::Open => {}
        }
    }

    /// Counts again, because a node with `maybe_lost` may now be allowed to count its own vote.
    pub(super) fn recount(&mut self) {
        self.count_votes();
        self.count_pre_votes();
    }

    /// Whether `voter` supports this node in the election or pre-vote that it is running.
    pub(super) fn has_granted(&self, voter: NodeId) -> bool {
        match &self.role {
            Role::PreCandidate(candidate) | Role::Candidate(candidate) => {
                candidate.answers.get(&voter) == Some(&true)
            }
            Role::Follower | Role::Leader(_) => false,
        }
    }

    fn own_ballot(&self) -> Ballot {
        Ballot { candidate: self.id, last: self.log.last_id(), pre_vote: false }
    }

    fn tally(&self, candidate: &Candidate, own: Ballot) -> Tally {
        if self.must_defer(own) {
            return self.tally_of_others(candidate);
        }
        self.membership().tally(|id| candidate.answers.get(&id).copied())
    }

    fn tally_of_others(&self, candidate: &Candidate) -> Tally {
        let answer = |id| if id == self.id { None } else { candidate.answers.get(&id).copied() };
        self.membership().tally(answer)
    }
}
