use std::sync::Arc;

use hardlog_effort::budget;

use super::*;
use crate::{
    Entry, HardState, Log, Options,
    fs::{Dir, Fs, LockState, sim::SimFs},
    internal::{BatchKind, Conflict, DiffReport, DumpOptions, DumpRow, diff, dump},
    layout::{index_name, segment_name},
};

mod advice;
mod agreement;
mod chain;
mod counting;
mod damage;
mod diff;
mod groups;
mod live;
mod markers;
mod replaced;
mod scratch;
mod truncated;

/// Returns entries sized so that a segment holds some dozens of them.
fn entries(range: std::ops::Range<u64>, term: u64) -> Vec<Entry> {
    range.map(|i| Entry::new(i, term, format!("{i:0>300}"))).collect()
}

fn options() -> Options {
    Options::new().segment_size(64 << 10).background(false)
}

/// A closed log of several segments: entries 1..=400 of terms 1 and 2, a vote, commit 390.
fn healthy(seed: u64) -> SimFs {
    let fs = SimFs::new(seed);
    let mut log = Log::create_on(Arc::new(fs.clone()), options()).expect("create the log");
    log.save_hard_state(HardState { term: 2, vote: Some(1), commit: 0 })
        .expect("save the hard state");
    for at in (1..401).step_by(5) {
        log.append(&entries(at..at + 5, 1 + at / 200)).expect("append the entries");
        log.sync().expect("sync the log");
    }
    log.save_hard_state(HardState { term: 2, vote: Some(1), commit: 390 })
        .expect("save the hard state");
    log.close().expect("close cleanly");
    fs
}

fn verify_fully(fs: &dyn Fs) -> VerifyReport {
    verify(fs, VerifyOptions::new(), &mut |_| {}).expect("verify the log")
}

/// Returns the code and severity of each finding, in file order.
fn codes(report: &VerifyReport) -> Vec<(Code, Severity)> {
    report.findings.iter().map(|finding| (finding.code, finding.severity)).collect()
}

#[test]
fn a_healthy_log_is_clean_and_its_rows_add_up() {
    let fs = healthy(1);
    let before = fs.digest();
    let mut calls = Vec::new();
    let report = verify(&fs, VerifyOptions::new(), &mut |at| calls.push((at.done, at.total)))
        .expect("verify the log");
    assert_eq!(report.outcome(), Outcome::Clean, "{report}\n{:?}", report.findings);
    assert_eq!(report.summary.window, Some((1, 401)));
    assert_eq!(report.summary.hard_state, HardState { term: 2, vote: Some(1), commit: 390 });
    assert_eq!(report.summary.last.map(|id| (id.index, id.term)), Some((400, 2)));
    assert_eq!(report.lock, LockState::Free);

    assert!(report.segments.len() > 2, "{:?}", report.segments);
    let entries: u64 = report.segments.iter().map(|s| s.contents.expect("read").entries).sum();
    let bytes: u64 = report.segments.iter().map(|s| s.contents.expect("read").bytes).sum();
    assert_eq!((entries, bytes), (400, 400 * 300));
    let roles: Vec<Role> = report.segments.iter().map(|s| s.role).collect();
    assert_eq!(roles.iter().filter(|role| **role == Role::Active).count(), 1);
    assert_eq!(roles.last(), Some(&Role::Active));
    assert_eq!(calls.len(), report.segments.len());
    assert!(calls.iter().all(|(done, total)| done <= total));
    assert_eq!(fs.digest(), before, "verification modified the files");
}

#[test]
fn quick_verification_agrees_with_full_and_scans_only_the_newest_segment() {
    let fs = healthy(2);
    let quick = verify(&fs, VerifyOptions::new().quick(true), &mut |_| {}).expect("verify the log");
    let full = verify_fully(&fs);
    assert_eq!(quick.outcome(), Outcome::Clean, "{quick}");
    assert_eq!(quick.summary.window, full.summary.window);
    assert_eq!(quick.summary.hard_state, full.summary.hard_state);
    let read = quick.segments.iter().filter(|s| s.contents.is_some()).count();
    assert_eq!(read, 1, "only the last segment is scanned");
}

#[test]
fn the_lock_is_reported_as_held_only_while_the_log_is_open() {
    let fs = SimFs::new(3);
    let mut log = Log::create_on(Arc::new(fs.clone()), options()).expect("create the log");
    log.append(&entries(1..4, 1)).expect("append the entries");
    let report = verify_fully(&fs);
    assert!(matches!(report.lock, LockState::Held(_)), "{:?}", report.lock);
    assert_eq!(report.outcome(), Outcome::Clean, "{:?}", report.findings);
    assert_eq!(report.summary.window, Some((1, 4)));
    drop(log);
    assert_eq!(verify_fully(&fs).lock, LockState::Free);
}

#[test]
fn a_directory_without_log_files_is_not_a_log() {
    let nothing = SimFs::new(4);
    assert!(matches!(list_files(&nothing), Err(crate::Error::NotALog { .. })));
    nothing.make_dirs().expect("create the directory");
    nothing.write_file(Dir::Root, "holiday.jpg", b"not a log");
    assert!(matches!(list_files(&nothing), Err(crate::Error::NotALog { .. })));
}

#[test]
fn every_code_parses_from_its_name() {
    let mut names: Vec<&str> = Code::ALL.iter().map(|code| code.name()).collect();
    for &code in Code::ALL {
        assert_eq!(Code::parse(&code.name().to_lowercase()), Some(code));
    }
    assert_eq!(names.len(), 27);
    names.dedup();
    assert_eq!(names.len(), 27);
    assert_eq!(Code::parse("W999"), None);
}

/// Programs may store `code as u8`, so new codes go at the end.
#[test]
fn codes_keep_their_released_numeric_values() {
    let released = "W101 W102 W103 W104 W105 W106 W201 W202 W203 W204 W205 W301 W302 W303 W304 \
                    W401 W402 W403 W404 W501 W502 W503 W504 W601 W602";
    for (value, name) in released.split(' ').enumerate() {
        assert_eq!(Code::parse(name).map(|code| code as usize), Some(value), "{name}");
    }
}
