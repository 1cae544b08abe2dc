//! The interface through which the core reads a log, and the size limit of one read.
//!
//! A lookup returns a [`Lookup`]. The term of a faulty entry is still known, so elections and the
//! consistency check are unaffected by it.

use std::ops::Range;

use hardlog::{Entry, EntryId, Index, Term};

/// The result of a lookup by index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lookup<T> {
    /// The requested value.
    Present(T),
    /// The entry was trimmed, and a snapshot covers it.
    Trimmed,
    /// The index is past the end of the log.
    Beyond,
    /// The entry exists, but its payload cannot be read.
    Faulty,
}

impl<T> Lookup<T> {
    /// Returns the value, if it is present.
    pub fn present(self) -> Option<T> {
        match self {
            Self::Present(value) => Some(value),
            Self::Trimmed | Self::Beyond | Self::Faulty => None,
        }
    }
}

/// The entries that the driver has written, durable or not.
pub trait LogView {
    /// The first index in the log, or one past the last index if the log is empty.
    fn first_index(&self) -> Index;
    /// The id of the last entry. For an empty log, this is the id of the entry before the first
    /// index, or all zeros if there never was one.
    fn last_id(&self) -> EntryId;
    /// The term of an entry in the log, or of the one just before the first. Never `Faulty`.
    fn term_at(&self, index: Index) -> Lookup<Term>;
    /// The longest prefix of the non-empty `range` that is intact and fits in `bytes_max`. Returns
    /// at least one entry if the first is present.
    fn entries(&self, range: Range<Index>, bytes_max: u64) -> Lookup<Vec<Entry>>;
}

/// The size of an entry for the purpose of limits: its payload plus its maximum overhead in a
/// batch, which is a row and, if the term changes, a new section. A message adds less.
pub(crate) fn entry_bytes(entry: &Entry) -> u64 {
    entry.payload.len() as u64 + 56
}

/// Limits the entries in one message. Every sender counts with this, because a receiver's limits
/// apply to whole messages and batches, and not only to the payloads in them.
#[derive(Debug)]
pub(crate) struct SizeLimit {
    bytes_max: u64,
    bytes: u64,
}

impl SizeLimit {
    pub(crate) fn new(bytes_max: u64) -> Self {
        Self { bytes_max, bytes: 0 }
    }

    /// Counts `entry`, and returns whether it fits. The first one always does.
    pub(crate) fn admits(&mut self, entry: &Entry) -> bool {
        let is_first = self.bytes == 0;
        self.bytes += entry_bytes(entry);
        is_first || self.bytes <= self.bytes_max
    }
}
