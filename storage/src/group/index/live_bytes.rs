//! Estimates how many bytes it takes to rewrite the live entries of each segment.
//!
//! The index knows the payload size of a row and of a rewritten run, but not of a single entry. A
//! *partial row* is a row or a run of which only some entries are live. Unless the caller reads
//! those entries, they count with the mean size in that row.

use std::ops::Range;

use super::{EntryIndex, IndexRow, SealedSpan, row_of};
use crate::{
    batch::{PACKED_RUN_LEN, RUN_LEN, RUN_OVERHEAD_MAX},
    entry::Index,
    envelope::Encoding,
    layout::SegmentId,
    segment::Segment,
};

/// Returns the payload size of the live entries of a partial row, or `None` to use the estimate.
pub(crate) type MeasurePartialRow<'a> = &'a dyn Fn(Range<Index>) -> Option<u64>;

impl EntryIndex {
    /// Returns the total length of the sealed segments whose live entries all lie in `range`.
    pub(crate) fn segment_bytes(&self, range: Range<Index>) -> u64 {
        let spans = self.sealed.iter();
        let inside = spans.filter(|span| range.start <= span.first && span.live_end <= range.end);
        inside.filter_map(|span| span.segment.sealed()).map(|end| end.len).sum()
    }

    /// Reports the section header of each change of term or tag after the entry `first`, unless
    /// [`Self::live_bytes`] includes it. This visits every such change.
    pub(crate) fn run_header_bytes(&self, first: Index, mut add: impl FnMut(SegmentId, u64)) {
        for run in self.runs.iter_from(first).filter(|run| run.first > first) {
            if self.in_active(run.first) {
                add(self.active.id(), RUN_LEN);
            } else if let Some(segment) = self.sealed_at(run.first) {
                add(segment.id(), RUN_LEN);
            }
        }
    }

    /// Reports about how many bytes it takes to rewrite the entries `live` of each segment. A
    /// segment may be reported several times. This may read index files, but no segment.
    pub(crate) fn live_bytes(
        &self,
        live: Range<Index>,
        measure: MeasurePartialRow<'_>,
        mut add: impl FnMut(SegmentId, u64),
    ) {
        let mut add = |segment: &Segment, count: u64, payload: u64, overhead: u64| {
            if count > 0 {
                let table = count.saturating_mul(8 + segment.header.mode().checksum_len() as u64);
                add(segment.id(), table.saturating_add(payload).saturating_add(overhead));
            }
        };
        for (segment, run) in self.rewritten.iter() {
            let row = run.first.index..run.next;
            let count = run.next.saturating_sub(row.start.max(live.start));
            let payload = row_payload(row, Some(run.bytes.into()), &live, measure);
            // A rewrite of packed batches can leave a run for each entry.
            let is_packed = segment.header.encoding == Encoding::Packed;
            add(segment, count, payload, if is_packed { PACKED_RUN_LEN } else { RUN_OVERHEAD_MAX });
        }
        for span in self.sealed.iter() {
            let mut at = span.rewritten_end.max(live.start);
            let mut count = 0;
            let mut payload = 0;
            while let Some((from, to)) = self.rewritten.first_uncovered(at, span.live_end) {
                count += to - from;
                payload += span_payload(span, from..to, measure);
                at = to;
            }
            add(&span.segment, count, payload, RUN_OVERHEAD_MAX);
        }
        if let Some(start) = self.active_rows.first {
            // The entries are measured after the lock of the rows is released.
            let sum = self
                .active_rows
                .with_rows_from(live.start, |rows| RowSum::of(rows, live.end, &live));
            let count = live.end.saturating_sub(start.max(live.start));
            add(&self.active, count, sum.total(&live, measure), RUN_OVERHEAD_MAX);
        }
    }
}

/// Returns the payload size of the entries `live` of a sealed segment.
fn span_payload(span: &SealedSpan, live: Range<Index>, measure: MeasurePartialRow<'_>) -> u64 {
    let all = span.first..span.next;
    let is_partial = all != live;
    match is_partial.then(|| span.rows.indexed_rows()).flatten() {
        Some(rows) => {
            let rows = &rows[row_of(rows, live.start).unwrap_or(0)..];
            RowSum::of(rows.iter(), span.next, &live).total(&live, measure)
        }
        None => row_payload(all, Some(span.bytes.into()), &live, measure),
    }
}

/// The rows that overlap a range of live entries.
#[derive(Default)]
struct RowSum {
    /// The payload size of the rows whose entries are all live.
    whole: u64,
    /// The indexes and the payload size of each other row.
    partial: Vec<(Range<Index>, Option<u64>)>,
}

impl RowSum {
    /// Adds up consecutive `rows`, the last of which ends before `next`.
    fn of<'a>(rows: impl Iterator<Item = &'a IndexRow>, next: Index, live: &Range<Index>) -> Self {
        let mut sum = Self::default();
        let mut rows = rows.peekable();
        while let Some(row) = rows.next().filter(|row| row.first < live.end) {
            let end = rows.peek().map_or(next, |after| after.first);
            match row.payload_bytes() {
                Some(bytes) if live.start <= row.first && end <= live.end => sum.whole += bytes,
                bytes => sum.partial.push((row.first..end, bytes)),
            }
        }
        sum
    }

    fn total(self, live: &Range<Index>, measure: MeasurePartialRow<'_>) -> u64 {
        let partial = self.partial.into_iter();
        self.whole + partial.map(|(row, bytes)| row_payload(row, bytes, live, measure)).sum::<u64>()
    }
}

/// Returns the payload size of the `live` ones among the entries `row`, which have `bytes` in all.
fn row_payload(
    row: Range<Index>,
    bytes: Option<u64>,
    live: &Range<Index>,
    measure: MeasurePartialRow<'_>,
) -> u64 {
    let part = row.start.max(live.start)..row.end.min(live.end);
    match bytes {
        _ if part.is_empty() => 0,
        Some(bytes) if part == row => bytes,
        _ => measure(part.clone()).unwrap_or_else(|| {
            bytes.unwrap_or(0).saturating_mul(part.end - part.start) / (row.end - row.start)
        }),
    }
}
