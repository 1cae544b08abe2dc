//! Behaviour that a `Policy` governs: snapshots, log retention, `maybe_lost` and slow leaders.

use std::collections::BTreeSet;

use hardlog::fs::sim::Model;

use super::rig::{REPLACED, Rig};
use crate::message::{Body, NodeId};

#[test]
fn the_snapshot_interval_scales_with_snapshot_size_only_if_the_policy_enables_it() {
    let snapshots = |factor| {
        let mut rig = Rig::new(1, 1, 500);
        rig.policy.snapshot_size_factor = factor;
        rig.kill(1);
        rig.settle(&"x".repeat(5000));
        let mut indexes = BTreeSet::new();
        for i in 0..40 {
            rig.settle(&format!("{REPLACED}{i:1000}"));
            indexes.extend(rig.machine(1).driver.log().snapshot_mark().map(|mark| mark.id.index));
        }
        indexes.len()
    };
    assert_eq!(snapshots(0), 40);
    assert!((3..=5).contains(&snapshots(2)), "40 kB of entries and a snapshot of 5 kB");
}

#[test]
fn maybe_lost_survives_reaching_the_commit_index_a_trim_and_a_restart() {
    let mut rig = Rig::new(3, 1, 1 << 30);
    rig.settle("first");
    let leader = rig.leader().unwrap();
    let follower = 1 + leader % 3;
    // Raft messages are delivered, but the request for the leader's last index is not.
    let replicate = |rig: &mut Rig| {
        (1..=3).for_each(|id| rig.sync(id));
        rig.tick(leader);
        rig.propose(leader, "x".repeat(3000));
        std::mem::take(&mut rig.wire).into_iter().for_each(|message| rig.deliver(message));
    };
    let lost = (0..50).find_map(|_| {
        rig.rounds(10);
        replicate(&mut rig);
        rig.power_cut(follower, Model::Strict);
        rig.status(follower).maybe_lost
    });
    let lost = lost.expect("a power cut tears a write");
    (0..30).for_each(|_| replicate(&mut rig));
    rig.snapshot(follower);
    assert!(rig.machine(follower).driver.log().first_log_index() > lost);
    rig.kill(follower);
    assert_eq!(rig.status(follower).maybe_lost, Some(lost));
    rig.rounds(40);
    rig.kill(follower);
    assert_eq!(rig.status(follower).maybe_lost, None);
}

/// Proposes a command and replicates it, without a tick and without a sync on the leader.
fn commit_on_followers(rig: &mut Rig, leader: NodeId, command: &str) {
    rig.propose(leader, command.to_owned());
    while !rig.wire.is_empty() {
        std::mem::take(&mut rig.wire).into_iter().for_each(|message| rig.deliver(message));
        (1..=3).filter(|id| *id != leader).for_each(|id| rig.sync(id));
    }
}

#[test]
fn clients_do_not_wait_for_a_leader_whose_syncs_take_a_single_tick() {
    let mut rig = Rig::new(3, 1, 1 << 30);
    rig.settle("first");
    let leader = rig.leader().unwrap();
    commit_on_followers(&mut rig, leader, "measured");
    rig.tick(leader);
    rig.sync(leader);
    commit_on_followers(&mut rig, leader, "second");
    assert_eq!(rig.done.lock().unwrap().last().unwrap(), "second");
    rig.power_cut(leader, Model::Strict);
    rig.settle("last");
    rig.check();
}

#[test]
fn a_slow_leader_transfers_leadership_only_if_the_policy_allows_it() {
    for allowed in [true, false] {
        let mut rig = Rig::new(3, 1, 1 << 30);
        rig.policy.slow_leader_transfer = allowed;
        (1..=3).for_each(|id| rig.kill(id));
        rig.settle("first");
        let leader = rig.leader().unwrap();
        for tick in 0..400 {
            commit_on_followers(&mut rig, leader, "load");
            (1..=3).for_each(|id| rig.tick(id));
            if tick % 20 == 0 {
                rig.sync(leader);
            }
        }
        assert_eq!(rig.leader() != Some(leader), allowed);
    }
}

#[test]
fn the_log_is_retained_for_a_lagging_follower_only_up_to_the_limit() {
    for (limit, retained) in [(1 << 20, true), (10_000, false)] {
        let mut rig = Rig::new(3, 1, 1 << 30);
        rig.policy.catch_up_bytes_max = Some(limit);
        (1..=3).for_each(|id| rig.kill(id));
        rig.settle("first");
        let leader = rig.leader().unwrap();
        let follower = 1 + leader % 3;
        let needed = rig.machine(follower).core().last_id().index + 1;
        // The follower answers heartbeats, but receives no entries.
        for round in 0..60 {
            rig.propose(leader, format!("{REPLACED}{round:1000}"));
            if round == 50 {
                rig.snapshot(leader);
            }
            for id in 1..=3 {
                rig.tick(id);
                rig.sync(id);
            }
            let mut wire = std::mem::take(&mut rig.wire);
            wire.retain(|m| m.to != follower || matches!(m.body, Body::Heartbeat { .. }));
            wire.into_iter().for_each(|message| rig.deliver(message));
        }
        let first = rig.machine(leader).driver.log().first_log_index();
        assert_eq!(first <= needed, retained, "the log starts at {first} with a limit of {limit}");
        rig.settle("last");
        rig.check();
        assert_eq!(rig.machine(follower).driver.log().snapshot_mark().is_none(), retained);
    }
}
