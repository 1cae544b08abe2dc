//! Tells a scan of the segments which of the entries that it meets are live.
//!
//! A segment without a truncation of a group appends each of its indexes at most once. The answer then
//! needs no index rows, so a scan does not have to load them.

use std::{ops::Range, sync::Arc};

use super::EntryIndex;
use crate::{entry::Index, error::Result, layout::SegmentId, segment::Segment};

/// The batches that hold the live copies of consecutive entries, and no other copy of them.
#[derive(Clone, Debug, Default)]
pub(crate) struct LiveExtent {
    pub(crate) indexes: Range<Index>,
    pub(crate) segment: SegmentId,
    pub(crate) offsets: Range<u64>,
    /// No such batch has a higher sequence number.
    pub(crate) seq_max: u64,
    /// Whether the copies are in Rewrite sections.
    pub(crate) is_rewritten: bool,
}

impl EntryIndex {
    /// Returns the extent of the leading entries of `indexes`, which are the last ones of a log
    /// whose last batch is `seq`. It takes no account of refills.
    ///
    /// # Errors
    /// As [`Self::find`].
    pub(crate) fn extent(&self, indexes: Range<Index>, seq: u64) -> Result<Option<LiveExtent>> {
        let Range { start, end } = indexes;
        let is_rewritten = self.rewritten.at(start).is_some();
        let is_active = !is_rewritten && self.in_active(start);
        let whole = if is_active {
            self.lowest_truncation.is_none().then_some((&*self.active, end))
        } else {
            let span = self.sealed_span(start).filter(|span| !is_rewritten && !span.has_truncation);
            span.map(|span| (&span.segment, span.live_end))
        };
        let (segment, next, offsets) = match whole {
            Some((segment, next)) => {
                (segment, next.min(self.rewritten.next_start_after(start)), 0..u64::MAX)
            }
            None => {
                let Some(found) = self.find(start, end)? else { return Ok(None) };
                (found.segment, found.next, found.row.offset.into()..found.bounds().end)
            }
        };
        Ok(Some(LiveExtent {
            indexes: start..next.min(end),
            segment: segment.id(),
            offsets,
            // The writer may have replaced the entries since.
            seq_max: if is_active { seq } else { u64::MAX },
            is_rewritten,
        }))
    }

    /// Reports where the leading entries of `live` are, as far as they are stored in index order,
    /// and returns the end of those. Takes no account of refills, and does no I/O.
    ///
    /// `add` receives a segment, a number of entries, and the most batches that can hold them.
    pub(crate) fn count_in_file_order(
        &self,
        live: Range<Index>,
        mut add: impl FnMut(&Arc<Segment>, u64, u64),
    ) -> Index {
        let mut at = live.start;
        let mut reached = (0, None);
        while at < live.end {
            let rewritten_from = self.rewritten.next_start_after(at);
            let (segment, offset, next) = match (self.rewritten.at(at), self.sealed_span(at)) {
                (Some((segment, run)), _) => (segment, Some(run.offset), run.next),
                _ if self.in_active(at) => (&*self.active, None, rewritten_from),
                (None, Some(span)) => (&span.segment, None, span.live_end.min(rewritten_from)),
                (None, None) => break,
            };
            // Appended entries may be anywhere in their segment.
            if (segment.id(), offset) < reached {
                return at;
            }
            reached = (segment.id(), offset);
            let count = next.min(live.end) - at;
            add(segment, count, offset.map_or(count, |_| 1));
            at = next;
        }
        live.end
    }
}
