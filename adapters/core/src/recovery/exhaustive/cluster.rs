//! Three nodes of the model library, each with the production rule while it recovers.

use std::time::{Duration, Instant};

use super::library::{Entry, IDS, Node, NodeId, Position, Role, Term};
use crate::recovery::{Recovery, Report};

/// The polls without an answer after which a peer is absent.
const SILENCE_POLLS: u64 = 2;
/// The polls in which each node campaigns twice.
const ELECTION_POLLS: u64 = 6;
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const GRACE_PERIOD: Duration = Duration::from_secs(3);
/// Enough polls to try each node's log as the target.
const POLLS_MAX: usize = 60;

/// A deliberate fault that a search must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BrokenRule {
    NoGracePeriod,
    GraceNeverEnds,
    WaitsForLeader,
    TrustsFirstAnswer,
    TrustsOutdatedLeader,
    VotesForAnyCandidate,
    FinishesOnFullDisk,
}

/// What a rule knows, without its clocks. The search runs with an unlimited grace period, so they
/// decide nothing there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct RuleState {
    target: Option<Position>,
    /// All rounds after the first behave alike.
    is_past_first_round: bool,
    /// The answers to the current round.
    answers: [Option<Position>; 3],
    start_term: Term,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct ClusterState {
    pub(super) nodes: [Node; 3],
    pub(super) rules: [Option<RuleState>; 3],
    /// Each committed entry, and the term in which it was committed.
    committed: Vec<(Entry, Term)>,
    /// Whether a leader has committed another entry at a committed index.
    has_forked: bool,
}

impl ClusterState {
    /// Node 0 leads term 1, and its first entry is committed and on all nodes.
    pub(super) fn new() -> Self {
        let first = Entry { term: 1, removes: None };
        let node =
            |id| Node { id, term: 1, voted_for: Some(0), log: vec![first], ..Node::default() };
        let mut nodes = IDS.map(node);
        nodes[0].role = Role::Leader([0, 1, 1]);
        Self { nodes, rules: [None; 3], committed: vec![(first, 1)], has_forked: false }
    }

    pub(super) fn is_safe(&self) -> bool {
        let holds_committed = |leader: &Node| {
            let mut committed = self.committed.iter().enumerate();
            committed
                .all(|(at, (entry, term))| leader.term < *term || leader.log.get(at) == Some(entry))
        };
        !self.has_forked && self.nodes.iter().filter(|node| node.is_leader()).all(holds_committed)
    }
}

struct Rule {
    recovery: Recovery<NodeId, Position>,
    start_term: Term,
}

impl Rule {
    fn restore(id: NodeId, state: RuleState, grace_period: Option<Duration>) -> Self {
        let mut recovery = Recovery::new(id, SILENCE_POLLS);
        recovery.set_election_polls(ELECTION_POLLS);
        recovery.set_grace_period(grace_period);
        recovery.target = state.target;
        recovery.round = state.is_past_first_round.into();
        for (from, last) in IDS.into_iter().zip(state.answers) {
            let report = last.map(|last| Report { last, round: Some(recovery.round), seen_at: 0 });
            recovery.reports.extend(report.map(|report| (from, report)));
        }
        Self { recovery, start_term: state.start_term }
    }

    fn state(&self) -> RuleState {
        let Recovery { target, round, reports, .. } = &self.recovery;
        let answer = |id| reports.get(&id).filter(|report| report.round == Some(*round));
        RuleState {
            target: *target,
            is_past_first_round: *round > 0,
            answers: IDS.map(|id| answer(id).map(|report| report.last)),
            start_term: self.start_term,
        }
    }
}

pub(super) struct Cluster {
    /// Its `rules` are out of date until [`Self::into_state`].
    state: ClusterState,
    rules: [Option<Rule>; 3],
    broken: Option<BrokenRule>,
    now: Instant,
}

impl Cluster {
    /// Continues from `state`. The grace period is unlimited unless `grace_ends` is set.
    pub(super) fn new(state: &ClusterState, broken: Option<BrokenRule>, grace_ends: bool) -> Self {
        let grace_period = match broken {
            Some(BrokenRule::NoGracePeriod) => Some(Duration::ZERO),
            Some(BrokenRule::GraceNeverEnds) => None,
            _ => grace_ends.then_some(GRACE_PERIOD),
        };
        let rules = IDS.map(|id| state.rules[id].map(|rule| Rule::restore(id, rule, grace_period)));
        Self { state: state.clone(), rules, broken, now: Instant::now() }
    }

    pub(super) fn into_state(self) -> ClusterState {
        let rules = self.rules.map(|rule| rule.as_ref().map(Rule::state));
        ClusterState { rules, ..self.state }
    }

    pub(super) fn node(&mut self, id: NodeId) -> &mut Node {
        &mut self.state.nodes[id]
    }

    /// Restarts a node with `maybe_lost`.
    pub(super) fn cut_power(&mut self, id: NodeId) {
        let node = self.node(id);
        node.role = Role::Follower;
        let state = RuleState { start_term: node.term, ..RuleState::default() };
        self.rules[id] = Some(Rule::restore(id, state, None));
    }

    pub(super) fn request_vote(&mut self, from: NodeId, to: NodeId) {
        let [candidate, voter] = self.state.nodes.get_disjoint_mut([from, to]).unwrap();
        if let Some(Rule { recovery, .. }) = &mut self.rules[to] {
            recovery.report(from, candidate.last(), None);
            let votes_for_any = self.broken == Some(BrokenRule::VotesForAnyCandidate);
            if !recovery.accepts(&candidate.last()) && !votes_for_any {
                return;
            }
        }
        candidate.request_vote(voter);
    }

    pub(super) fn replicate(&mut self, from: NodeId, to: NodeId) {
        let [leader, follower] = self.state.nodes.get_disjoint_mut([from, to]).unwrap();
        leader.replicate(follower);
        let is_full = follower.is_full;
        if let Some(rule) = self.rules[to].as_mut().filter(|_| leader.is_leader()) {
            rule.recovery.leader_seen();
        }
        if is_full && self.broken == Some(BrokenRule::FinishesOnFullDisk) {
            self.rules[to] = None;
        }
        self.try_finish(to);
    }

    /// Lets a leader count its acknowledgements. Returns the index that it commits, or 0.
    pub(super) fn commit(&mut self, id: NodeId) -> usize {
        let ClusterState { nodes, committed, has_forked, .. } = &mut self.state;
        let term = nodes[id].term;
        let entries = nodes[id].commit();
        *has_forked |= committed.iter().zip(entries).any(|((known, _), entry)| known != entry);
        let new = entries.iter().skip(committed.len());
        committed.extend(new.map(|entry| (*entry, term)));
        entries.len()
    }

    /// Has a recovering node probe a peer, and record the answer.
    pub(super) fn probe(&mut self, from: NodeId, to: NodeId) {
        let Some(Rule { recovery, start_term }) = &mut self.rules[from] else { return };
        let peer = &self.state.nodes[to];
        let is_current_leader = match self.broken {
            Some(BrokenRule::TrustsFirstAnswer) => true,
            Some(BrokenRule::TrustsOutdatedLeader) => peer.is_leader(),
            _ => peer.is_leader() && peer.term >= *start_term,
        };
        if is_current_leader {
            recovery.report_leader(peer.last());
        }
        if self.broken != Some(BrokenRule::WaitsForLeader) {
            recovery.report(to, peer.last(), Some(recovery.round()));
        }
    }

    pub(super) fn poll(&mut self, id: NodeId) {
        if let Some(rule) = &mut self.rules[id] {
            rule.recovery.poll(&[self.state.nodes[id].voters()], self.now);
        }
        self.try_finish(id);
    }

    /// A full disk cannot record the end of a recovery.
    fn try_finish(&mut self, id: NodeId) {
        let node = &self.state.nodes[id];
        self.rules[id].take_if(|rule| rule.recovery.accepts(&node.last()) && !node.is_full);
    }

    /// Runs the nodes that are `present` without faults. Returns whether a new command commits.
    pub(super) fn commits(&mut self, present: &[NodeId]) -> bool {
        self.state.nodes.iter_mut().for_each(|node| node.is_full = false);
        for &timed_out in present.iter().cycle().take(POLLS_MAX) {
            for &id in present {
                let node = &self.state.nodes[id];
                let is_peer = |peer: &NodeId| *peer != id && node.is_voter(*peer);
                let peers: Vec<_> = present.iter().copied().filter(is_peer).collect();
                peers.iter().for_each(|peer| self.probe(id, *peer));
                self.poll(id);
                let has_leader = present.iter().any(|id| self.state.nodes[*id].is_leader());
                let may_campaign = self.rules[id].is_none() && self.node(id).is_voter(id);
                if id == timed_out && may_campaign && !has_leader {
                    self.node(id).campaign();
                    peers.iter().for_each(|peer| self.request_vote(id, *peer));
                }
                if self.node(id).is_leader() && self.commits_as_leader(id, &peers) {
                    return true;
                }
            }
            self.now += POLL_INTERVAL;
        }
        false
    }

    fn commits_as_leader(&mut self, id: NodeId, peers: &[NodeId]) -> bool {
        self.node(id).propose(None);
        for &peer in peers {
            if self.node(id).is_leader() {
                self.replicate(id, peer);
            }
        }
        self.commit(id) == self.node(id).log.len()
    }
}
