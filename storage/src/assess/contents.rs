//! Counts what a segment holds, for reports and for finding the start of the chain. Does no I/O.

use super::chain::OlderEntries;
use crate::{
    batch::change::Change,
    entry::{Index, Term},
    group::index::file::{GroupListing, RowsInfo},
};

/// Counts from scanning a segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Contents {
    /// The lowest and highest entry index, including truncated entries.
    pub indexes: Option<(Index, Index)>,
    /// Lowest and highest term of the entries.
    pub terms: Option<(Term, Term)>,
    /// The number of batches, excluding State and markers.
    pub batches: u64,
    /// The number of markers.
    pub markers: u64,
    /// The number of entries.
    pub entries: u64,
    /// The stored size of the entries' payloads, in bytes.
    pub bytes: u64,
}

/// What one segment holds for one group.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct GroupContents {
    /// The index range at the start of the segment (first index and one past the last), if known.
    pub(super) initial: Option<(Index, Index)>,
    /// The index range after the last change that was observed.
    pub(super) first: Index,
    next: Index,
    /// The lowest index from which the segment truncates the log. A reset counts as 0.
    pub(crate) lowest_truncation: Option<Index>,
    /// The segment appends, drops, refills or rewrites entries of the group.
    pub(super) is_changed: bool,
    /// The appended entries, if the segment was scanned.
    pub(crate) counts: Contents,
    /// The rows in the index file, if that was read instead.
    pub(crate) rows: Option<RowsInfo>,
}

impl GroupContents {
    /// Returns the contents for a group that has the index range `first..next`.
    pub(super) fn starting_with(first: Index, next: Index) -> Self {
        Self { initial: Some((first, next)), first, next, ..Self::default() }
    }

    pub(super) const fn observe_listing(&mut self, listing: &GroupListing) {
        self.lowest_truncation = listing.index.lowest_truncation;
        self.rows = Some(listing.rows);
    }

    pub(super) fn observe(&mut self, change: &Change) {
        match *change {
            Change::Entries(run) => {
                let last = run.last().index;
                if run.first.index < self.next {
                    // A lost batch truncated the log.
                    self.truncate(run.first.index);
                }
                self.next = last.saturating_add(1);
                self.is_changed = true;
                let counts = &mut self.counts;
                counts.entries += run.count;
                counts.bytes += run.bytes;
                counts.indexes = Some(widened(counts.indexes, run.first.index, last));
                counts.terms = Some(widened(counts.terms, run.first.term, run.first.term));
            }
            Change::Truncate(from) => self.truncate(from),
            Change::Trim(to, _) => self.first = to,
            Change::Reset(to, _) => {
                self.truncate(0);
                self.first = to;
            }
            Change::Refill(_) => self.is_changed = true,
            Change::HardState(_) | Change::Meta(..) | Change::Mark(_) | Change::AcknowledgeLoss => {
            }
        }
    }

    fn truncate(&mut self, from: Index) {
        self.lowest_truncation = Some(self.lowest_truncation.unwrap_or(from).min(from));
        self.next = from;
        self.is_changed = true;
    }

    /// Returns the index at which the segment continues the log of the older segments.
    pub(crate) fn begins(&self) -> Option<Index> {
        let listed = self.rows.filter(|rows| rows.first < rows.next).map(|rows| rows.first);
        self.initial.map(|(_, next)| next).or(listed)
    }

    /// Returns which entries the segment expects the older ones to hold, if its State was read.
    pub(super) fn older_entries(&self) -> Option<OlderEntries> {
        let (first, next) = self.initial?;
        let end = if first == next { 0 } else { next };
        Some(OlderEntries { end, lowest_truncation: self.lowest_truncation })
    }
}

fn widened(old: Option<(u64, u64)>, low: u64, high: u64) -> (u64, u64) {
    old.map_or((low, high), |(a, b)| (a.min(low), b.max(high)))
}
