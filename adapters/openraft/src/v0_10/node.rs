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
use openraft::{
    Raft, RaftLogReader, RaftNetworkFactory,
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

use super::{Codecs, Config, LogStore, log::log_id};
use crate::{
    Codec, Error, MessagePack, RecoveryStatus,
    node::{Answer, NodeState},
};

/// The supported way to run openraft on hardlog. Cheap to clone.
///
/// If the log reports `maybe_lost`, the node restricts its voting until it has caught up, and then
/// clears the flag. It dereferences to [`Raft`], but vote requests must go to [`Node::vote`]:
/// `Raft::vote` bypasses the rule, and so does an election that the application triggers.
pub struct Node<C: Config, SM: RaftStateMachine<C>, K = MessagePack> {
    inner: Arc<Inner<C, SM>>,
    _codec: PhantomData<fn() -> K>,
}

struct Inner<C: Config, SM: RaftStateMachine<C>> {
    raft: Raft<C, SM>,
    state: NodeState<C::NodeId, LogIdOf<C>>,
    start_vote: Option<VoteOf<C>>,
}

impl<C: Config, SM: RaftStateMachine<C>, K: Codecs<C>> Node<C, SM, K> {
    /// Starts a node, as `Raft::new` does. `machine` may be any state machine.
    ///
    /// Unless `config` sets them, `allow_log_reversion` is on and `enable_leader_restore` is off.
    /// The latter is always off for a recovering node.
    ///
    /// # Errors
    /// `CodecMismatch`; `VoteLost` if [`open_log`](crate::open_log) found a truncated log and the
    /// node is not the only voter; `Raft` if openraft cannot start; `Log` if the log cannot be
    /// written.
    pub async fn start<N>(
        id: C::NodeId,
        config: Arc<openraft::Config>,
        network: N,
        mut log: LogStore<C, K>,
        machine: SM,
    ) -> Result<Self, Error>
    where
        N: RaftNetworkFactory<C> + Clone,
        N::Network: NetSnapshot<C, SnapshotData = SM::SnapshotData>,
    {
        log.check_codec()?;
        let start_vote = log.get_log_reader().await.read_vote().await.map_err(Error::raft)?;
        let state = NodeState::new(id.clone(), Arc::clone(&log.backend)).await?;
        let is_recovering = state.status().is_some();
        let adjusted = openraft::Config {
            enable_elect: config.enable_elect && !is_recovering,
            // A leader that resumed its term would reuse the log ids of the entries it lost.
            enable_leader_restore: Some(
                config.enable_leader_restore == Some(true) && !is_recovering,
            ),
            allow_log_reversion: config.allow_log_reversion.or(Some(true)),
            ..(*config).clone()
        };
        let raft = Raft::new(id, Arc::new(adjusted), network.clone(), log, machine).await;
        let inner = Arc::new(Inner { raft: raft.map_err(Error::raft)?, state, start_vote });
        let node = Self { inner, _codec: PhantomData };
        if node.inner.state.is_vote_lost && !node.is_only_voter().await? {
            node.close().await?;
            return Err(Error::VoteLost);
        }
        if is_recovering {
            drop(C::spawn(recover(Arc::downgrade(&node.inner), network, config)));
        }
        Ok(node)
    }

    async fn is_only_voter(&self) -> Result<bool, Error> {
        let Inner { raft, state, .. } = &*self.inner;
        let members =
            raft.with_raft_state(|raft| raft.membership_state.effective().membership().clone());
        Ok(members.await.map_err(Error::raft)?.voter_ids().eq([state.id.clone()]))
    }

    /// As `Raft::vote`. A recovering node rejects candidates that may lack what it has lost.
    ///
    /// # Errors
    /// Those of `Raft::vote`.
    pub async fn vote(&self, request: VoteRequest<C>) -> Result<VoteResponse<C>, RaftError<C>> {
        let Inner { raft, state, .. } = &*self.inner;
        if state.accepts(&request.last_log_id) {
            return raft.vote(request).await;
        }
        Ok(VoteResponse { vote_granted: false, ..raft.vote(probe(&state.id)).await? })
    }

    /// As `Raft::pre_vote`, with the restriction of [`Node::vote`].
    ///
    /// # Errors
    /// Those of `Raft::pre_vote`.
    pub async fn pre_vote(&self, request: VoteRequest<C>) -> Result<VoteResponse<C>, RaftError<C>> {
        let is_acceptable = self.inner.state.accepts(&request.last_log_id);
        let mut response = self.inner.raft.pre_vote(request).await?;
        response.vote_granted &= is_acceptable;
        Ok(response)
    }

    /// Checks that the log can store `command`. Call it before `client_write`, because openraft
    /// stops the node if an append fails.
    ///
    /// # Errors
    /// `Encode`, `Undecodable`; `Log` with `TooLarge` if the command does not fit a batch.
    pub fn check(&self, command: &C::D) -> Result<(), Error>
    where
        K: Codec<C::D>,
    {
        self.inner.state.check::<C::D, K>(command)
    }

    /// The progress of the recovery, or `None` if the node votes normally.
    #[must_use]
    pub fn recovery(&self) -> Option<RecoveryStatus<C::NodeId>> {
        self.inner.state.status()
    }

    /// Sets how long a recovering node waits for an absent voter before it accepts a plain
    /// majority: 30 s by default, forever for `None`. Zero ends a wait in progress.
    pub fn set_grace_period(&self, period: Option<Duration>) {
        self.inner.state.set_grace_period(period);
    }

    /// The age of the oldest unfinished write or sync in the log's directory. Takes no lock, so it
    /// also answers while the disk is stalled.
    #[must_use]
    pub fn oldest_pending_io(&self) -> Option<Duration> {
        self.inner.state.reader.oldest_pending_io()
    }

    /// Shuts openraft down, waits for any snapshot in progress, and syncs and releases the log. The
    /// group can then be removed, or the directory reopened. Clones of the node may remain, but a
    /// [`SharedLog`](crate::SharedLog) delays the close until it is dropped.
    ///
    /// # Errors
    /// `Raft` if the shutdown failed; `Log` if the final sync failed. The log is released
    /// regardless.
    pub async fn close(&self) -> Result<(), Error> {
        let stopped = self.inner.raft.shutdown().await.map_err(Error::raft);
        self.inner.state.close().await.and(stopped)
    }
}

/// Probes the voters until the log has caught up or the node has stopped.
async fn recover<C: Config, SM: RaftStateMachine<C>>(
    node: Weak<Inner<C, SM>>,
    mut network: impl RaftNetworkFactory<C>,
    config: Arc<openraft::Config>,
) {
    let timeout = Duration::from_millis(config.election_timeout_max);
    // Clients are kept between rounds, because each usually owns a connection.
    let (mut clients, mut clients_membership) = (Vec::new(), None);
    while let Some(node) = node.upgrade() {
        let Inner { raft, state, start_vote } = &*node;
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
        state.record(members.get_joint_config(), join_all(probes).await);
        if state.try_finish(log_id::<C>).await {
            return raft.runtime_config().elect(config.enable_elect);
        }
        drop(node);
        C::sleep(Duration::from_millis(config.heartbeat_interval)).await;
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
