//! The scrub of marked snapshots.

use std::io::Write;

use hardlog_effort::holds_within;

use super::*;
use crate::{
    EntryId,
    fs::{
        reread::{FAILURES_MAX, RETRY_PAUSE},
        sim::{Call, EMFILE, Effect, Fault, When},
    },
    layout::SnapshotName,
};

const SEGMENT_SIZE: u64 = 64 << 10;
const ID: EntryId = EntryId::new(1, 1);
/// An offset in the last third of a snapshot.
const LATE_OFFSET: u64 = 2 * SEGMENT_SIZE + 10_000;

fn options() -> Options {
    Options::new().segment_size(SEGMENT_SIZE).snapshot_chunk(4096).background(false)
}

fn log_with_snapshot(fs: &SimFs, options: Options) -> Log {
    let mut log = Log::create_on(Arc::new(fs.clone()), options).unwrap();
    log.append(&[entry(1)]).unwrap();
    take_snapshot(&mut log);
    log
}

/// Takes and marks a snapshot of the size of three segments.
fn take_snapshot(log: &mut Log) {
    let mut writer = log.snapshots().begin(ID, b"").unwrap();
    writer.write_all(&vec![7; 3 * usize::try_from(SEGMENT_SIZE).unwrap()]).unwrap();
    log.mark_snapshot(writer.commit().unwrap()).unwrap();
    log.sync().unwrap();
}

fn file_name() -> String {
    SnapshotName::new(0, ID).file_name()
}

/// Takes all turns that are due at `now`, and returns their number.
fn take_turns(log: &Log, now: Instant) -> usize {
    let mut scrubber = SnapshotScrubber::default();
    (0..).take_while(|_| scrubber.take_turn(log.wal(), now)).count()
}

#[test]
fn a_snapshot_is_read_in_turns_and_again_after_the_interval() {
    let fs = SimFs::new(1);
    let log = log_with_snapshot(&fs, options());
    let now = Instant::now();
    assert_eq!(take_turns(&log, now), 3);
    assert_eq!(log.damaged_snapshot(), None);
    fs.corrupt_below_cache(Dir::Snapshots, &file_name(), LATE_OFFSET);
    assert_eq!(take_turns(&log, now + RESCRUB_INTERVAL / 2), 0);
    assert_eq!(take_turns(&log, now + RESCRUB_INTERVAL), 3);
    assert_eq!(log.damaged_snapshot(), Some(ID));
}

#[test]
fn damage_anywhere_in_a_snapshot_is_reported_until_the_file_is_replaced() {
    let fs = SimFs::new(1);
    let mut log = log_with_snapshot(&fs, options());
    let len = log.snapshot_mark().unwrap().size;
    for offset in [Some(20), Some(LATE_OFFSET), Some(len - 1), None] {
        match offset {
            Some(offset) => fs.corrupt_below_cache(Dir::Snapshots, &file_name(), offset),
            None => fs.remove_file(Dir::Snapshots, &file_name()),
        }
        take_turns(&log, Instant::now());
        assert_eq!(log.damaged_snapshot(), Some(ID), "offset {offset:?}");
        take_snapshot(&mut log);
        assert_eq!(log.damaged_snapshot(), None, "offset {offset:?}");
    }
}

#[test]
fn only_repeated_device_errors_make_a_snapshot_damaged() {
    let fs = SimFs::new(1);
    let log = log_with_snapshot(&fs, options());
    fs.inject(Fault::once(When::Kind(Call::Open, fs.count(Call::Open)), Effect::Fail(EMFILE)));
    assert_eq!(take_turns(&log, Instant::now()), 1);
    fs.make_unreadable(Dir::Snapshots, &file_name(), 10);
    let mut now = Instant::now() + RETRY_INTERVAL;
    for _ in 0..FAILURES_MAX {
        assert_eq!(log.damaged_snapshot(), None);
        assert_eq!(take_turns(&log, now), 1);
        now = now.max(Instant::now()) + RETRY_PAUSE;
    }
    assert_eq!(log.damaged_snapshot(), Some(ID));
}

#[test]
fn a_damaged_snapshot_is_reported_to_its_own_group() {
    let fs = SimFs::new(1);
    let groups = Groups::create_on(Arc::new(fs.clone()), options()).unwrap();
    let logs = [1, 2].map(|key| {
        let mut log = groups.add(key).unwrap();
        log.append(&[entry(1)]).unwrap();
        take_snapshot(&mut log);
        log
    });
    fs.flip_bit(Dir::Snapshots, &SnapshotName::new(2, ID).file_name(), LATE_OFFSET, 0);
    take_turns(&logs[0], Instant::now());
    assert_eq!(logs.each_ref().map(Log::damaged_snapshot), [None, Some(ID)]);
}

#[test]
fn the_background_scrubber_finds_a_damaged_snapshot() {
    let fs = SimFs::new(1);
    log_with_snapshot(&fs, options()).close().unwrap();
    fs.flip_bit(Dir::Snapshots, &file_name(), LATE_OFFSET, 0);
    let (log, _) = Log::open_on(Arc::new(fs), options().background(true)).unwrap();
    let is_found = holds_within(Duration::from_secs(60), || log.damaged_snapshot().is_some());
    assert!(is_found, "the scrubber did not read the snapshot");
}
