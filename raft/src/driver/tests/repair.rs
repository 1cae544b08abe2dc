//! Entries whose bytes rot on real logs, and logs that lost their end.

use std::sync::Arc;

use hardlog::{
    Batch, Class, Index, Log, Options,
    fs::{
        Dir, Fs,
        sim::{Model, Rng, SimFs},
    },
    repair::{self, ApplyOptions, Ask},
};

use super::rig::Rig;
use crate::{RoleName, boot, core::Change, message::NodeId};

/// Three nodes that heal and hold commands 1 to 9. `snapshot_every_bytes` as for [`Rig::new`].
fn rig(snapshot_every_bytes: u64) -> Rig {
    let mut rig = Rig::new(3, 7, snapshot_every_bytes);
    rig.heals = true;
    (1..=3).for_each(|id| rig.kill(id));
    for number in 1..=9 {
        rig.settle(&format!("command {number}"));
    }
    rig
}

/// Flips a bit of a command wherever it stands.
fn rot(disk: &SimFs, command: &str) {
    let mut found = 0;
    for name in disk.names(Dir::Root).into_iter().filter(|name| name.ends_with(".wal")) {
        let bytes = disk.read_file(Dir::Root, &name).expect("a file");
        let places = bytes.windows(command.len()).enumerate();
        for (at, _) in places.filter(|(_, some)| *some == command.as_bytes()) {
            disk.flip_bit(Dir::Root, &name, at as u64, 3);
            found += 1;
        }
    }
    assert!(found > 0, "{command} stands nowhere");
}

fn rot_and_restart(rig: &mut Rig, id: NodeId, commands: &[&str]) {
    for command in commands {
        rot(&rig.machine(id).disk, command);
    }
    rig.kill(id);
}

fn open(disk: &SimFs) -> Log {
    let options = Options::new().background(false).segment_size(1 << 20);
    Log::open_on(Arc::new(disk.clone()), options).expect("a log").0
}

fn lacks(rig: &mut Rig, id: NodeId) -> Vec<Index> {
    rig.machine(id).driver.log().lacks().iter().map(|lack| lack.id.index).collect()
}

#[test]
fn three_nodes_that_lack_other_entries_fill_each_other_before_anybody_leads() {
    let mut rig = rig(u64::MAX);
    rot_and_restart(&mut rig, 1, &["command 2", "command 5"]);
    rot_and_restart(&mut rig, 2, &["command 3"]);
    rot_and_restart(&mut rig, 3, &["command 4", "command 7"]);
    assert_eq!(lacks(&mut rig, 1).len(), 2);
    for _ in 0..10 {
        rig.round();
        assert_eq!(rig.leader(), None);
    }
    for id in 1..=3 {
        assert!(lacks(&mut rig, id).is_empty(), "node {id}");
    }
    rig.settle("and on");
    rig.check();
    // The refills are on the disks.
    (1..=3).for_each(|id| rig.kill(id));
    assert!(lacks(&mut rig, 1).is_empty());
    rig.settle("and on again");
    rig.check();
}

#[test]
fn an_entry_that_came_is_not_asked_for_again() {
    let mut rig = rig(u64::MAX);
    rot_and_restart(&mut rig, 1, &["command 2", "command 3", "command 5"]);
    rig.settle("and on");
    assert!(lacks(&mut rig, 1).is_empty());
    let given: Vec<_> = rig.given.iter().map(|(to, id)| (*to, id.index)).collect();
    assert_eq!(given.len(), 3, "{given:?}");
}

#[test]
fn an_entry_that_all_others_have_trimmed_comes_with_their_snapshot() {
    let mut rig = rig(u64::MAX);
    rig.keep_behind = 0;
    rot_and_restart(&mut rig, 1, &["command 5"]);
    rig.cut.push(1);
    rig.rounds(3);
    for id in [2, 3] {
        rig.snapshot(id);
    }
    rig.rounds(5);
    assert!(rig.machine(2).driver.log().first_log_index() > lacks(&mut rig, 1)[0]);
    rig.cut.clear();
    rig.settle("and on");
    rig.check();
    assert!(lacks(&mut rig, 1).is_empty());
}

#[test]
fn an_applied_entry_that_nobody_has_goes_with_the_next_snapshot() {
    let mut rig = rig(u64::MAX);
    for id in 1..=3 {
        rig.snapshot(id);
    }
    rig.settle("behind the snapshots");
    for id in 1..=3 {
        rot_and_restart(&mut rig, id, &["command 9"]);
    }
    assert_eq!(lacks(&mut rig, 1).len(), 1, "it is kept behind the snapshot");
    rig.settle("and on");
    rig.rounds(120);
    rig.check();
    for id in 1..=3 {
        assert!(lacks(&mut rig, id).is_empty(), "node {id}");
    }
}

#[test]
fn an_entry_that_nobody_has_is_waited_for_and_given_up_by_nobody() {
    let mut rig = rig(u64::MAX);
    rig.kill(3);
    for id in [1, 2] {
        rot_and_restart(&mut rig, id, &["command 5"]);
    }
    rig.cut.push(3);
    rig.rounds(300);
    assert_eq!(rig.leader(), None);
    for id in [1, 2] {
        let (lacks, condition) = (lacks(&mut rig, id), rig.machine(id).driver.repair_status());
        assert_eq!((condition.faulty_count, condition.range), (1, Some((lacks[0], lacks[0]))));
    }
    rig.cut.clear();
    rig.settle("and on");
    rig.check();
}

#[test]
fn a_node_that_lost_its_end_is_whole_after_a_word_of_the_leader() {
    let mut rig = rig(u64::MAX);
    let leader = rig.leader().expect("somebody leads");
    let id = 1 + leader % 3;
    let disk = rig.machine(id).disk.kill_image();
    let mut log = open(&disk);
    let term = log.hard_state().term;
    let (slot, value) = boot::tail_lost_slot(term);
    log.save_meta(slot, Class::Promise, &value).expect("it is written");
    log.sync().expect("it is durable");
    drop(log);
    rig.restart(id, disk);
    assert!(rig.machine(id).driver.repair_status().tail_lost);
    rig.rounds(60);
    assert!(
        !rig.machine(id).driver.repair_status().tail_lost,
        "in the same term, with nothing new"
    );
    rig.rounds(3);
    assert_eq!(boot::tail_lost_term(rig.machine(id).driver.log()), None, "and for good");
    assert_eq!(rig.machine(leader).core().role(), RoleName::Leader);
}

#[test]
fn a_power_cut_leaves_no_log_that_lacks_its_end_and_does_not_say_so() {
    let mut rig = rig(u64::MAX);
    let id = 1 + rig.leader().expect("somebody leads") % 3;
    let disk = rig.machine(id).disk.kill_image();
    let last = open(&disk).last_log_index().expect("an entry");
    let fs: Arc<dyn Fs> = Arc::new(disk.clone());
    let ask = Ask { keep_to: Some(last - 3), ..Ask::default() };
    let accept = Some(last - 2..=last);
    repair::apply(&fs, &ask, &ApplyOptions { accept, ..ApplyOptions::default() }).expect("a cut");
    let mut log = open(&disk);
    let (slot, value) = boot::tail_lost_slot(log.hard_state().term);
    log.save_meta(slot, Class::Promise, &value).expect("it is written");
    log.close().expect("it is durable");
    rig.restart(id, disk);
    let mut rng = Rng::new(7);
    while boot::tail_lost_term(rig.machine(id).driver.log()).is_some() {
        rig.round();
        let images = rig.machine(id).disk.crash_images(Model::Strict, 60, &mut rng);
        for image in images.filter(|image| image.harmed.is_none()) {
            let log = open(&image.fs);
            let is_whole = log.last_log_index() >= Some(last);
            assert!(is_whole || boot::tail_lost_term(&log).is_some(), "{:?}", log.last_log_index());
        }
    }
}

#[test]
fn a_power_cut_after_a_mend_leaves_the_members_that_the_entries_name() {
    let mut rig = rig(u64::MAX);
    let id = rig.leader().expect("somebody leads");
    assert!(rig.change(id, &Change::Remove { id: 1 + id % 3 }));
    rig.rounds(20);
    let newest = |rig: &mut Rig| rig.machine(id).core().configurations().last().cloned();
    let expected = newest(&mut rig);
    let disk = rig.machine(id).disk.kill_image();
    let mut log = open(&disk);
    let mut batch = Batch::new();
    boot::put_configurations(&mut batch, &[]); // As of before the damage.
    for (slot, value) in boot::slots_after_repair(None) {
        batch.meta(slot, Class::Promise, value);
    }
    log.write(&batch).and_then(|_| log.sync()).expect("it is written");
    drop(log);
    rig.restart(id, disk);
    assert_eq!(newest(&mut rig), expected);
    let images = rig.machine(id).disk.crash_images(Model::Strict, 60, &mut Rng::new(7));
    let images: Vec<_> = images.filter(|image| image.harmed.is_none()).collect();
    for image in images {
        rig.restart(id, image.fs);
        assert_eq!(newest(&mut rig), expected);
    }
}

#[test]
fn a_node_without_room_asks_once_a_second_for_what_it_lacks() {
    let mut rig = rig(u64::MAX);
    let id = 1 + rig.leader().expect("somebody leads") % 3;
    rig.settle(&format!("large {}", "x".repeat(400 << 10)));
    rig.settle("behind it"); // Else nothing proves that it was there.
    rot_and_restart(&mut rig, id, &["large "]);
    let disk = rig.machine(id).disk.clone();
    disk.set_capacity(Some(0));
    rig.given.clear();
    rig.rounds(100);
    assert!((10..=22).contains(&rig.given.len()), "{} in 20 seconds", rig.given.len());
    disk.set_capacity(None);
    rig.settle("room");
    rig.rounds(10);
    assert!(lacks(&mut rig, id).is_empty());
    rig.check();
}
