//! Fault injection at each file system call, and the behavior of a single log on a full disk.

use std::sync::Arc;

use hardlog::{
    Entry, Error, HardState, Log, Options,
    fs::{
        Dir,
        sim::{EIO, ENOSPC, Effect, SimFs},
    },
};
use hardlog_effort::{budget, is_full};
use hardlog_tests::{
    crash::world::options,
    each_call::{Injection, fail, injections},
    io_faults::{self, Mode, Run, groups},
};

#[test]
fn any_call_may_fail_once_or_permanently() {
    each_call_fails(Mode::Plain);
}

/// Batches are buffered and written together, as they are while a sync is running.
#[test]
fn any_call_may_fail_while_batches_are_buffered() {
    each_call_fails(Mode::Buffered);
}

/// Trimmed segments are recycled.
#[test]
fn any_call_may_fail_while_segments_are_recycled() {
    each_call_fails(Mode::Recycled);
}

#[test]
fn any_call_may_fail_while_groups_change() {
    let calls = groups::calls().unwrap().step_by(budget(29, 1));
    let effects = [Effect::Fail(EIO), Effect::Fail(ENOSPC), Effect::DoneButFail(EIO)];
    let runs = fail(injections(calls, &effects), |fault| groups::run_with_fault(fault.into()));
    let runs = runs.unwrap_or_else(|why| panic!("{why}"));
    let errors: u64 = runs.iter().map(|run| run.errors).sum();
    println!("{} runs, {errors} errors", runs.len());
    assert!(errors > budget(0, 100), "{errors}");
}

fn each_call_fails(mode: Mode) {
    let calls = io_faults::count(mode).unwrap();
    assert!(calls > if mode == Mode::Buffered { 180 } else { 200 }, "only {calls} calls");
    let effects = [
        Effect::Fail(EIO),
        Effect::Fail(ENOSPC),
        Effect::DoneButFail(EIO),
        Effect::Short(300),
        Effect::Torn(700, EIO),
    ];
    let all = injections((budget(30, 0)..calls).step_by(budget(71, 1)), &effects);
    // A quick run alternates between one-time and lasting faults.
    let sample = all.enumerate().filter(|(nth, it)| is_full() || it.is_lasting == (nth % 4 < 2));
    let run = |fault: Injection<_>| io_faults::run_with_fault(fault.into(), mode);
    let runs = fail(sample.map(|(_, it)| it), run).unwrap_or_else(|why| panic!("{why}"));
    let sum = |value: fn(&Run) -> u64| runs.iter().map(value).sum::<u64>();
    let struck = sum(|run| run.struck.min(1));
    let errors = sum(|run| run.errors.min(1));
    let poisoned = sum(|run| run.poisoned.into());
    let checked = sum(|run| run.checked);
    println!(
        "{calls} calls: {struck} runs hit, {errors} failed, {poisoned} poisoned, {checked} checked"
    );
    assert!(struck > 0 && errors > 0, "no fault had an effect");
    let is_varied = struck > calls * 5 && errors > calls && poisoned > 20;
    assert!(is_varied || !is_full(), "{struck} {errors} {poisoned}");
}

fn appended(log: &mut Log, len: usize) -> hardlog::Result<()> {
    let next = log.next_log_index();
    log.append(&[Entry::new(next, 1, vec![7; len])])?;
    log.sync()
}

/// Uses segments whose reserved space holds a vote and a trim, each with its marker.
fn with_reserved_space() -> Options {
    options().segment_size(128 << 10)
}

/// Returns a log that was appended to until the disk was full.
fn full() -> (SimFs, Log) {
    let fs = SimFs::new(5);
    let mut log = Log::create_on(Arc::new(fs.clone()), with_reserved_space()).unwrap();
    fs.set_capacity(Some(512 << 10));
    loop {
        match appended(&mut log, 3000) {
            Ok(()) => assert!(log.next_log_index() < 1000, "the disk never filled up"),
            Err(Error::Full { .. }) => return (fs, log),
            Err(e) => panic!("expected Error::Full, got {e}"),
        }
    }
}

fn assert_all_readable(log: &Log) {
    for index in log.first_log_index()..log.next_log_index() {
        assert_eq!(log.at(index).unwrap().payload.len(), 3000, "entry {index}");
    }
}

/// Regression test: undo records kept old versions alive, which kept deleted files open, so a
/// trim on a full disk freed no space.
#[test]
fn a_full_disk_leaves_the_log_readable_able_to_vote_and_to_trim() {
    let (fs, mut log) = full();
    fs.set_capacity(Some(fs.used()));
    assert_all_readable(&log);
    let vote = HardState { term: 2, vote: Some(3), commit: 0 };
    log.save_hard_state(vote).unwrap();
    log.sync().unwrap();
    assert!(matches!(appended(&mut log, 3000), Err(Error::Full { .. })));
    assert_all_readable(&log);
    let last = log.last_log_index().unwrap();
    log.trim_prefix(last).unwrap();
    log.reclaim().unwrap();
    // The trim freed whole segments, so appends succeed again.
    appended(&mut log, 3000).unwrap();
    drop(log);
    let (log, report) = Log::open_on(Arc::new(fs), with_reserved_space()).unwrap();
    assert_eq!((log.hard_state(), log.first_log_index()), (vote, last), "{report}");
    assert_all_readable(&log);
}

#[test]
fn appends_resume_without_a_reopen_once_space_is_available() {
    let (fs, mut log) = full();
    let before = log.next_log_index();
    assert!(matches!(appended(&mut log, 3000), Err(Error::Full { .. })));
    fs.set_capacity(None);
    appended(&mut log, 3000).unwrap();
    assert_eq!(log.next_log_index(), before + 1);
    assert_all_readable(&log);
    log.close().unwrap();
    let (log, report) = Log::open_on(Arc::new(fs), with_reserved_space()).unwrap();
    assert!(report.is_clean(), "{report}");
    assert_eq!(log.next_log_index(), before + 1);
}

/// Regression test: after a restart on a full disk, a trim needed a new segment for which there was
/// no space, so the log could never free any.
#[test]
fn a_log_votes_and_trims_after_restarts_on_a_full_disk() {
    let (fs, log) = full();
    let next = log.next_log_index();
    drop(log);
    fs.set_capacity(Some(fs.used()));
    let mut vote = HardState::default();
    // These votes would exhaust the reserved space if it were not replenished.
    for term in 2..60 {
        let (mut log, report) = Log::open_on(Arc::new(fs.clone()), with_reserved_space()).unwrap();
        assert_eq!((report.read_only, log.hard_state()), (None, vote));
        vote = HardState { term, vote: Some(3), commit: 0 };
        log.save_hard_state(vote).unwrap();
        log.sync().unwrap();
        assert!(
            matches!(appended(&mut log, 3000), Err(Error::Full { .. })),
            "the disk must be full"
        );
        assert_all_readable(&log);
    }
    let (mut log, _) = Log::open_on(Arc::new(fs.clone()), with_reserved_space()).unwrap();
    log.trim_prefix(next - 1).unwrap();
    log.reclaim().unwrap();
    appended(&mut log, 3000).unwrap();
    drop(log);
    let (log, _) = Log::open_on(Arc::new(fs), with_reserved_space()).unwrap();
    let window = (log.first_log_index(), log.next_log_index());
    assert_eq!((log.hard_state(), window), (vote, (next - 1, next + 1)));
    assert_all_readable(&log);
}

/// Models a node that keeps losing elections while its disk is full.
#[test]
fn a_full_disk_allows_many_votes_and_then_a_trim() {
    let (fs, mut log) = full();
    fs.set_capacity(Some(fs.used()));
    let votes = (2..).take_while(|&term| {
        let vote = HardState { term, vote: Some(1), commit: 0 };
        log.save_hard_state(vote).and_then(|_| log.sync()).is_ok()
    });
    let votes = votes.take(1000).count();
    assert!(votes > 100, "{votes}");
    log.trim_prefix(log.next_log_index() - 1).unwrap();
    log.reclaim().unwrap();
    appended(&mut log, 3000).unwrap();
    log.close().unwrap();
    assert!(Log::open_on(Arc::new(fs), with_reserved_space()).unwrap().1.is_clean());
}

/// The ballast is missing if an older version wrote the log, or if another program deleted it.
#[test]
fn a_log_without_ballast_is_read_only_until_space_is_available() {
    let (fs, log) = full();
    let next = log.next_log_index();
    drop(log);
    for dir in [Dir::Tmp, Dir::Root] {
        let spare = |name: &&String| dir == Dir::Tmp || name.ends_with(".idx");
        fs.names(dir).iter().filter(spare).for_each(|name| fs.remove_file(dir, name));
    }
    fs.set_capacity(Some(0));
    let (mut log, report) = Log::open_on(Arc::new(fs.clone()), with_reserved_space()).unwrap();
    assert!(report.read_only.is_some(), "{report}");
    assert_eq!(log.next_log_index(), next);
    assert_all_readable(&log);
    let vote = HardState { term: 2, vote: Some(3), commit: 0 };
    assert!(matches!(log.save_hard_state(vote), Err(Error::Full { .. })), "no space to vote");
    assert!(matches!(log.trim_prefix(5), Err(Error::Full { .. })));
    assert_eq!(log.hard_state().vote, None, "a failed vote must not be visible");
    assert_all_readable(&log);
    fs.set_capacity(None);
    log.save_hard_state(vote).unwrap();
    appended(&mut log, 3000).unwrap();
    assert_all_readable(&log);
    drop(log);
    let (log, _) = Log::open_on(Arc::new(fs), with_reserved_space()).unwrap();
    assert_eq!((log.hard_state(), log.next_log_index()), (vote, next + 1));
}

/// Without ballast, as in a log from an older version, deleting index files frees enough space.
#[test]
fn index_files_are_deleted_to_allow_a_trim_on_a_full_disk() {
    let (fs, log) = full();
    let next = log.next_log_index();
    drop(log);
    fs.names(Dir::Tmp).iter().for_each(|name| fs.remove_file(Dir::Tmp, name));
    // Enlarge the index files to the size that they have for large segments.
    for name in fs.names(Dir::Root).iter().filter(|name| name.ends_with(".idx")) {
        fs.write_file(Dir::Root, name, &[0; 32 << 10]);
    }
    fs.set_capacity(Some(fs.used()));
    let (mut log, report) = Log::open_on(Arc::new(fs), with_reserved_space()).unwrap();
    // The space suffices for one standby file, which an open must leave to the trim.
    assert!(report.removed.iter().any(|name| name.ends_with(".idx")), "{report}");
    log.trim_prefix(next - 1).unwrap();
    log.reclaim().unwrap();
    appended(&mut log, 3000).unwrap();
    assert_all_readable(&log);
}
