//! The `ServerClient` test of raft-consensus: five servers on TCP that double random numbers. In
//! the original, one server calls another directly. Here each number goes through the log, and all
//! five servers must compute the same results and then shut down cleanly.

use std::{
    collections::BTreeMap,
    io::{self, Read, Write},
    net::TcpListener,
    sync::{
        Arc, Mutex, PoisonError,
        mpsc::{RecvTimeoutError, channel},
    },
    time::Duration,
};

use bytes::Bytes;
use hardlog::{Options, fs::sim::Rng};
use hardlog_effort::{holds_within, poll};
use hardlog_raft::{
    Command, Config, FrozenSnapshot, Handle, Node, NodeConfig, NodeId, ProposeError, StateMachine,
    trace::Tracer,
};

/// The time limit for a response.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Bytes of a segment.
const SEGMENT: u64 = 1 << 20;

type Answers = Arc<Mutex<Vec<u64>>>;

/// A state machine that doubles each number and records the results.
struct Doubler(Answers);

impl StateMachine for Doubler {
    fn apply(&mut self, commands: &[Command]) -> Vec<Bytes> {
        let mut results = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let double = |command: &Command| {
            let number = command.data.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
            results.push(number.wrapping_mul(2));
            Bytes::copy_from_slice(&number.wrapping_mul(2).to_le_bytes())
        };
        commands.iter().map(double).collect()
    }

    fn snapshot(&self) -> Box<dyn FrozenSnapshot> {
        Box::new(Nothing)
    }

    fn restore(&mut self, _: &mut dyn Read) -> io::Result<()> {
        Err(io::Error::other("no snapshot is ever due"))
    }
}

struct Nothing;

impl FrozenSnapshot for Nothing {
    fn write_to(&self, _: &mut dyn Write) -> io::Result<()> {
        Err(io::Error::other("no snapshot is ever due"))
    }
}

fn config(id: NodeId, dir: &std::path::Path, listeners: &[TcpListener]) -> NodeConfig {
    let address = |listener: &TcpListener| {
        listener.local_addr().expect("the listener should have an address")
    };
    let own = usize::try_from(id - 1).expect("the node id should fit in usize");
    NodeConfig {
        id,
        cluster: 7,
        peers: (1..).zip(listeners.iter().map(address)).collect(),
        dir: dir.join(id.to_string()),
        raft: Config::classic().within_batch(SEGMENT / 2),
        log: Options::new().create_if_missing(true).segment_size(SEGMENT),
        snapshot_every_bytes: 1 << 40,
        keep_behind: 0,
        listener: Some(listeners[own].try_clone().expect("a listener can be shared")),
        security: None,
        tracer: Tracer::off(),
    }
}

/// Proposes `number` to one server and returns its response.
fn call(server: &Handle, number: u64) -> Result<u64, ProposeError> {
    let (answer, answered) = channel();
    let number = Bytes::copy_from_slice(&number.to_le_bytes());
    server.propose(number, move |result| drop(answer.send(result)));
    let bytes = match answered.recv_timeout(TIMEOUT) {
        Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => panic!("no answer"),
        Ok(answer) => answer?,
    };
    Ok(u64::from_le_bytes(*bytes.first_chunk().expect("the reply should have eight bytes")))
}

/// Tries each server until the leader responds.
fn ask(servers: &[Handle], number: u64) -> u64 {
    let answer = |server: &Handle| match call(server, number) {
        Ok(answer) => Some(answer),
        Err(ProposeError::NotLeader { .. }) => None,
        Err(other) => panic!("{other}"),
    };
    poll(TIMEOUT, || servers.iter().find_map(answer)).expect("no leader was elected")
}

#[test]
fn test_server_client() {
    let dir = tempfile::tempdir_in(hardlog_effort::low_latency_temp_dir())
        .expect("a temporary directory should be created");
    let bind = |_| TcpListener::bind("127.0.0.1:0").expect("a loopback port should be free");
    let listeners: Vec<TcpListener> = (0..5).map(bind).collect();
    let results: BTreeMap<NodeId, Answers> = (1..=5).map(|id| (id, Answers::default())).collect();
    let start = |(id, results): (&NodeId, &Answers)| {
        let config = config(*id, dir.path(), &listeners);
        Node::start(config, Doubler(Arc::clone(results))).expect("a server starts")
    };
    let nodes: Vec<Node> = results.iter().map(start).collect();
    let handles: Vec<Handle> = nodes.iter().map(Node::handle).collect();
    let mut rng = Rng::new(1);
    let mut expected = Vec::new();
    for _ in 0..30 {
        let number = rng.next_u64() >> 1;
        assert_eq!(ask(&handles, number), number * 2);
        expected.push(number * 2);
    }
    for (id, results) in &results {
        let agrees = || *results.lock().unwrap_or_else(PoisonError::into_inner) == expected;
        assert!(holds_within(TIMEOUT, agrees), "server {id} has different results");
    }
    for node in nodes {
        node.shutdown().expect("the node should shut down cleanly");
    }
}
