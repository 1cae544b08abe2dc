//! Cuts real segment and snapshot files at every offset of their last writes, and reopens the log.
//!
//! A crash leaves a preallocated segment at its full length, with zeros in place of the bytes that
//! were not written. An interrupted copy shortens the file, and can remove synced data too.

use std::{
    fs,
    io::{Read, Write},
    ops::Range,
    path::{Path, PathBuf},
};

use hardlog::{
    DataLoss, EntryId, Error, Log, Options, RecoveryReport,
    internal::layout::{segment_name, snapshot_name},
};
use tempfile::TempDir;

const COMMANDS: [&str; 3] = ["is synced", "is written first", "is written last."];
const STATE: &[u8] = b"the state after entry 1";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cut {
    LengthKept,
    Shortened,
}

impl Cut {
    fn apply(self, file: &[u8], offset: usize) -> Vec<u8> {
        let mut rest = file[..offset].to_vec();
        if self == Self::LengthKept {
            rest.resize(file.len(), 0);
        }
        rest
    }
}

fn options() -> Options {
    // The segment also holds the test's writes if markers are padded to pages of 64 KiB.
    Options::new().segment_size(512 << 10).background(false)
}

fn temp_dir() -> TempDir {
    tempfile::tempdir_in(hardlog_effort::low_latency_temp_dir()).unwrap()
}

/// Creates a log with a vote and the first command, both synced.
fn create(dir: &Path) -> Log {
    let mut log = Log::create(dir, options()).unwrap();
    log.save_vote(1, 7).unwrap();
    log.append_commands(1, [COMMANDS[0]]).unwrap();
    log.sync().unwrap();
    log
}

fn read_segment(dir: &Path) -> Vec<u8> {
    fs::read(dir.join(segment_name(1))).unwrap()
}

/// Returns a segment with all commands, and the offsets of the two writes that were not synced.
fn segment_with_last_writes() -> (Vec<u8>, [Range<usize>; 2]) {
    let dir = temp_dir();
    let mut log = create(dir.path());
    let writes = [COMMANDS[1], COMMANDS[2]].map(|command| {
        let before = read_segment(dir.path());
        log.append_commands(1, [command]).unwrap();
        let after = read_segment(dir.path());
        let start = before.iter().zip(&after).position(|(old, new)| old != new).unwrap();
        let payload = after.windows(command.len()).position(|it| it == command.as_bytes());
        start..payload.unwrap() + command.len()
    });
    (read_segment(dir.path()), writes)
}

/// Opens a new directory that holds `segment` and the `other` file, if there is one.
fn open_with(
    segment: &[u8],
    other: Option<(&Path, &[u8])>,
) -> (TempDir, hardlog::Result<(Log, RecoveryReport)>) {
    let dir = temp_dir();
    fs::write(dir.path().join(segment_name(1)), segment).unwrap();
    if let Some((path, bytes)) = other {
        fs::create_dir_all(dir.path().join(path.parent().unwrap())).unwrap();
        fs::write(dir.path().join(path), bytes).unwrap();
    }
    let opened = Log::open(dir.path(), options());
    (dir, opened)
}

fn check_every_cut_of_a_segment(cut: Cut) {
    let (segment, writes) = segment_with_last_writes();
    for offset in writes[0].start..=writes[1].end {
        let (_dir, opened) = open_with(&cut.apply(&segment, offset), None);
        let (mut log, report) = opened.unwrap();
        let whole_count = 1 + writes.iter().filter(|write| write.end <= offset).count();
        let found: Vec<_> = log.entries(1..9, u64::MAX).map(|it| it.unwrap().payload).collect();
        assert_eq!(found, COMMANDS[..whole_count], "cut at {offset}: {report}");
        assert_eq!(log.hard_state().vote, Some(7));
        let is_torn = writes.iter().any(|write| write.start < offset && offset < write.end);
        let loss = match cut {
            Cut::LengthKept => is_torn.then_some(DataLoss::UnprovenTail),
            Cut::Shortened => Some(DataLoss::Vote),
        };
        assert_eq!(log.data_loss(), loss, "cut at {offset}: {report}");
        log.append_commands(1, ["the log works"]).unwrap();
    }
}

#[test]
fn a_segment_that_is_torn_at_any_offset_keeps_its_whole_batches_and_its_vote() {
    check_every_cut_of_a_segment(Cut::LengthKept);
}

#[test]
fn a_segment_that_is_shortened_at_any_offset_keeps_its_whole_batches_and_reports_a_lost_vote() {
    check_every_cut_of_a_segment(Cut::Shortened);
}

#[test]
fn a_snapshot_that_is_cut_at_any_offset_is_never_restored_and_matters_only_if_it_is_marked() {
    let id = EntryId::new(1, 1);
    let dir = temp_dir();
    let mut log = create(dir.path());
    let mut writer = log.snapshots().begin(id, b"").unwrap();
    writer.write_all(STATE).unwrap();
    let mark = writer.commit().unwrap();
    let unmarked = read_segment(dir.path());
    log.mark_snapshot(mark).unwrap();
    log.close().unwrap();
    let marked = read_segment(dir.path());
    let path = PathBuf::from("snapshots").join(snapshot_name(1, 1));
    let whole = fs::read(dir.path().join(&path)).unwrap();
    let restore = |log: &Log| -> hardlog::Result<Vec<u8>> {
        let mut state = Vec::new();
        log.snapshots().open(id)?.read_to_end(&mut state)?;
        Ok(state)
    };
    for offset in 0..=whole.len() {
        for cut in [Cut::LengthKept, Cut::Shortened] {
            let file = cut.apply(&whole, offset);
            let (_dir, opened) = open_with(&marked, Some((&path, &file)));
            match opened.and_then(|(log, _)| restore(&log)) {
                Ok(state) if file == whole => assert_eq!(state, STATE),
                Err(Error::Corrupt(_)) if file != whole => {}
                other => panic!("{cut:?} at {offset}: {other:?}"),
            }
            let (_dir, opened) = open_with(&unmarked, Some((&path, &file)));
            let (log, report) = opened.unwrap();
            assert!(report.is_clean() && log.snapshot_mark().is_none(), "{cut:?} at {offset}");
            assert_eq!(log.at(1).unwrap().payload, COMMANDS[0]);
        }
    }
}

#[test]
fn every_report_names_a_lost_vote_until_it_is_acknowledged() {
    let (segment, writes) = segment_with_last_writes();
    let (dir, mut opened) = open_with(&segment[..writes[1].end - 1], None);
    for first in 1..=3 {
        let (mut log, report) = opened.unwrap();
        let text = report.to_string();
        assert!(text.contains("\n  a vote may be lost") && !report.is_clean(), "{text}");
        assert!(!text.contains("until acknowledge_loss"), "{text}");
        log.trim_prefix(first).unwrap();
        log.close().unwrap();
        opened = Log::open(dir.path(), options());
    }
}

#[test]
fn the_report_on_appended_garbage_does_not_call_present_entries_or_unused_space_lost() {
    let (mut segment, _) = segment_with_last_writes();
    segment.extend([7; 37]);
    let (_dir, opened) = open_with(&segment, None);
    let text = opened.unwrap().1.to_string();
    assert!(text.contains("1..3, which the log has") && !text.contains("dropped"), "{text}");
}
