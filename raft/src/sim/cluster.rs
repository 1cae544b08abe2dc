//! The simulated cluster and its event loop.
//!
//! ```text
//!   tick · message · sync · round · worker job · start      (each with a time and a node)
//!                 └──▶ NodeProcess ──▶ messages ──▶ Checks ──▶ Network ──▶ queue
//! ```
//! `play` and `lab` drive the cluster, and add faults and clients. A *round* is one pass of a
//! node's event loop.
//!
//! Each node is a `Host` with a disk and at most one running process. After a process has handled
//! an event, `SimCluster::after` checks for a scheduled power cut, verifies the rules, handles a
//! process that has failed, and schedules pending syncs and worker jobs.

mod copies;
mod corruption;
mod events;
mod handshake;
mod host;
mod limits;
mod log_repair;
mod loss;
mod mistakes;
mod nodes;
mod offline;
mod peer_states;
mod recovery_mode;
mod repair;
mod stalls;
mod start;
#[cfg(test)]
mod tests;
mod torn_tail;

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use hardlog::{
    Options,
    fs::sim::{Model, Rng},
};

pub(super) use self::host::Host;
use self::{
    events::{Event, Sent},
    limits::Resends,
};
use super::{
    Micros,
    network::{Network, NetworkConditions, Traffic, between, chance, is_reply},
    process::ProcessId,
    process::Worker,
    trace::Trace,
    watch::{Check, Checks, End, Violation},
};
use crate::{
    codec::{Bincode, Codec},
    config::{Config, Policy},
    core::Membership,
    error::Error,
    message::{Body, Message, NodeId},
    rollback::CounterConfig,
    state_machine::StateMachine,
    trace::{self, EventKind, Tracer},
};

/// The configuration of a simulated cluster.
#[derive(Clone, Debug)]
pub struct Setting {
    /// The initial number of nodes.
    pub size: u64,
    /// The Raft configuration.
    pub config: Config,
    /// How nodes handle power cuts, slow disks and large state.
    pub policy: Policy,
    /// The options of each node's log.
    pub options: Options,
    /// The bytes of entries after which a node takes a snapshot.
    pub snapshot_every_bytes: u64,
    /// The number of entries to retain although a snapshot covers them.
    pub keep_behind: u64,
    /// The number of snapshots that the log's background worker keeps. With `None` there is no such
    /// worker, and old snapshots stay until the log starts a new segment.
    pub snapshots_kept: Option<usize>,
    /// The minimum and maximum tick length, in thousandths of the nominal length.
    pub rates: (u64, u64),
    /// Whether nodes reject peers whose disk was wiped or rolled back.
    pub identity_checks: bool,
    /// Whether nodes repair their logs from peers.
    pub heals: bool,
    /// A planted bug: a lost tail is not persisted, so only the first process knows of it.
    pub forgets_losses: bool,
    /// A planted bug in log repair, if any.
    pub patient_bug: Option<PatientBug>,
    /// The ticks between two increments of the rollback counters.
    pub numbers_every: u32,
    /// A planted bug in the rollback counters, if any.
    pub numbers_bug: Option<NumbersBug>,
    /// The network conditions.
    pub weather: NetworkConditions,
    /// The minimum and maximum duration of a sync.
    pub sync_time: (Micros, Micros),
    /// The maximum scheduling delay of a thread, or 0 for none.
    pub lag: Micros,
    /// The file system model, which determines the directory states that a power cut can leave.
    pub model: Model,
    /// The minimum and maximum time before a stopped process is restarted.
    pub restart_after: (Micros, Micros),
    /// Whether to encode messages in order to count their bytes.
    pub count_bytes: bool,
    /// Whether the trace is kept as text.
    pub text: bool,
    /// The receiver of trace events. It must use virtual time.
    pub tracer: Tracer,
}

/// A planted bug in the counters with which peers detect a rolled-back disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NumbersBug {
    /// A counter is sent to a peer before it is durable.
    ToldEarly,
    /// The counters for disconnected peers are incremented too.
    RaisedForAll,
}

/// A planted bug in the repair of a log that has a gap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PatientBug {
    /// A peer serves entries for the gap without checking that it has the entry after the gap.
    AnyStretch,
    /// A conflicting entry after the gap truncates the log even if it is not committed.
    UncommittedCut,
    /// After the repair, the membership is read from slots that may predate the gap.
    SlotsBelieved,
}

impl Setting {
    /// Returns the settings for a fault-free cluster of `size` nodes.
    pub(super) fn fault_free(size: u64) -> Self {
        Self {
            size,
            config: Config::production(),
            policy: Policy::default(),
            options: Options::new()
                .reuse_files(2)
                .background(false)
                .segment_size(256 << 10)
                .snapshot_chunk(4096),
            snapshot_every_bytes: 1 << 30,
            keep_behind: 0,
            snapshots_kept: None,
            rates: (1000, 1000),
            identity_checks: true,
            heals: false,
            forgets_losses: false,
            patient_bug: None,
            numbers_every: 500,
            numbers_bug: None,
            weather: NetworkConditions::reliable(),
            sync_time: (100, 2000),
            lag: 0,
            model: Model::Strict,
            restart_after: (1000, 1000),
            count_bytes: false,
            text: false,
            tracer: Tracer::off_in_virtual_time(),
        }
    }

    fn counter_config(&self, seed: u64) -> CounterConfig {
        CounterConfig {
            ticks: self.numbers_every,
            seed,
            sends_before_durable: self.numbers_bug == Some(NumbersBug::ToldEarly),
            raises_all: self.numbers_bug == Some(NumbersBug::RaisedForAll),
        }
    }
}

/// A factory for the state machine of a starting node.
pub type StateMachineFactory = Box<dyn FnMut(NodeId) -> Box<dyn StateMachine>>;

/// The simulated cluster: its hosts, network, invariant checker and event queue.
pub(super) struct SimCluster {
    pub(super) setting: Setting,
    pub(super) hosts: BTreeMap<NodeId, Host>,
    pub(super) network: Network,
    pub(super) checks: Checks,
    pub(super) rng: Rng,
    pub(super) trace: Trace,
    pub(super) traffic: Traffic,
    /// The number of process starts.
    pub(super) starts: u64,
    /// The number of entries whose payload was corrupted.
    pub(super) rotten: u64,
    /// The number of lost tails that were injected.
    pub(super) lost_ends: u64,
    /// The number of gaps that were injected.
    pub(super) torn: u64,
    /// Power cuts that destroyed synced entries.
    pub(super) torn_tails: u64,
    /// The number of messages sent.
    sent: u64,
    /// The number of ids allocated to nodes that are never started.
    pub(super) absent_ids: u64,
    /// The first rule violation. Once it is set, no further events run.
    pub(super) violation: Option<Violation>,
    /// Whether an operator has started a second history, by a rescue, a restore or new founders.
    /// The rules that compare nodes with each other then no longer apply.
    pub(super) is_forked: bool,
    /// Each leader's latest request with entries to each follower.
    resends: BTreeMap<(NodeId, NodeId), Resends>,
    state_machine_factory: StateMachineFactory,
    /// The events by their time. Simultaneous ones run in the order in which they were scheduled.
    queue: BTreeMap<(Micros, u64), Event>,
    scheduled_count: u64,
    now: Micros,
    clock: Arc<AtomicU64>,
    codec: Bincode,
}

impl SimCluster {
    pub(super) fn new(
        setting: Setting,
        seed: u64,
        state_machine_factory: StateMachineFactory,
    ) -> Self {
        let mut cluster = Self {
            hosts: BTreeMap::new(),
            network: Network::new(setting.weather.clone()),
            checks: Checks::new(Membership::of_voters((1..=setting.size).collect())),
            rng: Rng::new(seed),
            trace: Trace::new(setting.text),
            traffic: Traffic::default(),
            starts: 0,
            rotten: 0,
            lost_ends: 0,
            torn: 0,
            torn_tails: 0,
            sent: 0,
            absent_ids: 0,
            violation: None,
            is_forked: false,
            resends: BTreeMap::new(),
            state_machine_factory,
            queue: BTreeMap::new(),
            scheduled_count: 0,
            now: 0,
            clock: Arc::default(),
            codec: Bincode::new(u32::MAX.into()),
            setting,
        };
        for _ in 0..cluster.setting.size {
            cluster.add_node();
        }
        cluster
    }

    /// Returns the virtual time since the start of the run.
    pub(super) fn now(&self) -> Micros {
        self.now
    }

    /// Returns a shared view of the virtual time, for use in callbacks.
    pub(super) fn clock(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.clock)
    }

    pub(super) fn ids(&self) -> Vec<NodeId> {
        self.hosts.keys().copied().collect()
    }

    /// Runs all events that are due by `until`, or stops at the first rule violation.
    pub(super) fn run_until(&mut self, until: Micros) {
        while self.violation.is_none()
            && let Some(next) = self.queue.first_entry().filter(|next| next.key().0 <= until)
        {
            let ((at, _), event) = next.remove_entry();
            self.set_time(at);
            self.dispatch(event);
        }
        self.set_time(until);
    }

    fn set_time(&mut self, at: Micros) {
        self.now = self.now.max(at);
        self.clock.store(self.now, Ordering::Relaxed);
        self.setting.tracer.set_time(self.now);
    }

    fn schedule(&mut self, at: Micros, event: Event) {
        self.scheduled_count += 1;
        self.queue.insert((at, self.scheduled_count), event);
    }

    /// Returns whether the rules that compare nodes apply to this one.
    fn is_checked(&self, id: NodeId) -> bool {
        !self.is_forked && self.hosts.get(&id).is_some_and(|host| !host.lost_state)
    }

    /// Records the rule violation if `check` failed.
    pub(super) fn record_check(&mut self, check: Check) {
        if let Err(violation) = check {
            self.trace_violation(&violation);
            let text = violation.to_string();
            self.trace.note(self.now, &[99], || text);
            self.violation.get_or_insert(violation);
        }
    }

    // ---- messages

    /// Sends messages, after checking that each sender's disk holds the state that they imply.
    pub(super) fn send(&mut self, messages: Vec<Message>) {
        for message in messages {
            let Some(sender) = self.hosts.get(&message.from) else { continue };
            let generation = sender.generation;
            // A wiped or rolled-back node is checked only through the messages that peers accept.
            let lost_state = sender.lost_state;
            let check = self.check_limits(&message);
            self.record_check(check);
            if self.is_checked(message.from) {
                let check = self.checks.check_outgoing(&message);
                self.record_check(check);
                let check = self.acknowledges(&message);
                self.record_check(check);
            }
            self.count(&message);
            self.sent += 1;
            let sent = Sent { number: self.sent, generation };
            self.setting.tracer.note(message.from, || trace::sent(sent.number, &message));
            // If the receiver is running, complete the handshake before sending.
            self.ensure_connected(ProcessId { node: message.from, generation }, message.to);
            if lost_state && self.setting.identity_checks {
                self.lost(sent.number, &message, "its disk forgot promises");
                continue;
            }
            let arrivals = self.network.arrivals(&message, self.now, &mut self.rng);
            if arrivals.iter().all(Option::is_none) {
                self.lost(sent.number, &message, "dropped");
            }
            let [first, second] = arrivals;
            let duplicate = second.map(|at| (at, message.clone()));
            for (at, message) in first.map(|at| (at, message)).into_iter().chain(duplicate) {
                self.schedule(at, Event::Deliver(Box::new(message), sent));
            }
        }
    }

    /// Checks an acknowledgement against rule 22.
    fn acknowledges(&self, message: &Message) -> Check {
        let process = self.hosts.get(&message.from).and_then(|host| host.process.as_ref());
        process.map_or(Ok(()), |process| Checks::acknowledges(message, process))
    }

    /// Traces a message that is not delivered.
    fn lost(&self, m: u64, message: &Message, why: &'static str) {
        let Message { from, to, .. } = *message;
        let why = if self.network.is_link_up(from, to) { why } else { "link cut" };
        self.setting.tracer.note(from, || EventKind::Lost { m, to, why: why.into() });
    }

    fn count(&mut self, message: &Message) {
        if !is_reply(&message.body) {
            *self.traffic.requests.entry(message.to).or_default() += 1;
        }
        self.traffic.snapshots += u64::from(matches!(message.body, Body::Snapshot(_)));
        if self.setting.count_bytes {
            let mut bytes = Vec::new();
            if self.codec.encode(message, &mut bytes).is_ok() {
                self.traffic.bytes += bytes.len() as u64;
            }
        }
    }

    /// Checks a node after an admin request, and schedules a round.
    pub(super) fn after_admin_request(&mut self, id: NodeId) {
        self.check_commit_durable(id);
        // Record the new configuration now. A fault injected before the node's next round must
        // leave a majority of the new members intact too.
        let host = self.hosts.get(&id).filter(|_| self.is_checked(id));
        if let Some(process) = host.and_then(|host| host.process.as_ref()) {
            let check = self.checks.memberships.observe(id, process.core());
            self.record_check(check);
        }
        self.round_soon(id);
    }

    // ---- steps that follow every event of a process

    fn after(&mut self, id: NodeId) {
        let is_checked = self.is_checked(id);
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let Some(process) = &host.process else { return };
        if host.cut_at.is_some_and(|at| process.ops() >= at) {
            self.stop_process(id, End::PowerCut);
            return;
        }
        let check = if is_checked { self.checks.observe(id, process) } else { Ok(()) };
        let tail_lost = host.tail_lost;
        let core = process.core();
        let digest_input = [
            id,
            core.term(),
            core.commit(),
            core.last_id().index,
            core.last_id().term,
            process.applied(),
            process.ops(),
            core.role() as u64,
        ];
        let failed = process.failed().map(ToString::to_string);
        let has_other_founders = matches!(process.failed(), Some(Error::OtherFounders { .. }));
        self.trace.note(self.now, &digest_input, || {
            let [_, term, commit, last, last_term, applied, ops, _] = digest_input;
            let role = core.role();
            format!(
                "node {id} {role:?} term {term} last {last}.{last_term} commit {commit} \
                 applied {applied} calls {ops}"
            )
        });
        self.record_check(check);
        if let Some(why) = failed {
            // A founder that was removed before it received an entry stops in this way too.
            if has_other_founders && (self.is_forked || self.checks.memberships.was_removed(id)) {
                return self.retire(id, &why);
            }
            return self.stopped(id, &why);
        }
        self.update_admission(id);
        if tail_lost {
            self.note_tail_caught_up(id);
        }
        self.note_recovered_tail(id);
        self.schedule_sync(id);
        self.schedule_work(id);
    }

    /// Handles a process that stopped with an error. Only a disk fault justifies that (rule 20).
    fn stopped(&mut self, id: NodeId, why: &str) {
        self.trace.note(self.now, &[id, 7], || format!("node {id} stops: {why}"));
        let Some(host) = self.hosts.get(&id) else { return };
        if !host.disk_had_faults() {
            let what = format!("node {id} stopped without a disk fault: {why}");
            return self.record_check(super::watch::violation(20, what));
        }
        let how = if chance(&mut self.rng, 500) { End::Kill } else { End::PowerCut };
        self.stop_process(id, how);
    }

    fn schedule_sync(&mut self, id: NodeId) {
        let (min, max) = self.setting.sync_time;
        let time = between(&mut self.rng, min, max);
        let Some(host) = self.hosts.get_mut(&id) else { return };
        let wants_sync = host.process.as_ref().is_some_and(super::process::NodeProcess::wants_sync);
        if wants_sync && !host.syncing {
            host.syncing = true;
            let time = time * host.slowness + host.sync_delay + host.start_writeback();
            let at = (self.now + time).max(host.hangs_until);
            let generation = host.generation;
            self.schedule(at, Event::Sync(id, generation));
        }
    }

    fn schedule_work(&mut self, id: NodeId) {
        for worker in Worker::ALL {
            let lag = self.setting.lag;
            let Some(host) = self.hosts.get_mut(&id) else { return };
            let due = host.process.as_ref().is_some_and(|process| process.has_work(worker));
            if due && !host.working.contains(&worker) {
                host.working.push(worker);
                let generation = host.generation;
                let delay = if lag == 0 { 0 } else { self.rng.next_u64() % lag };
                self.schedule(self.now + delay, Event::Work(id, generation, worker));
            }
        }
    }

    /// Checks rule 6. Call it after each input, before the next can change the configuration.
    fn check_commit_durable(&mut self, id: NodeId) {
        let Some(host) = self.hosts.get(&id).filter(|_| self.is_checked(id)) else { return };
        let Some(process) = &host.process else { return };
        let check = self.checks.check_commit_durable(id, process.core());
        self.record_check(check);
    }

    /// Returns a node's process, unless it is down, paused or excluded for having lost its state.
    pub(super) fn process(&mut self, id: NodeId) -> Option<&mut super::process::NodeProcess> {
        let checks = self.setting.identity_checks;
        let counts = |host: &&mut Host| !(host.paused || host.lost_state && checks);
        self.hosts.get_mut(&id).filter(counts)?.process.as_mut()
    }

    /// Like [`Self::process`], but includes a process whose Raft thread is stalled. That accepts
    /// proposals and reads, and handles them later.
    pub(super) fn process_for_client(
        &mut self,
        id: NodeId,
    ) -> Option<&mut super::process::NodeProcess> {
        let checks = self.setting.identity_checks;
        let counts = |host: &&mut Host| !(host.is_frozen() || host.lost_state && checks);
        self.hosts.get_mut(&id).filter(counts)?.process.as_mut()
    }

    /// Returns the leader with the highest term.
    pub(super) fn leader(&self) -> Option<NodeId> {
        let counts = |host: &Host| !(host.lost_state && self.setting.identity_checks);
        let hosts = self.hosts.iter().filter(|(_, host)| counts(host));
        let processes = hosts.filter_map(|(id, host)| Some((id, host.process.as_ref()?)));
        let leaders = processes.filter(|(_, process)| process.is_leader());
        leaders.max_by_key(|(_, process)| process.core().term()).map(|(id, _)| *id)
    }

    /// Creates the state machine for a node.
    fn new_state_machine(&mut self, id: NodeId) -> Box<dyn StateMachine> {
        (self.state_machine_factory)(id)
    }
}
