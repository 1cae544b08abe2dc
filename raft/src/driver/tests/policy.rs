//! Behaviour that a `Policy` governs: snapshots, log retention, `maybe_lost` and slow leaders.

use std::collections::BTreeSet;

use hardlog::fs::sim::Model;

use super::cluster::{REPLACED, TestCluster};
use crate::message::{Body, NodeId};

#[test]
fn the_snapshot_interval_scales_with_snapshot_size_only_if_the_policy_enables_it() {
    let snapshots = |factor| {
        let mut cluster = TestCluster::new(1, 1, 500);
        cluster.policy.snapshot_size_factor = factor;
        cluster.kill(1);
        cluster.settle(&"x".repeat(5000));
        let mut indexes = BTreeSet::new();
        for i in 0..40 {
            cluster.settle(&format!("{REPLACED}{i:1000}"));
            indexes
                .extend(cluster.machine(1).driver.log().snapshot_mark().map(|mark| mark.id.index));
        }
        indexes.len()
    };
    assert_eq!(snapshots(0), 40);
    assert!((3..=5).contains(&snapshots(2)), "40 kB of entries and a snapshot of 5 kB");
}

#[test]
fn maybe_lost_survives_reaching_the_commit_index_a_trim_and_a_restart() {
    let mut cluster = TestCluster::new(3, 1, 1 << 30);
    cluster.settle("first");
    let leader = cluster.leader().unwrap();
    let follower = 1 + leader % 3;
    // Raft messages are delivered, but the request for the leader's last index is not.
    let replicate = |cluster: &mut TestCluster| {
        (1..=3).for_each(|id| cluster.sync(id));
        cluster.tick(leader);
        cluster.propose(leader, "x".repeat(3000));
        std::mem::take(&mut cluster.wire).into_iter().for_each(|message| cluster.deliver(message));
    };
    let lost = (0..50).find_map(|_| {
        cluster.rounds(10);
        replicate(&mut cluster);
        cluster.power_cut(follower, Model::Strict);
        cluster.status(follower).maybe_lost
    });
    let lost = lost.expect("a power cut tears a write");
    (0..30).for_each(|_| replicate(&mut cluster));
    cluster.snapshot(follower);
    assert!(cluster.machine(follower).driver.log().first_log_index() > lost);
    cluster.kill(follower);
    assert_eq!(cluster.status(follower).maybe_lost, Some(lost));
    cluster.rounds(40);
    cluster.kill(follower);
    assert_eq!(cluster.status(follower).maybe_lost, None);
}

/// Proposes a command and replicates it, without a tick and without a sync on the leader.
fn commit_on_followers(cluster: &mut TestCluster, leader: NodeId, command: &str) {
    cluster.propose(leader, command.to_owned());
    while !cluster.wire.is_empty() {
        std::mem::take(&mut cluster.wire).into_iter().for_each(|message| cluster.deliver(message));
        (1..=3).filter(|id| *id != leader).for_each(|id| cluster.sync(id));
    }
}

#[test]
fn clients_do_not_wait_for_a_leader_whose_syncs_take_a_single_tick() {
    let mut cluster = TestCluster::new(3, 1, 1 << 30);
    cluster.settle("first");
    let leader = cluster.leader().unwrap();
    commit_on_followers(&mut cluster, leader, "measured");
    cluster.tick(leader);
    cluster.sync(leader);
    commit_on_followers(&mut cluster, leader, "second");
    assert_eq!(cluster.done.lock().unwrap().last().unwrap(), "second");
    cluster.power_cut(leader, Model::Strict);
    cluster.settle("last");
    cluster.check();
}

#[test]
fn a_slow_leader_transfers_leadership_only_if_the_policy_allows_it() {
    for allowed in [true, false] {
        let mut cluster = TestCluster::new(3, 1, 1 << 30);
        cluster.policy.slow_leader_transfer = allowed;
        (1..=3).for_each(|id| cluster.kill(id));
        cluster.settle("first");
        let leader = cluster.leader().unwrap();
        for tick in 0..400 {
            commit_on_followers(&mut cluster, leader, "load");
            (1..=3).for_each(|id| cluster.tick(id));
            if tick % 20 == 0 {
                cluster.sync(leader);
            }
        }
        assert_eq!(cluster.leader() != Some(leader), allowed);
    }
}

#[test]
fn the_log_is_retained_for_a_lagging_follower_only_up_to_the_limit() {
    for (limit, retained) in [(1 << 20, true), (10_000, false)] {
        let mut cluster = TestCluster::new(3, 1, 1 << 30);
        cluster.policy.catch_up_bytes_max = Some(limit);
        (1..=3).for_each(|id| cluster.kill(id));
        cluster.settle("first");
        let leader = cluster.leader().unwrap();
        let follower = 1 + leader % 3;
        let needed = cluster.machine(follower).core().last_id().index + 1;
        // The follower answers heartbeats, but receives no entries.
        for round in 0..60 {
            cluster.propose(leader, format!("{REPLACED}{round:1000}"));
            if round == 50 {
                cluster.snapshot(leader);
            }
            for id in 1..=3 {
                cluster.tick(id);
                cluster.sync(id);
            }
            let mut wire = std::mem::take(&mut cluster.wire);
            wire.retain(|m| m.to != follower || matches!(m.body, Body::Heartbeat { .. }));
            wire.into_iter().for_each(|message| cluster.deliver(message));
        }
        let first = cluster.machine(leader).driver.log().first_log_index();
        assert_eq!(first <= needed, retained, "the log starts at {first} with a limit of {limit}");
        cluster.settle("last");
        cluster.check();
        assert_eq!(cluster.machine(follower).driver.log().snapshot_mark().is_none(), retained);
    }
}
