//! Sizes reads from the index rows, so that reading one group skips the batches of the others.
//!
//! A row records the payload size of its entries, and the next row shows how far apart they are in
//! the file. If the entries account for most of that distance, the row is *dense*, and one large
//! read is cheapest. Otherwise the row's batches are read on their own. These sizes are only
//! estimates: the reader continues if a read turns out too short.
//!
//! Such a read needs the header and all sections of a batch. If many groups share a long batch, each
//! of them therefore reads about 56 bytes for every other group in it. A short one is read whole.

use super::{EntryIndex, IndexRow, ROW_BYTES, RowLocation, row_of};
use crate::{batch::RUN_OVERHEAD_MAX, entry::Index};

/// The overhead of a typical batch, which has one run of entries and a HardState section.
const BATCH_OVERHEAD: u64 = RUN_OVERHEAD_MAX + 48;
/// The bytes that an entry takes in the entry table of its batch.
const ENTRY_OVERHEAD: u64 = 8;

/// Returns the *footprint* of `count` entries with `bytes` of payload: the largest buffer that
/// still consists mostly of them. It allows for one batch per entry.
pub(crate) fn footprint(count: u64, bytes: u64) -> usize {
    let overhead = count.saturating_mul(BATCH_OVERHEAD + ENTRY_OVERHEAD);
    usize::try_from(bytes.saturating_add(overhead.max(bytes))).unwrap_or(usize::MAX)
}

/// The next read of an iterator, which starts at a row.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReadAhead {
    pub(crate) len: usize,
    /// The [`footprint`] of the group's entries in that range.
    pub(crate) footprint: usize,
}

impl IndexRow {
    fn estimated_bytes(&self) -> u64 {
        self.payload_bytes().unwrap_or(ROW_BYTES.into())
    }

    /// Returns the footprint of the row, which ends before the index `next`.
    fn footprint(&self, next: Index) -> usize {
        footprint(next.saturating_sub(self.first), self.estimated_bytes())
    }
}

impl RowLocation<'_> {
    /// Returns the size of the first read for a single entry. `max` applies if the row is dense.
    pub(crate) fn probe_len(&self, max: usize) -> usize {
        if self.span() / 2 <= self.row.footprint(self.next) {
            return self.span().min(max);
        }
        // With one or two entries in the row, read their payloads along with the header. With more,
        // it is cheaper to read only the header and then the one payload that is needed.
        let has_few_entries = self.next - self.row.first <= 2;
        self.batch_len(if has_few_entries { self.row.estimated_bytes() } else { 0 })
    }

    /// Returns the length of a read for one batch with the row's entries and `bytes` of their payloads.
    fn batch_len(&self, bytes: u64) -> usize {
        let checksum = self.segment.header.mode().checksum_len() as u64;
        let table = (self.next - self.row.first).saturating_mul(ENTRY_OVERHEAD + checksum);
        let len = |bytes| {
            usize::try_from(table.saturating_add(BATCH_OVERHEAD + bytes)).unwrap_or(usize::MAX)
        };
        self.segment.whole_batch_len(len(self.row.estimated_bytes())).unwrap_or(len(bytes))
    }
}

impl EntryIndex {
    /// Plans a read of at most `max` bytes for the entries from `index`, whose row is at
    /// `location`, to before `end`. It spans rows as long as it stays within twice their footprint.
    pub(crate) fn read_ahead(
        &self,
        location: &RowLocation<'_>,
        index: Index,
        end: Index,
        max: usize,
    ) -> ReadAhead {
        let dense = if location.is_rewritten {
            None
        } else if location.sealed {
            // Without the rows, the read only gets the default length.
            self.sealed_span(index).and_then(|span| {
                let rows = span.rows.rows().ok()?;
                Some(dense_rows(rows[row_of(rows, index)?..].iter(), end.min(span.live_end), max))
            })
        } else {
            Some(self.active_rows.with_rows_from(index, |rows| dense_rows(rows, end, max)))
        };
        let read = dense.filter(|read| read.len > 0).unwrap_or_else(|| ReadAhead {
            len: location.batch_len(location.row.estimated_bytes()),
            footprint: location.row.footprint(location.next),
        });
        ReadAhead { len: read.len.min(max), ..read }
    }
}

/// Returns a read of the leading `rows` that are dense. It is empty if the first one is not.
fn dense_rows<'a>(rows: impl Iterator<Item = &'a IndexRow>, end: Index, max: usize) -> ReadAhead {
    let mut read = ReadAhead::default();
    let mut rows = rows.peekable();
    while let Some(row) = rows.next() {
        let after = rows.peek();
        let own = row.footprint(after.map_or(end, |after| after.first));
        let span = match after {
            Some(after) => (after.offset - row.offset) as usize,
            // The length of the last row is unknown. Assume that it resembles the previous ones.
            None if read.len > 0 => own,
            None => break,
        };
        let len = read.len.saturating_add(span);
        let footprint = read.footprint.saturating_add(own);
        if row.first >= end || read.len >= max || len / 2 > footprint {
            break;
        }
        read = ReadAhead { len, footprint };
    }
    read
}
