//! A test harness in the style of the Raft course test suites. Tests connect, disconnect, crash and
//! restart servers, submit commands and inspect what was applied.
//!
//! The cluster runs in virtual time. All of the simulator's rules are checked as well, and a
//! violation causes a panic.

pub mod control;
mod journal;
pub mod locate;

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use hardlog::{Index, Term};

pub use self::journal::Applied;
use self::journal::{Journal, SharedApplied};
use super::{
    cluster::{Setting, SimCluster, StateMachineFactory},
    lock,
    network::{NetworkConditions, Traffic, chance},
    play::files,
    watch::End,
};
use crate::{
    call::{AdminRequest, Call, ProposeError},
    config::Config,
    core::{Change, quorum::Voters},
    member::Member,
    message::NodeId,
    state_machine::StateMachine,
    trace::{EventKind, Tracer},
};

/// A simulated cluster for a test suite. Servers are numbered from 0.
pub struct Lab {
    cluster: SimCluster,
    /// The commands that each server applied. Empty if the test supplies its own state machine.
    applied_by_node: Arc<Mutex<BTreeMap<NodeId, SharedApplied>>>,
    /// Whether the membership has changed, so that command indexes may have gaps.
    gaps: Arc<AtomicBool>,
    unreliable: bool,
    reordering: bool,
    /// The number of commands submitted.
    submitted: u64,
}

/// When a server takes a snapshot, and how much of its log it retains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Compaction {
    /// The bytes of entries after which a server takes a snapshot.
    pub every_bytes: u64,
    /// The number of entries to retain although the snapshot covers them.
    pub keep_behind: u64,
}

/// The random seed of a run, and its tracer.
#[derive(Clone, Debug)]
pub struct Seed {
    /// The seed.
    pub number: u64,
    /// The receiver of trace events. It must use virtual time.
    pub tracer: Tracer,
}

impl From<u64> for Seed {
    fn from(number: u64) -> Self {
        Self { number, tracer: Tracer::off_in_virtual_time() }
    }
}

impl Lab {
    /// Creates a cluster of `size` servers on a reliable network.
    #[must_use]
    pub fn new(size: usize, config: Config, compaction: Compaction, seed: impl Into<Seed>) -> Self {
        let applied_by_node = Arc::<Mutex<BTreeMap<NodeId, SharedApplied>>>::default();
        let (all, applied_anywhere) = (Arc::clone(&applied_by_node), SharedApplied::default());
        let gaps = Arc::<AtomicBool>::default();
        let shared_gaps = Arc::clone(&gaps);
        let state_machine_factory = Box::new(move |id| {
            let applied = SharedApplied::default();
            lock(&all).insert(id, Arc::clone(&applied));
            let (applied_anywhere, gaps) =
                (Arc::clone(&applied_anywhere), Arc::clone(&shared_gaps));
            Box::new(Journal { applied, applied_anywhere, gaps }) as Box<dyn StateMachine>
        });
        let lab = Self::with_service(size, config, compaction, seed, state_machine_factory);
        Self { applied_by_node, gaps, ..lab }
    }

    /// Like [`Self::new`], with a custom state machine. The methods that report applied commands
    /// then return nothing.
    #[must_use]
    pub fn with_service(
        size: usize,
        config: Config,
        compaction: Compaction,
        seed: impl Into<Seed>,
        state_machine_factory: StateMachineFactory,
    ) -> Self {
        let Seed { number: seed, tracer } = seed.into();
        let setting = Setting {
            config,
            snapshot_every_bytes: compaction.every_bytes,
            keep_behind: compaction.keep_behind,
            count_bytes: true,
            tracer,
            ..Setting::fault_free(size as u64)
        };
        Self {
            cluster: SimCluster::new(setting, seed, state_machine_factory),
            applied_by_node: Arc::default(),
            gaps: Arc::default(),
            unreliable: false,
            reordering: false,
            submitted: 0,
        }
    }

    /// Returns the number of servers.
    #[must_use]
    pub fn size(&self) -> usize {
        self.cluster.hosts.len()
    }

    /// Returns the virtual time in milliseconds.
    #[must_use]
    pub fn now(&self) -> u64 {
        self.cluster.now() / 1000
    }

    /// Runs the cluster for `millis` milliseconds of virtual time.
    ///
    /// # Panics
    /// Panics if a rule is violated.
    pub fn sleep(&mut self, millis: u64) {
        self.cluster.run_until(self.cluster.now() + millis * 1000);
        if let Some(violation) = &self.cluster.violation {
            panic!("{violation}");
        }
    }

    /// Returns a random number below `n`, derived from the seed.
    pub fn random(&mut self, n: u64) -> u64 {
        self.cluster.rng.next_u64() % n
    }

    /// Returns the tracer, so that a test can add its own marks.
    #[must_use]
    pub fn tracer(&self) -> &Tracer {
        &self.cluster.setting.tracer
    }

    // ---- the network

    /// Reconnects a server to the network.
    pub fn connect(&mut self, server: usize) {
        if !self.is_connected(server) {
            self.trace_connection("connect", server);
        }
        let id = id(server);
        self.cluster.network.disconnected.retain(|disconnected| *disconnected != id);
    }

    /// Disconnects a server in both directions.
    pub fn disconnect(&mut self, server: usize) {
        if self.is_connected(server) {
            self.trace_connection("disconnect", server);
            self.cluster.network.disconnected.push(id(server));
        }
    }

    fn trace_connection(&self, what: &'static str, server: usize) {
        self.tracer().note(0, || EventKind::fault(what, [id(server)]));
    }

    /// Returns whether a server is connected.
    #[must_use]
    pub fn is_connected(&self, server: usize) -> bool {
        !self.cluster.network.disconnected.contains(&id(server))
    }

    /// Sets whether the network delays messages and drops a tenth of them.
    pub fn set_unreliable(&mut self, unreliable: bool) {
        self.unreliable = unreliable;
        self.update_network_conditions();
    }

    /// Sets whether two thirds of the replies are delayed by 200 to 2200 ms.
    pub fn set_reordering(&mut self, reordering: bool) {
        self.reordering = reordering;
        self.update_network_conditions();
    }

    /// Drops all messages from a server. It still receives messages.
    pub fn mute(&mut self, server: usize) {
        let cuts = self.cluster.network.cuts();
        for other in self.cluster.ids() {
            self.cluster.network.cut(id(server), other);
        }
        self.cluster.trace_links(&cuts);
    }

    /// Partitions the network into `groups`. A server that is in no group is isolated.
    pub fn partition(&mut self, groups: &[&[usize]]) {
        let cuts = self.cluster.network.cuts();
        self.cluster.network.heal();
        let group = |server: usize| groups.iter().position(|group| group.contains(&server));
        for a in 0..self.size() {
            for b in (0..self.size()).filter(|b| *b != a) {
                if group(a).is_none() || group(a) != group(b) {
                    self.cluster.network.cut(id(a), id(b));
                }
            }
        }
        self.cluster.trace_links(&cuts);
    }

    /// Restores all links that were cut by [`Self::mute`] or [`Self::partition`].
    pub fn unmute(&mut self) {
        let cuts = self.cluster.network.cuts();
        self.cluster.network.heal();
        self.cluster.trace_links(&cuts);
    }

    fn update_network_conditions(&mut self) {
        let mut conditions = NetworkConditions::reliable();
        if self.unreliable {
            conditions.delay = (0, 26_000);
            conditions.loss = 100;
        }
        conditions.reply_late = if self.reordering { 667 } else { 0 };
        let text = match (self.unreliable, self.reordering) {
            (false, false) => "the network is reliable",
            (true, false) => "the network delays messages and drops 10%",
            (false, true) => "the network delays replies",
            (true, true) => "the network delays messages, drops 10% and delays replies further",
        };
        self.tracer().note(0, || EventKind::mark("note", text));
        self.cluster.network.conditions = conditions;
    }

    /// Returns the traffic counters.
    #[must_use]
    pub fn traffic(&self) -> &Traffic {
        &self.cluster.traffic
    }

    // ---- the servers

    /// Stops a server with either a kill or a power cut, chosen at random.
    pub fn crash(&mut self, server: usize) {
        let end = if chance(&mut self.cluster.rng, 500) { End::Kill } else { End::PowerCut };
        if let Some(host) = self.cluster.hosts.get_mut(&id(server)) {
            host.stays_down = true;
        }
        self.cluster.stop_process(id(server), end);
    }

    /// Restarts a server from its disk, unless it is running.
    pub fn restart(&mut self, server: usize) {
        if let Some(host) = self.cluster.hosts.get_mut(&id(server)) {
            host.stays_down = false;
        }
        if !self.is_up(server) {
            self.cluster.start(id(server));
        }
    }

    /// Returns whether a server is running.
    #[must_use]
    pub fn is_up(&self, server: usize) -> bool {
        self.cluster.hosts.get(&id(server)).is_some_and(|host| host.process.is_some())
    }

    /// Returns a running server's term, and whether it considers itself leader.
    #[must_use]
    pub fn state(&self, server: usize) -> Option<(Term, bool)> {
        let process = self.cluster.hosts.get(&id(server))?.process.as_ref()?;
        Some((process.core().term(), process.is_leader()))
    }

    /// Returns the term and vote in a running server's log.
    #[must_use]
    pub fn saved(&self, server: usize) -> Option<(Term, Option<usize>)> {
        let process = self.cluster.hosts.get(&id(server))?.process.as_ref()?;
        let hard_state = process.log().hard_state();
        let vote = hard_state.vote.and_then(server_of);
        Some((hard_state.term, vote))
    }

    /// Submits a command, and returns the index and term that it will have if it commits. Returns
    /// `None` if the server is not the leader or rejects the command.
    pub fn submit(&mut self, server: usize, command: &[u8]) -> Option<(Index, Term)> {
        self.propose(server, &Bytes::copy_from_slice(command), |_| {})
    }

    /// Like [`Self::submit`], but calls `done` once with the reply or the error. `done` is not
    /// called if the server is not the leader.
    pub fn propose(
        &mut self,
        server: usize,
        command: &Bytes,
        done: impl FnOnce(Result<Bytes, ProposeError>) + Send + 'static,
    ) -> Option<(Index, Term)> {
        let id = id(server);
        let process = self.cluster.process(id).filter(|process| process.is_leader())?;
        let before = process.core().last_id();
        process.propose(command, done);
        let after = process.core().last_id();
        self.cluster.round(id);
        let taken = (after != before).then_some((after.index, after.term));
        self.trace_submitted(command, taken);
        taken
    }

    /// Traces a submission. The suites do not wait for replies, so the traced result is the
    /// command's position in the log.
    fn trace_submitted(&mut self, command: &[u8], taken: Option<(Index, Term)>) {
        self.submitted += 1;
        let serial = self.submitted;
        let op = || format!("submit {}", command.escape_ascii()).into();
        self.tracer().note(0, || EventKind::Call { client: 0, serial, op: op() });
        let result = || taken.map(|(index, term)| format!("index {index} term {term}").into());
        let ok = taken.is_some();
        self.tracer().note(0, || EventKind::Return { client: 0, serial, ok, result: result() });
    }

    // ---- membership

    /// Starts a new server that waits to be added, and returns its number.
    pub fn join(&mut self) -> usize {
        self.gaps.store(true, Ordering::Relaxed);
        let server = self.size();
        self.cluster.add_node();
        server
    }

    /// Asks `leader` to add `server` as a learner, and to promote it once it has caught up.
    pub fn add(&mut self, leader: usize, server: usize) {
        let (id, member) = (id(server), Member::default());
        self.change(leader, Change::AddLearner { id, member, promote: true });
    }

    /// Asks `leader` to remove `server`, which may be the leader itself.
    pub fn remove(&mut self, leader: usize, server: usize) {
        self.change(leader, Change::Remove { id: id(server) });
    }

    fn change(&mut self, leader: usize, change: Change) {
        self.gaps.store(true, Ordering::Relaxed);
        if let Some(process) = self.cluster.process(id(leader)) {
            let call = Call::new(&Arc::default(), |_| {});
            process.admin_request(AdminRequest::Change(change, call));
            self.cluster.after_admin_request(id(leader));
        }
    }

    /// Asks `server` to transfer leadership to `to`. The outcome appears only in the trace. Returns
    /// false if the server is down or paused.
    pub fn transfer(&mut self, server: usize, to: usize) -> bool {
        let Some(process) = self.cluster.process(id(server)) else { return false };
        let call = Call::new(&Arc::default(), |_| {});
        process.admin_request(AdminRequest::Transfer(Some(id(to)), call));
        self.cluster.after_admin_request(id(server));
        true
    }

    /// Returns the voters of the newest configuration in a server's log.
    #[must_use]
    pub fn voters(&self, server: usize) -> Vec<usize> {
        let host = self.cluster.hosts.get(&id(server));
        let process = host.and_then(|host| host.process.as_ref());
        let voters = process.map(|process| process.core().membership().voters());
        voters.into_iter().flat_map(Voters::iter).filter_map(server_of).collect()
    }

    // ---- results

    /// Returns the command that a server applied at `index`. A crashed server keeps reporting it.
    #[must_use]
    pub fn applied(&self, server: usize, index: Index) -> Option<Bytes> {
        let applied_by_node = lock(&self.applied_by_node);
        let applied = applied_by_node.get(&id(server))?;
        lock(applied).get(&index).cloned()
    }

    /// Returns the index of the last command that a server applied.
    #[must_use]
    pub fn last_applied(&self, server: usize) -> Index {
        let applied_by_node = lock(&self.applied_by_node);
        let last =
            applied_by_node.get(&id(server)).and_then(|s| lock(s).keys().next_back().copied());
        last.unwrap_or(0)
    }

    /// Returns the files on each server's disk, including unsynced writes.
    #[must_use]
    pub fn disks(&self) -> BTreeMap<NodeId, Vec<(String, Vec<u8>)>> {
        files(&self.cluster)
    }

    /// Returns the logical size of a server's log, term and vote in bytes, not the file size.
    #[must_use]
    pub fn state_size(&self, server: usize) -> u64 {
        let host = self.cluster.hosts.get(&id(server));
        let process = host.and_then(|host| host.process.as_ref());
        process.map_or(0, |process| process.log().live_bytes() + 24)
    }

    /// Returns the index of a server's newest snapshot, or 0 if it has none.
    #[must_use]
    pub fn snapshot(&self, server: usize) -> Index {
        let host = self.cluster.hosts.get(&id(server));
        let mark = host.and_then(|host| host.process.as_ref()?.log().snapshot_mark());
        mark.map_or(0, |mark| mark.id.index)
    }

    /// Returns the size in bytes of a server's newest snapshot, or 0 if it has none.
    #[must_use]
    pub fn snapshot_size(&self, server: usize) -> u64 {
        let host = self.cluster.hosts.get(&id(server));
        let mark = host.and_then(|host| host.process.as_ref()?.log().snapshot_mark());
        mark.map_or(0, |mark| mark.size)
    }
}

fn id(server: usize) -> NodeId {
    server as u64 + 1
}

fn server_of(id: NodeId) -> Option<usize> {
    usize::try_from(id.checked_sub(1)?).ok()
}
