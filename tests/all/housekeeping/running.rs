//! Changes by other programs to the directory of an open log.

use std::{
    collections::BTreeMap,
    fs,
    sync::{Arc, Mutex},
    time::Duration,
};

use hardlog::{
    Log,
    fs::{
        Dir,
        sim::{Model, Rng, SimFs},
    },
};
use hardlog_effort::{files, holds_within};

use super::{
    KEPT, LogDir, NEXT, append, assert_complete, copy_dir, moved_and_linked, options, payload,
    snapshot,
};

type Change = fn(&LogDir);

/// Changes that an open log survives. It recreates the files and directories that it needs.
const RUNNING: [(&str, Change); 7] = [
    ("tmp/ removed", |p| fs::remove_dir_all(p.at("tmp")).unwrap()),
    ("quarantine/ removed", |p| fs::remove_dir(p.at("quarantine")).unwrap()),
    ("LOCK removed", |p| fs::remove_file(p.at("LOCK")).unwrap()),
    ("index files removed", |p| {
        for name in p.names().iter().filter(|name| name.ends_with(".idx")) {
            fs::remove_file(p.at(name)).unwrap();
        }
    }),
    ("an older snapshot removed", |p| fs::remove_file(p.at(KEPT)).unwrap()),
    ("trimmed segments restored", |p| copy_dir(&p.at("../trimmed"), &p.at(""))),
    ("snapshots/ moved and linked", |p| moved_and_linked(p, "snapshots")),
];

#[test]
fn an_open_log_survives_harmless_changes() {
    let log = LogDir::new();
    for (what, change) in RUNNING {
        let place = log.copy();
        let (mut log, _) = Log::open(place.at(""), options()).unwrap();
        append(&mut log, 5);
        change(&place);
        append(&mut log, 80);
        assert!(log.halted().is_none(), "{what}");
        assert_complete(&log, NEXT + 85);
        snapshot(&mut log, 150);
        log.trim_prefix(151).unwrap();
        log.reclaim().unwrap();
        log.close().unwrap();
        let (log, report) = Log::open(place.at(""), options()).unwrap();
        assert!(report.is_clean(), "{what}: {report}");
        assert_complete(&log, NEXT + 85);
    }
}

/// The empty `snapshots/` directory is deleted, and the first snapshot recreates it.
#[test]
fn the_first_snapshot_recreates_a_deleted_snapshot_directory() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path().join("log");
    let mut log = Log::create(&dir, options()).unwrap();
    append(&mut log, 10);
    for name in ["snapshots", "tmp", "quarantine"] {
        fs::remove_dir_all(dir.join(name)).unwrap();
    }
    assert!(log.snapshots().list().unwrap().is_empty());
    snapshot(&mut log, 7);
    append(&mut log, 80);
    log.close().unwrap();
    let (log, report) = Log::open(&dir, options()).unwrap();
    assert!(report.is_clean(), "{report}");
    assert_complete(&log, 91);
}

/// A snapshot is written, renamed and marked, with `snapshots/` on the log's disk or on another.
/// After a crash at any call, the log must open with a complete marked snapshot.
#[test]
fn an_interrupted_snapshot_leaves_a_complete_marked_snapshot() {
    for elsewhere in [false, true] {
        let disk = SimFs::new(3);
        if elsewhere {
            disk.mount(Dir::Snapshots, Some(1 << 20));
        }
        let mut log = Log::create_on(Arc::new(disk.clone()), options()).unwrap();
        append(&mut log, 60);
        snapshot(&mut log, 20);
        log.sync().unwrap();
        let seen = Arc::new(Mutex::new(BTreeMap::new()));
        let counts = Arc::clone(&seen);
        disk.on_step(move |disk, step| {
            let mut rng = Rng::new(step.number);
            let crashed = disk.crash_images(Model::Strict, hardlog_effort::budget(4, 12), &mut rng);
            for image in crashed.map(|image| image.fs).chain([disk.kill_image()]) {
                let unfinished = image.names(Dir::Snapshots).iter().any(|n| n.ends_with(".part"));
                let (log, report) = Log::open_on(Arc::new(image.clone()), options()).unwrap();
                let mark = log.snapshot_mark().unwrap().id;
                log.snapshots().verify(mark).unwrap_or_else(|e| panic!("{step}: {e}; {report}"));
                let left = image.names(Dir::Snapshots);
                assert!(left.iter().all(|name| name.ends_with(".snap")), "{step}: {left:?}");
                *counts.lock().unwrap().entry((mark.index, unfinished)).or_insert(0) += 1;
            }
        });
        snapshot(&mut log, 50);
        log.trim_prefix(51).unwrap();
        log.reclaim().unwrap();
        disk.clear_hook();
        let seen = seen.lock().unwrap();
        println!("separate disk {elsewhere}: states by (mark, has a partial snapshot): {seen:?}");
        assert!([(20, true), (20, false), (50, false)].iter().all(|kind| seen.contains_key(kind)));
    }
}

/// An idle log does not touch its preallocated segment, so a cleanup job may delete it.
#[test]
fn an_open_log_survives_the_deletion_of_its_preallocated_segment() {
    let log = LogDir::new();
    let removed: [(&str, Change); 2] = [
        // Retry, because the log may be creating a file there.
        ("tmp/", |p| while fs::remove_dir_all(p.at("tmp")).is_err() {}),
        // Retry, because the log may rename a file after it was listed.
        ("its contents", |p| {
            let remove = |name: &String| fs::remove_file(p.at("tmp").join(name)).is_ok();
            while !files::names(&p.at("tmp")).iter().all(remove) {}
        }),
    ];
    for (what, change) in removed {
        let place = log.copy();
        let (mut log, _) = Log::open(place.at(""), options().background(true)).unwrap();
        append(&mut log, 25);
        let has_spare = || files::names(&place.at("tmp")).iter().any(|it| it.starts_with("spare"));
        assert!(holds_within(Duration::from_secs(60), has_spare), "nothing was preallocated");
        change(&place);
        append(&mut log, 80);
        assert!(log.halted().is_none(), "{what}: {:?}", log.halted());
        log.close().unwrap();
        let (log, report) = Log::open(place.at(""), options()).unwrap();
        assert!(report.is_clean(), "{what}: {report}");
        assert_complete(&log, NEXT + 105);
    }
}

/// Regression test: the segments after the missing one stayed until the next open.
#[test]
fn a_trim_deletes_the_segments_after_a_missing_one() {
    let log = LogDir::new();
    let left = [false, true].map(|removed| {
        let place = log.copy();
        let (mut log, _) = Log::open(place.at(""), options()).unwrap();
        if removed {
            fs::remove_file(place.segment(1)).unwrap();
        }
        log.trim_prefix(151).unwrap();
        log.reclaim().unwrap();
        place.segments()
    });
    assert_eq!(left[0], left[1]);
}

/// A cleanup job may delete the active segment of an idle log, because that file is old too.
#[test]
fn acknowledged_entries_survive_the_deletion_of_the_active_segment() {
    let log = LogDir::new();
    let place = log.copy();
    let (mut log, _) = Log::open(place.at(""), options()).unwrap();
    append(&mut log, 5);
    fs::remove_file(place.newest()).unwrap();
    append(&mut log, 80);
    log.close().unwrap();
    let (log, report) = Log::open(place.at(""), options()).unwrap();
    assert!(report.is_clean(), "{report}");
    assert_complete(&log, NEXT + 85);
}

/// An open handle can still read the file, but the close and the next open report it as missing.
#[test]
fn a_sealed_segment_that_was_removed_is_named_by_the_next_open() {
    let log = LogDir::new();
    let place = log.copy();
    let (mut log, _) = Log::open(place.at(""), options()).unwrap();
    let name = place.segments()[2].clone();
    fs::remove_file(place.at(&name)).unwrap();
    append(&mut log, 80);
    for index in log.first_log_index()..log.next_log_index() {
        match log.at(index) {
            Ok(entry) => assert!(entry.payload == payload(index), "entry {index}"),
            Err(e) => assert!(e.to_string().contains(&name), "entry {index}: {e}"),
        }
    }
    let closed = log.close().unwrap_err().to_string();
    assert!(closed.contains(&name), "{closed}");
    let refused = Log::open(place.at(""), options()).map(drop).unwrap_err().to_string();
    assert!(refused.contains(&name) && refused.contains("a segment is missing"), "{refused}");
}
