//! Runs the cluster scenarios on openraft 0.9.

#[expect(clippy::duplicate_mod, reason = "compiled against each version of openraft")]
#[path = "cluster/full_disk.rs"]
mod full_disk;
#[expect(clippy::duplicate_mod, reason = "compiled against each version of openraft")]
#[path = "cluster/scenarios.rs"]
pub(crate) mod scenarios;

use futures_util::FutureExt;
use hardlog_openraft::v0_9::{self, LogStore, StateMachine};
use openraft09::{
    BasicNode, Config, RaftNetwork, RaftNetworkFactory,
    error::{Infallible, InstallSnapshotError, RPCError, RaftError, Unreachable},
    network::RPCOption,
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest,
        InstallSnapshotResponse, VoteRequest, VoteResponse,
    },
};

use self::scenarios::Link;
use crate::app::Config09 as C;

type Node = v0_9::Node<C>;
type Raft = openraft09::Raft<C>;
type Failure<E = Infallible> = RPCError<u64, BasicNode, RaftError<u64, E>>;
type Vote = openraft09::Vote<u64>;

/// The settings of a node that starts no election.
fn passive_config() -> Config {
    Config { enable_elect: false, ..Config::default() }
}

fn down(error: impl std::error::Error + 'static) -> Failure {
    Unreachable::new(&error).into()
}

impl RaftNetwork<C> for Link {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<C>,
        _: RPCOption,
    ) -> Result<AppendEntriesResponse<u64>, Failure> {
        self.peer().await.map_err(down)?.append_entries(request).await.map_err(down)
    }

    async fn vote(
        &mut self,
        request: VoteRequest<u64>,
        _: RPCOption,
    ) -> Result<VoteResponse<u64>, Failure> {
        self.peer().await.map_err(down)?.vote(request).await.map_err(down)
    }

    async fn install_snapshot(
        &mut self,
        _: InstallSnapshotRequest<C>,
        _: RPCOption,
    ) -> Result<InstallSnapshotResponse<u64>, Failure<InstallSnapshotError>> {
        panic!("these scenarios purge nothing")
    }
}

fn first_command(command: String) -> openraft09::Entry<C> {
    let payload = openraft09::EntryPayload::Normal(command);
    openraft09::Entry { log_id: openraft09::LogId::default(), payload }
}

async fn send_outdated_snapshot(node: &Node) -> Result<(), String> {
    let chunk = InstallSnapshotRequest {
        vote: Vote::new_committed(0, 2),
        meta: openraft09::SnapshotMeta::default(),
        offset: 0,
        data: vec![0; 16 << 20],
        done: false,
    };
    node.install_snapshot(chunk).await.map(drop).map_err(|error| error.to_string())
}

/// The store does not wait here. The requests are polled once, before openraft's task can run.
#[tokio::test(start_paused = true)]
async fn unanswered_requests_are_limited_whatever_they_wait_for() {
    let (disk, node) = full_disk::filled().await;
    disk.set_capacity(None);
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    let mut unanswered = [(); 2].map(|()| Box::pin(send_outdated_snapshot(&node)));
    assert!(unanswered.iter_mut().all(|request| request.now_or_never().is_none()));
    assert!(send_outdated_snapshot(&node).await.unwrap_err().contains("is busy"));
    drop(unanswered);
    assert_eq!(send_outdated_snapshot(&node).await, Ok(()));
}
