//! Moves the Raft log of an openraft 0.9 application from redb to hardlog. The application's state
//! machine stays in redb.
//!
//! `cargo run -p hardlog-openraft --features v0_9 --example migrate`

#![expect(deprecated, reason = "the old store implements RaftStorage")]

mod old_store;

use std::{collections::BTreeSet, io, path::Path, sync::Arc};

use hardlog::Options;
use hardlog_openraft::{
    BoxError, MessagePack, Migration, open_log,
    v0_9::{LogStore, Node},
};
use old_store::{Data, Members, Meta, OldStore, Result, Types};
use openraft09::{
    BasicNode, CommittedLeaderId, Entry, EntryPayload, LogId, Membership, RaftNetwork,
    RaftNetworkFactory, Snapshot, Vote,
    error::{Infallible, InstallSnapshotError, RPCError, RaftError, Unreachable},
    network::RPCOption,
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest,
        InstallSnapshotResponse, VoteRequest, VoteResponse,
    },
    storage::{RaftStateMachine, RaftStorage},
};

type Store = LogStore<Types, MessagePack>;

#[tokio::main(flavor = "current_thread")]
#[expect(clippy::print_stdout, reason = "a program")]
async fn main() -> Result<(), BoxError> {
    println!("the balance is {}", run(tempfile::tempdir()?.path()).await?);
    Ok(())
}

/// Migrates an account with 100 deposits of 1, makes one more deposit and returns the balance.
pub(crate) async fn run(dir: &Path) -> Result<u64, BoxError> {
    let mut old = existing_data(&dir.join("app.redb")).await?;

    // Once, while the node is stopped. The old store must never run again.
    let mut migration = Migration::begin(dir.join("raft-log"), Options::new())?;
    Store::copy_v1_log(&mut old, &mut migration, None).await?;
    migration.finish_move()?;

    // At every start from now on.
    let (log, _report) = open_log(dir.join("raft-log"), Options::new())?;
    let node = Node::start(1, Arc::default(), NoPeers, Store::open(log)?, Machine(old)).await?;
    node.wait(None).current_leader(1, "elected").await?;
    node.check(&1).await?;
    let balance = node.client_write(1).await?.data;
    node.close().await?;
    Ok(balance)
}

/// The state machine half of the old store. It replaces openraft's `Adaptor`.
struct Machine(OldStore);

impl RaftStateMachine<Types> for Machine {
    type SnapshotBuilder = OldStore;

    async fn applied_state(&mut self) -> Result<(Option<LogId<u64>>, Members)> {
        self.0.last_applied_state().await
    }

    async fn apply<I: IntoIterator<Item = Entry<Types>>>(
        &mut self,
        entries: I,
    ) -> Result<Vec<u64>> {
        self.0.apply_to_state_machine(&Vec::from_iter(entries)).await
    }

    async fn get_snapshot_builder(&mut self) -> OldStore {
        self.0.get_snapshot_builder().await
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Data> {
        self.0.begin_receiving_snapshot().await
    }

    async fn install_snapshot(&mut self, meta: &Meta, data: Data) -> Result<()> {
        self.0.install_snapshot(meta, data).await
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<Types>>> {
        self.0.get_current_snapshot().await
    }
}

/// The database of a stopped node: 100 deposits, of which 80 are applied and 20 are purged.
async fn existing_data(path: &Path) -> Result<OldStore, BoxError> {
    let members = EntryPayload::Membership(Membership::new(vec![BTreeSet::from([1])], ()));
    let payloads = [members].into_iter().chain(vec![EntryPayload::Normal(1); 100]);
    let id = |index| LogId::new(CommittedLeaderId::new(1, 1), index);
    let entries: Vec<_> =
        (0..).map(id).zip(payloads).map(|(log_id, payload)| Entry { log_id, payload }).collect();
    let mut store = OldStore::create(path)?;
    store.save_vote(&Vote::new_committed(1, 1)).await?;
    store.append_to_log(entries.clone()).await?;
    store.apply_to_state_machine(&entries[..=80]).await?;
    store.purge_logs_upto(id(20)).await?;
    Ok(store)
}

/// The network of a one-node cluster. A real application keeps its own.
#[derive(Clone)]
struct NoPeers;

type Rpc<T, E = Infallible> = Result<T, RPCError<u64, BasicNode, RaftError<u64, E>>>;

fn no_route() -> Unreachable {
    Unreachable::new(&io::Error::other("this cluster has one node"))
}

impl RaftNetworkFactory<Types> for NoPeers {
    type Network = Self;

    async fn new_client(&mut self, _: u64, _: &BasicNode) -> Self {
        Self
    }
}

impl RaftNetwork<Types> for NoPeers {
    async fn append_entries(
        &mut self,
        _: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Rpc<AppendEntriesResponse<u64>> {
        Err(no_route().into())
    }

    async fn install_snapshot(
        &mut self,
        _: InstallSnapshotRequest<Types>,
        _: RPCOption,
    ) -> Rpc<InstallSnapshotResponse<u64>, InstallSnapshotError> {
        Err(no_route().into())
    }

    async fn vote(&mut self, _: VoteRequest<u64>, _: RPCOption) -> Rpc<VoteResponse<u64>> {
        Err(no_route().into())
    }
}
