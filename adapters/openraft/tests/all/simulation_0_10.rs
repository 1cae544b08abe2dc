//! Runs the cluster simulation on openraft 0.10.

#[path = "simulation/calls.rs"]
mod calls;
#[path = "simulation/memory.rs"]
mod memory;
#[path = "simulation/seeds.rs"]
mod seeds;

use std::{
    fmt::Debug,
    io::{self, Read},
    ops::RangeBounds,
};

use hardlog::{SnapshotReader, fs::sim::Rng};
use hardlog_openraft::{
    MessagePack, SnapshotDigest,
    v0_10::{self, LogStore, StateMachine, receive_verified},
};
use openraft::{
    AsyncRuntime, BasicNode, Config, EntryPayload, LogState, RaftLogReader, RaftNetworkFactory,
    RaftNetworkV2, RaftTypeConfig, ReadPolicy, SnapshotPolicy, StepDownPolicy,
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::RPCOption,
    raft::{AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse},
    rt::deterministic_rng::DeterministicRng,
    storage::{IOFlushed, RaftLogStorage, RaftLogStorageExt, RaftStateMachine, Snapshot},
    type_config::alias::{EntryOf, LogIdOf, SnapshotOf, VoteOf},
};
use tokio::task::JoinHandle;

use self::{
    memory::MemoryLog,
    seeds::{Link, Undelivered, Writes},
};
use crate::app::Advanced;

/// Whether a restarted leader resumes its term, so that the store may have to demote its vote.
const RESUMES_TERMS: bool = false;
/// Whether a membership change on a removed leader fails a debug assertion, with any log store.
const REMOVED_LEADER_PANICS: bool = false;
const QUICK_SEED_COUNT: u64 = 2;
const FULL_SEED_COUNT: u64 = 21;
/// A leader sends an entry while its own sync is still in progress.
const SENDS_BEFORE_SYNC: bool = true;

/// Tokio, with random numbers that derive from the seed.
type Runtime = DeterministicRng<<Advanced as RaftTypeConfig>::AsyncRuntime>;

openraft::declare_raft_types!(
    pub(crate) C:
        D = String,
        R = usize,
        AsyncRuntime = Runtime,
);

type Node = v0_10::Node<C, StateMachine<C, Writes, MessagePack>>;
type Raft = openraft::Raft<C, StateMachine<C, Writes, MessagePack>>;
type Entry = EntryOf<C>;
type LogId = LogIdOf<C>;
type Vote = VoteOf<C>;

fn with_seed<F: Future>(seed: u64, future: F) -> impl Future<Output = F::Output> {
    Runtime::scope(seed, future)
}

fn spawn<F: Future<Output: Send> + Send + 'static>(future: F) -> JoinHandle<F::Output> {
    Runtime::spawn(future)
}

/// A node draws a new timeout for each election, so all nodes keep the default range.
fn vary_timeouts(_: &mut Config, _: usize) {}

fn vary_options(config: &mut Config, rng: &mut Rng, _has_large_state: bool) {
    // Fewer heartbeats and ticks make a run much faster.
    config.heartbeat_interval *= 2;
    let mut flag = || [None, Some(false), Some(true)][rng.below(3)];
    config.enable_pre_vote = flag();
    config.enable_leader_restore = flag();
    config.allow_log_reversion = flag();
    config.broadcast_submitted_on_append = flag();
    if rng.below(4) == 0 {
        config.removed_leader_step_down = StepDownPolicy::Never;
    }
    if rng.below(4) == 0 {
        config.quorum_loss_probe_interval = Some(2 * config.election_timeout_max);
    }
    if rng.below(4) == 0 {
        config.heartbeat_min_interval = Some(config.heartbeat_interval / 5);
    }
    if rng.below(4) == 0 {
        config.max_append_entries = Some(1);
    }
}

fn log_id(term: u64, index: u64) -> LogId {
    crate::log::id(term, 1, index)
}

async fn truncate_after(store: &mut impl RaftLogStorage<C>, last: LogId) {
    store.truncate_after(Some(last)).await.unwrap();
}

async fn apply(machine: &mut impl RaftStateMachine<C>, entries: Vec<Entry>) {
    let entries = entries.into_iter().map(|entry| Ok((entry, None)));
    machine.apply(futures_util::stream::iter(entries)).await.unwrap();
}

async fn read_vote(store: &mut impl RaftLogStorage<C>) -> Option<Vote> {
    store.get_log_reader().await.read_vote().await.unwrap()
}

async fn ensure_linearizable(raft: &Raft) -> bool {
    raft.ensure_linearizable(ReadPolicy::ReadIndex).await.is_ok()
}

fn failure(error: Undelivered) -> RPCError<C> {
    match error {
        Undelivered::Lost => NetworkError::new(&error).into(),
        Undelivered::Unreachable => Unreachable::new(&error).into(),
    }
}

impl RaftNetworkV2<C> for Link {
    type SnapshotData = SnapshotReader;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<C>,
        _: RPCOption,
    ) -> Result<AppendResult<C>, RPCError<C>> {
        let response = self.call(async |peer| peer.raft.append_entries(request).await);
        response.await.map_err(failure)
    }

    async fn vote(
        &mut self,
        request: VoteRequest<C>,
        _: RPCOption,
    ) -> Result<VoteResponse<C>, RPCError<C>> {
        let response = self.call(async |peer| match &peer.node {
            Some(node) => node.vote(request).await,
            None => peer.raft.vote(request).await,
        });
        response.await.map_err(failure)
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<C>,
        _: RPCOption,
    ) -> Result<VoteResponse<C>, RPCError<C>> {
        let response = self.call(async |peer| match &peer.node {
            Some(node) => node.pre_vote(request).await,
            None => peer.raft.pre_vote(request).await,
        });
        response.await.map_err(failure)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        Snapshot { meta, mut snapshot }: SnapshotOf<C, SnapshotReader>,
        _: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<C>, StreamingError<C>> {
        let digest = SnapshotDigest::of(&snapshot);
        let mut bytes = Vec::new();
        snapshot.read_to_end(&mut bytes).map_err(|error| Unreachable::new(&error))?;
        let response = self.call(async move |peer| {
            let input = &mut bytes.as_slice();
            let snapshot =
                receive_verified::<C, MessagePack>(&peer.snapshots, &meta, digest, input)?;
            let installed = peer.raft.install_full_snapshot(vote, Snapshot { meta, snapshot });
            installed.await.map_err(io::Error::other)
        });
        let response = response.await.map_err(failure)?;
        self.count_snapshot_transfer();
        Ok(response)
    }
}

impl RaftLogReader<C> for MemoryLog {
    async fn try_get_log_entries<R>(&mut self, range: R) -> io::Result<Vec<Entry>>
    where
        R: RangeBounds<u64> + Clone + Debug + Send,
    {
        Ok(self.lock().read(range))
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.lock().vote)
    }
}

impl RaftLogStorage<C> for MemoryLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<C>> {
        let log = self.lock();
        Ok(LogState { last_purged_log_id: log.purged, last_log_id: log.last_id() })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.lock().vote = Some(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.lock().committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.lock().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<C>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + Send,
    {
        self.lock().append(entries);
        callback.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.lock().trim_tail(last.map_or(0, |id| id.index + 1));
        Ok(())
    }

    async fn purge(&mut self, last: LogId) -> io::Result<()> {
        self.lock().purge(last);
        Ok(())
    }
}
