//! Every request ends, and a node that refuses commands says why.

use std::sync::{Arc, atomic::AtomicUsize, atomic::Ordering};

use super::{cluster::TestCluster, disk_full::fill_disk, late_applier::STALL_ROUNDS};
use crate::{ProposeError, call::Call, status::WriteBlock};

/// Rounds after which the default request timeout has passed.
const TIMEOUT_ROUNDS: u32 = 520;

/// Returns the leader of a cluster whose followers have full disks.
fn leader_of_full_followers() -> (TestCluster, u64) {
    let mut cluster = TestCluster::new(3, 1, 1 << 30);
    cluster.settle("first");
    cluster.rounds(5);
    let leader = cluster.leader().unwrap();
    (1..=3).filter(|id| *id != leader).for_each(|id| fill_disk(&mut cluster, id));
    (cluster, leader)
}

#[test]
fn writes_end_and_reads_continue_while_the_followers_are_full() {
    let (mut cluster, leader) = leader_of_full_followers();
    cluster.propose(leader, "waits".to_owned());
    cluster.rounds(150);
    cluster.propose(leader, "refused".to_owned());
    cluster.rounds(TIMEOUT_ROUNDS);
    assert_eq!(*cluster.refused.lock().unwrap(), [ProposeError::Busy, ProposeError::Unknown]);
    let follower = 1 + leader % 3;
    let blocks =
        |cluster: &TestCluster| [leader, follower].map(|id| cluster.status(id).write_block);
    assert_eq!(blocks(&cluster), [Some(WriteBlock::NoCommit), Some(WriteBlock::DiskFull)]);
    let [served, redirected] = [leader, follower].map(|id| cluster.read(id));
    cluster.rounds(10);
    served.try_recv().unwrap().unwrap();
    assert_eq!(redirected.try_recv(), Ok(Err(ProposeError::NotLeader { leader: Some(leader) })));

    (1..=3).for_each(|id| cluster.machine(id).disk.clear_faults());
    cluster.rounds(30);
    assert_eq!(blocks(&cluster), [None, None], "the block ends without a new command");
    cluster.settle("last");
    cluster.check();
}

/// Proposals stayed in the inbox, where nothing ends them, for a sync that nobody had requested.
#[test]
fn an_unsynced_snapshot_mark_holds_back_no_proposal() {
    for rounds in [5, TIMEOUT_ROUNDS] {
        let (mut cluster, leader) = leader_of_full_followers();
        cluster.propose(leader, "waits".to_owned());
        assert!(cluster.machine(leader).driver.is_writing());
        cluster.rounds(rounds);
        cluster.snapshot(leader);
        let driver = &cluster.machine(leader).driver;
        assert!(driver.log().durable() < driver.log().written());
        assert!(!driver.is_writing(), "after {rounds} rounds");
    }
}

#[test]
fn a_request_is_released_once_its_caller_has_left() {
    let (mut cluster, leader) = leader_of_full_followers();
    let (pending, caller) = (Arc::new(AtomicUsize::new(0)), Arc::new(()));
    let call = Call::new(&pending, |_| {}).awaited_by(&caller);
    cluster.machine(leader).driver.propose(&"x".into(), call);
    cluster.rounds(20);
    assert_eq!(pending.load(Ordering::Relaxed), 1);
    drop(caller);
    cluster.rounds(20);
    assert_eq!(pending.load(Ordering::Relaxed), 0);
}

/// The commands that still waited for admission were dropped with their futures.
#[test]
fn a_command_is_applied_although_its_caller_has_left() {
    const COUNT: usize = 3000;
    let mut cluster = TestCluster::new(1, 1, 1 << 30);
    cluster.settle("first");
    cluster.machine(1).applier_is_late = true;
    let commands: Vec<_> = (0..COUNT).map(|number| number.to_string()).collect();
    for command in &commands {
        let call = Call::new(&Arc::default(), |_| {}).awaited_by(&Arc::new(()));
        cluster.machine(1).driver.propose(&command.clone().into(), call);
    }
    cluster.rounds(20);
    assert!(cluster.machine(1).core().last_id().index < COUNT as u64, "no command is queued");
    cluster.machine(1).applier_is_late = false;
    cluster.rounds(20);
    assert_eq!(cluster.state(1).len(), 1 + COUNT);
    assert_eq!(cluster.state(1)[1..], commands);
}

#[test]
fn a_new_leader_whose_followers_are_full_fails_its_reads() {
    let mut cluster = TestCluster::new(3, 1, 1 << 30);
    let elected = (0..100).find_map(|_| {
        cluster.round();
        cluster.leader()
    });
    let leader = elected.unwrap();
    (1..=3).filter(|id| *id != leader).for_each(|id| fill_disk(&mut cluster, id));
    let read = cluster.read(leader);
    cluster.rounds(150);
    assert_eq!(read.try_recv(), Ok(Err(ProposeError::Busy)));
    assert_eq!(cluster.read(leader).try_recv(), Ok(Err(ProposeError::Busy)));
}

#[test]
fn a_sole_voter_names_its_full_disk() {
    let mut cluster = TestCluster::new(1, 1, 1 << 30);
    cluster.settle("first");
    fill_disk(&mut cluster, 1);
    cluster.propose(1, "refused".to_owned());
    cluster.rounds(200);
    assert_eq!(cluster.status(1).write_block, Some(WriteBlock::DiskFull));
    cluster.machine(1).disk.clear_faults();
    cluster.rounds(20);
    assert_eq!(cluster.status(1).write_block, None);
}

#[test]
fn requests_end_while_the_state_machine_of_a_sole_voter_is_blocked() {
    let mut cluster = TestCluster::new(1, 1, 1 << 30);
    cluster.settle("first");
    cluster.machine(1).applier_is_late = true;
    cluster.propose(1, "late".to_owned());
    let read = cluster.read(1);
    cluster.rounds(TIMEOUT_ROUNDS - 50);
    assert!(read.try_recv().is_err());
    cluster.rounds(50);
    assert_eq!(read.try_recv(), Ok(Err(ProposeError::Busy)));
    assert_eq!(*cluster.refused.lock().unwrap(), [ProposeError::Unknown]);
}

#[test]
fn a_leader_names_its_stalled_state_machine_and_its_followers_keep_storing() {
    for size in [1, 3] {
        let mut cluster = TestCluster::new(size, 1, 1 << 30);
        cluster.settle("first");
        let leader = cluster.leader().unwrap();
        (1..=size).for_each(|id| cluster.machine(id).applier_is_late = true);
        cluster.propose(leader, "slow".to_owned());
        cluster.rounds(STALL_ROUNDS);
        for id in 1..=size {
            let expected = (id == leader).then_some(WriteBlock::ApplyBacklog);
            assert_eq!(cluster.status(id).write_block, expected, "node {id} of {size}");
        }
        cluster.propose(leader, "refused".to_owned());
        assert_eq!(*cluster.refused.lock().unwrap(), [ProposeError::Busy]);

        cluster.machine(leader).applier_is_late = false;
        cluster.rounds(2);
        assert_eq!(cluster.status(leader).write_block, None);
        cluster.propose(leader, "accepted".to_owned());
        cluster.rounds(5);
        assert_eq!(*cluster.done.lock().unwrap(), ["first", "slow", "accepted"]);
    }
}
