//! A replicated set of keys on openraft 0.10, with its own on-disk state machine.
//!
//! Usage: `PROGRAM ID DIR`. Node 1 forms a cluster of the nodes 1 to 3.

#[path = "../shared/database.rs"]
mod database;
#[path = "../shared/file.rs"]
mod file;
mod log_store;
#[path = "../shared/memory.rs"]
mod memory;
#[path = "../shared/rpc.rs"]
mod rpc;

use std::{collections::BTreeMap, io, path::Path, sync::Arc, time::Duration};

use futures_util::{Stream, TryStreamExt};
use openraft::{
    BasicNode, ChangeMembers, Config, EntryPayload, RaftNetworkFactory, RaftNetworkV2,
    RaftSnapshotBuilder, SnapshotPolicy,
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError},
    network::RPCOption,
    raft::{
        AppendEntriesRequest, AppendResult, SnapshotResponse, StreamAppendError,
        StreamAppendResult, VoteRequest, VoteResponse,
    },
    storage::{EntryResponder, RaftStateMachine},
    type_config::alias::{
        EntryOf, LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf, VoteOf,
    },
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

use self::database::Database;

openraft::declare_raft_types!(pub Types: D = String, R = ());

type Raft = openraft::Raft<Types, Database>;
type Entry = EntryOf<Types>;
type LogId = LogIdOf<Types>;
type Vote = VoteOf<Types>;
type Membership = StoredMembershipOf<Types>;
type SnapshotMeta = SnapshotMetaOf<Types>;
type Snapshot = SnapshotOf<Types, Vec<u8>>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let args: Vec<String> = std::env::args().collect();
    let id = args[1].parse()?;
    let dir = Path::new(&args[2]);
    let config = Config {
        heartbeat_interval: 250,
        election_timeout_min: 1000,
        election_timeout_max: 2000,
        install_snapshot_timeout: 5000,
        max_payload_entries: 8,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(40),
        max_in_snapshot_log_to_keep: 5,
        ..Config::default()
    };
    let database = Database::open(dir)?;
    let log_store = memory::MemoryLog::default();
    let raft = Raft::new(id, Arc::new(config), Peer(id), log_store, database.clone()).await?;
    let served = raft.clone();
    rpc::serve(move |request| handle(served.clone(), database.clone(), request));
    if id == 1 && !raft.is_initialized().await? {
        raft.initialize(BTreeMap::from([1, 2, 3].map(|id| (id, BasicNode::default())))).await?;
    }
    // A storage error stops the node. The supervisor restarts the process.
    while raft.with_raft_state(|_| ()).await.is_ok() {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    eprintln!("{:?}", raft.with_raft_state(|_| ()).await);
    std::process::exit(1)
}

#[derive(Serialize, Deserialize)]
enum Request {
    Append(AppendEntriesRequest<Types>),
    Vote(VoteRequest<Types>),
    Snapshot(Vote, SnapshotMeta, Vec<u8>),
    Write(String),
    Add(u64),
    Keys(()),
}

async fn handle(raft: Raft, database: Database, request: Request) -> Option<Value> {
    Some(match request {
        Request::Append(request) => {
            json!(raft.append_entries(request).await.ok()?.map_err(StreamAppendError::from))
        }
        Request::Vote(request) => json!(raft.vote(request).await.ok()?),
        Request::Snapshot(vote, meta, snapshot) => {
            json!(raft.install_full_snapshot(vote, Snapshot { meta, snapshot }).await.ok()?)
        }
        Request::Write(command) => json!(raft.client_write(command).await.is_ok()),
        Request::Add(id) => {
            raft.add_learner(id, BasicNode::default(), false).await.ok()?;
            let change = ChangeMembers::AddVoterIds([id].into());
            json!(raft.change_membership(change, false).await.is_ok())
        }
        Request::Keys(()) => json!(database.lock().keys),
    })
}

struct Peer(u64);

impl RaftNetworkFactory<Types> for Peer {
    type Network = Self;

    async fn new_client(&mut self, id: u64, _: &BasicNode) -> Self {
        Self(id)
    }
}

impl Peer {
    async fn call<R: DeserializeOwned>(&self, request: Request) -> Result<R, NetworkError<Types>> {
        rpc::call(self.0, request).await.map_err(|error| NetworkError::new(&error))
    }
}

impl RaftNetworkV2<Types> for Peer {
    type SnapshotData = Vec<u8>;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        let result: StreamAppendResult<Types> = self.call(Request::Append(request)).await?;
        Ok(result.map_err(Into::into))
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        Ok(self.call(Request::Vote(request)).await?)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        Snapshot { meta, snapshot }: Snapshot,
        _: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        Ok(self.call(Request::Snapshot(vote, meta, snapshot)).await?)
    }
}

impl RaftStateMachine<Types> for Database {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, Membership)> {
        let state = self.lock();
        Ok((state.applied, state.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        while let Some((entry, client)) = entries.try_next().await? {
            let mut command = None;
            match entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(text) => command = Some(text),
                EntryPayload::Membership(members) => {
                    self.lock().membership = Membership::new(Some(entry.log_id), members);
                }
            }
            Database::apply(self, entry.log_id, command.as_deref())?;
            client.into_iter().for_each(|client| client.send(()));
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, data: Vec<u8>) -> io::Result<()> {
        self.install(meta, data)
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(self.lock().snapshot.clone().map(|(meta, snapshot)| Snapshot { meta, snapshot }))
    }
}

impl RaftSnapshotBuilder<Types> for Database {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        self.take_snapshot(|state| SnapshotMeta {
            last_log_id: state.applied,
            last_membership: state.membership.clone(),
        })?;
        Ok(self.get_current_snapshot().await?.expect("it was just taken"))
    }
}
