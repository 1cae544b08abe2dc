//! Raft as a pure state machine, for applications that bring their own threads and I/O.
//!
//! The inputs of [`Core`] are messages, ticks and proposals; its output is [`Ready`]. A driver
//! writes the [`Save`] to the log, and holds each [`DeferredReply`] until a [`SaveTracker`] proves
//! that save durable. [`Node`](crate::Node) is such a driver.
//!
//! ```text
//!   step(message)  tick()  propose(command)  read(token)      durable(proof)
//!         └───────────┴──────────┬──────────────┘                  │
//!                       follower / candidate / leader ◀────────────┘
//!                                │
//!   ready(): save, messages, promises, what may be applied        saved(number)
//! ```
//! In the diagram, `promises` are the deferred replies, and `proof` names the last durable save.
//!
//! The driver owns the log and calls the core, which reads the log through a [`LogView`].
//!
//! The core is deterministic: it has no clock, threads or I/O, and its only randomness comes from
//! the seed. It never blocks. Changes stay in an overlay until the driver reports them as written.
//!
//! Invariants:
//! - `commit ≤ last`, and neither `term` nor `commit` decreases within a run.
//! - A vote or acknowledgement is sent only after its state is durable: see [`DeferredReply`].
//! - A leader never changes or removes an entry of its log while it leads.
//! - Nothing at or before `commit` is truncated. A message that requires it violates the protocol:
//!   the core reports it in [`Core::violation`] and ignores all further messages.
//! - A configuration takes effect when it is appended, and is reverted if it is truncated.
//!
//! Client sessions belong to the replicated state machine and are unknown to the core.

// The package allows these, but here they would break determinism.
#![deny(clippy::disallowed_types, clippy::disallowed_methods)]

mod apply_lag;
mod candidate;
mod cluster_identity;
mod configurations;
mod faulty;
mod follower;
mod full_disk;
mod leader;
mod lease;
mod maybe_lost;
mod overlay;
mod peer_state;
#[doc(hidden)]
pub mod progress;
mod reconfigure;
mod refused;
mod restriction;
mod saves;
mod slow_disk;
mod stall;
#[cfg(test)]
mod tests;
mod trace_events;

use bytes::Bytes;
use hardlog::{EntryId, HardState, Index, Term, internal::Rng};

pub(crate) use self::{
    apply_lag::ApplyLag,
    cluster_identity::{ClusterIdentity, IdentityEntry, IdentityState},
    peer_state::PeerState,
    slow_disk::SlowLeader,
};
use self::{
    candidate::Candidate,
    configurations::Configurations,
    faulty::FaultyEntries,
    leader::Leader,
    maybe_lost::RiskyVote,
    overlay::Overlay,
    peer_state::PeerStates,
    restriction::Restricted,
    saves::Saves,
    slow_disk::SlowDisk,
    stall::StallReports,
    trace_events::{EventBuffer, LEADER_ALIVE},
};
pub use self::{
    follower::Install,
    refused::{Refused, Violation},
};
use crate::{
    config::{Config, Mutation},
    membership::quorum::Voters,
    message::NodeId,
};
#[doc(inline)]
pub use crate::{
    durable::{DeferredReply, Durable, SaveNumber, SaveTracker},
    log_view::{LogView, Lookup},
    message::{AppendReply, Body, Message, SnapshotChunk},
    payload::{Payload, UnknownKind},
    ready::{ReadReady, ReadToken, Ready, Save, Snapshots},
    view::View,
};
pub(crate) use crate::{
    membership::{Change, ChangeError, Configuration, Membership, quorum},
    role::RoleName,
};

/// The highest valid term. Reaching it takes a century at one election per nanosecond.
pub(crate) const TERM_MAX: Term = (1 << 62) - 1;

#[derive(Clone, Debug)]
enum Role {
    Follower,
    PreCandidate(Candidate),
    Candidate(Candidate),
    Leader(Box<Leader>),
}

/// The protocol state of one Raft node.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub struct Core<L> {
    id: NodeId,
    config: Config,
    configurations: Configurations,
    identity: IdentityState,
    log: Overlay<L>,
    term: Term,
    vote: Option<NodeId>,
    commit: Index,
    leader: Option<NodeId>,
    role: Role,
    /// Ticks since the node started.
    ticks: u64,
    election_elapsed: u32,
    election_timeout: u32,
    /// The tick until which this node helps to elect no other leader: see `lease`.
    promised_until: u64,
    /// The remaining ticks for which this node does not campaign.
    pause_ticks: u32,
    /// The highest term of a candidate that was ignored as a non-voter with an outdated log. Other
    /// nodes may have adopted that term, so this node's next election uses a later one.
    ignored_term: Term,
    /// Consecutive elections in which a voter was already in a later term. Each doubles the amount
    /// by which the next election raises the term.
    stale_elections: u32,
    /// This learner received a vote request from a candidate with an outdated log, which allows it
    /// to campaign: see `on_vote_request_as_learner`.
    asked_to_vote: bool,
    rng: Rng,
    saves: Saves,
    faulty: FaultyEntries,
    /// Set while the node may be missing entries that it acknowledged.
    restricted: Option<Restricted>,
    risky_vote: Option<RiskyVote>,
    peers: PeerStates,
    slow_disk: SlowDisk,
    stall_reports: StallReports,
    apply_lag: ApplyLag,
    violation: Option<Violation>,
    /// The contents of the next [`Ready`].
    out: Ready,
    /// Trace events, if tracing is enabled.
    events: Option<EventBuffer>,
}

/// A node's id and initial settings.
#[derive(Clone, Debug)]
pub struct Identity {
    /// The node's id.
    pub id: NodeId,
    /// The initial voters of a new cluster, including this node, or empty for a node that will join
    /// an existing cluster. Ignored if the log has a configuration.
    pub voters: Voters,
    /// The seed for election timeouts. Each node should have a different one.
    pub seed: u64,
}

impl<L: LogView> Core<L> {
    /// Like [`Core::restored`], for a log that has never held a configuration.
    ///
    /// # Panics
    /// If `config` does not pass [`Config::check`].
    #[must_use]
    pub fn new(identity: Identity, config: Config, log: L, saved: HardState) -> Self {
        Self::restored(identity, config, log, (saved, Vec::new()))
    }

    /// Restores a node from its log, as a follower without a known leader. `saved` holds the hard
    /// state and the configurations that were last written from a [`Save`].
    ///
    /// # Panics
    /// If `config` does not pass [`Config::check`].
    #[must_use]
    pub fn restored(
        identity: Identity,
        config: Config,
        log: L,
        saved: (HardState, Vec<Configuration>),
    ) -> Self {
        let mut past_members: Vec<_> = identity.voters.iter().collect();
        // Nothing tells whether a node that its configuration leaves out was removed or is still
        // joining. Assume the former.
        if saved.1.first().is_some_and(|committed| !committed.membership.is_empty()) {
            past_members.push(identity.id);
        }
        Self::with_past_members(identity, config, log, saved, &past_members)
    }

    /// As [`Core::restored`], with the members of the committed configurations so far.
    pub(crate) fn with_past_members(
        identity: Identity,
        config: Config,
        log: L,
        saved: (HardState, Vec<Configuration>),
        past_members: &[NodeId],
    ) -> Self {
        config.check().expect("the caller checked the configuration");
        let (saved, mut configurations) = saved;
        if configurations.is_empty() {
            let membership = Membership::of_voters(identity.voters);
            configurations.push(Configuration { index: 0, membership });
        }
        let log = Overlay::new(log);
        // Only committed entries are trimmed, so everything before the first index is committed.
        let commit = saved.commit.max(log.first_index().saturating_sub(1)).min(log.last_index());
        let mut core = Self {
            id: identity.id,
            configurations: Configurations::new(configurations, past_members),
            identity: IdentityState::default(),
            term: saved.term,
            vote: saved.vote,
            commit,
            leader: None,
            role: Role::Follower,
            ticks: 0,
            election_elapsed: 0,
            election_timeout: 0,
            promised_until: 0,
            pause_ticks: 0,
            ignored_term: 0,
            stale_elections: 0,
            asked_to_vote: false,
            rng: Rng::new(identity.seed),
            saves: Saves::new(saved, log.last_index()),
            faulty: FaultyEntries::default(),
            restricted: None,
            risky_vote: None,
            peers: PeerStates::default(),
            slow_disk: SlowDisk::default(),
            stall_reports: StallReports::default(),
            apply_lag: ApplyLag::default(),
            violation: None,
            out: Ready::default(),
            events: None,
            config,
            log,
        };
        core.configurations.committed(commit);
        core.restart_election_timer();
        if core.config.lease_drift_percent.is_some() {
            core.renew_promise();
        }
        core
    }

    // ---- inputs

    /// Advances time by one tick.
    pub fn tick(&mut self) {
        self.ticks += 1;
        self.tick_saves();
        self.tick_peer_states();
        if matches!(self.role, Role::Leader(_)) {
            self.tick_leader();
            return;
        }
        self.pause_ticks = self.pause_ticks.saturating_sub(1);
        if self.election_waits_for_disk() {
            return;
        }
        self.election_elapsed = self.election_elapsed.saturating_add(1);
        if u64::from(self.election_elapsed) < self.election_deadline() + self.campaign_delay() {
            self.tick_election();
            return;
        }
        if self.may_campaign() {
            self.campaign();
        } else if self.is_removed() && self.leader.take().is_some() {
            self.record_role("it was removed");
        } else if self.pause_ticks > 0 && self.leader.take().is_some() {
            self.record_role("no leader was heard");
        }
    }

    /// Reports that ticks were missed, which invalidates the leader's lease.
    pub fn ticks_missed(&mut self) {
        if let Role::Leader(leader) = &mut self.role {
            leader.lease.expire();
        }
    }

    /// Handles a message. No message can cause a panic or revoke a vote or acknowledgement.
    pub fn step(&mut self, message: Message) {
        let Message { from, to, term, .. } = message;
        // Unknown senders are accepted: they may be in a newer configuration (dissertation 4.1).
        if to != self.id || from == self.id || self.violation.is_some() {
            return;
        }
        if term > TERM_MAX {
            self.record_ignored_vote(&message, "there is no such term");
            return;
        }
        if self.is_disruptive_candidate(from, &message.body) {
            self.record_ignored_vote(&message, "no voter here, and its log is behind");
            if matches!(message.body, Body::Vote { .. }) {
                self.ignored_term = self.ignored_term.max(term);
            }
            return;
        }
        let is_open_election = term > self.term || term == self.term && self.leader.is_none();
        let is_ordinary_vote = matches!(message.body, Body::Vote { transfer: false, .. });
        if is_ordinary_vote && is_open_election && self.has_live_leader() {
            self.record_ignored_vote(&message, LEADER_ALIVE);
            return;
        }
        if term > self.term {
            match message.body {
                // Pre-votes carry a term that has not started yet, so it is not adopted.
                Body::PreVote { .. } | Body::PreVoteReply { granted: true } => {}
                ref body => {
                    if matches!(body, Body::VoteReply { granted: false }) {
                        self.record_stale_election();
                    }
                    let leader = body.is_from_leader().then_some(from);
                    self.become_follower(term, leader, "a later term");
                }
            }
        } else if term < self.term {
            self.answer_old_term(&message);
            return;
        }
        if message.body.is_from_leader() && !self.follow(from) {
            return;
        }
        self.observe_peer(&message);
        self.dispatch(message);
    }

    fn dispatch(&mut self, message: Message) {
        let Message { from, term, body, .. } = message;
        match body {
            Body::PreVote { last } => self.on_pre_vote(from, term, last),
            Body::PreVoteReply { granted } => self.on_pre_vote_reply(from, term, granted),
            Body::Vote { last, .. } => self.on_vote(from, last),
            Body::VoteReply { granted } => self.on_vote_reply(from, granted),
            Body::Append { prev, entries, commit } => self.on_append(from, prev, entries, commit),
            Body::AppendReply(reply) => self.on_append_reply(from, reply),
            Body::Heartbeat { commit, round } => self.on_heartbeat(from, commit, round),
            Body::HeartbeatReply { round } => self.on_heartbeat_reply(from, round),
            Body::Snapshot(chunk) => self.on_snapshot_chunk(from, chunk),
            Body::SnapshotReply { id, offset } => self.on_snapshot_reply(from, id, offset),
            Body::TimeoutNow => self.on_timeout_now(),
        }
    }

    /// Proposes a command, and returns the id of its entry. The entry may never commit.
    ///
    /// # Errors
    /// If the proposal is refused; see [`Refused`].
    pub fn propose(&mut self, command: &Bytes) -> Result<EntryId, Refused> {
        self.propose_command(command)
    }

    /// Starts a linearizable read. When [`Ready::reads`] returns `token`, its index covers every
    /// entry that was committed before this call.
    ///
    /// # Errors
    /// If this node is not the leader, or too many reads are pending.
    pub fn read(&mut self, token: ReadToken) -> Result<(), Refused> {
        self.register_read(token)
    }

    /// Reports that saves are durable, so that the node's own vote and entries can be counted.
    pub fn durable(&mut self, proof: Durable) {
        self.saves.durable(proof.number());
        self.faulty.durable(proof.number());
        match &self.role {
            Role::Candidate(_) => self.count_own_vote(),
            Role::Leader(_) => self.advance_commit(),
            Role::Follower | Role::PreCandidate(_) => {}
        }
        self.check_caught_up();
    }

    /// Reports that the recovered log is not durable yet, as the disk is full. It is treated as
    /// a pending save, whose number is returned. Call this at most once, at startup.
    pub fn mark_log_unsynced(&mut self) -> SaveNumber {
        self.saves.mark_log_unsynced()
    }

    // ---- outputs

    /// Returns the pending output. This is cheap if there is none.
    pub fn ready(&mut self) -> Ready {
        if matches!(self.role, Role::Leader(_)) {
            self.start_reads();
            self.replicate();
        }
        let mut ready = std::mem::take(&mut self.out);
        if self.is_dirty() {
            let (reset, truncate_from, entries) = self.log.changes();
            let hard_state = self.hard_state();
            let hard_state = (hard_state != self.saves.hard_state()).then_some(hard_state);
            let number = self.saves.next_number();
            let configurations = self.configurations.changes();
            ready.save =
                Some(Save { number, reset, truncate_from, entries, hard_state, configurations });
        }
        ready.apply_to = self.commit.min(self.saves.durable_index());
        ready
    }

    /// Reports that the save of the last [`Ready`] was written. It is readable but not yet durable.
    ///
    /// # Panics
    /// If `number` is not that save's number, or the log does not reflect the save.
    pub fn saved(&mut self, number: SaveNumber) {
        assert!(number == self.saves.next_number(), "save {number} is not the one that is due");
        let hard_state = self.hard_state();
        let bytes = self.unsaved_bytes();
        self.log.written();
        self.configurations.accepted();
        self.faulty.saved(number);
        self.saves.accepted(hard_state, self.log.last_index(), bytes);
    }

    /// Reports that a commit index was written outside a save, together with a snapshot mark.
    pub fn commit_saved(&mut self, commit: Index) {
        self.saves.commit_accepted(commit);
    }

    // ---- state

    /// This node's id.
    pub fn id(&self) -> NodeId {
        self.id
    }

    pub(crate) fn config(&self) -> &Config {
        &self.config
    }

    /// Ticks since the node started.
    pub(crate) fn ticks(&self) -> u64 {
        self.ticks
    }

    /// The current term.
    pub fn term(&self) -> Term {
        self.term
    }

    /// The leader of the current term, if known.
    pub fn leader(&self) -> Option<NodeId> {
        self.leader
    }

    /// The commit index.
    pub fn commit(&self) -> Index {
        self.commit
    }

    /// The membership of the newest configuration in the log, whether or not it is committed.
    pub fn membership(&self) -> &Membership {
        &self.configurations.newest().membership
    }

    /// The newest committed configuration and those after it, oldest first.
    pub fn configurations(&self) -> &[Configuration] {
        self.configurations.all()
    }

    /// The term of the entry at `index`.
    pub fn term_at(&self, index: Index) -> Lookup<Term> {
        self.log.term_at(index)
    }

    /// Id of the last entry, written or not.
    pub fn last_id(&self) -> EntryId {
        self.log.last_id()
    }

    /// The node's current role.
    pub fn role(&self) -> RoleName {
        match self.role {
            Role::Follower => RoleName::Follower,
            Role::PreCandidate(_) => RoleName::PreCandidate,
            Role::Candidate(_) => RoleName::Candidate,
            Role::Leader(_) => RoleName::Leader,
        }
    }

    /// The protocol violation that stopped this node, if any.
    pub fn violation(&self) -> Option<Violation> {
        self.violation
    }

    /// Term, vote and commit index as they should be written.
    pub fn hard_state(&self) -> HardState {
        let commit = self.commit.min(self.log.last_index());
        let unsaved = self.config.has(Mutation::SelfVoteNotSaved);
        let vote = self.vote.filter(|vote| !unsaved || *vote != self.id);
        HardState { term: self.term, vote, commit }
    }

    /// Bytes of entries that wait to be written.
    pub fn unsaved_bytes(&self) -> u64 {
        self.log.tail_bytes() + self.faulty.bytes()
    }

    // ---- shared by all roles

    fn send(&mut self, to: NodeId, body: Body) {
        self.send_for_term(to, self.term, body);
    }

    fn send_for_term(&mut self, to: NodeId, term: Term, body: Body) {
        self.out.send.push(Message { from: self.id, to, term, body });
    }

    /// Sends a message once the core's current state is durable.
    fn send_when_durable(&mut self, to: NodeId, body: Body) {
        let message = Message { from: self.id, to, term: self.term, body };
        let needs = self.covering_save();
        self.out.promises.push(DeferredReply::new(needs, message));
    }

    /// The other voters.
    pub(crate) fn voters(&self) -> Vec<NodeId> {
        let membership = self.membership();
        let others = membership.members().keys().filter(|id| **id != self.id);
        others.copied().filter(|id| membership.is_voter(*id)).collect()
    }

    fn become_follower(&mut self, term: Term, leader: Option<NodeId>, why: &'static str) {
        assert!(term >= self.term, "term goes back from {} to {term}", self.term);
        let changed =
            term > self.term || self.leader != leader || self.role() != RoleName::Follower;
        if term > self.term || self.config.has(Mutation::VoteForgotten) && leader.is_none() {
            self.term = term;
            self.vote = None;
        }
        let old_role = std::mem::replace(&mut self.role, Role::Follower);
        self.leader = leader;
        if let Role::Leader(mut old_leader) = old_role {
            self.out.reads_lost.extend(old_leader.take_reads());
            self.restart_election_timer();
        }
        if leader.is_some() {
            (self.stale_elections, self.asked_to_vote) = (0, false);
            self.slow_disk.reset_backoff();
            self.restart_election_timer();
        }
        if changed {
            self.record_role(why);
        }
    }

    fn set_commit(&mut self, index: Index) {
        assert!(
            index >= self.commit && index <= self.log.last_index(),
            "commit {} to {index}, last {}",
            self.commit,
            self.log.last_index()
        );
        let changed = index > self.commit;
        self.commit = index;
        self.configurations.committed(index);
        self.commit_identity();
        if changed {
            self.record_commit();
        }
    }
}
