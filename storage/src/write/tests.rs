//! Slow file system calls must not delay `try_write` or readers.

mod closes;
mod fairness;
mod flushes;
mod idle;
mod lengths;
mod passes;
mod requests;
mod reservations;
mod safeguards;
mod snapshots;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, mpsc::channel},
    time::Duration,
};

use crate::{
    Batch, Entry, Error, Groups, Log, Options,
    fs::{
        Dir, Fs,
        sim::{Call, EIO, Effect, Fault, SimFs, Step, When},
    },
    segment::FILL_STEP,
};

const ROUND: Duration = Duration::from_millis(100);

fn options(segment_size: u64) -> Options {
    Options::new().segment_size(segment_size).manual_worker(true).reuse_files(1)
}

fn try_append(log: &mut Log, len: usize) -> crate::Result<()> {
    let entry = Entry::new(log.next_log_index(), 1, vec![7; len]);
    log.try_write(Batch::new().append([entry])).map(drop)
}

fn segment_count(fs: &SimFs) -> usize {
    fs.names(Dir::Root).iter().filter(|name| name.ends_with(".wal")).count()
}

/// Whether a call is something other than the write of a small batch or marker.
fn is_slow(step: &Step) -> bool {
    step.call != Call::Write || step.dir != Dir::Root || step.len >= FILL_STEP / 2
}

/// One group rotates, syncs and trims while the worker runs. Another group writes and reads from
/// inside each slow call, on the same thread, so it deadlocks if it waits for that call.
fn write_during_slow_calls() -> BTreeMap<String, [u32; 2]> {
    let fs = SimFs::new(1);
    let groups = Groups::create_on(Arc::new(fs.clone()), options(512 << 10)).unwrap();
    let (mut busy, mut probe) = (groups.add(1).unwrap(), groups.add(2).unwrap());
    probe.append_commands(1, ["first"]).unwrap();
    let outcomes = Arc::new(Mutex::new(BTreeMap::<String, [u32; 2]>::new()));
    let recorded = Arc::clone(&outcomes);
    fs.on_step(move |_, step| {
        if is_slow(step) {
            let result = try_append(&mut probe, 10);
            assert!(matches!(result, Ok(()) | Err(Error::WouldBlock)), "{step}: {result:?}");
            assert!(probe.at(1).is_ok() && probe.at(probe.next_log_index() - 1).is_ok());
            let is_segment = step.dir == Dir::Root && step.name.ends_with(".wal");
            let kind = format!("{:?}{}", step.call, if is_segment { " segment" } else { "" });
            recorded.lock().unwrap().entry(kind).or_default()[usize::from(result.is_ok())] += 1;
        }
    });
    for count in 1..=1600 {
        busy.append_commands(1, [vec![7; 3000]]).unwrap();
        if count % 4 == 0 {
            busy.sync().unwrap();
        }
        if count % 700 == 0 {
            busy.trim_prefix(count).unwrap();
        }
        // For long stretches the worker does not run, so that the writer has to preallocate.
        if count % 20 == 0 && count / 200 % 2 == 1 {
            busy.run_worker(ROUND);
        }
    }
    fs.clear_hook();
    std::mem::take(&mut outcomes.lock().unwrap())
}

#[test]
fn try_write_and_reads_return_while_any_slow_call_is_suspended() {
    let (done, result) = channel();
    std::thread::spawn(move || done.send(write_during_slow_calls()));
    let outcomes = result.recv_timeout(Duration::from_secs(300)).expect("a call waited or failed");
    for kind in ["Create", "Allocate", "Write", "Write segment", "Sync", "SyncDir", "Unlink"] {
        assert!(outcomes.contains_key(kind), "{kind} was never suspended: {outcomes:?}");
    }
    assert!(outcomes.keys().any(|kind| kind.starts_with("Rename")), "{outcomes:?}");
    assert!(outcomes["Sync segment"][1] > 0, "writes continue during a sync: {outcomes:?}");
    let [blocked, written] = outcomes["Unlink segment"];
    assert!(blocked == 0 && written > 0, "writes continue during a deletion: {outcomes:?}");
}

#[test]
fn try_write_makes_no_slow_call_and_succeeds_after_the_worker_has_run() {
    for len in [3000, 100_000] {
        let fs = SimFs::new(1);
        let mut log = Log::create_on(Arc::new(fs.clone()), options(512 << 10)).unwrap();
        while log.incarnation() < 4 {
            let is_written = (0..3).any(|_| {
                let calls = fs.ops();
                let result = try_append(&mut log, len);
                assert_eq!(fs.ops() - calls, u64::from(result.is_ok()), "only the batch's write");
                if result.is_err() {
                    assert!(matches!(result, Err(Error::WouldBlock)), "{result:?}");
                    log.run_worker(ROUND);
                }
                result.is_ok()
            });
            assert!(is_written);
        }
    }
}

/// A log with six sealed segments of 16 MiB, all of which are obsolete.
fn trimmed_log() -> (SimFs, Log) {
    let fs = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(fs.clone()), options(16 << 20).reuse_files(0)).unwrap();
    // The pin keeps the nearly empty segments from being shortened.
    let _pin = fs.pin().unwrap();
    for _ in 0..6 {
        log.append_commands(1, [vec![7; 100_000]]).unwrap();
        log.wal().writer().stream.active().reserve(16 << 20, 0).unwrap();
        log.rotate_now().unwrap();
    }
    log.trim_prefix(log.next_log_index()).unwrap();
    log.sync().unwrap();
    log.marker_now().unwrap();
    log.sync().unwrap();
    assert_eq!(segment_count(&fs), 7, "a sync deletes nothing");
    (fs, log)
}

#[test]
fn the_worker_deletes_at_a_limited_pace_and_reclaim_deletes_everything() {
    let (fs, mut log) = trimmed_log();
    (0..3).for_each(|_| log.run_worker(Duration::ZERO));
    assert_eq!(segment_count(&fs), 6);
    log.run_worker(ROUND);
    assert_eq!(segment_count(&fs), 5);
    log.reclaim().unwrap();
    assert_eq!(segment_count(&fs), 1);
}

#[test]
fn pending_deletions_do_not_make_a_write_fail_on_a_full_disk() {
    let (fs, mut log) = trimmed_log();
    fs.set_capacity(Some(fs.used()));
    log.append_commands(1, [vec![7; 100_000]]).unwrap();
    assert_eq!(segment_count(&fs), 1);

    let (fs, mut log) = trimmed_log();
    fs.set_capacity(Some(fs.used()));
    assert!(matches!(try_append(&mut log, 100_000), Err(Error::WouldBlock)));
    log.run_worker(Duration::ZERO);
    assert!(segment_count(&fs) <= 2 && fs.free_space().unwrap() > 64 << 20);
    try_append(&mut log, 100_000).unwrap();
}

/// A log with six obsolete segments that fill the disk. Its active segment is half full.
fn full_log_with_pending_deletions() -> (SimFs, Log) {
    let fs = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(fs.clone()), options(1 << 20)).unwrap();
    for _ in 0..7 {
        log.append_commands(1, [vec![7; 520_000]]).unwrap();
    }
    log.trim_prefix(7).unwrap();
    log.sync().unwrap();
    log.marker_now().unwrap();
    log.sync().unwrap();
    fs.set_capacity(Some(fs.used()));
    (fs, log)
}

#[test]
fn pending_deletions_do_not_make_a_requested_rotation_fail() {
    let (_fs, mut log) = full_log_with_pending_deletions();
    let is_written = (0..4).any(|_| {
        let result = try_append(&mut log, 520_000);
        assert!(matches!(result, Ok(()) | Err(Error::WouldBlock)), "{result:?}");
        log.run_worker(ROUND);
        result.is_ok()
    });
    assert!(is_written);
}

#[test]
fn an_appender_deletes_nothing_after_the_directory_is_unlocked() {
    let (fs, log) = full_log_with_pending_deletions();
    fs.set_capacity(Some(0));
    let appender = log.appender();
    let ((deleting, is_deleting), (dropped, is_dropped)) = (channel(), channel::<()>());
    let mut deleting = Some(deleting);
    fs.on_step(move |_, step| {
        if step.call == Call::Unlink
            && step.dir == Dir::Root
            && let Some(deleting) = deleting.take()
        {
            deleting.send(()).unwrap();
            // This times out if dropping the log waits for the deletion.
            let _ = is_dropped.recv_timeout(ROUND);
        }
    });
    let commit = std::thread::spawn(move || appender.commit(vec![7; 520_000]));
    is_deleting.recv().unwrap();
    drop(log);
    let calls = fs.ops();
    drop(dropped);
    commit.join().unwrap().unwrap_err();
    assert_eq!(fs.ops(), calls);
}

#[test]
fn a_rename_for_recycling_counts_as_pending_io() {
    let (fs, log) = full_log_with_pending_deletions();
    fs.set_capacity(None);
    let pending_io = Arc::clone(&log.wal().read_shared.pending_io);
    let (renamed, was_pending) = channel();
    fs.on_step(move |_, step| {
        if step.call == Call::Rename {
            renamed.send(pending_io.oldest().is_some()).unwrap();
        }
    });
    log.wal().deleter.delete_obsolete();
    assert_eq!(was_pending.try_recv(), Ok(true));
}

/// A log on a full disk. Its only obsolete segment is large enough to end that state.
fn full_log_with_one_pending_deletion() -> (SimFs, Groups, Log) {
    let fs = SimFs::new(1);
    let create = |size| options(size).reuse_files(0);
    let mut log = Log::create_on(Arc::new(fs.clone()), create(4 << 20)).unwrap();
    log.append_commands(1, [vec![7; 520_000]]).unwrap();
    log.close().unwrap();
    // The pin keeps the open from shortening the segment.
    let _pin = fs.pin().unwrap();
    let (groups, _) = Groups::open_on(Arc::new(fs.clone()), create(1 << 20)).unwrap();
    let mut log = groups.default_log().unwrap();
    log.trim_prefix(2).unwrap();
    log.sync().unwrap();
    log.marker_now().unwrap();
    log.sync().unwrap();
    assert_eq!(segment_count(&fs), 2);
    fs.set_capacity(Some(fs.used()));
    assert!(matches!(try_append(&mut log, 300_000), Err(Error::WouldBlock)));
    log.wal().requests.run_segment_steps().unwrap();
    assert!(log.wal().is_full());
    (fs, groups, log)
}

#[test]
fn try_write_does_not_fail_with_full_while_the_last_obsolete_segment_is_being_unlinked() {
    let (fs, groups, mut log) = full_log_with_one_pending_deletion();
    let (tried, result) = channel();
    fs.on_step(move |_, step| {
        // The file is still open here, so its space is not free yet.
        if step.call == Call::Unlink && step.name.ends_with(".wal") {
            tried.send(try_append(&mut log, 300_000)).unwrap();
        }
    });
    groups.engine.wal().deleter.delete_obsolete();
    fs.clear_hook();
    let result = result.try_recv().unwrap();
    assert!(matches!(result, Err(Error::WouldBlock)), "{result:?}");
}

#[test]
fn a_write_succeeds_if_the_last_deletion_ends_just_after_its_allocation_failed() {
    let (fs, groups, mut log) = full_log_with_one_pending_deletion();
    // The reference keeps the file open, as the thread that deletes it does.
    let mut deleted = log.wal().sealed_segments();
    groups.engine.wal().deleter.delete_obsolete();
    fs.on_step(move |_, step| {
        if step.call == Call::Allocate {
            deleted.clear();
        }
    });
    log.append_commands(1, [vec![7; 300_000]]).unwrap();
}

#[test]
fn the_error_of_a_requested_step_is_reported_only_while_that_step_is_still_needed() {
    let fs = SimFs::new(1);
    let mut log = Log::create_on(Arc::new(fs.clone()), options(1 << 20)).unwrap();
    let fail_extension = |log: &mut Log| {
        assert!(matches!(try_append(log, 400_000), Err(Error::WouldBlock)));
        fs.inject(Fault::from_then_on(When::Kind(Call::Allocate, 0), Effect::Fail(EIO)));
        log.wal().requests.run_segment_steps().unwrap();
        fs.clear_faults();
    };
    fail_extension(&mut log);
    assert!(matches!(try_append(&mut log, 400_000), Err(Error::Io { .. })));
    // Blocking writes extend the segment and fill it. The next `try_write` needs a rotation.
    for _ in 0..2 {
        log.append_commands(1, [vec![7; 400_000]]).unwrap();
    }
    let result = try_append(&mut log, 400_000);
    assert!(matches!(result, Err(Error::WouldBlock)), "{result:?}");
    log.run_worker(ROUND);
    try_append(&mut log, 100).unwrap();
}

#[test]
fn the_scrubber_polls_only_the_groups_in_which_a_read_has_failed() {
    let fs = SimFs::new(1);
    let groups = Groups::create_on(Arc::new(fs.clone()), options(1 << 20).recent_max(0)).unwrap();
    let mut logs = groups.add_all([1, 2, 3]).unwrap();
    for log in &mut logs {
        log.append_commands(1, [vec![7; 10_000]]).unwrap();
    }
    logs[0].rotate_now().unwrap();
    logs[0].run_worker(ROUND);
    let polled = || crate::maintenance::scrub::logs_with_failed_reads(groups.engine.wal());
    assert!(logs.iter().all(|log| log.at(1).is_ok()) && polled().is_empty());
    fs.inject(Fault::from_then_on(When::Kind(Call::Read, 0), Effect::Fail(EIO)));
    logs[1].at(1).unwrap_err();
    fs.clear_faults();
    assert_eq!(polled().iter().map(|log| log.number).collect::<Vec<_>>(), [2]);
    drop(logs.remove(1));
    groups.remove(2).unwrap();
    assert!(polled().is_empty());
}

#[test]
fn writes_leave_early_writeback_to_the_worker_if_there_is_one() {
    for (background, runs_worker) in [(true, false), (true, true), (false, false)] {
        let options = options(16 << 20).background(background);
        let mut log = Log::create_on(Arc::new(SimFs::new(1)), options).unwrap();
        let start = log.wal().writer().stream.offsets().end();
        // A long batch that may have a sync to itself starts its own writeback.
        log.append_commands(1, ["first"]).unwrap();
        log.append_commands(1, [vec![7; 2 << 20]]).unwrap();
        if runs_worker {
            log.run_worker(Duration::ZERO);
        }
        let stream = &mut log.wal().writer().stream;
        let left = (background && !runs_worker).then(|| start..stream.offsets().end());
        assert_eq!((stream.take_writeback(), stream.take_writeback()), (left, None));
    }
}

#[test]
fn an_iterator_reads_batches_whose_write_or_sync_failed_after_it_was_created() {
    let torn = (0..6).map(|step| (Call::Write, Effect::Torn(100 + 700 * step, EIO)));
    let failed = [Call::Write, Call::Sync].map(|call| (call, Effect::Fail(EIO)));
    for (call, effect) in torn.chain(failed) {
        let fs = SimFs::new(1);
        let options = options(512 << 10).recent_max(0).gather_always(true);
        let mut log = Log::create_on(Arc::new(fs.clone()), options).unwrap();
        (0..10).for_each(|_| try_append(&mut log, 500).unwrap());
        log.sync().unwrap();
        (0..10).for_each(|_| try_append(&mut log, 500).unwrap());
        let iterator = log.entries(1..21, u64::MAX);

        fs.inject(Fault { when: When::Kind(call, fs.count(call)), effect, lasting: false });
        let failed_segment = log.incarnation();
        log.sync().unwrap();
        assert_eq!(log.incarnation(), failed_segment + 1);
        // The iterator keeps its own version, even if the entries are replaced in the same term.
        log.trim_tail(15).unwrap();
        (0..10).for_each(|_| try_append(&mut log, 9).unwrap());
        log.sync().unwrap();

        let lens: crate::Result<Vec<_>> = iterator.map(|entry| Ok(entry?.payload.len())).collect();
        assert_eq!(lens.unwrap(), [500; 20], "{effect:?}");
    }
}

/// A payload that keeps a reference count above one for as long as it is in memory.
struct Counted(Arc<Vec<u8>>);

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

#[test]
fn failed_syncs_retain_no_memory_without_readers() {
    let (fs, payload) = (SimFs::new(1), Arc::new(vec![7; 64 << 10]));
    let mut log = Log::create_on(Arc::new(fs.clone()), options(512 << 10).recent_max(0)).unwrap();
    for index in 1..=20 {
        let bytes = bytes::Bytes::from_owner(Counted(Arc::clone(&payload)));
        log.write(Batch::new().append([Entry::new(index, 1, bytes)])).unwrap();
        let when = When::Kind(Call::Sync, fs.count(Call::Sync));
        fs.inject(Fault { when, effect: Effect::Fail(EIO), lasting: false });
        log.sync().unwrap();
    }
    log.run_worker(ROUND);
    let live = Arc::strong_count(&payload) - 1;
    log.trim_prefix(21).unwrap();
    log.reclaim().unwrap();
    log.run_worker(ROUND);
    let trimmed = Arc::strong_count(&payload) - 1;
    assert!(live <= 1 && trimmed <= 1, "{live}, then {trimmed} in {}", segment_count(&fs));
}

#[test]
fn iterators_of_all_earlier_versions_survive_repeated_failures() {
    let base = || options(512 << 10).recent_max(0).gather_always(true);
    let mapped = base().read_mode(crate::options::ReadMode::Mapped);
    let modes = [
        base(),
        #[cfg(feature = "encryption")]
        mapped.clone().keys([crate::MasterKey::new([1; 32])]),
        mapped,
    ];
    let faults = [(Call::Write, Effect::Torn(900, EIO)), (Call::Sync, Effect::Fail(EIO))];
    for options in modes {
        for ((call, effect), kept) in faults.into_iter().flat_map(|f| (0..5).map(move |k| (f, k))) {
            let fs = SimFs::new(1);
            let groups = Groups::create_on(Arc::new(fs.clone()), options.clone()).unwrap();
            let (mut log, mut other) = (groups.add(1).unwrap(), groups.add(2).unwrap());
            let append = |log: &mut Log, len| log.append_commands(1, vec![vec![7; len]; 5]);
            append(&mut log, 500).unwrap();
            let old = log.incarnation();
            log.rotate_now().unwrap();
            let mut iterators = Vec::new();
            let mut record = |log: &Log| {
                let all = || log.entries(log.first_log_index()..log.next_log_index(), u64::MAX);
                iterators.push((all(), all().collect::<crate::Result<Vec<_>>>().unwrap()));
            };
            append(&mut log, 600).unwrap();
            record(&log);
            groups.engine.wal().reclaimer().rewrite_readable(old).unwrap();
            record(&log);
            log.trim_tail(8).unwrap();
            append(&mut log, 700).unwrap();
            record(&log);
            log.trim_tail(10).unwrap();
            record(&log);
            log.trim_prefix(10).unwrap();
            append(&mut log, 800).unwrap();
            record(&log);
            let (iterator, expected) = iterators.swap_remove(kept);
            drop((iterators, log));
            for _ in 0..2 {
                append(&mut other, 900).unwrap();
                let when = When::Kind(call, fs.count(call));
                fs.inject(Fault { when, effect, lasting: false });
                let _ = groups.remove(1);
                other.sync().unwrap();
                (0..4).for_each(|_| other.run_worker(ROUND));
                fs.evict_clean();
            }
            let found: crate::Result<Vec<_>> = iterator.collect();
            assert!(found.unwrap() == expected, "{effect:?} {kept}");
        }
    }
}
