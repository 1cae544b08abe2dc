//! A network whose nodes call each other directly, without serialization.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use hardlog_openraft::{SharedLog, v0_10::Node};
use openraft::{
    BasicNode, OptionalSend, Raft, RaftNetworkFactory, RaftNetworkV2,
    errors::{RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::RPCOption,
    raft::{AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse},
    type_config::alias::{SnapshotOf, VoteOf},
};

use crate::{C, machine::Counter};

/// A running node.
#[derive(Clone)]
pub enum Member {
    Hardlog(Node<C, Counter>),
    Plain(Raft<C, Counter>, SharedLog),
    Other(Raft<C, Counter>),
}

impl Member {
    pub fn raft(&self) -> &Raft<C, Counter> {
        match self {
            Self::Hardlog(node) => node,
            Self::Plain(raft, _) | Self::Other(raft) => raft,
        }
    }
}

#[derive(Clone, Default)]
pub struct Network(Arc<Mutex<BTreeMap<u64, Member>>>);

impl Network {
    pub fn members(&self) -> MutexGuard<'_, BTreeMap<u64, Member>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl RaftNetworkFactory<C> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, _: &BasicNode) -> Peer {
        Peer { network: self.clone(), target }
    }
}

pub struct Peer {
    network: Network,
    target: u64,
}

impl Peer {
    fn member(&self) -> Result<Member, Unreachable<C>> {
        let member = self.network.members().get(&self.target).cloned();
        member.ok_or_else(|| Unreachable::from_string("the node is not running"))
    }
}

impl RaftNetworkV2<C> for Peer {
    type SnapshotData = ();

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<C>,
        _: RPCOption,
    ) -> Result<AppendResult<C>, RPCError<C>> {
        let response = match self.member()? {
            Member::Hardlog(node) => node.append_entries(request).await,
            other => other.raft().append_entries(request).await,
        };
        Ok(response.map_err(|e| Unreachable::new(&e))?)
    }

    async fn vote(
        &mut self,
        request: VoteRequest<C>,
        _: RPCOption,
    ) -> Result<VoteResponse<C>, RPCError<C>> {
        let response = match self.member()? {
            Member::Hardlog(node) => node.vote(request).await,
            Member::Plain(raft, _) | Member::Other(raft) => raft.vote(request).await,
        };
        Ok(response.map_err(|e| Unreachable::new(&e))?)
    }

    async fn full_snapshot(
        &mut self,
        _: VoteOf<C>,
        _: SnapshotOf<C, ()>,
        _: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<C>, StreamingError<C>> {
        Err(Unreachable::<C>::from_string("snapshots are disabled").into())
    }
}
