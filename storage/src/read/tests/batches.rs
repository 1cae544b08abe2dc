//! Reads from batches that have several runs, or that are larger than one read.

use super::*;
use crate::{
    fs::{
        Dir,
        sim::{Call, SimFs},
    },
    layout::segment_name,
};

fn options() -> Options {
    Options::new().segment_size(1 << 20).background(false).on_damage(OnDamage::Faulty)
}

fn entries(range: Range<Index>, term: Term, len: usize) -> Vec<Entry> {
    let payload = |index| format!("<{index} of {term}>").repeat(len / 8);
    range.map(|index| Entry::new(index, term, payload(index))).collect()
}

fn create(options: Options) -> (Arc<SimFs>, Log) {
    let fs = Arc::new(SimFs::new(1));
    let log = Log::create_on(fs.clone(), options).unwrap();
    (fs, log)
}

/// Seals the active segment and evicts its batches. With `ReadMode::Mapped`, also maps it.
fn move_to_disk(log: &mut Log) {
    log.rotate_now().unwrap();
    log.wal().clear_caches();
    for segment in log.wal().sealed_segments() {
        log.wal().scrub(&segment, u64::MAX).unwrap();
    }
}

#[track_caller]
fn assert_reads(log: &Log, expected: &[Entry]) {
    for max_bytes in [u64::MAX, 9000] {
        let mut read = Vec::new();
        while read.len() < expected.len() {
            let page = log.entries(read.len() as u64 + 1..u64::MAX, max_bytes);
            read.extend(page.map(Result::unwrap));
        }
        assert_eq!(read.len(), expected.len());
        let wrong = read.iter().zip(expected).find(|(read, expected)| read != expected);
        assert_eq!(wrong.map(|(read, _)| read.id), None, "in pages of {max_bytes} bytes");
    }
    for entry in expected.iter().step_by(expected.len().div_ceil(20)) {
        assert!(log.at(entry.index()).unwrap() == *entry, "{:?}", entry.id);
    }
}

/// An iterator continued in the batch's first run, and returned the entries that it had replaced.
#[test]
fn entries_that_their_own_batch_replaced_are_never_returned() {
    // A small batch, one with large payloads, and one with a large header.
    for (count, len) in [(10, 8), (10, 10_000), (1200, 8)] {
        for mode in [ReadMode::Positioned, ReadMode::Mapped] {
            let (_, mut log) = create(options().read_mode(mode));
            let old = entries(1..count, 1, len);
            let new = entries(4..8, 2, len);
            let mut batch = Batch::new();
            batch.append(old.clone()).trim_tail(4).append(new.clone());
            log.write(&batch).unwrap();
            let later = entries(8..12, 3, len);
            log.append(&later).unwrap();
            let expected = [&old[..3], &new, &later].concat();
            assert_reads(&log, &expected);
            move_to_disk(&mut log);
            assert_reads(&log, &expected);
        }
    }
}

#[test]
fn a_large_batch_is_read_from_the_cache_the_disk_and_a_map() {
    let mut expected = entries(1..200, 1, 40);
    for (at, entry) in expected.iter_mut().enumerate() {
        entry.id.tag = at as u64 % 2;
        match at % 50 {
            0 => entry.payload = vec![9; 40_000].into(),
            1..10 => entry.payload = Bytes::new(),
            _ => {}
        }
    }
    for mode in [ReadMode::Positioned, ReadMode::Mapped] {
        let (_, mut log) = create(options().read_mode(mode));
        log.append(&expected).unwrap();
        assert_reads(&log, &expected);
        move_to_disk(&mut log);
        assert_reads(&log, &expected);
    }
}

#[test]
fn an_iterator_does_not_use_the_cached_header_of_a_later_batch() {
    let (_, mut log) = create(options());
    let old = entries(1..5, 1, 8);
    log.append(&old).unwrap();
    let earlier = log.entries(3..5, u64::MAX);
    let new = entries(3..1200, 2, 8);
    log.write(Batch::new().trim_tail(3).append(new.clone())).unwrap();
    assert_reads(&log, &[&old[..2], &new].concat());
    assert_eq!(earlier.map(Result::unwrap).collect::<Vec<_>>(), old[2..]);
}

#[test]
fn a_read_with_a_cached_header_still_verifies_the_checksum() {
    let (fs, mut log) = create(options());
    let expected = entries(1..1200, 1, 80);
    log.append(&expected).unwrap();
    move_to_disk(&mut log);
    assert_reads(&log, &expected);

    let damaged = &expected[899];
    let name = segment_name(1);
    let file = fs.read_file(Dir::Root, &name).unwrap();
    let at = file.windows(damaged.payload.len()).position(|bytes| bytes == damaged.payload);
    fs.flip_bit(Dir::Root, &name, at.unwrap() as u64, 0);
    let mut read: Vec<_> = log.entries(800..1000, u64::MAX).collect();
    assert!(matches!(read.pop(), Some(Err(Error::Faulty { id })) if id == damaged.id));
    assert_eq!(read.len(), 100);
    assert!(matches!(log.at(900), Err(Error::Faulty { .. })));
    assert_eq!(log.entries(901..1200, u64::MAX).flatten().count(), 299);
}

#[test]
fn a_cached_header_does_not_clear_a_fault_in_the_file() {
    let (fs, mut log) = create(options());
    let expected = entries(1..1200, 0x1234_5678, 8);
    log.append(&expected).unwrap();
    move_to_disk(&mut log);
    let mut running = log.entries(4..9, u64::MAX).stored();
    running.next().unwrap().unwrap();

    let name = segment_name(1);
    let file = fs.read_file(Dir::Root, &name).unwrap();
    let first_id = [1, 0x1234_5678].map(u64::to_le_bytes).concat();
    let at = file.windows(first_id.len()).position(|bytes| bytes == first_id).unwrap();
    fs.flip_bit(Dir::Root, &name, at as u64 + 8, 0);
    assert_eq!(log.at(5).unwrap(), expected[4], "through the cached header");
    // The scrubber reads in this way.
    let published = log.reader().published;
    assert!(published.read(&published.version(), 5).is_err());

    assert!(matches!(running.next(), Some(Err(Error::Faulty { .. }))));
    assert!(matches!(log.entries(4..9, u64::MAX).last(), Some(Err(Error::Faulty { .. }))));
    assert!(matches!(log.at(5), Err(Error::Faulty { .. })));
    assert_eq!(log.faulty_entries().len(), 1);
}

#[test]
fn an_idle_log_does_not_keep_the_batches_that_its_open_copied() {
    for has_worker in [false, true] {
        let options = options().recent_max(0).background(has_worker).manual_worker(true);
        let (fs, mut log) = create(options.clone());
        let expected = entries(1..21, 1, 8000);
        expected.chunks(1).for_each(|entry| _ = log.append(entry).unwrap());
        let (log, report) = Log::open_on(Arc::new(fs.kill_image()), options).unwrap();
        if has_worker {
            let now = std::time::Instant::now();
            crate::write::worker::Worker::new(now).run_tasks(log.wal(), now);
        }
        drop(log.wal().writer().release_memory(true));
        let held = log.wal().ring_capacity();
        assert!(held < 2 * expected[19].payload.len(), "{held} bytes after {report}");
        assert_reads(&log, &expected);
    }
}

#[test]
fn a_search_continues_at_the_first_batch_that_its_read_did_not_cover() {
    let (fs, mut log) = create(options().read_mode(ReadMode::Positioned));
    log.append(&entries(1..2, 1, 400)).unwrap();
    log.append(&entries(2..3, 1, 400)).unwrap();
    move_to_disk(&mut log);
    let published = log.reader().published;
    let version = published.version();
    let location = published.locate(&version, 2).unwrap();
    assert_eq!(location.row.first, 1, "the batches share a row");
    let lens = fetch::ReadLens { first: 200, later: 1000 };
    let before = fs.count(Call::Read);
    let found = published.on_disk(&location, lens, 2).map(|(_, run)| run.first.index);
    assert_eq!(found.unwrap(), 2);
    assert_eq!(fs.count(Call::Read) - before, 2);
}

#[test]
fn a_short_batch_in_the_active_segment_is_read_whole_after_a_sync() {
    let (_, mut log) = create(options());
    (1..=20).for_each(|index| _ = log.append(&entries(index..index + 1, 1, 2000)).unwrap());
    log.sync().unwrap();
    let len = log.wal().writer().stream.active().whole_batch_len(0);
    assert!(len.is_some_and(|len| (2000..8000).contains(&len)), "{len:?}");
}

#[test]
fn the_runs_of_a_large_rewritten_batch_share_their_reads() {
    let fs = Arc::new(SimFs::new(1));
    let groups = Groups::create_on(fs.clone(), options().read_mode(ReadMode::Positioned)).unwrap();
    let mut log = groups.add(1).unwrap();
    let expected: Vec<_> =
        (1..=300).map(|index| Entry::new(index, index, payload(index))).collect();
    log.append(&expected).unwrap();
    let old = log.incarnation();
    log.rotate_now().unwrap();
    assert!(log.wal().reclaimer().rewrite_readable(old).unwrap() > 0);
    move_to_disk(&mut log);
    let before = fs.count(Call::Read);
    assert!(log.entries(1..u64::MAX, u64::MAX).map(Result::unwrap).eq(expected));
    let reads = fs.count(Call::Read) - before;
    assert!((1..10).contains(&reads), "{reads} reads");
}

#[test]
#[cfg(feature = "compression")]
fn bytes_that_the_scan_of_block_shares_does_not_reach_count_in_full() {
    let (_, mut log) = create(options().compression(true));
    log.append(&entries(1..10, 1, 400)).unwrap();
    log.sync().unwrap();
    let wal = log.wal();
    let segment = Arc::clone(wal.writer().stream.active());
    let end = wal.writer().stream.offsets().end();
    let excess = |end| block_shares::excess_len_max(&segment, end, &wal.logs(), |_| 0).unwrap();
    assert_eq!(excess(end + 8), excess(end) + 8);
}
