//! Applies a group's part of an index file to a ledger, in place of the batches of its segment.
//!
//! An index file has neither trims nor hard states, so only the next State completes the ledger.

use std::ops::Range;

use super::{EntryLocation, EntryRange, Ledger, Origin, PayloadSize, range::UNKNOWN_ID};
use crate::{
    assess::site::Site,
    batch::{change::AppendedRun, lone::LoneEntry},
    entry::{EntryId, Index},
    group::index::file::GroupListing,
    layout::SegmentId,
    segment::header::BATCHES_OFFSET,
};

impl Ledger {
    /// Applies what the index file of `segment` lists for this log.
    pub(crate) fn apply_listing(&mut self, segment: SegmentId, listing: &GroupListing) {
        let GroupListing { index, rows, .. } = listing;
        let appended = (rows.first < rows.next).then_some(rows.first);
        if let Some(from) = index.lowest_truncation.into_iter().chain(appended).min() {
            self.drop_from(from);
        }
        let location = EntryLocation { segment, offset: BATCHES_OFFSET, origin: Origin::Append };
        let size = PayloadSize::new(rows.bytes, rows.next.saturating_sub(rows.first));
        let ends = index.runs.iter().skip(1).map(|run| run.first).chain([rows.next]);
        for (run, next) in index.runs.iter().zip(ends) {
            let first = EntryId { index: run.first.max(rows.first), term: run.term, tag: run.tag };
            self.put_listed(first, next.min(rows.next), location, size);
        }
        for run in &index.rewritten {
            let location =
                EntryLocation { segment, offset: run.offset.into(), origin: Origin::Rewrite };
            let size = PayloadSize::new(run.bytes.into(), run.next.saturating_sub(run.first.index));
            self.put_listed(run.first, run.next, location, size);
        }
        for &(index, offset) in &index.refills {
            // The refill may be the first trace of an entry whose batch is lost.
            self.widen_to(index..index.saturating_add(1));
            // An index file does not repeat the id, which is lost if the original batch is.
            let (term, tag) = UNKNOWN_ID;
            let id = self.id(index).unwrap_or(EntryId { index, term, tag });
            self.refill(id, segment, offset.into());
        }
        self.assert_coverage();
    }

    /// Moves the entries that the index file lists as rewritten, but whose batch was not found, into
    /// `gap`. An open looks for them there, whatever older segments hold.
    pub(crate) fn locate_lost_rewrites(&mut self, listing: &GroupListing, gap: Site) {
        for run in &listing.index.rewritten {
            let parts = self.parts(run.first.index..run.next);
            let lost: Vec<_> = parts.filter(|range| range.home.segment < gap.segment).collect();
            lost.into_iter().for_each(|range| self.put(EntryRange { home: gap, ..range }));
        }
    }

    /// Widens the log to hold `indexes`, which an index file lists in a lost batch. The start moves
    /// only if it `is_inferred`, because the file also lists trimmed entries.
    pub(crate) fn widen_to_lost(&mut self, indexes: Range<Index>, is_inferred: bool) {
        self.is_end_lost |= self.start_unknown || indexes.end > self.state.next;
        let may_lower = self.start_unknown || is_inferred && self.state.prev.is_none();
        let start = if may_lower { indexes.start } else { self.state.first };
        self.widen_to(start..indexes.end);
    }

    /// Records that the entry `id` of a lost batch is readable, unless the log has trimmed it.
    pub(crate) fn put_lone(&mut self, id: EntryId, site: Site, lone: LoneEntry) {
        let Site { segment, offset } = site;
        let location = EntryLocation { segment, offset, origin: Origin::Lone(lone) };
        let size = PayloadSize::new(lone.plain().len() as u64, 1);
        if self.range_at(id.index).is_some() {
            self.put_listed(id, id.index + 1, location, size);
        }
    }

    fn drop_from(&mut self, from: Index) {
        if from > self.state.first && !self.start_unknown {
            return self.truncate(from);
        }
        self.start_at(0);
        self.suspects.clear();
        self.start_unknown = true;
    }

    /// Widens the log to hold `indexes`. The entries that this adds are missing in the last gap.
    fn widen_to(&mut self, indexes: Range<Index>) {
        if self.start_unknown {
            self.start_at(indexes.start);
        }
        let added = indexes.start..self.state.first;
        self.lower_start_to(indexes.start);
        self.mark_missing(added);
        self.move_end_to(indexes.end.max(self.state.next));
    }

    /// Inserts the entries from `first` to before `next`, and widens the log to hold them.
    fn put_listed(
        &mut self,
        first: EntryId,
        next: Index,
        location: EntryLocation,
        size: PayloadSize,
    ) {
        if first.index >= next {
            return;
        }
        self.widen_to(first.index..next);
        let run = AppendedRun::new(first, next - first.index, 0);
        self.put(EntryRange { size, ..EntryRange::stored(&run, location) });
    }
}
