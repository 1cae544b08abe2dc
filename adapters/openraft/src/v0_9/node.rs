//! Node: an `openraft::Raft` that recovers from a power cut without an operator.
//!
//! A probe is a vote request of term 0. It changes nothing at the receiver, and the response
//! carries the receiver's vote and last log id. Recovery therefore needs no new RPC, and works with
//! peers on any log store.

use std::{
    fmt,
    marker::PhantomData,
    ops::Deref,
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::join_all;
use openraft09::{
    AsyncRuntime, Instant, LogId, Raft, RaftNetwork, RaftNetworkFactory, RaftSnapshotBuilder,
    Snapshot, Vote,
    error::{Fatal, InstallSnapshotError, RaftError},
    network::RPCOption,
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest,
        InstallSnapshotResponse, SnapshotResponse, VoteRequest, VoteResponse,
    },
    storage::{RaftLogStorage, RaftStateMachine},
};
use tokio::io::{AsyncRead, AsyncSeek, AsyncWrite};

use super::{
    Codecs, Config, LogStore,
    log::{entry_id, log_id, write_logs},
};
use crate::{
    Codec, Error, MessagePack, RecoveryStatus,
    backend::Backend,
    node::{Answer, NodeState, SharedFactory, Timing, align_with_machine},
};

/// A `Raft` that also protects against a disk that damages its last synced write. Cheap to clone.
///
/// If the log reports `maybe_lost`, the node restricts its voting until it has caught up, and then
/// clears the flag. It dereferences to [`Raft`], but vote requests must go to [`Node::vote`]:
/// `Raft::vote` bypasses the rule, and so does an election that the application triggers.
/// Keep a `Node` for as long as its `Raft` runs: dropping the last one ends the restriction.
pub struct Node<C: Config, K = MessagePack> {
    inner: Arc<Inner<C>>,
    _codec: PhantomData<fn() -> K>,
}

struct Inner<C: Config> {
    raft: Raft<C>,
    state: NodeState<C::NodeId, LogId<C::NodeId>>,
    start_vote: Vote<C::NodeId>,
    /// The application's configuration, without the adjustments for a recovery.
    config: Arc<openraft09::Config>,
}

impl<C: Config> Drop for Inner<C> {
    /// A clone of the `Raft` may outlive the node, and nothing else would let it campaign again.
    fn drop(&mut self) {
        if self.state.abandon_recovery() {
            self.resume_elections();
        }
    }
}

impl<C: Config> Inner<C> {
    /// Undoes only what the recovery changed, because the application may have enabled elections.
    fn resume_elections(&self) {
        if self.config.enable_elect {
            self.raft.runtime_config().elect(true);
        }
    }
}

#[expect(clippy::result_large_err, reason = "openraft's error type")]
impl<C: Config, K: Codecs<C>> Node<C, K> {
    /// Starts a node, as `Raft::new` does. `machine` may be any state machine.
    ///
    /// A former leader resumes its term only if its log is complete and has its latest committed id.
    ///
    /// # Errors
    /// `CodecMismatch`; `VoteLost` if [`open_log`](crate::open_log) found a truncated log;
    /// `MachineBehind` if `machine` has lost state that the log no longer covers; `Raft` if
    /// openraft cannot start; `Log` if the log cannot be written.
    pub async fn start<N>(
        id: C::NodeId,
        config: Arc<openraft09::Config>,
        network: N,
        mut log: LogStore<C, K>,
        mut machine: impl RaftStateMachine<C>,
    ) -> Result<Self, Error>
    where
        N: RaftNetworkFactory<C>,
    {
        log.check_codec_async().await?;
        log.backend.reader().confirm_vote();
        let start_vote = log.read_vote().await.map_err(Error::raft)?.unwrap_or_default();
        let timing = Timing {
            heartbeat_interval: config.heartbeat_interval,
            election_timeout_max: config.election_timeout_max,
        };
        let state = NodeState::new(id.clone(), &log.backend, timing).await?;
        prepare_machine(&log.backend, &mut machine).await?;
        let is_recovering = state.status().is_some();
        if is_leader_vote::<C>(&start_vote, &id)
            && (is_recovering || !log.can_resume_term(&start_vote).await)
        {
            let demoted = Vote { committed: false, ..start_vote.clone() };
            log.save_vote(&demoted).await.map_err(Error::raft)?;
        }
        let adjusted = openraft09::Config {
            enable_elect: config.enable_elect && !is_recovering,
            ..(*config).clone()
        };
        let (network, probe_network) = SharedFactory::pair(network);
        let raft = Raft::new(id, Arc::new(adjusted), network, log, machine).await;
        let raft = raft.map_err(Error::raft)?;
        let inner = Arc::new(Inner { raft, state, start_vote, config });
        if is_recovering {
            drop(C::AsyncRuntime::spawn(recover(Arc::downgrade(&inner), probe_network, timing)));
        }
        Ok(Self { inner, _codec: PhantomData })
    }

    /// As `Raft::append_entries`, after [`StoreHandle::admit_append`](crate::StoreHandle::admit_append).
    ///
    /// # Errors
    /// Those of `Raft::append_entries`. A refusal is a storage error, which openraft's type calls
    /// `Fatal`, but the node keeps running.
    pub async fn append_entries(
        &self,
        request: AppendEntriesRequest<C>,
    ) -> Result<AppendEntriesResponse<C::NodeId>, RaftError<C::NodeId>> {
        let admitted = self.inner.state.backend.admit_append(&request.entries).await;
        let _admitted = admitted.map_err(|error| RaftError::Fatal(write_logs(error).into()))?;
        self.inner.raft.append_entries(request).await
    }

    /// As `Raft::install_snapshot`, after
    /// [`StoreHandle::admit_snapshot`](crate::StoreHandle::admit_snapshot).
    ///
    /// # Errors
    /// Those of `Raft::install_snapshot`, and a refusal as in [`Self::append_entries`].
    pub async fn install_snapshot(
        &self,
        chunk: InstallSnapshotRequest<C>,
    ) -> Result<InstallSnapshotResponse<C::NodeId>, RaftError<C::NodeId, InstallSnapshotError>>
    where
        C::SnapshotData: AsyncRead + AsyncWrite + AsyncSeek + Unpin,
    {
        let admitted = self.inner.state.backend.admit_snapshot(Some(chunk.data.len())).await;
        let _admitted = admitted.map_err(|error| RaftError::Fatal(write_logs(error).into()))?;
        self.inner.raft.install_snapshot(chunk).await
    }

    /// As `Raft::install_full_snapshot`, after
    /// [`StoreHandle::admit_snapshot`](crate::StoreHandle::admit_snapshot).
    ///
    /// # Errors
    /// Those of `Raft::install_full_snapshot`, and a refusal as in [`Self::append_entries`].
    pub async fn install_full_snapshot(
        &self,
        vote: Vote<C::NodeId>,
        snapshot: Snapshot<C>,
    ) -> Result<SnapshotResponse<C::NodeId>, Fatal<C::NodeId>> {
        let _admitted = self.inner.state.backend.admit_snapshot(None).await.map_err(write_logs)?;
        self.inner.raft.install_full_snapshot(vote, snapshot).await
    }

    /// As `Raft::vote`. A recovering node rejects candidates that may lack what it has lost.
    ///
    /// # Errors
    /// Those of `Raft::vote`.
    pub async fn vote(
        &self,
        request: VoteRequest<C::NodeId>,
    ) -> Result<VoteResponse<C::NodeId>, RaftError<C::NodeId>> {
        let Inner { raft, state, .. } = &*self.inner;
        let candidate = request.vote.leader_id().voted_for();
        if state.accepts_candidate(candidate, &request.last_log_id) {
            return raft.vote(request).await;
        }
        Ok(VoteResponse { vote_granted: false, ..raft.vote(probe::<C>()).await? })
    }

    /// As [`StoreHandle::check`](crate::StoreHandle::check). Call it before `client_write`.
    ///
    /// # Errors
    /// As [`StoreHandle::check`](crate::StoreHandle::check).
    pub async fn check(&self, command: &C::D) -> Result<(), Error>
    where
        K: Codec<C::D>,
    {
        self.inner.state.check_len(crate::codec::command_len::<C::D, K>(command)?).await
    }

    /// The progress of the recovery, or `None` if the node votes normally.
    #[must_use]
    pub fn recovery(&self) -> Option<RecoveryStatus<C::NodeId>> {
        self.inner.state.status()
    }

    /// Sets how long a recovering node waits for a leader before it accepts a plain
    /// majority: 30 s by default, forever for `None`. Zero ends a wait in progress.
    pub fn set_grace_period(&self, period: Option<Duration>) {
        self.inner.state.set_grace_period(period);
    }

    /// The age of the oldest unfinished write or sync in the log's directory. Takes no lock, so it
    /// also answers while the disk is stalled.
    #[must_use]
    pub fn oldest_pending_io(&self) -> Option<Duration> {
        self.inner.state.backend.state().oldest_pending_io()
    }

    /// As [`StoreHandle::shortage`](crate::StoreHandle::shortage).
    #[must_use]
    pub fn shortage(&self) -> Option<String> {
        self.inner.state.backend.runner.shortages.cause()
    }

    /// Shuts openraft down, waits for any snapshot in progress, and syncs and releases the log. The
    /// group can then be removed, or the directory reopened. Clones of the node may remain, but a
    /// [`SharedLog`](crate::SharedLog) delays the close until it is dropped. The call ends any wait
    /// for a shortage, and can be cancelled and repeated.
    ///
    /// # Errors
    /// `Raft` if the shutdown failed; `Log` if the final sync failed. The log is released
    /// regardless.
    pub async fn close(&self) -> Result<(), Error> {
        self.inner.state.close(self.inner.raft.shutdown()).await
    }
}

/// Ensures that the state machine and its snapshot continue the log.
async fn prepare_machine<C: Config>(
    backend: &Arc<Backend>,
    machine: &mut impl RaftStateMachine<C>,
) -> Result<(), Error> {
    let (applied, _) = machine.applied_state().await.map_err(Error::raft)?;
    let applied = applied.as_ref().map(entry_id::<C>).transpose()?;
    let snapshot = machine.get_current_snapshot().await.map_err(Error::raft)?;
    let covered = snapshot.and_then(|snapshot| snapshot.meta.last_log_id);
    let build_snapshot = async {
        let mut builder = machine.get_snapshot_builder().await;
        builder.build_snapshot().await.map(drop).map_err(Error::raft)
    };
    align_with_machine(backend, applied, covered.map(|id| id.index), build_snapshot).await
}

/// Probes the voters until the log has caught up or the node has stopped.
async fn recover<C: Config>(
    node: Weak<Inner<C>>,
    mut network: impl RaftNetworkFactory<C>,
    timing: Timing,
) {
    let timeout = Duration::from_millis(timing.election_timeout_max);
    let started = <C::AsyncRuntime as AsyncRuntime>::Instant::now();
    // Clients are kept between rounds, because each usually owns a connection.
    let (mut clients, mut clients_membership) = (Vec::new(), None);
    while let Some(node) = node.upgrade() {
        let Inner { raft, state, start_vote, .. } = &*node;
        // Read the members from openraft's state and not from its metrics, because the metrics show
        // no members until openraft first publishes them.
        let members =
            raft.with_raft_state(|raft| raft.membership_state.effective().membership().clone());
        let Ok(members) = members.await else { return };
        if clients_membership.as_ref() != Some(&members) {
            clients.clear();
            for id in members.voter_ids().filter(|id| *id != state.id).collect::<Vec<_>>() {
                let Some(address) = members.get_node(&id) else { continue };
                clients.push((id.clone(), network.new_client(id, address).await));
            }
            clients_membership = Some(members.clone());
        }
        let mut probes = Vec::new();
        for (from, client) in &mut clients {
            let from = from.clone();
            probes.push(async move {
                let response = client.vote(probe::<C>(), RPCOption::new(timeout));
                let VoteResponse { vote, last_log_id, .. } =
                    C::AsyncRuntime::timeout(timeout, response).await.ok()?.ok()?;
                let is_leader = vote >= *start_vote && is_leader_vote::<C>(&vote, &from);
                Some(Answer { from, last: last_log_id, is_leader })
            });
        }
        let sent = started.elapsed();
        let answers = join_all(probes).await;
        state.record(members.get_joint_config(), answers, sent..started.elapsed());
        // The metrics show a snapshot only once its installation has succeeded.
        let installed = raft.metrics().borrow().snapshot.as_ref().map(|id| id.index);
        if let Some(index) = installed {
            state.record_snapshot(index).await;
        }
        if state.try_finish(log_id::<C>).await {
            return node.resume_elections();
        }
        drop(node);
        C::AsyncRuntime::sleep(Duration::from_millis(timing.heartbeat_interval)).await;
    }
}

impl<C: Config, N: RaftNetworkFactory<C>> RaftNetworkFactory<C> for SharedFactory<N> {
    type Network = N::Network;

    async fn new_client(&mut self, target: C::NodeId, node: &C::Node) -> N::Network {
        self.0.lock().await.new_client(target, node).await
    }
}

/// A request with the initial vote, which cannot change the receiver's vote.
fn probe<C: Config>() -> VoteRequest<C::NodeId> {
    VoteRequest::new(Vote::default(), None)
}

fn is_leader_vote<C: Config>(vote: &Vote<C::NodeId>, node: &C::NodeId) -> bool {
    vote.is_committed() && vote.leader_id().voted_for().as_ref() == Some(node)
}

impl<C: Config, K> Deref for Node<C, K> {
    type Target = Raft<C>;

    fn deref(&self) -> &Self::Target {
        &self.inner.raft
    }
}

impl<C: Config, K> Clone for Node<C, K> {
    fn clone(&self) -> Self {
        Self { inner: Arc::clone(&self.inner), _codec: PhantomData }
    }
}

impl<C: Config, K> fmt::Debug for Node<C, K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("id", &self.inner.state.id).finish_non_exhaustive()
    }
}
