//! Commands that are large for the free space of their disks.

use std::sync::{Arc, mpsc::channel};

use super::cluster::{REPLACED, TestCluster};
use crate::{
    ProposeError,
    call::{Call, Proposal, ProposalKind},
    message::NodeId,
};

const MIB: u64 = 1 << 20;

fn start(size: u64, segment_size: u64) -> (TestCluster, NodeId) {
    let mut cluster = TestCluster::new(size, 1, 1 << 30);
    cluster.segment_size = segment_size;
    (1..=size).for_each(|id| cluster.kill(id));
    cluster.settle("first");
    let leader = cluster.leader().unwrap();
    (cluster, leader)
}

/// Starts a cluster, and writes commands of 1000 KiB that replace each other.
fn start_after(size: u64, earlier_count: u64) -> (TestCluster, NodeId) {
    let (mut cluster, leader) = start(size, 8 * MIB);
    (0..earlier_count).for_each(|_| assert!(write(&mut cluster, leader, 1000 << 10)));
    (cluster, leader)
}

fn set_free(cluster: &mut TestCluster, id: NodeId, free: u64) {
    let disk = &cluster.machine(id).disk;
    disk.set_capacity(Some(disk.used() + free));
}

fn command(len: u64) -> String {
    format!("{REPLACED}{}", "x".repeat(usize::try_from(len).unwrap()))
}

/// Returns whether a command was acknowledged within a few rounds, or else refused.
fn write(cluster: &mut TestCluster, leader: NodeId, len: u64) -> bool {
    cluster.propose(leader, command(len));
    cluster.rounds(6);
    let refused = std::mem::take(&mut *cluster.refused.lock().unwrap());
    let done = std::mem::take(&mut *cluster.done.lock().unwrap());
    let is_done = done.last().is_some_and(|done| done.len() as u64 > len);
    assert_eq!(refused, if is_done { vec![] } else { vec![ProposeError::Busy] }, "{len} bytes");
    is_done
}

/// Repeats a command as a client would, and returns whether any leader has accepted it.
fn retry(cluster: &mut TestCluster, len: u64, count: u32) -> bool {
    (0..count).any(|_| {
        cluster.rounds(60);
        let leader = cluster.leader().unwrap();
        write(cluster, leader, len)
    })
}

#[test]
fn with_the_least_space_that_is_accepted_a_command_is_written() {
    let cases = [(7, 1), (0, 3), (0, 1), (3, 3), (5, 3), (6, 1), (6, 2), (7, 3), (8, 1), (14, 2)];
    for (earlier_count, len) in cases.into_iter().take(hardlog_effort::budget(2, cases.len())) {
        let (mut cluster, leader) = start_after(1, earlier_count);
        // No snapshot makes room meanwhile.
        cluster.machine(leader).applier_is_late = true;
        let next_index = cluster.machine(leader).driver.log().next_log_index();
        let mut free = 0;
        while cluster.machine(leader).core().last_id().index < next_index {
            free += MIB / 8;
            assert!(free <= (len + 3) * MIB, "{len} MiB after {earlier_count} are refused");
            set_free(&mut cluster, leader, free);
            cluster.propose(leader, command(len * MIB));
        }
        let written = cluster.machine(leader).driver.log().next_log_index() - next_index;
        assert_eq!(written, 1, "{len} MiB after {earlier_count}, {free} free");
    }
}

#[test]
fn a_command_that_fits_in_preallocated_space_needs_no_free_space() {
    for size in [1, 3] {
        let (mut cluster, leader) = start_after(size, 3);
        (1..=size).for_each(|id| set_free(&mut cluster, id, 0));
        assert!(write(&mut cluster, leader, 2 * MIB), "{size} nodes");
    }
}

#[test]
fn smaller_commands_continue_after_a_refusal() {
    for (size, earlier_count, free) in [(1, 0, MIB), (3, 0, MIB), (1, 3, 0), (3, 3, 0)] {
        let (mut cluster, leader) = start_after(size, earlier_count);
        (1..=size).for_each(|id| set_free(&mut cluster, id, free));
        assert!(!write(&mut cluster, leader, 7 * MIB));
        (0..8).for_each(|_| assert!(write(&mut cluster, leader, 20_000)));
    }
}

#[test]
fn a_refusal_frees_the_applied_entries_also_while_a_member_is_down() {
    for earlier_count in [6, 14] {
        let (mut cluster, leader) = start(3, 8 * MIB);
        cluster.cut = vec![1 + leader % 3];
        (0..earlier_count).for_each(|_| assert!(write(&mut cluster, leader, 1000 << 10)));
        set_free(&mut cluster, leader, MIB / 2);
        assert!(!write(&mut cluster, leader, 3 * MIB));
        assert!(write(&mut cluster, leader, 3 * MIB), "after {earlier_count}");
    }
}

/// Each node fills its disk to the last command, so that no snapshot fits once it needs one.
#[test]
fn a_node_has_a_recent_snapshot_by_the_time_that_its_disk_is_full() {
    for free in hardlog_effort::budget(14..15, 12..20) {
        let (mut cluster, leader) = start(1, 4 * MIB);
        for _ in 0..2 {
            cluster.propose(leader, "x".repeat(900 << 10));
            cluster.rounds(6);
        }
        set_free(&mut cluster, leader, free * MIB);
        for count in 0..30 {
            cluster.settle(&format!("{} {count}", command(700 << 10)));
        }
    }
}

/// A small command follows each snapshot before its trim, and keeps the segment that it is in.
#[test]
fn small_commands_do_not_keep_the_space_of_applied_entries_forever() {
    let (mut cluster, leader) = start(1, 64 * MIB);
    set_free(&mut cluster, leader, 16 * MIB);
    while write_during_snapshot(&mut cluster, leader) {}
    let is_written = (0..3).any(|_| {
        cluster.rounds(410);
        write_during_snapshot(&mut cluster, leader)
    });
    assert!(is_written);
}

fn write_during_snapshot(cluster: &mut TestCluster, leader: NodeId) -> bool {
    cluster.machine(leader).applier_is_late = true;
    cluster.propose(leader, command(4 * MIB));
    cluster.propose(leader, command(1));
    cluster.machine(leader).applier_is_late = false;
    cluster.rounds(6);
    std::mem::take(&mut *cluster.refused.lock().unwrap()).is_empty()
}

#[test]
fn a_leader_that_keeps_lacking_the_space_hands_over_to_a_node_that_has_it() {
    for tight_count in [1, 2] {
        let (mut cluster, leader) = start_after(5, 0);
        let others = (1..=5).filter(|id| *id != leader);
        for id in std::iter::once(leader).chain(others).take(tight_count) {
            set_free(&mut cluster, id, MIB);
        }
        assert!(!write(&mut cluster, leader, 3 * MIB));
        cluster.rounds(200);
        assert_eq!(cluster.leader(), Some(leader), "one command has moved the leadership");
        assert!(retry(&mut cluster, 3 * MIB, 12), "{tight_count} nodes lack the space");
    }
}

#[test]
fn a_command_that_never_fits_causes_few_snapshots_and_elections() {
    let (mut cluster, leader) = start_after(3, 0);
    (1..=3).for_each(|id| set_free(&mut cluster, id, MIB));
    let first_term = cluster.machine(leader).core().term();
    let mut marks = std::collections::BTreeSet::new();
    for _ in 0..40 {
        assert!(!retry(&mut cluster, 2 * MIB, 1) && retry(&mut cluster, 1, 1));
        let logs = cluster.machines.iter().map(|(id, machine)| (*id, machine.driver.log()));
        marks.extend(logs.filter_map(|(id, log)| Some((id, log.snapshot_mark()?.id.index))));
    }
    let elections = cluster.machine(leader).core().term() - first_term;
    // These 5,280 ticks allow each node seven remedies, of which the first is no transfer.
    assert!((1..=3 * 6).contains(&elections) && marks.len() <= 3 * 7, "{elections}, {marks:?}");
}

#[test]
fn a_refused_command_ends_its_call() {
    let kinds = [
        (ProposalKind::First, ProposalKind::SameBatch),
        (ProposalKind::Paced, ProposalKind::PacedNext),
    ];
    for (first, next) in kinds {
        let (mut cluster, leader) = start_after(1, 0);
        set_free(&mut cluster, leader, MIB);
        let (sender, results) = channel();
        let commands = [(1, first), (3 * MIB, next), (2, next), (3, first)];
        let proposals = commands.map(|(len, kind)| {
            let sender = sender.clone();
            let done = move |result: Result<_, _>| sender.send((len, result.err())).unwrap();
            Proposal { data: command(len).into(), call: Call::new(&Arc::default(), done), kind }
        });
        cluster.machine(leader).driver.propose_all(proposals);
        cluster.rounds(6);
        let busy = Some(ProposeError::Busy);
        assert_eq!(
            Vec::from_iter(results.try_iter()),
            [(3 * MIB, busy), (2, busy), (1, None), (3, None)]
        );
    }
}
