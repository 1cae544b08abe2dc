//! The offline tools, and repair from peers, on the log of a follower after each single fault.
//!
//! The test plays the leader. The follower runs the production code, as in any simulated cluster.

use std::{
    collections::BTreeSet,
    io::{self, Read, Write},
    sync::Arc,
};

use bytes::Bytes;
use hardlog::{
    DataLoss, Entry, EntryId, Index, Log, OnDamage,
    fs::{Dir, sim::SimFs},
    internal::{OnlyCopyStep, acknowledge_losses, layout::segment_name},
    repair::{ApplyOptions, RepairOptions},
    snapshot::SnapshotOffer,
};

use super::{
    matrix::{self, COMMITTED, Client},
    process::{NodeParams, NodeProcess, ProcessId, Start, Worker},
    recovery::Recovery,
    tools::{options, verify},
};
use crate::{
    call::AdminRequest,
    config::{Config, Policy},
    error::Error,
    membership::{Change, Configuration, Member, Membership},
    message::{Body, Message, NodeId, SnapshotChunk},
    payload::Payload,
    repair::{RepairRequest, RepairResponse},
    rescue::Rescue,
    rollback::CounterConfig,
    state_machine::{Command, FrozenSnapshot, StateMachine},
    trace::Tracer,
};

const LEADER: NodeId = 1;
const FOLLOWER: NodeId = 2;
const VOTERS: [NodeId; 3] = [1, 2, 3];
/// Each entry with a multiple of this index adds a learner.
const CHANGE_INTERVAL: Index = 9;
/// A repair from peers needs far fewer requests and ticks.
const STEPS_MAX: u32 = 200;

/// The membership as of the entry `index`.
fn configuration(index: Index) -> Configuration {
    let index = index - index % CHANGE_INTERVAL;
    let mut membership = Membership::of_voters(VOTERS.into_iter().collect());
    for id in (1..=index).filter(|id| id.is_multiple_of(CHANGE_INTERVAL)) {
        let change = Change::AddLearner { id, member: Member::default(), promote: false };
        membership = membership.after(&change).unwrap();
    }
    Configuration { index, membership }
}

/// Its state is the index of its last command, by which it checks that none is skipped or repeated.
#[derive(Clone, Copy, Default)]
struct Machine {
    last: Index,
    /// What it had stored by itself before the start.
    on_disk: Option<EntryId>,
}

impl Machine {
    /// Returns a machine that has stored the state as of the entry `index` by itself.
    fn on_disk(index: Index) -> Self {
        Self { last: index, on_disk: Some(matrix::id(index)) }
    }

    /// Returns the state as of the entry `index`.
    fn state(index: Index) -> [u8; 8] {
        index.to_le_bytes()
    }
}

impl StateMachine for Machine {
    fn apply(&mut self, commands: &[Command]) -> Vec<Bytes> {
        for Command { index, .. } in commands {
            let is_command = |it: &Index| *it > 1 && !it.is_multiple_of(CHANGE_INTERVAL);
            assert_eq!((self.last + 1..).find(is_command), Some(*index));
            self.last = *index;
        }
        vec![Bytes::new(); commands.len()]
    }

    fn snapshot(&self) -> Box<dyn FrozenSnapshot> {
        Box::new(*self)
    }

    fn restore(&mut self, from: &mut dyn Read) -> io::Result<()> {
        let mut state = [0; 8];
        from.read_exact(&mut state)?;
        self.last = Index::from_le_bytes(state);
        Ok(())
    }

    fn last_applied(&self) -> Option<EntryId> {
        self.on_disk
    }
}

impl FrozenSnapshot for Machine {
    fn write_to(&self, to: &mut dyn Write) -> io::Result<()> {
        to.write_all(&Self::state(self.last))
    }
}

/// Starts a process. It abstains only if it has to, and a verification advises that.
fn launch(disk: &SimFs, machine: Machine, heals: bool) -> Result<Start, String> {
    let start = |abstain| NodeProcess::start(params(disk, heals, abstain), Box::new(machine));
    match start(false) {
        Err(Error::Nameless) if verify(disk).may_lack_identity() => start(true),
        started => started,
    }
    .map_err(|e| e.to_string())
}

fn params(disk: &SimFs, heals: bool, abstain: bool) -> NodeParams {
    let on_damage = if heals { OnDamage::Faulty } else { OnDamage::Refuse };
    NodeParams {
        id: FOLLOWER,
        cluster: 7,
        configured: VOTERS.into(),
        config: Config { abstain, ..Config::production() },
        policy: Policy::default(),
        options: options().create_if_missing(disk.names(Dir::Root).is_empty()).on_damage(on_damage),
        heals,
        believes_slots: false,
        disk: disk.clone(),
        staging: SimFs::new(0),
        seed: 0,
        snapshot_every_bytes: 1 << 30,
        keep_behind: 5,
        snapshots_kept: Some(2),
        counter_config: CounterConfig::default(),
        node_tracer: Tracer::off().of(FOLLOWER),
    }
}

/// Runs all threads of a process that has just started until they are idle.
fn resume(start: Start) -> Result<NodeProcess, String> {
    let Start::Running(mut process, _) = start else { return Err("it needs a repair".to_owned()) };
    VOTERS.into_iter().for_each(|peer| process.handshaker.counters.mark_answered(peer));
    settle(&mut process).map(|()| *process)
}

/// Runs all threads until they are idle.
fn settle(process: &mut NodeProcess) -> Result<(), String> {
    loop {
        process.round();
        if let Some(error) = process.failed() {
            return Err(error.to_string());
        }
        match Worker::ALL.into_iter().find(|worker| process.has_work(*worker)) {
            Some(worker) => drop(process.work(worker)),
            None if process.wants_sync() => process.sync(),
            None => return Ok(()),
        }
    }
}

/// Delivers a message of the leader of `term`, after its request for a vote if the term is new.
fn deliver(process: &mut NodeProcess, term: u64, body: Body) {
    let vote = Body::Vote { last: process.core().last_id(), transfer: true };
    for body in (term > process.core().term()).then_some(vote).into_iter().chain([body]) {
        process.step(Message { from: LEADER, to: FOLLOWER, term, body });
        settle(process).unwrap();
    }
}

fn append(process: &mut NodeProcess, entry: Entry, commit: Index) {
    let id = entry.id;
    let prev = process.core().last_id();
    deliver(process, id.term, Body::Append { prev, entries: vec![entry], commit });
    assert_eq!((process.log().last_id(), process.applied()), (Some(id), commit));
}

/// Starts a peer that has committed its whole log.
fn start_peer(disk: &SimFs) -> NodeProcess {
    let mut peer = launch(disk, Machine::default(), true).and_then(resume).unwrap();
    let prev = peer.core().last_id();
    deliver(&mut peer, prev.term, Body::Append { prev, entries: Vec::new(), commit: prev.index });
    peer
}

/// Returns the response of `peer`, which then takes a newer snapshot if the request needs one.
fn answer(peer: &mut NodeProcess, request: &RepairRequest) -> RepairResponse {
    peer.on_repair_request(ProcessId { node: LEADER, generation: 0 }, request);
    settle(peer).unwrap();
    peer.take_repair_responses().remove(0).1
}

/// Runs recovery mode to its end.
fn recover(mut recovery: Box<Recovery>, peer: &mut NodeProcess) -> Result<(), Error> {
    let _connected = recovery.handshaker.counters.connected(LEADER);
    for _ in 0..STEPS_MAX {
        let Some(requests) = recovery.next_requests()? else { break };
        for (to, request) in requests {
            let response = answer(peer, &request);
            if let Some((request, response)) = recovery.client.on_response(to, response) {
                recovery.store(to, &request, response)?;
            }
        }
        recovery.client.tick();
    }
    recovery.finish().map(drop)
}

impl Client for NodeProcess {
    fn create(disk: &SimFs) -> Self {
        let mut process = launch(disk, Machine::default(), false).and_then(resume).unwrap();
        append(&mut process, Entry::new(1, 1, Payload::no_op_with_cluster_identity(7)), 1);
        process
    }

    fn append(&mut self, id: EntryId, command: String, commit: Index) {
        let payload = match id.index % CHANGE_INTERVAL {
            0 => Payload::membership(&configuration(id.index).membership),
            _ => Payload::command(command.as_bytes()),
        };
        append(self, Entry::with_id(id, payload), commit);
    }

    fn take_snapshot(&mut self, id: EntryId) {
        self.admin_request(AdminRequest::Snapshot);
        settle(self).unwrap();
        assert_eq!(self.log().snapshot_mark().map(|mark| mark.id), Some(id));
    }

    fn install(&mut self, id: EntryId) {
        let state = Bytes::copy_from_slice(&Machine::state(id.index));
        let meta = configuration(id.index).encode().into();
        let offer = SnapshotOffer { id, meta, len: state.len() as u64, crc: None };
        for data in [Bytes::new(), state] {
            let chunk = SnapshotChunk { offer: offer.clone(), offset: 0, data };
            deliver(self, id.term, Body::Snapshot(chunk.with_file_id(1)));
        }
        assert_eq!(self.applied(), id.index);
    }

    fn close(self) {
        self.shut_down().unwrap();
    }

    fn start(disk: &SimFs) -> Result<(), String> {
        let is_rescued = open(&disk.kill_image()).hard_state().term > matrix::id(100).term;
        // A rescue may keep fewer entries than a state on disk has, which must then be deleted.
        let on_disk = (!is_rescued).then(|| Machine::on_disk(COMMITTED));
        let mut machines = on_disk.into_iter().chain([Machine::default()]);
        machines.try_for_each(|it| launch(&disk.kill_image(), it, false).and_then(resume).map(drop))
    }

    /// A node that has only lost entries starts as it is, and does not vote.
    fn accept_loss(disk: &SimFs) {
        if verify(disk).may_lack_identity() {
            // This start restores the identity, even if it then fails.
            drop(NodeProcess::start(params(disk, false, true), Box::new(Machine::default())));
        }
        if verify(disk).only_copy_step() == Some(OnlyCopyStep::Acknowledge) {
            return acknowledge_losses(Arc::new(disk.clone()), &options(), &[None]).unwrap();
        }
        let mut log = open(disk);
        if log.data_loss() == Some(DataLoss::Vote) {
            Rescue::plan(&log).unwrap().apply(&mut log).unwrap();
        }
        log.close().unwrap();
    }

    fn start_and_fetch(disk: &SimFs, peer: &SimFs) -> Result<(), String> {
        let mut peer = start_peer(peer);
        let mut start = launch(disk, Machine::default(), true)?;
        if let Start::Recovering(recovery) = start {
            recover(recovery, &mut peer).map_err(|e| e.to_string())?;
            start = launch(disk, Machine::default(), true)?;
        }
        let mut process = resume(start)?;
        let _connected = process.handshaker.counters.connected(LEADER);
        process.log().scrub_now();
        for _ in 0..STEPS_MAX {
            if process.log().faulty_entries().is_empty()
                && process.log().damaged_snapshot().is_none()
            {
                return Ok(());
            }
            let term = process.core().term();
            deliver(&mut process, term, Body::Heartbeat { commit: 0, round: 0 });
            process.tick();
            settle(&mut process)?;
            for (to, request) in process.take_repair_requests() {
                process.take(to, answer(&mut peer, &request));
            }
            settle(&mut process)?;
        }
        Err("the node has not repaired itself".to_owned())
    }
}

fn open(disk: &SimFs) -> Log {
    Log::open_on(Arc::new(disk.clone()), options()).unwrap().0
}

#[test]
fn after_any_single_fault_the_advice_keeps_or_names_every_entry() {
    matrix::run::<NodeProcess>();
}

/// Every later segment repeats the identity, so this log has only one.
#[test]
fn the_advice_starts_a_node_that_has_lost_its_identity() {
    let intact = SimFs::new(1);
    let options = options().create_if_missing(true).segment_size(128 << 10);
    let params = NodeParams { options: options.clone(), ..params(&intact, false, false) };
    let mut node =
        resume(NodeProcess::start(params, Box::new(Machine::default())).unwrap()).unwrap();
    append(&mut node, Entry::new(1, 1, Payload::no_op_with_cluster_identity(7)), 1);
    Client::append(&mut node, matrix::id(2), "command".to_owned(), 2);
    Client::close(node);
    let name = segment_name(1);
    let pages = verify(&intact).segments[0].end.div_ceil(4096);
    let mut losses = BTreeSet::new();
    for (from, to) in (2..pages).flat_map(|from| (from + 1..=pages).map(move |to| (from, to))) {
        let disk = intact.kill_image();
        disk.zero(Dir::Root, &name, from * 4096..to * 4096);
        let request = RepairOptions::default().for_group(None);
        let plan = request.plan(&disk).unwrap();
        let accept = plan.to_accept().map(|loss| loss.first..=loss.last.unwrap_or(Index::MAX));
        let how = ApplyOptions { accept, options: options.clone(), ..ApplyOptions::default() };
        let report = request.apply(&(Arc::new(disk.clone()) as _), &how).unwrap().report;
        if report.summary.has_lost_start() {
            // The advice says that the state cannot be rebuilt.
            continue;
        }
        losses.extend(report.data_loss().filter(|_| report.may_lack_identity()));
        if report.only_copy_step().is_some() {
            NodeProcess::accept_loss(&disk);
        }
        let started = launch(&disk, Machine::default(), false).and_then(resume);
        assert_eq!(started.err(), None, "pages {from}..{to}: {report}");
    }
    assert!(losses.contains(&DataLoss::UnprovenTail) && losses.len() > 1, "{losses:?}");
}
