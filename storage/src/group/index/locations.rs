//! The items through which the index refers to sealed segments and to refills.

use std::sync::Arc;

use super::{file::RowsInfo, lazy_rows::LazyRows, table::Item};
use crate::{entry::Index, layout::SegmentId, segment::Segment};

/// The range of live entries in one sealed segment.
///
/// `first`, `next` and `bytes` repeat what `rows` says. With many groups, following that pointer would
/// be a cache miss for each span of a search or a measurement.
#[derive(Clone, Debug)]
pub(super) struct SealedSpan {
    pub(super) segment: Arc<Segment>,
    /// The first index of the first row.
    pub(super) first: Index,
    /// One past the last index of the last row.
    pub(super) next: Index,
    /// The payload size of the rows.
    pub(super) bytes: u32,
    /// One past the last live index in this segment.
    pub(super) live_end: Index,
    /// May include rows that a newer segment has truncated.
    pub(super) rows: Arc<LazyRows>,
    /// The entries before this index are known to be rewritten or trimmed, so a search for the
    /// others starts here.
    pub(super) rewritten_end: Index,
    /// Whether the segment truncates the log, and so may append an index more than once.
    pub(super) has_truncation: bool,
}

impl SealedSpan {
    pub(super) fn new(
        segment: Arc<Segment>,
        live_end: Index,
        rows: Arc<LazyRows>,
        lowest_truncation: Option<Index>,
    ) -> Self {
        let RowsInfo { first, next, bytes, .. } = rows.info;
        let bytes = bytes.try_into().unwrap_or(u32::MAX);
        let has_truncation = lowest_truncation.is_some();
        Self { segment, first, next, bytes, live_end, rewritten_end: first, rows, has_truncation }
    }
}

impl Item for SealedSpan {
    fn key(&self) -> Index {
        self.first
    }

    fn segment(&self) -> Option<SegmentId> {
        Some(self.segment.id())
    }
}

/// The location of the batch that refilled an entry.
#[derive(Clone, Debug)]
pub(super) struct Refill {
    pub(super) index: Index,
    pub(super) segment: Arc<Segment>,
    pub(super) offset: u32,
}

impl Refill {
    pub(super) fn of((index, (segment, offset)): (Index, (Arc<Segment>, u32))) -> Self {
        Self { index, segment, offset }
    }
}

impl Item for Refill {
    fn key(&self) -> Index {
        self.index
    }

    fn segment(&self) -> Option<SegmentId> {
        Some(self.segment.id())
    }
}
