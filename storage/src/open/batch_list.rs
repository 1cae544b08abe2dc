//! The last batches of a segment, without their payloads, and the totals of all of them.
//!
//! The changes of compressed batches take several times the length of their file. A scan therefore
//! *releases* each batch to be replayed as soon as it is proven durable, and keeps only those that
//! the successor may have to copy. Does no I/O.

use std::collections::{BTreeMap, VecDeque};

use crate::{
    batch::PAGE,
    batch::{
        block_start,
        change::Change,
        groups::{GroupNumber, changes::GroupChanges, rows::StateRow},
        state::LogState,
    },
    entry::Index,
    segment::header::SegmentHeader,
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
    /// The highest sequence number that any valid batch header records as durable, including headers
    /// past the end of valid data.
    pub(crate) durable: u64,
    /// The offset at which to look for records to release.
    release_at: u64,
}

/// The records that a scan does not release.
#[derive(Clone, Copy)]
pub(crate) struct Keep {
    /// All of them, while the batches total at most this many bytes.
    pub(crate) len_max: u64,
    /// The unproven ones, for a successor on a file system with blocks of this size.
    pub(crate) block: Option<u64>,
}

impl Keep {
    pub(crate) const NOTHING: Self = Self { len_max: 0, block: None };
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

    /// Returns how many records to release, if it is time for that. The data so far ends at `end`.
    #[inline]
    pub(super) fn releasable_count(
        &self,
        header: &SegmentHeader,
        end: u64,
        keep: Keep,
    ) -> Option<usize> {
        let sealable = |block| self.last_sealable(header, end, block, |_| true);
        let is_due = end >= self.release_at && self.totals.len > keep.len_max;
        is_due.then(|| keep.block.map_or(self.len() - 1, sealable) - self.released_count)
    }

    /// Drops the first `count` of the kept records.
    pub(super) fn release(&mut self, count: usize, end: u64) {
        self.kept.drain(..count);
        self.released_count += count;
        // A search takes time in proportion to the kept records.
        self.release_at = end + (end.saturating_sub(self.kept[0].end) / 4).max(4 * PAGE);
    }

    /// Returns the position of the last record that ends before the block in which the writes after
    /// the last proven record start. The data ends at `end`. More records never lower it. The
    /// segment can be sealed at its end; see "Succession" in docs/format.md.
    ///
    /// `has_tag` says whether a marker's tag follows the given end of a record.
    pub(super) fn last_sealable(
        &self,
        header: &SegmentHeader,
        end: u64,
        block: u64,
        has_tag: impl Fn(u64) -> bool,
    ) -> usize {
        let is_proven = |item: &BatchRecord| {
            item.end <= header.initial_synced_len || (item.seq <= self.durable && !item.marker)
        };
        // Whether the write of a marker began at the end of a record.
        let has_written_padding = |end| header.recycled || header.guards_end && has_tag(end);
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
