//! openraft 0.9 restarts with a state machine that has its own disk, with and without `Node`.

use std::{collections::BTreeSet, io::Cursor, sync::Arc, time::Duration};

use hardlog::fs::sim::{Model, Rng, SimFs};
use hardlog_openraft::v0_9::message_pack::{LogStore, Node, StateMachine};
use openraft09::{
    Config, Entry, EntryPayload, Membership, Raft, RaftSnapshotBuilder, Snapshot, SnapshotMeta,
    Vote,
    raft::AppendEntriesRequest,
    storage::{RaftLogStorage, RaftLogStorageExt, RaftStateMachine},
    testing::{blank_ent, log_id},
};
use tokio::time::{sleep, timeout};

use crate::{
    app::{Config09 as C, Lines},
    cluster_0_9::scenarios::Link,
    power_cuts::open,
};

fn store(disk: &SimFs) -> LogStore<C> {
    LogStore::inline(open(disk))
}

fn machine(disk: &SimFs) -> StateMachine<C, Lines> {
    StateMachine::open(&store(disk), Lines::default()).unwrap()
}

fn synced_part(disk: &SimFs) -> SimFs {
    disk.crash_images(Model::Strict, 1, &mut Rng::new(1)).next().unwrap().fs
}

/// Starts node 1.
async fn start(is_plain: bool, log: LogStore<C>, machine: StateMachine<C, Lines>) -> Raft<C> {
    let config = Arc::new(Config { enable_elect: false, ..Config::default() });
    if is_plain {
        return Raft::new(1, config, Link::default(), log, machine).await.unwrap();
    }
    Raft::clone(&Node::start(1, config, Link::default(), log, machine).await.unwrap())
}

fn membership(index: u64, voters: &[u64]) -> Entry<C> {
    let voters = vec![voters.iter().copied().collect()];
    let payload = EntryPayload::Membership(Membership::new(voters, BTreeSet::from([1])));
    Entry { log_id: log_id(1, 1, index), payload }
}

#[tokio::test(start_paused = true)]
async fn a_retiring_leader_resumes_with_its_latest_committed_id_after_a_power_cut() {
    for is_reopened in [false, true] {
        let disk = SimFs::new(1);
        let mut log = store(&disk);
        log.save_vote(&Vote::new_committed(1, 1)).await.unwrap();
        let entries = [membership(0, &[1, 2]), blank_ent::<C>(1, 1, 1), membership(2, &[2, 3])];
        log.blocking_append(entries).await.unwrap();
        if is_reopened {
            drop(log);
            log = store(&disk);
        }
        for index in 0..=1 {
            log.save_committed(Some(log_id(1, 1, index))).await.unwrap();
        }
        for is_plain in [true, false] {
            let mut log = store(&synced_part(&disk));
            assert_eq!(log.read_committed().await.unwrap(), Some(log_id(1, 1, 1)));
            let raft = start(is_plain, log, machine(&SimFs::new(2))).await;
            assert!(raft.with_raft_state(|state| state.server_state.is_leader()).await.unwrap());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn no_leader_resumes_if_a_repair_has_copied_entries_of_a_later_term() {
    for (term, resumes) in [(1, true), (2, false)] {
        for committed in [log_id(1, 1, 0), log_id(term, 1, 1)] {
            let disk = SimFs::new(1);
            let mut log = store(&disk);
            log.save_vote(&Vote::new_committed(1, 1)).await.unwrap();
            let last = Entry { log_id: log_id(term, 1, 1), ..membership(1, &[2, 3]) };
            log.blocking_append([membership(0, &[1, 2]), last]).await.unwrap();
            log.save_committed(Some(committed)).await.unwrap();
            let vote = store(&synced_part(&disk)).read_vote().await.unwrap().unwrap();
            assert_eq!(vote.committed, resumes, "term {term}, committed {committed}");
        }
    }
}

/// Sends a snapshot through entry 20 of term 2, with an append right after it if it is invalid.
async fn install(raft: &Raft<C>, is_invalid: bool) {
    let meta = SnapshotMeta { last_log_id: Some(log_id(2, 2, 20)), ..SnapshotMeta::default() };
    let data = if is_invalid { vec![0xFF] } else { Vec::new() };
    let snapshot = Snapshot { meta, snapshot: Box::new(Cursor::new(data)) };
    let installed = raft.install_full_snapshot(Vote::new_committed(4, 2), snapshot);
    let appended = async { is_invalid && append(raft).await };
    let both = timeout(Duration::from_secs(10), async { tokio::join!(installed, appended) });
    let (installed, is_appended) = both.await.unwrap();
    assert_eq!(installed.is_err(), is_invalid);
    assert!(!is_appended);
    sleep(Duration::from_secs(1)).await;
}

async fn append(raft: &Raft<C>) -> bool {
    let request = AppendEntriesRequest {
        vote: Vote::new_committed(4, 2),
        prev_log_id: Some(log_id(2, 2, 20)),
        entries: vec![blank_ent::<C>(4, 2, 21)],
        leader_commit: None,
    };
    raft.append_entries(request).await.is_ok_and(|response| response.is_success())
}

#[tokio::test(start_paused = true)]
async fn a_node_restarts_after_a_failed_and_after_a_finished_installation() {
    for is_plain in [true, false] {
        let mut disks = [SimFs::new(1), SimFs::new(2)];
        let mut log = store(&disks[0]);
        log.save_vote(&Vote::new_committed(4, 2)).await.unwrap();
        log.blocking_append([membership(0, &[1, 2]), blank_ent::<C>(1, 1, 1)]).await.unwrap();
        for is_invalid in [true, false] {
            disks = disks.map(|disk| disk.kill_image());
            assert_eq!(open(&disks[0]).prev_id(), None);
            install(&start(is_plain, store(&disks[0]), machine(&disks[1])).await, is_invalid).await;
        }
        disks = disks.map(|disk| disk.kill_image());
        assert!(append(&start(is_plain, store(&disks[0]), machine(&disks[1])).await).await);
        assert_eq!(open(&synced_part(&disks[0])).first_log_index(), 21);
    }
}

/// openraft repeats a lost purge only if the last log id is below that of the snapshot.
#[tokio::test]
async fn a_deferred_purge_leaves_no_entry_of_a_later_term_before_the_snapshot() {
    let disk = SimFs::new(1);
    let mut log = store(&disk);
    log.save_vote(&Vote::new_committed(4, 2)).await.unwrap();
    log.blocking_append([blank_ent::<C>(1, 1, 0), blank_ent::<C>(3, 3, 1)]).await.unwrap();
    log.purge(log_id(2, 2, 20)).await.unwrap();
    assert_eq!(open(&synced_part(&disk)).last_log_index(), Some(0));
}

#[tokio::test(start_paused = true)]
async fn a_node_whose_log_has_lost_applied_entries_builds_a_snapshot_that_covers_them() {
    for is_already_purged in [false, true] {
        let entry = |index| blank_ent::<C>(1, 2, index);
        let mut machine = machine(&SimFs::new(1));
        machine.apply((0..3).map(entry)).await.unwrap();
        machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
        machine.apply((3..6).map(entry)).await.unwrap();
        let mut log = store(&SimFs::new(2));
        log.blocking_append((0..4).map(entry)).await.unwrap();
        if is_already_purged {
            log.purge(log_id(1, 2, 5)).await.unwrap();
        }
        log.save_vote(&Vote::new_committed(1, 2)).await.unwrap();
        let snapshot = start(false, log, machine).await.get_snapshot().await.unwrap().unwrap();
        assert_eq!(snapshot.meta.last_log_id, Some(log_id(1, 2, 5)));
    }
}
