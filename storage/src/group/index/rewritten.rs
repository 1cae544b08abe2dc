//! Tracks the new locations of live entries that were rewritten out of old segments.
//!
//! ```text
//!   log        1 ......................... 90
//!   rewritten  [ 1..=20 in 7 ][ 21..=40 in 7 ]   the original segments may be deleted
//! ```
//!
//! Index lookups check these runs first, because the newest location of an entry wins.

use std::{ops::Range, sync::Arc};

use super::{
    EntryIndex, Refill, SealedSpan, TermRun, narrow_offset,
    table::{Item, ReleasedNodes, Table},
};
use crate::{
    batch::change::AppendedRun,
    entry::{EntryId, Index},
    layout::SegmentId,
    segment::Segment,
};

/// The most rewritten runs that [`EntryIndex::first_live_range`] joins, which limits its time.
const JOINED_RUNS_MAX: usize = 64;

/// Consecutive entries with the same term and tag that one batch rewrote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RewrittenRun {
    pub(crate) first: EntryId,
    /// One past the last live index in this run.
    pub(crate) next: Index,
    /// Offset of the batch.
    pub(crate) offset: u32,
    /// Payload size of the run, including trimmed entries. It is an estimate after [`Self::part`].
    pub(crate) bytes: u32,
}

impl RewrittenRun {
    pub(crate) fn of(run: &AppendedRun, offset: u64) -> Self {
        let offset = narrow_offset(offset);
        let bytes = u32::try_from(run.bytes).unwrap_or(u32::MAX);
        Self { first: run.first, next: run.last().index + 1, offset, bytes }
    }

    /// Returns the non-empty `range` of this run, with a proportional share of its bytes.
    pub(super) fn part(&self, range: Range<Index>) -> Self {
        let bytes = u128::from(self.bytes) * u128::from(range.end - range.start);
        let bytes = bytes.div_ceil(u128::from(self.next - self.first.index));
        Self {
            first: EntryId { index: range.start, ..self.first },
            next: range.end,
            offset: self.offset,
            bytes: u32::try_from(bytes).unwrap_or(u32::MAX),
        }
    }
}

/// A run and the segment that it was rewritten to.
type StoredRun = (Arc<Segment>, RewrittenRun);

impl Item for StoredRun {
    fn key(&self) -> Index {
        self.1.first.index
    }

    fn segment(&self) -> Option<SegmentId> {
        Some(self.0.id())
    }
}

/// Non-overlapping rewritten runs, keyed by first index. A clone is an immutable snapshot.
#[derive(Clone, Debug, Default)]
pub(super) struct RewrittenRuns(Table<StoredRun>);

/// Lets the indexes on which [`EntryIndex::release_before`] is called still share their tables.
#[derive(Default)]
pub(crate) struct SegmentRelease {
    oldest: SegmentId,
    sealed: ReleasedNodes<SealedSpan>,
    refills: ReleasedNodes<Refill>,
    rewritten: ReleasedNodes<StoredRun>,
}

impl SegmentRelease {
    /// Starts to release the segments before `oldest`.
    pub(crate) fn before(oldest: SegmentId) -> Self {
        Self { oldest, ..Self::default() }
    }
}

impl RewrittenRuns {
    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the run that contains `index`.
    pub(super) fn at(&self, index: Index) -> Option<&StoredRun> {
        self.0.at_or_before(index).filter(|(_, run)| index < run.next)
    }

    /// Returns the start of the first run after `index`, or `Index::MAX` if there is none.
    pub(super) fn next_start_after(&self, index: Index) -> Index {
        self.0.at_or_after(index.saturating_add(1)).map_or(Index::MAX, Item::key)
    }

    /// Returns the first range within `at..end` that no run covers.
    pub(super) fn first_uncovered(&self, mut at: Index, end: Index) -> Option<(Index, Index)> {
        while at < end {
            let Some((_, run)) = self.at(at) else {
                return Some((at, end.min(self.next_start_after(at))));
            };
            at = run.next;
        }
        None
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &StoredRun> {
        self.0.iter()
    }

    /// Returns the ID of the first entry of each run, in order.
    pub(super) fn first_ids(&self) -> impl Iterator<Item = EntryId> {
        self.0.iter().map(|(_, run)| run.first)
    }

    /// Returns the runs stored in `segment`.
    pub(super) fn in_segment(&self, segment: SegmentId) -> impl Iterator<Item = &RewrittenRun> {
        self.0.in_segment(segment).map(|(_, run)| run)
    }

    /// Records a run in `segment`, replacing the overlapping parts of existing runs.
    pub(super) fn insert(&mut self, segment: &Arc<Segment>, run: RewrittenRun) {
        let rest = self.at(run.next).filter(|(_, old)| old.first.index < run.next);
        if let Some((segment, old)) = rest {
            self.0.insert((Arc::clone(segment), old.part(run.next..old.next)));
        }
        self.0.remove_range(run.first.index..run.next);
        self.cut_at(run.first.index);
        self.0.insert((Arc::clone(segment), run));
    }

    /// Removes all entries from `from` on.
    pub(super) fn truncate(&mut self, from: Index) {
        self.0.remove(from..=Index::MAX);
        self.cut_at(from);
    }

    /// Ends the run that contains `next` before that index. No run may start there.
    fn cut_at(&mut self, next: Index) {
        if let Some((segment, run)) = self.at(next) {
            debug_assert!(run.first.index < next, "{run:?} would become empty");
            self.0.insert((Arc::clone(segment), run.part(run.first.index..next)));
        }
    }

    /// Removes the runs that lie entirely before `first`.
    pub(super) fn trim(&mut self, first: Index) {
        let kept = self.at(first).map_or(first, Item::key);
        self.0.remove_range(0..kept);
    }
}

impl EntryIndex {
    /// Returns the rewritten runs without payload bytes, which include all abandoned entries.
    pub(crate) fn empty_rewritten_runs(
        &self,
    ) -> impl Iterator<Item = &(Arc<Segment>, RewrittenRun)> {
        self.rewritten.0.iter().filter(|(_, run)| run.bytes == 0)
    }

    /// Returns the payload size of the rewritten run that contains `index`, if there is one.
    pub(crate) fn rewritten_bytes(&self, index: Index) -> Option<u64> {
        self.rewritten.at(index).map(|(_, run)| run.bytes.into())
    }

    /// Returns ranges that cover the live entries in a sealed segment, whether they were appended,
    /// rewritten or refilled there. The log starts at `first`.
    pub(crate) fn ranges_in(&self, segment: SegmentId, first: Index) -> Vec<Range<Index>> {
        let (start, end) = self.span(segment, first).unwrap_or_default();
        let from = |at| self.rewritten.first_uncovered(at, end).map(|(start, end)| start..end);
        let appended = std::iter::successors(from(start), |range| from(range.end));
        let rewritten = self.rewritten.in_segment(segment);
        let rewritten = rewritten.map(|run| run.first.index.max(first)..run.next);
        let refilled = self.refills.in_segment(segment).map(|it| it.index..it.index + 1);
        appended.chain(rewritten).chain(refilled).collect()
    }

    /// Returns the oldest sealed segment that contains a live entry.
    pub(crate) fn oldest(&self) -> Option<SegmentId> {
        let newest = self.active.sealed().is_none().then(|| self.active.id());
        let active = self.active_rows.first.map(|_| self.active.id());
        let all = [self.sealed.oldest(), self.rewritten.0.oldest(), active].into_iter().flatten();
        all.filter(|&id| Some(id) != newest).min()
    }

    /// Returns the smallest half-open range that covers all sealed spans and rewritten runs.
    pub(crate) fn sealed_bounds(&self) -> Option<(Index, Index)> {
        let sealed = self.sealed.iter().map(|span| (span.first, span.live_end));
        let rewritten = self.rewritten.0.iter().map(|(_, run)| (run.first.index, run.next));
        sealed.chain(rewritten).reduce(|a, b| (a.0.min(b.0), a.1.max(b.1)))
    }

    /// Makes the next append start a new row. Called when a gap follows the last batch.
    pub(crate) const fn end_row(&mut self) {
        self.row_due = true;
    }

    /// Returns a half-open range of live entries in a sealed segment: its first adjacent rewritten
    /// runs, or else its first appended entries that have not been rewritten. The log starts at
    /// `first`.
    pub(crate) fn first_live_range(
        &self,
        segment: SegmentId,
        first: Index,
    ) -> Option<(Index, Index)> {
        let mut runs = self.rewritten.in_segment(segment);
        if let Some(run) = runs.find(|run| run.next > first) {
            let mut next = run.next;
            for later in runs.take(JOINED_RUNS_MAX - 1) {
                if later.first.index != next {
                    break;
                }
                next = later.next;
            }
            return Some((run.first.index.max(first), next));
        }
        let span = self.sealed.in_segment(segment).next()?;
        self.rewritten.first_uncovered(span.rewritten_end.max(first), span.live_end)
    }

    /// Returns the end of the leading entries of `range` that are stored in a sealed segment.
    pub(crate) fn end_in(&self, segment: SegmentId, range: Range<Index>) -> Index {
        let mut at = range.start;
        while at < range.end {
            at = match (self.rewritten.at(at), self.sealed_span(at)) {
                (Some((home, run)), _) if home.id() == segment => run.next,
                (None, Some(span)) if span.segment.id() == segment => {
                    span.live_end.min(self.rewritten.next_start_after(at))
                }
                _ => break,
            };
        }
        at.min(range.end)
    }

    /// Records that the batch at `offset` of the active segment rewrote `run`. The log holds the
    /// entries `live`.
    pub(crate) fn record_rewrite(&mut self, live: Range<Index>, run: &AppendedRun, offset: u64) {
        let rewritten = RewrittenRun::of(run, offset);
        let first = live.start;
        self.rewritten.insert(&self.active, rewritten);
        // The insert can leave part of an older run that lies entirely before `first`. Remove that
        // part, because it would prevent the deletion of its segment.
        self.rewritten.trim(first);
        self.record_ids(&rewritten, live.end);
        let range = run.first.index..rewritten.next;
        self.refills.remove_range(range.clone());
        self.release_rewritten(first, range);
    }

    /// Makes the term runs agree with a rewritten run, in a log that ends before `end`. They can
    /// differ during recovery, because the segment that recorded these IDs, or that truncated older
    /// ones, may be deleted or lost.
    fn record_ids(&mut self, rewritten: &RewrittenRun, end: Index) {
        let RewrittenRun { first, next, .. } = *rewritten;
        let has_one_run =
            self.runs.at_or_after(first.index + 1).is_none_or(|run| run.first >= next);
        if has_one_run && self.id(first.index) == Some(first) {
            return;
        }
        // The entries from `next` on keep their IDs.
        let following = if next < end { self.runs.at_or_before(next).copied() } else { None };
        self.runs.remove(first.index..=next);
        self.last_run = None;
        self.runs.insert(TermRun::of(first));
        if let Some(run) = following {
            self.runs.insert(TermRun { first: next, ..run });
        }
    }

    /// Drops all references to the segments of `release`, which contain no live entries.
    pub(crate) fn release_before(&mut self, release: &mut SegmentRelease) {
        self.sealed.release_before(release.oldest, &mut release.sealed);
        self.refills.release_before(release.oldest, &mut release.refills);
        self.rewritten.0.release_before(release.oldest, &mut release.rewritten);
    }

    /// Drops the spans that overlap `range` and whose entries from `first` on have all been
    /// rewritten.
    pub(super) fn release_rewritten(&mut self, first: Index, range: Range<Index>) {
        if self.rewritten.is_empty() {
            return;
        }
        let mut from = self.sealed.at_or_before(range.start).map_or(range.start, Item::key);
        while let Some(span) = self.sealed.at_or_after(from).filter(|span| span.key() < range.end) {
            let key = span.key();
            let start = span.rewritten_end.max(first);
            match self.rewritten.first_uncovered(start, span.live_end) {
                None => self.sealed.remove(key..=key),
                Some((rewritten_end, _)) if rewritten_end > start => {
                    self.sealed.insert(SealedSpan { rewritten_end, ..span.clone() });
                }
                Some(_) => {}
            }
            from = key + 1;
        }
    }
}
