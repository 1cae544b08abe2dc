//! Which batch holds entry i: rows per segment, term runs for the whole log.
//!
//! ```text
//!   window   1 ........................ 90 | 91 ............ 130
//!   spans    [ segment 3: 1..=40 ][ segment 4: 41..=90 ][ active: 91..=130 ]
//!   rows     first index → offset, at least 4 KiB of log apart; a batch that truncates begins one
//! ```
//!
//! Above: `log` (writes) and `read` (looks up). Below: memory; `file` is the `.idx` codec, and
//! `stored` has the rows of segments sealed before an open, loaded when somebody looks there. A
//! [`EntryIndex`] is cheap to clone, and a clone never changes: that is how a reader keeps one version of
//! the log while the writer goes on.
//!
//! INVARIANT: within one row's stretch of the file no truncation begins, so the first batch there
//! that holds index i is the one that counts. Truncation replaces what it cuts, it never edits it.

pub(crate) mod build;
pub(crate) mod file;
pub(crate) mod groups;
pub(crate) mod lazy_rows;
pub(crate) mod load;
pub(crate) mod rewritten;

use std::{
    collections::BTreeMap,
    sync::{Arc, PoisonError, RwLock},
};

use crate::{
    batch::change::AppendedRun,
    entry::{EntryId, Index, Term},
    error::Result,
    group::index::{
        lazy_rows::LazyRows,
        rewritten::{RewrittenRun, RewrittenRuns},
    },
    layout::SegmentId,
    segment::Segment,
};

/// Rows are at least this many bytes of log apart.
const ROW_BYTES: u32 = 4096;
/// `Row::bytes` of a row of which a truncation cut a part.
const CUT: u32 = u32::MAX;

/// Where a stretch of entries begins in its segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct IndexRow {
    /// First index of the stretch.
    pub(crate) first: Index,
    /// Offset of the batch that holds it.
    pub(crate) offset: u32,
    /// Payload bytes of the stretch; [`CUT`] where that is no longer known.
    pub(crate) bytes: u32,
}

impl IndexRow {
    /// A row of which only the beginning is known.
    pub(crate) const fn truncated(first: Index, offset: u32) -> Self {
        Self { first, offset, bytes: CUT }
    }

    /// Payload bytes, if no truncation cut the row.
    pub(crate) fn payload_bytes(&self) -> Option<u64> {
        (self.bytes != CUT).then_some(u64::from(self.bytes))
    }
}

/// From `first` on, up to the next run, all entries have this term and tag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TermRun {
    pub(crate) first: Index,
    pub(crate) term: Term,
    pub(crate) tag: u64,
}

impl TermRun {
    /// Of the entries from `first` on nothing is known.
    pub(crate) const fn unknown(first: Index) -> Self {
        Self { first, term: Term::MAX, tag: u64::MAX }
    }

    /// No writer gets so far.
    const fn is_known(&self) -> bool {
        self.term != Term::MAX || self.tag != u64::MAX
    }
}

/// Where to look for an index: a stretch of one segment's file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RowLocation<'a> {
    pub(crate) segment: &'a Arc<Segment>,
    pub(crate) row: IndexRow,
    /// Where the next row begins, if there is one.
    pub(crate) end: Option<u32>,
    /// One past the last index that counts here.
    pub(crate) next: Index,
    /// Nothing of this segment changes any more.
    pub(crate) sealed: bool,
    /// The entries were carried here, and stand in the batch with which the row begins.
    pub(crate) is_rewritten: bool,
}

impl RowLocation<'_> {
    /// Where a reader of a version with the sequence `seq` finds it in memory: between which offsets, and up
    /// to which sequence.
    pub(crate) fn in_memory(&self, seq: u64) -> ((u64, u64), u64) {
        let from = u64::from(self.row.offset);
        if self.is_rewritten {
            // What carries does not count as written by the group.
            return ((from, from + 1), u64::MAX);
        }
        ((from, self.end.map_or(u64::MAX, u64::from)), seq)
    }
}

/// The rows of the active segment: all versions share them, and each sees those that it had.
#[derive(Clone, Debug, Default)]
struct ActiveRows {
    /// First index of the first row.
    lo: Option<Index>,
    rows: Arc<RwLock<Vec<IndexRow>>>,
    len: usize,
}

impl ActiveRows {
    fn with<T>(&self, f: impl FnOnce(&[IndexRow]) -> T) -> T {
        let rows = self.rows.read().unwrap_or_else(PoisonError::into_inner);
        f(rows.get(..self.len).unwrap_or(&rows))
    }

    /// Puts `row` behind the last one if `begins` says so of that, else adds its bytes to it. True
    /// where it was put.
    fn add(&mut self, row: IndexRow, begins: impl FnOnce(Option<&IndexRow>) -> bool) -> bool {
        let mut rows = self.rows.write().unwrap_or_else(PoisonError::into_inner);
        let begins = begins(rows.get(..self.len).unwrap_or(&rows).last());
        self.lo.get_or_insert(row.first);
        if begins {
            rows.push(row);
            self.len = rows.len();
        } else if let Some(last) = rows.last_mut().filter(|last| last.bytes != CUT) {
            last.bytes = last.bytes.saturating_add(row.bytes);
        }
        begins
    }

    /// A copy without everything from `from` on: older versions keep what they have.
    fn truncated(&self, from: Index) -> Self {
        let mut rows = self.with(<[IndexRow]>::to_vec);
        rows.truncate(rows.partition_point(|row| row.first < from));
        if let Some(last) = rows.last_mut() {
            last.bytes = CUT;
        }
        let lo = self.lo.filter(|&lo| lo < from);
        Self { lo, len: rows.len(), rows: Arc::new(RwLock::new(rows)) }
    }
}

/// The row of `index` and the one after it.
fn find(rows: &[IndexRow], index: Index) -> Option<(IndexRow, Option<IndexRow>)> {
    let at = row_of(rows, index)?;
    Some((rows[at], rows.get(at + 1).copied()))
}

/// The last row that begins at or before `index`.
///
/// Entries of one log are mostly of one size, so the row is near where the index stands between
/// first and last: looked for from there in growing steps, it is found in two or three cache misses
/// and not in a dozen.
fn row_of(rows: &[IndexRow], index: Index) -> Option<usize> {
    let (first, last) = (rows.first()?.first, rows.last()?.first);
    let before = |at: usize| rows[at].first <= index;
    let part = u128::from(index.min(last).checked_sub(first)?) * (rows.len() as u128 - 1);
    let guess = part.checked_div(u128::from(last - first)).unwrap_or(0);
    let guess = usize::try_from(guess).expect("at most the last row");
    // `lo` is a row at or before the index, `hi` one behind it, or the end.
    let (mut lo, mut hi, mut step) = (guess, guess, 1);
    while !before(lo) {
        (hi, lo, step) = (lo, lo.saturating_sub(step), step * 2);
    }
    if hi == lo {
        hi = lo + 1;
        while hi < rows.len() && before(hi) {
            (lo, hi, step) = (hi, (hi + step).min(rows.len()), step * 2);
        }
    }
    Some(lo + rows[lo..hi].partition_point(|row| row.first <= index) - 1)
}

/// The part of the window that a sealed segment holds.
#[derive(Clone, Debug)]
struct SealedSpan {
    segment: Arc<Segment>,
    /// One past the last index that counts here.
    hi: Index,
    /// Also of what a newer segment truncated.
    rows: Arc<LazyRows>,
}

/// What a segment contributes: the content of its `.idx` file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SegmentIndex {
    /// Rows of the entries that stand in this segment and were valid at its end.
    pub(crate) rows: Vec<IndexRow>,
    /// Term runs of those entries; the first begins with the first row.
    pub(crate) runs: Vec<TermRun>,
    /// One past the last of those entries.
    pub(crate) next: Index,
    /// Lowest index from which a truncation in this segment dropped entries; a Reset is 0.
    pub(crate) lowest_truncation: Option<Index>,
    /// Refilled entries and the offsets of the batches that hold them.
    pub(crate) refills: Vec<(Index, u32)>,
    /// Entries of older segments that were carried here.
    pub(crate) rewritten: Vec<RewrittenRun>,
}

/// Where everything in the window lies. Cloning takes a version that never changes.
#[derive(Clone, Debug)]
pub(crate) struct EntryIndex {
    pub(crate) runs: Arc<Vec<TermRun>>,
    sealed: Arc<Vec<SealedSpan>>,
    /// Where the next entries stand. Where there are many groups it may have a successor by now: the group
    /// finds that when it writes, or when the keeper comes to it.
    active: Arc<Segment>,
    /// Of the entries that count in the active segment.
    active_rows: ActiveRows,
    active_cut: Option<Index>,
    /// Something was dropped since the last row began: the next batch with entries begins one.
    row_due: bool,
    /// Offset of the last batch with entries, and the first index it brought while that counts.
    own: Option<(u32, Option<Index>)>,
    /// Offset of a batch that holds entries which it or a later one dropped: the row it stands in
    /// must end with it.
    stale: Option<u32>,
    refills: Arc<BTreeMap<Index, (Arc<Segment>, u32)>>,
    /// Only where there are many groups.
    rewritten: RewrittenRuns,
}

impl EntryIndex {
    /// The map of a log whose only segment is `active`, without entries.
    pub(crate) fn new(active: Arc<Segment>) -> Self {
        Self {
            runs: Arc::default(),
            sealed: Arc::default(),
            active,
            active_rows: ActiveRows::default(),
            active_cut: None,
            row_due: false,
            own: None,
            stale: None,
            refills: Arc::default(),
            rewritten: RewrittenRuns::default(),
        }
    }

    /// The map of a damaged log: `held` can be read, each row up to an index; `runs` say which ids are known.
    /// Nothing is written to the segment `active`.
    pub(crate) fn from_salvaged(
        held: Vec<(Arc<Segment>, IndexRow, Index)>,
        runs: Vec<TermRun>,
        refills: BTreeMap<Index, (Arc<Segment>, u32)>,
        active: Arc<Segment>,
    ) -> Self {
        let spans = held.into_iter().filter_map(|(segment, row, hi)| {
            Some(SealedSpan { segment, hi, rows: LazyRows::in_memory(vec![row], hi)? })
        });
        let mut map = Self::new(active);
        map.sealed = Arc::new(spans.collect());
        (map.runs, map.refills) = (Arc::new(runs), Arc::new(refills));
        map
    }

    /// Whether the window `first..next` has no hole.
    pub(crate) fn covers(&self, first: Index, next: Index) -> bool {
        let mut at = first;
        while at < next && !self.in_active(at) {
            let carried = self.rewritten.at(at).map(|(_, moved)| moved.next);
            match carried.or_else(|| self.sealed_span(at).map(|span| span.hi)) {
                Some(behind) => at = behind,
                None => return false,
            }
        }
        true
    }

    /// The stretch that holds `index`, which lies in the window `..next`.
    ///
    /// # Errors
    /// `Io`, `Corrupt` where the rows of its segment are to be loaded.
    pub(crate) fn find(&self, index: Index, next: Index) -> Result<Option<RowLocation<'_>>> {
        if let Some((segment, moved)) = self.rewritten.at(index) {
            let row = IndexRow::truncated(moved.first.index, moved.offset);
            let sealed = segment.id() != self.active.id();
            return Ok(Some(RowLocation {
                segment,
                row,
                end: None,
                next: moved.next,
                sealed,
                is_rewritten: true,
            }));
        }
        let (segment, sealed, hi, found) = if self.in_active(index) {
            (&self.active, false, next, self.active_rows.with(|rows| find(rows, index)))
        } else {
            let Some(span) = self.sealed_span(index) else { return Ok(None) };
            let mut found = find(span.rows.rows()?, index);
            if let Some((row, after)) = &mut found
                && after.map_or(span.rows.info.next, |after| after.first) > span.hi
            {
                // A truncation in a newer segment cut it.
                row.bytes = CUT;
            }
            (&span.segment, true, span.hi, found)
        };
        Ok(found.map(|(row, after)| RowLocation {
            segment,
            row,
            end: after.map(|row| row.offset),
            next: after
                .map_or(hi, |row| row.first.min(hi))
                .min(self.rewritten.next_start_after(index)),
            sealed,
            is_rewritten: false,
        }))
    }

    /// The sealed segment that holds `index`, which lies in the window, if it is one.
    pub(crate) fn sealed_at(&self, index: Index) -> Option<&Arc<Segment>> {
        // A segment may hold an index as carried and, behind a truncation, as appended: two places.
        if self.in_active(index) || self.rewritten.at(index).is_some() {
            return None;
        }
        self.sealed_span(index).map(|span| &span.segment)
    }

    fn in_active(&self, index: Index) -> bool {
        self.active_rows.lo.is_some_and(|lo| lo <= index)
    }

    fn sealed_span(&self, index: Index) -> Option<&SealedSpan> {
        let at =
            self.sealed.partition_point(|span| span.rows.info.first <= index).checked_sub(1)?;
        self.sealed.get(at).filter(|span| index < span.hi)
    }

    /// The first index from `index` on whose bytes were refilled; `Index::MAX` where there is none.
    pub(crate) fn next_refill(&self, index: Index) -> Index {
        self.refills.range(index..).next().map_or(Index::MAX, |(&index, _)| index)
    }

    /// Where the bytes of a refilled entry lie.
    pub(crate) fn refill_location(&self, index: Index) -> Option<(&Arc<Segment>, u32)> {
        self.refills.get(&index).map(|(segment, offset)| (segment, *offset))
    }

    /// The entries of the window `first..` that a sealed segment holds: the first, and one past the last.
    pub(crate) fn span(&self, segment: SegmentId, first: Index) -> Option<(Index, Index)> {
        let span = self.sealed.iter().find(|span| span.segment.id() == segment)?;
        Some((span.rows.info.first.max(first), span.hi))
    }

    /// Term and tag of `index`, which lies in the window.
    pub(crate) fn id(&self, index: Index) -> Option<EntryId> {
        let at = self.runs.partition_point(|run| run.first <= index).checked_sub(1)?;
        let run = self.runs.get(at).filter(|run| run.is_known())?;
        Some(EntryId { index, term: run.term, tag: run.tag })
    }

    /// The active segment and its summary so far, for its `.idx` file.
    pub(crate) fn active_index(&self, next: Index) -> SegmentIndex {
        let rows = self.active_rows.with(<[IndexRow]>::to_vec);
        let lo = rows.first().map_or(next, |row| row.first);
        let at = self.runs.partition_point(|run| run.first <= lo).saturating_sub(1);
        let mut runs = if rows.is_empty() { Vec::new() } else { self.runs[at..].to_vec() };
        if let Some(run) = runs.first_mut() {
            run.first = run.first.max(lo);
        }
        let here = self.refills.iter().filter(|(_, place)| place.0.id() == self.active.id());
        let refills = here.map(|(&index, &(_, offset))| (index, offset)).collect();
        let carried = self.rewritten.in_segment(self.active.id()).copied().collect();
        SegmentIndex {
            rows,
            runs,
            next,
            lowest_truncation: self.active_cut,
            refills,
            rewritten: carried,
        }
    }

    /// Whether `segment` is the active one.
    #[inline(always)]
    pub(crate) fn is_active(&self, segment: &Arc<Segment>) -> bool {
        Arc::ptr_eq(&self.active, segment)
    }

    /// Seals the active segment and goes on in `successor`.
    pub(crate) fn rotate(&mut self, next: Index, successor: Arc<Segment>) {
        let segment = std::mem::replace(&mut self.active, successor);
        let rows = std::mem::take(&mut self.active_rows).with(<[IndexRow]>::to_vec);
        if let Some(rows) = LazyRows::in_memory(rows, next) {
            Arc::make_mut(&mut self.sealed).push(SealedSpan { segment, hi: next, rows });
        }
        self.active_cut = None;
        self.row_due = false;
        (self.own, self.stale) = (None, None);
    }

    /// Entries were appended in the batch at `offset` of the active segment.
    pub(crate) fn append(&mut self, entries: &AppendedRun, offset: u64) {
        let AppendedRun { first, bytes, .. } = *entries;
        let offset = u32::try_from(offset).expect("a segment is at most 1 GiB and a window long");
        // A batch that dropped a part of what it brought itself stays in the row it stands in.
        let goes_on = self.own.is_some_and(|(at, first)| at == offset && first.is_some());
        if !goes_on {
            self.own = Some((offset, Some(first.index)));
        }
        let row_due = self.row_due && !goes_on;
        let row = IndexRow { first: first.index, offset, bytes: capped(bytes) };
        let begun = self.active_rows.add(row, |last| {
            last.is_none_or(|row| {
                (row_due && row.offset < offset) || offset - row.offset >= ROW_BYTES
            })
        });
        if begun {
            // A batch that dropped entries it brought itself leaves the row due: the next begins one.
            self.row_due = self.stale == Some(offset);
        }
        let run = TermRun { first: first.index, term: first.term, tag: first.tag };
        if self.runs.last().is_none_or(|last| (last.term, last.tag) != (run.term, run.tag)) {
            Arc::make_mut(&mut self.runs).push(run);
        }
    }

    /// Everything from `from` on is gone.
    pub(crate) fn truncate(&mut self, from: Index) {
        self.active_cut = Some(self.active_cut.map_or(from, |cut| cut.min(from)));
        self.row_due = true;
        if let Some((at, first)) = &mut self.own {
            self.stale = Some(*at);
            *first = first.filter(|&first| first < from);
        }
        if self.active_rows.lo.is_some() {
            self.active_rows = self.active_rows.truncated(from);
        }
        if self.sealed.last().is_some_and(|span| span.hi > from) {
            let sealed = Arc::make_mut(&mut self.sealed);
            sealed.truncate(sealed.partition_point(|span| span.rows.info.first < from));
            if let Some(span) = sealed.last_mut().filter(|span| span.hi > from) {
                span.hi = from;
            }
        }
        if self.runs.last().is_some_and(|run| run.first >= from) {
            let runs = Arc::make_mut(&mut self.runs);
            runs.truncate(runs.partition_point(|run| run.first < from));
        }
        if self.refills.last_key_value().is_some_and(|(&index, _)| index >= from) {
            drop(Arc::make_mut(&mut self.refills).split_off(&from));
        }
        self.rewritten.truncate(from);
    }

    /// Whether a trim to `first` drops all entries of the oldest sealed segment.
    pub(crate) fn releases_segment(&self, first: Index) -> bool {
        self.sealed.first().is_some_and(|span| span.hi <= first)
    }

    /// Everything before `first` is gone.
    pub(crate) fn trim(&mut self, first: Index) {
        if self.releases_segment(first) {
            Arc::make_mut(&mut self.sealed).retain(|span| span.hi > first);
        }
        let gone = self.runs.partition_point(|run| run.first <= first).saturating_sub(1);
        if gone > 0 {
            Arc::make_mut(&mut self.runs).drain(..gone);
        }
        if self.refills.first_key_value().is_some_and(|(&index, _)| index < first) {
            let refills = Arc::make_mut(&mut self.refills);
            *refills = refills.split_off(&first);
        }
        self.rewritten.trim(first);
        self.release_rewritten(first);
    }

    /// Everything in the window is gone, since it now begins beyond the end; no truncation.
    pub(crate) fn trim_all(&mut self, first: Index) {
        self.trim(first);
        self.runs = Arc::default();
        self.active_rows = ActiveRows::default();
        if let Some((_, first)) = &mut self.own {
            *first = None;
        }
    }

    /// The bytes of entry `index` now also lie in the batch at `offset` of the active segment.
    pub(crate) fn refill(&mut self, index: Index, offset: u64) {
        let offset = u32::try_from(offset).expect("a segment is at most 1 GiB and a window long");
        let place = (Arc::clone(&self.active), offset);
        Arc::make_mut(&mut self.refills).insert(index, place);
    }

    /// The rows of the window `first..next`, oldest first, each with the stretch it begins.
    ///
    /// # Errors
    /// As [`Self::find`].
    pub(crate) fn row_locations(&self, first: Index, next: Index) -> Result<Vec<RowLocation<'_>>> {
        let mut out = Vec::new();
        let mut at = first;
        while at < next {
            let Some(stretch) = self.find(at, next)? else { break };
            at = stretch.next;
            out.push(stretch);
        }
        Ok(out)
    }
}

fn capped(bytes: u64) -> u32 {
    u32::try_from(bytes).unwrap_or(CUT)
}

#[cfg(test)]
mod tests;
