//! A cluster whose machines have simulated disks. Nothing happens unless a test makes it happen.

use std::{
    collections::BTreeMap,
    io::{Read, Write},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
        mpsc::{Receiver, Sender, channel},
    },
    time::Instant,
};

use bytes::Bytes;
use hardlog::{
    EntryId, Index, Log, OnDamage, Options, Term,
    fs::sim::{Model, Rng, SimFs},
};

use super::super::{Driver, DriverParts, Output};
use crate::{
    Command, Config, Error, FrozenSnapshot, Policy, ProposeError, RoleName, StateMachine,
    applier::{Applier, SnapshotJob, SnapshotTrigger},
    apply_queue::ApplyQueue,
    boot::Boot,
    call::{AdminRequest, Call},
    core::{Change, Core, Identity, Membership},
    identity,
    inbox::Inbox,
    message::{Message, NodeId},
    repair::{RepairData, RepairRate, RepairRequest, RepairResponse, RepairServer},
    rollback::{Connected, CounterConfig, RollbackCounters},
    snapshot_transfer::SnapshotTransferWorker,
    space_watch::SpaceWatch,
    status::{Status, StatusCell},
    tasks::{Report, TransferTask},
    trace::Tracer,
    view::View,
};

/// The commands applied on any node, by index. All nodes must apply the same one at each index.
pub(super) type History = Arc<Mutex<BTreeMap<Index, (Term, String)>>>;

/// Commands with this prefix are not kept in the state.
pub(super) const REPLACED: &str = "replaced ";

/// A state machine that checks each command against the history.
pub(super) struct CheckingMachine {
    history: History,
    state: Vec<String>,
}

impl StateMachine for CheckingMachine {
    fn apply(&mut self, commands: &[Command]) -> Vec<Bytes> {
        let mut history = self.history.lock().unwrap();
        for command in commands {
            let text = String::from_utf8(command.data.to_vec()).unwrap();
            let applied = (command.term, text.clone());
            let known = history.entry(command.index).or_insert_with(|| applied.clone());
            assert_eq!(*known, applied, "another command was applied at {}", command.index);
            // Models an overwritten value, which grows the log but not the state.
            if !text.starts_with(REPLACED) {
                self.state.push(text);
            }
        }
        commands.iter().map(|command| command.data.clone()).collect()
    }

    fn snapshot(&self) -> Box<dyn FrozenSnapshot> {
        Box::new(Frozen(self.state.join("\n")))
    }

    fn restore(&mut self, from: &mut dyn Read) -> std::io::Result<()> {
        let mut text = String::new();
        from.read_to_string(&mut text)?;
        self.state = text.lines().map(str::to_owned).collect();
        Ok(())
    }
}

struct Frozen(String);

impl FrozenSnapshot for Frozen {
    fn write_to(&self, to: &mut dyn Write) -> std::io::Result<()> {
        to.write_all(self.0.as_bytes())
    }
}

type SnapshotJobs = Receiver<SnapshotJob>;

/// One node without threads.
pub(super) struct Machine {
    pub(super) disk: SimFs,
    pub(super) driver: Driver,
    pub(super) applier: Applier<CheckingMachine>,
    transfer_worker: SnapshotTransferWorker,
    repair_server: RepairServer,
    inbox: Arc<Inbox>,
    snapshot_jobs: SnapshotJobs,
    busy: Arc<AtomicBool>,
    /// While this is set, the state machine is busy and does no work.
    pub(super) applier_is_late: bool,
    /// The repair requests and notices that have not been delivered.
    unsent: Output,
    /// Keeps the peers registered as connected, so that they get repair requests.
    _connected: Vec<Connected>,
    /// Why it stopped.
    pub(super) failed: Option<Error>,
}

pub(super) struct TestCluster {
    pub(super) config: Config,
    pub(super) policy: Policy,
    pub(super) machines: BTreeMap<NodeId, Machine>,
    pub(super) wire: Vec<Message>,
    pub(super) cut: Vec<NodeId>,
    /// Two nodes between which no Raft message arrives.
    pub(super) cut_link: Option<[NodeId; 2]>,
    pub(super) history: History,
    /// Commands that were acknowledged to their callers.
    pub(super) done: Arc<Mutex<Vec<String>>>,
    pub(super) refused: Arc<Mutex<Vec<ProposeError>>>,
    pub(super) rng: Rng,
    snapshot_every_bytes: u64,
    pub(super) retained_entries: u64,
    pub(super) segment_size: u64,
    /// Whether the peers pass a starting node's rollback check immediately.
    pub(super) peers_answer: bool,
    /// The entries that were served for repairs, each with the node that requested it.
    pub(super) served: Vec<(NodeId, EntryId)>,
    /// Whether repair from peers is enabled.
    pub(super) repair_enabled: bool,
    size: u64,
    boots: u64,
}

impl TestCluster {
    pub(super) fn new(size: u64, seed: u64, snapshot_every_bytes: u64) -> Self {
        let mut cluster = Self {
            config: Config { snapshot_chunk_bytes: 64, ..Config::production() },
            policy: Policy::default(),
            machines: BTreeMap::new(),
            wire: Vec::new(),
            cut: Vec::new(),
            cut_link: None,
            history: History::default(),
            done: Arc::default(),
            refused: Arc::default(),
            rng: Rng::new(seed),
            snapshot_every_bytes,
            retained_entries: 3,
            segment_size: if snapshot_every_bytes > 1 << 20 { 1 << 20 } else { 64 << 10 },
            peers_answer: true,
            served: Vec::new(),
            repair_enabled: false,
            size,
            boots: seed,
        };
        for id in 1..=size {
            cluster.boot(id, SimFs::new(seed * 100 + id));
        }
        cluster
    }

    fn open(&self, disk: &SimFs) -> Log {
        let options = Options::new()
            .background(false)
            .segment_size(self.segment_size)
            .snapshot_chunk(4096)
            .on_damage(if self.repair_enabled { OnDamage::Faulty } else { OnDamage::Refuse })
            .create_if_missing(true);
        Log::open_on(Arc::new(disk.clone()), options).expect("the log should open").0
    }

    fn snapshot_trigger(
        &self,
        snapshot_jobs: Sender<SnapshotJob>,
        busy: Arc<AtomicBool>,
    ) -> SnapshotTrigger {
        SnapshotTrigger {
            jobs: snapshot_jobs,
            busy,
            every_bytes: self.snapshot_every_bytes,
            size_factor: self.policy.snapshot_size_factor,
            bytes_since_snapshot: 0,
            every_entries: 0,
            entries_since_snapshot: 0,
            quiet_since: Instant::now(),
        }
    }

    pub(super) fn boot(&mut self, id: NodeId, disk: SimFs) {
        self.boots += 1;
        let mut log = self.open(&disk);
        identity::establish(&mut log, id, 7).expect("the log should belong to this node");
        let first = Membership::of_voters((1..=self.size).collect());
        let mut checker = CheckingMachine { history: Arc::clone(&self.history), state: Vec::new() };
        let boot = Boot::load(&mut checker, &mut log, id, &first).expect("the state should load");
        let applied = boot.applied;
        let inbox = Arc::new(Inbox::new(1 << 30));
        let status_cell = Arc::new(StatusCell::new(Status { applied, ..Status::new(id) }));
        let (job_sender, snapshot_jobs) = channel();
        let busy: Arc<AtomicBool> = Arc::default();
        let (apply_sender, queue) = ApplyQueue::new();
        let applier = Applier {
            machine: checker,
            resume: boot.resume,
            queue,
            reader: log.reader(),
            store: log.snapshots(),
            space_watch: SpaceWatch::new(&log),
            status_cell: Arc::clone(&status_cell),
            inbox: Arc::clone(&inbox),
            snapshot_trigger: self.snapshot_trigger(job_sender, Arc::clone(&busy)),
            configuration: boot.configuration.clone(),
            node_tracer: Tracer::off().of(id),
            repair_enabled: self.repair_enabled,
            is_partly_restored: false,
        };
        let chunk = self.config.snapshot_chunk_bytes;
        let repair_server = RepairServer::new(log.reader(), log.snapshots(), 1 << 20, 64);
        let worker = SnapshotTransferWorker::new(log.snapshots(), Arc::clone(&inbox), chunk);
        let seed = self.boots * 1000 + id;
        let identity = Identity { id, voters: (1..=self.size).collect(), seed };
        let core = boot.core(&log, identity, self.config.clone());
        let counters = Arc::new(RollbackCounters::of(&log, CounterConfig::default()).unwrap());
        if self.peers_answer {
            (1..=self.size).for_each(|peer| counters.mark_answered(peer));
        }
        let others = (1..=self.size).filter(|peer| *peer != id);
        let connected = others.map(|peer| counters.connected(peer)).collect();
        let driver = Driver::new(DriverParts {
            counters,
            policy: self.policy,
            status_cell,
            repair_rate: self
                .repair_enabled
                .then_some(RepairRate { ticks_per_second: 5, bytes_per_second: 1 << 20 }),
            core,
            log,
            applied,
            applier: apply_sender,
            retained_entries: self.retained_entries,
            retained_bytes: self.config.keep_behind_bytes.unwrap_or(u64::MAX),
            wake: Arc::new(|| {}),
            node_tracer: Tracer::off().of(id),
        });
        let machine = Machine {
            disk,
            driver,
            applier,
            transfer_worker: worker,
            repair_server,
            inbox,
            snapshot_jobs,
            busy,
            applier_is_late: false,
            unsent: Output::default(),
            _connected: connected,
            failed: None,
        };
        self.machines.insert(id, machine);
    }

    /// Restarts the node from a random state that a power cut could leave. States with a corrupted
    /// sector are excluded, because such a log does not open without an operator's repair.
    pub(super) fn power_cut(&mut self, id: NodeId, model: Model) {
        let disk = self.machine(id).disk.clone();
        let images = disk.crash_images(model, 8, &mut self.rng);
        let mut images: Vec<_> = images.filter(|image| image.harmed.is_none()).collect();
        let image = images.swap_remove(self.rng.below(images.len()));
        self.restart(id, image.fs);
    }

    /// Kills and restarts the process. The page cache survives.
    pub(super) fn kill(&mut self, id: NodeId) {
        let disk = self.machine(id).disk.kill_image();
        self.restart(id, disk);
    }

    pub(super) fn restart(&mut self, id: NodeId, disk: SimFs) {
        self.machines.remove(&id);
        self.wire.retain(|message| message.from != id && message.to != id);
        self.boot(id, disk);
    }

    pub(super) fn machine(&mut self, id: NodeId) -> &mut Machine {
        self.machines.get_mut(&id).expect("the node should be running")
    }

    pub(super) fn pump(&mut self, id: NodeId) {
        let machine = self.machines.get_mut(&id).expect("the node should be running");
        let sent = machine.pump();
        self.wire.extend(sent);
    }

    /// Syncs the node's log.
    pub(super) fn sync(&mut self, id: NodeId) {
        let machine = self.machine(id);
        if machine.failed.is_none() {
            let _told_by_the_watermark = machine.driver.syncer.sync();
        }
        self.pump(id);
    }

    pub(super) fn tick(&mut self, id: NodeId) {
        let machine = self.machine(id);
        let mut out = Output::default();
        machine.driver.tick(&mut out);
        let backpressure = out.backpressure;
        let handover = std::mem::take(&mut out.handover);
        let sent = machine.dispatch_output(out);
        for (to, notice) in handover {
            if self.is_link_up(id, to) {
                self.machine(to).driver.on_handover_notice(id, notice);
            }
        }
        if let Some(leader) = backpressure.filter(|leader| self.is_link_up(id, *leader)) {
            self.machine(leader).driver.on_backpressure(id);
        }
        self.wire.extend(sent);
        self.pump(id);
    }

    fn is_link_up(&self, from: NodeId, to: NodeId) -> bool {
        let is_cut = self.cut_link.is_some_and(|link| link == [from, to] || link == [to, from]);
        !is_cut && !self.cut.contains(&from) && !self.cut.contains(&to)
    }

    pub(super) fn deliver(&mut self, message: Message) {
        let to = message.to;
        if !self.is_link_up(message.from, to) {
            return;
        }
        let machine = self.machine(to);
        if machine.failed.is_none() {
            machine.driver.step(message);
            self.pump(to);
        }
    }

    /// Takes one of the four oldest messages in flight, and delivers it 19 times in 20.
    pub(super) fn deliver_or_drop_one(&mut self) {
        let at = self.rng.below(self.wire.len().min(4));
        let message = self.wire.remove(at);
        if self.rng.below(20) > 0 {
            self.deliver(message);
        }
    }

    pub(super) fn propose(&mut self, id: NodeId, command: String) {
        let (done, refused) = (Arc::clone(&self.done), Arc::clone(&self.refused));
        let data = Bytes::from(command.clone());
        let call = Call::new(&Arc::new(AtomicUsize::new(0)), move |result| match result {
            Ok(_) => done.lock().unwrap().push(command),
            Err(error) => refused.lock().unwrap().push(error),
        });
        let machine = self.machine(id);
        if machine.failed.is_none() {
            machine.driver.propose(&data, call);
            self.pump(id);
        }
    }

    /// Starts a read, which yields the index that is applied when the node allows it.
    pub(super) fn read(&mut self, id: NodeId) -> Receiver<Result<Index, ProposeError>> {
        let (sender, result) = channel();
        let machine = self.machine(id);
        let status_cell = Arc::clone(&machine.applier.status_cell);
        let done = move |read: Result<(), _>| {
            let _gone = sender.send(read.map(|()| status_cell.applied()));
        };
        machine.driver.read(Call::new(&Arc::new(AtomicUsize::new(0)), done));
        self.pump(id);
        result
    }

    /// Proposes a membership change, and returns whether it was accepted.
    pub(super) fn change(&mut self, id: NodeId, change: &Change) -> bool {
        let machine = self.machine(id);
        let before = machine.core().last_id();
        if machine.failed.is_none() {
            let call = Call::new(&Arc::new(AtomicUsize::new(0)), |_| {});
            let order = AdminRequest::ForceChange(change.clone(), call);
            machine.driver.admin_request(order);
        }
        let taken = self.machine(id).core().last_id() != before;
        self.pump(id);
        taken
    }

    /// A node takes a snapshot now.
    pub(super) fn snapshot(&mut self, id: NodeId) {
        let machine = self.machine(id);
        machine.driver.admin_request(AdminRequest::Snapshot);
        machine.run_workers(Vec::new());
        self.pump(id);
    }

    /// Requests a leadership transfer, and returns whether it started.
    pub(super) fn transfer(&mut self, id: NodeId, to: NodeId) -> bool {
        let call = Call::new(&Arc::new(AtomicUsize::new(0)), |_| {});
        let machine = self.machine(id);
        machine.driver.admin_request(AdminRequest::Transfer(Some(to), call));
        let begun = machine.core().transferring() == Some(to);
        self.pump(id);
        begun
    }

    /// Ticks and syncs every node, and delivers all messages.
    pub(super) fn round(&mut self) {
        for id in 1..=self.size {
            self.tick(id);
            self.sync(id);
        }
        for message in std::mem::take(&mut self.wire) {
            self.deliver(message);
        }
        self.answer();
    }

    /// Delivers notices and answers repair requests.
    pub(super) fn answer(&mut self) {
        for id in 1..=self.size {
            for (to, state) in std::mem::take(&mut self.machine(id).unsent.states) {
                if !self.cut.contains(&id) && !self.cut.contains(&to) {
                    self.machine(to).driver.peer_state(id, state);
                }
            }
            for (to, request) in std::mem::take(&mut self.machine(id).unsent.repair_requests) {
                if !self.cut.contains(&id) && !self.cut.contains(&to) {
                    let response = self.machine(to).answer(id, &request);
                    self.pump(to);
                    assert!(request.is_answered_by(&response), "{response:?} to {request:?}");
                    if let RepairData::Entries { entries, .. } = &response.data {
                        self.served.extend(entries.iter().map(|entry| (id, entry.id)));
                    }
                    self.machine(id).inbox.report(Report::RepairResponse { from: to, response });
                    self.pump(id);
                }
            }
        }
    }

    pub(super) fn rounds(&mut self, rounds: u32) {
        (0..rounds).for_each(|_| self.round());
    }

    pub(super) fn leader(&self) -> Option<NodeId> {
        let live = self.machines.iter().filter(|(_, machine)| machine.failed.is_none());
        let leads = live.filter(|(_, machine)| machine.core().role() == RoleName::Leader);
        leads.max_by_key(|(_, machine)| machine.core().term()).map(|(id, _)| *id)
    }

    /// Runs until `command` is acknowledged and all live nodes have applied the same entries.
    pub(super) fn settle(&mut self, command: &str) {
        for round in 0..3000 {
            if self.done.lock().unwrap().iter().any(|done| done == command) && self.has_converged()
            {
                return;
            }
            if round % 50 == 0
                && let Some(leader) = self.leader()
            {
                self.propose(leader, command.to_owned());
            }
            self.round();
        }
        for (id, machine) in &self.machines {
            let (core, log) = (machine.core(), machine.driver.log());
            println!(
                "node {id}: {:?} term {} last {:?} commit {} applied {} of {}.. failed {:?}",
                core.role(),
                core.term(),
                core.last_id(),
                core.commit(),
                machine.applier.status_cell.applied(),
                log.first_log_index(),
                machine.failed
            );
            println!("  {:?}", core.followers());
        }
        panic!("{command} is not done, or the machines do not agree");
    }

    fn has_converged(&self) -> bool {
        let live: Vec<_> = self.machines.values().filter(|m| m.failed.is_none()).collect();
        let last = live.iter().map(|machine| machine.core().last_id()).max();
        live.iter().all(|machine| {
            Some(machine.core().last_id()) == last
                && machine.applier.status_cell.applied() == machine.core().last_id().index
        })
    }

    pub(super) fn status(&self, id: NodeId) -> Status {
        let mut status = Status::new(id);
        self.machines[&id].driver.publish(&mut status);
        status
    }

    pub(super) fn state(&self, id: NodeId) -> &[String] {
        &self.machines[&id].applier.machine.state
    }

    /// Checks that all state machines are equal and hold every acknowledged command.
    pub(super) fn check(&self) {
        let states: Vec<_> = (1..=self.size).map(|id| self.state(id)).collect();
        for (id, machine) in &self.machines {
            assert!(machine.failed.is_none(), "node {id} stopped: {:?}", machine.failed);
        }
        assert!(states.windows(2).all(|pair| pair[0] == pair[1]), "the machines differ");
        for command in self.done.lock().unwrap().iter().filter(|c| !c.starts_with(REPLACED)) {
            assert!(states[0].contains(command), "{command} was acknowledged but is lost");
        }
    }
}

impl Machine {
    pub(super) fn core(&self) -> &Core<View> {
        self.driver.core()
    }

    fn answer(&mut self, from: NodeId, request: &RepairRequest) -> RepairResponse {
        if !matches!(request, RepairRequest::End { .. }) {
            return self.repair_server.answer(request, 0);
        }
        let (mut out, request) = (Output::default(), request.clone());
        self.driver
            .report(Report::RepairRequest { from, request }, &mut out)
            .expect("the driver should accept the report");
        out.repair_responses.remove(0).1
    }

    /// Does all work that needs no tick, message or sync. Returns the messages to send.
    fn pump(&mut self) -> Vec<Message> {
        let mut sent = Vec::new();
        while self.failed.is_none() {
            let mut out = Output::default();
            for report in self.inbox.take(Instant::now(), false).reports {
                if let Err(error) = self.driver.report(report, &mut out) {
                    self.failed = Some(error);
                }
            }
            if let Err(error) = self.driver.pump(&mut out) {
                self.failed = Some(error);
            }
            let idle = out.send.is_empty() && out.transfer_tasks.is_empty();
            let steps = self.driver.applier.steps();
            sent.extend(self.dispatch_output(out));
            if idle && steps == self.driver.applier.steps() {
                break;
            }
        }
        sent
    }

    fn dispatch_output(&mut self, out: Output) -> Vec<Message> {
        self.unsent.repair_requests.extend(out.repair_requests);
        self.unsent.states.extend(out.states);
        self.run_workers(out.transfer_tasks);
        out.send
    }

    fn run_workers(&mut self, transfer_tasks: Vec<TransferTask>) {
        if !self.applier_is_late
            && self.applier.queue.has_work()
            && let Err(error) = self.applier.work()
        {
            self.failed = Some(error);
        }
        for job in transfer_tasks {
            self.transfer_worker.work(job);
        }
        for job in self.snapshot_jobs.try_iter() {
            let store = self.driver.log().snapshots();
            if let Some(report) = job.run(&store) {
                self.inbox.report(report);
            }
            self.busy.store(false, Ordering::Release);
        }
    }
}
