use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use super::*;
use crate::{
    Batch, Entry, Groups, Log, Options,
    fs::{
        Fs,
        sim::{Call, SimFs},
    },
    layout::is_pool_file,
};

const MIB: u64 = 1 << 20;
/// A payload whose sync is small enough for zero-filling.
const SMALL: usize = 12 << 10;

/// A payload whose sync is too large for it.
const LARGE: usize = 128 << 10;
/// The writes of one step of zeros in the next file.
const WRITES_PER_STEP: u64 = IO_STEP / FILL_STEP;

/// A log without background threads, on a disk that counts calls.
fn create() -> (SimFs, Log) {
    let fs = SimFs::new(3);
    let options = Options::new().segment_size(4 * MIB).background(false);
    let log = Log::create_on(Arc::new(fs.clone()), options).unwrap();
    (fs, log)
}

/// Appends and syncs until the last batch ends at or beyond `offset`.
fn fill_to(log: &mut Log, offset: u64) {
    while log.wal().writer().stream.offsets().end() < offset {
        let index = log.next_log_index();
        log.append(&[Entry::new(index, 1, vec![7; SMALL])]).unwrap();
        log.sync().unwrap();
    }
}

/// Writes small batches, and zero-fills after each of them, until the next file is ready. Returns
/// the most zero-fill writes in one round, and the number of syncs.
fn fill_next_file(fs: &SimFs, log: &mut Log, preallocator: &mut Preallocator) -> (u64, u64) {
    let (mut most, mut syncs) = (0, 0);
    while !log.wal().writer().space.file_pool.is_ready() {
        assert_eq!(log.incarnation(), 1, "the file is complete before it is needed");
        append_synced(log, SMALL, 1);
        fill_active(log.wal()).unwrap();
        let before = (fs.count(Call::Write), fs.count(Call::Sync));
        preallocator.run(log.wal(), None);
        most = most.max(fs.count(Call::Write) - before.0);
        syncs += fs.count(Call::Sync) - before.1;
    }
    (most, syncs)
}

#[test]
fn the_next_file_is_filled_at_the_pace_of_the_writer_and_synced_once() {
    let (fs, mut log) = create();
    let mut preallocator = Preallocator::default();
    fill_to(&mut log, MIB / 4);
    for idle in [false, true] {
        preallocator.prepare_next_file(log.wal(), idle).unwrap();
        assert!(partial(log.wal()).is_none(), "too early");
    }
    let (most, syncs) = fill_next_file(&fs, &mut log, &mut preallocator);
    assert!(most <= WRITES_PER_STEP && syncs == 1, "{most} writes in one round, {syncs} syncs");
}

#[test]
fn a_start_after_large_syncs_raises_the_pace_without_a_burst() {
    let (fs, mut log) = create();
    let mut preallocator = Preallocator::default();
    append_synced(&mut log, LARGE, 14);
    preallocator.run(log.wal(), None);
    assert!(partial(log.wal()).is_none());
    append_synced(&mut log, 100, 16);
    let (most, syncs) = fill_next_file(&fs, &mut log, &mut preallocator);
    assert!(most <= WRITES_PER_STEP && syncs == 1, "{most} writes in one round, {syncs} syncs");
}

#[test]
fn a_start_near_the_end_of_the_segment_causes_no_burst() {
    let (fs, mut log) = create();
    let mut preallocator = Preallocator::default();
    append_synced(&mut log, LARGE, 25);
    append_synced(&mut log, 100, 16);
    preallocator.run(log.wal(), None);
    while log.incarnation() == 1 {
        let before = fs.count(Call::Write);
        preallocator.run(log.wal(), None);
        assert!(fs.count(Call::Write) - before <= WRITES_PER_STEP);
        append_synced(&mut log, SMALL, 1);
    }
    assert!(partial(log.wal()).is_some());
}

#[test]
fn an_idle_log_completes_the_next_file_and_syncs_after_every_step() {
    let (fs, mut log) = create();
    log.wal().writer().stream.assume_sync_micros(256);
    fill_to(&mut log, 2 * MIB);
    fill_active(log.wal()).unwrap();
    let (writes, syncs) = (fs.count(Call::Write), fs.count(Call::Sync));
    Preallocator::default().prepare_next_file(log.wal(), true).unwrap();
    assert!(log.wal().writer().space.file_pool.is_ready());
    assert_eq!((fs.count(Call::Write) - writes, fs.count(Call::Sync) - syncs), (64, 16));
}

#[test]
fn an_idle_log_gets_no_further_step_once_writes_resume() {
    let (_fs, mut log) = create();
    let writes = log.wal().write_count();
    assert_eq!(claim_piece(log.wal(), Some(writes)), Some(896 << 10));
    append_synced(&mut log, 100, 1);
    assert_eq!(claim_piece(log.wal(), Some(writes)), None);
}

/// The worker runs several rounds per sync, and sometimes falls far behind.
#[test]
fn the_worker_writes_at_most_one_step_of_zeros_per_sync() {
    for (micros, kib, step_kib) in [(90, 16, 128), (90, 72, 256), (700, 41, 640), (9000, 16, 1024)]
    {
        let fs = SimFs::new(3);
        let options = Options::new().segment_size(8 * MIB).manual_worker(true);
        let mut log = Log::create_on(Arc::new(fs.clone()), options).unwrap();
        log.wal().writer().stream.assume_sync_micros(micros);
        let written = Arc::new(AtomicU64::new(0));
        let counted = Arc::clone(&written);
        fs.on_step(move |_, step| {
            if step.call == Call::Write {
                counted.fetch_add(step.len, Ordering::Relaxed);
            }
        });
        let mut preallocator = Preallocator::default();
        let mut most = 0;
        while log.incarnation() < 3 {
            let count = if log.next_log_index().is_multiple_of(64) { 24 } else { 1 };
            append_synced(&mut log, kib << 10, count);
            written.store(0, Ordering::Relaxed);
            (0..3).for_each(|_| preallocator.run(log.wal(), None));
            most = most.max(written.load(Ordering::Relaxed));
        }
        assert_eq!(most, step_kib << 10, "syncs of {kib} KiB in {micros} µs");
    }
}

/// Appends and syncs `count` entries of `len` bytes.
fn append_synced(log: &mut Log, len: usize, count: u64) {
    for _ in 0..count {
        log.append_commands(1, [vec![7; len]]).unwrap();
        log.sync().unwrap();
    }
}

/// A log whose worker is run by the test, and a counter of the bytes of zero-fill writes.
fn create_counting_zeros() -> (Log, Arc<AtomicU64>) {
    let (fs, zeros) = (SimFs::new(3), Arc::new(AtomicU64::new(0)));
    let options = Options::new().segment_size(MIB).manual_worker(true).reuse_files(2);
    let log = Log::create_on(Arc::new(fs.clone()), options).unwrap();
    let counted = Arc::clone(&zeros);
    fs.on_step(move |_, step| {
        if step.call == Call::Write && step.len == FILL_STEP {
            counted.fetch_add(step.len, Ordering::Relaxed);
        }
    });
    (log, zeros)
}

#[test]
fn large_syncs_need_no_zero_filling_even_with_small_syncs_in_between() {
    let (mut log, zeros) = create_counting_zeros();
    append_synced(&mut log, LARGE, 32);
    let (before, first) = (zeros.load(Ordering::Relaxed), log.incarnation());
    for round in 0..64 {
        append_synced(&mut log, if round % 8 == 0 { 100 } else { LARGE }, 1);
        log.run_worker(Duration::ZERO);
    }
    // Each rotation zero-fills the segment reserve and one step.
    let (rotations, filled) = (log.incarnation() - first, zeros.load(Ordering::Relaxed) - before);
    assert!(rotations >= 3 && filled <= rotations * 3 * FILL_STEP, "{rotations}, {filled}");
}

#[test]
fn a_log_that_is_trimmed_late_in_each_segment_stops_zero_filling() {
    let (mut log, zeros) = create_counting_zeros();
    let mut filled = Vec::new();
    for _ in 0..8 {
        let (segment, first) = (log.incarnation(), log.next_log_index());
        for count in 0.. {
            append_synced(&mut log, SMALL, 1);
            if count == 53 {
                log.trim_prefix(first).unwrap();
            }
            log.run_worker(Duration::ZERO);
            if log.incarnation() > segment {
                break;
            }
        }
        filled.push(zeros.swap(0, Ordering::Relaxed));
    }
    assert!(filled[0] > MIB && filled[4..] == [0; 4], "{filled:?}");
}

/// Runs a round of the worker after each of `count` commits to a new log. Returns how many of their
/// syncs had to allocate, because they were the first for zeros in the segment or for a batch that
/// did not replace zeros.
fn count_allocating_syncs(len: usize, count: u64) -> u64 {
    let fs = SimFs::new(3);
    let options = Options::new().segment_size(16 * MIB).manual_worker(true);
    let mut log = Log::create_on(Arc::new(fs.clone()), options).unwrap();
    let allocating = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&allocating);
    let mut written = std::collections::BTreeMap::new();
    let mut has_grown = false;
    fs.on_step(move |fs, step| match step.call {
        Call::Write if step.dir == Dir::Root => {
            let start = written.entry(step.name.clone()).or_insert_with(|| {
                let file = fs.open(Dir::Root, &step.name, crate::fs::Access::Read).unwrap();
                file.written().unwrap().unwrap()
            });
            has_grown |= step.offset + step.len > *start;
            *start = (step.offset + step.len).max(*start);
        }
        Call::Sync if step.dir == Dir::Root && std::mem::take(&mut has_grown) => {
            counted.fetch_add(1, Ordering::Relaxed);
        }
        _ => {}
    });
    for _ in 0..count {
        append_synced(&mut log, len, 1);
        log.run_worker(Duration::ZERO);
    }
    allocating.load(Ordering::Relaxed)
}

#[test]
fn one_sync_per_step_of_a_growing_log_allocates_and_none_after_its_first_segment() {
    assert!((1..=6).contains(&count_allocating_syncs(1 << 10, 1000)));
    for (len, per_segment) in [(16 << 10, 950), (64 << 10, 235)] {
        let first = count_allocating_syncs(len, per_segment);
        // One for each step of 896 KiB, and one for each time that the file grows.
        assert!((1..=17 + 3).contains(&first), "{first} syncs of {len} bytes");
        assert_eq!(count_allocating_syncs(len, per_segment * 3 / 2), first, "{len} bytes");
    }
}

#[test]
fn a_small_idle_log_allocates_no_segment_and_a_larger_one_no_second_file() {
    let fs = SimFs::new(3);
    let options = Options::new().segment_size(4 * MIB).manual_worker(true);
    let mut log = Log::create_on(Arc::new(fs.clone()), options).unwrap();
    let created = fs.used();
    let idle = |log: &Log| (0..2).for_each(|_| log.run_worker(Duration::from_secs(1)));
    append_synced(&mut log, SMALL, 2);
    idle(&log);
    assert_eq!(fs.used(), created);
    while log.wal().writer().stream.offsets().end() < MIB {
        append_synced(&mut log, SMALL, 1);
        log.run_worker(Duration::ZERO);
    }
    idle(&log);
    assert!(fs.used() < created + 4 * MIB, "{} bytes", fs.used());
}

#[test]
fn the_first_batches_after_an_open_use_preallocated_space() {
    let (fs, mut log) = create();
    let writes = fs.count(Call::Write);
    log.append(&[Entry::new(1, 1, vec![7; 32 << 10])]).unwrap();
    assert_eq!(fs.count(Call::Write), writes + 1, "nothing but the batch");
}

/// The rewrite pool cannot reach its size, so each audit takes the space of the next file.
#[test]
fn an_idle_store_does_not_fill_the_next_file_again_and_again() {
    let (fs, groups, log) = nearly_full(true);
    fs.set_capacity(Some(fs.used() + MIB / 2));
    groups.add_all(1..1000).unwrap();
    let idle = || (0..20).for_each(|_| log.run_worker(Duration::from_millis(500)));
    idle();
    assert!(log.wal().writer().space.disk() != DiskState::Available && !log.wal().is_full());
    let writes = fs.count(Call::Write);
    idle();
    assert_eq!(fs.count(Call::Write), writes);
}

/// The segments of a burst are sealed before they are filled, so their files are recycled as partial
/// files, which an idle log does not complete.
#[test]
fn a_partial_file_counts_against_the_limit_of_the_pool() {
    let fs = SimFs::new(3);
    let options = Options::new().segment_size(4 * MIB).manual_worker(true).reuse_files(2);
    let mut log = Log::create_on(Arc::new(fs.clone()), options).unwrap();
    // Only a large log recycles files.
    append_synced(&mut log, LARGE, 8);
    log.rotate_now().unwrap();
    let mut ends = Vec::new();
    for _ in 0..3 {
        append_synced(&mut log, 100, 1);
        ends.push(log.next_log_index());
        log.rotate_now().unwrap();
    }
    append_synced(&mut log, 100, 1);
    for end in ends {
        log.trim_prefix(end).unwrap();
        log.reclaim().unwrap();
        log.run_worker(Duration::ZERO);
    }
    let mut files = fs.names(Dir::Tmp);
    files.retain(|name| is_pool_file(name));
    assert_eq!(files.len(), 2, "{files:?}");
}

/// The worker stops filling the next file when syncs become large, so no rotation can use it.
#[test]
fn a_write_gets_the_space_of_a_partial_file() {
    // With less free space, the rotation itself fails, and not only the new segment's extension.
    let cases = [6 * MIB, 4 * MIB + MIB / 16].map(|free| [(free, true), (free, false)]);
    for (free, waits) in cases.concat() {
        let fs = SimFs::new(3);
        let options = Options::new().segment_size(4 * MIB).manual_worker(true);
        let mut log = Log::create_on(Arc::new(fs.clone()), options).unwrap();
        append_synced(&mut log, SMALL, 8);
        log.run_worker(Duration::ZERO);
        log.wal().writer().stream.active().reserve(4 * MIB, 0).unwrap();
        fs.set_capacity(Some(fs.used() + free));
        for _ in 0..160 {
            append_synced(&mut log, SMALL, 1);
            log.run_worker(Duration::ZERO);
        }
        let is_next_file = |name: &String| is_pool_file(name);
        assert!(fs.names(Dir::Tmp).iter().any(is_next_file));
        while log.next_log_index() < 190 {
            let mut batch = Batch::new();
            batch.append([Entry::new(log.next_log_index(), 1, vec![7; 200_000])]);
            match if waits { log.write(&batch) } else { log.try_write(&batch) } {
                Ok(_) => log.sync().unwrap(),
                Err(error) => assert!(matches!(error, Error::WouldBlock), "{waits}: {error}"),
            }
            // A full disk would start a reclamation pass, which refuses entries while it runs.
            log.wal().requests.run_segment_steps().unwrap();
            assert!(!log.wal().is_full(), "{free} bytes, {waits}");
            log.run_worker(Duration::ZERO);
        }
        assert_eq!(log.incarnation(), 2);
    }
}

/// Returns a store on a nearly full disk, whose next file is partial or complete.
fn nearly_full(is_complete: bool) -> (SimFs, Groups, Log) {
    let fs = SimFs::new(3);
    let options = Options::new().segment_size(4 * MIB).manual_worker(true);
    let groups = Groups::create_on(Arc::new(fs.clone()), options).unwrap();
    let mut log = groups.add(0).unwrap();
    while log.incarnation() < 2 {
        append_synced(&mut log, LARGE, 1);
        log.run_worker(Duration::ZERO);
    }
    for _ in 0..170 {
        append_synced(&mut log, SMALL, 1);
        log.run_worker(Duration::ZERO);
    }
    if is_complete {
        log.run_worker(Duration::from_secs(1));
    }
    let writer = log.wal().writer();
    let pool = &writer.space.file_pool;
    assert_eq!((pool.is_ready(), pool.partial.is_some()), (is_complete, !is_complete));
    drop(writer);
    fs.set_capacity(Some(fs.used() + MIB / 16));
    (fs, groups, log)
}

/// The worker does not run here, so each call must get the space by itself.
#[test]
fn a_partial_file_gives_up_its_space_like_a_complete_one() {
    for is_complete in [true, false] {
        let (_fs, groups, log) = nearly_full(is_complete);
        groups.add_all(1..600).unwrap();
        // The worker must not continue with the released file.
        log.run_worker(Duration::from_secs(1));
        assert!(!log.wal().writer().space.file_pool.partial.is_some());

        let (fs, _groups, mut log) = nearly_full(is_complete);
        fs.set_capacity(Some(fs.used() + 2 * MIB));
        let _pin = fs.pin().unwrap();
        log.trim_prefix(log.last_log_index().unwrap()).unwrap();
        let pinned = fs.names(Dir::Root);
        append_synced(&mut log, LARGE, 20);
        assert_eq!(log.incarnation(), 3);
        let names = fs.names(Dir::Root);
        assert!(pinned.iter().all(|name| names.contains(name)), "{is_complete}: {names:?}");
    }
}

#[test]
fn neither_pauses_nor_rotations_write_zeros_between_large_syncs() {
    let fs = SimFs::new(3);
    let options = Options::new().segment_size(2 * MIB).manual_worker(true);
    let mut log = Log::create_on(Arc::new(fs.clone()), options).unwrap();
    append_synced(&mut log, 2 * LARGE, 12);
    fs.on_step(|_, step| assert!(step.call != Call::Write || step.len != FILL_STEP, "zeros"));
    let first = log.incarnation();
    while log.incarnation() < first + 2 {
        append_synced(&mut log, 2 * LARGE, 1);
        (0..2).for_each(|_| log.run_worker(Duration::from_millis(300)));
    }
}
