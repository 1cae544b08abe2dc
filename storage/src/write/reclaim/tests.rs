//! Reclamation of segments and snapshots on a disk that has room.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use super::{Pacer, Proof};
use crate::{
    Class, EntryId, Groups, Log, Options,
    fs::{
        Access, Dir, Fs,
        sim::{Call, EIO, Effect, Fault, SimFs, When},
    },
    group::SpaceClass,
    layout::segment_name,
    write::worker::Worker,
};

fn create() -> (SimFs, Groups) {
    let (fs, options) = (SimFs::new(1), Options::new().segment_size(32 << 10).background(false));
    (fs.clone(), Groups::create_on(Arc::new(fs), options).unwrap())
}

fn snapshot(log: &mut Log, index: u64) {
    let mark = log.snapshots().begin(EntryId::new(index, 1), b"").unwrap().commit().unwrap();
    log.mark_snapshot(mark).unwrap();
}

fn run_worker(groups: &Groups) {
    let start = Instant::now();
    let mut worker = Worker::new(start);
    for second in 0..4 {
        worker.run_tasks(groups.engine.wal(), start + Duration::from_secs(second));
    }
}

/// Appends and trims until eight more segments exist.
fn churn(log: &mut Log) {
    let last = log.incarnation() + 8;
    while log.incarnation() < last {
        log.append_commands(1, [vec![7; 4000]]).unwrap();
        log.trim_prefix(log.next_log_index()).unwrap();
    }
}

#[test]
fn snapshots_of_quiet_and_removed_groups_are_deleted_without_a_rotation() {
    // The segment has room for all markers.
    let (fs, options) = (SimFs::new(1), Options::new().segment_size(64 << 10).background(false));
    let groups = Groups::create_on(Arc::new(fs.clone()), options).unwrap();
    let mut logs = groups.add_all([1, 2]).unwrap();
    let segment = logs[0].incarnation();
    for index in 1..6 {
        logs.iter_mut().for_each(|log| snapshot(log, index));
    }
    run_worker(&groups);
    assert_eq!((fs.names(Dir::Snapshots).len(), logs[0].incarnation()), (4, segment));
    logs.pop();
    groups.remove(2).unwrap();
    run_worker(&groups);
    assert_eq!(fs.names(Dir::Snapshots).len(), 2);
}

#[test]
fn a_group_whose_creation_rotates_keeps_its_snapshot() {
    let (fs, groups) = create();
    let segment = groups.add(0).unwrap().incarnation();
    let (hold, mut count) = (groups.hold(), 0);
    while groups.default_log().unwrap().incarnation() == segment {
        count += 1;
        snapshot(&mut groups.add(count).unwrap(), 9);
    }
    drop(hold);
    run_worker(&groups);
    assert_eq!(fs.names(Dir::Snapshots).len() as u64, count);
}

#[test]
fn the_worker_rewrites_the_smallest_segments() {
    let (fs, groups) = create();
    let mut quiet = groups.add(1).unwrap();
    quiet.append_commands(1, ["x"]).unwrap();
    let segment = segment_name(quiet.incarnation());
    churn(&mut groups.add(2).unwrap());
    run_worker(&groups);
    assert!(!fs.names(Dir::Root).contains(&segment));
    assert_eq!(quiet.at(1).unwrap().payload, "x");
}

#[test]
fn the_worker_of_an_idle_store_stops_rewriting() {
    let (fs, groups) = create();
    let mut log = groups.add(1).unwrap();
    // State now fills most of each segment, so rewriting cannot make the store any denser.
    for slot in 0..2 {
        log.save_meta(slot, Class::Promise, &[7; 3500]).unwrap();
    }
    for _ in 0..20 {
        log.append_commands(1, [vec![7; 900]]).unwrap();
        log.rotate_now().unwrap();
    }
    let is_quiet = |_| {
        let calls = fs.count(Call::Write);
        run_worker(&groups);
        fs.count(Call::Write) == calls
    };
    assert!((0..20).any(is_quiet), "the worker is still writing");
    assert!((1..=20).all(|index| log.at(index).is_ok()));
}

#[test]
fn a_log_emptied_by_a_trim_and_a_truncation_pins_no_segment() {
    for rotates_first in [false, true] {
        let (fs, groups) = create();
        let mut quiet = groups.add(1).unwrap();
        quiet.append_commands(1, ["x", "y"]).unwrap();
        let segment = segment_name(quiet.incarnation());
        if rotates_first {
            quiet.rotate_now().unwrap();
        }
        quiet.trim_prefix(2).unwrap();
        quiet.trim_tail(2).unwrap();
        churn(&mut groups.add(2).unwrap());
        assert!(!fs.names(Dir::Root).contains(&segment));
    }
}

#[test]
fn a_truncation_releases_the_segments_of_a_single_log() {
    // Each change leaves the log without live entries in a sealed segment.
    let changes: [fn(&mut Log); 3] = [
        |log| _ = log.trim_tail(1).unwrap(),
        |log| _ = log.reset(3, None).unwrap(),
        |log| {
            log.trim_tail(3).unwrap();
            log.append_commands(1, ["new 3", "new 4"]).unwrap();
            log.trim_prefix(4).unwrap();
        },
    ];
    for change in changes {
        let (fs, groups) = create();
        let mut log = groups.default_log().unwrap();
        for _ in 0..4 {
            log.append_commands(1, ["x", "y"]).unwrap();
            log.rotate_now().unwrap();
        }
        change(&mut log);
        run_worker(&groups);
        assert_eq!(fs.names(Dir::Root).iter().filter(|name| name.ends_with(".wal")).count(), 1);
        let (reopened, report) =
            Log::open_on(Arc::new(fs.kill_image()), Options::new().background(false)).unwrap();
        assert!(report.is_clean(), "{report}");
        let entries = |log: &Log| {
            (log.first_log_index()..log.next_log_index())
                .map(|at| log.at(at).unwrap())
                .collect::<Vec<_>>()
        };
        assert_eq!(entries(&reopened), entries(&log));
    }
}

#[test]
fn deletions_resume_after_a_backup_and_after_a_failure() {
    for key in [None, Some(1)] {
        let (fs, groups) = create();
        let mut log = key.map_or_else(|| groups.default_log(), |key| groups.add(key)).unwrap();
        let segments = || fs.names(Dir::Root).iter().filter(|name| name.ends_with(".wal")).count();
        let pin = fs.pin().unwrap();
        (1..6).for_each(|index| snapshot(&mut log, index));
        churn(&mut log);
        log.reclaim().unwrap();
        assert!(segments() > 8 && fs.names(Dir::Snapshots).len() == 5);
        drop(pin);
        fs.inject(Fault::from_then_on(When::Kind(Call::Unlink, 0), Effect::Fail(EIO)));
        log.reclaim().unwrap();
        fs.clear_faults();
        run_worker(&groups);
        assert!(segments() <= 2 && fs.names(Dir::Snapshots).len() == 2);
    }
}

#[test]
fn the_worker_of_an_idle_store_does_not_visit_the_groups_until_the_next_write() {
    let (fs, groups) = create();
    let (wal, mut log) = (groups.engine.wal(), groups.add(1).unwrap());
    let segment = segment_name(log.incarnation());
    while log.incarnation() < 6 {
        log.append_commands(1, [vec![7; 4000]]).unwrap();
    }
    let (mut pacer, mut now) = (Pacer::default(), Instant::now());
    let mut run_rounds = || {
        for _ in 0..4 {
            now += Duration::from_secs(1);
            wal.reclaimer().reclaim_paced(&mut pacer, now).unwrap();
        }
        pacer.scan_count
    };
    let scans = run_rounds();
    assert_eq!(run_rounds(), scans);
    log.trim_prefix(log.next_log_index()).unwrap();
    assert!(run_rounds() > scans);
    assert!(!fs.names(Dir::Root).contains(&segment));
}

#[test]
fn one_round_deletes_as_much_as_the_application_wrote_since_the_last() {
    let fs = SimFs::new(1);
    let options = Options::new().segment_size(1 << 20).background(false);
    let groups = Groups::create_on(Arc::new(fs.clone()), options).unwrap();
    let mut log = groups.add(1).unwrap();
    let mut pacer = Pacer::default();
    let now = Instant::now();
    groups.engine.wal().reclaimer().reclaim_paced(&mut pacer, now).unwrap();
    let payload = bytes::Bytes::from(vec![7; 450_000]);
    while log.incarnation() < 24 {
        log.append_commands(1, [payload.clone()]).unwrap();
    }
    // The hold keeps the rotation from deleting the segments that it makes obsolete.
    let hold = groups.hold();
    log.trim_prefix(log.next_log_index()).unwrap();
    log.rotate_now().unwrap();
    drop(hold);
    groups.engine.wal().reclaimer().reclaim_paced(&mut pacer, now).unwrap();
    let left = fs.names(Dir::Root).iter().filter(|name| name.ends_with(".wal")).count();
    assert!(left <= 2, "{left} segments remain");
}

#[test]
fn a_new_group_does_not_inherit_the_snapshots_of_a_group_whose_creation_was_lost() {
    let (fs, groups) = create();
    drop(groups.add(1).unwrap());
    let before = fs.kill_image();
    snapshot(&mut groups.add(2).unwrap(), 9);
    for name in fs.names(Dir::Snapshots) {
        before.write_file(Dir::Snapshots, &name, &fs.read_file(Dir::Snapshots, &name).unwrap());
    }
    let open = || Groups::open_on(Arc::new(before.clone()), Options::new().background(false));
    let (groups, _) = open().unwrap();
    assert_eq!(before.names(Dir::Snapshots).len(), 1);
    assert_eq!(groups.add(3).unwrap().snapshots().list().unwrap().len(), 0);
    drop(groups);
    open().unwrap();
    assert_eq!(before.names(Dir::Snapshots).len(), 0);
}

#[test]
fn a_busy_log_rotates_early_only_for_many_dead_segments_or_on_a_small_disk() {
    let cases = [(3, None, false), (4, None, true), (2, Some(200 << 10), true)];
    for (dead_count, free, rotates_while_busy) in cases {
        let (fs, groups) = create();
        let mut log = groups.add(1).unwrap();
        let mut pacer = Pacer::default();
        let mut now = Instant::now();
        let mut run_round = || {
            now += Duration::from_secs(1);
            groups.engine.wal().reclaimer().reclaim_paced(&mut pacer, now).unwrap();
        };
        run_round();
        let active = log.incarnation() + dead_count;
        while log.incarnation() < active {
            log.append_commands(1, [vec![7; 4000]]).unwrap();
        }
        log.trim_prefix(log.next_log_index()).unwrap();
        fs.set_capacity(free.map(|free| fs.used() + free));
        run_round();
        assert_eq!(log.incarnation() > active, rotates_while_busy, "{dead_count} dead segments");
        // The log is idle in this round.
        run_round();
        assert_eq!(log.incarnation(), active + 1);
        assert!(!fs.names(Dir::Root).contains(&segment_name(active - 1)));
    }
}

#[test]
fn reclamation_shortens_the_segment_that_it_seals_after_it_has_released_the_locks() {
    let fs = SimFs::new(1);
    let options = Options::new().segment_size(4 << 20).background(false);
    let groups = Groups::create_on(Arc::new(fs.clone()), options).unwrap();
    let wal = groups.engine.wal();
    let mut log = groups.default_log().unwrap();
    let mut len_after = |rotate: &dyn Fn() -> crate::Result<()>| {
        let name = segment_name(log.incarnation());
        log.append_commands(1, [vec![7; 1 << 20]]).unwrap();
        rotate().unwrap();
        fs.open(Dir::Root, &name, Access::Read).unwrap().len().unwrap()
    };
    assert_eq!(len_after(&|| wal.rotator().rotate(SpaceClass::Reclaim)), 4 << 20);
    assert!(len_after(&|| wal.reclaimer().prove_releases(Proof::Rotation)) < 2 << 20);
}
