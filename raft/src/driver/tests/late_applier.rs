//! Commands, elections and snapshots while the state machine is still busy with earlier entries.

use std::sync::{Arc, mpsc::channel};

use hardlog::{
    EntryId,
    fs::sim::{Call, EMFILE, Effect, Fault, When},
};

use super::cluster::{REPLACED, TestCluster};
use crate::{ProposeError, RoleName, apply_queue::PendingRead, message::NodeId};

/// A cluster that retains no entries, and a follower whose state machine has stopped working.
fn with_late_follower() -> (TestCluster, NodeId) {
    let mut cluster = TestCluster::new(3, 1, 1 << 20);
    cluster.retained_entries = 0;
    (1..=3).for_each(|id| cluster.kill(id));
    cluster.settle("first");
    let late = 1 + cluster.leader().unwrap() % 3;
    cluster.machine(late).applier_is_late = true;
    (cluster, late)
}

/// Cuts the node off until the leader has trimmed an entry that it needs. Returns the leader's
/// snapshot.
fn miss_snapshot(cluster: &mut TestCluster, id: NodeId) -> EntryId {
    cluster.cut = vec![id];
    cluster.rounds(90);
    let leader = cluster.leader().filter(|leader| *leader != id).unwrap();
    cluster.propose(leader, "missed".to_owned());
    cluster.rounds(5);
    cluster.snapshot(leader);
    cluster.cut.clear();
    marked(cluster, leader).unwrap()
}

fn marked(cluster: &TestCluster, id: NodeId) -> Option<EntryId> {
    cluster.machines[&id].driver.log().snapshot_mark().map(|mark| mark.id)
}

/// Lets the node catch up from a snapshot.
fn install_snapshot(cluster: &mut TestCluster, id: NodeId) {
    let snapshot = miss_snapshot(cluster, id);
    cluster.rounds(40);
    assert_eq!(marked(cluster, id), Some(snapshot));
    cluster.machine(id).driver.log().snapshots().remove_older(snapshot, 1).unwrap();
}

/// Lets the state machine try to restore the snapshot, with a shortage that begins at each read in
/// turn, until one interrupts the state machine itself.
fn fail_restore_partly(cluster: &mut TestCluster, id: NodeId) {
    let machine = cluster.machine(id);
    for skipped in 0.. {
        let when = When::Kind(Call::Read, machine.disk.count(Call::Read) + skipped);
        machine.disk.inject(Fault::from_then_on(when, Effect::Fail(EMFILE)));
        assert!(!machine.applier.work().unwrap());
        machine.disk.clear_faults();
        if machine.applier.is_partly_restored {
            return;
        }
    }
}

#[test]
fn a_snapshot_is_restored_only_once_its_mark_is_durable() {
    for follows_failed_restore in [false, true] {
        let (mut cluster, late) = with_late_follower();
        install_snapshot(&mut cluster, late);
        if follows_failed_restore {
            fail_restore_partly(&mut cluster, late);
        }
        let snapshot = miss_snapshot(&mut cluster, late);
        // A round syncs before it delivers messages, so the last one leaves the mark unsynced.
        let is_marked = (0..40).any(|_| {
            cluster.round();
            marked(&cluster, late) == Some(snapshot)
        });
        let machine = cluster.machine(late);
        assert!(is_marked && machine.driver.log().durable() < machine.driver.log().written());
        let applied = machine.applier.status_cell.applied();
        assert!(!machine.applier.work().unwrap());
        assert_eq!(machine.applier.status_cell.applied(), applied);

        machine.applier_is_late = false;
        cluster.sync(late);
        assert_eq!(cluster.machine(late).applier.status_cell.applied(), snapshot.index);
        cluster.settle("last");
        cluster.check();
    }
}

#[test]
fn no_read_is_answered_from_a_partly_restored_state() {
    let (mut cluster, late) = with_late_follower();
    install_snapshot(&mut cluster, late);
    fail_restore_partly(&mut cluster, late);
    let machine = cluster.machine(late);
    let (sender, read) = channel();
    let call = crate::call::Call::new(&Arc::default(), move |result| sender.send(result).unwrap());
    let index = machine.applier.status_cell.applied();
    machine.driver.applier.advance(machine.driver.dispatched, [], [PendingRead { index, call }]);
    let when = When::Kind(Call::Open, machine.disk.count(Call::Open));
    machine.disk.inject(Fault::once(when, Effect::Fail(EMFILE)));
    assert!(!machine.applier.work().unwrap());
    assert!(read.try_recv().is_err());
    assert!(machine.applier.work().unwrap());
    assert_eq!(read.try_recv(), Ok(Ok(())));
}

#[test]
fn a_read_waits_for_the_snapshot_that_replaces_its_entries() {
    let (mut cluster, late) = with_late_follower();
    let leader = cluster.leader().unwrap();
    cluster.propose(leader, "acknowledged".to_owned());
    cluster.rounds(5);
    assert!(cluster.transfer(leader, late));
    cluster.rounds(10);
    assert_eq!(cluster.machine(late).core().role(), RoleName::Leader);
    let committed = cluster.machine(late).core().commit();
    let read = cluster.read(late);
    cluster.rounds(5);
    install_snapshot(&mut cluster, late);
    cluster.machine(late).applier_is_late = false;
    cluster.rounds(1);
    assert!(read.try_recv().unwrap().unwrap() >= committed);
}

#[test]
fn a_state_machine_that_missed_several_snapshots_restores_the_newest() {
    let (mut cluster, late) = with_late_follower();
    (0..3).for_each(|_| install_snapshot(&mut cluster, late));
    cluster.machine(late).applier_is_late = false;
    cluster.settle("last");
    cluster.check();
}

#[test]
fn a_state_machine_restores_a_snapshot_after_a_shortage_at_any_call() {
    for (call, count) in [(Call::Open, 1), (Call::Read, 6)] {
        for skipped in 0..count {
            let (mut cluster, late) = with_late_follower();
            install_snapshot(&mut cluster, late);
            let machine = cluster.machine(late);
            let when = When::Kind(call, machine.disk.count(call) + skipped);
            machine.disk.inject(Fault::once(when, Effect::Fail(EMFILE)));
            machine.applier_is_late = false;
            cluster.settle("last");
            assert!(skipped > 0 || cluster.machine(late).disk.faults_triggered() == 1);
            cluster.check();
        }
    }
}

const BACKLOG_MAX: u64 = 100_000;
/// More rounds than it takes for a state machine to count as stalled.
pub(super) const STALL_ROUNDS: u32 = 250;

/// Proposes four times the backlog limit of node `late`, and returns the size of its log.
fn overload(cluster: &mut TestCluster, late: NodeId) -> u64 {
    cluster.machine(late).driver.backlog.bytes_min = BACKLOG_MAX;
    let leader = cluster.leader().unwrap();
    for number in 0..80 {
        cluster.propose(leader, format!("{REPLACED}{number:5000}"));
        cluster.rounds(2);
    }
    cluster.machine(late).driver.log().live_bytes()
}

#[test]
fn a_follower_accepts_no_commands_while_its_backlog_is_full() {
    let (mut cluster, late) = with_late_follower();
    let log_bytes = overload(&mut cluster, late);
    assert!(log_bytes < 2 * BACKLOG_MAX, "{log_bytes}");
    assert_eq!(*cluster.refused.lock().unwrap(), [], "the other two are a majority");

    // No snapshot or new command is needed for the follower to resume.
    cluster.machine(late).applier_is_late = false;
    cluster.rounds(40);
    let leader = cluster.leader().unwrap();
    assert_eq!(cluster.status(late).commit, cluster.status(leader).commit);
    assert_eq!(cluster.state(late), cluster.state(leader));
    cluster.check();
}

#[test]
fn a_leader_refuses_commands_while_its_backlog_is_full() {
    let (mut cluster, follower) = with_late_follower();
    cluster.machine(follower).applier_is_late = false;
    let leader = cluster.leader().unwrap();
    cluster.machine(leader).applier_is_late = true;
    let log_bytes = overload(&mut cluster, leader);
    assert!(log_bytes < 2 * BACKLOG_MAX, "{log_bytes}");
    assert!(cluster.refused.lock().unwrap().contains(&ProposeError::Busy));
    cluster.machine(leader).applier_is_late = false;
    cluster.settle("last");
}

#[test]
fn a_node_with_a_stalled_state_machine_leads_only_if_no_other_can() {
    let (mut cluster, late) = with_late_follower();
    let leader = cluster.leader().unwrap();
    let healthy = 6 - leader - late;
    cluster.propose(leader, "waits".to_owned());
    cluster.rounds(STALL_ROUNDS);
    cluster.transfer(leader, late);
    cluster.rounds(60);
    assert_eq!(cluster.leader(), Some(leader));

    cluster.cut = vec![healthy];
    cluster.propose(leader, "missed".to_owned());
    cluster.rounds(5);
    cluster.cut = vec![leader];
    cluster.rounds(150);
    assert_eq!(cluster.leader(), Some(late), "the healthy node's log was outdated");
    cluster.rounds(2 * STALL_ROUNDS);
    assert_eq!(cluster.leader(), Some(healthy));
}

#[test]
fn a_command_that_is_slow_on_all_nodes_causes_no_election() {
    let (mut cluster, _) = with_late_follower();
    let leader = cluster.leader().unwrap();
    let term = cluster.machine(leader).core().term();
    (1..=3).for_each(|id| cluster.machine(id).applier_is_late = true);
    cluster.propose(leader, "slow".to_owned());
    cluster.rounds(5 * STALL_ROUNDS);
    assert_eq!(cluster.leader(), Some(leader));
    assert_eq!(cluster.machine(leader).core().term(), term);
}

#[test]
fn a_leader_that_is_blocked_with_no_entry_to_apply_is_replaced_and_redirects_its_reads() {
    let (mut cluster, follower) = with_late_follower();
    cluster.machine(follower).applier_is_late = false;
    let old = cluster.leader().unwrap();
    cluster.machine(old).applier_is_late = true;
    cluster.snapshot(old);
    let read = cluster.read(old);
    cluster.rounds(2 * STALL_ROUNDS + 20);
    assert!(cluster.leader().is_some_and(|leader| leader != old));
    assert!(matches!(read.try_recv(), Ok(Err(ProposeError::NotLeader { .. }))));
}

#[test]
fn a_long_request_timeout_does_not_delay_the_replacement_of_a_stalled_leader() {
    let (mut cluster, follower) = with_late_follower();
    cluster.machine(follower).applier_is_late = false;
    let old = cluster.leader().unwrap();
    cluster.machine(old).driver.policy.request_timeout = Some(std::time::Duration::from_secs(3600));
    cluster.machine(old).applier_is_late = true;
    cluster.propose(old, "blocks".to_owned());
    cluster.rounds(2 * STALL_ROUNDS + 20);
    assert!(cluster.leader().is_some_and(|leader| leader != old));
}

#[test]
fn a_late_state_machine_does_all_the_work_that_it_missed_in_one_pass() {
    let (mut cluster, late) = with_late_follower();
    for number in 0..20 {
        let leader = cluster.leader().unwrap();
        cluster.propose(leader, format!("command {number}"));
        cluster.rounds(3);
        cluster.snapshot(late);
    }
    install_snapshot(&mut cluster, late);
    let machine = cluster.machine(late);
    assert!(machine.applier.work().unwrap());
    assert!(!machine.applier.queue.has_work());
    cluster.check();
}

#[test]
fn a_pass_applies_nothing_once_the_driver_has_stopped() {
    let (mut cluster, late) = with_late_follower();
    cluster.propose(cluster.leader().unwrap(), "unapplied".to_owned());
    cluster.rounds(10);
    let mut machine = cluster.machines.remove(&late).unwrap();
    let applied = machine.applier.status_cell.applied();
    assert!(applied < machine.driver.dispatched);
    let _log = machine.driver.into_log();
    assert!(!machine.applier.work().unwrap());
    assert_eq!(machine.applier.status_cell.applied(), applied);
}

#[test]
fn a_transfer_without_a_target_passes_over_a_follower_that_is_behind() {
    let mut cluster = TestCluster::new(3, 1, 1 << 30);
    cluster.settle("first");
    let leader = cluster.leader().unwrap();
    // Of two followers with equal logs, the one with the lower id is tried first.
    let late = if leader == 1 { 2 } else { 1 };
    cluster.machine(late).applier_is_late = true;
    cluster.propose(leader, "waits".to_owned());
    cluster.rounds(STALL_ROUNDS);
    assert_eq!(cluster.machine(leader).driver.core.transfer_leadership(None), Ok(late));
    cluster.rounds(50);
    assert_eq!(cluster.leader(), Some(6 - leader - late));
}
