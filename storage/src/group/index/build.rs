//! Builds the index of a log from its sealed segments, newest first.
//!
//! Recovery walks the segment chain backwards and merges each segment into the builders at once.
//! With many groups, keeping an intermediate list per group would cost more than reading it.
//!
//! Used by `open`.

use std::{collections::BTreeMap, sync::Arc};

use super::{
    EntryIndex, Refill, SealedSpan, SegmentIndex, TermRun, lazy_rows::LazyRows,
    rewritten::RewrittenRun,
};
use crate::{entry::Index, segment::Segment};

/// Builder for an [`EntryIndex`].
#[derive(Debug, Default)]
pub(crate) struct EntryIndexBuilder {
    /// Entries from this index on were truncated by a newer segment.
    truncated_from: Index,
    spans: Vec<SealedSpan>,
    runs: Vec<TermRun>,
    refills: BTreeMap<Index, (Arc<Segment>, u32)>,
    rewritten: Vec<(Arc<Segment>, RewrittenRun)>,
}

impl EntryIndexBuilder {
    /// Starts the index of a log whose entries in sealed segments end before `next`.
    pub(crate) fn new(next: Index) -> Self {
        Self { truncated_from: next, ..Self::default() }
    }

    /// Adds the next older segment. `lazy_rows` supplies its rows if `segment_index` omits them.
    pub(crate) fn add(
        &mut self,
        segment: &Arc<Segment>,
        segment_index: SegmentIndex,
        lazy_rows: Option<Arc<LazyRows>>,
    ) {
        let SegmentIndex { rows, runs, next, lowest_truncation, refills, rewritten } =
            segment_index;
        let truncated_from = self.truncated_from;
        for &(index, offset) in refills.iter().rev().filter(|r| r.0 < truncated_from) {
            self.refills.entry(index).or_insert((Arc::clone(segment), offset));
        }
        for run in rewritten.iter().filter(|run| run.first.index < truncated_from) {
            let run = run.part(run.first.index..run.next.min(truncated_from));
            self.rewritten.push((Arc::clone(segment), run));
        }
        let live_end = next.min(truncated_from);
        let rows = lazy_rows.or_else(|| LazyRows::in_memory(rows, next));
        if let Some(rows) = rows.filter(|rows| rows.info.first < live_end) {
            self.runs.extend(runs.into_iter().filter(|run| run.first < live_end).rev());
            // These entries replaced any older ones. The truncation itself may have been lost in a
            // corrupt segment, and the spans must not overlap even then.
            self.truncated_from = rows.info.first;
            let span = SealedSpan::new(Arc::clone(segment), live_end, rows, lowest_truncation);
            self.spans.push(span);
        }
        self.truncated_from = self.truncated_from.min(lowest_truncation.unwrap_or(Index::MAX));
    }

    /// Returns the index as of the start of `active`.
    pub(crate) fn build(self, active: Arc<Segment>) -> EntryIndex {
        let Self { mut spans, mut runs, mut refills, rewritten, .. } = self;
        let mut entry_index = EntryIndex::new(active);
        spans.reverse();
        runs.reverse();
        // The newest location wins. A rewrite and its original describe the same entries. A segment
        // lists a refill beside a rewrite of the same entry only if the refill came later.
        for (segment, run) in rewritten.iter().rev() {
            let indexes = run.first.index..run.next;
            refills.extract_if(indexes, |_, (refill, _)| refill.id() < segment.id()).for_each(drop);
            entry_index.rewritten.insert(segment, *run);
        }
        if !rewritten.is_empty() {
            // If a truncation was lost, an older segment may have other IDs for these indexes.
            runs.retain(|run| entry_index.rewritten.at(run.first).is_none());
            runs.extend(entry_index.rewritten.first_ids().map(TermRun::of));
            runs.sort_by_key(|run| run.first);
        }
        runs.dedup_by(|later, run| (later.term, later.tag) == (run.term, run.tag));
        entry_index.sealed = spans.into_iter().collect();
        entry_index.runs = runs.into_iter().collect();
        entry_index.refills = refills.into_iter().map(Refill::of).collect();
        entry_index
    }
}
