//! The transport: one TCP connection per peer, and one line of JSON per request and response.

use std::{io, net::SocketAddr, time::Duration};

use hardlog::{SnapshotReader, types::FaultyEntry};
use hardlog_openraft::SnapshotDigest;
use openraft::{
    BasicNode, OptionalSend, RaftNetworkFactory, RaftNetworkV2,
    errors::{RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::RPCOption,
    raft::{
        AppendEntriesRequest, AppendResult, SnapshotResponse, StreamAppendResult, VoteRequest,
        VoteResponse,
    },
    type_config::alias::{SnapshotMetaOf, SnapshotOf, VoteOf},
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufStream},
    net::TcpStream,
    time::{sleep, timeout},
};

use crate::store::{C, Set};

/// The size limit of a message, in bytes.
const LINE_MAX: u64 = 256 << 20;

#[derive(Serialize, Deserialize)]
pub(crate) enum Request {
    Append(AppendEntriesRequest<C>),
    Vote(VoteRequest<C>),
    /// A whole snapshot in one message, which is suitable only for a small state.
    Snapshot(VoteOf<C>, SnapshotMetaOf<C>, SnapshotDigest, Vec<u8>),
    /// Requests copies of faulty entries, before the sender starts Raft.
    Entries(Vec<FaultyEntry>),
    Set(Set),
    Get(String),
}

#[derive(Clone)]
pub(crate) struct Network;

/// A connection to a node, established on first use.
pub(crate) struct Peer {
    addr: String,
    connection: Option<BufStream<TcpStream>>,
}

impl RaftNetworkFactory<C> for Network {
    type Network = Peer;

    async fn new_client(&mut self, _: u64, node: &BasicNode) -> Peer {
        Peer { addr: node.addr.clone(), connection: None }
    }
}

impl Peer {
    async fn call<T: DeserializeOwned>(&mut self, request: Request) -> Result<T, Unreachable<C>> {
        self.ask(&request).await.map_err(|e| Unreachable::new(&e))
    }

    async fn ask<T: DeserializeOwned>(&mut self, request: &Request) -> io::Result<T> {
        // The connection is put back only on success, so a failed or cancelled one is not reused.
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => BufStream::new(TcpStream::connect(&self.addr).await?),
        };
        send(&mut connection, request).await?;
        let answer: Result<T, String> = receive(&mut connection).await?;
        self.connection = Some(connection);
        answer.map_err(io::Error::other)
    }
}

/// Receives one line of at most `LINE_MAX` bytes.
pub(crate) async fn receive<T: DeserializeOwned>(from: &mut BufStream<TcpStream>) -> io::Result<T> {
    let mut line = String::new();
    from.take(LINE_MAX).read_line(&mut line).await?;
    let line = line.strip_suffix('\n').ok_or(io::ErrorKind::UnexpectedEof)?;
    Ok(serde_json::from_str(line)?)
}

/// Sends a message as a line.
pub(crate) async fn send(to: &mut BufStream<TcpStream>, what: &impl Serialize) -> io::Result<()> {
    let mut line = serde_json::to_vec(what)?;
    line.push(b'\n');
    to.write_all(&line).await?;
    to.flush().await
}

/// Sends a request to each node in turn until one succeeds. Gives up after 200 rounds.
pub(crate) async fn ask<T: DeserializeOwned>(
    addrs: &[SocketAddr],
    request: Request,
) -> io::Result<T> {
    let mut last = io::Error::other("no nodes");
    for _ in 0..200 {
        for addr in addrs {
            let mut peer = Peer { addr: addr.to_string(), connection: None };
            // A leader without a majority does not answer.
            match timeout(Duration::from_secs(3), peer.ask(&request)).await {
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err(e)) => last = e,
                Err(e) => last = e.into(),
            }
        }
        sleep(Duration::from_millis(50)).await;
    }
    Err(last)
}

impl RaftNetworkV2<C> for Peer {
    type SnapshotData = SnapshotReader;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<C>,
        _: RPCOption,
    ) -> Result<AppendResult<C>, RPCError<C>> {
        let result: StreamAppendResult<C> = self.call(Request::Append(request)).await?;
        Ok(result.map_err(Into::into))
    }

    async fn vote(
        &mut self,
        request: VoteRequest<C>,
        _: RPCOption,
    ) -> Result<VoteResponse<C>, RPCError<C>> {
        Ok(self.call(Request::Vote(request)).await?)
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<C>,
        mut snapshot: SnapshotOf<C, SnapshotReader>,
        _: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<C>, StreamingError<C>> {
        let (digest, mut bytes) = (SnapshotDigest::of(&snapshot.snapshot), Vec::new());
        let read = io::Read::read_to_end(&mut snapshot.snapshot, &mut bytes);
        read.map_err(|e| Unreachable::new(&e))?;
        Ok(self.call(Request::Snapshot(vote, snapshot.meta, digest, bytes)).await?)
    }
}
