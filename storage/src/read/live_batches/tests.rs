//! Segments in which all groups get the same commands, with entries that are replaced or damaged.

use std::collections::BTreeMap;

use bytes::Bytes;
use hardlog_effort::payloads::Payloads;

use super::*;
use crate::{
    Entry, GroupBatch, Groups, Options,
    fs::{
        Dir,
        sim::{Call, EMFILE, Effect, Fault, Rng, SimFs, When},
    },
    inspect::{self, Outcome, VerifyOptions},
    layout::segment_name,
    segment::header::BATCHES_OFFSET,
};

const GROUP_COUNT: u64 = 8;

fn options() -> Options {
    Options::new().background(false).compression(true)
}

fn command(seed: u64, rng: &mut Rng) -> Bytes {
    let len = [0, 30, 400, 900, 900][rng.below(5)];
    Payloads::colliding(seed).incompressible(rng.next_u64(), len).into()
}

/// A replacement has the id of the entry that it replaces, so only its position identifies it.
fn write_segment(seed: u64) -> (Arc<SimFs>, Groups, Arc<Segment>) {
    let rng = &mut Rng::new(seed);
    let fs = Arc::new(SimFs::new(seed));
    let groups = Groups::create_on(fs.clone(), options()).unwrap();
    drop(groups.add_all(0..GROUP_COUNT).unwrap());
    for _ in 0..80 {
        let commands = [command(seed, rng), command(seed, rng)];
        let entries =
            |first| (first..).zip(&commands).map(|(at, it)| Entry::new(at, 1, it.clone()));
        let mut batch = GroupBatch::new();
        for key in 0..GROUP_COUNT {
            let log = groups.writer().reader(key).unwrap();
            let next = log.next_log_index();
            let last = (next - 1).max(log.first_log_index());
            let batch = batch.group(key);
            match rng.below(20) {
                0 => batch.trim_tail(last).append(entries(last)),
                1 => batch.append(entries(next)).trim_tail(next + 1).append(entries(next + 1)),
                2 => batch.append(entries(next)).trim_tail(next + 1),
                3 => batch.trim_prefix(last.min(log.first_log_index() + 3)),
                _ => batch.append(entries(next)),
            };
        }
        groups.writer().write(&batch).unwrap();
    }
    let segment = seal(&groups);
    (fs, groups, segment)
}

fn seal(groups: &Groups) -> Arc<Segment> {
    groups.default_log().unwrap().rotate_now().unwrap();
    groups.engine.wal().clear_caches();
    groups.engine.wal().sealed_segments().pop().unwrap()
}

fn contents(groups: &Groups) -> Vec<Vec<Entry>> {
    let logs = (0..GROUP_COUNT).map(|key| groups.writer().reader(key).unwrap());
    let all = logs.map(|log| log.entries(log.first_log_index()..Index::MAX, u64::MAX));
    all.map(|entries| entries.map(Result::unwrap).collect()).collect()
}

fn rewrite(groups: &Groups, segment: &Segment) {
    while groups.engine.wal().reclaimer().rewrite_readable(segment.id()).unwrap() > 0 {}
}

fn assert_reopens(fs: Arc<SimFs>, groups: Groups, expected: &[Vec<Entry>]) {
    groups.default_log().unwrap().reclaim().unwrap();
    groups.close().unwrap();
    let report = inspect::verify(&*fs, VerifyOptions::new(), &mut |_| {}).unwrap();
    assert_eq!(report.outcome(), Outcome::Clean, "{report}");
    assert!(contents(&Groups::open_on(fs, options()).unwrap().0) == expected);
}

#[test]
fn the_file_order_has_exactly_the_entries_that_reads_return() {
    for (seed, max) in [(1, 1), (2, 3000), (3, 1 << 20)] {
        let (_, groups, segment) = write_segment(seed);
        let window = WindowScan::default()
            .next_window(&segment, &groups.engine.wal().logs(), max, || true)
            .unwrap();
        for batches in [&window.batches, &window.by_group()] {
            let mut found: BTreeMap<u64, Vec<Entry>> = BTreeMap::new();
            for run in batches.iter().flatten() {
                found.entry(run.log.key).or_default().extend_from_slice(run.entries.entries());
            }
            assert!(found.into_values().eq(contents(&groups)), "seed {seed}");
        }
    }
}

#[test]
fn a_window_starts_where_the_last_one_ended() {
    let (_, groups, segment) = write_segment(6);
    let mut position = WindowScan::default();
    let mut count = 0;
    while !position.scan.is_done {
        let is_first = std::cell::Cell::new(true);
        let window = position
            .next_window(&segment, &groups.engine.wal().logs(), 1, || is_first.take())
            .unwrap();
        count +=
            window.batches.iter().flatten().map(|run| run.entries.entries().len()).sum::<usize>();
    }
    assert_eq!(count, contents(&groups).concat().len());
}

#[test]
fn repeated_rewrites_keep_the_compression() {
    let (fs, groups, mut segment) = write_segment(4);
    let expected = contents(&groups);
    let len = segment.sealed().unwrap().len;
    let plain_len: usize = expected.iter().flatten().map(|entry| entry.payload.len()).sum();
    assert!(2 * len < plain_len as u64, "{plain_len} bytes take {len}");
    for _ in 0..3 {
        rewrite(&groups, &segment);
        segment = seal(&groups);
        // The disk has room, so the first batches are rewritten group by group.
        assert!((len / 2..=len + len / 8).contains(&segment.sealed().unwrap().len));
    }
    assert_reopens(fs, groups, &expected);
}

#[test]
fn the_entries_of_a_damaged_block_stay_behind_until_they_are_refilled() {
    let (fs, groups, segment) = write_segment(5);
    let expected = contents(&groups);
    let victim = expected[3][60..].iter().find(|entry| entry.payload.len() > 400).unwrap();
    let name = segment_name(segment.id());
    let bytes = fs.read_file(Dir::Root, &name).unwrap();
    let at = bytes.windows(16).position(|window| *window == victim.payload[100..116]).unwrap();
    fs.flip_bit(Dir::Root, &name, at as u64, 0);
    groups.engine.wal().clear_caches();
    rewrite(&groups, &segment);
    groups.close().unwrap();

    let groups = Groups::open_on(fs.clone(), options().on_damage(crate::OnDamage::Faulty));
    let groups = groups.unwrap().0;
    let mut refill_count = 0;
    for (key, entries) in (0..).zip(&expected) {
        let mut log = groups.get(key).unwrap();
        for entry in entries {
            if log.at(entry.id.index).is_err() {
                log.refill(entry).unwrap();
                refill_count += 1;
            }
        }
    }
    assert!((2..=2 * GROUP_COUNT).contains(&refill_count), "{refill_count} entries were faulty");
    rewrite(&groups, &segment);
    assert_reopens(fs, groups, &expected);
}

#[test]
fn a_shortage_does_not_end_the_scan() {
    let (fs, groups, segment) = write_segment(7);
    // A failed read is repeated once, without reading ahead.
    for later in 0..2 {
        let when = When::Kind(Call::Read, fs.count(Call::Read) + later);
        fs.inject(Fault::once(when, Effect::Fail(EMFILE)));
    }
    let window =
        WindowScan::default().next_window(&segment, &groups.engine.wal().logs(), 1, || true);
    assert!(window.is_err_and(|e| e.is_shortage()));
}

#[test]
fn a_window_of_entries_that_compress_well_has_bounded_memory() {
    let groups = Groups::create_on(Arc::new(SimFs::new(1)), options()).unwrap();
    let mut log = groups.add(1).unwrap();
    for _ in 0..20 {
        log.append_commands(1, [vec![0; 1 << 20]]).unwrap();
    }
    let segment = seal(&groups);
    let mut scan = WindowScan::default();
    for expected in [16, 4, 0] {
        let window = scan.next_window(&segment, &groups.engine.wal().logs(), 1, || true).unwrap();
        assert_eq!(window.plain_len, expected << 20);
    }
}

#[test]
fn a_window_ends_between_the_blocks_of_a_batch_that_exceeds_its_memory() {
    let groups = Groups::create_on(Arc::new(SimFs::new(1)), options()).unwrap();
    groups.add_unsynced(0..GROUP_COUNT).unwrap();
    let mut batch = GroupBatch::new();
    for key in 0..GROUP_COUNT {
        batch.group(key).append((1..=35_000).map(|at| Entry::new(at, 1, format!("{at:020}"))));
    }
    groups.writer().write(&batch).unwrap();
    let segment = seal(&groups);
    let mut scan = WindowScan::default();
    let mut found = BTreeMap::<_, Vec<_>>::new();
    for is_empty in [false, false, false, false, false, true] {
        let window = scan.next_window(&segment, &groups.engine.wal().logs(), 1, || true).unwrap();
        assert!(window.memory < WINDOW_MEMORY + (100 << 10), "{} bytes", window.memory);
        assert_eq!(window.batches.is_empty(), is_empty);
        for run in window.batches.iter().flatten() {
            assert!(run.block_starts.iter().all(|it| matches!(it.1, SourceBlock::Whole(_))));
            found.entry(run.log.key).or_default().extend_from_slice(run.entries.entries());
        }
    }
    assert!(found.into_values().eq(contents(&groups)));
}

#[test]
fn the_scan_continues_after_a_corrupt_or_unreadable_header() {
    for is_unreadable in [false, true] {
        let (fs, groups, segment) = write_segment(8);
        let count = || {
            let window =
                WindowScan::default()
                    .next_window(&segment, &groups.engine.wal().logs(), 1, || true);
            window.unwrap().plain_len
        };
        let before = count();
        let name = segment_name(segment.id());
        let at = crate::segment::header::BATCHES_OFFSET;
        if is_unreadable {
            fs.make_unreadable(Dir::Root, &name, at / crate::fs::SECTOR);
        } else {
            fs.flip_bit(Dir::Root, &name, at, 0);
        }
        assert!(before > 0 && count() == before);
    }
}

#[test]
fn the_entries_of_corrupt_groups_keep_their_blocks() {
    [false, true].into_iter().for_each(check_corrupt_groups);
}

/// Damages the newest State, or else a batch of all groups after it.
fn check_corrupt_groups(loses_state: bool) {
    let (fs, groups, _) = write_segment(8);
    let expected = contents(&groups);
    let offset = groups.engine.wal().writer().stream.offsets().end();
    let name = segment_name(groups.engine.wal().writer().stream.active().id());
    let mut batch = GroupBatch::new();
    for (key, entries) in (0..).zip(&expected) {
        batch.group(key).append([Entry::new(entries.last().unwrap().id.index + 1, 1, "lost")]);
    }
    groups.writer().write(&batch).unwrap();
    groups.close().unwrap();
    fs.flip_bit(Dir::Root, &name, if loses_state { BATCHES_OFFSET + 20 } else { offset }, 0);

    let groups = Groups::open_on(fs, options()).unwrap().0;
    let wal = groups.engine.wal();
    assert!(wal.logs()[1..].iter().all(|log| log.corruption.is_some()));
    let mut found = BTreeMap::<_, Vec<_>>::new();
    for segment in wal.sealed_segments() {
        let window = WindowScan::default().next_window(&segment, &wal.logs(), 1, || true).unwrap();
        for run in window.batches.iter().flatten() {
            found.entry(run.log.key).or_default().extend_from_slice(run.entries.entries());
        }
    }
    assert_eq!(found.len(), expected.len());
    // Without its row, a group also keeps the entries that it had trimmed.
    assert!(found.values().zip(&expected).all(|(found, live)| found.ends_with(live)));
}
