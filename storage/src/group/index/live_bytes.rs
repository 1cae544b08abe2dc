//! Estimates how many bytes it takes to rewrite the live entries of each segment.
//!
//! The index knows the payload size of a row and of a rewritten run, but not of a single entry. A
//! *partial row* is a row or a run of which only some entries are live. Unless the caller reads
//! those entries, they count with the mean size in that row.

use std::ops::Range;

use super::{EntryIndex, IndexRow, SealedSpan, row_of};
use crate::{
    batch::{RUN_LEN, RUN_OVERHEAD_MAX, compact::compact_run_len},
    entry::Index,
    envelope::Encoding,
    layout::SegmentId,
    segment::Segment,
    space::live::LiveEntries,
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

    /// Reports about how many bytes it takes to rewrite the entries `live` of each segment. A
    /// segment may be reported several times. This may read index files, but no segment.
    pub(crate) fn live_bytes(
        &self,
        live: Range<Index>,
        measure: MeasurePartialRow<'_>,
        mut add: impl FnMut(SegmentId, u64),
    ) {
        let mut add = |segment: &Segment, entries: LiveEntries, headers: u64| {
            if entries.count > 0 {
                add(
                    segment.id(),
                    entries.stored_len(segment.header.mode()).saturating_add(headers),
                );
            }
        };
        // Most spans lie in the last term, and need no search.
        let last_change = self.runs.last().map_or(0, |run| run.first);
        let changes =
            |from: Index, to| if from < last_change { self.runs.count_in(from + 1..to) } else { 0 };
        let mut last_batch = None;
        for (segment, run) in self.rewritten.iter() {
            let row = run.first.index..run.next;
            let count = run.next.saturating_sub(row.start.max(live.start));
            let payload_len = row_payload(row, Some(run.bytes.into()), &live, measure);
            let batch = (segment.id(), run.offset);
            let shares_batch = last_batch.replace(batch) == Some(batch);
            // Short entries can each be a run, and too high an estimate would then hide garbage.
            let headers = match segment.header.encoding {
                Encoding::Packed => {
                    compact_run_len(0, run.first, count.try_into().unwrap_or(u32::MAX))
                }
                _ if shares_batch => RUN_LEN,
                _ => RUN_OVERHEAD_MAX,
            };
            add(segment, LiveEntries { count, payload_len, change_count: 0 }, headers);
        }
        for span in self.sealed.iter() {
            let mut at = span.rewritten_end.max(live.start);
            let mut entries = LiveEntries::default();
            while let Some((from, to)) = self.rewritten.first_uncovered(at, span.live_end) {
                entries.count += to - from;
                entries.change_count += changes(from, to);
                entries.payload_len += span_payload(span, from..to, measure);
                at = to;
            }
            add(&span.segment, entries, RUN_OVERHEAD_MAX);
        }
        if let Some(start) = self.active_rows.first {
            // The entries are measured after the lock of the rows is released.
            let sum = self
                .active_rows
                .with_rows_from(live.start, |rows| RowSum::of(rows, live.end, &live));
            let first = start.max(live.start);
            let entries = LiveEntries {
                count: live.end.saturating_sub(first),
                payload_len: sum.total(&live, measure),
                change_count: changes(first, live.end),
            };
            add(&self.active, entries, RUN_OVERHEAD_MAX);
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
