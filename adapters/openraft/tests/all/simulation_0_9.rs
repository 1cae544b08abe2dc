//! Runs the cluster simulation on openraft 0.9.

#![expect(clippy::duplicate_mod, reason = "compiled against each version of openraft")]

#[path = "simulation/calls.rs"]
mod calls;
#[path = "simulation/memory.rs"]
mod memory;
#[path = "simulation/seeds.rs"]
#[expect(clippy::result_large_err, reason = "openraft's error type")]
mod seeds;

use std::{fmt::Debug, ops::RangeBounds};

use hardlog::fs::sim::Rng;
use hardlog_openraft::v0_9::{self, LogStore, StateMachine};
use openraft09::{
    BasicNode, Config, EntryPayload, LogState, RaftLogReader, RaftNetwork, RaftNetworkFactory,
    SnapshotPolicy, StorageError,
    error::{
        Infallible, InstallSnapshotError, NetworkError, RPCError, RaftError, RemoteError,
        Unreachable,
    },
    network::RPCOption,
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest,
        InstallSnapshotResponse, VoteRequest, VoteResponse,
    },
    storage::{LogFlushed, RaftLogStorage, RaftLogStorageExt, RaftStateMachine},
};
use tokio::spawn;

use self::{
    memory::MemoryLog,
    seeds::{Link, Undelivered},
};
use crate::app::Config09 as C;

/// Whether a restarted leader resumes its term, so that the store may have to demote its vote.
const RESUMES_TERMS: bool = true;
/// Whether a membership change on a removed leader fails a debug assertion, with any log store.
const REMOVED_LEADER_PANICS: bool = true;
const QUICK_SEED_COUNT: u64 = 4;
const FULL_SEED_COUNT: u64 = 75;
/// A leader waits for the sync of an entry before it sends the entry.
const SENDS_BEFORE_SYNC: bool = false;

type Node = v0_9::Node<C>;
type Raft = openraft09::Raft<C>;
type Entry = openraft09::Entry<C>;
type LogId = openraft09::LogId<u64>;
type Vote = openraft09::Vote<u64>;
type Failure<E = Infallible> = RPCError<u64, BasicNode, RaftError<u64, E>>;
type Stored<T> = Result<T, StorageError<u64>>;

/// `vary_timeouts` leaves openraft nothing to draw.
fn with_seed<F: Future>(_: u64, future: F) -> F {
    future
}

/// Replaces the timeout that a node draws at its start with one of five from the same range. With a
/// wider spread, a fast node with an old log could outbid the only electable node forever.
fn vary_timeouts(config: &mut Config, rank: usize) {
    let range = config.election_timeout_max - config.election_timeout_min;
    config.election_timeout_min += rank as u64 * range / 5;
    config.election_timeout_max = config.election_timeout_min + 1;
}

fn vary_options(config: &mut Config, rng: &mut Rng, has_large_state: bool) {
    let chunk_len = if has_large_state { 16 << 10 } else { 16 };
    config.snapshot_max_chunk_size = [chunk_len, config.snapshot_max_chunk_size][rng.below(2)];
    config.replication_lag_threshold = [2, config.replication_lag_threshold][rng.below(2)];
}

fn log_id(term: u64, index: u64) -> LogId {
    openraft09::testing::log_id(term, 1, index)
}

async fn truncate_after(store: &mut impl RaftLogStorage<C>, last: LogId) {
    store.truncate(LogId { index: last.index + 1, ..last }).await.unwrap();
}

async fn apply(machine: &mut impl RaftStateMachine<C>, entries: Vec<Entry>) {
    machine.apply(entries).await.unwrap();
}

async fn read_vote(store: &mut impl RaftLogStorage<C>) -> Option<Vote> {
    store.read_vote().await.unwrap()
}

async fn ensure_linearizable(raft: &Raft) -> bool {
    raft.ensure_linearizable().await.is_ok()
}

fn failure<E: std::error::Error>(error: Undelivered) -> Failure<E> {
    match error {
        Undelivered::Lost => NetworkError::new(&error).into(),
        Undelivered::Unreachable => Unreachable::new(&error).into(),
    }
}

impl RaftNetwork<C> for Link {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<C>,
        _: RPCOption,
    ) -> Result<AppendEntriesResponse<u64>, Failure> {
        let response = self.call(async |peer| peer.raft.append_entries(request).await);
        response.await.map_err(failure)
    }

    async fn vote(
        &mut self,
        request: VoteRequest<u64>,
        _: RPCOption,
    ) -> Result<VoteResponse<u64>, Failure> {
        let response = self.call(async |peer| match &peer.node {
            Some(node) => node.vote(request).await,
            None => peer.raft.vote(request).await,
        });
        response.await.map_err(failure)
    }

    async fn install_snapshot(
        &mut self,
        request: InstallSnapshotRequest<C>,
        _: RPCOption,
    ) -> Result<InstallSnapshotResponse<u64>, Failure<InstallSnapshotError>> {
        let is_last = request.done;
        // The sender needs the receiver's error, which may tell it to start again.
        let response = self.call(async |peer| match peer.raft.install_snapshot(request).await {
            Err(RaftError::Fatal(fatal)) => Err(fatal),
            result => Ok(result.map_err(|error| RemoteError::new(peer.id, error))),
        });
        let response = response.await.map_err(failure)??;
        if is_last {
            self.count_snapshot_transfer();
        }
        Ok(response)
    }
}

impl RaftLogReader<C> for MemoryLog {
    async fn try_get_log_entries<R>(&mut self, range: R) -> Stored<Vec<Entry>>
    where
        R: RangeBounds<u64> + Clone + Debug + Send,
    {
        Ok(self.lock().read(range))
    }
}

impl RaftLogStorage<C> for MemoryLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Stored<LogState<C>> {
        let log = self.lock();
        Ok(LogState { last_purged_log_id: log.purged, last_log_id: log.last_id() })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Stored<()> {
        self.lock().vote = Some(*vote);
        Ok(())
    }

    async fn read_vote(&mut self) -> Stored<Option<Vote>> {
        Ok(self.lock().vote)
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Stored<()> {
        self.lock().committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> Stored<Option<LogId>> {
        Ok(self.lock().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<C>) -> Stored<()>
    where
        I: IntoIterator<Item = Entry> + Send,
    {
        self.lock().append(entries);
        callback.log_io_completed(Ok(()));
        Ok(())
    }

    async fn truncate(&mut self, first: LogId) -> Stored<()> {
        self.lock().trim_tail(first.index);
        Ok(())
    }

    async fn purge(&mut self, last: LogId) -> Stored<()> {
        self.lock().purge(last);
        Ok(())
    }
}
