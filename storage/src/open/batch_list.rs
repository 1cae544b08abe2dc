//! A compact, ordered list of the batches in a segment, without their payloads.
//!
//! A segment can contain hundreds of thousands of small batches. Nearly all of them append one run
//! of entries directly after the previous batch, and those are packed into 16 bytes each. Other
//! batches are stored in full in a second vector.
//!
//! `outline` builds the list, and `open` and `sealed` iterate over it.

use std::borrow::Cow;

use crate::{
    batch::{
        change::{AppendedRun, Change, Changes},
        groups::changes::{GroupChange, GroupChanges},
    },
    entry::EntryId,
};

/// A batch or marker of a segment, without its payloads.
#[derive(Clone, Debug)]
pub(crate) struct BatchRecord {
    pub(crate) offset: u64,
    pub(crate) end: u64,
    pub(crate) seq: u64,
    pub(crate) marker: bool,
    /// `None` for State, markers and gaps, which have no changes to replay.
    pub(crate) changes: Option<GroupChanges>,
}

/// The position of a batch or marker in its segment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchPosition {
    pub(crate) offset: u64,
    pub(crate) end: u64,
    pub(crate) seq: u64,
    pub(crate) marker: bool,
    /// False for State, markers and gaps.
    pub(crate) is_batch: bool,
}

/// The State, batches, markers and gaps of a segment, in file order.
#[derive(Clone, Debug, Default)]
pub(crate) struct BatchList {
    rows: Vec<PackedBatch>,
    /// The records that cannot be packed, in order.
    others: Vec<BatchRecord>,
    /// The prediction for the next batch.
    expected: ExpectedBatch,
}

/// A plain append that matches the prediction. If `count` is 0, this is instead a placeholder for
/// the next record in `BatchList::others`.
#[derive(Clone, Copy, Debug)]
struct PackedBatch {
    offset: u32,
    len: u32,
    count: u32,
    bytes: u32,
}

/// Predicts the next batch, assuming that it is a plain append.
#[derive(Clone, Copy, Debug, Default)]
struct ExpectedBatch {
    /// Sequence number of the previous batch.
    seq: u64,
    /// ID of the next entry, if term and tag stay the same.
    next: EntryId,
}

impl BatchRecord {
    /// Returns the record for State or a gap.
    pub(crate) const fn placeholder(offset: u64, end: u64, seq: u64) -> Self {
        Self { offset, end, seq, marker: false, changes: None }
    }

    /// Returns the changes to group 0.
    fn group0_changes(&self) -> &[Change] {
        self.changes.as_ref().map_or(&[], GroupChanges::group0_changes)
    }
}

impl ExpectedBatch {
    /// Advances past a packed batch.
    const fn advance_packed(&mut self, packed: PackedBatch) {
        self.seq = self.seq.wrapping_add(1);
        self.next.index = self.next.index.wrapping_add(packed.count as u64);
    }

    fn advance(&mut self, record: &BatchRecord) {
        self.seq = record.seq;
        let last = record.group0_changes().iter().rev().find_map(|change| match change {
            Change::Entries(run) => Some(run),
            _ => None,
        });
        if let Some(run) = last {
            self.next = EntryId { index: run.last().index.wrapping_add(1), ..run.first };
        }
    }
}

impl PackedBatch {
    fn of(record: &BatchRecord, expected: &ExpectedBatch) -> Option<Self> {
        let [GroupChange { number: 0, link: 0, changes, .. }] =
            record.changes.as_ref()?.per_group()
        else {
            return None;
        };
        let Changes::One(Change::Entries(run)) = changes else { return None };
        let is_predicted = !record.marker
            && record.seq == expected.seq.wrapping_add(1)
            && run.first == expected.next;
        let u32_of = |number: u64| u32::try_from(number).ok();
        let offset = u32_of(record.offset)?;
        let len = u32_of(record.end - record.offset)?;
        let count = u32_of(run.count)?;
        let bytes = u32_of(run.bytes)?;
        is_predicted.then_some(Self { offset, len, count, bytes })
    }

    fn position(self, expected: &ExpectedBatch) -> BatchPosition {
        let offset = u64::from(self.offset);
        let len = u64::from(self.len);
        let seq = expected.seq.wrapping_add(1);
        BatchPosition { offset, end: offset + len, seq, marker: false, is_batch: true }
    }

    fn record(self, expected: &ExpectedBatch) -> BatchRecord {
        let BatchPosition { offset, end, seq, marker, .. } = self.position(expected);
        let count = self.count.into();
        let bytes = self.bytes.into();
        let run = Change::Entries(AppendedRun::new(expected.next, count, bytes));
        let changes = Some(GroupChanges::for_group0(Changes::One(run)));
        BatchRecord { offset, end, seq, marker, changes }
    }
}

impl BatchList {
    pub(crate) fn push(&mut self, record: BatchRecord) {
        if let Some(packed) = PackedBatch::of(&record, &self.expected) {
            self.expected.advance_packed(packed);
            self.rows.push(packed);
        } else {
            self.expected.advance(&record);
            self.rows.push(PackedBatch { offset: 0, len: 0, count: 0, bytes: 0 });
            self.others.push(record);
        }
    }

    pub(crate) const fn len(&self) -> usize {
        self.rows.len()
    }

    /// Returns the changes to group 0 in order, except for packed appends.
    pub(crate) fn group0_changes(&self) -> impl Iterator<Item = &Change> {
        self.others.iter().flat_map(BatchRecord::group0_changes)
    }

    /// Returns the position of the last record that ends at or before `floor`, or 0 if none does.
    pub(crate) fn last_before(&self, floor: u64) -> usize {
        let mut others = self.others.iter().rev();
        let mut ends = self.rows.iter().enumerate().rev().filter_map(|(at, row)| {
            let packed = u64::from(row.offset) + u64::from(row.len);
            Some((at, if row.count > 0 { packed } else { others.next()?.end }))
        });
        ends.find(|(_, end)| *end <= floor).map_or(0, |(at, _)| at)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Cow<'_, BatchRecord>> {
        let mut expected = ExpectedBatch::default();
        let mut others = self.others.iter();
        self.rows.iter().filter_map(move |&row| {
            if row.count == 0 {
                let record = others.next()?;
                expected.advance(record);
                return Some(Cow::Borrowed(record));
            }
            let record = row.record(&expected);
            expected.advance_packed(row);
            Some(Cow::Owned(record))
        })
    }

    /// Returns the positions of all records, in order.
    pub(crate) fn positions(&self) -> impl Iterator<Item = BatchPosition> {
        let mut expected = ExpectedBatch::default();
        let mut others = self.others.iter();
        self.rows.iter().filter_map(move |&row| {
            if row.count == 0 {
                let BatchRecord { offset, end, seq, marker, ref changes } = *others.next()?;
                expected.seq = seq;
                let is_batch = changes.is_some();
                return Some(BatchPosition { offset, end, seq, marker, is_batch });
            }
            let position = row.position(&expected);
            expected.advance_packed(row);
            Some(position)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hard_state::HardState;

    fn run(offset: u64, seq: u64, (index, term): (u64, u64), count: u64) -> BatchRecord {
        let first = EntryId::new(index, term);
        let run = Change::Entries(AppendedRun::new(first, count, 10 * count));
        let changes = Some(GroupChanges::for_group0(Changes::One(run)));
        BatchRecord { offset, end: offset + 100 * count, seq, marker: false, changes }
    }

    fn other(offset: u64, seq: u64, marker: bool, changes: Option<Vec<Change>>) -> BatchRecord {
        let changes = changes.map(|changes| GroupChanges::for_group0(Changes::Many(changes)));
        BatchRecord { offset, end: offset + 88, seq, marker, changes }
    }

    fn sample() -> Vec<BatchRecord> {
        let (first, hard) = (EntryId::new(90, 4), Change::HardState(HardState::default()));
        let mixed = vec![hard, Change::Entries(AppendedRun::new(first, 2, 7))];
        vec![
            other(8192, 7, false, None),
            run(9000, 8, (1, 1), 3),
            run(9300, 9, (4, 1), 1),
            other(12_288, 9, true, None),
            run(12_400, 10, (5, 1), 2),
            run(12_600, 11, (7, 2), 1),
            run(12_700, 12, (8, 2), 1),
            run(12_800, 13, (20, 2), 1),
            run(12_900, 15, (21, 2), 1),
            other(13_000, 16, false, Some(mixed)),
            run(13_100, 17, (92, 4), 1),
            run(5 << 32, 18, (93, 4), 1),
            run(13_300, 19, (94, 4), 1 << 40),
            run(13_400, 20, (94 + (1 << 40), 4), 1),
        ]
    }

    fn list(records: &[BatchRecord]) -> BatchList {
        let mut list = BatchList::default();
        records.iter().for_each(|record| list.push(record.clone()));
        list
    }

    #[test]
    fn records_round_trip() {
        let records = sample();
        let list = list(&records);
        assert_eq!(format!("{:?}", list.iter().collect::<Vec<_>>()), format!("{records:?}"));
        for (position, record) in list.positions().zip(&records) {
            let BatchPosition { offset, end, seq, marker, is_batch } = position;
            assert_eq!(
                (offset, end, seq, marker),
                (record.offset, record.end, record.seq, record.marker)
            );
            assert_eq!(is_batch, record.changes.is_some());
        }
        let packed = list.rows.iter().filter(|row| row.count > 0).count();
        assert_eq!(packed, 5, "only predicted appends are packed");
    }

    #[test]
    fn last_before_finds_the_last_record_that_ends_by_an_offset() {
        let records = &sample()[..11];
        let list = list(records);
        for floor in 8000..13_300 {
            let last = records.iter().rposition(|record| record.end <= floor);
            assert_eq!(list.last_before(floor), last.unwrap_or(0), "{floor}");
        }
    }
}
