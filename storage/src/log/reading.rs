//! The methods of [`Log`] that read it. They delegate to its [`LogReader`].

use std::ops::Range;

use bytes::Bytes;

use super::Log;
use crate::{
    batch::Class,
    entry::{Entry, EntryId, Index, Term},
    error::Result,
    hard_state::HardState,
    read::{Entries, LogReader},
};

/// # Reading
impl Log {
    /// The first index. If the log is empty, the index of the next entry.
    #[must_use]
    pub fn first_log_index(&self) -> Index {
        self.reader.first_log_index()
    }

    /// The last index, or `None` if the log is empty.
    #[must_use]
    pub fn last_log_index(&self) -> Option<Index> {
        self.reader.last_log_index()
    }

    /// One past the last index.
    #[must_use]
    pub fn next_log_index(&self) -> Index {
        self.reader.next_log_index()
    }

    /// The entry at `index`; see [`LogReader::at`].
    ///
    /// # Errors
    /// `Trimmed`, `BeyondEnd`, `Faulty`, `Corrupt`, `Io`.
    pub fn at(&self, index: Index) -> Result<Entry> {
        self.reader.at(index)
    }

    /// The entries of `range`; see [`LogReader::entries`].
    #[must_use]
    pub fn entries(&self, range: Range<Index>, max_bytes: u64) -> Entries {
        self.reader.entries(range, max_bytes)
    }

    /// The term of the entry at `index`, which may also be the index just before the first.
    ///
    /// # Errors
    /// `Trimmed`, `BeyondEnd`.
    pub fn term_at(&self, index: Index) -> Result<Term> {
        self.reader.term_at(index)
    }

    /// The id of the entry at `index`, which may also be the index just before the first.
    ///
    /// # Errors
    /// `Trimmed`, `BeyondEnd`.
    pub fn id_at(&self, index: Index) -> Result<EntryId> {
        self.reader.id_at(index)
    }

    /// The id of the last entry. If the log is empty, the same as [`Log::prev_id`].
    #[must_use]
    pub fn last_id(&self) -> Option<EntryId> {
        self.reader.last_id()
    }

    /// The id of the entry just before the first one, if known.
    #[must_use]
    pub fn prev_id(&self) -> Option<EntryId> {
        self.reader.prev_id()
    }

    /// Term, vote and commit as last written.
    #[must_use]
    pub fn hard_state(&self) -> HardState {
        self.reader.hard_state()
    }

    /// A metadata slot.
    #[must_use]
    pub fn meta(&self, key: u64) -> Option<Bytes> {
        self.reader.meta(key)
    }

    /// All metadata slots, in the order of their keys.
    #[must_use]
    pub fn metas(&self) -> Vec<(u64, Class, Bytes)> {
        self.reader.metas()
    }

    /// A reader for other threads.
    #[must_use]
    pub fn reader(&self) -> LogReader {
        self.reader.clone()
    }
}
