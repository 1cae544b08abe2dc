//! Runs the cluster scenarios on openraft 0.10.

#[path = "cluster/scenarios.rs"]
mod scenarios;

use hardlog::SnapshotReader;
use hardlog_openraft::{
    MessagePack,
    v0_10::{self, LogStore, StateMachine},
};
use openraft::{
    BasicNode, Config, RaftNetworkFactory, RaftNetworkV2,
    errors::{RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::RPCOption,
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
    },
    type_config::alias::{SnapshotOf, VoteOf},
};

use self::scenarios::Link;
use crate::app::{Advanced as C, Lines};

type Node = v0_10::Node<C, StateMachine<C, Lines, MessagePack>>;
type Raft = openraft::Raft<C, StateMachine<C, Lines, MessagePack>>;

fn down(error: impl std::error::Error + 'static) -> RPCError<C> {
    Unreachable::new(&error).into()
}

impl RaftNetworkV2<C> for Link {
    type SnapshotData = SnapshotReader;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<C>,
        _: RPCOption,
    ) -> Result<AppendEntriesResponse<C>, RPCError<C>> {
        self.peer().await.map_err(down)?.append_entries(request).await.map_err(down)
    }

    async fn vote(
        &mut self,
        request: VoteRequest<C>,
        _: RPCOption,
    ) -> Result<VoteResponse<C>, RPCError<C>> {
        self.peer().await.map_err(down)?.vote(request).await.map_err(down)
    }

    async fn full_snapshot(
        &mut self,
        _: VoteOf<C>,
        _: SnapshotOf<C, SnapshotReader>,
        _: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<C>, StreamingError<C>> {
        panic!("these scenarios purge nothing")
    }
}
