//! A simulated cluster: the real Raft and log code in one process, with simulated time, network and
//! disks.
//!
//! Virtual time advances only while a command runs or the full-screen interface advances it. The
//! same commands with the same seed reproduce the same run.
//!
//! A violation of a Raft safety rule ends the run. Causing one requires a disk that loses synced
//! writes; the timeline shows how it happened.

use std::sync::{Arc, Mutex, PoisonError};

use hardlog_raft::{
    Config,
    internal::sim::lab::{Compaction, Lab, Seed, control::NodeStatus},
    trace::{EventKind, Header, Recording, Tracer},
};

use super::{
    store::{self, States, Store},
    world::{Action, CreateArgs, View, World},
};

/// The default timeout for a request, in microseconds.
const DEFAULT_TIMEOUT: u64 = 3_000_000;
/// The polling interval while waiting for a condition, in microseconds.
const POLL_INTERVAL: u64 = 10_000;
/// The number of attempts that `elect` makes.
const ELECTION_TRIES: u32 = 3;
/// The microseconds that `elect` allows for each attempt.
const ELECTION_TIME: u64 = 50_000;
/// How long to wait for a new cluster to elect a leader, in microseconds.
const FIRST_ELECTION_TIMEOUT: u64 = 10_000_000;
/// A snapshot threshold, in bytes, that is never reached.
const NEVER: u64 = u64::MAX / 2;

/// A simulated cluster and its trace.
pub(super) struct SimulatedCluster {
    lab: Lab,
    states: States,
    recording: Recording,
    /// The number of bytes of `recording` that `new_events` has already returned.
    events_offset: usize,
    /// The number of the latest client request, which identifies it in the trace.
    serial: u64,
    /// The timeout for a request, in microseconds.
    timeout: u64,
}

impl World for SimulatedCluster {
    fn size(&self) -> usize {
        self.lab.size()
    }

    fn micros(&self) -> u64 {
        self.lab.micros()
    }

    fn views(&mut self, _entries: bool) -> Vec<View> {
        self.statuses().into_iter().map(View::from).collect()
    }

    fn leader(&mut self) -> Option<usize> {
        self.lab.leader()
    }

    /// Advances virtual time. Fails if a safety rule is violated.
    fn run_for(&mut self, micros: u64) -> Result<(), String> {
        match self.lab.run_for(micros) {
            None => Ok(()),
            Some(violation) => Err(format!(
                "Raft safety violation, the run cannot continue: {violation}; \
                 `w` writes the timeline"
            )),
        }
    }

    fn set_timeout(&mut self, micros: u64) {
        self.timeout = micros;
    }

    fn set(&mut self, key: &str, value: &str, node: Option<usize>) -> Result<String, String> {
        let node = self.request_target(node)?;
        let command = store::encode(key, value);
        let (answer, reply_to) = slot();
        let submit =
            |lab: &mut Lab| lab.send_proposal(node, &command, move |result| put(&reply_to, result));
        let answer = self.request(format!("set {key} {value}"), submit, &answer, node)?;
        let index = String::from_utf8_lossy(&answer).into_owned();
        Ok(format!("{key} = {value}, entry {index}\n"))
    }

    fn get(&mut self, key: &str, node: Option<usize>) -> Result<Option<String>, String> {
        let node = self.request_target(node)?;
        let (answer, reply_to) = slot();
        let submit = |lab: &mut Lab| lab.send_read(node, move |result| put(&reply_to, result));
        self.request(format!("get {key}"), submit, &answer, node)?;
        let states = store::lock(&self.states);
        Ok(states.get(&(node as u64 + 1)).and_then(|state| state.get(key)).cloned())
    }

    fn apply(&mut self, action: Action, node: usize) -> Result<String, String> {
        let status = self.lab.status(node).ok_or("no such node")?;
        let name = node + 1;
        let up = self.lab.is_up(node);
        if status.retired && action != Action::Remove {
            return Err(format!("node {name}'s disk is permanently unusable; add a new node"));
        }
        match action {
            Action::Disconnect => self.lab.disconnect(node),
            Action::Reconnect => self.lab.connect(node),
            Action::Crash | Action::Power if !up => {
                return Err(format!("node {name} is already down"));
            }
            Action::Crash => self.lab.kill(node),
            Action::Power => self.lab.power_cut(node),
            Action::Restart if up => return Err(format!("node {name} is already running")),
            Action::Restart => self.lab.restart(node),
            Action::Fill => self.lab.fill(node),
            Action::Hang => self.lab.hang(node),
            Action::Mend => self.lab.clear_disk_faults(node),
            Action::Tear => return self.tear(node),
            Action::Elect => return self.elect(node),
            Action::Transfer => return self.transfer(node),
            Action::Remove => return self.remove(node),
        }
        Ok(String::new())
    }

    fn rot(&mut self, node: usize, index: u64) -> Result<String, String> {
        if !self.lab.rot(node, index) {
            return Err(format!("node {} has no entry {index} with a payload", node + 1));
        }
        Ok(format!("flipped one bit of entry {index} on the disk of node {}\n", node + 1))
    }

    fn add(&mut self) -> Result<String, String> {
        let leader = self.request_target(None)?;
        let node = self.lab.join();
        self.lab.add(leader, node);
        let votes = |cluster: &mut Self| {
            let leader = cluster.lab.leader()?;
            cluster.lab.voters(leader).contains(&node).then_some(())
        };
        let how = match self.until(self.timeout, votes)? {
            Some(()) => "is a voter",
            None => "is not a voter yet",
        };
        Ok(format!("node {} {how}\n", node + 1))
    }

    fn partition(&mut self, groups: &[Vec<usize>]) -> Result<(), String> {
        let groups: Vec<&[usize]> = groups.iter().map(Vec::as_slice).collect();
        self.lab.partition(&groups);
        Ok(())
    }

    fn heal(&mut self) -> Result<(), String> {
        self.lab.unmute();
        Ok(())
    }

    fn note(&self, comment: &str) {
        self.lab.tracer().note(0, || EventKind::mark("note", comment.to_owned()));
    }

    fn trace(&self) -> Result<Vec<u8>, String> {
        Ok(self.recording.bytes())
    }

    fn new_events(&mut self) -> Vec<u8> {
        let events = self.recording.bytes_from(self.events_offset);
        self.events_offset += events.len();
        events
    }

    fn end(self: Box<Self>) -> Result<(), String> {
        Ok(())
    }
}

impl SimulatedCluster {
    /// Creates a cluster and waits for it to elect a leader.
    pub(super) fn create(create_args: CreateArgs, seed: u64) -> Result<Self, String> {
        let config = if create_args.classic { Config::classic() } else { Config::production() };
        let compaction = Compaction {
            every_bytes: create_args.snapshot.unwrap_or(NEVER).max(1),
            keep_behind: 2,
        };
        let nodes = (1..=create_args.size as u64).collect();
        let (tracer, recording) = Tracer::to_memory(&Header::of_run("play", seed, nodes));
        let states = States::default();
        let states_of_nodes = Arc::clone(&states);
        let state_machine_factory =
            Box::new(move |id| Box::new(Store::new(id, Arc::clone(&states_of_nodes))) as Box<_>);
        let seed = Seed { number: seed, tracer };
        let mut lab =
            Lab::with_service(create_args.size, config, compaction, seed, state_machine_factory);
        lab.enable_peer_repair();
        let (events_offset, serial, timeout) = (0, 0, DEFAULT_TIMEOUT);
        let mut simulated = Self { lab, states, recording, events_offset, serial, timeout };
        simulated.wait_for_leader()?;
        Ok(simulated)
    }

    fn statuses(&self) -> Vec<NodeStatus> {
        (0..self.lab.size()).filter_map(|server| self.lab.status(server)).collect()
    }

    /// Advances virtual time until `answer` returns a value or the timeout expires.
    fn until<T>(
        &mut self,
        timeout: u64,
        mut answer: impl FnMut(&mut Self) -> Option<T>,
    ) -> Result<Option<T>, String> {
        let end = self.lab.micros().saturating_add(timeout);
        loop {
            if let Some(answer) = answer(self) {
                return Ok(Some(answer));
            }
            if self.lab.micros() >= end {
                return Ok(None);
            }
            self.run_for(POLL_INTERVAL)?;
        }
    }

    fn wait_for_leader(&mut self) -> Result<(), String> {
        let known = |cluster: &mut Self| {
            let leader = cluster.lab.leader();
            let all = cluster.statuses().iter().all(|status| status.leader == leader);
            leader.filter(|_| all)
        };
        // A timeout is not an error: the node table shows whether there is a leader.
        self.until(FIRST_ELECTION_TIMEOUT, known).map(drop)
    }

    /// Returns `node` if it is given, and otherwise waits for a connected leader.
    fn request_target(&mut self, node: Option<usize>) -> Result<usize, String> {
        if let Some(node) = node {
            return Ok(node);
        }
        let leads = |cluster: &mut Self| {
            let leader = cluster.lab.leader()?;
            cluster.lab.is_connected(leader).then_some(leader)
        };
        self.until(self.timeout, leads)?.ok_or_else(|| "timed out waiting for a leader".to_owned())
    }

    /// Submits a client request, waits for the reply, and records both in the trace.
    fn request<T: Clone>(
        &mut self,
        op: String,
        submit: impl FnOnce(&mut Lab) -> bool,
        answer: &Slot<T>,
        node: usize,
    ) -> Result<T, String> {
        self.serial += 1;
        let (client, serial) = (1, self.serial);
        let tracer = self.lab.tracer().clone();
        tracer.note(0, || EventKind::Call { client, serial, op: op.into() });
        if !submit(&mut self.lab) {
            let result = Some("the node is down".into());
            tracer.note(0, || EventKind::Return { client, serial, ok: false, result });
            return Err(format!("node {} is down", node + 1));
        }
        let answer = self.until(self.timeout, |_| take(answer))?;
        let Some(answer) = answer else {
            return Err("the request timed out; it may still take effect later".to_owned());
        };
        let ok = answer.is_ok();
        let result = answer.as_ref().err().map(|error| error.clone().into());
        tracer.note(0, || EventKind::Return { client, serial, ok, result });
        answer.map_err(|error| format!("node {}: {error}", node + 1))
    }

    fn tear(&mut self, node: usize) -> Result<String, String> {
        let torn = self.lab.tear(node);
        let torn = torn.ok_or("the node has written nothing since its last start")?;
        let mut output =
            format!("the last {} bytes of the node's last write were lost\n", torn.bytes);
        if torn.was_durable {
            output.push_str("the disk had already reported those bytes as durable\n");
        }
        Ok(output)
    }

    /// Makes a node campaign. A node with a stale term only learns the current term from its first
    /// attempt, so this retries.
    fn elect(&mut self, node: usize) -> Result<String, String> {
        let leads = |cluster: &mut Self| (cluster.lab.leader() == Some(node)).then_some(());
        for _ in 0..ELECTION_TRIES {
            if !self.lab.campaign(node) {
                return Err(format!("node {} is down", node + 1));
            }
            if self.until(ELECTION_TIME, leads)?.is_some() {
                return Ok(format!("node {} is the leader\n", node + 1));
            }
        }
        Ok(format!("node {} was not elected\n", node + 1))
    }

    fn transfer(&mut self, node: usize) -> Result<String, String> {
        let leader = self.request_target(None)?;
        self.lab.transfer(leader, node);
        let leads = |cluster: &mut Self| (cluster.lab.leader() == Some(node)).then_some(());
        match self.until(self.timeout, leads)? {
            Some(()) => Ok(format!("node {} is the leader\n", node + 1)),
            None => Err(format!("node {} did not become leader in time", node + 1)),
        }
    }

    fn remove(&mut self, node: usize) -> Result<String, String> {
        self.request_target(None)?;
        // The leader rejects this while another membership change is in progress, so retry.
        let gone = |cluster: &mut Self| {
            let leader = cluster.lab.leader()?;
            let votes = cluster.lab.voters(leader).contains(&node);
            if votes {
                cluster.lab.remove(leader, node);
            }
            (!votes).then_some(())
        };
        match self.until(self.timeout, gone)? {
            Some(()) => Ok(format!("node {} was removed\n", node + 1)),
            None => Err(format!("node {} was not removed in time", node + 1)),
        }
    }
}

impl From<NodeStatus> for View {
    fn from(status: NodeStatus) -> Self {
        let faults = [
            (!status.connected).then_some("disconnected"),
            status.hangs.then_some("disk hangs"),
            status.full.then_some("disk full"),
            (!status.durable).then_some("unsynced writes"),
            status.retired.then_some("permanently failed"),
        ];
        Self {
            role: status.part,
            term: status.term,
            index_range: status.window,
            commit: status.commit,
            applied: status.applied,
            durable: Some(status.durable_to),
            snapshot: status.snapshot,
            entries: status.entries,
            files: status.files.into_iter().map(|(file, len)| (file, Some(len))).collect(),
            verdict: status.verdict,
            faults: faults.into_iter().flatten().map(str::to_owned).collect(),
        }
    }
}

type Slot<T> = Arc<Mutex<Option<Result<T, String>>>>;

/// Creates two handles to an empty reply slot: one for the caller and one for the callback.
fn slot<T>() -> (Slot<T>, Slot<T>) {
    let slot = Slot::default();
    (Arc::clone(&slot), slot)
}

fn put<T, E: std::fmt::Display>(slot: &Slot<T>, result: Result<T, E>) {
    let result = result.map_err(|error| error.to_string());
    *slot.lock().unwrap_or_else(PoisonError::into_inner) = Some(result);
}

fn take<T>(slot: &Slot<T>) -> Option<Result<T, String>> {
    slot.lock().unwrap_or_else(PoisonError::into_inner).take()
}
