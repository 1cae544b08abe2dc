//! Entries that were carried out of old segments: in which batch their bytes stand now.
//!
//! ```text
//!   window   1 ......................... 90
//!   carried  [ 1..=20 in 7 ][ 21..=40 in 7 ]     the segments that held them may be gone
//! ```
//!
//! Above: `index`, which asks here first: the newest place counts. Below: memory.

use std::{collections::BTreeMap, sync::Arc};

use super::{EntryIndex, IndexRow, SealedSpan, TermRun, groups::RowsInfo};
use crate::{
    batch::{RUN_OVERHEAD_MAX, change::AppendedRun},
    entry::{EntryId, Index},
    layout::SegmentId,
    segment::Segment,
};

/// Entries of one term and tag that a batch carried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RewrittenRun {
    pub(crate) first: EntryId,
    /// One past the last that counts here.
    pub(crate) next: Index,
    /// Offset of the batch.
    pub(crate) offset: u32,
    /// Payload bytes of those that were carried together, also where fewer count by now.
    pub(crate) bytes: u32,
}

impl RewrittenRun {
    pub(crate) fn of(run: &AppendedRun, offset: u64) -> Self {
        let offset = u32::try_from(offset).expect("a segment is at most 1 GiB and a window long");
        let bytes = u32::try_from(run.bytes).unwrap_or(u32::MAX);
        Self { first: run.first, next: run.last().index + 1, offset, bytes }
    }
}

/// All that were carried, by their first index. None overlap. Cloning takes a version that never changes.
#[derive(Clone, Debug, Default)]
pub(super) struct RewrittenRuns(Arc<BTreeMap<Index, (Arc<Segment>, RewrittenRun)>>);

impl RewrittenRuns {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Those with `index`.
    pub(super) fn at(&self, index: Index) -> Option<&(Arc<Segment>, RewrittenRun)> {
        let (_, found) = self.0.range(..=index).next_back()?;
        (index < found.1.next).then_some(found)
    }

    /// The first index behind `index` where others begin; `Index::MAX` where there are none.
    pub(super) fn next_start_after(&self, index: Index) -> Index {
        let behind = index.saturating_add(1)..;
        self.0.range(behind).next().map_or(Index::MAX, |(&first, _)| first)
    }

    /// Those that stand in a segment.
    pub(super) fn in_segment(&self, segment: SegmentId) -> impl Iterator<Item = &RewrittenRun> {
        self.0.values().filter(move |(at, _)| at.id() == segment).map(|(_, moved)| moved)
    }

    /// The oldest segment that has any.
    pub(super) fn oldest(&self) -> Option<SegmentId> {
        self.0.values().map(|(segment, _)| segment.id()).min()
    }

    /// These stand in `segment` from now on, wherever they stood before.
    pub(super) fn insert(&mut self, segment: &Arc<Segment>, moved: RewrittenRun) {
        let (first, next) = (moved.first.index, moved.next);
        let all = Arc::make_mut(&mut self.0);
        let begins = all.range(..first).next_back().map_or(first, |(&begins, _)| begins);
        let old: Vec<Index> = all.range(begins..next).map(|(&first, _)| first).collect();
        let old: Vec<_> = old.iter().filter_map(|first| all.remove(first)).collect();
        for (segment, old) in old {
            let mut keep = |from: Index, to: Index| {
                if from < to {
                    let first = EntryId { index: from, ..old.first };
                    all.insert(
                        from,
                        (Arc::clone(&segment), RewrittenRun { first, next: to, ..old }),
                    );
                }
            };
            keep(old.first.index, old.next.min(first));
            keep(old.first.index.max(next), old.next);
        }
        all.insert(first, (Arc::clone(segment), moved));
    }

    fn release_before(&mut self, oldest: SegmentId) {
        Arc::make_mut(&mut self.0).retain(|_, (segment, _)| segment.id() >= oldest);
    }

    /// Everything from `from` on is gone.
    pub(super) fn truncate(&mut self, from: Index) {
        if self.0.last_key_value().is_none_or(|(_, (_, last))| last.next <= from) {
            return;
        }
        let all = Arc::make_mut(&mut self.0);
        all.split_off(&from);
        if let Some(mut last) = all.last_entry() {
            let moved = &mut last.get_mut().1;
            moved.next = moved.next.min(from);
        }
    }

    /// Everything before `first` is gone.
    pub(super) fn trim(&mut self, first: Index) {
        if self.0.first_key_value().is_some_and(|(_, (_, oldest))| oldest.next <= first) {
            Arc::make_mut(&mut self.0).retain(|_, (_, moved)| moved.next > first);
        }
    }
}

impl SealedSpan {
    /// Payload bytes of so many of its entries, about.
    fn bytes_of(&self, count: u64) -> u64 {
        let RowsInfo { first, next, bytes, .. } = self.rows.info;
        let part = u128::from(count) * u128::from(bytes) / u128::from(next - first).max(1);
        u64::try_from(part).unwrap_or(u64::MAX)
    }
}

impl EntryIndex {
    /// Whether an entry that cannot be read was carried without its bytes, so that none stand in its file.
    pub(crate) fn is_payload_lost(&self, index: Index) -> bool {
        self.rewritten.at(index).is_some_and(|(_, moved)| moved.bytes == 0)
    }

    /// The oldest sealed segment with an entry that counts.
    pub(crate) fn oldest(&self) -> Option<SegmentId> {
        let newest = self.active.sealed().is_none().then(|| self.active.id());
        let own = self.active_rows.lo.map(|_| self.active.id());
        let sealed = self.sealed.first().map(|span| span.segment.id());
        let all = [sealed, self.rewritten.oldest(), own].into_iter().flatten();
        all.filter(|&id| Some(id) != newest).min()
    }

    /// The lowest index in a sealed segment or carried from one, and one past the highest.
    pub(crate) fn sealed_bounds(&self) -> Option<(Index, Index)> {
        let sealed = self.sealed.iter().map(|span| (span.rows.info.first, span.hi));
        let carried = self.rewritten.0.values().map(|(_, moved)| (moved.first.index, moved.next));
        sealed.chain(carried).reduce(|a, b| (a.0.min(b.0), a.1.max(b.1)))
    }

    /// Something is missing behind the last batch: the next one with entries begins a row.
    pub(crate) const fn end_row(&mut self) {
        self.row_due = true;
    }

    /// The first entries of the window `first..` that count in a sealed segment: one index, and one past the
    /// last.
    pub(crate) fn first_live_range(
        &self,
        segment: SegmentId,
        first: Index,
    ) -> Option<(Index, Index)> {
        let carried = self.rewritten.in_segment(segment).find(|moved| moved.next > first);
        if let Some(moved) = carried {
            return Some((moved.first.index.max(first), moved.next));
        }
        let (mut at, hi) = self.span(segment, first)?;
        while let Some((_, moved)) = self.rewritten.at(at) {
            at = moved.next;
        }
        (at < hi).then(|| (at, hi.min(self.rewritten.next_start_after(at))))
    }

    /// Reports, without reading the disk, about how many bytes it takes to rewrite the entries
    /// `first..next` of each segment. A segment may be reported several times.
    pub(crate) fn live_bytes(
        &self,
        first: Index,
        next: Index,
        mut add: impl FnMut(SegmentId, u64),
    ) {
        let mut add = |segment: &Segment, count: u64, payload: u64| {
            if count > 0 {
                add(
                    segment.id(),
                    count.saturating_mul(8).saturating_add(payload + RUN_OVERHEAD_MAX),
                );
            }
        };
        for (segment, moved) in self.rewritten.0.values() {
            let count = moved.next.saturating_sub(moved.first.index.max(first));
            let total = moved.next - moved.first.index;
            add(segment, count, u64::from(moved.bytes).saturating_mul(count) / total.max(1));
        }
        for span in self.sealed.iter() {
            let (mut at, mut count) = (span.rows.info.first.max(first), 0);
            while at < span.hi {
                if let Some((_, moved)) = self.rewritten.at(at) {
                    at = moved.next;
                } else {
                    let next = span.hi.min(self.rewritten.next_start_after(at));
                    (at, count) = (next, count + (next - at));
                }
            }
            add(&span.segment, count, span.bytes_of(count).min(u32::MAX.into()));
        }
        if let Some(lo) = self.active_rows.lo {
            let payload = self.active_rows.with(|rows| {
                let from = rows.partition_point(|row| row.first <= first).saturating_sub(1);
                rows[from..].iter().filter_map(IndexRow::payload_bytes).sum()
            });
            add(&self.active, next.saturating_sub(lo.max(first)), payload);
        }
    }

    /// The bytes of entries of the window `first..` now stand in the batch at `offset` of the active segment.
    pub(crate) fn record_rewrite(&mut self, first: Index, run: &AppendedRun, offset: u64) {
        let moved = RewrittenRun::of(run, offset);
        self.rewritten.insert(&self.active, moved);
        // Else what is left of an older run below the window would hold up its file.
        self.rewritten.trim(first);
        let EntryId { index, term, tag } = run.first;
        if self.id(index) != Some(run.first) {
            // An open replays it, and the segment that knew the ids is gone.
            let at = self.runs.partition_point(|run| run.first <= index);
            Arc::make_mut(&mut self.runs).insert(at, TermRun { first: index, term, tag });
        }
        if self.refills.range(run.first.index..moved.next).next().is_some() {
            let range = run.first.index..moved.next;
            Arc::make_mut(&mut self.refills).retain(|index, _| !range.contains(index));
        }
        self.release_rewritten(first);
    }

    /// Lets go of the segments before `oldest`, where nothing counts any more.
    pub(crate) fn release_before(&mut self, oldest: SegmentId) {
        Arc::make_mut(&mut self.sealed).retain(|span| span.segment.id() >= oldest);
        Arc::make_mut(&mut self.refills).retain(|_, (segment, _)| segment.id() >= oldest);
        self.rewritten.release_before(oldest);
    }

    /// Lets go of segments all of whose entries of the window `first..` were carried.
    pub(crate) fn release_rewritten(&mut self, first: Index) {
        let is_spent = |span: &SealedSpan| {
            let mut at = span.rows.info.first.max(first);
            while at < span.hi {
                let Some((_, moved)) = self.rewritten.at(at) else { return false };
                at = moved.next;
            }
            true
        };
        if !self.rewritten.is_empty() && self.sealed.iter().any(is_spent) {
            let left = self.sealed.iter().filter(|span| !is_spent(span)).cloned().collect();
            self.sealed = Arc::new(left);
        }
    }
}
