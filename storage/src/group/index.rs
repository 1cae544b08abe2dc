//! The in-memory index of one log: a sparse index per segment that locates the batch containing an
//! entry, and run-length encoded terms for the whole log.
//!
//! ```text
//!   log      1 ........................ 90 | 91 ............ 130
//!   spans    [ segment 3: 1..=40 ][ segment 4: 41..=90 ][ active: 91..=130 ]
//!   rows     first index → offset, at least 4 KiB apart; a truncation starts a new row
//! ```
//!
//! A row points to one batch and covers the file up to the next row. Readers scan that range,
//! unless the row locates a [lone entry](crate::batch::lone).
//!
//! The write path updates the index and `read` queries it. `file` encodes the `.idx` files, and
//! `lazy_rows` loads the rows of sealed segments on first use. An [`EntryIndex`] is cheap to clone,
//! and a clone is an immutable snapshot, so a reader can keep one version of the log while the
//! writer continues. Versions share their unchanged parts, through `table` and `active_rows`.
//!
//! INVARIANT: no truncation occurs within the range of a row, so the first batch in that range that
//! contains an index holds the live entry. Truncation is copy-on-write.

mod active_rows;
pub(crate) mod build;
pub(crate) mod extent;
pub(crate) mod file;
pub(crate) mod lazy_rows;
mod live_bytes;
pub(crate) mod load;
mod locations;
pub(crate) mod read_len;
pub(crate) mod rewritten;
mod row;
mod table;

use std::{collections::BTreeMap, sync::Arc};

pub(crate) use self::row::{IndexRow, ROW_BYTES};
use crate::{
    batch::change::AppendedRun,
    entry::{EntryId, Index, Term},
    error::Result,
    group::index::{
        active_rows::{ActiveRows, RowsEnd},
        lazy_rows::LazyRows,
        locations::{Refill, SealedSpan},
        rewritten::{RewrittenRun, RewrittenRuns},
        row::{BYTES_UNKNOWN, find, row_of},
        table::{Item, Table},
    },
    layout::SegmentId,
    segment::{Segment, header::SegmentHeader, recent::ActiveSegment},
};

/// The term and tag of all entries from `first` up to the next run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TermRun {
    pub(crate) first: Index,
    pub(crate) term: Term,
    pub(crate) tag: u64,
}

impl TermRun {
    /// Creates a run that starts with the entry `first`.
    const fn of(first: EntryId) -> Self {
        Self { first: first.index, term: first.term, tag: first.tag }
    }

    /// Creates a run that marks the IDs of the entries from `first` on as unknown.
    pub(crate) const fn unknown(first: Index) -> Self {
        Self { first, term: Term::MAX, tag: u64::MAX }
    }

    /// Returns false for [`Self::unknown`]. Writes of an entry with that term and tag are rejected.
    const fn is_known(&self) -> bool {
        self.term != Term::MAX || self.tag != u64::MAX
    }
}

impl Item for TermRun {
    fn key(&self) -> Index {
        self.first
    }
}

/// The range of a segment file to search for an entry.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RowLocation<'a> {
    pub(crate) segment: &'a Arc<Segment>,
    pub(crate) row: IndexRow,
    /// Offset of the next row, if there is one.
    pub(crate) end: Option<u32>,
    /// One past the last live index in this range.
    pub(crate) next: Index,
    /// Whether the segment is sealed and therefore immutable.
    pub(crate) sealed: bool,
    /// Whether the entries were rewritten here from an older segment. If so, they are all in the
    /// first batch of the row.
    pub(crate) is_rewritten: bool,
    /// No batch of the row has a higher sequence number.
    pub(crate) seq_max: u64,
}

/// Limits a search to the batches of one row.
///
/// A search that misses its entry because of a corrupt header could otherwise find another entry
/// with that index: in a write that recovery has dropped, or in one that is newer than the reader's
/// version.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RowBounds {
    /// The row's batches start before this offset.
    pub(crate) end: u64,
    pub(crate) seq_max: u64,
}

impl RowLocation<'_> {
    pub(crate) fn bounds(&self) -> RowBounds {
        let end = match self.end {
            _ if self.is_rewritten => u64::from(self.row.offset) + 1,
            Some(end) => end.into(),
            // A version from before a failed write may still use batches past the sealed length.
            None if !self.sealed => u64::MAX,
            None => self.segment.sealed().map_or(u64::MAX, |sealed| sealed.len),
        };
        RowBounds { end, seq_max: self.seq_max }
    }

    /// Returns the length of the row in the file, or `usize::MAX` for the last row.
    pub(crate) fn span(&self) -> usize {
        self.end.map_or(usize::MAX, |end| (end - self.row.offset) as usize)
    }
}

/// The changes that one segment makes to a log's index, as stored in its `.idx` file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SegmentIndex {
    /// Rows of the entries in this segment that were live when it was sealed.
    pub(crate) rows: Vec<IndexRow>,
    /// Term runs of those entries. The first run starts at the first row.
    pub(crate) runs: Vec<TermRun>,
    /// One past the last of those entries.
    pub(crate) next: Index,
    /// Lowest index that a batch in this segment truncated from. A reset counts as 0.
    pub(crate) lowest_truncation: Option<Index>,
    /// Refilled entries and the offsets of the batches that hold them.
    pub(crate) refills: Vec<(Index, u32)>,
    /// Entries that were rewritten into this segment from older ones.
    pub(crate) rewritten: Vec<RewrittenRun>,
}

impl SegmentIndex {
    /// Returns whether the segment leaves the group's index unchanged.
    pub(crate) fn is_empty(&self) -> bool {
        let Self { rows, refills, rewritten, lowest_truncation, .. } = self;
        rows.is_empty() && refills.is_empty() && rewritten.is_empty() && lowest_truncation.is_none()
    }
}

/// The locations and IDs of all live entries of a log. A clone is an immutable snapshot.
#[derive(Clone, Debug)]
pub(crate) struct EntryIndex {
    runs: Table<TermRun>,
    /// The term and tag of the last run, if the last change to `runs` was an append.
    last_run: Option<(Term, u64)>,
    sealed: Table<SealedSpan>,
    /// The segment that receives new entries. In a multi-group store it may have been sealed since.
    /// The group switches to the current segment on its next write. If the background worker visits it
    /// first, it gets a [detached](Segment::detached) one, and later rotations leave it alone.
    active: ActiveSegment,
    /// Rows of the live entries in the active segment.
    active_rows: ActiveRows,
    lowest_truncation: Option<Index>,
    /// Set if entries were truncated, or a gap was found, since the last row started. The next
    /// append then starts a row.
    row_due: bool,
    /// Offset of the last batch that appended entries, and its first index if that is still live.
    last_append: Option<(u32, Option<Index>)>,
    /// Offset of the last batch that had appended entries when a truncation occurred, and that may
    /// therefore contain truncated entries. The batch after it must start a new row.
    stale_batch: Option<u32>,
    refills: Table<Refill>,
    /// Always empty in a single-log store.
    rewritten: RewrittenRuns,
}

/// The fields of an [`EntryIndex`] that an append to its last term run can change.
#[derive(Clone, Copy, Debug)]
pub(super) struct IndexEnd {
    rows: RowsEnd,
    row_due: bool,
    last_append: Option<(u32, Option<Index>)>,
}

impl EntryIndex {
    /// Creates the index of an empty log whose only segment is `active`.
    pub(crate) fn new(active: Arc<Segment>) -> Self {
        Self {
            runs: Table::default(),
            last_run: None,
            sealed: Table::default(),
            active: ActiveSegment::new(active),
            active_rows: ActiveRows::default(),
            lowest_truncation: None,
            row_due: false,
            last_append: None,
            stale_batch: None,
            refills: Table::default(),
            rewritten: RewrittenRuns::default(),
        }
    }

    /// Returns the header of the segment that receives new entries.
    pub(crate) fn active_header(&self) -> &SegmentHeader {
        &self.active.header
    }

    /// Creates the index of a damaged log. `readable` lists the readable rows, each with its end
    /// index, and `runs` the known IDs. Nothing is ever written to `active`.
    pub(crate) fn from_salvaged(
        readable: Vec<(Arc<Segment>, IndexRow, Index)>,
        runs: Vec<TermRun>,
        refills: BTreeMap<Index, (Arc<Segment>, u32)>,
        active: Arc<Segment>,
    ) -> Self {
        let spans = readable.into_iter().filter_map(|(segment, row, live_end)| {
            let rows = LazyRows::in_memory(vec![row], live_end)?;
            Some(SealedSpan::new(segment, live_end, rows, Some(0)))
        });
        Self {
            sealed: spans.collect(),
            runs: runs.into_iter().collect(),
            refills: refills.into_iter().map(Refill::of).collect(),
            ..Self::new(active)
        }
    }

    /// Returns whether every entry in `first..next` has a location.
    pub(crate) fn covers(&self, first: Index, next: Index) -> bool {
        let mut at = first;
        while at < next && !self.in_active(at) {
            let rewritten = self.rewritten.at(at).map(|(_, run)| run.next);
            match rewritten.or_else(|| self.sealed_span(at).map(|span| span.live_end)) {
                Some(end) => at = end,
                None => return false,
            }
        }
        true
    }

    /// Returns the file range that contains `index`, which must be live. `next` is the log's end.
    ///
    /// # Errors
    /// `Io` or `Corrupt` if the rows of the segment cannot be loaded.
    pub(crate) fn find(&self, index: Index, next: Index) -> Result<Option<RowLocation<'_>>> {
        if let Some((segment, run)) = self.rewritten.at(index) {
            return Ok(Some(RowLocation {
                segment,
                row: IndexRow::truncated(run.first.index, run.offset),
                end: None,
                next: run.next,
                sealed: segment.id() != self.active.id(),
                is_rewritten: true,
                seq_max: u64::MAX,
            }));
        }
        let (segment, sealed, live_end, found) = if self.in_active(index) {
            (&*self.active, false, next, self.active_rows.find(index))
        } else {
            let Some(span) = self.sealed_span(index) else { return Ok(None) };
            let mut found = find(span.rows.rows()?, index);
            if let Some((row, after)) = &mut found
                && after.map_or(span.rows.info.next, |after| after.first) > span.live_end
            {
                // A newer segment truncated part of this row.
                row.bytes = BYTES_UNKNOWN;
            }
            (&span.segment, true, span.live_end, found)
        };
        Ok(found.map(|(row, after)| RowLocation {
            segment,
            row,
            end: after.map(|row| row.offset),
            next: after
                .map_or(live_end, |row| row.first.min(live_end))
                .min(self.rewritten.next_start_after(index)),
            sealed,
            is_rewritten: false,
            seq_max: u64::MAX,
        }))
    }

    /// Returns the segment of the live entry `index`, if that segment is sealed and the entry was
    /// not rewritten.
    #[inline(always)]
    pub(crate) fn sealed_at(&self, index: Index) -> Option<&Arc<Segment>> {
        // One segment can contain an index twice: rewritten, and appended after a truncation.
        if self.in_active(index) || self.rewritten.at(index).is_some() {
            return None;
        }
        self.sealed_span(index).map(|span| &span.segment)
    }

    fn in_active(&self, index: Index) -> bool {
        self.active_rows.first.is_some_and(|first| first <= index)
    }

    #[inline(always)]
    fn sealed_span(&self, index: Index) -> Option<&SealedSpan> {
        self.sealed.at_or_before(index).filter(|span| index < span.live_end)
    }

    /// Returns the first refilled index at or after `index`, or `Index::MAX` if there is none.
    pub(crate) fn next_refill(&self, index: Index) -> Index {
        self.refills.at_or_after(index).map_or(Index::MAX, |refill| refill.index)
    }

    /// Returns the segment and batch offset of a refilled entry.
    pub(crate) fn refill_location(&self, index: Index) -> Option<(&Arc<Segment>, u32)> {
        let refill = self.refills.at_or_before(index).filter(|refill| refill.index == index)?;
        Some((&refill.segment, refill.offset))
    }

    /// Returns the half-open range of indexes from `first` on that a sealed segment contains.
    pub(crate) fn span(&self, segment: SegmentId, first: Index) -> Option<(Index, Index)> {
        let span = self.sealed.in_segment(segment).next()?;
        Some((span.first.max(first), span.live_end))
    }

    /// Returns the ID of the live entry `index`, if it is known.
    pub(crate) fn id(&self, index: Index) -> Option<EntryId> {
        let run = self.runs.at_or_before(index).filter(|run| run.is_known())?;
        Some(EntryId { index, term: run.term, tag: run.tag })
    }

    /// Returns the current index of the active segment, for its `.idx` file.
    pub(crate) fn active_index(&self, next: Index) -> SegmentIndex {
        let rows = self.active_rows.to_vec();
        let mut runs = Vec::new();
        if let Some(row) = rows.first() {
            let from = self.runs.at_or_before(row.first).map_or(0, |run| run.first);
            let clip = |run: &TermRun| TermRun { first: run.first.max(row.first), ..*run };
            runs.extend(self.runs.iter_from(from).map(clip));
        }
        let refills = self.refills.in_segment(self.active.id());
        let refills = refills.map(|refill| (refill.index, refill.offset)).collect();
        let rewritten = self.rewritten.in_segment(self.active.id()).copied().collect();
        let lowest_truncation = self.lowest_truncation;
        SegmentIndex { rows, runs, next, lowest_truncation, refills, rewritten }
    }

    /// Whether `segment` is the active one.
    #[inline(always)]
    pub(crate) fn is_active(&self, segment: &Arc<Segment>) -> bool {
        Arc::ptr_eq(&self.active, segment)
    }

    /// Seals the active segment and makes `successor` active.
    pub(crate) fn rotate(&mut self, next: Index, successor: Arc<Segment>) {
        let segment = Arc::clone(&self.active);
        self.active = ActiveSegment::new(successor);
        debug_assert!(
            segment.id() <= self.active.id(),
            "segment {} cannot succeed segment {}",
            self.active.id(),
            segment.id()
        );
        let rows = std::mem::take(&mut self.active_rows).to_vec();
        if let Some(rows) = LazyRows::in_memory(rows, next) {
            self.sealed.insert(SealedSpan::new(segment, next, rows, self.lowest_truncation));
        }
        self.lowest_truncation = None;
        self.row_due = false;
        self.last_append = None;
        self.stale_batch = None;
    }

    /// Records that the batch at `offset` of the active segment appended `entries`.
    pub(crate) fn append(&mut self, entries: &AppendedRun, offset: u64) {
        let AppendedRun { first, bytes, lone, .. } = *entries;
        let offset = narrow_offset(offset);
        // A batch that truncated some of its own entries stays in its current row.
        let is_same_batch =
            self.last_append.is_some_and(|(at, first)| at == offset && first.is_some());
        if !is_same_batch {
            self.last_append = Some((offset, Some(first.index)));
        }
        let row_due = self.row_due && !is_same_batch;
        let row = IndexRow {
            first: first.index,
            offset,
            bytes: bytes.try_into().unwrap_or(BYTES_UNKNOWN),
            lone,
        };
        let started_row = self.active_rows.add(row, |last| {
            last.is_none_or(|row| {
                (row_due && row.offset < offset) || offset - row.offset >= ROW_BYTES
            })
        });
        if started_row {
            // If this batch dropped its own entries, the next batch must start a row too.
            self.row_due = self.stale_batch == Some(offset);
        }
        debug_assert!(
            self.active_rows.find(first.index).is_some_and(|(row, _)| self.is_clear(&row, offset)),
            "the batch at {offset} joined a row that contains the truncated batch at {:?}",
            self.stale_batch
        );
        if !self.continues_last_run(first) {
            let run = TermRun::of(first);
            if self.runs.last().is_none_or(|last| (last.term, last.tag) != (run.term, run.tag)) {
                self.runs.insert(run);
            }
            self.last_run = Some((run.term, run.tag));
        }
        debug_assert_eq!(self.runs.last().map(|last| (last.term, last.tag)), self.last_run);
    }

    /// Whether appending the entry `id` is known to leave the term runs unchanged.
    #[inline(always)]
    pub(super) fn continues_last_run(&self, id: EntryId) -> bool {
        self.last_run == Some((id.term, id.tag))
    }

    pub(super) fn end(&self) -> IndexEnd {
        let Self { active_rows, row_due, last_append, .. } = self;
        IndexEnd { rows: active_rows.end(), row_due: *row_due, last_append: *last_append }
    }

    /// Reverts the appends since `end` was taken. The index must not have changed otherwise.
    pub(super) fn restore_end(&mut self, end: IndexEnd) {
        self.active_rows.restore_end(end.rows);
        self.row_due = end.row_due;
        self.last_append = end.last_append;
    }

    /// Whether a scan from the start of `row` reaches the batch at `offset` without passing a batch
    /// that may contain truncated entries.
    fn is_clear(&self, row: &IndexRow, offset: u32) -> bool {
        self.stale_batch.is_none_or(|stale| !(row.offset..offset).contains(&stale))
    }

    /// Removes all entries from `from` on.
    pub(crate) fn truncate(&mut self, from: Index) {
        self.lowest_truncation =
            Some(self.lowest_truncation.map_or(from, |lowest| lowest.min(from)));
        self.row_due = true;
        if let Some((at, first)) = &mut self.last_append {
            self.stale_batch = Some(*at);
            *first = first.filter(|&first| first < from);
        }
        if self.active_rows.first.is_some() {
            self.active_rows.truncate(from);
        }
        self.sealed.remove(from..=Index::MAX);
        if let Some(span) = self.sealed.last().filter(|span| span.live_end > from) {
            self.sealed.insert(SealedSpan { live_end: from, ..span.clone() });
        }
        self.runs.remove(from..=Index::MAX);
        self.last_run = None;
        self.refills.remove(from..=Index::MAX);
        self.rewritten.truncate(from);
    }

    /// Whether a trim to `first` drops all entries of the oldest sealed segment.
    pub(crate) fn releases_segment(&self, first: Index) -> bool {
        self.sealed.first().is_some_and(|span| span.live_end <= first)
    }

    /// Whether a trim to `first` changes nothing that the active segment's index file will hold.
    pub(super) fn trims_only_spans(&self, first: Index) -> bool {
        let drops_run = self.runs.iter().nth(1).is_some_and(|second| second.first <= first);
        !drops_run && self.refills.is_empty() && self.rewritten.is_empty()
    }

    /// Removes all entries before `first`.
    pub(crate) fn trim(&mut self, first: Index) {
        if let Some(span) = self.sealed.at_or_before(first) {
            let kept = if span.live_end > first { span.key() } else { span.live_end };
            self.sealed.remove_range(0..kept);
        }
        if let Some(run) = self.runs.at_or_before(first) {
            self.runs.remove_range(0..run.first);
        }
        self.refills.remove_range(0..first);
        self.rewritten.trim(first);
        self.release_rewritten(first, first..Index::MAX);
    }

    /// Removes all entries, for a trim at or past the end. This is not recorded as a truncation.
    pub(crate) fn trim_all(&mut self, first: Index) {
        self.trim(first);
        self.runs = Table::default();
        self.last_run = None;
        self.active_rows = ActiveRows::default();
        if let Some((_, first)) = &mut self.last_append {
            *first = None;
        }
    }

    /// Records that the batch at `offset` of the active segment refilled the entry `index`.
    pub(crate) fn refill(&mut self, index: Index, offset: u64) {
        let offset = narrow_offset(offset);
        self.refills.insert(Refill { index, segment: Arc::clone(&self.active), offset });
    }

    /// Returns the file ranges of the entries `first..next`, in index order.
    ///
    /// # Errors
    /// As [`Self::find`].
    pub(crate) fn row_locations(&self, first: Index, next: Index) -> Result<Vec<RowLocation<'_>>> {
        let mut out = Vec::new();
        let mut at = first;
        while at < next {
            let Some(location) = self.find(at, next)? else { break };
            at = location.next;
            out.push(location);
        }
        Ok(out)
    }
}

/// Converts a segment offset to the 32 bits that the index stores.
fn narrow_offset(offset: u64) -> u32 {
    u32::try_from(offset).expect("a segment is at most 1 GiB plus one preallocation")
}

#[cfg(test)]
mod tests;
