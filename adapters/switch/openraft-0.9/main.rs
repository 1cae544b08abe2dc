//! A replicated set of keys on openraft 0.9, with its own on-disk state machine.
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

use std::{collections::BTreeMap, io::Cursor, path::Path, sync::Arc, time::Duration};

use openraft::{
    BasicNode, ChangeMembers, Config, EntryPayload, RaftNetwork, RaftNetworkFactory,
    RaftSnapshotBuilder, Snapshot, SnapshotPolicy, StorageError, StorageIOError,
    error::{Infallible, InstallSnapshotError, NetworkError, RPCError, RaftError},
    network::RPCOption,
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest,
        InstallSnapshotResponse, VoteRequest, VoteResponse,
    },
    storage::RaftStateMachine,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use self::database::Database;

openraft::declare_raft_types!(pub Types: D = String, R = ());

type Raft = openraft::Raft<Types>;
type Entry = openraft::Entry<Types>;
type LogId = openraft::LogId<u64>;
type Vote = openraft::Vote<u64>;
type Membership = openraft::StoredMembership<u64, BasicNode>;
type SnapshotMeta = openraft::SnapshotMeta<u64, BasicNode>;
type Stored<T> = Result<T, StorageError<u64>>;
type Reply<T, E = Infallible> = Result<T, RPCError<u64, BasicNode, RaftError<u64, E>>>;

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
    Vote(VoteRequest<u64>),
    Snapshot(InstallSnapshotRequest<Types>),
    Write(String),
    Add(u64),
    Keys(()),
}

async fn handle(raft: Raft, database: Database, request: Request) -> Option<Value> {
    Some(match request {
        Request::Append(request) => json!(raft.append_entries(request).await.ok()?),
        Request::Vote(request) => json!(raft.vote(request).await.ok()?),
        Request::Snapshot(chunk) => json!(raft.install_snapshot(chunk).await.ok()?),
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

impl RaftNetwork<Types> for Peer {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Reply<AppendEntriesResponse<u64>> {
        Ok(rpc::call(self.0, Request::Append(request)).await.map_err(|e| NetworkError::new(&e))?)
    }

    async fn vote(&mut self, request: VoteRequest<u64>, _: RPCOption) -> Reply<VoteResponse<u64>> {
        Ok(rpc::call(self.0, Request::Vote(request)).await.map_err(|e| NetworkError::new(&e))?)
    }

    async fn install_snapshot(
        &mut self,
        chunk: InstallSnapshotRequest<Types>,
        _: RPCOption,
    ) -> Reply<InstallSnapshotResponse<u64>, InstallSnapshotError> {
        Ok(rpc::call(self.0, Request::Snapshot(chunk)).await.map_err(|e| NetworkError::new(&e))?)
    }
}

fn failed(error: std::io::Error) -> StorageError<u64> {
    StorageIOError::write_state_machine(&error).into()
}

impl RaftStateMachine<Types> for Database {
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Stored<(Option<LogId>, Membership)> {
        let state = self.lock();
        Ok((state.applied, state.membership.clone()))
    }

    async fn apply<I: IntoIterator<Item = Entry>>(&mut self, entries: I) -> Stored<Vec<()>> {
        let apply = |entry: Entry| {
            let mut command = None;
            match entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(text) => command = Some(text),
                EntryPayload::Membership(members) => {
                    self.lock().membership = Membership::new(Some(entry.log_id), members);
                }
            }
            Database::apply(self, entry.log_id, command.as_deref()).map_err(failed)
        };
        entries.into_iter().map(apply).collect()
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn begin_receiving_snapshot(&mut self) -> Stored<Box<Cursor<Vec<u8>>>> {
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        data: Box<Cursor<Vec<u8>>>,
    ) -> Stored<()> {
        self.install(meta, data.into_inner()).map_err(failed)
    }

    async fn get_current_snapshot(&mut self) -> Stored<Option<Snapshot<Types>>> {
        let stored = self.lock().snapshot.clone();
        Ok(stored.map(|(meta, data)| Snapshot { meta, snapshot: Box::new(Cursor::new(data)) }))
    }
}

impl RaftSnapshotBuilder<Types> for Database {
    async fn build_snapshot(&mut self) -> Stored<Snapshot<Types>> {
        let taken = self.take_snapshot(|state| SnapshotMeta {
            last_log_id: state.applied,
            last_membership: state.membership.clone(),
            snapshot_id: format!("{:?}", state.applied),
        });
        taken.map_err(failed)?;
        Ok(self.get_current_snapshot().await?.expect("it was just taken"))
    }
}
