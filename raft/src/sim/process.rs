//! A node process without threads: the production core, driver, log, applier and snapshot transfer
//! worker on a simulated disk.
//!
//! A real node runs these on four threads. Here `cluster` calls each unit of work explicitly: a
//! round of the Raft thread, an apply task, a transfer task or the writing of a snapshot.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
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
    transport::{Admission, Handshaker, Peers},
    view::View,
};

/// The id of every simulated cluster.
const CLUSTER: u64 = 7;
/// No simulated node that runs has a higher id.
const ID_MAX: NodeId = 64;
/// The repair rate. Ten ticks count as a second, so that a run covers more repair activity.
pub(super) const REPAIR_RATE: repair::RepairRate =
    repair::RepairRate { ticks_per_second: 10, bytes_per_second: 1 << 20 };

/// Identifies one process of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ProcessId {
    /// The node that the process runs.
    pub(super) node: NodeId,
    /// Distinguishes the process from earlier and later processes of the same node.
    pub(super) generation: u64,
}

/// The parameters with which a process starts.
pub(super) struct NodeParams {
    pub(super) id: NodeId,
    /// The initial voters. Empty for a node that will join an existing cluster.
    pub(super) voters: Vec<NodeId>,
    pub(super) config: Config,
    pub(super) policy: Policy,
    pub(super) options: Options,
    /// Whether the node repairs its log from peers.
    pub(super) heals: bool,
    pub(super) disk: SimFs,
    pub(super) state_machine: Box<dyn StateMachine>,
    pub(super) seed: u64,
    pub(super) snapshot_every_bytes: u64,
    pub(super) keep_behind: u64,
    pub(super) counter_config: CounterConfig,
    pub(super) node_tracer: Voice,
}

/// Outgoing repair messages and peer states.
#[derive(Default)]
struct PeerOutbox {
    /// Repair requests, with their receivers.
    repair_requests: Vec<(NodeId, RepairRequest)>,
    /// This node's state, with the peers to send it to.
    states: Vec<(NodeId, PeerState)>,
    /// Repair responses, with their receivers.
    repair_responses: Vec<(ProcessId, RepairResponse)>,
    /// For each peer, the generation of the process that sent its latest request.
    requesters: BTreeMap<NodeId, u64>,
}

/// A background thread of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Worker {
    Applier,
    SnapshotTransfer,
    SnapshotWriter,
}

impl Worker {
    pub(super) const ALL: [Self; 3] = [Self::Applier, Self::SnapshotTransfer, Self::SnapshotWriter];
}

/// A running node process.
pub(super) struct NodeProcess {
    disk: SimFs,
    config: Config,
    driver: Driver,
    applier: Applier<Box<dyn StateMachine>>,
    transfer_worker: SnapshotTransferWorker,
    inbox: Arc<Inbox>,
    /// The last index of the newest snapshot received from a peer.
    installed: Index,
    jobs: Receiver<SnapshotJob>,
    busy: Arc<AtomicBool>,
    applies: VecDeque<ApplyTask>,
    transfer_tasks: VecDeque<TransferTask>,
    snapshot_jobs: VecDeque<SnapshotJob>,
    /// The node's identity, and its record of its peers' identities.
    pub(super) handshaker: Handshaker,
    /// New rollback counter values, with the peers to send them to.
    counters: Vec<(NodeId, u64)>,
    /// The entries known to be faulty when the log was opened. Reads may discover more.
    pub(super) faulty_at_open: BTreeSet<EntryId>,
    outbox: PeerOutbox,
    /// Whether the applier is blocked on a faulty entry. It retries at the next tick.
    applier_waits: bool,
    /// Whether a disk fault, such as a full disk or a short write, was injected. If so, the node
    /// may have discarded unwritten entries, and its commit index may have moved back with them.
    pub(super) had_io_fault: bool,
    failed: Option<Error>,
}

impl NodeProcess {
    /// Opens the log and starts the node, as a real process does.
    pub(super) fn start(params: NodeParams) -> Result<(Self, RecoveryReport), Error> {
        let NodeParams { id, config, policy, disk, .. } = params;
        let (mut log, report) = open(&disk, params.options, params.heals)?;
        params.node_tracer.note(|| What::recovered(&report));
        start::sync_recovered(&log)?;
        identity::establish(&mut log, id, CLUSTER)?;
        let mut state_machine = params.state_machine;
        let first = Membership::of_voters(params.voters.iter().copied().collect());
        let boot = Boot::load(&mut state_machine, &mut log, id, &first)?;
        boot.check_faulty_entries(&log, id, Path::new(""))?;
        let faulty_at_open = log.lacks().iter().map(|lack| lack.id).collect();
        let applied = boot.applied;
        let status_cell = Arc::new(StatusCell::new(Status { applied, ..Status::new(id) }));
        let inbox = Arc::new(Inbox::new(1 << 30));
        let (trigger, jobs) = snapshot_trigger(params.snapshot_every_bytes, &config, policy);
        let busy = Arc::clone(&trigger.busy);
        let applier = Applier {
            machine: state_machine,
            reader: log.reader(),
            store: log.snapshots(),
            status_cell: Arc::clone(&status_cell),
            inbox: Arc::clone(&inbox),
            snapshot_trigger: trigger,
            configuration: boot.configuration.clone(),
            node_tracer: params.node_tracer.clone(),
            repair_enabled: params.heals,
        };
        let chunk_len = config.snapshot_chunk_bytes;
        let worker = SnapshotTransferWorker::new(log.snapshots(), Arc::clone(&inbox), chunk_len);
        let voters = params.voters.into_iter().collect();
        let identity = Identity { id, voters, seed: params.seed };
        let core = boot.core(&log, identity, config.clone());
        let handshaker = handshaker(id, &log, &inbox, params.counter_config)?;
        let driver = Driver::new(DriverParts {
            core,
            log,
            applied,
            retained_entries: params.keep_behind,
            retained_bytes: config.keep_behind_bytes.unwrap_or(u64::MAX),
            wake: Arc::new(|| {}),
            node_tracer: params.node_tracer,
            counters: Arc::clone(&handshaker.counters),
            status_cell,
            repair_rate: params.heals.then_some(REPAIR_RATE),
            policy,
        });
        let process = Self {
            disk,
            config,
            driver,
            applier,
            transfer_worker: worker,
            inbox,
            installed: 0,
            jobs,
            busy,
            applies: VecDeque::new(),
            transfer_tasks: VecDeque::new(),
            snapshot_jobs: VecDeque::new(),
            handshaker,
            counters: Vec::new(),
            faulty_at_open,
            outbox: PeerOutbox::default(),
            applier_waits: false,
            had_io_fault: false,
            failed: None,
        };
        Ok((process, report))
    }

    // ---- accessors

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

    /// Returns the applied index, or the index of a snapshot being installed if that is higher.
    pub(super) fn applied_or_installed(&self) -> Index {
        self.applied().max(self.installed())
    }

    /// The index of the last snapshot that this process installed, or 0.
    pub(super) fn installed(&self) -> Index {
        self.installed
    }

    /// Returns the error that stopped the process, if any.
    pub(super) fn failed(&self) -> Option<&Error> {
        self.failed.as_ref()
    }

    pub(super) fn is_leader(&self) -> bool {
        self.core().role() == RoleName::Leader
    }

    /// Returns whether the log has writes that it does not yet know to be durable.
    pub(super) fn wants_sync(&self) -> bool {
        self.log().written() > self.log().durable()
    }

    pub(super) fn has_work(&self, worker: Worker) -> bool {
        match worker {
            Worker::Applier => !self.applies.is_empty() && !self.applier_waits,
            Worker::SnapshotTransfer => !self.transfer_tasks.is_empty(),
            Worker::SnapshotWriter => !self.snapshot_jobs.is_empty(),
        }
    }

    // ---- the Raft thread

    /// Returns whether so much data is unwritten that a round should precede the next message.
    pub(super) fn has_write_backlog(&self) -> bool {
        self.driver.has_write_backlog(self.config.unsaved_bytes_max)
    }

    /// Handles an incoming message.
    pub(super) fn step(&mut self, message: Message) {
        self.driver.step(message);
    }

    pub(super) fn tick(&mut self) -> Vec<Message> {
        let mut out = Output::default();
        self.applier_waits = false;
        if !self.faulty_at_open.is_empty() {
            // Forget repaired entries. If one is corrupted again, the node cannot know until it
            // reads it.
            let lacks = self.log().lacks();
            self.faulty_at_open.retain(|id| lacks.iter().any(|lack| lack.id == *id));
        }
        self.driver.tick(&mut out);
        self.route_output(out)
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

    /// Handles an admin request, and returns the messages to send.
    pub(super) fn admin_request(&mut self, request: AdminRequest) -> Vec<Message> {
        let mut out = Output::default();
        self.driver.admin_request(request, &mut out);
        self.route_output(out)
    }

    /// Tells the driver that more time has passed than its ticks account for.
    pub(super) fn time_was_lost(&mut self) {
        self.driver.time_was_lost();
    }

    /// Runs one iteration of the Raft thread, and returns the messages to send.
    pub(super) fn round(&mut self) -> Vec<Message> {
        if self.failed.is_some() {
            return Vec::new();
        }
        let mut out = Output::default();
        let mut result = Ok(());
        for report in self.inbox.take(Instant::now(), false).reports {
            if let Report::SnapshotReceived { mark, .. } = &report {
                self.installed = self.installed.max(mark.id.index);
            }
            result = result.and_then(|()| self.driver.report(report, &mut out));
        }
        let result = result.and_then(|()| self.driver.pump(&mut out));
        match result {
            Ok(()) => self.route_output(out),
            Err(error) => {
                self.failed = Some(error);
                Vec::new()
            }
        }
    }

    fn route_output(&mut self, out: Output) -> Vec<Message> {
        self.applies.extend(out.apply);
        self.transfer_tasks.extend(out.transfer_tasks);
        self.counters.extend(out.counters);
        self.outbox.repair_requests.extend(out.repair_requests);
        self.outbox.states.extend(out.states);
        let requester = |node| ProcessId {
            node,
            generation: self.outbox.requesters.get(&node).copied().unwrap_or(0),
        };
        self.outbox.repair_responses.extend(
            out.repair_responses.into_iter().map(|(to, response)| (requester(to), response)),
        );
        out.send
    }

    /// Takes the new rollback counter values, with the peers to send them to.
    pub(super) fn take_counters(&mut self) -> Vec<(NodeId, u64)> {
        std::mem::take(&mut self.counters)
    }

    pub(super) fn take_states(&mut self) -> Vec<(NodeId, PeerState)> {
        std::mem::take(&mut self.outbox.states)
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

    // ---- repair from peers

    /// Takes the outgoing repair requests.
    pub(super) fn take_repair_requests(&mut self) -> Vec<(NodeId, RepairRequest)> {
        std::mem::take(&mut self.outbox.repair_requests)
    }

    /// Takes the outgoing repair responses.
    pub(super) fn take_repair_responses(&mut self) -> Vec<(ProcessId, RepairResponse)> {
        std::mem::take(&mut self.outbox.repair_responses)
    }

    /// Serves a repair request. The driver answers last-index requests in its next round.
    pub(super) fn on_repair_request(&mut self, by: ProcessId, request: &RepairRequest) {
        let ProcessId { node: from, generation } = by;
        self.outbox.requesters.insert(from, generation);
        if matches!(request, RepairRequest::End { .. }) {
            return self.inbox.report(Report::RepairRequest { from, request: request.clone() });
        }
        let (log, config) = (self.driver.log(), &self.config);
        let (entries, chunk) = (config.append_bytes_max, config.snapshot_chunk_bytes);
        let response =
            RepairServer::new(log.reader(), log.snapshots(), entries, chunk).answer(request);
        self.outbox.repair_responses.push((by, response));
    }

    /// Passes a peer's repair response to the driver.
    pub(super) fn take(&mut self, from: NodeId, response: RepairResponse) {
        self.inbox.report(Report::RepairResponse { from, response });
    }

    // ---- background threads

    /// Returns the serialized state of the state machine.
    pub(super) fn serialized_state(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        let written = self.applier.machine.snapshot().write_to(&mut bytes);
        written.expect("writing to a Vec cannot fail");
        bytes
    }

    /// Runs one job of `worker`. Returns whether the Raft thread should run a round.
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
                self.snapshot_jobs.extend(self.jobs.try_iter());
                false
            }
            Worker::SnapshotTransfer => {
                let Some(job) = self.transfer_tasks.pop_front() else { return false };
                self.transfer_worker.work(job);
                true
            }
            Worker::SnapshotWriter => {
                let Some(job) = self.snapshot_jobs.pop_front() else { return false };
                let written = applier::write_snapshot(&self.log().snapshots(), &job);
                if let Ok(mark) = written {
                    self.inbox.report(Report::SnapshotTaken(mark));
                }
                self.busy.store(false, Ordering::Release);
                true
            }
        }
    }

    /// Syncs everything that the log has written.
    pub(super) fn sync(&mut self) {
        if self.failed.is_none() {
            // The log's callback delivers the result, including any error, to the driver.
            let _reported_by_callback = self.log().sync();
        }
    }
}

fn open(disk: &SimFs, options: Options, heals: bool) -> Result<(Log, RecoveryReport), Error> {
    let on_damage = if heals { OnDamage::Faulty } else { OnDamage::Refuse };
    Log::open_on(Arc::new(disk.clone()), options.on_damage(on_damage)).map_err(Error::Log)
}

fn snapshot_trigger(
    every_bytes: u64,
    config: &Config,
    policy: Policy,
) -> (SnapshotTrigger, Receiver<SnapshotJob>) {
    let (jobs, taken) = channel();
    let (busy, every_entries) = (Arc::default(), config.snapshot_every_entries);
    let (since, entries, size_factor) = (0, 0, policy.snapshot_size_factor);
    (
        SnapshotTrigger {
            jobs,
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

/// Builds a node's handshake state, with which any two nodes may talk.
fn handshaker(
    id: NodeId,
    log: &Log,
    inbox: &Arc<Inbox>,
    counter_config: CounterConfig,
) -> Result<Handshaker, Error> {
    let inbox = Arc::clone(inbox);
    Ok(Handshaker {
        cluster: CLUSTER,
        id,
        log_id: log.log_id(),
        incarnation: log.incarnation(),
        peers: Mutex::new(Peers::new(Admission::only(1..=ID_MAX), boot::seen_peers(log)?)),
        on_report: Box::new(move |report| inbox.report(report)),
        counters: Arc::new(RollbackCounters::of(log, counter_config)?),
    })
}
