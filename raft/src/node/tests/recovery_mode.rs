//! Recovery mode must end whenever the peers can help, and must keep what the node knew before.

use std::net::TcpListener;

use hardlog::{
    Entry, Log,
    fs::DiskFs,
    inspect::{self, VerifyOptions},
    internal::slots::CONFIGURATION_SLOTS,
};
use hardlog_effort::files::{flip, offset_of};

use super::{
    cluster::{Cluster, SEGMENT, until},
    repair::{
        corrupt_header, corrupt_snapshots, filled, segments, with_learner, with_segments,
        with_snapshots,
    },
};
use crate::{
    NodeId,
    payload::Payload,
    restriction::{self, Restriction},
    status::{RecoveryState, VotingRestriction},
    types::RepairConfig,
};

fn open(cluster: &Cluster, id: NodeId) -> Log {
    let config = cluster.config(id);
    Log::open(config.dir, config.log).unwrap().0
}

/// Appends entries that no peer has, each in its own batch.
fn append_uncommitted(log: &mut Log, count: u64) {
    let term = log.last_id().unwrap().term;
    for _ in 0..count {
        let entry = Entry::new(log.next_log_index(), term, Payload::command(b"uncommitted"));
        log.append(&[entry]).unwrap();
        log.sync().unwrap();
    }
}

fn await_repair(cluster: &Cluster, id: NodeId) {
    until("the node is repaired", || {
        let status = cluster.status(id);
        status.standing == RecoveryState::Whole && status.leader.is_some()
    });
}

#[test]
fn a_repair_that_loses_the_tail_keeps_a_lost_vote() {
    let mut cluster = with_segments();
    let mut log = open(&cluster, 1);
    restriction::record(&mut log, VotingRestriction::LostVote).unwrap();
    append_uncommitted(&mut log, 1);
    log.close().unwrap();
    corrupt_header(&cluster.dir(1), 0);
    cluster.restart(1);
    until("the repair has ended", || cluster.status(1).standing != RecoveryState::Patient);
    cluster.shutdown(1);
    let restriction = Restriction::of(&open(&cluster, 1)).unwrap();
    assert_eq!(restriction.reason, VotingRestriction::LostVote);
}

#[test]
fn a_gap_past_the_end_of_the_peers_logs_is_repaired_on_an_idle_cluster() {
    let mut cluster = with_segments();
    let mut log = open(&cluster, 1);
    append_uncommitted(&mut log, 40);
    log.close().unwrap();
    corrupt_header(&cluster.dir(1), 3);
    (1..=3).for_each(|id| cluster.restart(id));
    await_repair(&cluster, 1);
    cluster.agree();
    cluster.shutdown(1);
    cluster.restart(1);
    cluster.write("end");
    cluster.agree();
}

#[test]
fn a_recovering_node_dials_the_addresses_that_its_peers_announce() {
    let mut cluster = with_snapshots();
    until("node 2 has taken a snapshot", || {
        cluster.handle(2).take_snapshot();
        cluster.status(2).snapshot == cluster.status(2).last
    });
    (1..=3).for_each(|id| cluster.shutdown(id));
    corrupt_snapshots(&cluster.dir(1));
    cluster.restart(1);
    for id in 2..=3 {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        cluster.peers.insert(id, listener.local_addr().unwrap());
        cluster.move_to(id, listener);
    }
    await_repair(&cluster, 1);
}

#[test]
fn a_founder_finds_its_peers_although_its_newest_state_is_corrupt() {
    let mut cluster = Cluster::start(1);
    cluster.add_voter(2);
    cluster.add_voter(3);
    let mut cluster = filled(cluster);
    // The new segment holds the membership only in its State.
    let mut log = open(&cluster, 1);
    append_uncommitted(&mut log, 1);
    log.close().unwrap();
    flip(&segments(&cluster.dir(1)).pop().unwrap(), 0x2000 + 17);
    (2..=3).for_each(|id| cluster.restart(id));
    cluster.peers.retain(|id, _| *id == 1);
    cluster.restart(1);
    await_repair(&cluster, 1);
}

/// A cluster whose founder is stopped, and has trimmed the segments in which it added the others.
fn founder_with_one_segment() -> Cluster {
    let mut cluster = Cluster::start(1);
    cluster.repair = RepairConfig::default();
    cluster.add_voter(2);
    cluster.add_voter(3);
    cluster.agree();
    let large = "x".repeat(usize::try_from(SEGMENT / 16).unwrap());
    let newest = || segments(&cluster.dir(1)).pop();
    let before = newest();
    while newest() == before {
        cluster.write(&large);
    }
    cluster.write("in the new segment");
    cluster.agree();
    until("the older segments are deleted", || {
        cluster.handle(1).take_snapshot();
        segments(&cluster.dir(1)).len() == 1
    });
    cluster.shutdown(1);
    cluster
}

/// With the membership slots lost, a founder took itself for the only member, and refused to start.
#[test]
fn a_founder_finds_its_peers_although_its_only_state_is_corrupt() {
    let mut cluster = founder_with_one_segment();
    let report = inspect::verify(&DiskFs::new(cluster.dir(1)), VerifyOptions::new(), &mut |_| {});
    let slot = report.unwrap().summary.slot(CONFIGURATION_SLOTS[0]).unwrap();
    let [segment] = &segments(&cluster.dir(1))[..] else { panic!("the log has rotated") };
    flip(segment, offset_of(segment, &slot).unwrap());
    cluster.peers.retain(|id, _| *id == 1);
    cluster.restart(1);
    await_repair(&cluster, 1);
    cluster.write("end");
    cluster.agree();
}

#[test]
fn a_sole_voter_that_already_waits_for_a_leader_enters_recovery_mode() {
    let mut cluster = with_learner();
    let mut log = open(&cluster, 1);
    let term = log.hard_state().term;
    restriction::record(&mut log, VotingRestriction::LostTail { term }).unwrap();
    append_uncommitted(&mut log, 1);
    log.close().unwrap();
    corrupt_header(&cluster.dir(1), 0);
    cluster.restart(1);
    until("the repair has ended", || cluster.status(1).standing == RecoveryState::Forgetful);
}
