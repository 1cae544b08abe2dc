//! Tests of scenarios that random runs rarely produce.

use hardlog::fs::{
    Dir,
    sim::{Call, EIO, Effect, Fault, When},
};

use super::*;
use crate::{
    call::AdminRequest,
    sim::scenario::{
        SETTLE_MILLIS, admin_request, cluster_with_leader, commit, leader_and_followers,
        new_cluster, process, request_removal, run_for, setting, stall_syncs, take_snapshot,
    },
};
use crate::{
    membership::{Change, Member},
    sim::null_machine::NullStateMachine,
};

#[test]
fn a_rolled_back_disk_is_rejected_at_every_start_even_if_it_cannot_record_the_rejection() {
    let mut cluster = cluster_with_leader(setting());
    let id = (1..=3).find(|id| cluster.leader() != Some(*id)).unwrap();
    cluster.back_up(id);
    assert!(cluster.hosts[&id].backup.is_some(), "the disk should have been copied");
    cluster.network.heal();
    cluster.stop_process(id, End::Kill);
    cluster.start(id);
    run_for(&mut cluster, 2000);
    assert!(cluster.roll_back(id), "a peer has seen a higher counter");
    cluster.network.heal();
    for start in 1..=20 {
        cluster.start(id);
        let host = cluster.hosts.get_mut(&id).unwrap();
        let disk = host.disk.clone();
        let next = When::Kind(Call::Write, disk.count(Call::Write));
        disk.inject(Fault::from_then_on(next, Effect::Fail(EIO)));
        assert!(std::mem::take(&mut host.rejected_by_peer), "start {start}");
        run_for(&mut cluster, 500);
        assert!(cluster.hosts[&id].process.is_none(), "start {start}: the node is still running");
        assert!(!cluster.hosts[&id].retired, "start {start}: the node persisted the rejection");
    }
}

#[test]
fn repeatedly_starting_a_clone_stops_no_node() {
    let mut cluster = cluster_with_leader(setting());
    for id in 1..=3 {
        for _ in 0..5 {
            cluster.start_clone(id);
            run_for(&mut cluster, 300);
        }
        cluster.stop_process(id, End::Kill);
        cluster.start(id);
        run_for(&mut cluster, 1000);
        assert!(cluster.hosts[&id].process.is_some(), "node {id} stopped");
    }
}

#[test]
fn a_disk_that_was_copied_while_full_is_writable_and_rejected_after_a_rollback() {
    // A log on a full disk opens read-only and starts no new incarnation.
    let mut cluster = cluster_with_leader(setting());
    let [_, id, _] = leader_and_followers(&cluster);
    let copied_incarnation = process(&mut cluster, id).log().incarnation();
    // Without the preallocated file, the next start needs space for a segment.
    let disk = &cluster.hosts[&id].disk;
    disk.names(Dir::Tmp).iter().for_each(|name| disk.remove_file(Dir::Tmp, name));
    disk.set_capacity(Some(0));
    cluster.back_up(id);
    cluster.network.heal();
    cluster.stop_process(id, End::Kill);
    cluster.start(id);
    run_for(&mut cluster, 2000);

    assert!(cluster.roll_back(id), "a peer has seen a higher counter");
    cluster.network.heal();
    cluster.start(id);
    assert!(process(&mut cluster, id).log().incarnation() > copied_incarnation);
    assert!(cluster.hosts[&id].rejected_by_peer);
}

#[test]
fn a_disk_is_wiped_only_once_a_peer_has_a_durable_record_of_it() {
    // Otherwise a crash of the peers would make the wipe undetectable.
    const PEERS: [NodeId; 2] = [2, 3];
    let mut cluster = new_cluster(setting());
    for peer in PEERS {
        stall_syncs(&mut cluster, peer, 2 * SETTLE_MILLIS * 1000);
    }
    assert!(!cluster.wipe(1), "the peers have the record only in memory");
    run_for(&mut cluster, SETTLE_MILLIS);
    for peer in PEERS {
        let seen = crate::boot::seen_peers(process(&mut cluster, peer).log()).unwrap();
        assert!(seen.contains_key(&1));
    }
    assert!(!cluster.wipe(1), "the peers have not synced the record");
    run_for(&mut cluster, 2000);

    assert!(cluster.wipe(1));
    for peer in PEERS {
        cluster.stop_process(peer, End::PowerCut);
        cluster.start(peer);
    }
    cluster.start(1);
    assert!(cluster.hosts[&1].rejected_by_peer);
    assert_eq!(cluster.violation, None);
}

#[test]
fn faults_spare_the_new_majority_as_soon_as_a_removal_is_requested() {
    let mut cluster = cluster_with_leader(setting());
    let [leader, removed, remaining] = leader_and_followers(&cluster);
    assert!(cluster.can_lose(Some(remaining), None));
    // With a scheduling delay, a coin toss decides whether the leader's next round is deferred.
    cluster.setting.lag = 1000;
    let defers_round = |seed: &u64| !chance(&mut Rng::new(*seed), 500);
    cluster.rng = Rng::new((0..100).find(defers_round).unwrap());

    request_removal(&mut cluster, removed);
    assert!(cluster.hosts[&leader].round_scheduled, "the round should have been deferred");
    assert!(!cluster.can_lose(Some(remaining), None), "both remaining voters are needed");
}

#[test]
fn a_node_with_a_corrupt_snapshot_fetches_one_in_recovery_mode() {
    let mut cluster = cluster_with_leader(Setting { heals: true, ..setting() });
    let [_, id, _] = leader_and_followers(&cluster);
    let entry = commit(&mut cluster, "only in the snapshot");
    take_snapshot(&mut cluster, id);
    cluster.corrupt_snapshots(id);
    cluster.start(id);
    assert!(cluster.is_recovering(id));
    // The peers have no snapshot, and take one for its second request.
    run_for(&mut cluster, 1000);
    assert_eq!(process(&mut cluster, id).applied(), entry.index);
}

#[test]
fn old_snapshots_are_deleted_once_a_newer_mark_is_durable() {
    let mut cluster = cluster_with_leader(Setting { snapshots_kept: Some(1), ..setting() });
    for _ in 0..3 {
        commit(&mut cluster, "before a snapshot");
        take_snapshot(&mut cluster, 1);
    }
    assert_eq!(cluster.hosts[&1].disk.names(Dir::Snapshots).len(), 1);
}

#[test]
fn a_stalled_raft_thread_handles_its_requests_afterwards() {
    let mut cluster = cluster_with_leader(setting());
    let [leader, ..] = leader_and_followers(&cluster);
    let before = cluster.checks.committed();
    cluster.stall_raft_thread(leader, SETTLE_MILLIS * 1000);
    cluster.process_for_client(leader).unwrap().propose(&"queued".into(), |_| {});
    run_for(&mut cluster, SETTLE_MILLIS - 1);
    assert_eq!(process(&mut cluster, leader).core().last_id().index, before);
    run_for(&mut cluster, SETTLE_MILLIS);
    assert_eq!(cluster.checks.committed(), before + 1);
}

#[test]
fn a_second_cluster_with_the_same_ids_stops_no_node_of_either() {
    let [mut live, mut staging] = [7, 8].map(|seed| {
        let mut cluster =
            SimCluster::new(setting(), seed, Box::new(|_| Box::new(NullStateMachine)));
        run_for(&mut cluster, 2000);
        let [leader, ..] = leader_and_followers(&cluster);
        let add = Change::AddLearner {
            id: cluster.add_host(),
            member: Member::default(),
            promote: false,
        };
        let call = crate::call::Call::new(&std::sync::Arc::default(), |_| {});
        admin_request(&mut cluster, leader, AdminRequest::Change(add, call));
        cluster
    });
    // The live nodes expect a node 4, and have not met it yet.
    staging.start(4);
    run_for(&mut staging, 1000);
    run_for(&mut live, 1000);
    assert!(process(&mut staging, 4).core().commit() > 0);
    for id in 1..=3 {
        for other in (1..=4).filter(|other| *other != id) {
            let own = &process(&mut live, id).handshaker;
            let foreign = &process(&mut staging, other).handshaker;
            assert!(handshake::perform_handshake(own, foreign, true).is_some());
            assert!(handshake::perform_handshake(foreign, own, true).is_some());
        }
    }
    commit(&mut live, "after");
    commit(&mut staging, "after");
}
