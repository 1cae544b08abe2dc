//! Starts a process with the production start-up code, on a simulated disk.

use std::{
    collections::VecDeque,
    path::Path,
    sync::{
        Arc, Mutex,
        mpsc::{Receiver, channel},
    },
    time::Instant,
};

use hardlog::{Log, Options, RecoveryReport, fs::sim::SimFs, repair::Examined};

use super::{NodeProcess, PeerOutbox, REPAIR_RATE};
use crate::{
    applier::{Applier, SnapshotJob, SnapshotTrigger},
    apply_queue::ApplyQueue,
    boot::{self, Boot},
    config::{Config, Policy},
    core::{Core, Identity, Membership, View},
    driver::{Driver, DriverParts},
    error::Error,
    inbox::Inbox,
    message::NodeId,
    node::{
        recovery_steps::LogInfo,
        startup::{self, OpenedLog, Startup},
    },
    rollback::CounterConfig,
    sim::recovery::Recovery,
    snapshot_transfer::SnapshotTransferWorker,
    space_watch::SpaceWatch,
    state_machine::StateMachine,
    status::{RecoveryState, Status, StatusCell},
    trace::{EventKind, NodeTracer},
    transport::{Admission, Handshaker, History, Peers},
};

/// The parameters with which a process starts.
pub(in crate::sim) struct NodeParams {
    pub(in crate::sim) id: NodeId,
    pub(in crate::sim) cluster: u64,
    /// The node's peers, including itself. Unless it is joining, they are the founders.
    pub(in crate::sim) configured: Vec<NodeId>,
    pub(in crate::sim) config: Config,
    pub(in crate::sim) policy: Policy,
    pub(in crate::sim) options: Options,
    /// Whether the node repairs its log from peers.
    pub(in crate::sim) heals: bool,
    /// A planted bug: after a repair, the membership comes from the slots and not from the log.
    pub(in crate::sim) believes_slots: bool,
    pub(in crate::sim) disk: SimFs,
    /// The disk on which a repair stages the data from peers.
    pub(in crate::sim) staging: SimFs,
    pub(in crate::sim) seed: u64,
    pub(in crate::sim) snapshot_every_bytes: u64,
    pub(in crate::sim) keep_behind: u64,
    pub(in crate::sim) snapshots_kept: Option<usize>,
    pub(in crate::sim) counter_config: CounterConfig,
    pub(in crate::sim) node_tracer: NodeTracer,
}

/// The result of a start.
pub(in crate::sim) enum Start {
    Running(Box<NodeProcess>, Box<RecoveryReport>),
    Recovering(Box<Recovery>),
}

impl NodeParams {
    fn startup(&self) -> Startup {
        let mut startup = Startup::new(self.id, self.cluster, &self.config, &self.options);
        // The limit has an allowance for metadata that exceeds a whole simulated segment. Segments
        // are that small so that a run rotates them often.
        startup.batch_needed = 0;
        match self.heals {
            true => {
                let examine = || self.examine();
                startup.with_repair(self.configured.len(), &self.disk, &self.options, examine)
            }
            false => startup,
        }
    }

    fn examine(&self) -> hardlog::Result<Examined> {
        let staging = Arc::new(self.staging.clone());
        Log::examine_on(Arc::new(self.disk.clone()), staging, self.options.clone())
    }

    fn open(&self, startup: Startup) -> Result<(OpenedLog, RecoveryReport), Error> {
        let disk = Arc::new(self.disk.clone());
        let options = self.options.clone();
        let examined = match startup.can_recover {
            true => self.examine(),
            false => Log::open_on(disk, options)
                .map(|(log, report)| Examined::Open(log, Box::new(report))),
        };
        let trace =
            |report: &RecoveryReport| self.node_tracer.note(|| EventKind::recovered(report));
        startup.accept(examined.map_err(Error::Log)?, trace)
    }

    /// Builds the node's handshake state, which reports to `inbox`.
    pub(in crate::sim) fn handshaker(
        &self,
        info: &LogInfo,
        admission: Admission,
        inbox: &Arc<Inbox>,
    ) -> Result<Handshaker, Error> {
        let inbox = Arc::clone(inbox);
        let seen = boot::decode_seen_peers(&info.seen_peers)?;
        Ok(Handshaker {
            cluster: self.cluster,
            id: self.id,
            log_id: info.log_id,
            incarnation: info.incarnation,
            peers: Mutex::new(Peers::new(admission, seen).with_origin(info.origin)),
            on_report: Box::new(move |report| inbox.report(report)),
            counters: Arc::new(info.counters(self.counter_config)?),
        })
    }

    fn core(&self, log: &Log, boot: &Boot) -> Core<View> {
        let voters = self.configured.iter().copied().collect();
        let identity = Identity { id: self.id, voters, seed: self.seed };
        boot.core(log, identity, self.config.clone())
    }

    fn snapshot_trigger(&self) -> (SnapshotTrigger, Receiver<SnapshotJob>) {
        let (jobs, taken) = channel();
        let trigger = SnapshotTrigger {
            jobs,
            busy: Arc::default(),
            every_bytes: self.snapshot_every_bytes,
            size_factor: self.policy.snapshot_size_factor,
            bytes_since_snapshot: 0,
            every_entries: self.config.snapshot_every_entries,
            entries_since_snapshot: 0,
            quiet_since: Instant::now(),
        };
        (trigger, taken)
    }
}

impl NodeProcess {
    /// Opens the log and starts the node or its recovery mode. A node that could only serve repairs
    /// until it is replaced fails instead.
    pub(in crate::sim) fn start(
        params: NodeParams,
        mut machine: Box<dyn StateMachine>,
    ) -> Result<Start, Error> {
        let startup = params.startup();
        let dir = Path::new("");
        let (mut log, report) = match params.open(startup)? {
            (OpenedLog::Log(log), report) => (log, report),
            (OpenedLog::Damaged(damaged), _) => {
                boot::check_lone_voter(&damaged, params.id, dir)?;
                if let Some(by) = startup.check_damaged(&damaged)? {
                    return Err(Error::Disowned { by });
                }
                return Recovery::of_damaged_log(&params, damaged).map(Start::Recovering);
            }
        };
        // The rules take a recovered log to be durable. On a full disk it may not be.
        startup::sync_recovered(&log)?;
        let founders = if params.config.joining { &[] } else { &params.configured[..] };
        let first = Membership::of_voters(founders.iter().copied().collect());
        let believed = match params.believes_slots && crate::identity::is_repaired(&log) {
            true => boot::stored_configurations(|slot| log.meta(slot))?,
            false => Vec::new(),
        };
        let mut boot = match startup.boot(&mut machine, &mut log, &first, dir) {
            Err(error) if startup.standing_after_error(&error) == Some(RecoveryState::Patient) => {
                return Recovery::of_corrupt_snapshot(&params, log).map(Start::Recovering);
            }
            boot => boot?,
        };
        if !believed.is_empty() {
            boot.configurations = believed;
        }
        let process = Self::new(params, log, &boot, machine)?;
        Ok(Start::Running(Box::new(process), Box::new(report)))
    }

    fn new(
        params: NodeParams,
        log: Log,
        boot: &Boot,
        machine: Box<dyn StateMachine>,
    ) -> Result<Self, Error> {
        let (id, policy, applied) = (params.id, params.policy, boot.applied);
        let status_cell = Arc::new(StatusCell::new(Status { applied, ..Status::new(id) }));
        let inbox = Arc::new(Inbox::new(u64::MAX));
        let (snapshot_trigger, jobs) = params.snapshot_trigger();
        let (apply_sender, queue) = ApplyQueue::new();
        let applier = Applier {
            machine,
            resume: boot.resume,
            queue,
            reader: log.reader(),
            store: log.snapshots(),
            space_watch: SpaceWatch::new(&log),
            status_cell: Arc::clone(&status_cell),
            inbox: Arc::clone(&inbox),
            snapshot_trigger,
            configuration: boot.configuration.clone(),
            node_tracer: params.node_tracer.clone(),
            repair_enabled: params.heals,
            is_partly_restored: false,
        };
        let core = params.core(&log, boot);
        let info = LogInfo::of(&log)?;
        let admission = Admission::of(&core, params.configured.clone(), &boot.initial_membership);
        let departing = Admission::departing(&core);
        let handshaker = params.handshaker(&info, admission, &inbox)?;
        // Like the engine, delete no snapshot while the marked one is corrupt.
        let corrupt_mark = log.snapshot_mark().map(|mark| mark.id).filter(|id| id.index > applied);
        let chunk_bytes = params.config.snapshot_chunk_bytes;
        let transfer_worker =
            SnapshotTransferWorker::new(log.snapshots(), Arc::clone(&inbox), chunk_bytes);
        Ok(Self {
            transfer_worker,
            faulty_at_open: log.faulty_entries().iter().map(|fault| fault.id).collect(),
            admitted: (core.configurations().to_vec(), departing, History::of(&core)),
            driver: Driver::new(DriverParts {
                core,
                log,
                applied,
                applier: apply_sender,
                retained_entries: params.keep_behind,
                retained_bytes: params.config.keep_behind_bytes.unwrap_or(u64::MAX),
                wake: Arc::new(|| {}),
                node_tracer: params.node_tracer,
                counters: Arc::clone(&handshaker.counters),
                status_cell,
                repair_rate: params.heals.then_some(REPAIR_RATE),
                policy,
            }),
            repair_server: info.repair_server(&params.config),
            disk: params.disk,
            config: params.config,
            applier,
            inbox,
            installed: 0,
            jobs,
            transfer_tasks: VecDeque::new(),
            snapshot_jobs: VecDeque::new(),
            handshaker,
            configured: params.configured,
            founders: boot.initial_membership.clone(),
            queued_requests: None,
            snapshot_without_members: None,
            snapshots_kept: params.snapshots_kept,
            cleaned_up_to: corrupt_mark,
            counters: Vec::new(),
            outbox: PeerOutbox::default(),
            applier_waits: false,
            had_io_fault: false,
            refused_saves: Vec::new(),
            failed: None,
        })
    }
}
