//! Starts a node: opens its log, checks its owner, restores the state machine, and starts the
//! threads.

use std::{
    collections::hash_map::RandomState,
    hash::BuildHasher,
    net::TcpListener,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64},
        mpsc::{Sender, channel},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use hardlog::{
    Error as LogError, Index, Log, RecoveryReport,
    fs::disk::DiskFs,
    inspect::{self, VerifyOptions},
    repair::Examined,
};

use super::{
    Contacts, Desk, Handle, Healing, Node, NodeBuilder, NodeConfig, Peers, Runner,
    recover::{Found, Source},
    relocation, watchdog,
};
use crate::{
    applier::{self, Applier, Photographer},
    boot::{self, Boot},
    config::{Config, Policy},
    core::{Identity, Membership},
    courier::Courier,
    driver::{Driver, Parts},
    error::Error,
    identity,
    inbox::Inbox,
    numbers::{Numbers, Pace},
    state_machine::StateMachine,
    status::{Board, Standing},
    trace::What,
    transport::{Deliver, Past, Settings, Transport},
    work::{Carry, Report},
};

/// How often a busy node raises the numbers by which its peers know its disk. What it promised since
/// the last time is not missed if the disk is put back.
const NUMBERS_EVERY: Duration = Duration::from_secs(10);

/// Bytes of a message besides its entries or its piece of a snapshot, and its metadata.
const MESSAGE_EXTRA_BYTES: u64 = 1 << 20;

pub(super) fn start<S: StateMachine>(builder: NodeBuilder, machine: S) -> Result<Node, Error> {
    let NodeBuilder { config, contacts, healing, policy } = builder;
    config.raft.check()?;
    if config.id == 0 || !config.peers.contains_key(&config.id) {
        return Err(Error::NotAPeer(config.id));
    }
    // A node that was told of nobody may have the others in its log.
    let heals = healing.is_on() && (config.peers.len() > 1 || names_others(&config));
    let (found, report) = open(&config, heals)?;
    let handle = Handle::new(&config);
    let mut node = Node { handle: handle.clone(), report, raft: None, others: Arc::default() };
    let others = Arc::clone(&node.others);
    let exit = Exit(handle.clone());
    let (apply_thread, tasks) = channel::<Task>();
    let mut seed = Seed { config, contacts, healing, policy, heals, handle, others, apply_thread };
    seed.spawn("apply", move || tasks.into_iter().for_each(|task| task()))?;
    let (found, machine) = match found {
        Found::Log(log) => match seed.boot(log, machine)? {
            Booted { log, machine, boot: Err(error) } if seed.despite(&error).is_some() => {
                (Found::Log(log), machine)
            }
            Booted { log, machine, boot } => {
                let runner = seed.grow(log, &boot?, machine)?;
                node.raft = Some(exit.spawn(move || runner.run())?);
                return Ok(node);
            }
        },
        Found::Patient(patient) => {
            boot::check_lone_voter(&patient, seed.config.id, &seed.config.dir)?;
            (Found::Patient(patient), machine)
        }
    };
    seed.listener()?; // An address that is taken is an error at once.
    seed.stands(Standing::Patient);
    node.raft = Some(exit.spawn(move || seed.recover(found, machine))?);
    Ok(node)
}

type Task = Box<dyn FnOnce() + Send>;

/// The result of [`Seed::boot`], with the log and state machine that it borrowed.
pub(super) struct Booted<S> {
    pub(super) log: Log,
    pub(super) machine: S,
    pub(super) boot: Result<Boot, Error>,
}

/// What a node is made of besides its log and its state machine.
pub(super) struct Seed {
    pub(super) config: NodeConfig,
    pub(super) contacts: Contacts,
    pub(super) healing: Healing,
    policy: Policy,
    /// Whether the node gets from others what its disk has damaged. Alone it cannot.
    pub(super) heals: bool,
    pub(super) handle: Handle,
    /// Threads that end with the inbox.
    others: Arc<Mutex<Vec<JoinHandle<()>>>>,
    /// Runs tasks on the thread that owns the state machine.
    apply_thread: Sender<Task>,
}

impl Seed {
    /// Restores the state machine, on the thread that will apply commands to it.
    ///
    /// Allocators keep an arena per thread. If another thread built the first state, its memory
    /// could not be reused for later states, and installing a snapshot would double the process.
    pub(super) fn boot<S: StateMachine>(
        &self,
        mut log: Log,
        mut machine: S,
    ) -> Result<Booted<S>, Error> {
        let NodeConfig { id, cluster, .. } = self.config;
        let first = first_membership(&self.config, &self.contacts);
        let dir = self.config.dir.clone();
        let (sender, booted) = channel();
        self.on_apply_thread(move || {
            let boot = identity::check(|slot| log.meta(slot), id, cluster).and_then(|_| {
                let boot = Boot::find(&mut machine, &mut log, &first)?;
                boot.check_vote(&log, id)?;
                boot.check_lacks(&log, id, &dir)?;
                Ok(boot)
            });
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

    /// How it raises its numbers.
    pub(super) fn pace(&self, incarnation: u64) -> Pace {
        let ticks = NUMBERS_EVERY.as_nanos() / self.config.raft.tick.as_nanos();
        let ticks = u32::try_from(ticks).unwrap_or(u32::MAX);
        Pace { ticks, seed: seed(&self.config, incarnation), ..Pace::default() }
    }

    /// Where the node listens.
    pub(super) fn listener(&mut self) -> Result<TcpListener, Error> {
        let own = self.config.peers[&self.config.id];
        let listener = self.config.listener.take();
        let listener = listener.map_or_else(|| TcpListener::bind(own), Ok);
        let listener = self.config.listener.insert(listener.map_err(Error::Network)?);
        // The node uses it again after a patient.
        listener.try_clone().map_err(Error::Network)
    }

    /// Starts all threads but the node's own.
    pub(super) fn grow<S: StateMachine>(
        mut self,
        mut log: Log,
        boot: &Boot,
        machine: S,
    ) -> Result<Runner, Error> {
        let Handle { inbox, board, .. } = self.handle.clone();
        first_status(&board, &log, boot.applied);
        // Nobody else sets it.
        let _first = self.handle.log.set(log.reader());
        let listener = self.listener()?;
        let relocated = relocation::detect(&self.config, &mut log)?;
        let source = Source::of(&log, &self.config)?;
        let numbers = Arc::new(Numbers::of(&log, self.pace(source.incarnation))?);
        let desk = Arc::new(Desk::new(source.giver(&self.config.raft), &self.handle));
        let messages = Arc::clone(&inbox);
        let deliver = Arc::new(move |message| messages.message(message));
        let transport = self.transport(&source, listener, (&numbers, &desk), Some(deliver))?;
        let installed = Arc::new(AtomicU64::new(0));
        let courier = self.courier(&log)?;
        let (applier, apply_jobs) = channel();
        let work = Applier {
            machine,
            reader: log.reader(),
            store: log.snapshots(),
            board: Arc::clone(&board),
            inbox: Arc::clone(&inbox),
            installed: Arc::clone(&installed),
            photographer: self.photographer(&log)?,
            configuration: boot.configuration.clone(),
            voice: self.config.tracer.of(self.config.id),
            heals: self.heals,
        };
        self.on_apply_thread(move || work.run(&apply_jobs))?;
        let last = log.next_log_index().saturating_sub(1);
        Ok(Runner {
            announced: boot.configurations.last().cloned().unwrap_or_default(),
            watchdog: Some(self.watchdog()?),
            peers: Peers::new(&self.config, &self.contacts, &boot.first, last, relocated),
            driver: self.driver(log, boot, (numbers, installed)),
            voice: self.config.tracer.of(self.config.id),
            config: self.config.raft.clone(),
            inbox,
            board,
            transport,
            applier,
            courier,
            desk,
            lacking: None,
            seed: self,
        })
    }

    /// Starts the thread that moves snapshots between nodes.
    fn courier(&self, log: &Log) -> Result<Sender<Carry>, Error> {
        let (sender, jobs) = channel();
        let chunk_bytes = self.config.raft.snapshot_chunk_bytes;
        let courier = Courier::new(log.snapshots(), Arc::clone(&self.handle.inbox), chunk_bytes);
        self.spawn("courier", move || courier.run(&jobs))?;
        Ok(sender)
    }

    /// Starts the thread that writes snapshots of this node's own state.
    fn photographer(&self, log: &Log) -> Result<Photographer, Error> {
        let (views, to_write) = channel();
        let busy = Arc::new(AtomicBool::new(false));
        let (store, done, inbox) =
            (log.snapshots(), Arc::clone(&busy), Arc::clone(&self.handle.inbox));
        let write = move || applier::write_snapshots(&to_write, &store, &done, &inbox);
        self.spawn("snapshots", write)?;
        let (every_bytes, every_entries) =
            (self.config.snapshot_every_bytes, self.config.raft.snapshot_every_entries);
        let size_factor = self.policy.snapshot_size_factor;
        Ok(Photographer {
            views,
            busy,
            every_bytes,
            size_factor,
            since: 0,
            every_entries,
            entries: 0,
        })
    }

    /// Connects to the others. Without `deliver` the node takes no part yet.
    pub(super) fn transport(
        &self,
        source: &Source,
        listener: TcpListener,
        (numbers, desk): (&Arc<Numbers>, &Arc<Desk>),
        deliver: Option<Deliver>,
    ) -> Result<Transport, Error> {
        let settings = settings(&self.config, source);
        let inbox = || Arc::clone(&self.handle.inbox);
        let (news, alarm, notices, answers) = (inbox(), inbox(), inbox(), inbox());
        let desk = Arc::clone(desk);
        let place = self.contacts.member(&self.config, self.config.id);
        let past = Past {
            seen: boot::decode_seen(&source.seen)?,
            met: Box::new(move |peer, log_id, incarnation| {
                news.report(Report::Met { peer, log_id, incarnation });
            }),
            disowned: Box::new(move |by| alarm.report(Report::Disowned { by })),
            told: Box::new(move |from, notice| notices.notice(from, notice)),
            answer: Box::new(move |from, ask| desk.answer(from, ask)),
            take: Arc::new(move |from, give| answers.report(Report::Given { from, give })),
            knows_all: deliver.is_some(),
            place: Some(place).filter(|own| own.address.is_some()),
            numbers: Arc::clone(numbers),
        };
        let deliver = deliver.unwrap_or_else(|| Arc::new(|_| true));
        Transport::start_after(&settings, listener, deliver, past).map_err(Error::Network)
    }

    fn driver(
        &self,
        log: Log,
        boot: &Boot,
        (numbers, installed): (Arc<Numbers>, Arc<AtomicU64>),
    ) -> Driver {
        let config = &self.config;
        // Nodes that start together must not time out together.
        let seed = seed(config, log.incarnation());
        let voters = config.peers.keys().copied().collect();
        let identity = Identity { id: config.id, voters, seed };
        let core = boot.core(&log, identity, config.raft.clone());
        let inbox = Arc::clone(&self.handle.inbox);
        Driver::new(Parts {
            core,
            log,
            applied: boot.applied,
            keep_behind: config.keep_behind,
            keep_behind_bytes: config.raft.keep_behind_bytes.unwrap_or(config.snapshot_every_bytes),
            wake: Arc::new(move || inbox.wake()),
            installed,
            voice: config.tracer.of(config.id),
            numbers,
            board: Arc::clone(&self.handle.board),
            heal: self.healing.pace(&config.raft).filter(|_| self.heals),
            policy: self.policy,
        })
    }

    /// Starts a thread whose panic ends the node.
    fn spawn(&self, name: &'static str, work: impl FnOnce() + Send + 'static) -> Result<(), Error> {
        let alarm = Alarm { name, inbox: Arc::clone(&self.handle.inbox) };
        let run = move || {
            let _alarm = alarm;
            work();
        };
        let thread = thread::Builder::new().name(name.to_owned()).spawn(run);
        let thread = thread.map_err(Error::Thread)?;
        self.others.lock().unwrap_or_else(PoisonError::into_inner).push(thread);
        Ok(())
    }
}

/// Whether the log has members besides this node.
fn names_others(config: &NodeConfig) -> bool {
    let quick = VerifyOptions::new().quick(true);
    // What is wrong with the directory, the open says.
    let Ok(report) = inspect::verify(&DiskFs::new(&config.dir), quick, &mut |_| {}) else {
        return false;
    };
    let slots = &report.summary.meta;
    let slot = |id| slots.iter().find(|(key, ..)| *key == id).map(|(.., value)| value.clone());
    let members = boot::members(slot).unwrap_or_default();
    members.members().keys().any(|member| *member != config.id)
}

pub(super) fn open(config: &NodeConfig, heals: bool) -> Result<(Found, RecoveryReport), Error> {
    let options = config.log.clone();
    let examined = match heals {
        true => Log::examine(&config.dir, options),
        false => Log::open(&config.dir, options)
            .map(|(log, report)| Examined::Open(log, Box::new(report))),
    };
    match examined.map_err(Error::Log)? {
        Examined::Open(mut log, report) => {
            config.tracer.note(config.id, || What::recovered(&report));
            if heals {
                ready_or_refused(config, &mut log)?
            } else {
                ready(config, &mut log)?
            }
            Ok((Found::Log(log), *report))
        }
        Examined::Patient(patient) => Ok((Found::Patient(patient), RecoveryReport::default())),
        _ => Err(Error::NotMended("it is damaged in a way that is not known here".to_owned())),
    }
}

/// As [`ready`]. A log that a peer refused is left as it is: [`Seed::boot`] says so again.
pub(super) fn ready_or_refused(config: &NodeConfig, log: &mut Log) -> Result<(), Error> {
    match ready(config, log) {
        Err(Error::Disowned { .. }) => Ok(()),
        ready => ready,
    }
}

/// The log must be this node's own and take whatever the node may have to write.
fn ready(config: &NodeConfig, log: &mut Log) -> Result<(), Error> {
    fits(&config.raft, log.batch_max())?;
    match all_durable(log) {
        Err(Error::Log(error @ LogError::Full { .. })) => {
            tracing::warn!(%error, "the disk is full: the node waits for room before it takes part");
        }
        other => other?,
    }
    identity::establish(log, config.id, config.cluster)?;
    if config.raft.abstain {
        boot::abstain(log)?;
    }
    Ok(())
}

/// Whether whatever the node may have to write at once fits one batch: what does not could never be
/// written, however often it is tried.
fn fits(raft: &Config, batch_max: u64) -> Result<(), Error> {
    let needed = raft.batch_needed();
    if needed > batch_max { Err(Error::BatchTooSmall { needed, batch_max }) } else { Ok(()) }
}

/// Who takes part if the log is new.
fn first_membership(config: &NodeConfig, contacts: &Contacts) -> Membership {
    if config.raft.joining {
        return Membership::default();
    }
    Membership::of(config.peers.keys().map(|id| (*id, contacts.member(config, *id))))
}

/// What recovery found is durable, with one exception: a log that had no room for a new segment is
/// handed out all the same, and what only the page cache holds may still be lost. If there is still
/// no room, the driver promises nothing that rests on it until there is.
pub(crate) fn all_durable(log: &Log) -> Result<(), Error> {
    if log.durable() < log.written() {
        // DURABILITY: what was found and is not proven durable, before any promise rests on it.
        log.sync().map_err(Error::Log)?;
    }
    Ok(())
}

fn first_status(board: &Board, log: &Log, applied: Index) {
    let hard_state = log.hard_state();
    board.set_applied(applied);
    board.update(|status| {
        status.term = hard_state.term;
        status.commit = hard_state.commit.max(applied);
        status.first = log.first_log_index();
        status.last = log.next_log_index().saturating_sub(1);
        status.incarnation = log.incarnation();
        status.snapshot = applied;
    });
}

fn settings(config: &NodeConfig, source: &Source) -> Settings {
    let raft = &config.raft;
    let largest = raft.append_bytes_max.max(raft.command_bytes_max).max(raft.snapshot_chunk_bytes);
    // Those without an address are looked up once the node runs.
    let peers = config.peers.iter().filter(|_| !source.silent);
    let peers = peers.filter(|(_, address)| !address.ip().is_unspecified());
    Settings {
        id: config.id,
        cluster: config.cluster,
        log_id: source.log_id,
        incarnation: source.incarnation,
        peers: peers.map(|(id, address)| (*id, *address)).collect(),
        message_bytes_max: u32::try_from(largest + MESSAGE_EXTRA_BYTES).unwrap_or(u32::MAX),
        outbox_bytes_max: raft.inflight_bytes_max + largest,
        security: config.security.clone(),
        insecure: raft.insecure,
        tracer: config.tracer.clone(),
    }
}

/// Differs from start to start, also of two copies of one disk.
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
            self.0.board.failed(&Error::Panicked("raft"));
        }
        self.0.inbox.close();
        self.0.leaders.stop();
    }
}

/// Tells the node when its thread panics.
struct Alarm {
    name: &'static str,
    inbox: Arc<Inbox>,
}

impl Drop for Alarm {
    fn drop(&mut self) {
        if thread::panicking() {
            self.inbox.report(Report::Failed(Error::Panicked(self.name)));
        }
    }
}
