//! Commands that are large for the free space of their disks.

use super::cluster::{REPLACED, TestCluster};
use crate::{ProposeError, message::NodeId};

const MIB: u64 = 1 << 20;

fn start(size: u64) -> (TestCluster, NodeId) {
    let mut cluster = TestCluster::new(size, 1, 1 << 30);
    cluster.segment_size = 8 * MIB;
    (1..=size).for_each(|id| cluster.kill(id));
    cluster.settle("first");
    let leader = cluster.leader().unwrap();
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

#[test]
fn with_the_least_space_that_is_accepted_a_command_and_later_ones_are_written() {
    let cases = [(7, 1), (0, 1), (0, 3), (3, 3), (5, 3), (6, 1), (6, 2), (7, 3), (8, 1), (14, 2)];
    for (earlier_count, len) in cases.into_iter().take(hardlog_effort::budget(2, cases.len())) {
        let (mut cluster, leader) = start(1);
        (0..earlier_count).for_each(|_| assert!(write(&mut cluster, leader, 1000 << 10)));
        let mut free = len * MIB;
        loop {
            set_free(&mut cluster, leader, free);
            if write(&mut cluster, leader, len * MIB) {
                break;
            }
            free += MIB / 8;
            assert!(free <= (len + 3) * MIB, "{len} MiB after {earlier_count} are refused");
        }
        (0..8).for_each(|_| assert!(write(&mut cluster, leader, 100)));
    }
}

#[test]
fn a_command_needs_room_for_those_that_are_on_their_way() {
    let (mut cluster, leader) = start(3);
    (1..=3).filter(|id| *id != leader).for_each(|id| set_free(&mut cluster, id, 5 * MIB));
    (0..4).for_each(|_| cluster.propose(leader, command(2 * MIB)));
    cluster.rounds(30);
    assert_eq!(*cluster.refused.lock().unwrap(), [ProposeError::Busy; 3]);
    cluster.settle("small");
    cluster.check();
}

#[test]
fn a_stale_reply_refuses_nothing_and_a_silent_voter_is_awaited_only_once() {
    let (mut cluster, leader) = start(3);
    (1..=3).filter(|id| *id != leader).for_each(|id| set_free(&mut cluster, id, MIB));
    assert!(!write(&mut cluster, leader, MIB));
    (1..=3).for_each(|id| cluster.machine(id).disk.set_capacity(None));
    cluster.loses_room_notices = true;
    cluster.rounds(20);
    cluster.propose(leader, command(MIB));
    cluster.propose(leader, "after".to_owned());
    cluster.rounds(30);
    assert_eq!(*cluster.done.lock().unwrap(), [command(MIB), "after".to_owned()]);
    assert!(write(&mut cluster, leader, MIB));
}

/// A refused command never makes the disk full, which is what otherwise starts a trim.
#[test]
fn nodes_trim_their_logs_to_make_room_for_a_refused_command() {
    for size in [1, 3] {
        let (mut cluster, leader) = start(size);
        (0..9).for_each(|_| assert!(write(&mut cluster, leader, 1000 << 10)));
        let tight: Vec<_> = (1..=size).filter(|id| size == 1 || *id != leader).collect();
        tight.iter().for_each(|id| set_free(&mut cluster, *id, 2 * MIB));
        assert!(!write(&mut cluster, leader, MIB));
        // These logs have no background worker that would delete the trimmed segments.
        for id in tight {
            let log = cluster.machine(id).driver.log_mut();
            assert_eq!(log.first_log_index(), log.next_log_index());
            log.reclaim().unwrap();
        }
        cluster.rounds(20);
        assert!(write(&mut cluster, leader, MIB), "{size} nodes");
    }
}
