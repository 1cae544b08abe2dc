//! One node without threads: the real core, driver, log, applier and courier over a simulated disk.
//!
//! What a running node does on four threads is done here when it is told to: a round of the raft
//! thread, a job of the applier, a job of the courier, a snapshot written out.
//!
//! Above: `stage`, which decides when. Below: the crate as it is.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
        mpsc::{Receiver, channel},
    },
    time::Instant,
};

use bytes::Bytes;
use hardlog::{EntryId, Index, Log, OnDamage, Options, RecoveryReport, fs::sim::SimFs};

use crate::{
    applier::{self, Applier, SnapshotJob, SnapshotTrigger},
    boot::{self, Boot},
    call::{Call, ProposeError},
    config::{Config, Policy},
    core::{Core, Identity, Membership, PeerState, RoleName},
    driver::{Driver, DriverParts, Output, admin::AdminRequest},
    error::Error,
    identity,
    inbox::Inbox,
    message::{Message, NodeId},
    node::start,
    repair::{self, RepairRequest, RepairResponse, RepairServer},
    rollback::{CounterConfig, RollbackCounters},
    snapshot_transfer::SnapshotTransferWorker,
    state_machine::StateMachine,
    status::{Status, StatusCell},
    tasks::{ApplyTask, Report, TransferTask},
    trace::{Voice, What},
    transport::Handshaker,
    view::View,
};

/// Name of every simulated cluster.
const CLUSTER: u64 = 7;
/// How fast nodes heal: ten ticks are a second, so that more happens in a run.
pub(super) const PACE: repair::RepairRate =
    repair::RepairRate { ticks_per_second: 10, bytes_per_second: 1 << 20 };

/// A node, and a number for each of its processes.
pub(super) type Process = (NodeId, u64);

/// What a node is started with.
pub(super) struct Birth {
    pub(super) id: NodeId,
    /// Whom the cluster begins with; nobody for a node that is to be added.
    pub(super) voters: Vec<NodeId>,
    pub(super) config: Config,
    pub(super) policy: Policy,
    pub(super) options: Options,
    /// Whether it fetches what its log lacks.
    pub(super) heals: bool,
    pub(super) disk: SimFs,
    pub(super) machine: Box<dyn StateMachine>,
    pub(super) seed: u64,
    pub(super) snapshot_every_bytes: u64,
    pub(super) keep_behind: u64,
    pub(super) pace: CounterConfig,
    pub(super) voice: Voice,
}

/// What a node and others say to each other about what they lack.
#[derive(Default)]
struct Talk {
    /// What it asks for.
    asks: Vec<(NodeId, RepairRequest)>,
    /// Its state, and the peers to send it to.
    states: Vec<(NodeId, PeerState)>,
    /// What it answers.
    gives: Vec<(Process, RepairResponse)>,
    /// The process of each other node that asked last.
    askers: BTreeMap<NodeId, u64>,
}

/// One of the threads beside the raft thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Worker {
    Applier,
    Courier,
    Photographer,
}

impl Worker {
    pub(super) const ALL: [Self; 3] = [Self::Applier, Self::Courier, Self::Photographer];
}

/// A node.
pub(super) struct Machine {
    disk: SimFs,
    config: Config,
    driver: Driver,
    applier: Applier<Box<dyn StateMachine>>,
    courier: SnapshotTransferWorker,
    inbox: Arc<Inbox>,
    /// Last index of the newest snapshot that came from a leader.
    installed: Arc<AtomicU64>,
    views: Receiver<SnapshotJob>,
    busy: Arc<AtomicBool>,
    applies: VecDeque<ApplyTask>,
    carries: VecDeque<TransferTask>,
    photos: VecDeque<SnapshotJob>,
    /// What it says of itself to others, and what it remembers of them.
    pub(super) acquaintance: Handshaker,
    /// New numbers of its own, and who is to hear them.
    numbers: Vec<(NodeId, u64)>,
    /// Entries that its log lacked when it was opened. It finds more when it reads.
    pub(super) lacked: BTreeSet<EntryId>,
    talk: Talk,
    /// The state machine waits for an entry that is lacking; it is tried again at the next tick.
    applier_waits: bool,
    /// Its disk is or was full, or took less than it was given: it may have given up what the disk
    /// did not take, and what was committed with it.
    pub(super) was_full: bool,
    failed: Option<Error>,
}

impl Machine {
    /// Opens the log and starts the node, as a process would.
    pub(super) fn start(birth: Birth) -> Result<(Self, RecoveryReport), Error> {
        let Birth { id, config, policy, disk, .. } = birth;
        let (mut log, report) = open(&disk, birth.options, birth.heals)?;
        birth.voice.note(|| What::recovered(&report));
        start::sync_recovered(&log)?;
        identity::establish(&mut log, id, CLUSTER)?;
        let mut machine = birth.machine;
        let first = Membership::of_voters(birth.voters.iter().copied().collect());
        let boot = Boot::load(&mut machine, &mut log, &first)?;
        boot.check_faulty_entries(&log, id, Path::new(""))?;
        let lacked = log.lacks().iter().map(|lack| lack.id).collect();
        let applied = boot.applied;
        let board = Arc::new(StatusCell::new(Status { applied, ..Status::new(id) }));
        let inbox = Arc::new(Inbox::new(1 << 30));
        let installed = Arc::<AtomicU64>::default();
        let (photographer, views) = photographer(birth.snapshot_every_bytes, &config, policy);
        let busy = Arc::clone(&photographer.busy);
        let applier = Applier {
            machine,
            reader: log.reader(),
            store: log.snapshots(),
            status_cell: Arc::clone(&board),
            inbox: Arc::clone(&inbox),
            installed: Arc::clone(&installed),
            snapshot_trigger: photographer,
            configuration: boot.configuration.clone(),
            node_tracer: birth.voice.clone(),
            repair_enabled: birth.heals,
        };
        let chunk_len = config.snapshot_chunk_bytes;
        let courier = SnapshotTransferWorker::new(log.snapshots(), Arc::clone(&inbox), chunk_len);
        let voters = birth.voters.into_iter().collect();
        let identity = Identity { id, voters, seed: birth.seed };
        let core = boot.core(&log, identity, config.clone());
        let acquaintance = acquaintance(id, &log, &inbox, birth.pace)?;
        let driver = Driver::new(DriverParts {
            core,
            log,
            applied,
            retained_entries: birth.keep_behind,
            retained_bytes: config.keep_behind_bytes.unwrap_or(u64::MAX),
            wake: Arc::new(|| {}),
            installed: Arc::clone(&installed),
            node_tracer: birth.voice,
            counters: Arc::clone(&acquaintance.counters),
            status_cell: board,
            repair_rate: birth.heals.then_some(PACE),
            policy,
        });
        let machine = Self {
            disk,
            config,
            driver,
            applier,
            courier,
            inbox,
            installed,
            views,
            busy,
            applies: VecDeque::new(),
            carries: VecDeque::new(),
            photos: VecDeque::new(),
            acquaintance,
            numbers: Vec::new(),
            lacked,
            talk: Talk::default(),
            applier_waits: false,
            was_full: false,
            failed: None,
        };
        Ok((machine, report))
    }

    // ---- what it says of itself

    pub(super) fn core(&self) -> &Core<View> {
        self.driver.core()
    }

    pub(super) fn log(&self) -> &Log {
        self.driver.log()
    }

    pub(super) fn ops(&self) -> u64 {
        self.disk.ops()
    }

    pub(super) fn applied(&self) -> Index {
        self.applier.status_cell.applied()
    }

    /// Up to where its state machine stands, or will once it has taken what a leader sent.
    pub(super) fn reaches(&self) -> Index {
        self.applied().max(self.installed())
    }

    /// The index of the last snapshot that this process installed, or 0.
    pub(super) fn installed(&self) -> Index {
        self.installed.load(Ordering::Acquire)
    }

    /// Why it stopped, if it did.
    pub(super) fn failed(&self) -> Option<&Error> {
        self.failed.as_ref()
    }

    pub(super) fn is_leader(&self) -> bool {
        self.core().role() == RoleName::Leader
    }

    /// Whether something is written that the log does not know to be durable.
    pub(super) fn wants_sync(&self) -> bool {
        self.log().written() > self.log().durable()
    }

    pub(super) fn has_work(&self, worker: Worker) -> bool {
        match worker {
            Worker::Applier => !self.applies.is_empty() && !self.applier_waits,
            Worker::Courier => !self.carries.is_empty(),
            Worker::Photographer => !self.photos.is_empty(),
        }
    }

    // ---- the raft thread

    /// So much waits to be written that there should be a round before the next message.
    pub(super) fn is_pressed(&self) -> bool {
        self.driver.has_write_backlog(self.config.unsaved_bytes_max)
    }

    /// A message came.
    pub(super) fn step(&mut self, message: Message) {
        self.driver.step(message);
    }

    pub(super) fn tick(&mut self) -> Vec<Message> {
        let mut out = Output::default();
        self.applier_waits = false;
        if !self.lacked.is_empty() {
            // What has come may rot again, and then nobody knows it before it is read.
            let lacks = self.log().lacks();
            self.lacked.retain(|id| lacks.iter().any(|lack| lack.id == *id));
        }
        self.driver.tick(&mut out);
        self.hand_out(out)
    }

    pub(super) fn propose(
        &mut self,
        data: &Bytes,
        done: impl FnOnce(Result<Bytes, ProposeError>) + Send + 'static,
    ) {
        self.driver.propose(data, Call::new(&Arc::new(AtomicUsize::new(0)), done));
    }

    pub(super) fn read(&mut self, done: impl FnOnce(Result<(), ProposeError>) + Send + 'static) {
        self.driver.read(Call::new(&Arc::new(AtomicUsize::new(0)), done));
    }

    /// What an operator wants.
    pub(super) fn order(&mut self, order: AdminRequest) -> Vec<Message> {
        let mut out = Output::default();
        self.driver.admin_request(order, &mut out);
        self.hand_out(out)
    }

    /// More time passed than ticks were made for.
    pub(super) fn time_was_lost(&mut self) {
        self.driver.time_was_lost();
    }

    /// One round of the raft thread. Returns what is to be sent.
    pub(super) fn round(&mut self) -> Vec<Message> {
        if self.failed.is_some() {
            return Vec::new();
        }
        let mut out = Output::default();
        let mut result = Ok(());
        for report in self.inbox.take(Instant::now(), false).reports {
            result = result.and_then(|()| self.driver.report(report, &mut out));
        }
        let result = result.and_then(|()| self.driver.pump(&mut out));
        match result {
            Ok(()) => self.hand_out(out),
            Err(error) => {
                self.failed = Some(error);
                Vec::new()
            }
        }
    }

    fn hand_out(&mut self, out: Output) -> Vec<Message> {
        self.applies.extend(out.apply);
        self.carries.extend(out.transfer_tasks);
        self.numbers.extend(out.counters);
        self.talk.asks.extend(out.repair_requests);
        self.talk.states.extend(out.states);
        let process = |to| (to, self.talk.askers.get(&to).copied().unwrap_or(0));
        self.talk
            .gives
            .extend(out.repair_responses.into_iter().map(|(to, give)| (process(to), give)));
        out.send
    }

    /// Its new numbers, and who is to hear them.
    pub(super) fn take_numbers(&mut self) -> Vec<(NodeId, u64)> {
        std::mem::take(&mut self.numbers)
    }

    pub(super) fn take_states(&mut self) -> Vec<(NodeId, PeerState)> {
        std::mem::take(&mut self.talk.states)
    }

    pub(super) fn peer_state(&mut self, from: NodeId, state: PeerState) {
        self.driver.peer_state(from, state);
    }

    /// The part of the status that the driver fills in.
    pub(super) fn status(&self) -> Status {
        let mut status = Status::new(self.core().id());
        self.driver.publish(&mut status);
        status
    }

    // ---- healing

    /// What it asks others for.
    pub(super) fn take_asks(&mut self) -> Vec<(NodeId, RepairRequest)> {
        std::mem::take(&mut self.talk.asks)
    }

    /// Its answers to others.
    pub(super) fn take_gives(&mut self) -> Vec<(Process, RepairResponse)> {
        std::mem::take(&mut self.talk.gives)
    }

    /// Another node asks. What only the driver knows is answered in its next round.
    pub(super) fn answer(&mut self, by: Process, ask: &RepairRequest) {
        let (from, life) = by;
        self.talk.askers.insert(from, life);
        if matches!(ask, RepairRequest::End { .. }) {
            return self.inbox.report(Report::RepairRequest { from, ask: ask.clone() });
        }
        let (log, config) = (self.driver.log(), &self.config);
        let (entries, chunk) = (config.append_bytes_max, config.snapshot_chunk_bytes);
        let give = RepairServer::new(log.reader(), log.snapshots(), entries, chunk).answer(ask);
        self.talk.gives.push((by, give));
    }

    /// Another node answered.
    pub(super) fn take(&mut self, from: NodeId, give: RepairResponse) {
        self.inbox.report(Report::RepairResponse { from, give });
    }

    // ---- the other threads

    /// Everything that its state machine is.
    pub(super) fn service(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        let written = self.applier.machine.snapshot().write_to(&mut bytes);
        written.expect("a vector takes all bytes");
        bytes
    }

    /// Does one job of a worker. Whether the raft thread has reason to look.
    pub(super) fn work(&mut self, worker: Worker) -> bool {
        match worker {
            Worker::Applier => {
                let Some(job) = self.applies.pop_front() else { return false };
                match self.applier.work(job) {
                    Ok(None) => {}
                    Ok(Some(rest)) => {
                        self.applies.push_front(rest);
                        self.applier_waits = true;
                    }
                    Err(error) => {
                        self.inbox.report(Report::Failed(error));
                        return true;
                    }
                }
                self.photos.extend(self.views.try_iter());
                false
            }
            Worker::Courier => {
                let Some(job) = self.carries.pop_front() else { return false };
                self.courier.work(job);
                true
            }
            Worker::Photographer => {
                let Some(picture) = self.photos.pop_front() else { return false };
                let written = applier::write_snapshot(&self.log().snapshots(), &picture);
                if let Ok(mark) = written {
                    self.inbox.report(Report::SnapshotTaken(mark));
                }
                self.busy.store(false, Ordering::Release);
                true
            }
        }
    }

    /// The disk catches up with what was written.
    pub(super) fn sync(&mut self) {
        if self.failed.is_none() {
            // Who asked for it is told by the log's callback, with the error if there is one.
            let _told_by_the_callback = self.log().sync();
        }
    }
}

fn open(disk: &SimFs, options: Options, heals: bool) -> Result<(Log, RecoveryReport), Error> {
    let on_damage = if heals { OnDamage::Faulty } else { OnDamage::Refuse };
    Log::open_on(Arc::new(disk.clone()), options.on_damage(on_damage)).map_err(Error::Log)
}

fn photographer(
    every_bytes: u64,
    config: &Config,
    policy: Policy,
) -> (SnapshotTrigger, Receiver<SnapshotJob>) {
    let (views, taken) = channel();
    let (busy, every_entries) = (Arc::default(), config.snapshot_every_entries);
    let (since, entries, size_factor) = (0, 0, policy.snapshot_size_factor);
    (
        SnapshotTrigger {
            jobs: views,
            busy,
            every_bytes,
            size_factor,
            bytes_since_snapshot: since,
            every_entries,
            entries_since_snapshot: entries,
        },
        taken,
    )
}

/// What the transport of a node knows of itself and of others. Its peers are not its own choice
/// here: everybody may talk to everybody.
fn acquaintance(
    id: NodeId,
    log: &Log,
    inbox: &Arc<Inbox>,
    pace: CounterConfig,
) -> Result<Handshaker, Error> {
    let (news, alarm) = (Arc::clone(inbox), Arc::clone(inbox));
    Ok(Handshaker {
        knows_all_members: true,
        cluster: CLUSTER,
        id,
        log_id: log.log_id(),
        incarnation: log.incarnation(),
        peers: Mutex::new(BTreeSet::new()),
        seen_peers: Mutex::new(boot::seen_peers(log)?),
        on_peer_seen: Box::new(move |peer, log_id, incarnation| {
            news.report(Report::PeerSeen { peer, log_id, incarnation });
        }),
        on_rejected: Box::new(move |by| alarm.report(Report::RejectedByPeer { by })),
        counters: Arc::new(RollbackCounters::of(log, pace)?),
    })
}
