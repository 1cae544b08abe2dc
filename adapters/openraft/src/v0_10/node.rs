//! Node: an `openraft::Raft` that recovers from a power cut without an operator.
//!
//! A probe is a vote request of term 0. It changes nothing at the receiver, and the response
//! carries the receiver's vote and last log id. Recovery therefore needs no new RPC, and works with
//! peers on any log store.

mod append;

use std::{
    fmt,
    marker::PhantomData,
    ops::Deref,
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::join_all;
use openraft::{
    Instant, Raft, RaftLogReader, RaftNetworkFactory, RaftSnapshotBuilder,
    errors::RaftError,
    network::{NetSnapshot, NetVote, RPCOption},
    raft::{VoteRequest, VoteResponse},
    storage::{RaftLogStorage, RaftStateMachine},
    type_config::{
        TypeConfigExt,
        alias::{LogIdOf, VoteOf},
    },
    vote::{RaftLeaderId, RaftLeaderIdExt, RaftVote},
};

use super::{
    Codecs, Config, LogStore,
    log::{entry_id, log_id},
    release::is_alpha,
    voters::voter_sets,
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
pub struct Node<C: Config, SM: RaftStateMachine<C>, K = MessagePack> {
    inner: Arc<Inner<C, SM>>,
    _codec: PhantomData<fn() -> K>,
}

struct Inner<C: Config, SM: RaftStateMachine<C>> {
    raft: Raft<C, SM>,
    state: NodeState<C::NodeId, LogIdOf<C>>,
    start_vote: Option<VoteOf<C>>,
    /// The application's configuration, without the adjustments for a recovery.
    config: Arc<openraft::Config>,
}

impl<C: Config, SM: RaftStateMachine<C>> Drop for Inner<C, SM> {
    /// A clone of the `Raft` may outlive the node, and nothing else would let it campaign again.
    fn drop(&mut self) {
        if self.state.abandon_recovery() {
            self.resume_elections();
        }
    }
}

impl<C: Config, SM: RaftStateMachine<C>> Inner<C, SM> {
    /// Undoes only what the recovery changed, because the application may have enabled elections.
    fn resume_elections(&self) {
        if self.config.enable_elect {
            self.raft.runtime_config().elect(true);
        }
    }

    /// Starts the election that `enable_leader_restore` would have started without the recovery,
    /// unless the node has seen another leader or candidate since.
    async fn restore_leader(&self) {
        let is_own =
            |vote: &VoteOf<C>| vote.is_committed() && *vote.leader_id().node_id() == self.state.id;
        let Some(start_vote) = self.start_vote.clone().filter(is_own) else { return };
        if self.config.enable_elect || !restores_leader::<C>(&self.config) {
            return;
        }
        let is_unchanged = self
            .raft
            .with_raft_state(move |raft| raft.vote_ref().leader_id() == start_vote.leader_id());
        if is_unchanged.await.unwrap_or(false) {
            // This fails only if the node has stopped.
            drop(self.raft.trigger().elect(false).await);
        }
    }
}

impl<C: Config, SM: RaftStateMachine<C>, K: Codecs<C>> Node<C, SM, K> {
    /// Starts a node, as `Raft::new` does. `machine` may be any state machine.
    ///
    /// `enable_leader_restore` takes effect only after any recovery, and never with an alpha of
    /// openraft. `allow_log_reversion` is on unless `config` sets it.
    ///
    /// With an alpha, a restart first waits for `election_timeout_max`, so that the node does not
    /// vote during a lease that it has granted. Stable releases renew the lease by themselves.
    ///
    /// # Errors
    /// `CodecMismatch`; `VoteLost` if [`open_log`](crate::open_log) found a truncated log;
    /// `MachineBehind` if `machine` has lost state that the log no longer covers; `Raft` if
    /// openraft cannot start; `Log` if the log cannot be written.
    pub async fn start<N>(
        id: C::NodeId,
        config: Arc<openraft::Config>,
        network: N,
        mut log: LogStore<C, K>,
        mut machine: SM,
    ) -> Result<Self, Error>
    where
        N: RaftNetworkFactory<C>,
        N::Network: NetSnapshot<C, SnapshotData = SM::SnapshotData>,
    {
        log.check_codec_async().await?;
        log.backend.reader().confirm_vote();
        let start_vote = log.get_log_reader().await.read_vote().await.map_err(Error::raft)?;
        let timing = Timing {
            heartbeat_interval: config.heartbeat_interval,
            election_timeout_max: config.election_timeout_max,
        };
        let state = NodeState::new(id.clone(), &log.backend, timing).await?;
        prepare_machine(&log.backend, &mut machine).await?;
        let is_recovering = state.status().is_some();
        let adjusted = openraft::Config {
            enable_elect: config.enable_elect && !is_recovering,
            enable_leader_restore: Some(restores_leader::<C>(&config) && !is_recovering),
            allow_log_reversion: config.allow_log_reversion.or(Some(true)),
            ..(*config).clone()
        };
        if is_alpha::<C>() && (start_vote.is_some() || is_recovering) {
            C::sleep(Duration::from_millis(config.election_timeout_max)).await;
        }
        let (network, probe_network) = SharedFactory::pair(network);
        let raft = Raft::new(id, Arc::new(adjusted), network, log, machine).await;
        let raft = raft.map_err(Error::raft)?;
        let inner = Arc::new(Inner { raft, state, start_vote, config });
        if is_recovering {
            drop(C::spawn(recover(Arc::downgrade(&inner), probe_network, timing)));
        }
        Ok(Self { inner, _codec: PhantomData })
    }

    /// As `Raft::vote`. A recovering node rejects candidates that may lack what it has lost.
    ///
    /// # Errors
    /// Those of `Raft::vote`.
    pub async fn vote(&self, request: VoteRequest<C>) -> Result<VoteResponse<C>, RaftError<C>> {
        let Inner { raft, state, .. } = &*self.inner;
        let candidate = Some(request.vote.leader_id().node_id().clone());
        if state.accepts_candidate(candidate, &request.last_log_id) {
            return raft.vote(request).await;
        }
        Ok(VoteResponse { vote_granted: false, ..raft.vote(probe(&state.id)).await? })
    }

    /// As `Raft::pre_vote`, with the restriction of [`Node::vote`].
    ///
    /// # Errors
    /// Those of `Raft::pre_vote`.
    pub async fn pre_vote(&self, request: VoteRequest<C>) -> Result<VoteResponse<C>, RaftError<C>> {
        let candidate = Some(request.vote.leader_id().node_id().clone());
        let is_acceptable = self.inner.state.accepts_candidate(candidate, &request.last_log_id);
        let mut response = self.inner.raft.pre_vote(request).await?;
        response.vote_granted &= is_acceptable;
        Ok(response)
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

/// Whether a former leader starts an election when it restarts. With an alpha of openraft, it would
/// resume its term instead, and could then serve stale reads and reuse log ids.
fn restores_leader<C: Config>(config: &openraft::Config) -> bool {
    config.enable_leader_restore != Some(false) && !is_alpha::<C>()
}

/// Ensures that the state machine and its snapshot continue the log.
async fn prepare_machine<C: Config>(
    backend: &Arc<Backend>,
    machine: &mut impl RaftStateMachine<C>,
) -> Result<(), Error> {
    let (applied, _) = machine.applied_state().await.map_err(Error::raft)?;
    let snapshot = machine.get_current_snapshot().await.map_err(Error::raft)?;
    let covered = snapshot.and_then(|snapshot| snapshot.meta.last_log_id);
    // openraft restores a machine that is behind from its current snapshot.
    let restored = applied.as_ref().max(covered.as_ref()).map(entry_id::<C>).transpose()?;
    let build_snapshot = async {
        let Some(mut builder) = machine.try_create_snapshot_builder(true).await else {
            return Ok(());
        };
        builder.build_snapshot().await.map(drop).map_err(Error::raft)
    };
    align_with_machine(backend, restored, covered.map(|id| id.index), build_snapshot).await
}

/// Probes the voters until the log has caught up or the node has stopped.
async fn recover<C: Config, SM: RaftStateMachine<C>>(
    node: Weak<Inner<C, SM>>,
    mut network: impl RaftNetworkFactory<C>,
    timing: Timing,
) {
    let timeout = Duration::from_millis(timing.election_timeout_max);
    let started = C::now();
    // Clients are kept between rounds, because each usually owns a connection.
    let (mut clients, mut clients_membership) = (Vec::new(), None);
    while let Some(node) = node.upgrade() {
        let Inner { raft, state, start_vote, .. } = &*node;
        // Read the members from openraft's state and not from its metrics, because the metrics show
        // no members until openraft first publishes them.
        let members = raft.with_raft_state(|raft| Arc::clone(raft.membership_state.effective()));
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
                let response = client.vote(probe(&from), RPCOption::new(timeout));
                let VoteResponse { vote, last_log_id, .. } =
                    C::timeout(timeout, response).await.ok()?.ok()?;
                let is_current = start_vote.as_ref().is_none_or(|start| {
                    RaftVote::partial_cmp(&vote, start).is_some_and(std::cmp::Ordering::is_ge)
                });
                let is_leader =
                    is_current && vote.is_committed() && *vote.leader_id().node_id() == from;
                Some(Answer { from, last: last_log_id, is_leader })
            });
        }
        let sent = started.elapsed();
        let answers = join_all(probes).await;
        state.record(&voter_sets::<C>(&members), answers, sent..started.elapsed());
        if state.try_finish(log_id::<C>).await {
            node.resume_elections();
            return node.restore_leader().await;
        }
        drop(node);
        C::sleep(Duration::from_millis(timing.heartbeat_interval)).await;
    }
}

impl<C: Config, N: RaftNetworkFactory<C>> RaftNetworkFactory<C> for SharedFactory<N> {
    type Network = N::Network;

    async fn new_client(&mut self, target: C::NodeId, node: &C::Node) -> N::Network {
        self.0.lock().await.new_client(target, node).await
    }

    async fn new_heartbeat_client(&mut self, target: C::NodeId, node: &C::Node) -> N::Network {
        self.0.lock().await.new_heartbeat_client(target, node).await
    }

    async fn new_snapshot_client(&mut self, target: C::NodeId, node: &C::Node) -> N::Network {
        self.0.lock().await.new_snapshot_client(target, node).await
    }
}

/// A request with the initial vote of node `to`, which cannot change that node's vote.
fn probe<C: Config>(to: &C::NodeId) -> VoteRequest<C> {
    let leader = C::LeaderId::new_with_default_term(to.clone());
    VoteRequest::new(VoteOf::<C>::from_leader_id(leader, false), None)
}

impl<C: Config, SM: RaftStateMachine<C>, K> Deref for Node<C, SM, K> {
    type Target = Raft<C, SM>;

    fn deref(&self) -> &Self::Target {
        &self.inner.raft
    }
}

impl<C: Config, SM: RaftStateMachine<C>, K> Clone for Node<C, SM, K> {
    fn clone(&self) -> Self {
        Self { inner: Arc::clone(&self.inner), _codec: PhantomData }
    }
}

impl<C: Config, SM: RaftStateMachine<C>, K> fmt::Debug for Node<C, SM, K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("id", &self.inner.state.id).finish_non_exhaustive()
    }
}
