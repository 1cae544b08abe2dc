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
        let truncated_from = self.truncated_from;
        for &(index, offset) in segment_index.refills.iter().rev().filter(|r| r.0 < truncated_from)
        {
            self.refills.entry(index).or_insert((Arc::clone(segment), offset));
        }
        for run in segment_index.rewritten.iter().filter(|run| run.first.index < truncated_from) {
            let run = run.part(run.first.index..run.next.min(truncated_from));
            self.rewritten.push((Arc::clone(segment), run));
        }
        let live_end = segment_index.next.min(truncated_from);
        let rows =
            lazy_rows.or_else(|| LazyRows::in_memory(segment_index.rows, segment_index.next));
        if let Some(rows) = rows.filter(|rows| rows.info.first < live_end) {
            let live_runs = segment_index.runs.iter().filter(|run| run.first < live_end).rev();
            self.runs.extend(live_runs.copied());
            // These entries replaced any older ones. The truncation itself may have been lost in a
            // corrupt segment, and the spans must not overlap even then.
            self.truncated_from = rows.info.first;
            let truncation = segment_index.lowest_truncation;
            self.spans.push(SealedSpan::new(Arc::clone(segment), live_end, rows, truncation));
        }
        self.truncated_from =
            self.truncated_from.min(segment_index.lowest_truncation.unwrap_or(Index::MAX));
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
            let in_run =
                refills.range(run.first.index..).take_while(|(index, _)| **index < run.next);
            let replaced = in_run.filter(|(_, (refill, _))| refill.id() < segment.id());
            for index in replaced.map(|(&index, _)| index).collect::<Vec<_>>() {
                refills.remove(&index);
            }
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
