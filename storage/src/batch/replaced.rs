//! Decides which entries of a batch the same batch replaces.
//!
//! A run replaces all entries of its group's earlier runs from its first index on, even those after
//! its own end. Without terms, a replaced entry has the same id as the live one, and it may have
//! the same CRC, so only this rule tells them apart.
//!
//! ```text
//!   first run    2 3 4 5     live: 2
//!   second run     3 4       live: 3 4
//! ```
//!
//! Each function takes the runs of one group in one batch, in the order of their sections.
//! Rewritten runs are in index order, and so replace nothing.

use crate::{batch::EntryRun, entry::Index};

/// Returns whether `later` replaces the entry `index` of an earlier run.
pub(super) fn is_replaced_by(index: Index, later: &EntryRun<'_>) -> bool {
    later.first.index <= index
}

/// Takes the first index and the end of each run, and lowers the ends to exclude replaced entries.
/// A run without live entries then ends at or before its first index.
#[inline]
pub(crate) fn exclude_replaced<'a>(runs: impl DoubleEndedIterator<Item = (Index, &'a mut Index)>) {
    let mut replaced_from = Index::MAX;
    for (first, end) in runs.rev() {
        *end = replaced_from.min(*end);
        replaced_from = replaced_from.min(first);
    }
}

/// Finds the run with the live entry of one index, in a single pass without an allocation.
pub(crate) struct RunSearch<T> {
    index: Index,
    found: Option<T>,
    end: Index,
}

impl<T> RunSearch<T> {
    pub(crate) const fn new(index: Index) -> Self {
        Self { index, found: None, end: 0 }
    }

    /// Adds the next run. `describe` is called if it contains the index.
    #[inline]
    pub(crate) fn push(&mut self, run: &EntryRun<'_>, describe: impl FnOnce() -> T) {
        if run.first.index <= self.index && self.index <= run.last() {
            self.found = Some(describe());
            self.end = run.last() + 1;
        } else {
            self.end = self.end.min(run.first.index);
        }
    }

    /// Returns the description of the run, and the end of its live entries.
    #[inline]
    pub(crate) fn finish(self) -> Option<(T, Index)> {
        if self.index < self.end { Some((self.found?, self.end)) } else { None }
    }
}
