//! Builds the index of a log from its sealed segments, newest first.
//!
//! Recovery walks the segment chain backwards and merges each segment into the builders at once.
//! With many groups, keeping an intermediate list per group would cost more than reading it.
//!
//! Used by `open`.

use std::{collections::BTreeMap, sync::Arc};

use super::{
    EntryIndex, SealedSpan, SegmentIndex, TermRun, lazy_rows::LazyRows, rewritten::RewrittenRun,
};
use crate::{
    entry::{EntryId, Index},
    segment::Segment,
};

/// Builder for an [`EntryIndex`].
#[derive(Debug)]
pub(crate) struct EntryIndexBuilder {
    /// Entries from this index on were truncated by a newer segment.
    clip: Index,
    spans: Vec<SealedSpan>,
    runs: Vec<TermRun>,
    refills: BTreeMap<Index, (Arc<Segment>, u32)>,
    rewritten: Vec<(Arc<Segment>, RewrittenRun)>,
}

impl Default for EntryIndexBuilder {
    fn default() -> Self {
        let (spans, runs, carried) = (Vec::new(), Vec::new(), Vec::new());
        Self { clip: Index::MAX, spans, runs, refills: BTreeMap::new(), rewritten: carried }
    }
}

impl EntryIndexBuilder {
    /// Adds the next older segment. `lazy_rows` supplies its rows if `segment_index` omits them.
    pub(crate) fn add(
        &mut self,
        segment: &Arc<Segment>,
        summary: SegmentIndex,
        stored: Option<Arc<LazyRows>>,
    ) {
        let clip = self.clip;
        for &(index, offset) in summary.refills.iter().rev().filter(|r| r.0 < clip) {
            self.refills.entry(index).or_insert((Arc::clone(segment), offset));
        }
        for moved in summary.rewritten.iter().filter(|moved| moved.first.index < clip) {
            let moved = RewrittenRun { next: moved.next.min(clip), ..*moved };
            self.rewritten.push((Arc::clone(segment), moved));
        }
        let hi = summary.next.min(clip);
        let rows = stored.or_else(|| LazyRows::in_memory(summary.rows, summary.next));
        if let Some(rows) = rows.filter(|rows| rows.info.first < hi) {
            let own = summary.runs.iter().filter(|run| run.first < hi).rev();
            self.runs.extend(own.copied());
            self.spans.push(SealedSpan { segment: Arc::clone(segment), hi, rows });
        }
        self.clip = clip.min(summary.lowest_truncation.unwrap_or(Index::MAX));
    }

    /// Returns the index as of the start of `active`.
    pub(crate) fn build(self, active: Arc<Segment>) -> EntryIndex {
        let Self { mut spans, mut runs, mut refills, rewritten: carried, .. } = self;
        let mut map = EntryIndex::new(active);
        spans.reverse();
        runs.reverse();
        // The newest location wins. A rewrite and its original describe the same entries.
        for (segment, moved) in carried.iter().rev() {
            let EntryId { index: first, term, tag } = moved.first;
            runs.push(TermRun { first, term, tag });
            refills.retain(|index, (refill, _): &mut (Arc<Segment>, u32)| {
                !(first..moved.next).contains(index) || refill.id() > segment.id()
            });
            map.rewritten.insert(segment, *moved);
        }
        if !carried.is_empty() {
            runs.sort_by_key(|run| run.first);
        }
        runs.dedup_by(|later, run| (later.term, later.tag) == (run.term, run.tag));
        map.sealed = Arc::new(spans);
        map.runs = Arc::new(runs);
        map.refills = Arc::new(refills);
        map
    }
}
