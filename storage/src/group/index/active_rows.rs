//! The index rows of the active segment, which versions share.
//!
//! An append changes or adds only the last row, so versions share one vector and each sees a prefix
//! of it. A truncation cannot change that vector, because older versions still read it. It moves
//! the remaining rows to a [`Table`] and starts a new vector, so each row moves at most once.
//!
//! INVARIANT: the first indexes and the offsets of the rows both increase strictly.

use std::sync::{Arc, PoisonError, RwLock, Weak};

use super::{BYTES_UNKNOWN, IndexRow, find, row_of, table::Table};
use crate::{
    entry::Index,
    group::prefetch::{prefetch, prefetch_shared},
};

/// The most rows for which space is reserved in advance.
const RESERVED_MAX: usize = 64;

/// The rows of the active segment. A clone is an immutable snapshot, except that the payload size
/// of its last row may grow. [`Self::to_vec`] returns the size without that growth.
#[derive(Clone, Debug, Default)]
pub(super) struct ActiveRows {
    /// First index of the first row.
    pub(super) first: Option<Index>,
    /// The rows that started before the last truncation.
    settled: Table<IndexRow>,
    /// The later rows, of which this version sees the first `len`.
    appended: Arc<RwLock<Vec<IndexRow>>>,
    len: u32,
    /// The payload size of the last of those rows in this version.
    last_bytes: u32,
}

/// The rows that a version sees of those that it shares with later versions.
#[derive(Clone, Copy, Debug)]
pub(super) struct RowsEnd {
    first: Option<Index>,
    len: u32,
    last_bytes: u32,
}

/// Tells whether an index, or a later one with the same rows in the active segment, still exists.
#[derive(Debug)]
pub(crate) struct IndexLifetime(Weak<RwLock<Vec<IndexRow>>>);

impl IndexLifetime {
    pub(crate) fn is_alive(&self) -> bool {
        self.0.strong_count() > 0
    }
}

impl ActiveRows {
    /// Creates an empty list for about `count` rows. With many groups, the background worker then
    /// does most allocations instead of the writer.
    pub(super) fn expecting(count: usize) -> Self {
        let rows = Vec::with_capacity(count.min(RESERVED_MAX));
        let appended = Arc::new(rows.into());
        Self { first: None, settled: Table::default(), appended, len: 0, last_bytes: 0 }
    }

    pub(super) fn prefetch_list(&self) {
        prefetch_shared(&self.appended);
    }

    pub(super) fn prefetch_last(&self) {
        self.with_appended(|rows| rows.last().map(prefetch));
    }

    /// Appends `row` if `starts_row` returns true for the last row, and otherwise adds its payload
    /// size to the last row. Returns whether `row` was appended.
    pub(super) fn add(
        &mut self,
        row: IndexRow,
        starts_row: impl FnOnce(Option<&IndexRow>) -> bool,
    ) -> bool {
        let mut rows = self.appended.write().unwrap_or_else(PoisonError::into_inner);
        debug_assert_eq!(rows.len(), self.len as usize, "only the newest version may add rows");
        let last = rows.last().or_else(|| self.settled.last());
        let starts_row = starts_row(last);
        debug_assert!(
            last.is_none_or(|last| last.precedes(&row, starts_row)),
            "{row:?} does not follow {last:?}"
        );
        self.first.get_or_insert(row.first);
        // The size of the last settled row is unknown, so there is nothing to add to it.
        if starts_row {
            rows.push(row);
            self.len += 1;
            self.last_bytes = row.bytes;
        } else if let Some(last) = rows.last_mut().filter(|last| last.bytes != BYTES_UNKNOWN) {
            last.bytes = last.bytes.saturating_add(row.bytes);
            self.last_bytes = last.bytes;
        }
        starts_row
    }

    pub(super) const fn end(&self) -> RowsEnd {
        RowsEnd { first: self.first, len: self.len, last_bytes: self.last_bytes }
    }

    /// Hides the rows that were added since `end` was taken.
    pub(super) fn restore_end(&mut self, end: RowsEnd) {
        debug_assert!(end.len <= self.len, "the rows were truncated after {end:?}");
        self.first = end.first;
        self.len = end.len;
        self.last_bytes = end.last_bytes;
    }

    /// Removes the entries from `from` on. Older versions keep them.
    pub(super) fn truncate(&mut self, from: Index) {
        let appended = std::mem::take(&mut self.appended);
        let appended = appended.read().unwrap_or_else(PoisonError::into_inner);
        let kept = appended.iter().take(self.len as usize).take_while(|row| row.first < from);
        for &row in kept {
            self.settled.insert(row);
        }
        self.len = 0;
        self.settled.remove(from..=Index::MAX);
        if let Some(&last) = self.settled.last() {
            self.settled.insert(IndexRow::truncated(last.first, last.offset));
        }
        self.first = self.first.filter(|&first| first < from);
    }

    /// Returns the row that contains `index`, and the following row.
    pub(super) fn find(&self, index: Index) -> Option<(IndexRow, Option<IndexRow>)> {
        self.with_appended(|appended| {
            find(appended, index).or_else(|| {
                let row = self.settled.at_or_before(index)?;
                let after = self.settled.at_or_after(row.first + 1).or(appended.first());
                Some((*row, after.copied()))
            })
        })
    }

    /// Calls `visit` with the rows from the one that contains `index`, or else from the first.
    pub(super) fn with_rows_from<T>(
        &self,
        index: Index,
        visit: impl FnOnce(&mut dyn Iterator<Item = &IndexRow>) -> T,
    ) -> T {
        self.with_appended(|appended| match row_of(appended, index) {
            Some(at) => visit(&mut appended[at..].iter()),
            None => {
                let from = self.settled.at_or_before(index).map_or(0, |row| row.first);
                visit(&mut self.settled.iter_from(from).chain(appended))
            }
        })
    }

    pub(super) fn to_vec(&self) -> Vec<IndexRow> {
        let mut rows: Vec<IndexRow> = self.settled.iter().copied().collect();
        self.with_appended(|appended| {
            rows.reserve_exact(appended.len());
            if let Some((last, earlier)) = appended.split_last() {
                rows.extend_from_slice(earlier);
                rows.push(IndexRow { bytes: self.last_bytes, ..*last });
            }
        });
        rows
    }

    pub(super) fn lifetime(&self) -> IndexLifetime {
        IndexLifetime(Arc::downgrade(&self.appended))
    }

    /// Like [`Table::copied_bytes`]. A truncation also allocates a vector.
    pub(super) const fn copied_bytes(&self) -> usize {
        /// The lock, the reference counts and the smallest capacity of a vector of rows.
        const VECTOR_BYTES: usize = 144;
        match self.settled.copied_bytes() {
            0 => 0,
            copied => copied + VECTOR_BYTES,
        }
    }

    fn with_appended<T>(&self, visit: impl FnOnce(&[IndexRow]) -> T) -> T {
        let rows = self.appended.read().unwrap_or_else(PoisonError::into_inner);
        visit(rows.get(..self.len as usize).unwrap_or(&rows))
    }
}
