//! Disk space: the entries retained before a snapshot, and recovery from a full disk.

use hardlog::{
    EntryId, SnapshotMark,
    fs::{
        Dir, Fs,
        sim::{Call, EMFILE, ENOSPC, Effect, Fault, When},
    },
};

use super::{
    super::{Driver, Output},
    cluster::{Machine, REPLACED, TestCluster},
};
use crate::{ProposeError, RoleName, safeguards::Safeguards, tasks::Report};

fn command(n: usize, len: usize) -> String {
    format!("{REPLACED}{n} {}", "x".repeat(len))
}

#[test]
fn retained_entries_are_limited_by_size_as_well_as_count() {
    let mut cluster = TestCluster::new(1, 1, 100_000);
    cluster.retained_entries = 10_000;
    cluster.config.keep_behind_bytes = Some(100_000);
    let disk = cluster.machine(1).disk.kill_image();
    cluster.machines.remove(&1);
    cluster.boot(1, disk);
    cluster.settle("first");
    for n in 0..100 {
        cluster.propose(1, command(n, 8000));
        cluster.rounds(1);
    }
    cluster.settle("last");
    let log = cluster.machine(1).driver.log();
    // Up to the limit before the last snapshot, and as much again until the next one.
    assert!(log.live_bytes() < 210_000, "{} bytes are retained", log.live_bytes());
    assert!(log.live_bytes() > 50_000, "entries within the limit are retained");
    cluster.check();
}

#[test]
fn a_snapshot_is_due_once_small_entries_have_filled_enough_segments() {
    let mut cluster = TestCluster::new(1, 1, 100_000);
    cluster.settle("first");
    // The payloads and their overhead of 24 bytes stay below the interval.
    assert!(2000 * (command(2000, 1).len() + 24) < 90_000);
    for n in 0..2000 {
        cluster.propose(1, command(n, 1));
        cluster.rounds(2);
    }
    assert!(cluster.machine(1).driver.log().snapshot_mark().is_some());
}

#[test]
fn safeguards_are_recorded_durably_once_the_disk_accepts_writes() {
    let mut cluster = TestCluster::new(3, 1, 1 << 30);
    cluster.settle("first");
    fill_disk(&mut cluster, 2);
    let own = Safeguards { encryption: false, application: 5 };
    let stored = |cluster: &TestCluster| {
        Safeguards::stored(|slot| cluster.machines[&2].driver.log().meta(slot))
    };
    cluster.machine(2).driver.record_safeguards(own);
    cluster.rounds(20);
    assert_eq!(stored(&cluster), None);
    cluster.machine(2).disk.clear_faults();
    cluster.rounds(100);
    cluster.power_cut(2, hardlog::fs::sim::Model::Strict);
    assert_eq!(stored(&cluster), Some(own));
}

#[test]
fn a_node_with_a_full_disk_frees_space_and_recovers() {
    const LEN: usize = 32_000;
    for size in [1, 3] {
        // The disk is full before the node looks at its free space, so no snapshot is taken.
        let mut cluster = TestCluster::new(size, 1, 1 << 30);
        cluster.settle("first");
        for id in 1..=size {
            let disk = cluster.machine(id).disk.clone();
            disk.set_capacity(Some(disk.used() + (1 << 20)));
        }
        let is_full = |cluster: &TestCluster| {
            cluster.leader().is_some_and(|id| cluster.machines[&id].core().waits_for_space())
        };
        for n in 0..500 {
            if let Some(leader) = cluster.leader() {
                cluster.propose(leader, command(n, LEN));
            }
            cluster.rounds(1);
            if is_full(&cluster) {
                break;
            }
        }
        assert!(is_full(&cluster), "the disk is never full");
        cluster.settle("there is room again");
        // The node keeps working under further load.
        for n in 0..250 {
            let leads = cluster
                .leader()
                .filter(|id| cluster.machines[id].core().role() == RoleName::Leader);
            if let Some(leader) = leads {
                cluster.propose(leader, command(n, LEN));
            }
            cluster.rounds(1);
        }
        cluster.settle("still");
        cluster.check();
    }
}

#[test]
fn a_node_snapshots_and_trims_before_its_disk_is_full() {
    let mut cluster = TestCluster::new(1, 1, 1 << 30);
    cluster.settle("first");
    let disk = cluster.machine(1).disk.clone();
    disk.set_capacity(Some(disk.used() + (3 << 20)));
    for n in 0..250 {
        cluster.propose(1, command(n, 32_000));
        cluster.rounds(1);
        assert!(!cluster.machines[&1].core().waits_for_space(), "at command {n}");
    }
    assert!(cluster.machine(1).driver.log().first_log_index() > 150);
}

#[test]
fn a_cluster_outlasts_a_lack_of_descriptors_on_all_nodes() {
    for call in [Call::Create, Call::Rename] {
        let mut cluster = TestCluster::new(3, 1, 1 << 30);
        cluster.settle("first");
        let disks = [1, 2, 3].map(|id| cluster.machine(id).disk.clone());
        for disk in &disks {
            disk.inject(Fault::from_then_on(When::Kind(call, 0), Effect::Fail(EMFILE)));
        }
        for n in 0..200 {
            if let Some(leader) = cluster.leader() {
                cluster.propose(leader, command(n, 32_000));
            }
            cluster.rounds(1);
        }
        assert!(cluster.refused.lock().unwrap().contains(&ProposeError::Unknown), "{call:?}");
        disks.iter().for_each(|disk| disk.clear_faults());
        cluster.settle("after the shortage");
        cluster.check();
    }
}

#[test]
fn a_follower_trims_its_log_to_make_room_for_the_leaders_snapshot() {
    let mut cluster = TestCluster::new(3, 1, 1 << 20);
    cluster.config.snapshot_chunk_bytes = 64 << 10;
    cluster.retained_entries = 0;
    (1..=3).for_each(|id| cluster.kill(id));
    cluster.settle("first");
    let full = 1 + cluster.leader().unwrap() % 3;
    cluster.retained_entries = 100;
    cluster.kill(full);
    (0..40).for_each(|n| cluster.settle(&command(n, 20_000)));
    cluster.snapshot(full);
    cluster.cut = vec![full];
    cluster.rounds(700);
    let leader = cluster.leader().unwrap();
    for n in 0..10 {
        cluster.propose(leader, format!("{n} {}", "x".repeat(20_000)));
        cluster.rounds(2);
    }
    cluster.snapshot(leader);
    let disk = cluster.machine(full).disk.clone();
    disk.set_capacity(Some(disk.used() + (100 << 10)));
    cluster.cut.clear();
    cluster.rounds(200);
    // These logs have no background worker that would delete the trimmed segments.
    cluster.machine(full).driver.log_mut().reclaim().unwrap();
    cluster.settle("caught up");
    assert_eq!(cluster.state(full), cluster.state(leader));
}

#[test]
fn the_file_of_an_abandoned_transfer_is_deleted() {
    let mut cluster = TestCluster::new(3, 1, 1 << 30);
    cluster.settle("first");
    let leader = cluster.leader().unwrap();
    let (lagging, other) = (1 + leader % 3, 1 + (leader + 1) % 3);
    cluster.cut = vec![lagging];
    cluster.rounds(700);
    for n in 0..10 {
        cluster.propose(leader, format!("{n} {}", "x".repeat(2000)));
        cluster.rounds(2);
    }
    cluster.snapshot(leader);
    cluster.cut.clear();
    cluster.rounds(40);
    let disk = cluster.machine(lagging).disk.clone();
    let has_part =
        || disk.names(hardlog::fs::Dir::Snapshots).iter().any(|it| it.ends_with(".part"));
    // The next leader still has the entries.
    assert!(has_part() && cluster.transfer(leader, other));
    cluster.settle("caught up");
    assert!(cluster.machine(lagging).driver.log().snapshot_mark().is_none());
    cluster.rounds(110);
    assert!(!has_part());
}

/// Makes every write to the node's disk fail.
pub(super) fn fill_disk(cluster: &mut TestCluster, id: u64) {
    let disk = &cluster.machine(id).disk;
    let next_write = When::Kind(Call::Write, disk.count(Call::Write));
    disk.inject(Fault::from_then_on(next_write, Effect::Fail(ENOSPC)));
}

#[test]
fn a_leader_with_a_full_disk_serves_reads_until_its_followers_have_space() {
    let mut cluster = TestCluster::new(3, 1, 1 << 30);
    cluster.settle("first");
    cluster.rounds(5);
    let leader = cluster.leader().unwrap();
    (1..=3).for_each(|id| fill_disk(&mut cluster, id));
    for n in 0..2 {
        cluster.propose(leader, command(n, 100));
        cluster.rounds(100);
    }
    assert!(
        cluster.refused.lock().unwrap().ends_with(&[ProposeError::Unknown, ProposeError::Busy])
    );
    let read = cluster.read(leader);
    cluster.rounds(10);
    read.try_recv().unwrap().unwrap();
    (1..=3).filter(|id| *id != leader).for_each(|id| cluster.machine(id).disk.clear_faults());
    cluster.rounds(150);
    assert!(cluster.leader().is_some_and(|new| new != leader));
    cluster.machine(leader).disk.clear_faults();
    cluster.settle("last");
    cluster.check();
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Follower {
    Healthy,
    Full,
    CutFromLeader,
    NeedsUnreadableSnapshot,
}

/// Starts three nodes, fills the leader's disk, and puts the second follower into `state`.
fn full_leader_with(state: Follower) -> (TestCluster, u64) {
    let mut cluster = TestCluster::new(3, 1, 1 << 30);
    cluster.settle("first");
    let leader = cluster.leader().unwrap();
    let follower = 1 + leader % 3;
    match state {
        Follower::Healthy => {}
        Follower::Full => fill_disk(&mut cluster, follower),
        Follower::CutFromLeader => cluster.cut_link = Some([leader, follower]),
        Follower::NeedsUnreadableSnapshot => {
            cluster.cut = vec![follower];
            for n in 0..10 {
                cluster.propose(leader, command(n, 100));
                cluster.rounds(3);
            }
            cluster.snapshot(leader);
            cluster.rounds(700);
            assert!(cluster.machine(leader).driver.log().first_log_index() > 5);
            let disk = &cluster.machine(leader).disk;
            for name in disk.names(Dir::Snapshots) {
                disk.unlink(Dir::Snapshots, &name).unwrap();
            }
        }
    }
    fill_disk(&mut cluster, leader);
    cluster.cut.clear();
    cluster.propose(leader, "refused".to_owned());
    (cluster, leader)
}

#[test]
fn a_leader_with_a_full_disk_stays_only_if_its_followers_cannot_commit() {
    use Follower::{CutFromLeader, Full, Healthy, NeedsUnreadableSnapshot};

    for state in [Healthy, Full, CutFromLeader, NeedsUnreadableSnapshot] {
        let (mut cluster, full) = full_leader_with(state);
        cluster.rounds(400);
        let leader = cluster.leader().unwrap();
        assert_eq!(leader == full, state == Full, "{state:?}");
        cluster.propose(leader, "later".to_owned());
        let read = cluster.read(leader);
        cluster.rounds(50);
        read.try_recv().unwrap().unwrap();
        let is_committed = cluster.done.lock().unwrap().iter().any(|done| done == "later");
        assert_eq!(is_committed, state != Full, "{state:?}");
        (1..=3).for_each(|id| cluster.machine(id).disk.clear_faults());
        cluster.cut_link = None;
        cluster.settle("last");
        cluster.check();
    }
}

/// Writes an empty snapshot file without marking it.
fn write_snapshot(machine: &Machine, id: EntryId) -> SnapshotMark {
    let meta = machine.core().configurations()[0].encode();
    machine.driver.log().snapshots().begin(id, &meta).unwrap().commit().unwrap()
}

#[test]
fn a_snapshot_is_not_marked_while_a_full_disk_has_lowered_the_commit_index() {
    let mut cluster = TestCluster::new(3, 1, 1 << 30);
    cluster.settle("first");
    let leader = cluster.leader().expect("a leader should have been elected");
    let follower = 1 + leader % 3;
    let machine = cluster.machine(follower);
    let applied = machine.core().last_id();
    let taken = write_snapshot(machine, applied);

    // The disk has no room to install the leader's snapshot, so the follower returns to the commit
    // index in its log.
    let mark = write_snapshot(machine, EntryId::new(applied.index + 10, applied.term));
    let configuration = machine.core().configurations()[0].clone();
    let received = Report::SnapshotReceived { from: leader, mark, configuration };
    let disk = machine.disk.clone();
    let next_write = When::Kind(Call::Write, disk.count(Call::Write));
    disk.inject(Fault::from_then_on(next_write, Effect::Fail(ENOSPC)));
    machine.driver.report(received, &mut Output::default()).unwrap();
    cluster.pump(follower);
    disk.clear_faults();
    let machine = cluster.machine(follower);
    assert!(machine.failed.is_none(), "{:?}", machine.failed);
    assert!(machine.core().commit() < applied.index);

    machine.driver.report(Report::SnapshotTaken(taken), &mut Output::default()).unwrap();
    cluster.sync(follower);
    assert_eq!(cluster.machine(follower).driver.log().snapshot_mark(), None);
    cluster.rounds(10);
    let log = cluster.machine(follower).driver.log();
    assert_eq!(log.snapshot_mark(), Some(taken), "a heartbeat has restored the commit index");
    assert_eq!(log.hard_state().commit, applied.index);
}

#[test]
fn a_repeated_snapshot_replaces_the_older_one_unless_the_node_is_alone() {
    for (size, kept) in [(3, 1), (1, 2)] {
        let mut cluster = TestCluster::new(size, 1, 1 << 20);
        for command in ["first", "second"] {
            cluster.settle(command);
            cluster.snapshot(1);
        }
        let count = |cluster: &TestCluster| {
            cluster.machines[&1].driver.log().snapshots().list().unwrap().len()
        };
        assert_eq!(count(&cluster), 2);
        cluster.snapshot(1);
        assert_eq!(count(&cluster), kept);
    }
}

#[test]
fn a_start_deletes_a_snapshot_that_was_never_marked() {
    let mut cluster = TestCluster::new(3, 1, 1 << 30);
    cluster.settle("first");
    cluster.snapshot(1);
    cluster.settle("second");
    let machine = cluster.machine(1);
    let last = machine.core().last_id();
    write_snapshot(machine, last);
    // This one has been received.
    write_snapshot(machine, EntryId::new(last.index + 10, last.term));
    cluster.kill(1);
    let log = cluster.machine(1).driver.log();
    let marks: Vec<_> = log.snapshots().list().unwrap().iter().map(|file| file.mark).collect();
    assert_eq!(marks, [log.snapshot_mark()]);
    cluster.settle("third");
    cluster.check();
}

#[test]
fn a_sole_voter_keeps_an_unmarked_snapshot_whose_entry_it_lacks() {
    let mut cluster = TestCluster::new(1, 1, 1 << 30);
    cluster.settle("first");
    let machine = cluster.machine(1);
    let last = machine.core().last_id();
    let other = EntryId::new(last.index, last.term + 1);
    write_snapshot(machine, last);
    write_snapshot(machine, other);
    cluster.kill(1);
    let files = cluster.machine(1).driver.log().snapshots().list().unwrap();
    assert_eq!(files.iter().map(|file| file.id).collect::<Vec<_>>(), [other]);
}

#[test]
fn a_full_leader_gives_up_the_transfer_of_an_older_snapshot() {
    gives_up_the_transfer_after(|driver| driver.full_ticks = Some(0));
}

#[test]
fn a_leader_whose_next_snapshot_needs_the_space_gives_it_up_too() {
    gives_up_the_transfer_after(|driver| driver.stop_retaining(driver.snapshot_index()));
}

fn gives_up_the_transfer_after(run_short: fn(&mut Driver)) {
    let mut cluster = TestCluster::new(3, 1, 1 << 30);
    cluster.settle("first");
    let leader = cluster.leader().unwrap();
    cluster.cut = vec![1 + leader % 3];
    cluster.rounds(700);
    let write_and_snapshot = |cluster: &mut TestCluster, count| {
        for n in 0..count {
            cluster.propose(leader, format!("{n} {}", "x".repeat(2000)));
            cluster.rounds(2);
        }
        cluster.snapshot(leader);
    };
    write_and_snapshot(&mut cluster, 10);
    cluster.cut.clear();
    cluster.rounds(40);
    write_and_snapshot(&mut cluster, 2);
    let driver = &mut cluster.machine(leader).driver;
    let marked = driver.snapshot_index();
    driver.tick_retention(&mut Output::default());
    assert!(driver.trim_to(marked) < marked, "the transfer keeps its entries while there is room");
    run_short(driver);
    driver.tick_retention(&mut Output::default());
    assert_eq!(driver.log().first_log_index(), marked + 1);
}
