use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::future::Future;
use std::io::{self, Cursor, Read, Write};
use std::path::Path;
use std::sync::{Arc, PoisonError, RwLock};

use hardlog_openraft::hardlog::{Log, Options};
use hardlog_openraft::v0_9::message_pack::{LogStore, Node, StateMachine};
use hardlog_openraft::{App, BoxError, open_log};
use openraft::error::{
    Infallible, InitializeError, InstallSnapshotError, RPCError, RaftError, RemoteError,
    Unreachable,
};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use openraft::{BasicNode, Config, Entry, EntryPayload, RaftNetwork, RaftNetworkFactory};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

// D is the command type, and R the response type.
openraft::declare_raft_types!(Types: D = String, R = usize);

/// The replicated state. A command adds a name, and the response is the number of names.
#[derive(Clone, Default)]
struct Names(BTreeSet<String>);

impl App<Entry<Types>, usize> for Names {
    fn apply(&mut self, entry: &Entry<Types>) -> usize {
        if let EntryPayload::Normal(name) = &entry.payload {
            self.0.insert(name.clone());
        }
        self.0.len()
    }

    fn write_to(&self, out: &mut dyn Write) -> io::Result<()> {
        Ok(serde_json::to_writer(out, &self.0)?)
    }

    fn read_from(input: &mut dyn Read) -> io::Result<Self> {
        Ok(Self(serde_json::from_reader(input)?))
    }
}

#[derive(Clone)]
struct Server {
    node: Node<Types>,
    state: Arc<RwLock<Names>>,
}

/// Run once for a new member. A node that recreated a missing log could vote twice.
fn init(dir: &Path) -> Result<(), BoxError> {
    Ok(Log::create(dir, Options::new())?.close()?)
}

/// In milliseconds. An append must be sent and synced within `heartbeat_interval`.
fn config() -> Config {
    Config {
        heartbeat_interval: 250,
        election_timeout_min: 1000,
        election_timeout_max: 2000,
        install_snapshot_timeout: 10_000,
        ..Config::default()
    }
}

/// Run at every start.
async fn start(
    id: u64,
    dir: &Path,
    config: Config,
    transport: impl Transport,
) -> Result<Server, BoxError> {
    let (log, report) = open_log(dir, Options::new())?;
    eprintln!("{report}");
    let log = LogStore::open(log)?;
    let machine = StateMachine::open(&log, Names::default())?; // restores the latest snapshot
    let state = machine.app();
    let config = Arc::new(config.validate()?);
    let node = Node::start(id, config, Network(transport), log, machine).await?;
    Ok(Server { node, state })
}

/// Run on one of the first members. Does nothing if that node already belongs to a cluster.
async fn form_cluster(server: &Server, members: BTreeMap<u64, BasicNode>) -> Result<(), BoxError> {
    match server.node.initialize(members).await {
        Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Your RPC layer: delivers a request to `handle` on the node at `addr`, and returns the result.
trait Transport: Clone + Send + Sync + 'static {
    fn call(&self, addr: &str, request: &[u8]) -> impl Future<Output = io::Result<Vec<u8>>> + Send;
}

#[derive(Serialize, Deserialize)]
enum Request {
    // From other nodes:
    Append(AppendEntriesRequest<Types>),
    Vote(VoteRequest<u64>),
    Snapshot(InstallSnapshotRequest<Types>),
    // From clients:
    Write(String),
    Read,
}

async fn handle(server: &Server, request: &[u8]) -> Result<Vec<u8>, BoxError> {
    let node = &server.node;
    Ok(match serde_json::from_slice(request)? {
        Request::Append(request) => serde_json::to_vec(&node.append_entries(request).await)?,
        // Node::vote applies the recovery rule; Raft::vote would bypass it.
        Request::Vote(request) => serde_json::to_vec(&node.vote(request).await)?,
        Request::Snapshot(chunk) => serde_json::to_vec(&node.install_snapshot(chunk).await)?,
        Request::Write(name) => serde_json::to_vec(&write(server, name).await)?,
        Request::Read => serde_json::to_vec(&read(server).await)?,
    })
}

/// Why a client's request failed, and the leader to ask instead if one is known.
#[derive(Serialize, Deserialize)]
struct Refusal {
    reason: String,
    leader: Option<BasicNode>,
}

async fn write(server: &Server, name: String) -> Result<usize, Refusal> {
    // A command that the log cannot store would stop the node.
    server
        .node
        .check(&name)
        .await
        .map_err(|error| Refusal { reason: error.to_string(), leader: None })?;
    let response = server.node.client_write(name).await.map_err(|error| Refusal {
        reason: error.to_string(),
        leader: error.forward_to_leader().and_then(|to| to.leader_node.clone()),
    })?;
    Ok(response.data)
}

async fn read(server: &Server) -> Result<BTreeSet<String>, Refusal> {
    server.node.ensure_linearizable().await.map_err(|error| Refusal {
        reason: error.to_string(),
        leader: error.forward_to_leader().and_then(|to| to.leader_node.clone()),
    })?;
    Ok(server.state.read().unwrap_or_else(PoisonError::into_inner).0.clone())
}

/// The client: sends a `Write` or a `Read` to any node, and then to the leader that it names.
async fn ask<R: DeserializeOwned>(
    transport: &impl Transport,
    addr: &str,
    request: &Request,
) -> Result<R, BoxError> {
    let mut reply: Result<R, Refusal> = send(transport, addr, request).await?;
    if let Err(Refusal { leader: Some(leader), .. }) = reply {
        reply = send(transport, &leader.addr, request).await?;
    }
    reply.map_err(|refusal| refusal.reason.into())
}

async fn send<R: DeserializeOwned>(
    transport: &impl Transport,
    addr: &str,
    request: &Request,
) -> io::Result<R> {
    let response = transport.call(addr, &serde_json::to_vec(request)?).await?;
    Ok(serde_json::from_slice(&response)?)
}

struct Network<T>(T);

impl<T: Transport> RaftNetworkFactory<Types> for Network<T> {
    type Network = Peer<T>;

    async fn new_client(&mut self, id: u64, node: &BasicNode) -> Peer<T> {
        Peer { transport: self.0.clone(), id, addr: node.addr.clone() }
    }
}

struct Peer<T> {
    transport: T,
    id: u64,
    addr: String,
}

type RpcResult<R, E = Infallible> = Result<R, RPCError<u64, BasicNode, RaftError<u64, E>>>;

impl<T: Transport> Peer<T> {
    /// `Unreachable` makes openraft pause before it retries. The peer's own error must arrive as a
    /// `RemoteError`, because that is how a peer asks to restart a snapshot transfer.
    async fn call<R, E>(&self, request: Request) -> RpcResult<R, E>
    where
        R: DeserializeOwned,
        E: DeserializeOwned + Serialize + Error,
    {
        let reply = send(&self.transport, &self.addr, &request).await;
        let reply: Result<R, RaftError<u64, E>> =
            reply.map_err(|error| Unreachable::new(&error))?;
        reply.map_err(|error| RPCError::RemoteError(RemoteError::new(self.id, error)))
    }
}

impl<T: Transport> RaftNetwork<Types> for Peer<T> {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> RpcResult<AppendEntriesResponse<u64>> {
        self.call(Request::Append(request)).await
    }

    async fn vote(
        &mut self,
        request: VoteRequest<u64>,
        _: RPCOption,
    ) -> RpcResult<VoteResponse<u64>> {
        self.call(Request::Vote(request)).await
    }

    async fn install_snapshot(
        &mut self,
        chunk: InstallSnapshotRequest<Types>,
        _: RPCOption,
    ) -> RpcResult<InstallSnapshotResponse<u64>, InstallSnapshotError> {
        self.call(Request::Snapshot(chunk)).await
    }
}
