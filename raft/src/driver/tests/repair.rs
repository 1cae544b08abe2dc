//! Repair of corrupt payloads and lost tails, on real logs.

use std::sync::Arc;

use hardlog::{
    Batch, Class, Index, Log, Options,
    fs::{
        Dir, Fs,
        sim::{Model, Rng, SimFs},
    },
    repair::{self, ApplyOptions, RepairOptions},
};

use super::cluster::TestCluster;
use crate::{
    RoleName, boot, core::Change, message::NodeId, restriction, status::VotingRestriction,
};

/// A snapshot interval that no test reaches, but for which [`TestCluster::new`] uses small segments.
pub(super) const SMALL_SEGMENTS: u64 = 1 << 20;

/// Three nodes with repair enabled that hold commands 1 to 9. See [`TestCluster::new`] for the
/// argument.
pub(super) fn cluster(snapshot_every_bytes: u64) -> TestCluster {
    let mut cluster = TestCluster::new(3, 7, snapshot_every_bytes);
    cluster.repair_enabled = true;
    (1..=3).for_each(|id| cluster.kill(id));
    for number in 1..=9 {
        cluster.settle(&format!("command {number}"));
    }
    cluster
}

/// Flips a bit in every copy of `command` in the segment files.
pub(super) fn corrupt(disk: &SimFs, command: &str) {
    let mut found = 0;
    for name in disk.names(Dir::Root).into_iter().filter(|name| name.ends_with(".wal")) {
        let bytes = disk.read_file(Dir::Root, &name).expect("the file should be accessible");
        let places = bytes.windows(command.len()).enumerate();
        for (at, _) in places.filter(|(_, some)| *some == command.as_bytes()) {
            disk.flip_bit(Dir::Root, &name, at as u64, 3);
            found += 1;
        }
    }
    assert!(found > 0, "{command} is in no segment");
}

pub(super) fn corrupt_and_restart(cluster: &mut TestCluster, id: NodeId, commands: &[&str]) {
    for command in commands {
        corrupt(&cluster.machine(id).disk, command);
    }
    cluster.kill(id);
}

pub(super) fn open(disk: &SimFs) -> Log {
    let options = Options::new().background(false).segment_size(64 << 10);
    Log::open_on(Arc::new(disk.clone()), options).expect("the log should open").0
}

pub(super) fn faulty_entries(cluster: &mut TestCluster, id: NodeId) -> Vec<Index> {
    cluster.machine(id).driver.log().faulty_entries().iter().map(|fault| fault.id.index).collect()
}

#[test]
fn nodes_with_different_faulty_entries_repair_each_other_without_a_leader() {
    let mut cluster = cluster(u64::MAX);
    corrupt_and_restart(&mut cluster, 1, &["command 2", "command 5"]);
    corrupt_and_restart(&mut cluster, 2, &["command 3"]);
    corrupt_and_restart(&mut cluster, 3, &["command 4", "command 7"]);
    assert_eq!(faulty_entries(&mut cluster, 1).len(), 2);
    for _ in 0..10 {
        cluster.round();
        assert_eq!(cluster.leader(), None);
    }
    for id in 1..=3 {
        assert!(faulty_entries(&mut cluster, id).is_empty(), "node {id}");
    }
    cluster.settle("and on");
    cluster.check();
    // The refills are on the disks.
    (1..=3).for_each(|id| cluster.kill(id));
    assert!(faulty_entries(&mut cluster, 1).is_empty());
    cluster.settle("and on again");
    cluster.check();
}

#[test]
fn a_refilled_entry_is_not_requested_again() {
    let mut cluster = cluster(u64::MAX);
    corrupt_and_restart(&mut cluster, 1, &["command 2", "command 3", "command 5"]);
    cluster.settle("and on");
    assert!(faulty_entries(&mut cluster, 1).is_empty());
    let served: Vec<_> = cluster.served.iter().map(|(to, id)| (*to, id.index)).collect();
    assert_eq!(served.len(), 3, "{served:?}");
}

#[test]
fn an_entry_that_all_peers_have_trimmed_is_repaired_with_their_snapshot() {
    let mut cluster = cluster(u64::MAX);
    cluster.retained_entries = 0;
    corrupt_and_restart(&mut cluster, 1, &["command 5"]);
    cluster.cut.push(1);
    cluster.rounds(3);
    for id in [2, 3] {
        cluster.snapshot(id);
    }
    cluster.rounds(5);
    assert!(cluster.machine(2).driver.log().first_log_index() > faulty_entries(&mut cluster, 1)[0]);
    cluster.cut.clear();
    cluster.settle("and on");
    cluster.check();
    assert!(faulty_entries(&mut cluster, 1).is_empty());
}

/// Five nodes that retain no entries, with a state of many chunks. Returns the leader too.
fn five_nodes_with_large_state() -> (TestCluster, NodeId) {
    let mut cluster = TestCluster::new(5, 7, u64::MAX);
    cluster.repair_enabled = true;
    cluster.retained_entries = 0;
    (1..=5).for_each(|id| cluster.kill(id));
    for command in ["needle", &"x".repeat(5000), "after it"] {
        cluster.settle(command);
    }
    let leader = cluster.leader().unwrap();
    (cluster, leader)
}

/// Commits a command while `absent` is cut off, until the leader retains no entries for it.
fn write_without(cluster: &mut TestCluster, absent: NodeId) {
    cluster.cut = vec![absent];
    cluster.rounds(40);
    cluster.propose(cluster.leader().unwrap(), "missed".to_owned());
    cluster.rounds(10);
}

#[test]
fn a_repair_does_not_disrupt_the_transfer_of_the_leaders_snapshot() {
    let (mut cluster, leader) = five_nodes_with_large_state();
    let damaged = 1 + leader % 5;
    (1..=5).filter(|id| ![leader, damaged].contains(id)).for_each(|id| cluster.snapshot(id));
    write_without(&mut cluster, damaged);
    cluster.snapshot(leader);
    corrupt_and_restart(&mut cluster, damaged, &["needle"]);
    cluster.cut.clear();
    cluster.rounds(300);
    assert_eq!(cluster.state(damaged), cluster.state(leader));
}

#[test]
fn a_snapshot_is_requested_from_the_peer_that_reported_a_usable_one() {
    for offset in 1..=3 {
        let (mut cluster, leader) = five_nodes_with_large_state();
        let damaged = 1 + leader % 5;
        let source = 1 + (damaged + offset - 1) % 5;
        cluster.snapshot(source);
        let expected = cluster.state(source).to_vec();
        write_without(&mut cluster, damaged);
        (1..=5).filter(|id| ![source, damaged].contains(id)).for_each(|id| cluster.snapshot(id));
        corrupt_and_restart(&mut cluster, damaged, &["needle"]);
        cluster.cut = vec![leader];
        // Only repair messages are delivered, so no leader sends a snapshot.
        for _ in 0..300 {
            cluster.tick(damaged);
            cluster.sync(damaged);
            cluster.answer();
        }
        assert_eq!(cluster.state(damaged), expected, "from node {source}");
    }
}

#[test]
fn an_applied_entry_that_is_faulty_everywhere_is_trimmed() {
    let mut cluster = cluster(u64::MAX);
    for id in 1..=3 {
        cluster.snapshot(id);
    }
    cluster.settle("after the snapshots");
    for id in 1..=3 {
        corrupt_and_restart(&mut cluster, id, &["command 9"]);
    }
    assert_eq!(
        faulty_entries(&mut cluster, 1).len(),
        1,
        "the entry is retained before the snapshot"
    );
    cluster.settle("and on");
    cluster.rounds(120);
    cluster.check();
    for id in 1..=3 {
        assert!(faulty_entries(&mut cluster, id).is_empty(), "node {id}");
    }
}

#[test]
fn nodes_wait_for_an_entry_that_no_reachable_peer_has() {
    let mut cluster = cluster(u64::MAX);
    cluster.kill(3);
    for id in [1, 2] {
        corrupt_and_restart(&mut cluster, id, &["command 5"]);
    }
    cluster.cut.push(3);
    cluster.rounds(300);
    assert_eq!(cluster.leader(), None);
    for id in [1, 2] {
        let (faults, condition) =
            (faulty_entries(&mut cluster, id), cluster.machine(id).driver.repair_status());
        assert_eq!((condition.faulty_count, condition.range), (1, Some((faults[0], faults[0]))));
    }
    cluster.cut.clear();
    cluster.settle("and on");
    cluster.check();
}

#[test]
fn a_lost_tail_is_cleared_once_the_leader_reports_its_last_index() {
    let mut cluster = cluster(SMALL_SEGMENTS);
    let leader = cluster.leader().expect("a leader should have been elected");
    let id = 1 + leader % 3;
    let disk = cluster.machine(id).disk.kill_image();
    let mut log = open(&disk);
    let term = log.hard_state().term;
    restriction::record(&mut log, VotingRestriction::LostTail { term }).unwrap();
    drop(log);
    cluster.restart(id, disk);
    assert!(cluster.status(id).voting_restriction.is_some());
    cluster.rounds(60);
    assert!(cluster.status(id).voting_restriction.is_none(), "in the same term, with nothing new");
    cluster.rounds(3);
    assert_eq!(
        restriction::tail_lost_term(cluster.machine(id).driver.log()),
        None,
        "the slot is cleared too"
    );
    assert_eq!(cluster.machine(leader).core().role(), RoleName::Leader);
}

#[test]
fn a_power_cut_never_clears_the_lost_tail_slot_before_the_entries_are_durable() {
    let mut cluster = cluster(SMALL_SEGMENTS);
    let id = 1 + cluster.leader().expect("a leader should have been elected") % 3;
    let disk = cluster.machine(id).disk.kill_image();
    let last = open(&disk).last_log_index().expect("the log should have an entry");
    let fs: Arc<dyn Fs> = Arc::new(disk.clone());
    let repair_options = RepairOptions { keep_to: Some(last - 3), ..RepairOptions::default() };
    let accept = Some(last - 2..=last);
    repair::apply(&fs, &repair_options, &ApplyOptions { accept, ..ApplyOptions::default() })
        .expect("the repair should truncate the log");
    let mut log = open(&disk);
    let term = log.hard_state().term;
    restriction::record(&mut log, VotingRestriction::LostTail { term }).unwrap();
    log.close().expect("the sync should succeed");
    cluster.restart(id, disk);
    let mut rng = Rng::new(7);
    while restriction::tail_lost_term(cluster.machine(id).driver.log()).is_some() {
        cluster.round();
        let images = cluster.machine(id).disk.crash_images(Model::Strict, 60, &mut rng);
        for image in images.filter(|image| image.harmed.is_none()) {
            let log = open(&image.fs);
            let is_complete = log.last_log_index() >= Some(last);
            assert!(
                is_complete || restriction::tail_lost_term(&log).is_some(),
                "{:?}",
                log.last_log_index()
            );
        }
    }
}

#[test]
fn a_power_cut_after_a_repair_preserves_the_membership_in_the_entries() {
    let mut cluster = cluster(SMALL_SEGMENTS);
    let id = cluster.leader().expect("a leader should have been elected");
    assert!(cluster.change(id, &Change::Remove { id: 1 + id % 3 }));
    cluster.rounds(20);
    let newest =
        |cluster: &mut TestCluster| cluster.machine(id).core().configurations().last().cloned();
    let expected = newest(&mut cluster);
    let disk = cluster.machine(id).disk.kill_image();
    let mut log = open(&disk);
    let mut batch = Batch::new();
    boot::put_configurations(&mut batch, &[]); // As of before the damage.
    for (slot, value) in boot::slots_after_repair(|_| None, None) {
        batch.save_meta(slot, Class::Promise, value);
    }
    log.write(&batch).and_then(|_| log.sync()).expect("the write should succeed");
    drop(log);
    cluster.restart(id, disk);
    assert_eq!(newest(&mut cluster), expected);
    let images = cluster.machine(id).disk.crash_images(Model::Strict, 60, &mut Rng::new(7));
    let images: Vec<_> = images.filter(|image| image.harmed.is_none()).collect();
    for image in images {
        cluster.restart(id, image.fs);
        assert_eq!(newest(&mut cluster), expected);
    }
}

#[test]
fn a_node_with_a_full_disk_sends_one_repair_request_per_second() {
    let mut cluster = cluster(u64::MAX);
    let id = 1 + cluster.leader().expect("a leader should have been elected") % 3;
    cluster.settle(&format!("large {}", "x".repeat(400 << 10)));
    cluster.settle("after it"); // Proves that the large entry was durable.
    corrupt_and_restart(&mut cluster, id, &["large "]);
    let disk = cluster.machine(id).disk.clone();
    disk.set_capacity(Some(0));
    cluster.served.clear();
    cluster.rounds(100);
    assert!((10..=22).contains(&cluster.served.len()), "{} in 20 seconds", cluster.served.len());
    disk.set_capacity(None);
    cluster.settle("room");
    cluster.rounds(10);
    assert!(faulty_entries(&mut cluster, id).is_empty());
    cluster.check();
}

#[test]
fn a_pending_refill_of_an_entry_that_is_then_trimmed_is_dropped() {
    let mut cluster = cluster(u64::MAX);
    cluster.retained_entries = 100;
    cluster.kill(1);
    cluster.settle("restarted");
    cluster.snapshot(1);
    cluster.settle("marked");
    corrupt_and_restart(&mut cluster, 1, &["command 2"]);
    let log = cluster.machine(1).driver.log();
    let index = (1..log.next_log_index()).find(|index| log.at(*index).is_err()).unwrap();
    let entry = cluster.machine(2).driver.log().at(index).unwrap();
    let driver = &mut cluster.machine(1).driver;
    driver.refresh_faulty_entries();
    assert!(driver.core.refill(&entry));
    assert!(driver.trim_to_snapshot() && driver.log().first_log_index() > index);
    cluster.pump(1);
    cluster.settle("and on");
    cluster.check();
}

#[test]
fn a_snapshot_that_the_scrubber_finds_damaged_is_replaced_on_an_idle_node() {
    let mut cluster = cluster(SMALL_SEGMENTS);
    // In the first pass, the new snapshot covers the same entry as the damaged one.
    for command in [None, Some("after the snapshot")] {
        cluster.snapshot(1);
        cluster.rounds(10);
        command.into_iter().for_each(|command| cluster.settle(command));
        let disk = cluster.machine(1).disk.clone();
        for name in disk.names(Dir::Snapshots) {
            disk.flip_bit(Dir::Snapshots, &name, 20, 0);
        }
        let log = cluster.machine(1).driver.log();
        log.scrub_now();
        assert!(log.damaged_snapshot().is_some());
        cluster.rounds(150);
        let log = cluster.machine(1).driver.log();
        log.snapshots().verify(log.snapshot_mark().unwrap().id).unwrap();
        assert_eq!(log.damaged_snapshot(), None);
    }
}
