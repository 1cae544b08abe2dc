//! A `Node` that catches up by a snapshot ends its recovery, even if no write follows.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use hardlog::fs::sim::SimFs;
use hardlog_openraft::v0_9::{
    Node,
    message_pack::{LogStore, StateMachine},
};
use openraft09::{
    BasicNode, Entry, EntryPayload, Membership, RaftNetwork, RaftNetworkFactory, Snapshot,
    SnapshotMeta, StoredMembership, Vote,
    error::{Infallible, InstallSnapshotError, RPCError, RaftError},
    network::RPCOption,
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest,
        InstallSnapshotResponse, VoteRequest, VoteResponse,
    },
    storage::RaftLogStorageExt,
    testing::log_id,
};
use tokio::time::sleep;

use crate::{
    app::{Config09 as C, Lines},
    power::{LARGE_LEN, PowerCut, new_disk, open_logs},
};

const LEADER_LAST: u64 = 20;

type Failure<E = Infallible> = RPCError<u64, BasicNode, RaftError<u64, E>>;

/// Node 1, which only answers probes.
struct IdleLeader;

impl RaftNetworkFactory<C> for IdleLeader {
    type Network = Self;

    async fn new_client(&mut self, _: u64, _: &BasicNode) -> Self {
        Self
    }
}

impl RaftNetwork<C> for IdleLeader {
    async fn append_entries(
        &mut self,
        _: AppendEntriesRequest<C>,
        _: RPCOption,
    ) -> Result<AppendEntriesResponse<u64>, Failure> {
        panic!("the other node never leads")
    }

    async fn vote(
        &mut self,
        _: VoteRequest<u64>,
        _: RPCOption,
    ) -> Result<VoteResponse<u64>, Failure> {
        let last_log_id = Some(log_id(1, 1, LEADER_LAST));
        Ok(VoteResponse { vote: Vote::new_committed(1, 1), vote_granted: false, last_log_id })
    }

    async fn install_snapshot(
        &mut self,
        _: InstallSnapshotRequest<C>,
        _: RPCOption,
    ) -> Result<InstallSnapshotResponse<u64>, Failure<InstallSnapshotError>> {
        panic!("the other node never leads")
    }
}

/// With the application's own state machine, the purge for the snapshot waits for the next write.
#[tokio::test(start_paused = true)]
async fn a_snapshot_in_the_applications_own_state_machine_ends_the_recovery() {
    let store = |disk: &SimFs| LogStore::<C>::inline(open_logs(disk, 1).remove(0));
    let disk = new_disk(1, 1);
    let mut log = store(&disk);
    let cut = PowerCut::during_next_append(&disk);
    let payload = EntryPayload::Normal("x".repeat(LARGE_LEN));
    log.blocking_append([Entry { log_id: log_id(1, 1, 0), payload }]).await.unwrap();
    let machine = StateMachine::open(&store(&new_disk(2, 1)), Lines::default()).unwrap();
    let node = Node::start(2, Arc::default(), IdleLeader, store(&cut.torn_disk()), machine);
    let node = node.await.unwrap();
    assert!(node.recovery().is_some());

    let members = Membership::new(vec![BTreeSet::from([1, 2])], ());
    let meta = SnapshotMeta {
        last_log_id: Some(log_id(1, 1, LEADER_LAST)),
        last_membership: StoredMembership::new(Some(log_id(1, 1, 1)), members),
        snapshot_id: String::new(),
    };
    let snapshot = Snapshot { meta, snapshot: Box::default() };
    node.install_full_snapshot(Vote::new_committed(1, 1), snapshot).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    assert_eq!(node.recovery(), None);
}
