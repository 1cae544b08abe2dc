//! One node of the search: a production core over a log in memory that syncs at once.
//!
//! Two nodes are equal if the debug output of their cores is. Clocks are reset after each input,
//! because the search itself decides when a timeout fires.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    sync::Arc,
};

use bytes::Bytes;
use hardlog::{Index, Term};

use crate::{
    config::{Config, Mutation},
    core::{
        Change, Core, Durable, Identity, PeerState, Rng, Role, RoleName, saves::Saves,
        tests::net::Memory,
    },
    message::{Message, NodeId},
    restriction::Restriction,
    status::VotingRestriction,
};

pub(super) const IDS: [NodeId; 3] = [1, 2, 3];

/// A deliberate fault that a search must find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BrokenRule {
    Core(Mutation),
    VotesWithoutReports,
    AbstainsAfterTornTail,
    AcknowledgesOnFullDisk,
    FullLeaderStays,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Input {
    Message(Message),
    PeerState(NodeId, PeerState),
    SendPeerStates,
    /// A leader sends heartbeats, and a candidate repeats its requests.
    Resend,
    Campaign,
    Propose,
    Remove(NodeId),
    FillDisk,
    LastIndexRequest {
        from: NodeId,
        term: Term,
        trusted: Index,
    },
    LastIndex {
        term: Term,
        last: Index,
    },
}

#[derive(Default)]
pub(super) struct Output {
    pub(super) messages: Vec<Message>,
    pub(super) states: Vec<(NodeId, PeerState)>,
    pub(super) last_index: Option<Index>,
}

#[derive(Clone, Debug)]
pub(super) struct Node {
    pub(super) core: Core<Memory>,
    pub(super) is_full: bool,
    /// What it has handled since it was last an [`Image`].
    pub(super) inputs: Vec<Input>,
    broken: Option<BrokenRule>,
}

impl Node {
    pub(super) fn start(id: NodeId, disk: Memory, broken: Option<BrokenRule>) -> Self {
        // Pre-vote and check-quorum only suppress elections, so the search covers more without them.
        let mut config = Config {
            heartbeat_ticks: 1,
            election_ticks_min: 3,
            election_ticks_max: 6,
            pre_vote: false,
            check_quorum: false,
            ..Config::production()
        };
        if let Some(BrokenRule::Core(mutation)) = broken {
            config.mutation = Some(mutation);
        }
        if broken == Some(BrokenRule::FullLeaderStays) {
            // Otherwise the unwritten entries would end its term as a stalled disk does.
            config.disk_ticks_max = 0;
        }
        let identity = Identity { id, voters: IDS.into_iter().collect(), seed: 0 };
        let saved = (disk.hard_state, disk.configurations.clone());
        let core = Core::restored(identity, config, disk, saved);
        let mut node = Self { core, is_full: false, inputs: Vec::new(), broken };
        node.reset_clocks();
        node
    }

    /// Restarts with `maybe_lost`, and without the last entry if `loses_entry` is set.
    pub(super) fn cut_power(&mut self, loses_entry: bool) {
        let mut disk = self.core.log.base_mut().clone();
        if loses_entry {
            disk.entries.pop();
        }
        let last = disk.last_id().index;
        disk.hard_state.commit = disk.hard_state.commit.min(last);
        let reason = match self.broken {
            Some(BrokenRule::AbstainsAfterTornTail) => VotingRestriction::Abstain,
            _ => VotingRestriction::MaybeLost,
        };
        self.core = Self::start(self.core.id(), disk, self.broken).core;
        self.core.restrict(Restriction { reason, maybe_lost: Some(last + 1) });
        self.core
            .set_grace_period((self.broken == Some(BrokenRule::VotesWithoutReports)).then_some(0));
    }

    pub(super) fn handle(&mut self, input: Input) -> Output {
        self.inputs.push(input.clone());
        let reports = matches!(input, Input::PeerState(..) | Input::SendPeerStates);
        let mut output = Output::default();
        let core = &mut self.core;
        match input {
            Input::Message(message) => core.step(message),
            Input::PeerState(from, state) => core.on_peer_state(from, state),
            Input::SendPeerStates => {}
            Input::Resend if core.role() == RoleName::Leader => core.tick(),
            Input::Resend => core.request_missing_votes(),
            Input::Campaign => core.campaign(),
            Input::Propose => drop(core.propose(&Bytes::new())),
            Input::Remove(id) => drop(core.propose_membership(&Change::Remove { id })),
            Input::FillDisk => self.is_full = true,
            Input::LastIndexRequest { from, term, trusted } => {
                output.last_index = core.answer_last_index_request(from, term, trusted);
            }
            Input::LastIndex { term, last } => core.on_leader_last_index(term, last),
        }
        self.core.recount();
        output.messages = self.save();
        if reports {
            output.states = self.core.take_peer_states();
        }
        self.reset_clocks();
        output
    }

    /// Writes and syncs the core's changes, and returns the messages that may then be sent.
    pub(super) fn save(&mut self) -> Vec<Message> {
        let mut messages = Vec::new();
        loop {
            let ready = self.core.ready();
            let mut is_done = ready.save.is_none();
            match ready.save {
                Some(save) if self.is_full && !save.entries.is_empty() => {
                    let stays = self.broken == Some(BrokenRule::FullLeaderStays)
                        && self.core.role() == RoleName::Leader;
                    is_done = self.core.wait_for_space() || stays;
                    if !is_done {
                        self.core.abandon_unsaved("its disk is full");
                    }
                }
                Some(save) => {
                    self.core.log.base_mut().apply(&save);
                    self.core.saved(save.number);
                    self.core.durable(Durable::assumed(save.number));
                }
                None => {}
            }
            let proof = match self.broken {
                Some(BrokenRule::AcknowledgesOnFullDisk) => Durable::assumed(u64::MAX),
                _ => Durable::assumed(self.core.saves.durable_number()),
            };
            messages.extend(ready.send);
            messages.extend(ready.promises.into_iter().filter_map(|reply| reply.open(proof).ok()));
            if is_done {
                return messages;
            }
        }
    }

    /// Erases what only measures time or counts saves, as if the leader had long been silent.
    fn reset_clocks(&mut self) {
        let core = &mut self.core;
        core.ticks = 0;
        core.promised_until = 0;
        core.pause_ticks = 0;
        core.stale_elections = 0;
        core.rng = Rng::new(core.id);
        core.restart_election_timer();
        core.election_elapsed = core.config.election_ticks_min;
        core.slow_disk = Default::default();
        core.peers = Default::default();
        core.stall_reports = Default::default();
        // A candidate and a leader that waits for space refer to the number of a save.
        if core.role() != RoleName::Candidate && !core.has_refused_save() {
            core.saves = Saves::new(core.saves.hard_state(), core.log.last_index());
        }
        let Role::Leader(leader) = &mut core.role else { return };
        core.election_elapsed = 0;
        leader.sampler = Default::default();
        leader.stall = Default::default();
        for peer in leader.peers.values_mut() {
            peer.active = false;
            peer.catch_up = Default::default();
            if let Some(leaving) = peer.leaving.take() {
                peer.mark_leaving(leaving.index, core.config.election_ticks_max);
            }
        }
    }

    pub(super) fn into_image(mut self) -> Arc<Image> {
        // Makes a leader forget which peers have answered its last heartbeat.
        if self.core.role() == RoleName::Leader {
            self.handle(Input::Resend);
        }
        self.inputs = Vec::new();
        let disk = self.core.log.base_mut().clone();
        let core = &self.core;
        let mut hasher = DefaultHasher::new();
        (format!("{core:?}"), self.is_full).hash(&mut hasher);
        Arc::new(Image {
            fingerprint: hasher.finish(),
            role: core.role(),
            term: core.term(),
            commit: core.commit() as usize,
            terms: disk.entries.iter().map(|entry| entry.term()).collect(),
            is_restricted: core.restriction().is_some(),
            may_lose_entry: disk.last_id().index > core.configurations.newest().index,
            has_violation: core.violation().is_some(),
            node: self,
        })
    }
}

/// A node as part of a state.
#[derive(Debug)]
pub(super) struct Image {
    pub(super) fingerprint: u64,
    pub(super) role: RoleName,
    pub(super) term: Term,
    pub(super) commit: usize,
    /// The terms of the entries on disk.
    pub(super) terms: Vec<Term>,
    pub(super) is_restricted: bool,
    /// The guarantee excludes the loss of a configuration entry.
    pub(super) may_lose_entry: bool,
    pub(super) has_violation: bool,
    pub(super) node: Node,
}

impl Hash for Image {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.fingerprint.hash(hasher);
    }
}

impl PartialEq for Image {
    fn eq(&self, other: &Self) -> bool {
        self.fingerprint == other.fingerprint
    }
}
