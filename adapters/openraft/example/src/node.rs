//! One node: opens the log, starts Raft, and serves each connection in a task.

use std::{
    collections::BTreeMap,
    error::Error,
    net::SocketAddr,
    path::Path,
    sync::{Arc, PoisonError, RwLock},
};

use hardlog::{Entry, Log, LogReader, OnDamage, Options, SnapshotStore, types::FaultyEntry};
use hardlog_openraft::{
    MessagePack, open_log,
    v0_10::{self, LogStore, StateMachine, receive_verified},
};
use openraft::{BasicNode, Config, ReadPolicy, Snapshot, SnapshotPolicy, raft::StreamAppendError};
use serde_json::{Value, to_value as json};
use tokio::{
    io::BufStream,
    net::{TcpSocket, TcpStream},
    task::spawn_blocking,
};

use crate::{
    network::{Network, Request, ask, receive, send},
    store::{C, Store},
};

type Raft = v0_10::Node<C, StateMachine<C, Store, MessagePack>>;

#[derive(Clone)]
struct Node {
    raft: Raft,
    store: Arc<RwLock<Store>>,
    snapshots: SnapshotStore,
    log: LogReader,
}

/// Creates the log of a new node. Run it once: a node that recreated a missing log could vote
/// twice.
pub(crate) fn init(dir: &Path) -> hardlog::Result<()> {
    Log::create(dir, Options::new())?.close()
}

#[expect(clippy::print_stderr, reason = "a program")]
pub(crate) async fn run(id: u64, dir: &str, addrs: &[SocketAddr]) -> Result<(), Box<dyn Error>> {
    let options = Options::new().on_damage(OnDamage::Faulty);
    let (log, report) = open_log(dir, options)?;
    eprintln!("node {id}: {report}");
    let reader = log.reader();
    let log = LogStore::open(log)?;
    repair(&log, id, addrs).await?;
    let machine = StateMachine::open(&log, Store::default())?;
    let (store, snapshots) = (machine.app(), machine.snapshots());
    let config = Config {
        heartbeat_interval: 100,
        election_timeout_min: 400,
        election_timeout_max: 800,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(200),
        max_in_snapshot_log_to_keep: 50,
        ..Config::default()
    };
    let raft = Raft::start(id, Arc::new(config.validate()?), Network, log, machine).await?;

    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind(*addrs.get(usize::try_from(id)?.wrapping_sub(1)).ok_or("no such node")?)?;
    let listener = socket.listen(64)?;
    // Fails harmlessly if this node is already initialized. Calling it on every node is safe only
    // because all pass the same members; a node that joins an existing cluster must not call it.
    let members = (1..).zip(addrs.iter().map(BasicNode::new));
    let _ = raft.initialize(members.collect::<BTreeMap<_, _>>()).await;
    let node = Node { raft, store, snapshots, log: reader };
    loop {
        let (connection, _) = listener.accept().await?;
        tokio::spawn(node.clone().serve(BufStream::new(connection)));
    }
}

/// Repairs faulty entries with copies from peers, because openraft would stop on reading them.
async fn repair(
    log: &LogStore<C, MessagePack>,
    id: u64,
    addrs: &[SocketAddr],
) -> Result<(), Box<dyn Error>> {
    let others = (1..).zip(addrs).filter(|(other, _)| *other != id);
    let others: Vec<SocketAddr> = others.map(|(_, addr)| *addr).collect();
    while let faults @ [_, ..] = &*log.faulty_entries() {
        let entries: Vec<Entry> = ask(&others, Request::Entries(faults.to_vec())).await?;
        log.refill(&entries)?;
    }
    Ok(())
}

impl Node {
    /// Serves one connection until it closes or sends an invalid request.
    async fn serve(self, mut connection: BufStream<TcpStream>) {
        while let Ok(request) = receive(&mut connection).await {
            let answer = self.answer(request).await.map_err(|e| e.to_string());
            if send(&mut connection, &answer).await.is_err() {
                return;
            }
        }
    }

    async fn answer(&self, request: Request) -> Result<Value, Box<dyn Error + Send + Sync>> {
        Ok(match request {
            Request::Append(request) => {
                let result = self.raft.append_entries(request).await?;
                json(result.map_err(StreamAppendError::from))?
            }
            Request::Vote(request) => json(&self.raft.vote(request).await?)?,
            Request::Snapshot(vote, meta, digest, bytes) => {
                let (files, received) = (self.snapshots.clone(), meta.clone());
                let file = spawn_blocking(move || {
                    receive_verified::<C, MessagePack>(&files, &received, digest, &mut &bytes[..])
                })
                .await??;
                let snapshot = Snapshot { meta, snapshot: file };
                json(&self.raft.install_full_snapshot(vote, snapshot).await?)?
            }
            Request::Entries(faults) => {
                let intact = |fault: &FaultyEntry| {
                    self.log.at(fault.id.index).ok().filter(|e| fault.matches(e))
                };
                let entries: Vec<_> = faults.iter().filter_map(intact).collect();
                if entries.is_empty() {
                    // An error makes the caller try the next peer.
                    return Err("this node has none of the requested entries".into());
                }
                json(entries)?
            }
            Request::Set(set) => {
                self.raft.check(&set).await?;
                self.raft.client_write(set).await?;
                Value::Null
            }
            Request::Get(key) => {
                self.raft.ensure_linearizable(ReadPolicy::ReadIndex).await?;
                let store = self.store.read().unwrap_or_else(PoisonError::into_inner);
                json(store.0.get(&key))?
            }
        })
    }
}
