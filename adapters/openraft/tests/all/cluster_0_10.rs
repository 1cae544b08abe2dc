//! Runs the cluster scenarios on openraft 0.10.

#[path = "cluster/full_disk.rs"]
mod full_disk;
#[path = "cluster/scenarios.rs"]
mod scenarios;

use std::{collections::BTreeMap, ops::Range, sync::Arc, time::Duration};

use futures_util::{StreamExt, stream};
use hardlog::{
    SnapshotReader,
    fs::sim::{Model, Rng, SimFs},
};
use hardlog_openraft::{
    MessagePack,
    v0_10::{self, LogStore, StateMachine},
};
use openraft::{
    BasicNode, Config, RaftNetworkFactory, RaftNetworkV2, RaftSnapshotBuilder,
    errors::{RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::RPCOption,
    raft::{AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse},
    storage::{IOFlushed, RaftLogStorage, RaftStateMachine},
    type_config::alias::{SnapshotMetaOf, SnapshotOf, VoteOf},
};

use self::scenarios::Link;
use crate::{
    app::{Advanced as C, Lines},
    log::{entry, id},
    power::{LARGE_LEN, PowerCut, new_disk, open_logs},
    transfers::receive,
};

type Node = v0_10::Node<C, StateMachine<C, Lines, MessagePack>>;
type Raft = openraft::Raft<C, StateMachine<C, Lines, MessagePack>>;
type Vote = VoteOf<C>;

/// The settings of a node that starts no election.
fn passive_config() -> Config {
    Config { enable_elect: false, enable_leader_restore: Some(false), ..Config::default() }
}

fn down(error: impl std::error::Error + 'static) -> RPCError<C> {
    Unreachable::new(&error).into()
}

impl RaftNetworkV2<C> for Link {
    type SnapshotData = SnapshotReader;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<C>,
        _: RPCOption,
    ) -> Result<AppendResult<C>, RPCError<C>> {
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

#[tokio::test(start_paused = true)]
async fn a_former_leader_without_enable_elect_is_restored_in_a_new_term() {
    let start = async |disk, enable_elect, restores| {
        let config =
            Config { enable_elect, enable_leader_restore: Some(restores), ..Config::default() };
        let store = LogStore::inline(open_logs(&disk, 1).remove(0));
        let machine = StateMachine::open(&store, Lines::default()).unwrap();
        Node::start(1, Arc::new(config), Link::default(), store, machine).await.unwrap()
    };
    let disk = new_disk(1, 1);
    let node = start(disk.clone(), true, true).await;
    node.initialize(BTreeMap::from([(1, BasicNode::default())])).await.unwrap();
    node.wait(None).applied_index_at_least(Some(1), "leads").await.unwrap();
    let term = async |node: &Node| node.with_raft_state(|it| it.vote_ref().leader_id.term).await;
    let old_term = term(&node).await.unwrap();
    let intact = disk.kill_image();
    let cut = PowerCut::during_next_append(&disk);
    node.client_write("x".repeat(LARGE_LEN)).await.unwrap();
    // With the torn log, the election waits for the end of the recovery.
    for disk in [intact, cut.torn_disk()] {
        for restores in [false, true] {
            let node = start(disk.kill_image(), false, restores).await;
            tokio::time::sleep(Duration::from_millis(100)).await;
            assert_eq!(node.current_leader().await, restores.then_some(1));
            assert_eq!(term(&node).await.unwrap(), old_term + u64::from(restores));
        }
    }
}

/// openraft refuses to start if the log has entries of an older term at or after the applied index.
#[tokio::test(start_paused = true)]
async fn a_node_restarts_after_its_own_state_machine_has_replaced_conflicting_entries() {
    let store = |disk: &SimFs| LogStore::inline(open_logs(disk, 1).remove(0));
    let machine = |disk| StateMachine::open(&store(disk), Lines::default()).unwrap();
    let start = |log, machine| Node::start(1, Arc::default(), Link::default(), log, machine);
    let log_disk = new_disk(1, 1);
    let machine_disk = new_disk(2, 1);
    let first_machine = machine(&machine_disk);
    let files = first_machine.snapshots();
    let node = start(store(&log_disk), first_machine).await.unwrap();
    let uncommitted = AppendEntriesRequest {
        vote: VoteOf::<C>::new_committed(1, 2),
        prev_log_id: None,
        entries: (0..10).map(|index| entry(1, 2, index)).collect(),
        leader_commit: None,
    };
    assert!(node.append_entries(uncommitted).await.unwrap().is_ok());
    let meta = SnapshotMetaOf::<C> { last_log_id: Some(id(2, 3, 5)), ..Default::default() };
    let snapshot = receive::<C, MessagePack>(&files, &meta, b"").unwrap();
    let snapshot = SnapshotOf::<C, SnapshotReader> { meta, snapshot };
    node.install_full_snapshot(VoteOf::<C>::new_committed(2, 3), snapshot).await.unwrap();

    let synced = log_disk.crash_images(Model::Strict, 1, &mut Rng::new(1)).next().unwrap().fs;
    let machine_disk = machine_disk.kill_image();
    start(store(&synced), machine(&machine_disk)).await.unwrap();
}

/// openraft applies committed entries before the local log has synced them. It then purges the log
/// up to the applied entry, and can catch up a follower only with a snapshot that reaches as far.
#[tokio::test(start_paused = true)]
async fn a_node_restarts_after_its_own_state_machine_has_applied_unsynced_entries() {
    let store = |seed| LogStore::inline(open_logs(&new_disk(seed, 1), 1).remove(0));
    let committed =
        |indexes: Range<u64>| stream::iter(indexes.map(|index| Ok((entry(1, 2, index), None))));
    let mut machine = StateMachine::open(&store(1), Lines::default()).unwrap();
    machine.apply(committed(0..3)).await.unwrap();
    machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
    machine.apply(committed(3..6)).await.unwrap();
    let mut log = store(2);
    log.save_vote(&VoteOf::<C>::new_committed(1, 2)).await.unwrap();
    log.append((0..4).map(|index| entry(1, 2, index)), IOFlushed::noop()).await.unwrap();

    let node = Node::start(1, Arc::default(), Link::default(), log, machine).await.unwrap();
    let snapshot = node.get_snapshot().await.unwrap().unwrap();
    assert_eq!(snapshot.meta.last_log_id, Some(id(1, 2, 5)));
}

/// A power cut has lost the purge after an installation, and the machine starts without its state.
#[tokio::test(start_paused = true)]
async fn a_log_that_ends_before_the_snapshot_of_a_transient_machine_is_purged_at_the_start() {
    let snapshots = LogStore::inline(open_logs(&new_disk(1, 1), 1).remove(0));
    let open = || StateMachine::<C, Lines, MessagePack>::open(&snapshots, Lines::default());
    let (mut earlier, mut machine) = (open().unwrap(), open().unwrap());
    earlier
        .apply(stream::iter((0..=20).map(|index| Ok((entry(2, 1, index), None)))))
        .await
        .unwrap();
    earlier.get_snapshot_builder().await.build_snapshot().await.unwrap();
    assert_eq!(machine.applied_state().await.unwrap().0, None);
    let log = open_logs(&new_disk(2, 1), 1).remove(0);
    let (reader, mut log) = (log.reader(), LogStore::inline(log));
    log.save_vote(&VoteOf::<C>::new_committed(4, 2)).await.unwrap();
    log.append([entry(3, 5, 0)], IOFlushed::noop()).await.unwrap();

    let _node = Node::start(1, Arc::default(), Link::default(), log, machine).await.unwrap();
    assert_eq!(reader.prev_id().map(|id| id.index), Some(20));
}

#[tokio::test(start_paused = true)]
async fn a_follower_on_the_plain_store_honors_its_leaders_lease_after_a_restart() {
    let store = |disk: &SimFs| LogStore::inline(open_logs(disk, 1).remove(0));
    let disk = new_disk(1, 1);
    store(&disk).save_vote(&VoteOf::<C>::new_committed(1, 2)).await.unwrap();
    let log = store(&disk);
    let machine = StateMachine::open(&log, Lines::default()).unwrap();
    let raft = Raft::new(1, Arc::default(), Link::default(), log, machine).await.unwrap();
    for is_lease_over in [false, true] {
        let request = VoteRequest::new(VoteOf::<C>::new(2, 3), Some(id(1, 2, 5)));
        assert_eq!(raft.vote(request).await.unwrap().vote_granted, is_lease_over);
        tokio::time::sleep(Duration::from_secs(10)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_of_appends_ends_while_the_disk_is_full() {
    let (disk, node) = full_disk::filled().await;
    full_disk::fill_backlog(&node).await;
    for expected in [0, 1] {
        let responses = node.stream_append(stream::iter([full_disk::request(1)]));
        assert_eq!(
            tokio::time::timeout(Duration::from_secs(1), responses.count()).await,
            Ok(expected)
        );
        disk.set_capacity(None);
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_requests_of_a_stream_count_until_they_are_answered() {
    let (disk, node) = full_disk::filled().await;
    disk.set_capacity(None);
    tokio::time::sleep(Duration::from_secs(1)).await;
    let vote = Vote::new_committed(9, 2);
    let requests =
        [1, 16 << 20].map(|len| AppendEntriesRequest { vote, ..full_disk::request(len) });
    let mut responses = Box::pin(node.stream_append(stream::iter(requests)));
    tokio::time::sleep(Duration::from_millis(10)).await;
    for _ in 0..2 {
        let refusal = node.append_entries(full_disk::request(1)).await.unwrap_err().to_string();
        assert!(refusal.contains("is busy"), "{refusal}");
        assert!(responses.next().await.unwrap().unwrap().is_ok());
    }
    assert!(node.append_entries(full_disk::request(1)).await.is_ok());
}

fn first_command(command: String) -> openraft::type_config::alias::EntryOf<C> {
    openraft::entry::RaftEntry::new_normal(id(0, 2, 0), command)
}

async fn send_outdated_snapshot(node: &Node) -> Result<(), String> {
    let options = hardlog::Options::new().background(false).create_if_missing(true);
    let (log, _) =
        hardlog::Log::open_on(Arc::new(SimFs::new(2)), options.segment_size(64 << 10)).unwrap();
    let meta = SnapshotMetaOf::<C> { last_log_id: Some(id(0, 2, 5)), ..Default::default() };
    let file = receive::<C, MessagePack>(&log.snapshots(), &meta, b"");
    let snapshot = SnapshotOf::<C, SnapshotReader> { meta, snapshot: file.unwrap() };
    let installed = node.install_full_snapshot(Vote::new_committed(0, 2), snapshot).await;
    installed.map(drop).map_err(|error| error.to_string())
}
