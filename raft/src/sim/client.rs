//! Simulated clients, each with at most one operation in flight, and their history.
//!
//! A client without a session gives up after a timeout. Its write may still take effect at any
//! later time, so it continues under a new id, like a restarted client. A client with a session
//! instead retries the command with the same serial number. The command must be applied only once,
//! and all replies to it must be equal (rule 13).
//!
//! This module checks that a read sees every entry that was committed before it began (rule 12).
//! The complete [`History`] is the input for a linearizability checker.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use hardlog::{Index, fs::sim::Rng};

use super::{
    Micros,
    cluster::SimCluster,
    lock,
    network::{between, chance},
    register_machine::{self, RegistersByNode},
    watch::{Violation, violation},
};
use crate::{
    call::ProposeError,
    message::NodeId,
    sessions::{Request, SessionReply},
    trace::{EventKind, Text, Tracer},
};

/// The maximum number of retries of a command.
const RETRIES_MAX: u32 = 6;
/// The maximum number of fillers that a client proposes at once.
const FILLERS_MAX: usize = 12;

/// An operation on a register.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op {
    /// A write.
    Write {
        /// The register.
        key: u8,
        /// The new value, which is unique within the run.
        value: u64,
    },
    /// A read.
    Read {
        /// The register.
        key: u8,
        /// The value that was read, if the register had one.
        found: Option<u64>,
    },
}

/// One operation of a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The client's id. One client's operations never overlap.
    pub client: u64,
    /// The time of the call.
    pub called: Micros,
    /// The time of the reply. A write without a reply may or may not have taken effect.
    pub returned: Option<Micros>,
    /// The operation and its result.
    pub op: Op,
}

/// All client operations, in the order in which they completed or were abandoned.
pub type History = Vec<Operation>;

/// A reply: the index of a write, or the node's applied index and the value for a read.
#[derive(Clone, Copy, Debug)]
enum Reply {
    Written(Index),
    Found(Index, Option<u64>),
    Opened(u64),
    /// The session or its cached reply has expired, so the command's outcome is unknown.
    Forgotten,
    Refused(ProposeError),
}

impl Reply {
    fn to_trace_event(self, client: u64, serial: u64) -> EventKind {
        let (ok, result) = match self {
            Self::Written(index) => (true, format!("done at {index}")),
            Self::Found(_, Some(value)) => (true, value.to_string()),
            Self::Found(_, None) => (true, "nothing".to_owned()),
            Self::Opened(session) => (true, format!("session {session}")),
            Self::Forgotten => (false, "the session or its reply has expired".to_owned()),
            Self::Refused(error) => (false, error.to_string()),
        };
        EventKind::Return { client, serial, ok, result: Some(result.into()) }
    }
}

/// The kind of a pending operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Task {
    Open,
    Write { value: u64, padding: usize },
    Read,
}

#[derive(Clone, Copy, Debug)]
struct Waiting {
    number: u64,
    called: Micros,
    /// The time of the latest attempt. `retries` counts the attempts before it.
    sent: Micros,
    retries: u32,
    key: u8,
    task: Task,
    /// The highest index that was committed or acknowledged before the call.
    min_index: Index,
}

struct Client {
    name: u64,
    node: NodeId,
    next_at: Micros,
    waiting: Option<Waiting>,
    session: Option<u64>,
    serial: u64,
}

/// The replies that clients have received.
#[derive(Debug, Default)]
struct ReceivedReplies {
    replies: BTreeMap<u64, (Micros, Reply)>,
    /// The index that was first reported for each written value.
    places: BTreeMap<u64, Index>,
    violation: Option<Violation>,
}

type Answers = Arc<Mutex<ReceivedReplies>>;

/// The client workload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Workload {
    /// The number of concurrent clients.
    pub clients: u64,
    /// The number of registers.
    pub keys: u64,
    /// The minimum and maximum time between two actions of a client.
    pub pause: (Micros, Micros),
    /// The percentage of operations that are reads.
    pub reads: u64,
    /// The maximum padding of a command, in bytes.
    pub padding: u64,
    /// The probability, in thousandths, that an operation is preceded by *fillers*: commands whose
    /// sizes range from empty to the limit, and whose replies are ignored.
    pub fillers: u64,
    /// The time after which a client retries or gives up.
    pub patience: Micros,
    /// Whether commands go through sessions.
    pub sessions: bool,
    /// Retries commands without deduplication. This is deliberately incorrect, to test the checks.
    pub plain_retries: bool,
    /// Reads from any node that considers itself leader, without confirmation. This is deliberately
    /// incorrect, to test the checks.
    pub local_reads: bool,
}

/// All clients.
pub(super) struct Clients {
    workload: Workload,
    clients: Vec<Client>,
    answers: Answers,
    names: u64,
    numbers: u64,
    pub(super) history: History,
    /// Index and value of each write that completed.
    pub(super) acked: BTreeMap<Index, u64>,
    pub(super) reads_done: u64,
    /// The number of retried or duplicated commands.
    pub(super) retries: u64,
}

impl Clients {
    pub(super) fn new(workload: Workload) -> Self {
        let client = |name| Client {
            name,
            node: 1,
            next_at: name * 3000,
            waiting: None,
            session: None,
            serial: 0,
        };
        Self {
            clients: (1..=workload.clients).map(client).collect(),
            names: workload.clients,
            workload,
            answers: Answers::default(),
            numbers: 0,
            history: History::new(),
            acked: BTreeMap::new(),
            reads_done: 0,
            retries: 0,
        }
    }

    /// Returns the time of the next client action.
    pub(super) fn next_at(&self) -> Micros {
        self.clients.iter().map(|client| client.next_at).min().unwrap_or(Micros::MAX)
    }

    /// Lets each client that is due poll for its reply or start an operation.
    pub(super) fn act(&mut self, cluster: &mut SimCluster, node_registers: &RegistersByNode) {
        let now = cluster.now();
        if let Some(violation) = lock(&self.answers).violation.take() {
            cluster.record_check(Err(violation));
        }
        for at in 0..self.clients.len() {
            if self.clients[at].next_at > now {
                continue;
            }
            let (min, max) = self.workload.pause;
            self.clients[at].next_at = now + between(&mut cluster.rng, min, max);
            match self.clients[at].waiting {
                Some(waiting) => self.poll_reply(at, waiting, cluster, node_registers),
                None => self.begin(at, cluster, node_registers),
            }
        }
    }

    /// Abandons all pending operations.
    pub(super) fn finish(&mut self) {
        for at in 0..self.clients.len() {
            if let Some(waiting) = self.clients[at].waiting {
                self.give_up(at, waiting);
            }
        }
    }

    fn begin(&mut self, at: usize, cluster: &mut SimCluster, node_registers: &RegistersByNode) {
        let called = cluster.now();
        self.numbers += 1;
        let number = self.numbers;
        let key = key(&mut cluster.rng, self.workload.keys);
        let reads = cluster.rng.next_u64() % 100 < self.workload.reads;
        let padding = cluster.rng.next_u64() % (self.workload.padding + 1);
        let client = &mut self.clients[at];
        if cluster.process_for_client(client.node).is_none() {
            client.node = other(cluster);
            return;
        }
        if chance(&mut cluster.rng, self.workload.fillers) {
            propose_fillers(cluster, client.node, self.workload.sessions);
        }
        let task = match (reads, self.workload.sessions && client.session.is_none()) {
            (true, _) => Task::Read,
            (false, true) => Task::Open,
            (false, false) => {
                client.serial += 1;
                Task::Write { value: number, padding: usize::try_from(padding).unwrap_or(0) }
            }
        };
        let name = client.name;
        cluster.setting.tracer.note(0, || EventKind::Call {
            client: name,
            serial: number,
            op: op(key, task),
        });
        let acked = self.acked.last_key_value().map_or(0, |(index, _)| *index);
        // Without identity checks, other rules report the loss of a committed entry.
        let committed = cluster.setting.identity_checks.then(|| cluster.checks.committed());
        let min_index = acked.max(committed.unwrap_or(0));
        // Occasionally duplicate the request, as a network or proxy might.
        let is_write = matches!(task, Task::Write { .. });
        let duplicated = self.workload.sessions && is_write && chance(&mut cluster.rng, 50);
        let retries = u32::from(duplicated);
        let waiting = Waiting { number, called, sent: called, retries, key, task, min_index };
        client.waiting = Some(waiting);
        for _ in 0..=retries {
            self.send(at, waiting, cluster, node_registers);
        }
        self.retries += u64::from(duplicated);
    }

    fn send(
        &self,
        at: usize,
        waiting: Waiting,
        cluster: &mut SimCluster,
        node_registers: &RegistersByNode,
    ) {
        let (node, key) = (self.clients[at].node, waiting.key);
        let (tracer, client) = (cluster.setting.tracer.clone(), self.clients[at].name);
        let answer = reply_callback(&self.answers, cluster.clock(), tracer, client, waiting);
        let command = self.command(at, waiting);
        let Some(process) = cluster.process_for_client(node) else { return };
        if let Some(command) = command {
            let sessions = self.workload.sessions;
            process.propose(&command, move |result| {
                answer(match result {
                    Ok(reply) if sessions => decode_session_reply(&reply),
                    Ok(reply) => Reply::Written(index_in(&reply)),
                    Err(error) => Reply::Refused(error),
                });
            });
        } else {
            let Some(registers) = lock(node_registers).get(&node).cloned() else { return };
            let status_cell = process.status_cell();
            let find = move || {
                Reply::Found(status_cell.applied(), lock(&registers).values.get(&key).copied())
            };
            if self.workload.local_reads && process.is_leader() {
                return answer(find());
            }
            process.read(move |result| {
                answer(match result {
                    Ok(()) => find(),
                    Err(error) => Reply::Refused(error),
                });
            });
        }
        cluster.round_soon(node);
    }

    /// Returns the command to propose, or `None` for a read.
    fn command(&self, at: usize, waiting: Waiting) -> Option<Bytes> {
        let Client { session, serial, .. } = self.clients[at];
        let data = match waiting.task {
            Task::Read => return None,
            Task::Open => return Some(Request::Open.encode()),
            Task::Write { value, padding } => register_machine::encode(waiting.key, value, padding),
        };
        let Some(client) = session.filter(|_| self.workload.sessions) else { return Some(data) };
        let request = match self.workload.plain_retries {
            true => Request::Plain(data),
            false => Request::Command { client, serial, answered_below: serial, data },
        };
        Some(request.encode())
    }

    fn poll_reply(
        &mut self,
        at: usize,
        waiting: Waiting,
        cluster: &mut SimCluster,
        node_registers: &RegistersByNode,
    ) {
        let reply = lock(&self.answers).replies.remove(&waiting.number);
        let Some((returned, reply)) = reply else {
            if cluster.now() - waiting.sent > self.workload.patience {
                self.clients[at].node = other(cluster);
                self.retry(at, waiting, cluster, node_registers);
            }
            return;
        };
        let Waiting { called, key, .. } = waiting;
        match reply {
            Reply::Opened(client) => {
                self.clients[at].session = Some(client);
                self.clients[at].waiting = None;
            }
            Reply::Written(index) => {
                self.clients[at].waiting = None;
                let Task::Write { value, .. } = waiting.task else { return };
                self.acked.insert(index, value);
                self.record(at, called, Some(returned), Op::Write { key, value });
            }
            Reply::Found(last, found) => {
                self.clients[at].waiting = None;
                self.reads_done += 1;
                self.record(at, called, Some(returned), Op::Read { key, found });
                if last < waiting.min_index && !self.workload.local_reads {
                    let what = format!(
                        "stale read at time {called}: it saw index {last}, but {} was committed",
                        waiting.min_index
                    );
                    cluster.record_check(violation(12, what));
                }
            }
            Reply::Forgotten => self.give_up(at, waiting),
            Reply::Refused(ProposeError::NotLeader { leader }) => {
                let random = other(cluster);
                let known = leader.filter(|_| !cluster.rng.next_u64().is_multiple_of(4));
                self.clients[at].node = known.unwrap_or(random);
                self.refused(at, waiting);
            }
            Reply::Refused(ProposeError::Unknown | ProposeError::Stopped) => {
                self.clients[at].node = other(cluster);
                self.retry(at, waiting, cluster, node_registers);
            }
            Reply::Refused(ProposeError::Busy | ProposeError::TooLarge) => {
                self.refused(at, waiting);
            }
        }
    }

    /// Handles a rejection. This attempt had no effect, but an earlier one still may.
    fn refused(&mut self, at: usize, waiting: Waiting) {
        self.clients[at].waiting = None;
        if waiting.retries > 0 {
            // Mark the operation as timed out, so that the next poll retries it.
            self.clients[at].waiting = Some(Waiting { sent: 0, ..waiting });
        }
    }

    /// Retries a session write, up to the retry limit. Abandons any other operation.
    fn retry(
        &mut self,
        at: usize,
        waiting: Waiting,
        cluster: &mut SimCluster,
        node_registers: &RegistersByNode,
    ) {
        let can_retry = self.workload.sessions && matches!(waiting.task, Task::Write { .. });
        if !can_retry || waiting.retries >= RETRIES_MAX {
            return self.give_up(at, waiting);
        }
        self.retries += 1;
        let waiting = Waiting { sent: cluster.now(), retries: waiting.retries + 1, ..waiting };
        self.clients[at].waiting = Some(waiting);
        self.send(at, waiting, cluster, node_registers);
    }

    fn give_up(&mut self, at: usize, waiting: Waiting) {
        self.clients[at].waiting = None;
        if let Waiting { called, key, task: Task::Write { value, .. }, .. } = waiting {
            // The next command uses a new session, so this one is never referred to again.
            self.clients[at].session = None;
            self.record(at, called, None, Op::Write { key, value });
        }
        self.names += 1;
        self.clients[at].name = self.names;
    }

    fn record(&mut self, at: usize, called: Micros, returned: Option<Micros>, op: Op) {
        let client = self.clients[at].name;
        self.history.push(Operation { client, called, returned, op });
    }
}

/// Proposes a burst of tiny commands, or one of the largest size.
fn propose_fillers(cluster: &mut SimCluster, node: NodeId, sessions: bool) {
    let wrap = |data| if sessions { Request::Plain(data).encode() } else { data };
    let limit = usize::try_from(cluster.setting.config.command_bytes_max).unwrap_or(0);
    let largest = limit - wrap(Bytes::new()).len();
    let len = [0, 0, 1, largest][cluster.rng.below(4)];
    let count = if len == largest { 1 } else { 1 + cluster.rng.below(FILLERS_MAX) };
    let command = wrap(register_machine::filler(len));
    let Some(process) = cluster.process_for_client(node) else { return };
    for _ in 0..count {
        process.propose(&command, |_| {});
    }
}

/// Describes an operation for the trace.
fn op(key: u8, task: Task) -> Text {
    match task {
        Task::Open => "open a session".into(),
        Task::Write { value, .. } => format!("set {key} {value}").into(),
        Task::Read => format!("get {key}").into(),
    }
}

fn key(rng: &mut Rng, keys: u64) -> u8 {
    u8::try_from(rng.next_u64() % keys.max(1)).unwrap_or(u8::MAX)
}

fn other(cluster: &mut SimCluster) -> NodeId {
    let ids = cluster.ids();
    ids[cluster.rng.below(ids.len())]
}

/// Returns a callback that records a reply and its time, and checks that all replies to a write
/// report the same index.
fn reply_callback(
    answers: &Answers,
    clock: Arc<AtomicU64>,
    tracer: Tracer,
    client: u64,
    waiting: Waiting,
) -> impl FnOnce(Reply) + Send + 'static + use<> {
    let answers = Arc::clone(answers);
    move |reply| {
        let now = clock.load(Ordering::Relaxed);
        let mut received = lock(&answers);
        if let (Reply::Written(index), Task::Write { value, .. }) = (reply, waiting.task) {
            let first = *received.places.entry(value).or_insert(index);
            if first != index {
                let what = format!("write {value} was acknowledged at {first} and {index}");
                received.violation = violation::<()>(13, what).err();
            }
        }
        // Keep the first reply that is not an error.
        let known = received.replies.get(&waiting.number);
        if known.is_none_or(|(_, known)| matches!(known, Reply::Refused(_))) {
            tracer.note(0, || reply.to_trace_event(client, waiting.number));
            received.replies.insert(waiting.number, (now, reply));
        }
    }
}

/// Decodes a reply from the session layer.
fn decode_session_reply(reply: &Bytes) -> Reply {
    match SessionReply::decode(reply) {
        Ok(SessionReply::Reply(reply)) => Reply::Written(index_in(&reply)),
        Ok(SessionReply::Opened { client }) => Reply::Opened(client),
        _ => Reply::Forgotten,
    }
}

fn index_in(reply: &[u8]) -> Index {
    reply.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes))
}
