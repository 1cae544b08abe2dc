//! Commands that are large for the free space of their disks.

use std::sync::{Arc, mpsc::channel};

use super::cluster::{REPLACED, TestCluster};
use crate::{
    ProposeError,
    call::{Call, Proposal, ProposalKind},
    message::NodeId,
};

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

/// How many commands of 1000 KiB precede a large one, and its length in MiB.
fn histories() -> impl Iterator<Item = (u64, u64)> {
    let cases = [(7, 1), (0, 1), (0, 3), (3, 3), (5, 3), (6, 1), (6, 2), (7, 3), (8, 1), (14, 2)];
    cases.into_iter().take(hardlog_effort::budget(2, cases.len()))
}

fn start_after(size: u64, earlier_count: u64) -> (TestCluster, NodeId) {
    let (mut cluster, leader) = start(size);
    (0..earlier_count).for_each(|_| assert!(write(&mut cluster, leader, 1000 << 10)));
    (cluster, leader)
}

#[test]
fn with_the_headroom_free_a_command_and_later_ones_are_written_at_once() {
    for (earlier_count, len) in histories() {
        let (mut cluster, leader) = start_after(1, earlier_count);
        set_free(&mut cluster, leader, len * MIB + 5 * MIB / 2 + MIB / 8);
        assert!(write(&mut cluster, leader, len * MIB), "{len} MiB after {earlier_count}");
        (0..8).for_each(|_| assert!(write(&mut cluster, leader, 100)));
    }
}

/// The log may first have to give up its spare space, as it does on a full disk.
#[test]
fn with_the_least_space_that_is_accepted_a_command_and_later_ones_are_written() {
    for (earlier_count, len) in histories() {
        let (mut cluster, leader) = start_after(1, earlier_count);
        let last_index = cluster.machine(leader).core().last_id().index;
        let mut free = 0;
        while cluster.machine(leader).core().last_id().index == last_index {
            free += MIB / 8;
            assert!(free <= (len + 3) * MIB, "{len} MiB after {earlier_count} are refused");
            cluster.refused.lock().unwrap().clear();
            set_free(&mut cluster, leader, free);
            cluster.propose(leader, command(len * MIB));
        }
        cluster.rounds(60);
        let what = format!("{len} MiB after {earlier_count}, {free} free");
        assert_eq!(*cluster.refused.lock().unwrap(), [], "{what}");
        assert!(cluster.done.lock().unwrap().last() == Some(&command(len * MIB)), "{what}");
        (0..8).for_each(|_| assert!(write(&mut cluster, leader, 100), "{what}"));
    }
}

/// No trim can help here, because the disk has no room for a snapshot either.
#[test]
fn a_command_that_ends_its_segment_gets_the_unused_space_of_that() {
    for state_count in hardlog_effort::budget(5..6, 3..8) {
        let (mut cluster, leader) = start(1);
        add_state(&mut cluster, leader, state_count);
        let last_index = cluster.machine(leader).core().last_id().index;
        let mut free = 0;
        while cluster.machine(leader).core().last_id().index == last_index {
            free += MIB / 8;
            cluster.refused.lock().unwrap().clear();
            set_free(&mut cluster, leader, free);
            cluster.propose(leader, command(3 * MIB));
        }
        cluster.rounds(60);
        let what = format!("{free} free after {state_count} commands");
        assert!(cluster.done.lock().unwrap().last() == Some(&command(3 * MIB)), "{what}");
        (0..8).for_each(|_| assert!(write(&mut cluster, leader, 100), "{what}"));
    }
}

#[test]
fn a_command_that_fits_in_preallocated_space_needs_no_free_space() {
    for size in [1, 3] {
        let (mut cluster, leader) = start_after(size, 3);
        (1..=size).for_each(|id| set_free(&mut cluster, id, 4096));
        assert!(write(&mut cluster, leader, 2 * MIB), "{size} nodes");
    }
}

/// Lets a refusal take effect. These logs have no background worker that would delete segments.
fn finish_refusal(cluster: &mut TestCluster) {
    cluster.rounds(20);
    for machine in cluster.machines.values_mut() {
        machine.driver.log_mut().reclaim().unwrap();
    }
    cluster.rounds(20);
}

/// No trim frees the active segment, and a refused command causes no rotation by itself.
#[test]
fn a_refusal_frees_the_overwritten_entries_of_the_active_segment() {
    for (size, is_trimmed) in [(1, false), (3, false), (1, true)] {
        let (mut cluster, leader) = start(size);
        if is_trimmed {
            cluster.retained_entries = 0;
            cluster.kill(leader);
            cluster.settle("restarted");
        }
        (0..6).for_each(|_| assert!(write(&mut cluster, leader, 1000 << 10)));
        if is_trimmed {
            cluster.snapshot(leader);
            finish_refusal(&mut cluster);
        }
        (1..=size).for_each(|id| set_free(&mut cluster, id, 5 * MIB / 2));
        assert!(!write(&mut cluster, leader, 3 * MIB), "{size} nodes, {is_trimmed}");
        assert!(write(&mut cluster, leader, 100));
        finish_refusal(&mut cluster);
        assert!(write(&mut cluster, leader, 3 * MIB), "{size} nodes, {is_trimmed}");
        (0..8).for_each(|_| assert!(write(&mut cluster, leader, 100)));
    }
}

/// The state machine is late, so that entries follow the refusal before its trial.
#[test]
fn entries_after_a_refusal_are_trimmed_once_every_member_has_them() {
    for is_stopped in [false, true] {
        let (mut cluster, leader) = start_after(3, 6);
        let other = 1 + leader % 3;
        set_free(&mut cluster, leader, 5 * MIB / 2);
        cluster.machine(leader).applier_is_late = true;
        cluster.propose(leader, command(3 * MIB));
        assert_eq!(*cluster.refused.lock().unwrap(), [ProposeError::Busy]);
        let needed = cluster.machine(other).core().last_id().index + 1;
        cluster.cut.extend(is_stopped.then_some(other));
        (0..2).for_each(|_| cluster.propose(leader, command(100)));
        cluster.rounds(6);
        cluster.machine(leader).applier_is_late = false;
        cluster.rounds(60);
        let log = cluster.machine(leader).driver.log();
        assert_eq!(log.first_log_index(), if is_stopped { 1 } else { needed + 2 });
        assert_eq!(log.snapshot_mark().is_none(), is_stopped);
    }
}

#[test]
fn a_member_that_is_down_does_not_make_up_for_one_without_room() {
    let (mut cluster, leader) = start(3);
    let [stopped, tight] = [1 + leader % 3, 1 + (leader + 1) % 3];
    cluster.cut = vec![stopped];
    cluster.rounds(2 * cluster.config.election_ticks_min);
    assert!(write(&mut cluster, leader, 2 * MIB));
    set_free(&mut cluster, tight, MIB);
    cluster.rounds(2 * cluster.config.election_ticks_min);
    assert!(!write(&mut cluster, leader, 7 * MIB));
    assert!(write(&mut cluster, leader, 100));
}

#[test]
fn a_refusal_frees_a_superseded_snapshot() {
    let (mut cluster, leader) = start(1);
    let store = cluster.machine(leader).driver.log().snapshots();
    let mut old = store.begin(cluster.machine(leader).driver.log().id_at(1).unwrap(), b"").unwrap();
    std::io::Write::write_all(&mut old, &vec![7; 6 << 20]).unwrap();
    old.commit().unwrap();
    cluster.snapshot(leader);
    assert!(write(&mut cluster, leader, 100));
    set_free(&mut cluster, leader, MIB);
    assert!(!write(&mut cluster, leader, 3 * MIB));
    finish_refusal(&mut cluster);
    assert!(write(&mut cluster, leader, 3 * MIB));
}

#[test]
fn a_refusal_never_costs_smaller_commands_their_space() {
    let cases =
        [(2, 10, 2400, 7), (2, 4, 4500, 7), (1, 5, 3500, 5), (3, 4, 3500, 7), (0, 6, 900, 3)];
    for (state_count, replaced_count, free, len) in cases {
        let written = [false, true].map(|is_refused| {
            let (mut cluster, leader) = start(1);
            add_state(&mut cluster, leader, state_count);
            (0..replaced_count).for_each(|_| assert!(write(&mut cluster, leader, 1000 << 10)));
            set_free(&mut cluster, leader, free << 10);
            if is_refused {
                assert!(!write(&mut cluster, leader, len * MIB));
            }
            cluster.done.lock().unwrap().clear();
            for _ in 0..80 {
                cluster.propose(leader, command(20_000));
                cluster.rounds(2);
                cluster.machine(leader).driver.log_mut().reclaim().unwrap();
            }
            cluster.done.lock().unwrap().len()
        });
        let what = format!("{written:?} with {state_count} MB of state and {free} KiB free");
        assert!(written[0] > 70 && written[1] >= written[0], "{what}");
    }
}

#[test]
fn a_refusal_trims_nothing_that_a_stopped_member_lacks() {
    let (mut cluster, leader) = start_after(3, 1);
    let stopped = 1 + leader % 3;
    // An earlier refusal must not vouch for the member later.
    cluster.cut = vec![stopped];
    assert!(write(&mut cluster, leader, 100));
    set_free(&mut cluster, leader, 0);
    assert!(!write(&mut cluster, leader, 6 * MIB));
    cluster.machine(leader).disk.set_capacity(None);
    cluster.cut.clear();
    cluster.settle("caught up");
    let needed = cluster.machine(stopped).core().last_id().index + 1;
    cluster.cut = vec![stopped];
    (0..12).for_each(|_| assert!(write(&mut cluster, leader, 1000 << 10)));
    (1..=3).for_each(|id| set_free(&mut cluster, id, 5 * MIB / 2));
    for _ in 0..3 {
        assert!(!write(&mut cluster, leader, 6 * MIB));
        finish_refusal(&mut cluster);
    }
    for machine in cluster.machines.values() {
        let log = machine.driver.log();
        assert!(log.first_log_index() <= needed && log.snapshot_mark().is_none());
    }
}

#[test]
fn a_disk_without_any_free_space_is_not_taken_for_one_of_unknown_size() {
    for size in [1, 3] {
        let (mut cluster, leader) = start_after(size, 1);
        let full = (1..=size).filter(|id| size == 1 || *id != leader);
        full.for_each(|id| set_free(&mut cluster, id, 0));
        assert!(!write(&mut cluster, leader, 7 * MIB), "{size} nodes");
        assert!(write(&mut cluster, leader, 100), "{size} nodes");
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
        let (mut cluster, leader) = start_after(size, 14);
        let tight: Vec<_> = (1..=size).filter(|id| size == 1 || *id != leader).collect();
        tight.iter().for_each(|id| set_free(&mut cluster, *id, MIB / 2));
        assert!(!write(&mut cluster, leader, MIB));
        finish_refusal(&mut cluster);
        assert!(write(&mut cluster, leader, MIB), "{size} nodes");
    }
}

#[test]
fn a_command_that_no_trim_would_make_room_for_causes_no_snapshot() {
    let (mut cluster, leader) = start(1);
    set_free(&mut cluster, leader, MIB);
    assert!(!write(&mut cluster, leader, 3 * MIB));
    assert_eq!(cluster.machine(leader).driver.log().snapshot_mark(), None);
}

fn add_state(cluster: &mut TestCluster, leader: NodeId, count: u64) {
    for _ in 0..count {
        cluster.propose(leader, "x".repeat(1000 << 10));
        cluster.rounds(6);
    }
}

#[test]
fn a_refusal_takes_no_snapshot_that_may_use_up_the_free_space() {
    let (mut cluster, leader) = start_after(1, 4);
    add_state(&mut cluster, leader, 3);
    set_free(&mut cluster, leader, 7 * MIB / 2);
    assert!(!write(&mut cluster, leader, 7 * MIB));
    assert_eq!(cluster.machine(leader).driver.log().snapshot_mark(), None);
    (0..2).for_each(|_| assert!(write(&mut cluster, leader, 1000 << 10)));
}

#[test]
fn the_overhead_of_short_writes_does_not_count_as_trimmed_entries() {
    let (mut cluster, leader) = start(1);
    add_state(&mut cluster, leader, 3);
    for _ in 0..600 {
        cluster.propose(leader, command(1));
        cluster.rounds(2);
        // It starts a page, as it does whenever the log is idle.
        cluster.machine(leader).driver.log_mut().marker_now().unwrap();
    }
    set_free(&mut cluster, leader, MIB);
    assert!(!write(&mut cluster, leader, MIB));
    assert!(write(&mut cluster, leader, 100));
}

#[test]
fn a_refused_command_ends_its_batch() {
    let (mut cluster, leader) = start(1);
    set_free(&mut cluster, leader, MIB);
    let (sender, results) = channel();
    let (first, same) = (ProposalKind::First, ProposalKind::SameBatch);
    let commands = [(1, first), (3 * MIB, same), (2, same), (3, first)];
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

/// The other queue would take the room in the window while the command waited for replies.
#[test]
fn a_command_that_has_waited_for_the_window_needs_no_further_reply() {
    let (mut cluster, leader) = start(3);
    cluster.machine(leader).applier_is_late = true;
    cluster.propose(leader, command(2 * MIB));
    cluster.rounds(6);
    let last_index = cluster.machine(leader).core().last_id().index;
    cluster.propose(leader, command(MIB));
    cluster.rounds(2 * cluster.config.election_ticks_min);
    assert_eq!(cluster.machine(leader).core().last_id().index, last_index);
    cluster.machine(leader).applier_is_late = false;
    (0..2).for_each(|_| cluster.pump(leader));
    assert_eq!(cluster.machine(leader).core().last_id().index, last_index + 1);
}
