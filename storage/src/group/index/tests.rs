//! Tests the index against a model that stores the location of every entry, and the `.idx` codec.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

use proptest::prelude::*;

use super::{
    build::EntryIndexBuilder,
    file::{self, RowsInfo, SegmentIdentity, encode},
    lazy_rows::LoadRows,
    *,
};
use crate::{
    batch::{Format, change::Change, state::LogState},
    entry::LogId,
    error::Error,
    group::rules::index_changes,
    segment::{header::SegmentHeader, scan::test_segment::CountingFile},
};

fn decode(bytes: &[u8]) -> Option<(SegmentIdentity, SegmentIndex)> {
    let (identity, mut groups) = file::tests::decode(bytes)?;
    Some((identity, groups.pop()?.1?))
}

#[derive(Clone, Debug)]
enum Operation {
    Append {
        count: u64,
        term: u64,
        tag: u64,
    },
    /// Truncates at this fraction of the log, in 256ths.
    Truncate(u8),
    Trim(u8),
    TrimBeyond(u64),
    Reset(u64),
    Refill(u8),
}

#[derive(Clone, Debug)]
enum Event {
    Batch { operations: Vec<Operation>, len: u32 },
    Rotate,
}

fn operation() -> impl Strategy<Value = Operation> {
    prop_oneof![
        8 => (1..6u64, 0..2u64, 0..2u64)
            .prop_map(|(count, term, tag)| Operation::Append { count, term, tag }),
        3 => any::<u8>().prop_map(Operation::Truncate),
        2 => any::<u8>().prop_map(Operation::Trim),
        1 => (0..5u64).prop_map(Operation::TrimBeyond),
        1 => (0..60u64).prop_map(Operation::Reset),
        2 => any::<u8>().prop_map(Operation::Refill),
    ]
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        7 => (prop::collection::vec(operation(), 1..4), prop_oneof![40..400u32, 3000..6000u32])
            .prop_map(|(operations, len)| Event::Batch { operations, len }),
        1 => Just(Event::Rotate),
    ]
}

/// The location of an entry: segment ID and batch offset.
type Location = (u64, u64);

#[derive(Clone, Debug, Default)]
struct IndexModel {
    first: u64,
    next: u64,
    term: u64,
    entries: BTreeMap<u64, (Location, EntryId)>,
    refills: BTreeMap<u64, Location>,
    /// Every run ever written, by batch.
    written: BTreeMap<Location, Vec<std::ops::Range<u64>>>,
}

impl IndexModel {
    fn index_at(&self, fraction: u8) -> u64 {
        self.first + (self.next - self.first) * u64::from(fraction) / 256
    }

    /// Applies `operation` and returns the change that a batch at `location` would record for it.
    fn operation(&mut self, operation: &Operation, location: Location) -> Option<Change> {
        Some(match *operation {
            Operation::Append { count, term, tag } => {
                self.term += term;
                let first = EntryId { index: self.next, term: self.term, tag };
                for index in self.next..self.next + count {
                    self.entries.insert(index, (location, EntryId { index, ..first }));
                }
                self.written.entry(location).or_default().push(self.next..self.next + count);
                self.next += count;
                Change::Entries(AppendedRun::new(first, count, count * 10))
            }
            Operation::Truncate(fraction) => {
                let from = self.index_at(fraction);
                self.truncate(from);
                self.next = from;
                Change::Truncate(from)
            }
            Operation::Trim(fraction) => self.trim(self.index_at(fraction)),
            Operation::TrimBeyond(by) => self.trim(self.next + by),
            Operation::Reset(to) => {
                self.truncate(0);
                (self.first, self.next) = (to, to);
                Change::Reset(to, None)
            }
            Operation::Refill(fraction) => {
                let index = self.index_at(fraction);
                let (_, id) = *self.entries.get(&index)?;
                self.refills.insert(index, location);
                Change::Refill(id)
            }
        })
    }

    fn truncate(&mut self, from: u64) {
        drop(self.entries.split_off(&from));
        drop(self.refills.split_off(&from));
    }

    fn trim(&mut self, to: u64) -> Change {
        self.entries = self.entries.split_off(&to);
        self.refills = self.refills.split_off(&to);
        self.first = to;
        self.next = self.next.max(to);
        Change::Trim(to, None)
    }

    fn check(&self, entry_index: &EntryIndex, case: &str) {
        assert!(entry_index.covers(self.first, self.next), "{case}: a gap in {self:?}");
        for (&index, &((segment, offset), id)) in &self.entries {
            assert_eq!(entry_index.id(index), Some(id), "{case}: id of {index}");
            let location = entry_index
                .find(index, self.next)
                .unwrap()
                .expect("every live entry has a location");
            assert_eq!(location.segment.id(), segment, "{case}: segment of {index}");
            assert!(location.row.first <= index && index < location.next, "{case}: row of {index}");
            // Readers use the first batch in the row that contains the index.
            let from = (segment, u64::from(location.row.offset));
            let to = (segment, location.end.map_or(u64::MAX, u64::from));
            let holds = |runs: &[std::ops::Range<u64>]| runs.iter().any(|run| run.contains(&index));
            let first = self.written.range(from..to).find(|(_, runs)| holds(runs));
            assert_eq!(
                first.map(|(place, _)| place.1),
                Some(offset),
                "{case}: location of {index}"
            );
            let refill = entry_index
                .refill_location(index)
                .map(|(segment, at)| (segment.id(), u64::from(at)));
            assert_eq!(refill, self.refills.get(&index).copied(), "{case}: refill of {index}");
        }
        let locations = entry_index.row_locations(self.first, self.next).unwrap();
        // The last row of an older version may have grown since.
        for RowLocation { row, next, .. } in locations.iter().filter(|s| s.sealed) {
            let known = row.payload_bytes().is_none_or(|bytes| bytes == (next - row.first) * 10);
            assert!(known, "{case}: {row:?} up to {next}");
        }
        let ends: Vec<u64> = locations.iter().map(|s| s.next).collect();
        assert!(ends.is_sorted_by(|a, b| a < b), "{case}: {ends:?}");
        assert_eq!(ends.last().copied().unwrap_or(self.first), self.next, "{case}");
    }
}

fn segment(id: u64) -> Arc<Segment> {
    let header = SegmentHeader {
        log_id: LogId::default(),
        id,
        salt: id * 7,
        created: 0,
        batch_max: 0,
        predecessor: None,
        initial_synced_len: 0,
        recycled: false,
        has_sound_rows: false,
        guards_end: false,
        has_digests: false,
        encoding: crate::envelope::Encoding::Plain,
        format: Format::SingleLog,
    };
    Arc::new(Segment::new(header, Arc::new(CountingFile::default()), PathBuf::new(), 0, 0))
}

fn identity(segment: &Segment) -> SegmentIdentity {
    let SegmentHeader { log_id, id, salt, .. } = segment.header;
    SegmentIdentity { log_id, id, salt, end: 9000, last_seq: 3 }
}

/// A sealed segment and its index.
type SealedSegment = (Arc<Segment>, SegmentIndex);

/// Loads rows by calling a closure.
struct ClosureLoader<F>(F);

impl<F: Fn() -> Result<Vec<IndexRow>> + Send + Sync> LoadRows for ClosureLoader<F> {
    fn read_rows(&self, _: &RowsInfo) -> Result<Option<Vec<IndexRow>>> {
        Ok(None)
    }

    fn scan_rows(&self, _: u32) -> Result<Vec<IndexRow>> {
        self.0()
    }
}

fn from_sealed(sealed: &[SealedSegment], active: &Arc<Segment>) -> EntryIndex {
    let mut entry_index = EntryIndexBuilder::new(Index::MAX);
    sealed
        .iter()
        .rev()
        .for_each(|(segment, segment_index)| entry_index.add(segment, segment_index.clone(), None));
    entry_index.build(Arc::clone(active))
}

/// Builds the index as recovery does, with rows that are loaded on first use.
fn from_disk(sealed: &[SealedSegment], active: &Arc<Segment>) -> EntryIndex {
    let mut entry_index = EntryIndexBuilder::new(Index::MAX);
    for (segment, segment_index) in sealed.iter().rev() {
        let lazy_rows = segment_index.rows.first().map(|row| {
            let (rows, info) =
                (segment_index.rows.clone(), RowsInfo::of([*row], segment_index.next));
            Arc::new(LazyRows::new(0, info, Arc::new(ClosureLoader(move || Ok(rows.clone())))))
        });
        entry_index.add(
            segment,
            SegmentIndex { rows: Vec::new(), ..segment_index.clone() },
            lazy_rows,
        );
    }
    entry_index.build(Arc::clone(active))
}

/// Applies the events to the index and the model, and compares them after each event. At each
/// rotation, also checks indexes rebuilt from the sealed segments.
fn run_events(events: &[Event]) {
    let mut entry_index = EntryIndex::new(segment(1));
    let mut model = IndexModel { first: 1, next: 1, ..IndexModel::default() };
    let mut sealed: Vec<SealedSegment> = Vec::new();
    let mut offset = 8416;
    for event in events {
        match event {
            Event::Batch { operations, len } => {
                let location = (entry_index.active.id(), offset);
                let before = LogState { first: model.first, next: model.next, ..LogState::new(0) };
                let old = (entry_index.clone(), model.clone());
                let changes: Vec<Change> = operations
                    .iter()
                    .filter_map(|operation| model.operation(operation, location))
                    .collect();
                index_changes(&mut entry_index, &before, &changes, offset);
                offset += u64::from(*len);
                old.1.check(&old.0, "an older version");
            }
            Event::Rotate => {
                let old = Arc::clone(&entry_index.active);
                let segment_index = entry_index.active_index(model.next);
                let bytes = encode(&identity(&old), &segment_index);
                assert_eq!(decode(&bytes), Some((identity(&old), segment_index.clone())));
                let next = segment(old.id() + 1);
                let id = old.id();
                sealed.push((old, segment_index));
                entry_index.rotate(model.next, Arc::clone(&next));
                offset = 8416;
                let rebuilt = from_sealed(&sealed, &next);
                model.check(&rebuilt, "from index files");
                let rebuilt = from_disk(&sealed, &next);
                model.check(&rebuilt, "with rows on disk");
                if id.is_multiple_of(2) {
                    // Let later truncations hit rows that are not loaded yet.
                    entry_index = from_disk(&sealed, &entry_index.active);
                }
            }
        }
        model.check(&entry_index, "live");
    }
}

#[test]
fn entries_that_one_batch_truncates_and_appends_again_are_found() {
    let again = vec![
        Operation::Append { count: 3, term: 1, tag: 0 },
        Operation::Truncate(128),
        Operation::Append { count: 4, term: 1, tag: 0 },
    ];
    let plain = vec![Operation::Append { count: 5, term: 0, tag: 0 }];
    let batch =
        |operations: &Vec<Operation>| Event::Batch { operations: operations.clone(), len: 100 };
    run_events(&[batch(&plain), batch(&again), batch(&plain), Event::Rotate, batch(&again)]);
}

/// Regression test: the next batch joined a row that contained dropped entries, so a read of entry
/// 5 returned the dropped one.
#[test]
fn a_batch_that_drops_its_own_entries_ends_its_row() {
    let append = |count| Operation::Append { count, term: 0, tag: 0 };
    let batch =
        |operations: &[Operation]| Event::Batch { operations: operations.to_vec(), len: 40 };
    let drops = [append(3), Operation::Truncate(0), append(1)];
    run_events(&[batch(&[append(4)]), batch(&drops), batch(&[append(4)]), Event::Rotate]);
    let drops = [append(3), Operation::TrimBeyond(9), Operation::Reset(5), append(1)];
    run_events(&[batch(&[append(4)]), batch(&drops), batch(&[append(4)]), Event::Rotate]);
}

/// Regression test: the third operation started a new row, so the row of entry 2 ended before its
/// batch. Payload corruption in that batch was then reported as harmless.
#[test]
fn a_batch_that_drops_some_of_its_own_entries_stays_in_its_row() {
    let first = vec![Operation::Append { count: 1, term: 0, tag: 0 }];
    let second = vec![
        Operation::Append { count: 2, term: 0, tag: 0 },
        Operation::Truncate(171),
        Operation::Append { count: 1, term: 0, tag: 0 },
    ];
    let batch =
        |operations: &Vec<Operation>| Event::Batch { operations: operations.clone(), len: 40 };
    run_events(&[batch(&first), batch(&second), batch(&first), Event::Rotate]);
}

#[test]
fn rows_are_at_least_a_page_apart() {
    let mut entry_index = EntryIndex::new(segment(1));
    for i in 0..1000u64 {
        let first = EntryId::new(1 + i, 1);
        entry_index.append(&AppendedRun::new(first, 1, 10), 8416 + i * 100);
    }
    let rows = entry_index.active_index(1001).rows;
    assert_eq!(rows.len(), 1000 / 41 + 1);
    let bytes: u64 = rows.iter().map(|row| row.payload_bytes().expect("known")).sum();
    assert_eq!(bytes, 10_000);
}

fn sample() -> (SegmentIdentity, SegmentIndex) {
    let row = |first, offset| IndexRow { first, offset, bytes: 9, lone: None };
    let run = |first, term| TermRun { first, term, tag: 3 };
    let segment_index = SegmentIndex {
        rows: vec![row(5, 8416), row(9, 16_000)],
        runs: vec![run(5, 1), run(8, 4)],
        next: 12,
        lowest_truncation: Some(4),
        refills: vec![(6, 20_000)],
        rewritten: Vec::new(),
    };
    let log_id = LogId(*b"0123456789abcdef");
    (SegmentIdentity { log_id, id: 3, salt: u64::MAX, end: 24_000, last_seq: 40 }, segment_index)
}

#[test]
fn an_index_file_with_any_bit_flipped_or_any_part_missing_is_ignored() {
    let (identity, segment_index) = sample();
    let good = encode(&identity, &segment_index);
    assert_eq!(decode(&good), Some((identity, segment_index)));
    for bit in 0..good.len() * 8 {
        let mut modified = good.clone();
        modified[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(decode(&modified), None, "bit {bit}");
    }
    for len in 0..good.len() {
        assert_eq!(decode(&good[..len]), None, "{len} bytes");
    }
    let longer = [&good[..], &[0]].concat();
    assert_eq!(decode(&longer), None);
}

/// Overwrites one field, recomputes the checksum and decodes the file.
fn modified(at: usize, value: u64) -> Option<(SegmentIdentity, SegmentIndex)> {
    let (identity, segment_index) = sample();
    let mut bytes = encode(&identity, &segment_index);
    bytes[at..at + 8].copy_from_slice(&value.to_le_bytes());
    let content = bytes.len() - 4;
    let crc = crc32fast::hash(&bytes[..content]);
    bytes[content..].copy_from_slice(&crc.to_le_bytes());
    decode(&bytes)
}

#[test]
fn invalid_counts_and_ordering_are_rejected_despite_a_valid_checksum() {
    assert!(modified(80, 4).is_some(), "the original value is accepted");
    for (at, value, case) in [
        (8, 2, "another version"),
        (88, 3, "more rows than there are"),
        (88, u64::MAX, "the most rows"),
        (88, u64::MAX / 16 + 1, "rows whose bytes overflow"),
        (96, u64::MAX / 24 + 1, "runs whose bytes overflow"),
        (96, 1, "fewer runs than there are"),
        (104, u64::MAX, "the most refills"),
        (112, 9, "rows that are not sorted"),
        (64, 9, "a row beyond the end"),
        (144, 8, "runs that are not sorted"),
    ] {
        assert_eq!(modified(at, value), None, "{case}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: hardlog_effort::budget(100, 300),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn the_index_agrees_with_a_naive_model(events in prop::collection::vec(event(), 1..40)) {
        run_events(&events);
    }

    #[test]
    fn arbitrary_index_file_bytes_do_not_panic(
        counts in prop::array::uniform3(0..6u64),
        tail in prop::collection::vec(any::<u8>(), 0..200),
    ) {
        let mut bytes = encode(&sample().0, &SegmentIndex::default());
        for (i, count) in counts.iter().enumerate() {
            bytes[88 + 8 * i..96 + 8 * i].copy_from_slice(&count.to_le_bytes());
        }
        bytes.truncate(112);
        bytes.extend_from_slice(&tail);
        let crc = crc32fast::hash(&bytes);
        bytes.extend_from_slice(&crc.to_le_bytes());
        let fits = tail.len() as u64 == counts[0] * 16 + counts[1] * 24 + counts[2] * 16;
        prop_assert!(decode(&bytes).is_none() || fits);
    }
}

#[test]
fn row_search_works_for_unevenly_spaced_rows() {
    for shape in [[1, 1, 1], [1, 50, 3], [900, 1, 1], [1, 1, 4000]] {
        for count in 1..40usize {
            let changes = shape.iter().cycle().take(count);
            let firsts = changes.scan(10, |at, step| {
                let first = *at;
                *at += step;
                Some(first)
            });
            let rows: Vec<IndexRow> =
                firsts.map(|first| IndexRow { first, offset: 0, bytes: 0, lone: None }).collect();
            let end = rows.last().expect("at least one").first + 5;
            for index in 0..end {
                let expected = rows.partition_point(|row| row.first <= index).checked_sub(1);
                assert_eq!(super::row_of(&rows, index), expected, "{index} in {rows:?}");
            }
        }
    }
}

#[test]
fn a_failed_row_load_is_retried() {
    let broken = Arc::new(std::sync::atomic::AtomicBool::new(true));
    let flag = Arc::clone(&broken);
    let load = move || {
        let io = std::io::Error::from(std::io::ErrorKind::Interrupted);
        let broken = flag.load(std::sync::atomic::Ordering::Relaxed);
        if broken {
            Err(Error::io("read", "x", io))
        } else {
            Ok(vec![IndexRow { first: 1, offset: 9000, bytes: 9, lone: None }])
        }
    };
    let lazy_rows = Arc::new(LazyRows::new(
        0,
        RowsInfo::of([IndexRow::truncated(1, 9000)], 9),
        Arc::new(ClosureLoader(load)),
    ));
    let mut entry_index = EntryIndexBuilder::new(Index::MAX);
    entry_index.add(
        &segment(1),
        SegmentIndex { next: 9, ..SegmentIndex::default() },
        Some(lazy_rows),
    );
    let entry_index = entry_index.build(segment(2));
    assert!(entry_index.covers(1, 9), "known without rows");
    assert_eq!(entry_index.sealed_at(3).map(|segment| segment.id()), Some(1), "without rows, too");
    assert!(matches!(entry_index.find(3, 9), Err(Error::Io { .. })));
    assert!(matches!(entry_index.row_locations(1, 9), Err(Error::Io { .. })));
    broken.store(false, std::sync::atomic::Ordering::Relaxed);
    assert_eq!(entry_index.find(3, 9).unwrap().map(|found| found.row.offset), Some(9000));
}

#[test]
fn newer_entries_replace_older_ones_even_if_the_truncation_between_them_is_lost() {
    let entries = |first, next, term| SegmentIndex {
        rows: vec![IndexRow::truncated(first, 8192)],
        runs: vec![TermRun { first, term, tag: 0 }],
        next,
        ..SegmentIndex::default()
    };
    let mut builder = EntryIndexBuilder::new(Index::MAX);
    builder.add(&segment(3), entries(5, 14, 2), None);
    builder.add(&segment(1), entries(1, 24, 1), None);
    let mut index = builder.build(segment(4));
    assert_eq!(index.span(1, 1), Some((1, 5)));
    // A repair drops the entries in this way. The log must then need neither segment.
    index.truncate(14);
    index.trim(14);
    assert_eq!(index.oldest(), None);
}

#[test]
fn rewritten_runs_with_one_term_become_one_term_run() {
    let run = |index| {
        let first = EntryId { index, term: 1, tag: 0 };
        RewrittenRun { first, next: index + 1, offset: 8192, bytes: 1 }
    };
    let rewritten = (1..=1000).map(run).collect();
    let mut builder = EntryIndexBuilder::new(1001);
    builder.add(&segment(1), SegmentIndex { rewritten, ..SegmentIndex::default() }, None);
    assert_eq!(builder.build(segment(2)).runs.iter().count(), 1);
}

#[test]
fn rewrites_that_fill_a_hole_keep_the_ids_of_later_entries() {
    let id = |index, tag| EntryId { index, term: 1, tag };
    let run = |index, next| RewrittenRun { first: id(index, 0), next, offset: 8192, bytes: 1 };
    let rewritten = vec![run(1, 5), run(9, 12)];
    let mut builder = EntryIndexBuilder::new(12);
    builder.add(&segment(1), SegmentIndex { rewritten, ..SegmentIndex::default() }, None);
    let mut index = builder.build(segment(2));
    for first in [5, 7] {
        index.record_rewrite(1..12, &AppendedRun::new(id(first, 7), 2, 1), 8192);
    }
    let tags: Vec<u64> = (1..12).map(|at| index.id(at).unwrap().tag).collect();
    assert_eq!(tags, [0, 0, 0, 0, 7, 7, 7, 7, 0, 0, 0]);
}
