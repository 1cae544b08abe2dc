//! The transport: one line of JSON per request and response. All shards share the connections to a
//! node, and each message names its shard.

use std::{
    collections::HashMap,
    io,
    net::SocketAddr,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use hardlog::SnapshotReader;
use openraft::{
    BasicNode, OptionalSend, RaftNetworkFactory, RaftNetworkV2,
    errors::{RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::RPCOption,
    raft::{
        AppendEntriesRequest, AppendResult, SnapshotResponse, StreamAppendResult, VoteRequest,
        VoteResponse,
    },
    type_config::alias::{SnapshotOf, VoteOf},
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufStream},
    net::TcpStream,
    time::{sleep, timeout},
};

use crate::store::{C, Command};

/// The size limit of a message, in bytes.
const LINE_MAX: u64 = 256 << 20;

#[derive(Serialize, Deserialize)]
pub(crate) enum Request {
    /// A Raft request for this node's member of a shard.
    Append(u64, AppendEntriesRequest<C>),
    Vote(u64, VoteRequest<C>),
    PreVote(u64, VoteRequest<C>),
    /// A client request for the leader of the shard that owns the key.
    Do(Command),
    Get(String),
}

type Connection = BufStream<TcpStream>;

/// The connections to all nodes, shared by all shards.
#[derive(Clone, Default)]
pub(crate) struct Router {
    addrs: Vec<SocketAddr>,
    idle: Arc<Mutex<HashMap<u64, Vec<Connection>>>>,
}

/// The network factory of one shard.
#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) router: Router,
    pub(crate) shard: u64,
}

/// The member of one shard on another node.
pub(crate) struct Peer {
    router: Router,
    shard: u64,
    target: u64,
}

impl RaftNetworkFactory<C> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, _: &BasicNode) -> Peer {
        Peer { router: self.router.clone(), shard: self.shard, target }
    }
}

impl Router {
    pub(crate) fn new(addrs: &[SocketAddr]) -> Self {
        Self { addrs: addrs.to_vec(), idle: Arc::default() }
    }

    async fn call<T: DeserializeOwned>(&self, id: u64, what: Request) -> Result<T, Unreachable<C>> {
        let idle = || self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        let connection = idle().get_mut(&id).and_then(Vec::pop);
        let called = async {
            let addr = usize::try_from(id - 1).ok().and_then(|at| self.addrs.get(at));
            let mut connection = match connection {
                Some(connection) => connection,
                None => connect(addr.ok_or(io::ErrorKind::NotFound)?).await?,
            };
            let answer = ask(&mut connection, &what).await?;
            // Only a connection whose request succeeded is reused.
            idle().entry(id).or_default().push(connection);
            Ok::<_, io::Error>(answer)
        };
        called.await.map_err(|e| Unreachable::new(&e))
    }
}

impl RaftNetworkV2<C> for Peer {
    type SnapshotData = SnapshotReader;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<C>,
        _: RPCOption,
    ) -> Result<AppendResult<C>, RPCError<C>> {
        let request = Request::Append(self.shard, request);
        let result: StreamAppendResult<C> = self.router.call(self.target, request).await?;
        Ok(result.map_err(Into::into))
    }

    async fn vote(
        &mut self,
        request: VoteRequest<C>,
        _: RPCOption,
    ) -> Result<VoteResponse<C>, RPCError<C>> {
        Ok(self.router.call(self.target, Request::Vote(self.shard, request)).await?)
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<C>,
        _: RPCOption,
    ) -> Result<VoteResponse<C>, RPCError<C>> {
        Ok(self.router.call(self.target, Request::PreVote(self.shard, request)).await?)
    }

    /// Never called, because this example takes no snapshots and purges nothing.
    async fn full_snapshot(
        &mut self,
        _: VoteOf<C>,
        _: SnapshotOf<C, SnapshotReader>,
        _: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<C>, StreamingError<C>> {
        Err(Unreachable::new(&io::Error::other("this store takes no snapshots")).into())
    }
}

async fn connect(addr: &SocketAddr) -> io::Result<Connection> {
    let stream = TcpStream::connect(addr).await?;
    stream.set_nodelay(true)?;
    Ok(BufStream::new(stream))
}

async fn ask<T: DeserializeOwned>(connection: &mut Connection, what: &Request) -> io::Result<T> {
    send(connection, what).await?;
    receive::<Result<T, String>>(connection).await?.map_err(io::Error::other)
}

/// Receives one line of at most `LINE_MAX` bytes.
pub(crate) async fn receive<T: DeserializeOwned>(from: &mut Connection) -> io::Result<T> {
    let mut line = String::new();
    from.take(LINE_MAX).read_line(&mut line).await?;
    let line = line.strip_suffix('\n').ok_or(io::ErrorKind::UnexpectedEof)?;
    Ok(serde_json::from_str(line)?)
}

/// Sends a message as a line.
pub(crate) async fn send(to: &mut Connection, what: &impl Serialize) -> io::Result<()> {
    let mut line = serde_json::to_vec(what)?;
    line.push(b'\n');
    to.write_all(&line).await?;
    to.flush().await
}

/// Sends a request to each node in turn until the shard's leader answers. Gives up after 200
/// rounds.
pub(crate) async fn ask_leader<T: DeserializeOwned>(
    addrs: &[SocketAddr],
    what: Request,
) -> io::Result<T> {
    let mut last = io::Error::other("no nodes");
    for _ in 0..200 {
        for addr in addrs {
            let asked = async { ask(&mut connect(addr).await?, &what).await };
            // A leader without a majority does not answer.
            match timeout(Duration::from_secs(3), asked).await {
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err(e)) => last = e,
                Err(e) => last = e.into(),
            }
        }
        sleep(Duration::from_millis(50)).await;
    }
    Err(last)
}
