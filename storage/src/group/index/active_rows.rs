//! The index rows of the active segment, which versions share.
//!
//! An append changes or adds only the last row, so each version holds its newest few rows itself. With
//! many groups, most appends then touch no other memory. The rows before those never change, so
//! versions share one vector of them and each sees a prefix of it. A truncation cannot shorten that
//! vector, because older versions still read it. It moves the remaining rows to a [`Table`] and
//! starts a new vector, so each row moves at most twice.
//!
//! INVARIANT: the first indexes and the offsets of the rows both increase strictly.

use std::{
    fmt,
    sync::{Arc, PoisonError, RwLock},
};

use super::{BYTES_UNKNOWN, IndexRow, find, row_of, table::Table};
use crate::entry::Index;

/// The most rows that a version holds itself.
const RECENT_MAX: usize = 4;

/// The rows of the active segment. A clone is an immutable snapshot.
#[derive(Clone, Default)]
pub(super) struct ActiveRows {
    /// First index of the first row.
    pub(super) first: Option<Index>,
    /// The rows that started before the last truncation.
    settled: Table<IndexRow>,
    /// The later rows, of which this version sees the first `shared_len`.
    shared: Option<Arc<RwLock<Vec<IndexRow>>>>,
    shared_len: u32,
    /// The rows after those. There is at least one if `shared_len` is not 0.
    recent: [IndexRow; RECENT_MAX],
    recent_len: u32,
}

/// The number of rows since the last truncation, and the payload size of the last one.
#[derive(Clone, Copy, Debug)]
pub(super) struct RowsEnd {
    first: Option<Index>,
    len: u32,
    last_bytes: u32,
}

impl fmt::Debug for ActiveRows {
    /// Shows only the rows that this version sees.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ActiveRows")
            .field("first", &self.first)
            .field("rows", &self.to_vec())
            .finish()
    }
}

impl ActiveRows {
    /// Appends `row` if `starts_row` returns true for the last row, and otherwise adds its payload
    /// size to the last row. Returns whether `row` was appended.
    pub(super) fn add(
        &mut self,
        row: IndexRow,
        starts_row: impl FnOnce(Option<&IndexRow>) -> bool,
    ) -> bool {
        let last = self.recent().last().or_else(|| self.settled.last());
        let starts_row = starts_row(last);
        debug_assert!(
            last.is_none_or(|last| last.precedes(&row, starts_row)),
            "{row:?} does not follow {last:?}"
        );
        self.first.get_or_insert(row.first);
        if starts_row {
            if self.recent().len() == RECENT_MAX {
                self.share_recent();
            }
            self.recent[self.recent_len as usize] = row;
            self.recent_len += 1;
            return true;
        }
        // The size of the last settled row is unknown, so there is nothing to add to it.
        let last = self.recent[..self.recent_len as usize].last_mut();
        if let Some(last) = last.filter(|last| last.bytes != BYTES_UNKNOWN) {
            last.bytes = last.bytes.saturating_add(row.bytes);
        }
        false
    }

    /// Moves the recent rows, of which there are [`RECENT_MAX`], to the shared vector.
    fn share_recent(&mut self) {
        let mut rows =
            self.shared.get_or_insert_default().write().unwrap_or_else(PoisonError::into_inner);
        debug_assert_eq!(rows.len(), self.shared_len as usize, "only the newest version adds rows");
        rows.extend_from_slice(&self.recent);
        self.shared_len += std::mem::take(&mut self.recent_len);
    }

    fn recent(&self) -> &[IndexRow] {
        &self.recent[..self.recent_len as usize]
    }

    pub(super) fn end(&self) -> RowsEnd {
        let last_bytes = self.recent().last().map_or(0, |last| last.bytes);
        RowsEnd { first: self.first, len: self.shared_len + self.recent_len, last_bytes }
    }

    /// Hides the rows that were added since `end` was taken.
    pub(super) fn restore_end(&mut self, end: RowsEnd) {
        debug_assert!(end.len <= self.end().len, "the rows were truncated after {end:?}");
        self.first = end.first;
        let Some(last) = end.len.checked_sub(1) else {
            self.shared_len = 0;
            self.recent_len = 0;
            return;
        };
        if last < self.shared_len {
            self.recent[0] = self.with_shared(|rows| rows[last as usize]);
            self.shared_len = last;
        }
        self.recent_len = end.len - self.shared_len;
        self.recent[(last - self.shared_len) as usize].bytes = end.last_bytes;
    }

    /// Removes the entries from `from` on. Older versions keep them.
    pub(super) fn truncate(&mut self, from: Index) {
        let shared = self.shared.take().unwrap_or_default();
        let shared = shared.read().unwrap_or_else(PoisonError::into_inner);
        let appended = shared.iter().take(self.shared_len as usize);
        let appended = appended.chain(&self.recent[..self.recent_len as usize]);
        for &row in appended.take_while(|row| row.first < from) {
            self.settled.insert(row);
        }
        self.shared_len = 0;
        self.recent_len = 0;
        self.settled.remove(from..=Index::MAX);
        if let Some(&last) = self.settled.last() {
            self.settled.insert(IndexRow::truncated(last.first, last.offset));
        }
        self.first = self.first.filter(|&first| first < from);
    }

    /// Returns the row that contains `index`, and the following row.
    pub(super) fn find(&self, index: Index) -> Option<(IndexRow, Option<IndexRow>)> {
        let recent = self.recent();
        if recent.first().is_some_and(|row| row.first <= index) {
            return find(recent, index);
        }
        let (row, after) = self.with_shared(|shared| {
            find(shared, index).or_else(|| {
                let row = self.settled.at_or_before(index)?;
                let after = self.settled.at_or_after(row.first + 1).or(shared.first());
                Some((*row, after.copied()))
            })
        })?;
        Some((row, after.or(recent.first().copied())))
    }

    /// Calls `visit` with the rows from the one that contains `index`, or else from the first.
    pub(super) fn with_rows_from<T>(
        &self,
        index: Index,
        visit: impl FnOnce(&mut dyn Iterator<Item = &IndexRow>) -> T,
    ) -> T {
        let recent = self.recent();
        if let Some(at) = row_of(recent, index) {
            return visit(&mut recent[at..].iter());
        }
        self.with_shared(|shared| match row_of(shared, index) {
            Some(at) => visit(&mut shared[at..].iter().chain(recent)),
            None => {
                let from = self.settled.at_or_before(index).map_or(0, |row| row.first);
                visit(&mut self.settled.iter_from(from).chain(shared).chain(recent))
            }
        })
    }

    pub(super) fn to_vec(&self) -> Vec<IndexRow> {
        let mut rows: Vec<IndexRow> = self.settled.iter().copied().collect();
        rows.reserve_exact(self.end().len as usize);
        self.with_shared(|shared| rows.extend_from_slice(shared));
        rows.extend_from_slice(self.recent());
        rows
    }

    fn with_shared<T>(&self, visit: impl FnOnce(&[IndexRow]) -> T) -> T {
        let Some(shared) = self.shared.as_ref().filter(|_| self.shared_len > 0) else {
            return visit(&[]);
        };
        let rows = shared.read().unwrap_or_else(PoisonError::into_inner);
        visit(&rows[..self.shared_len as usize])
    }
}
