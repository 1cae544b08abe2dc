//! The last batches of a segment, without their payloads, and the totals of all of them.
//!
//! The changes of compressed batches take several times the length of their file. A scan therefore
//! *releases* each batch to be replayed as soon as it is proven durable, and keeps only those that
//! the successor may have to copy. Does no I/O.

use std::collections::{BTreeMap, VecDeque};

use crate::{
    batch::{
        block_start,
        change::Change,
        groups::{GroupNumber, changes::GroupChanges, rows::StateRow},
        state::LogState,
    },
    entry::Index,
};

/// A batch or marker of a segment, without its payloads.
#[derive(Clone, Debug)]
pub(crate) struct BatchRecord {
    pub(crate) offset: u64,
    pub(crate) end: u64,
    pub(crate) seq: u64,
    pub(crate) marker: bool,
    pub(crate) has_bad_body: bool,
    /// `None` for State, markers and gaps, which have no changes to replay.
    pub(crate) changes: Option<GroupChanges>,
}

/// The State, batches, markers and gaps of a segment, in file order. A *position* counts all of them.
#[derive(Clone, Debug, Default)]
pub(crate) struct BatchList {
    pub(crate) released_count: usize,
    /// The records after the released ones. The segment can be sealed at the end of the first.
    pub(crate) kept: VecDeque<BatchRecord>,
    pub(crate) totals: Totals,
    /// The position of the placeholder for the last gap.
    last_gap: usize,
}

/// What an open needs to know about all batches, including the released ones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Totals {
    /// The length of the batches, without State and markers.
    pub(crate) len: u64,
    /// The length of those that append entries.
    pub(crate) entries_len: u64,
    pub(crate) has_rewrites: bool,
    /// The end of the first batch that truncates or resets a group whose row reports a loss.
    pub(crate) first_drop_after_loss: Option<u64>,
    /// The last index to which group 0 is trimmed or reset.
    pub(crate) first: Option<Index>,
    /// The lowest index from which group 0 is truncated. A reset counts as 0.
    pub(crate) lowest_truncation: Option<Index>,
    /// Shows whether two scans have dropped the same corrupt values.
    slot_count: u64,
}

type Rows = BTreeMap<GroupNumber, StateRow<LogState>>;

impl BatchRecord {
    /// Returns the record for State or a gap.
    pub(crate) const fn placeholder(offset: u64, end: u64, seq: u64) -> Self {
        Self { offset, end, seq, marker: false, has_bad_body: false, changes: None }
    }
}

impl BatchList {
    /// Adds a record of the segment whose State has these `rows`.
    #[inline]
    pub(crate) fn push(&mut self, record: BatchRecord, rows: &Rows) {
        self.totals.add(&record, rows);
        self.kept.push_back(record);
    }

    pub(crate) fn push_gap(&mut self, from: u64, to: u64, seq: u64) {
        self.last_gap = self.len();
        self.kept.push_back(BatchRecord::placeholder(from, to, seq));
    }

    pub(crate) fn len(&self) -> usize {
        self.released_count + self.kept.len()
    }

    /// Drops the first `count` of the kept records.
    pub(crate) fn release(&mut self, count: usize) {
        self.kept.drain(..count);
        self.released_count += count;
    }

    /// Returns the position of the last record that ends before the block in which the writes after
    /// the last proven record start. The data ends at `end`. More records never lower it.
    ///
    /// `has_written_padding` says whether the write of a marker began at the given end of a record.
    pub(crate) fn last_sealable(
        &self,
        is_proven: impl Fn(&BatchRecord) -> bool,
        has_written_padding: impl Fn(u64) -> bool,
        end: u64,
        block: u64,
    ) -> usize {
        let proven = self.kept.iter().rposition(is_proven).unwrap_or(0);
        let start_of = |next: &BatchRecord| match self.kept[proven].end {
            end if end < next.offset && has_written_padding(end) => end,
            _ => next.offset,
        };
        let floor = block_start(self.kept.get(proven + 1).map_or(end, start_of), block);
        let last = self.kept.partition_point(|item| item.end <= floor).saturating_sub(1);
        // The batches to copy must be contiguous, so never seal before a gap.
        (self.released_count + last).max(self.last_gap)
    }
}

impl Totals {
    #[inline]
    fn add(&mut self, record: &BatchRecord, rows: &Rows) {
        let Some(changes) = &record.changes else { return };
        let mut has_entries = false;
        for group in changes.per_group() {
            for change in group.changes.iter() {
                match *change {
                    Change::Entries(_) => has_entries = true,
                    Change::Meta(..) => self.slot_count += 1,
                    Change::Trim(to, _) if group.number == 0 => self.first = Some(to),
                    Change::Truncate(from) => self.truncate(group.number, from, record.end, rows),
                    Change::Reset(to, _) => {
                        self.first = if group.number == 0 { Some(to) } else { self.first };
                        self.truncate(group.number, 0, record.end, rows);
                    }
                    _ => {}
                }
            }
        }
        let len = record.end - record.offset;
        self.len += len;
        self.entries_len += if has_entries { len } else { 0 };
        self.has_rewrites |= matches!(changes, GroupChanges::Rewritten(_));
    }

    fn truncate(&mut self, number: GroupNumber, from: Index, end: u64, rows: &Rows) {
        if number == 0 {
            self.lowest_truncation = Some(from.min(self.lowest_truncation.unwrap_or(from)));
        }
        if rows.get(&number).is_some_and(|row| row.state.maybe_lost.is_some()) {
            self.first_drop_after_loss.get_or_insert(end);
        }
    }
}
