use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use crate::{
    Entry, Groups, Log, Options,
    fs::{
        Dir, Fs,
        sim::{Call, EIO, Effect, Fault, Model, Rng, SimFs, When},
    },
};

const KIB: usize = 1 << 10;
const MIB: u64 = 1 << 20;

/// The key of the group that a test writes to, or `None` for a single log.
const KINDS: [Option<u64>; 2] = [None, Some(7)];

fn defaults() -> Options {
    Options::new().manual_worker(true)
}

/// Options with which a log shrinks after a burst of a few dozen KiB.
fn tiny() -> Options {
    defaults().segment_size(256 << 10).shrink_slack(4 << 10)
}

fn create(options: Options, key: Option<u64>) -> (SimFs, Log) {
    let fs = SimFs::new(1);
    let groups = Groups::create_on(Arc::new(fs.clone()), options).unwrap();
    (fs, key.map_or_else(|| groups.default_log(), |key| groups.add(key)).unwrap())
}

fn open(fs: &SimFs, options: Options, key: Option<u64>) -> Log {
    let (groups, _) = Groups::open_on(Arc::new(fs.clone()), options).unwrap();
    key.map_or_else(|| groups.default_log(), |key| groups.get(key)).unwrap()
}

/// Appends and commits `count` entries of `len` bytes, in changing terms.
fn append(log: &mut Log, count: u64, len: usize) {
    for _ in 0..count {
        let index = log.next_log_index();
        log.append(&[Entry::new(index, 1 + index / 3, vec![index.to_le_bytes()[0]; len])]).unwrap();
        log.run_worker(Duration::ZERO);
    }
    log.save_commit(log.next_log_index() - 1).unwrap();
    log.sync().unwrap();
}

fn keep_last(log: &mut Log, count: u64) {
    log.trim_prefix(log.next_log_index() - count).unwrap();
    log.sync().unwrap();
}

fn idle(log: &Log, seconds: u32) {
    (0..2 * seconds).for_each(|_| log.run_worker(Duration::from_millis(500)));
}

fn entries(log: &Log) -> Vec<Entry> {
    log.entries(log.first_log_index()..log.next_log_index(), u64::MAX).map(Result::unwrap).collect()
}

fn assert_small(fs: &SimFs, when: &str) {
    let files = [Dir::Root, Dir::Tmp].map(|dir| fs.list(dir).unwrap());
    assert!(fs.used() < 8 * MIB, "{} bytes {when}: {files:?}", fs.used());
}

#[test]
fn a_log_of_200_kib_stays_below_8_mib_across_restarts_and_bursts() {
    for key in KINDS {
        let (fs, mut log) = create(defaults(), key);
        append(&mut log, 50, 4 * KIB);
        assert_small(&fs, "at first");
        for _ in 0..hardlog_effort::budget(5, 100) {
            drop(log);
            log = open(&fs, defaults(), key);
            append(&mut log, 1, 10);
            assert_small(&fs, "after a restart");
        }
        // The entries that remain share their segment with the burst.
        for restarts in [false, true] {
            append(&mut log, hardlog_effort::budget(12, 150), 1024 * KIB);
            append(&mut log, 50, 4 * KIB);
            assert!(fs.used() > 12 * MIB);
            if restarts {
                drop(log);
                log = open(&fs, defaults(), key);
            }
            keep_last(&mut log, 50);
            let before = (entries(&log), log.hard_state());
            idle(&log, 10);
            assert_small(&fs, "after a burst");
            let calls = fs.ops();
            idle(&log, 100);
            assert_eq!(fs.ops(), calls, "an idle log keeps writing");
            assert!((entries(&log), log.hard_state()) == before);
            drop(log);
            log = open(&fs, defaults(), key);
            assert!((entries(&log), log.hard_state()) == before);
            assert_eq!(log.data_loss(), None);
        }
    }
}

/// A log with three live entries at the end of a burst.
fn after_burst(key: Option<u64>) -> (SimFs, Log) {
    let (fs, mut log) = create(tiny(), key);
    append(&mut log, 10, 6 * KIB);
    append(&mut log, 3, KIB);
    keep_last(&mut log, 3);
    (fs, log)
}

fn has_segment(fs: &SimFs, id: u64) -> bool {
    fs.names(Dir::Root).contains(&crate::layout::segment_name(id))
}

#[test]
fn every_crash_state_of_a_shrinking_log_has_all_entries() {
    for key in KINDS {
        let (fs, log) = after_burst(key);
        let (burst, expected) = (log.incarnation(), (entries(&log), log.hard_state()));
        let images = Arc::new(Mutex::new(Vec::new()));
        let recorded = Arc::clone(&images);
        fs.on_step(move |fs, _| {
            let limit = hardlog_effort::budget(2, 20);
            let cuts = fs.crash_images(Model::Strict, limit, &mut Rng::new(fs.ops()));
            recorded.lock().unwrap().extend(cuts.map(|image| image.fs).chain([fs.kill_image()]));
        });
        idle(&log, 8);
        assert!(!has_segment(&fs, burst));
        for image in images.lock().unwrap().iter() {
            let log = open(image, tiny(), key);
            assert!((entries(&log), log.hard_state()) == expected);
        }
    }
}

#[test]
fn a_log_shrinks_after_any_call_has_failed_once() {
    for key in KINDS {
        for call in [Call::Write, Call::Sync, Call::SyncDir, Call::Rename, Call::Read] {
            for nth in 0..hardlog_effort::budget(3, 14) {
                let (fs, log) = after_burst(key);
                let (burst, expected) = (log.incarnation(), entries(&log));
                fs.inject(Fault::once(When::Kind(call, fs.count(call) + nth), Effect::Fail(EIO)));
                idle(&log, 8);
                fs.clear_faults();
                // A failed rename or directory sync poisons the log.
                drop(log);
                let log = open(&fs, tiny(), key);
                idle(&log, 8);
                assert!(entries(&log) == expected && !has_segment(&fs, burst), "{call:?} {nth}");
            }
        }
    }
}

#[test]
fn a_busy_held_or_larger_log_keeps_its_segments() {
    let (fs, mut log) = after_burst(None);
    let burst = log.incarnation();
    let pin = fs.pin().unwrap();
    idle(&log, 10);
    assert_eq!(log.incarnation(), burst);
    drop(pin);
    for _ in 0..4 {
        append(&mut log, 1, 10 * KIB);
        keep_last(&mut log, 1);
        idle(&log, 1);
        assert_eq!(log.incarnation(), burst, "the log is busy");
    }
    append(&mut log, 1, 10 * KIB);
    idle(&log, 10);
    assert_eq!(log.incarnation(), burst, "the log is not small");
    append(&mut log, 1, KIB);
    keep_last(&mut log, 1);
    idle(&log, 10);
    assert!(!has_segment(&fs, burst));
}

#[test]
fn an_unreadable_entry_keeps_its_segment_and_causes_one_attempt() {
    for key in KINDS {
        let (fs, mut log) = after_burst(key);
        let burst = log.incarnation();
        log.rotate_now().unwrap();
        let name = crate::layout::segment_name(burst);
        let bytes = fs.read_file(Dir::Root, &name).unwrap();
        let payload = bytes.windows(KIB).position(|at| at.iter().all(|byte| *byte == 11));
        fs.flip_bit(Dir::Root, &name, payload.unwrap() as u64, 0);
        log.wal().clear_caches();
        idle(&log, 20);
        let after = log.incarnation();
        idle(&log, 200);
        assert!(has_segment(&fs, burst) && log.incarnation() == after);
        assert!(log.at(11).is_err() && log.at(12).is_ok() && log.at(13).is_ok());
    }
}

#[test]
fn an_idle_log_frees_its_ring() {
    let (_fs, mut log) = create(defaults(), None);
    append(&mut log, 600, 10 * KIB);
    let cached = || log.wal().ring_capacity();
    assert!(cached() > 1000 * KIB);
    idle(&log, 3);
    assert!(cached() <= 256 * KIB);
    assert_eq!(entries(&log).len(), 600);
}

#[test]
fn an_idle_log_keeps_only_its_last_batch_after_large_ones() {
    let (_fs, mut log) = create(defaults(), None);
    for _ in 0..4 {
        log.append_commands(1, vec![vec![7; 100 * KIB]; 20]).unwrap();
        log.sync().unwrap();
    }
    idle(&log, 5);
    assert!(log.wal().ring_capacity() < 2100 * KIB, "{} bytes", log.wal().ring_capacity());
}

#[test]
fn a_busy_log_keeps_its_ring_across_a_rotation() {
    let (_fs, mut log) = create(defaults().recent_max(64 << 10), None);
    (0..3).for_each(|_| append(&mut log, 30, 10 * KIB));
    (0..30).for_each(|_| _ = log.append_commands(99, [vec![7; 10 * KIB]]).unwrap());
    log.rotate_now().unwrap();
    (0..30).for_each(|_| _ = log.append_commands(99, [vec![7; 10 * KIB]]).unwrap());
    log.sync().unwrap();
    assert!(log.wal().ring_capacity() >= 300 * KIB, "{} bytes", log.wal().ring_capacity());
}

#[test]
fn a_small_log_keeps_working_on_a_disk_that_is_smaller_than_a_segment() {
    for key in KINDS {
        let (fs, mut log) = create(defaults(), key);
        fs.set_capacity(Some(24 * MIB));
        for _ in 0..hardlog_effort::budget(120, 1000) {
            let is_written = (0..3).any(|_| {
                let result = log.append_commands(1, [vec![7; 250 * KIB]]);
                assert!(matches!(result, Ok(_) | Err(crate::Error::Full { .. })), "{result:?}");
                log.run_worker(Duration::from_millis(if result.is_ok() { 1 } else { 300 }));
                result.is_ok()
            });
            assert!(is_written, "{key:?}: {} bytes are in use", fs.used());
            keep_last(&mut log, 1);
        }
    }
}

#[test]
fn a_log_that_is_too_long_to_move_keeps_working_on_such_a_disk() {
    let (fs, mut log) = create(defaults(), None);
    fs.set_capacity(Some(40 * MIB));
    append(&mut log, 12, 512 * KIB);
    for _ in 0..100 {
        append(&mut log, 1, 512 * KIB);
        keep_last(&mut log, 12);
    }
    assert_eq!(entries(&log).len(), 12);
}

#[test]
fn a_store_with_much_metadata_does_not_shrink_after_every_write() {
    let fs = SimFs::new(1);
    let groups = Groups::create_on(Arc::new(fs), tiny()).unwrap();
    let mut logs = groups.add_all(0..400).unwrap();
    idle(&logs[0], 10);
    let segment = logs[0].incarnation();
    for _ in 0..4 {
        append(&mut logs[0], 1, 10);
        idle(&logs[0], 70);
    }
    assert_eq!(logs[0].incarnation(), segment);
}

#[test]
fn a_log_shrinks_once_a_lack_of_space_has_passed() {
    let (fs, log) = after_burst(None);
    let burst = log.incarnation();
    fs.set_capacity(Some(fs.used()));
    idle(&log, 10);
    assert_eq!(log.incarnation(), burst);
    fs.set_capacity(None);
    idle(&log, 70);
    assert!(!has_segment(&fs, burst));
}

/// The application writes between the read of the sealed entries and the batch that moves them.
#[test]
fn a_move_includes_the_writes_that_overtake_it() {
    let changes: [fn(&mut crate::Batch) -> &mut crate::Batch; 3] = [
        |batch| batch.append([Entry::new(15, 9, "later")]),
        |batch| batch.trim_prefix(13),
        |batch| batch.trim_tail(14).append([Entry::new(14, 5, "replaced in the same term")]),
    ];
    for change in changes {
        let (fs, mut log) = after_burst(None);
        log.append(&[Entry::new(14, 5, "uncommitted")]).unwrap();
        log.rotate_now().unwrap();
        let wal = Arc::clone(log.wal());
        let mut batch = crate::Batch::new();
        change(&mut batch);
        let old = crate::write::reclaim::relocate::SealedEntries::read(&wal).unwrap();
        log.write(&batch).unwrap();
        let expected = entries(&log);
        assert!(old.append_again(&wal.rotation).unwrap());
        assert!(entries(&log) == expected);
        assert_eq!(wal.group0.version().index.oldest(), None, "an old segment is still needed");
        log.close().unwrap();
        assert!(entries(&open(&fs, tiny(), None)) == expected);
    }
}

/// The estimate of the live data omits the header of each change of term.
#[test]
fn entries_that_take_far_more_than_their_estimate_are_not_moved_again_and_again() {
    for key in KINDS {
        let (_fs, mut log) = create(tiny().segment_size(2 << 20), key);
        let entries: Vec<_> = (1..2000).map(|index| Entry::new(index, index, "")).collect();
        log.append(&entries).unwrap();
        idle(&log, 20);
        let segment = log.incarnation();
        log.append(&[Entry::new(2000, 2000, "")]).unwrap();
        idle(&log, 20);
        assert_eq!(log.incarnation(), segment, "{key:?}");
    }
}

#[test]
#[cfg(feature = "compression")]
fn an_idle_log_whose_entries_are_too_long_to_move_comes_to_rest() {
    let (fs, mut log) = create(tiny().compression(true).recent_max(0), None);
    append(&mut log, 400, 2 * KIB);
    log.rotate_now().unwrap();
    append(&mut log, 50, 8 * KIB);
    keep_last(&mut log, 52);
    let expected = entries(&log);
    idle(&log, 200);
    let reads = fs.count(Call::Read);
    idle(&log, 10);
    assert_eq!(fs.count(Call::Read), reads);
    assert_eq!(entries(&log), expected);
}

/// A move deletes segments as a trim does. Only the replica has trimmed these entries.
#[test]
#[cfg(feature = "tools")]
fn a_repair_names_the_entries_of_a_lost_move() {
    let (fs, mut log) = create(tiny(), None);
    append(&mut log, 100, KIB);
    keep_last(&mut log, 5);
    let first = log.at(log.first_log_index()).unwrap();
    let replica = fs.kill_image();
    let mut ahead = open(&replica, tiny(), None);
    keep_last(&mut ahead, 3);
    ahead.close().unwrap();
    idle(&log, 60);
    log.close().unwrap();
    let mut segments = fs.names(Dir::Root);
    segments.retain(|name| name.ends_with(".wal"));
    let [segment] = &segments[..] else { panic!("the log has not shrunk: {segments:?}") };
    let bytes = fs.read_file(Dir::Root, segment).unwrap();
    let bodies = bytes.windows(KIB).position(|it| it == first.payload).unwrap();
    fs.flip_bit(Dir::Root, segment, bodies as u64 - 1, 0);
    let options = crate::repair::RepairOptions { replica: Some(&replica), ..Default::default() };
    let plan = crate::repair::plan(&fs, &options).unwrap();
    assert_eq!(plan.to_accept().map(|loss| loss.first), Some(first.id.index), "{plan:?}");
}

#[test]
fn a_log_starts_to_shrink_up_to_exactly_the_small_length() {
    let with_entry = |len: u64| {
        let (_, mut log) = create(tiny(), None);
        append(&mut log, 8, 20 * KIB);
        append(&mut log, 1, usize::try_from(len).unwrap());
        keep_last(&mut log, 1);
        log
    };
    let live = |log: &Log| super::Usage::measure(log.wal()).live();
    let max = super::small_len_max(&tiny());
    let larger = with_entry(max);
    let overhead = live(&larger) - max;
    assert!(!larger.wal().reclaimer().starts_shrinking(0));
    let small = with_entry(max - overhead);
    assert_eq!(live(&small), max);
    assert!(small.wal().reclaimer().starts_shrinking(0));
}
