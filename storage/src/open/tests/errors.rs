//! A lack of resources or permissions says nothing about the data, so it never changes the result
//! of an open, a verification or a repair. It can only make them fail.

use std::{fmt::Debug, ops::ControlFlow};

use hardlog_effort::budget;

use super::*;
use crate::{
    Batch, OnDamage, Result,
    fs::sim::{EIO, EMFILE, ENOSPC, Effect, Fault, Model, Rng, When},
    inspect::{self, LiveEntries, VerifyOptions},
    layout::index_name,
    repair::{self, RepairOptions},
};

const KEYS: [u64; 3] = [1, 2, 3];
/// The distance from a payload back into the header of its batch.
const INTO_HEADER: u64 = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Damage {
    RefilledPayload,
    RefilledHeader,
    /// The last batch of a segment that has no index file.
    LastBatch,
    MissingSegment,
    MissingNewestSegment,
    ForeignSegment,
    /// A sealed segment has zeros in place of its last batch.
    StaleCopy,
}

const ALL: [Damage; 7] = [
    Damage::RefilledPayload,
    Damage::RefilledHeader,
    Damage::LastBatch,
    Damage::MissingSegment,
    Damage::MissingNewestSegment,
    Damage::ForeignSegment,
    Damage::StaleCopy,
];

fn options() -> Options {
    let options = Options::new().segment_size(32 << 10).recent_max(0).background(false);
    options.on_damage(OnDamage::Faulty)
}

fn entry(key: u64, index: u64) -> Entry {
    Entry::new(index, 1, format!("{key}:{index}{:.>4200}", ""))
}

/// Returns a closed directory in which each group has two entries in a sealed segment of its own.
/// The damage concerns the second entry of group 2, or its segment.
fn damaged(damage: Damage) -> SimFs {
    let fs = SimFs::new(1);
    let groups = Groups::create_on(on(&fs), options()).unwrap();
    let mut logs = groups.add_all(KEYS).unwrap();
    for (key, log) in KEYS.into_iter().zip(&mut logs) {
        (1..=2).for_each(|index| _ = log.append(&[entry(key, index)]).unwrap());
        log.rotate_now().unwrap();
    }
    let segment = newest(&fs) - 2;
    let name = segment_name(segment);
    let bytes = fs.read_file(Dir::Root, &name).unwrap();
    let at = bytes.windows(4).position(|found| found == b"2:2.").unwrap() as u64;
    if matches!(damage, Damage::RefilledPayload | Damage::RefilledHeader) {
        let distance = if damage == Damage::RefilledHeader { INTO_HEADER } else { 0 };
        fs.flip_bit(Dir::Root, &name, at - distance, 0);
        logs[1].at(2).unwrap_err();
        logs[1].refill(&entry(2, 2)).unwrap();
    }
    drop(logs);
    groups.close().unwrap();
    match damage {
        Damage::RefilledPayload | Damage::RefilledHeader => {}
        Damage::LastBatch => {
            fs.flip_bit(Dir::Root, &name, at - INTO_HEADER, 0);
            fs.remove_file(Dir::Root, &index_name(segment));
        }
        Damage::MissingSegment => fs.remove_file(Dir::Root, &name),
        Damage::MissingNewestSegment => fs.remove_file(Dir::Root, &segment_name(newest(&fs))),
        Damage::ForeignSegment => {
            let other = SimFs::new(2);
            drop(Log::create_on(on(&other), options()).unwrap());
            let foreign = other.read_file(Dir::Root, &segment_name(1)).unwrap();
            fs.write_file(Dir::Root, &segment_name(1), &foreign);
        }
        Damage::StaleCopy => fs.zero(Dir::Root, &name, at - 200..bytes.len() as u64),
    }
    fs.settle();
    fs
}

/// Calls `run` on a copy of `fs` for each of the `calls` that it makes, with that call failing.
fn with_each_call_failing(fs: &SimFs, calls: u64, code: i32, run: impl Fn(&SimFs, u64)) {
    for call in 0..calls {
        let copy = fs.kill_image();
        copy.inject(Fault::once(When::Any(copy.calls() + call), Effect::Fail(code)));
        run(&copy, call);
    }
}

/// Opens the directory, and returns whether each entry of each intact group is readable.
fn readable_entries(fs: &SimFs) -> Result<[Option<Vec<bool>>; 3]> {
    let (groups, _) = Groups::open_on(on(fs), options())?;
    fs.clear_faults();
    let readable = |log: Log| (1..log.next_log_index()).map(|at| log.at(at).is_ok()).collect();
    Ok(KEYS.map(|key| groups.get(key).ok().map(readable)))
}

fn assert_opens_are_unaffected(damage: Damage, code: i32) {
    let fs = damaged(damage);
    let control = fs.kill_image();
    let before = control.calls();
    let opened = Groups::open_on(on(&control), options());
    let calls = control.calls() - before;
    drop(opened);
    let expected = readable_entries(&control).ok();
    with_each_call_failing(&fs, calls, code, |fs, call| {
        if let Ok(found) = readable_entries(fs) {
            assert_eq!(Some(found), expected, "{damage:?}, call {call}");
        }
        fs.clear_faults();
        assert_eq!(readable_entries(fs).ok(), expected, "{damage:?}, after call {call}");
    });
}

#[test]
#[ignore = "slow"]
fn an_error_during_an_open_does_not_change_what_the_next_open_finds() {
    ALL.into_iter().for_each(|damage| assert_opens_are_unaffected(damage, EMFILE));
}

/// An index file or a header that cannot be read counts as lost, which can hide or spread other damage.
#[test]
fn a_single_io_error_during_an_open_does_not_change_what_it_finds() {
    let missing = [Damage::MissingSegment, Damage::MissingNewestSegment];
    let damages = missing.into_iter().chain(ALL.into_iter().filter(|it| !missing.contains(it)));
    damages.take(budget(2, ALL.len())).for_each(|damage| assert_opens_are_unaffected(damage, EIO));
}

#[test]
fn a_damaged_index_file_still_shows_that_the_newest_segment_is_missing() {
    let harms: [fn(&SimFs, &str); 3] = [
        |fs, name| fs.flip_bit(Dir::Root, name, 30, 0),
        |fs, name| fs.truncate_file(Dir::Root, name, 0),
        |fs, name| fs.make_unreadable(Dir::Root, name, 0),
    ];
    for (case, harm) in harms.into_iter().enumerate() {
        let fs = damaged(Damage::MissingNewestSegment);
        harm(&fs, &index_name(newest(&fs)));
        let refusal = Groups::open_on(on(&fs), options()).map(drop).unwrap_err();
        let Error::Corrupt(damage) = refusal else { panic!("case {case}: {refusal}") };
        assert_eq!(damage.evidence, Evidence::IndexWithoutSuccessor, "case {case}");
        let report = inspect::verify(&fs, VerifyOptions::new(), &mut |_| {}).unwrap();
        assert!(report.findings.iter().any(|it| it.code == inspect::Code::W301), "case {case}");
    }
}

/// The only durable copy of the entries is in a segment whose name is only in the page cache.
#[test]
fn an_open_that_cannot_sync_the_names_that_it_finds_reports_nothing_as_durable() {
    let options = || super::options().create_if_missing(true);
    let fail_syncs = |fs: &SimFs, skipped, count, code| {
        for number in (fs.count(Call::SyncDir) + skipped..).take(count) {
            fs.inject(Fault::once(When::Kind(Call::SyncDir, number), Effect::Fail(code)));
        }
    };
    let first = SimFs::new(1);
    let (mut log, _) = Log::open_on(on(&first), options()).unwrap();
    (1..=60).for_each(|index| _ = log.append(&[entry(0, index)]).unwrap());
    let second = first.kill_image();
    fail_syncs(&second, 1, 99, EIO);
    Log::open_on(on(&second), options()).unwrap_err();
    assert_eq!(newest(&second), newest(&first) + 1, "the copy has not been renamed");
    for (count, code) in [(1, EIO), (99, EIO), (99, ENOSPC)] {
        let mut fs = second.kill_image();
        fail_syncs(&fs, 0, count, code);
        let error = Log::open_on(on(&fs), options()).unwrap_err();
        assert_eq!(error.is_shortage(), code == ENOSPC, "{error}");
        fs = fs.kill_image();
        let (log, _) = Log::open_on(on(&fs), options()).unwrap();
        log.sync().unwrap();
        for image in fs.crash_images(Model::Strict, 20, &mut Rng::new(1)) {
            let (log, _) = Log::open_on(Arc::new(image.fs), options()).unwrap();
            assert_eq!(log.at(60).unwrap(), entry(0, 60), "{count} errors {code}");
        }
    }
}

/// An adapter marks the file that it finds, after a restart or when it repeats a failed call.
#[test]
fn the_name_of_a_snapshot_that_a_failed_commit_has_left_is_durable_before_its_mark() {
    for is_killed in [false, true] {
        let mut fs = SimFs::new(1);
        let mut log = Log::create_on(on(&fs), options()).unwrap();
        let id = EntryId::new(100, 3);
        let writer = log.snapshots().begin(id, b"").unwrap();
        let next_sync = When::Kind(Call::SyncDir, fs.count(Call::SyncDir));
        fs.inject(Fault::once(next_sync, Effect::Fail(ENOSPC)));
        writer.commit().unwrap_err();
        if is_killed {
            fs = fs.kill_image();
            log = Log::open_on(on(&fs), options()).unwrap().0;
        }
        let mark = log.snapshots().open(id).unwrap().mark();
        log.write(Batch::new().mark_snapshot(mark).reset(101, Some(id))).unwrap();
        log.sync().unwrap();
        for image in fs.crash_images(Model::Strict, 20, &mut Rng::new(1)) {
            let (log, _) = Log::open_on(Arc::new(image.fs), options()).unwrap();
            assert_eq!(log.snapshots().verify(id).unwrap().id, id, "killed: {is_killed}");
        }
    }
}

/// Checks that `examine` returns the same as without an error, or `None` for a failure.
fn assert_fails_or_agrees<T: Debug + PartialEq>(examine: impl Fn(&SimFs) -> Option<T>) {
    for damage in ALL.into_iter().take(budget(2, ALL.len())) {
        let fs = damaged(damage);
        let before = fs.calls();
        let expected = examine(&fs);
        assert!(expected.is_some(), "{damage:?}: it fails even without an error");
        with_each_call_failing(&fs, fs.calls() - before, EMFILE, |fs, call| {
            let found = examine(fs);
            assert!(
                found.is_none() || found == expected,
                "{damage:?}, call {call}: {found:?} instead of {expected:?}"
            );
        });
    }
}

#[test]
fn a_shortage_fails_a_verification_or_is_harmless() {
    for is_quick in [false, true] {
        assert_fails_or_agrees(|fs| {
            let options = VerifyOptions::new().quick(is_quick).threads(1);
            let report = inspect::verify(fs, options, &mut |_| {}).ok()?;
            Some(format!(
                "{:?}",
                (report.outcome(), &report.findings, &report.troubles, &report.summary)
            ))
        });
    }
}

#[test]
fn an_error_while_entries_are_listed_is_reported_or_harmless() {
    assert_fails_or_agrees(|fs| {
        let window = LiveEntries::of_group(fs, Some(2)).ok()?;
        let mut items = Vec::new();
        let mut add = |item: inspect::LiveItem<'_>| {
            items.push(match item {
                inspect::LiveItem::Entry(entry) => Some((entry.id, entry.sound)),
                inspect::LiveItem::Missing(..) => None,
            });
            ControlFlow::Continue(())
        };
        window.entries(fs, 1..=2, &mut add).ok()?;
        Some((window.report().outcome(), items))
    });
}

#[test]
fn an_error_while_a_repair_is_planned_is_reported_or_harmless() {
    assert_fails_or_agrees(|fs| {
        let plan = repair::plan(fs, &RepairOptions::default()).ok()?;
        Some((plan.outcome, plan.steps, plan.loss, plan.hopeless))
    });
}

#[test]
fn a_shortage_is_never_a_verdict_about_a_healthy_log_or_its_snapshots() {
    let fs = SimFs::new(1);
    let mut log = Log::create_on(on(&fs), options()).unwrap();
    let id = EntryId::new(100, 3);
    let mark = log.snapshots().begin(id, b"").unwrap().commit().unwrap();
    log.write(Batch::new().mark_snapshot(mark).reset(101, Some(id))).unwrap();
    let log_id = log.log_id();
    log.close().unwrap();
    // The next open starts a second segment.
    Log::open_on(on(&fs), options()).unwrap().0.close().unwrap();
    let examine = |fs: &SimFs| -> Result<()> {
        for is_quick in [false, true] {
            let how = VerifyOptions::new().quick(is_quick).threads(1);
            let report = inspect::verify(fs, how, &mut |_| {})?;
            assert_eq!(report.outcome(), inspect::Outcome::Clean, "{report}");
            assert_eq!(report.summary.mark, Some(mark));
        }
        let files = crate::SnapshotStore::new(on(fs), log_id, &options()).list()?;
        assert_eq!(files[0].mark, Some(mark), "{files:?}");
        Ok(())
    };
    let before = fs.calls();
    examine(&fs).unwrap();
    with_each_call_failing(&fs, fs.calls() - before, EMFILE, |fs, call| {
        let error = examine(fs).err();
        assert!(error.as_ref().is_none_or(Error::is_shortage), "call {call}: {error:?}");
    });
}
