//! Snapshots under a `Policy`: their interval, and their effect on `maybe_lost`.

use std::collections::BTreeSet;

use hardlog::fs::sim::Model;

use super::rig::{REPLACED, Rig};

#[test]
fn the_snapshot_interval_grows_with_the_snapshot_only_if_the_policy_says_so() {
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
