//! Disk usage follows the data, and freeing space disturbs no reader, copy or recovery.

use std::{fs, sync::Arc, time::Duration};

use hardlog::{
    Entry, Groups, Log, Options,
    fs::{
        Access, Dir, Fs,
        sim::{Call, EIO, Effect, Fault, Model, Rng, SimFs, When},
    },
    internal::layout::segment_name,
    options::ReadMode,
};
use hardlog_effort::budget;

const MIB: u64 = 1 << 20;
const DEFAULT_SEGMENT: u64 = 64 * MIB;
/// Both standby files, and the space that the newest sealed segment keeps.
const SMALL_FILES: u64 = 4 * MIB;
/// More than an open copies in order to replace the newest segment.
const ENTRY_LEN: usize = 100_000;
const SECOND: Duration = Duration::from_secs(1);

/// The default options, except that the test runs the background worker.
fn defaults() -> Options {
    Options::new().reuse_files(2).manual_worker(true)
}

fn small() -> Options {
    defaults().segment_size(MIB)
}

fn create(disk: &SimFs, options: Options) -> Log {
    Log::create_on(Arc::new(disk.clone()), options).unwrap()
}

fn open(disk: &SimFs, options: Options) -> Log {
    let (log, report) = Log::open_on(Arc::new(disk.clone()), options).unwrap();
    assert!(report.is_clean(), "{report}");
    log
}

fn payload(index: u64) -> Vec<u8> {
    vec![u8::try_from(index % 251).unwrap(); ENTRY_LEN]
}

fn append(log: &mut Log) {
    let next = log.next_log_index();
    log.append(&[Entry::new(next, 1, payload(next))]).unwrap();
    log.sync().unwrap();
}

fn assert_entries(log: &Log, count: u64) {
    assert_eq!(log.next_log_index(), count + 1);
    for index in log.first_log_index()..=count {
        assert!(log.at(index).unwrap().payload == payload(index), "entry {index}");
    }
}

/// Checks that `disk` holds little more than `count` entries and one active segment.
fn assert_compact(disk: &SimFs, count: u64) {
    let limit = 2 * count * ENTRY_LEN as u64 + DEFAULT_SEGMENT + SMALL_FILES;
    assert!(disk.used() <= limit, "{count} entries take {} MiB", disk.used() / MIB);
}

fn segment_len(disk: &SimFs, id: u64) -> u64 {
    disk.open(Dir::Root, &segment_name(id), Access::Read).unwrap().len().unwrap()
}

/// A closed log as earlier releases left it: `count` full-size segments with one entry each.
fn untrimmed_log(options: Options, segment_size: u64, count: u64) -> SimFs {
    let disk = SimFs::new(1);
    let mut log = create(&disk, options);
    for _ in 1..count {
        append(&mut log);
        log.rotate_now().unwrap();
    }
    append(&mut log);
    log.close().unwrap();
    for id in 1..=count {
        let file = disk.open(Dir::Root, &segment_name(id), Access::ReadWrite).unwrap();
        file.allocate(segment_size).unwrap();
    }
    disk.settle();
    disk
}

#[test]
fn restarts_take_no_space() {
    let mut disk = SimFs::new(1);
    drop(create(&disk, defaults()));
    for start in 1..=6 {
        let mut log = open(&disk, defaults());
        append(&mut log);
        assert_compact(&disk, start);
        if start % 2 == 0 {
            log.close().unwrap();
        } else {
            disk = disk.kill_image();
        }
    }
    assert_entries(&open(&disk, defaults()), 6);
}

#[test]
fn io_errors_take_no_space() {
    let disk = SimFs::new(1);
    let mut log = create(&disk, defaults());
    for round in 1..=3 {
        append(&mut log);
        let when = When::Kind(Call::Sync, disk.count(Call::Sync));
        disk.inject(Fault { when, effect: Effect::Fail(EIO), lasting: false });
        append(&mut log);
        assert_eq!(log.incarnation(), round + 1);
        assert_compact(&disk, 2 * round);
    }
    log.close().unwrap();
    assert_entries(&open(&disk, defaults()), 6);
}

#[test]
fn a_trimmed_burst_leaves_only_the_fixed_overhead() {
    let size = budget(MIB, DEFAULT_SEGMENT);
    let disk = SimFs::new(1);
    let mut log = create(&disk, defaults().segment_size(size));
    while log.incarnation() < 8 {
        append(&mut log);
    }
    log.trim_prefix(log.next_log_index()).unwrap();
    log.reclaim().unwrap();
    (0..3).for_each(|_| log.run_worker(SECOND));
    // The active segment, two recycled files and the standby files.
    let limit = 3 * size + 2 * (size / 8).min(MIB);
    assert!(disk.used() <= limit, "{} bytes exceed {limit}", disk.used());
}

#[test]
fn an_open_frees_the_unused_space_of_an_existing_log_on_a_full_disk() {
    let disk = untrimmed_log(defaults(), DEFAULT_SEGMENT, 4);
    disk.set_capacity(Some(disk.used()));
    let mut log = open(&disk, defaults());
    append(&mut log);
    assert_compact(&disk, 5);
    assert_entries(&log, 5);
}

#[test]
fn a_power_cut_while_space_is_freed_loses_nothing() {
    let disk = untrimmed_log(small(), MIB, 2);
    disk.on_step(|disk, step| {
        if step.call == Call::Allocate && step.dir == Dir::Root {
            for image in disk.crash_images(Model::Strict, 4, &mut Rng::new(step.number)) {
                assert_entries(&open(&image.fs, small()), 2);
            }
        }
    });
    drop(open(&disk, small()));
    disk.clear_hook();
    assert!(segment_len(&disk, 1) < MIB / 2 && segment_len(&disk, 2) < MIB / 2);
    for image in disk.crash_images(Model::Strict, 4, &mut Rng::new(1)) {
        assert_entries(&open(&image.fs, small()), 2);
    }
}

#[test]
fn a_segment_keeps_its_length_while_it_is_copied_or_linked() {
    for protection in ["pin", "hold", "link"] {
        let disk = SimFs::new(1);
        let groups = Groups::create_on(Arc::new(disk.clone()), small()).unwrap();
        let mut log = groups.default_log().unwrap();
        append(&mut log);
        let pin = (protection == "pin").then(|| disk.pin().unwrap());
        let hold = (protection == "hold").then(|| groups.hold());
        if protection == "link" {
            disk.link((Dir::Root, &segment_name(1)), (Dir::Root, "backup")).unwrap();
        }
        log.rotate_now().unwrap();
        log.run_worker(SECOND);
        assert_eq!(segment_len(&disk, 1), MIB, "{protection}");
        drop((pin, hold));
        let _ = disk.unlink(Dir::Root, "backup");
        log.run_worker(SECOND);
        assert!(segment_len(&disk, 1) < MIB / 2, "{protection}");
        assert_entries(&log, 1);
    }
}

#[test]
fn a_hold_of_a_single_log_keeps_trimmed_segments_until_it_is_dropped() {
    let disk = SimFs::new(1);
    let mut log = create(&disk, small());
    append(&mut log);
    let hold = log.hold();
    log.rotate_now().unwrap();
    append(&mut log);
    log.trim_prefix(2).unwrap();
    log.reclaim().unwrap();
    log.run_worker(SECOND);
    assert_eq!(segment_len(&disk, 1), MIB);

    drop(hold);
    log.reclaim().unwrap();
    assert!(disk.open(Dir::Root, &segment_name(1), Access::Read).is_err());
}

/// If the successor is destroyed, its predecessor has the only copy of the batches that it copied.
#[test]
fn the_newest_sealed_segment_keeps_the_batches_after_its_sealed_length() {
    let disk = SimFs::new(1);
    let mut log = create(&disk, defaults());
    append(&mut log);
    drop(log);
    drop(open(&disk, defaults()));
    assert!(segment_len(&disk, 1) < DEFAULT_SEGMENT / 2);
    disk.remove_file(Dir::Root, &segment_name(2));
    assert_entries(&open(&disk, defaults()), 1);
}

#[test]
fn mapped_payloads_survive_the_shortening_and_trimming_of_their_file() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path().join("log");
    let options = || small().read_mode(ReadMode::Mapped).recent_max(0);
    let mut log = Log::create(&dir, options()).unwrap();
    (0..3).for_each(|_| append(&mut log));
    // The link delays the shortening until the file is mapped.
    let link = temp_dir.path().join("link");
    fs::hard_link(dir.join(segment_name(1)), &link).unwrap();
    log.rotate_now().unwrap();
    append(&mut log);
    log.scrub_now();
    let held = log.at(2).unwrap();
    fs::remove_file(link).unwrap();
    log.run_worker(SECOND);
    assert!(fs::metadata(dir.join(segment_name(1))).unwrap().len() < MIB / 2);
    log.trim_prefix(4).unwrap();
    log.reclaim().unwrap();
    log.close().unwrap();
    let (mut log, _) = Log::open(&dir, options()).unwrap();
    (0..3).for_each(|_| append(&mut log));
    assert!(held.payload == payload(2), "the payload has changed");
}
