//! An in-process cluster whose state machines the test can inspect.

use std::{
    collections::BTreeMap,
    io::{Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    path::PathBuf,
    sync::{
        Arc, Mutex,
        mpsc::{Receiver, channel},
    },
    time::Duration,
};

use bytes::Bytes;
use hardlog::{Index, Options};
use hardlog_effort::holds_within;
use tempfile::TempDir;

use super::{membership::transfer, retries::Replies};
use crate::{
    Command, Config, Error, FrozenSnapshot, Handle, Node, NodeConfig, NodeId, ProposeError,
    RoleName, StateMachine, Status,
    membership::{Change, Member},
    state_machine::APPLY_BATCH_COMMANDS,
    trace::Tracer,
    transport::tests::ports::reserve_port,
    types::{RepairConfig, Safeguards},
};

/// The size of a segment. It is small, because recovery scans the unused space too.
pub(super) const SEGMENT: u64 = 256 << 10;
pub(super) const WAIT: Duration = Duration::from_secs(30);

/// Records all commands, and replies with the index and the command.
#[derive(Clone, Default)]
pub(super) struct Journal(pub(super) Arc<Mutex<Vec<String>>>);

impl StateMachine for Journal {
    fn apply(&mut self, commands: &[Command]) -> Vec<Bytes> {
        // The batch limit bounds the memory used by replies.
        assert!(commands.len() <= APPLY_BATCH_COMMANDS, "{} commands at once", commands.len());
        let mut journal = self.0.lock().unwrap();
        let apply = |command: &Command| {
            let text = String::from_utf8(command.data.to_vec()).unwrap();
            assert!(text != "panic", "the test told the state machine to panic");
            journal.push(text.clone());
            Bytes::from(format!("{:09} {text}", command.index))
        };
        commands.iter().map(apply).collect()
    }

    fn snapshot(&self) -> Box<dyn FrozenSnapshot> {
        Box::new(Frozen(self.0.lock().unwrap().join("\n")))
    }

    fn restore(&mut self, from: &mut dyn Read) -> std::io::Result<()> {
        let mut text = String::new();
        from.read_to_string(&mut text)?;
        *self.0.lock().unwrap() = text.lines().map(str::to_owned).collect();
        Ok(())
    }
}

struct Frozen(String);

impl FrozenSnapshot for Frozen {
    fn write_to(&self, to: &mut dyn Write) -> std::io::Result<()> {
        to.write_all(self.0.as_bytes())
    }
}

/// The nodes of one test and their shared settings.
pub(super) struct Cluster {
    pub(super) peers: BTreeMap<NodeId, SocketAddr>,
    nodes: BTreeMap<NodeId, (Node, Journal)>,
    pub(super) config: Config,
    pub(super) snapshot_every_bytes: u64,
    /// Shared by all nodes.
    pub(super) tracer: Tracer,
    pub(super) repair: RepairConfig,
    /// The compression and keys of each node's log. Nodes that are not listed have plain logs.
    pub(super) logs: BTreeMap<NodeId, Options>,
    /// The safeguards that each node declares, and those that it drops.
    pub(super) safeguards: BTreeMap<NodeId, (u32, Safeguards)>,
    /// The segment size of the nodes that are started from now on.
    pub(super) segment_size: u64,
    pub(super) replies: Replies,
    /// Nodes that were started with `joining` set.
    pub(super) joined: Vec<NodeId>,
    /// Keeps the ports of stopped nodes from being given to other tests.
    reserved_ports: Vec<TcpStream>,
    /// Comes after the nodes, so that it is deleted once they create no more files.
    dir: TempDir,
}

impl Cluster {
    pub(super) fn start(size: u64) -> Self {
        Self::with(size, Config::production(), 1 << 30)
    }

    pub(super) fn with(size: u64, config: Config, snapshot_every_bytes: u64) -> Self {
        let logs: Vec<_> = (0..size).map(|_| Options::new()).collect();
        Self::with_logs(&logs, config, snapshot_every_bytes)
    }

    /// Starts one node for each of `logs`.
    pub(super) fn with_logs(logs: &[Options], config: Config, snapshot_every_bytes: u64) -> Self {
        let logs: BTreeMap<NodeId, _> = (1..).zip(logs.iter().cloned()).collect();
        let listeners: BTreeMap<_, _> =
            logs.keys().map(|id| (*id, TcpListener::bind("127.0.0.1:0").unwrap())).collect();
        let address = |l: &TcpListener| l.local_addr().unwrap();
        let peers = listeners.iter().map(|(id, l)| (*id, address(l))).collect();
        let mut cluster = Self {
            dir: temp_dir(),
            peers,
            nodes: BTreeMap::new(),
            config,
            snapshot_every_bytes,
            tracer: Tracer::off(),
            repair: RepairConfig::off(),
            logs,
            safeguards: BTreeMap::new(),
            segment_size: SEGMENT,
            replies: Replies::default(),
            joined: Vec::new(),
            reserved_ports: Vec::new(),
        };
        for (id, listener) in listeners {
            cluster.restart_on(id, Some(listener)).unwrap();
        }
        cluster
    }

    pub(super) fn dir(&self, id: NodeId) -> PathBuf {
        self.dir.path().join(id.to_string())
    }

    pub(super) fn config(&self, id: NodeId) -> NodeConfig {
        let raft = self.config.clone().within_batch(self.segment_size / 2);
        NodeConfig {
            id,
            cluster: 7,
            peers: self.peers.clone(),
            dir: self.dir(id),
            raft: Config { joining: self.joined.contains(&id), ..raft },
            log: self.logs.get(&id).cloned().unwrap_or_default().segment_size(self.segment_size),
            snapshot_every_bytes: self.snapshot_every_bytes,
            keep_behind: 0,
            listener: None,
            security: None,
            tracer: self.tracer.clone(),
        }
    }

    /// Starts a node that waits to be added.
    pub(super) fn join(&mut self, id: NodeId, listener: TcpListener) {
        self.joined.push(id);
        self.peers.insert(id, listener.local_addr().unwrap());
        self.restart_on(id, Some(listener)).unwrap();
    }

    /// Starts a new node at a new address, and has the leader add it as a voter.
    pub(super) fn add_voter(&mut self, id: NodeId) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let member = Member::at(listener.local_addr().unwrap());
        self.join(id, listener);
        let add = Change::AddLearner { id, member, promote: true };
        self.change(&add);
        until("the node is a voter", || self.handle(id).cluster().membership.is_voter(id));
    }

    /// Transfers leadership until node `id` leads.
    pub(super) fn lead(&self, id: NodeId) {
        until("the node leads", || match self.leader() {
            leader if leader == id => true,
            leader => transfer(&self.handle(leader), id).is_ok() && self.leader() == id,
        });
    }

    pub(super) fn restart(&mut self, id: NodeId) {
        self.restart_on(id, None).unwrap();
    }

    pub(super) fn try_restart(&mut self, id: NodeId) -> Result<(), Error> {
        self.restart_on(id, None)
    }

    /// Starts a node at an address that its peers do not know.
    pub(super) fn move_to(&mut self, id: NodeId, listener: TcpListener) {
        self.restart_on(id, Some(listener)).unwrap();
    }

    fn restart_on(&mut self, id: NodeId, listener: Option<TcpListener>) -> Result<(), Error> {
        self.reserved_ports.extend(listener.as_ref().and_then(reserve_port));
        let machine = Journal::default();
        // A test that deletes a directory plays an operator who creates the node again.
        let config = NodeConfig { listener, ..self.config(id) }.first_start(!self.dir(id).exists());
        let recorded = self.replies.record(machine.clone());
        let (own, dropped) = self.safeguards.get(&id).copied().unwrap_or_default();
        let node = Node::builder(config).repair(self.repair);
        let node = node.safeguards(own).drop_safeguards(dropped).start(recorded)?;
        self.nodes.insert(id, (node, machine));
        Ok(())
    }

    /// Stops a node without a final sync, like killing its process.
    pub(super) fn kill(&mut self, id: NodeId) {
        self.nodes.remove(&id);
    }

    pub(super) fn shutdown(&mut self, id: NodeId) {
        self.nodes.remove(&id).unwrap().0.shutdown().unwrap();
    }

    pub(super) fn node(&self, id: NodeId) -> &Node {
        &self.nodes[&id].0
    }

    pub(super) fn handle(&self, id: NodeId) -> Handle {
        self.node(id).handle()
    }

    pub(super) fn status(&self, id: NodeId) -> Status {
        self.handle(id).status()
    }

    pub(super) fn statuses(&self) -> impl Iterator<Item = Status> {
        self.nodes.keys().map(|id| self.status(*id))
    }

    pub(super) fn commands(&self, id: NodeId) -> Vec<String> {
        self.nodes[&id].1.0.lock().unwrap().clone()
    }

    /// The leader of the newest term.
    pub(super) fn leader(&self) -> NodeId {
        let mut found = None;
        until("there is a leader", || {
            let leads = self.statuses().filter(|status| status.role == RoleName::Leader);
            found = leads.max_by_key(|status| status.term).map(|status| status.id);
            found.is_some()
        });
        found.unwrap()
    }

    /// Has all running nodes trim the entries up to `index`, if they have not done so yet.
    pub(super) fn trim_through(&self, index: Index) {
        self.agree();
        until("all nodes have trimmed their logs", || {
            // A node skips the snapshots that fall due while it is still writing one.
            let behind: Vec<_> = self.statuses().filter(|status| status.first <= index).collect();
            behind.iter().for_each(|status| self.handle(status.id).take_snapshot());
            behind.is_empty()
        });
    }

    /// Waits until all running nodes have applied all entries, and compares their states.
    pub(super) fn agree(&self) {
        until("all nodes have applied the same entries", || {
            let last = self.statuses().map(|status| status.last).max().unwrap();
            self.statuses().all(|s| s.applied == last && s.commit == last)
        });
        let journals: Vec<_> = self.nodes.keys().map(|id| self.commands(*id)).collect();
        assert!(journals.windows(2).all(|pair| pair[0] == pair[1]), "{journals:?}");
    }
}

/// A directory for running nodes. A slow sync would make their leader step down.
pub(super) fn temp_dir() -> TempDir {
    #[cfg(unix)]
    raise_descriptor_limit();
    tempfile::tempdir_in(hardlog_effort::low_latency_temp_dir()).unwrap()
}

/// The clusters of concurrent tests need more than the 256 descriptors of a shell on macOS.
#[cfg(unix)]
fn raise_descriptor_limit() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

    const WANTED: u64 = 4096;
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current.is_some_and(|current| current < WANTED) {
        let current = Some(maximum.map_or(WANTED, |maximum| maximum.min(WANTED)));
        setrlimit(Resource::Nofile, Rlimit { current, maximum }).unwrap();
    }
}

pub(super) fn until(what: &str, holds: impl FnMut() -> bool) {
    assert!(holds_within(WAIT, holds), "{what}: not within {WAIT:?}");
}

pub(super) fn propose_later(
    handle: &Handle,
    command: &str,
) -> Receiver<Result<String, ProposeError>> {
    let (sender, receiver) = channel();
    let text = |bytes: Bytes| String::from_utf8(bytes.to_vec()).unwrap();
    handle.propose(Bytes::copy_from_slice(command.as_bytes()), move |result| {
        let _gone = sender.send(result.map(text));
    });
    receiver
}

pub(super) fn propose(handle: &Handle, command: &str) -> Result<String, ProposeError> {
    propose_later(handle, command).recv_timeout(WAIT).expect("every call is answered")
}

pub(super) fn read_later(handle: &Handle) -> Receiver<Result<(), ProposeError>> {
    let (sender, receiver) = channel();
    handle.read(move |result| {
        let _gone = sender.send(result);
    });
    receiver
}

pub(super) fn read(handle: &Handle) -> Result<(), ProposeError> {
    read_later(handle).recv_timeout(WAIT).expect("every call is answered")
}
