//! Starts a node: opens its log, checks its owner, restores the state machine, and starts the
//! threads.

use std::{
    collections::hash_map::RandomState,
    hash::BuildHasher,
    mem::DropGuard,
    net::TcpListener,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::AtomicBool,
        mpsc::{Sender, channel},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use hardlog::{Index, Log, RecoveryReport, fs::DiskFs, repair::Examined};

use super::{
    Contacts, Handle, Node, NodeBuilder, NodeConfig, Peers, RepairConfig, RepairService, Runner,
    recovery_steps::LogInfo,
    relocation,
    safeguards::SafeguardCheck,
    startup::{OpenedLog, Startup},
    watchdog,
};
use crate::{
    applier::{self, Applier, SnapshotTrigger},
    apply_queue::{ApplyQueue, ApplySender},
    boot::{self, Boot},
    config::{Config, MESSAGE_BYTES_MAX, Policy},
    core::{Core, Identity, Membership},
    driver::{Driver, DriverParts},
    error::Error,
    metrics::RoleGauges,
    rollback::{CounterConfig, RollbackCounters},
    snapshot_transfer::{SnapshotTransferWorker, TransferSender},
    space_watch::SpaceWatch,
    state_machine::StateMachine,
    status::{RecoveryState, Status, StatusCell},
    tasks::Report,
    trace::EventKind,
    transport::{Admission, Deliver, Notice, PeerContext, Settings, Transport},
    view::View,
};

/// How often a busy node raises its rollback counters. A rollback that loses only the writes since
/// the last raise goes undetected.
const COUNTER_RAISE_INTERVAL: Duration = Duration::from_secs(10);

pub(super) fn start<S: StateMachine>(builder: NodeBuilder, machine: S) -> Result<Node, Error> {
    let NodeBuilder { mut config, contacts, repair, policy, safeguards, dropped } = builder;
    config.raft.check()?;
    if config.id == 0 || !config.peers.contains_key(&config.id) {
        return Err(Error::NotAPeer(config.id));
    }
    let mut startup = Startup::new(config.id, config.cluster, &config.raft, &config.log)
        .with_safeguards(safeguards, dropped)?;
    if repair.is_on() {
        let examine = || Log::examine(&config.dir, config.log.clone());
        let fs = DiskFs::new(&config.dir);
        startup = startup.with_repair(config.peers.len(), &fs, &config.log, examine);
    }
    // A repair uses the path again later, when a link in it or the working directory may have
    // changed. A directory that is missing needs no repair.
    if startup.can_recover
        && let Some(dir) = config.dir.canonicalize().ok().filter(|dir| dir.is_dir())
    {
        config.dir = dir;
    }
    let handle = Handle::new(&config);
    let (opened, report) = open(&config, startup, &handle.status_cell)?;
    let mut node = Node { handle: handle.clone(), report, raft: None, threads: Arc::default() };
    let threads = Arc::clone(&node.threads);
    let exit = Exit(handle.clone());
    let (apply_thread, tasks) = channel::<Task>();
    let mut context = NodeContext {
        config,
        contacts,
        repair,
        policy,
        startup,
        handle,
        threads,
        apply_thread,
        waits_out_shortages: false,
    };
    context.spawn("apply", move || tasks.into_iter().for_each(|task| task()))?;
    let (opened, machine) = match opened {
        OpenedLog::Log(log) => match context.boot(log, machine)? {
            Booted { log, machine, boot: Err(error) }
                if startup.standing_after_error(&error).is_some() =>
            {
                (OpenedLog::Log(log), machine)
            }
            Booted { log, machine, boot } => {
                let boot = boot?;
                context.listener()?; // Fail before any write if the address is in use.
                let runner = context.start_workers(log, &boot, machine)?;
                node.raft = Some(exit.spawn(move || runner.run())?);
                return Ok(node);
            }
        },
        OpenedLog::Damaged(damaged) => {
            boot::check_lone_voter(&damaged, context.config.id, &context.config.dir)?;
            (OpenedLog::Damaged(damaged), machine)
        }
    };
    context.listener()?; // Fail now if the address is in use.
    context.publish_standing(RecoveryState::Patient);
    context.waits_out_shortages = true;
    node.raft = Some(exit.spawn(move || context.recover(opened, machine))?);
    Ok(node)
}

type Task = Box<dyn FnOnce() + Send>;

/// The result of [`NodeContext::boot`], with the log and state machine that it borrowed.
pub(super) struct Booted<S> {
    pub(super) log: Log,
    pub(super) machine: S,
    pub(super) boot: Result<Boot, Error>,
}

/// The inputs of [`NodeContext::transport`].
pub(super) struct TransportParts<'a> {
    /// Accepts connections from peers.
    pub(super) listener: TcpListener,
    /// The nodes that may connect.
    pub(super) admission: Admission,
    /// The rollback counters that the node exchanges with its peers.
    pub(super) counters: &'a Arc<RollbackCounters>,
    /// Answers repair requests from peers.
    pub(super) repair_service: &'a Arc<RepairService>,
    /// Receives Raft messages. If `None`, the transport drops them, as recovery mode requires.
    pub(super) deliver: Option<Deliver>,
}

/// Everything that a node needs besides its log and state machine.
pub(super) struct NodeContext {
    pub(super) config: NodeConfig,
    pub(super) contacts: Contacts,
    pub(super) repair: RepairConfig,
    policy: Policy,
    pub(super) startup: Startup,
    pub(super) handle: Handle,
    /// The worker threads, which are joined at shutdown.
    threads: Arc<Mutex<Vec<JoinHandle<()>>>>,
    /// Runs tasks on the thread that owns the state machine.
    apply_thread: Sender<Task>,
    /// Set once `Node::start` has returned, because no caller could then retry.
    pub(super) waits_out_shortages: bool,
}

impl NodeContext {
    /// Restores the state machine, on the thread that will apply commands to it.
    ///
    /// Allocators keep an arena per thread. If another thread built the first state, its memory
    /// could not be reused for later states, and installing a snapshot would double memory use.
    pub(super) fn boot<S: StateMachine>(
        &self,
        mut log: Log,
        mut machine: S,
    ) -> Result<Booted<S>, Error> {
        let startup = self.startup;
        let first = first_membership(&self.config, &self.contacts);
        let dir = self.config.dir.clone();
        let (sender, booted) = channel();
        self.on_apply_thread(move || {
            let boot = startup.boot(&mut machine, &mut log, &first, &dir);
            let _receiver_waits = sender.send(Booted { log, machine, boot });
        })?;
        booted.recv().map_err(|_| Error::Panicked("apply"))
    }

    fn on_apply_thread(&self, task: impl FnOnce() + Send + 'static) -> Result<(), Error> {
        self.apply_thread.send(Box::new(task)).map_err(|_| Error::Panicked("apply"))
    }

    /// Starts the watchdog thread, which runs until the returned sender is dropped.
    fn watchdog(&self) -> Result<Sender<()>, Error> {
        let (sender, stop) = channel();
        if let Some(timeout) = watchdog::timeout(&self.config.raft) {
            let handle = self.handle.clone();
            self.spawn("watchdog", move || watchdog::run(&handle, timeout, &stop))?;
        }
        Ok(sender)
    }

    /// The settings for raising the rollback counters.
    pub(super) fn counter_config(&self, incarnation: u64) -> CounterConfig {
        let ticks = COUNTER_RAISE_INTERVAL.as_nanos() / self.config.raft.tick.as_nanos();
        let ticks = u32::try_from(ticks).unwrap_or(u32::MAX);
        CounterConfig { ticks, seed: seed(&self.config, incarnation), ..CounterConfig::default() }
    }

    /// Binds the node's socket on the first call, and returns a clone of it.
    pub(super) fn listener(&mut self) -> Result<TcpListener, Error> {
        let own = self.config.peers[&self.config.id];
        let listener = self.config.listener.take();
        let listener = listener.map_or_else(|| TcpListener::bind(own), Ok);
        let listener = self.config.listener.insert(listener.map_err(Error::Network)?);
        // Keep the original, because the node needs it again after recovery mode.
        listener.try_clone().map_err(Error::Network)
    }

    /// Starts all threads except the Raft thread, and returns that thread's state.
    pub(super) fn start_workers<S: StateMachine>(
        mut self,
        mut log: Log,
        boot: &Boot,
        machine: S,
    ) -> Result<Runner, Error> {
        let Handle { inbox, status_cell, .. } = self.handle.clone();
        // This is the only place that sets the handle's log reader, so `set` cannot fail.
        let _first = self.handle.log.set(log.reader());
        let relocated = relocation::detect(&self.config, &mut log)?;
        let info = self.with_retries(|node| node.log_info(&log))?;
        let repair_service =
            Arc::new(RepairService::new(info.repair_server(&self.config.raft), &self.handle));
        let core = self.core(&log, boot);
        first_status(&status_cell, &log, &core, boot.applied);
        let transfer_worker = self.with_retries(|node| node.spawn_transfer_worker(&log))?;
        let snapshot_trigger = self.with_retries(|node| node.spawn_snapshot_writer(&log))?;
        let watchdog = self.with_retries(|node| node.watchdog())?;
        // The transport starts last, because a node that waits discards what it reports.
        let (transport, counters) = self.with_retries(|node| {
            let counters = Arc::new(info.counters(node.counter_config(info.incarnation))?);
            let messages = Arc::clone(&inbox);
            let listener = node.listener()?;
            let configured = node.config.peers.keys().copied();
            let parts = TransportParts {
                listener,
                admission: Admission::of(&core, configured, &boot.initial_membership),
                counters: &counters,
                repair_service: &repair_service,
                deliver: Some(Arc::new(move |message| messages.message(message))),
            };
            Ok((node.transport(&info, parts)?, counters))
        })?;
        self.announce(&transport, &log);
        let (applier, queue) = ApplyQueue::new();
        let worker = Applier {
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
            node_tracer: self.config.tracer.of(self.config.id),
            repair_enabled: self.repair.is_on(),
            is_partly_restored: false,
        };
        self.on_apply_thread(move || worker.run())?;
        // A running node enters recovery mode if its peers reject it.
        self.waits_out_shortages = true;
        let last = log.next_log_index().saturating_sub(1);
        Ok(Runner {
            announced: boot.configurations.last().cloned().unwrap_or_default(),
            watchdog: Some(watchdog),
            safeguards: SafeguardCheck::new(self.startup.protection, &log),
            peers: Peers::new(
                &self.config,
                &self.contacts,
                &boot.initial_membership,
                last,
                relocated,
            ),
            driver: self.driver(core, log, applier, counters),
            node_tracer: self.config.tracer.of(self.config.id),
            config: self.config.raft.clone(),
            inbox,
            status_cell,
            transport,
            transfer_worker,
            repair_service,
            faulty_since: None,
            gauges: RoleGauges::default(),
            context: self,
        })
    }

    /// Tells the peers what this node can do.
    fn announce(&self, transport: &Transport, log: &Log) {
        transport.announce(&Notice::Capacity(Config::command_capacity(log.batch_max())));
        transport.announce(&Notice::ReportsArrivals);
        transport.announce(&Notice::Safeguards(self.startup.protection.own));
    }

    /// Starts the snapshot transfer worker.
    fn spawn_transfer_worker(&self, log: &Log) -> Result<TransferSender, Error> {
        let (sender, jobs) = TransferSender::new();
        let chunk_bytes = self.config.raft.snapshot_chunk_bytes;
        let transfer_worker = SnapshotTransferWorker::new(
            log.snapshots(),
            Arc::clone(&self.handle.inbox),
            chunk_bytes,
        );
        self.spawn("snap-transfer", move || transfer_worker.run(&jobs))?;
        Ok(sender)
    }

    /// Starts the thread that writes snapshots of this node's own state.
    fn spawn_snapshot_writer(&self, log: &Log) -> Result<SnapshotTrigger, Error> {
        let (jobs, to_write) = channel();
        let busy = Arc::new(AtomicBool::new(false));
        let (store, done, inbox) =
            (log.snapshots(), Arc::clone(&busy), Arc::clone(&self.handle.inbox));
        let write = move || applier::write_snapshots(&to_write, &store, &done, &inbox);
        self.spawn("snapshots", write)?;
        let (every_bytes, every_entries) =
            (self.config.snapshot_every_bytes, self.config.raft.snapshot_every_entries);
        let size_factor = self.policy.snapshot_size_factor;
        Ok(SnapshotTrigger {
            jobs,
            busy,
            every_bytes,
            size_factor,
            bytes_since_snapshot: 0,
            every_entries,
            entries_since_snapshot: 0,
            quiet_since: Instant::now(),
        })
    }

    /// Starts the transport.
    pub(super) fn transport(
        &self,
        info: &LogInfo,
        parts: TransportParts<'_>,
    ) -> Result<Transport, Error> {
        let TransportParts { listener, admission, counters, repair_service, deliver } = parts;
        let settings = settings(&self.config, info);
        let inbox = || Arc::clone(&self.handle.inbox);
        let (reports, notices, answers) = (inbox(), inbox(), inbox());
        let repair_service = Arc::clone(repair_service);
        let own_member = self.contacts.member(&self.config, self.config.id);
        let has_address = own_member.address.is_some() && !admission.repairs_only;
        let context = PeerContext {
            seen_peers: boot::decode_seen_peers(&info.seen_peers)?,
            on_report: Box::new(move |report| reports.report(report)),
            on_notice: Box::new(move |from, notice| notices.notice(from, notice)),
            on_repair_request: Box::new(move |from, request| repair_service.answer(from, request)),
            on_repair_response: Arc::new(move |from, response| {
                answers.report(Report::RepairResponse { from, response })
            }),
            admission: Some(admission),
            origin: info.origin,
            own_member: has_address.then_some(own_member),
            counters: Arc::clone(counters),
        };
        let deliver = deliver.unwrap_or_else(|| Arc::new(|_| true));
        Transport::start_with_context(&settings, listener, deliver, context).map_err(Error::Network)
    }

    fn core(&self, log: &Log, boot: &Boot) -> Core<View> {
        let config = &self.config;
        // Nodes that start together must not time out together.
        let seed = seed(config, log.incarnation());
        let voters = config.peers.keys().copied().collect();
        boot.core(log, Identity { id: config.id, voters, seed }, config.raft.clone())
    }

    fn driver(
        &self,
        core: Core<View>,
        log: Log,
        applier: ApplySender,
        counters: Arc<RollbackCounters>,
    ) -> Driver {
        let config = &self.config;
        let inbox = Arc::clone(&self.handle.inbox);
        Driver::new(DriverParts {
            core,
            log,
            applied: self.handle.status_cell.applied(),
            applier,
            retained_entries: config.keep_behind,
            retained_bytes: config.raft.keep_behind_bytes.unwrap_or(config.snapshot_every_bytes),
            wake: Arc::new(move || inbox.wake()),
            node_tracer: config.tracer.of(config.id),
            counters,
            status_cell: Arc::clone(&self.handle.status_cell),
            repair_rate: self.repair.rate(&config.raft),
            policy: self.policy,
        })
    }

    /// Starts a worker thread. A panic in it stops the node.
    fn spawn(&self, name: &'static str, work: impl FnOnce() + Send + 'static) -> Result<(), Error> {
        let reporter = DropGuard::new(Arc::clone(&self.handle.inbox), move |inbox| {
            if thread::panicking() {
                inbox.report(Report::Failed(Error::Panicked(name)));
            }
        });
        let run = move || {
            let _reporter = reporter;
            work();
        };
        let thread = thread::Builder::new().name(name.to_owned()).spawn(run);
        let thread = thread.map_err(Error::Thread)?;
        self.threads.lock().unwrap_or_else(PoisonError::into_inner).push(thread);
        Ok(())
    }
}

pub(super) fn open(
    config: &NodeConfig,
    startup: Startup,
    status_cell: &StatusCell,
) -> Result<(OpenedLog, RecoveryReport), Error> {
    let options = config.log.clone();
    let examined = match startup.can_recover {
        true => Log::examine(&config.dir, options),
        false => Log::open(&config.dir, options)
            .map(|(log, report)| Examined::Open(log, Box::new(report))),
    };
    startup.accept(examined.map_err(Error::Log)?, |report| {
        config.tracer.note(config.id, || EventKind::recovered(report));
        status_cell.opened(report);
    })
}

/// The initial membership, which is used only for a new log.
fn first_membership(config: &NodeConfig, contacts: &Contacts) -> Membership {
    if config.raft.joining {
        return Membership::default();
    }
    Membership::of(config.peers.keys().map(|id| (*id, contacts.member(config, *id))))
}

fn first_status(status_cell: &StatusCell, log: &Log, core: &Core<View>, applied: Index) {
    status_cell.set_applied(applied);
    status_cell.update(|status| {
        status.term = core.term();
        status.commit = core.commit();
        status.first = log.first_log_index();
        status.last = log.next_log_index().saturating_sub(1);
        status.incarnation = log.incarnation();
        status.snapshot = applied;
        status.voting_restriction = core.restriction().map(|known| known.reason);
    });
}

fn settings(config: &NodeConfig, info: &LogInfo) -> Settings {
    let raft = &config.raft;
    // Peers with only a host name are resolved once the node is running.
    let peers = config.peers.iter().filter(|(_, address)| !address.ip().is_unspecified());
    Settings {
        id: config.id,
        cluster: config.cluster,
        log_id: info.log_id,
        incarnation: info.incarnation,
        peers: peers.map(|(id, address)| (*id, *address)).collect(),
        message_bytes_max: u32::try_from(MESSAGE_BYTES_MAX).unwrap_or(u32::MAX),
        outbox_bytes_max: raft.inflight_bytes_max + raft.message_data_max(),
        security: config.security.clone(),
        insecure: raft.insecure,
        tracer: config.tracer.clone(),
    }
}

/// A random seed that differs on every start, even between two copies of one directory.
fn seed(config: &NodeConfig, incarnation: u64) -> u64 {
    RandomState::new().hash_one((config.id, incarnation))
}

/// Releases all waiting callers when the Raft thread ends, even by a panic.
struct Exit(Handle);

impl Exit {
    fn spawn(
        self,
        run: impl FnOnce() -> Option<Log> + Send + 'static,
    ) -> Result<JoinHandle<Option<Log>>, Error> {
        let run = move || {
            let _exit = self;
            run()
        };
        thread::Builder::new().name("raft".to_owned()).spawn(run).map_err(Error::Thread)
    }
}

impl Drop for Exit {
    fn drop(&mut self) {
        if thread::panicking() {
            self.0.status_cell.failed(&Error::Panicked("raft"));
        }
        self.0.status_cell.update(Status::leave_raft);
        self.0.inbox.close();
        self.0.leaders.stop();
    }
}
