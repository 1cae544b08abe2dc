//! The rows of the sparse index, and the search for the row that contains an entry.

use crate::{batch::lone::LoneEntry, entry::Index, group::index::table::Item};

/// Minimum distance between rows, in bytes of the segment.
pub(crate) const ROW_BYTES: u32 = 4096;
/// Value of `IndexRow::bytes` for a row that was partly truncated.
pub(super) const BYTES_UNKNOWN: u32 = u32::MAX;

/// One row of the sparse index: the position of a range of entries in a segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct IndexRow {
    /// Index of the first entry in the range.
    pub(crate) first: Index,
    /// Offset of the batch that contains that entry.
    pub(crate) offset: u32,
    /// Total payload size of the range, or [`BYTES_UNKNOWN`].
    pub(crate) bytes: u32,
    /// Locates the first entry in that batch.
    pub(crate) lone: Option<LoneEntry>,
}

impl IndexRow {
    /// Creates a row whose payload size is unknown.
    pub(crate) const fn truncated(first: Index, offset: u32) -> Self {
        Self { first, offset, bytes: BYTES_UNKNOWN, lone: None }
    }

    /// Returns the payload size, or `None` if the row was partly truncated.
    pub(crate) fn payload_bytes(&self) -> Option<u64> {
        (self.bytes != BYTES_UNKNOWN).then_some(u64::from(self.bytes))
    }

    /// Whether the entries of `later` may follow this row's, in a new row or in this one.
    pub(super) const fn precedes(&self, later: &Self, starts_row: bool) -> bool {
        let is_in_same_batch = self.offset == later.offset;
        self.first < later.first && (self.offset < later.offset || is_in_same_batch && !starts_row)
    }
}

impl Item for IndexRow {
    fn key(&self) -> Index {
        self.first
    }
}

/// Returns the row that contains `index`, and the following row.
pub(super) fn find(rows: &[IndexRow], index: Index) -> Option<(IndexRow, Option<IndexRow>)> {
    let at = row_of(rows, index)?;
    Some((rows[at], rows.get(at + 1).copied()))
}

/// Returns the position of the last row that starts at or before `index`.
///
/// The entries of a log tend to have similar sizes, so this interpolates between the first and last
/// row and then searches from there in steps that double. That costs two or three cache misses
/// instead of a dozen.
pub(super) fn row_of(rows: &[IndexRow], index: Index) -> Option<usize> {
    let first = rows.first()?.first;
    let last = rows.last()?.first;
    let before = |at: usize| rows[at].first <= index;
    let part = u128::from(index.min(last).checked_sub(first)?) * (rows.len() as u128 - 1);
    let guess = part.checked_div(u128::from(last - first)).unwrap_or(0);
    let guess = usize::try_from(guess).expect("the guess is at most the last row");
    // Find `lo` at or before the index, and `hi` after it or at the end.
    let mut lo = guess;
    let mut hi = guess + 1;
    let mut step = 1;
    while !before(lo) {
        hi = lo;
        lo = lo.saturating_sub(step);
        step *= 2;
    }
    while hi < rows.len() && before(hi) {
        lo = hi;
        hi = (hi + step).min(rows.len());
        step *= 2;
    }
    Some(lo + rows[lo..hi].partition_point(|row| row.first <= index) - 1)
}
