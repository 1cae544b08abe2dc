//! The basic Raft types: index, term, entry id and entry.

use bytes::Bytes;

/// Position of an entry in the log. Any value from 0 to [`INDEX_MAX`].
pub type Index = u64;

/// Raft's election term (§5.1 of the paper).
pub type Term = u64;

/// The largest index an entry may have; `u64::MAX` is left free so that "one past the end" exists.
pub const INDEX_MAX: Index = u64::MAX - 1;

/// Uniquely identifies an entry by its index, its term and an application-defined tag.
///
/// `tag` is 0 in standard Raft. The openraft adapter stores the leader's node id in it. The
/// id of a snapshot may have tag 0 in place of the tag of its last entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct EntryId {
    /// Position in the log.
    pub index: Index,
    /// Term of the leader that created the entry.
    pub term: Term,
    /// Defined by the application. The log compares it like the term but never interprets it.
    pub tag: u64,
}

impl EntryId {
    /// An id with tag 0.
    #[must_use]
    pub const fn new(index: Index, term: Term) -> Self {
        Self { index, term, tag: 0 }
    }
}

/// One entry of the log: an id and opaque bytes.
///
/// Cloning is cheap: the payload is reference-counted and never copied.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Entry {
    /// The entry's id.
    pub id: EntryId,
    /// The entry's data, which may be empty. The log's [`Mode`](crate::Mode) decides how it is
    /// stored.
    pub payload: Bytes,
}

impl Entry {
    /// Creates an entry from an [`EntryId`], whose named fields avoid mixing up index and term.
    #[must_use]
    pub fn with_id(id: EntryId, payload: impl Into<Bytes>) -> Self {
        Self { id, payload: payload.into() }
    }

    /// An entry with tag 0.
    #[must_use]
    pub fn new(index: Index, term: Term, payload: impl Into<Bytes>) -> Self {
        Self { id: EntryId::new(index, term), payload: payload.into() }
    }

    /// Position in the log.
    #[must_use]
    pub const fn index(&self) -> Index {
        self.id.index
    }

    /// Term of the leader that created the entry.
    #[must_use]
    pub const fn term(&self) -> Term {
        self.id.term
    }

    /// Returns a copy of the entry that owns its payload.
    ///
    /// A payload returned by the log can keep neighboring entries or a mapped segment in memory.
    /// Detach entries that you keep for a long time.
    #[must_use]
    pub fn detach(&self) -> Self {
        Self { id: self.id, payload: Bytes::copy_from_slice(&self.payload) }
    }
}

/// A faulty entry: its id is known, but its payload is damaged.
///
/// Fetch the entry from a peer and pass it to [`Log::refill`](crate::Log::refill).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct FaultyEntry {
    /// The entry's id.
    pub id: EntryId,
    /// The CRC-32 of the payload before compression and encryption, or `None` if the stored
    /// checksum is damaged too or cannot be trusted. The log of the openraft adapter omits it too,
    /// because each node encodes an entry itself. In an encrypted log, it reveals information about
    /// the payload.
    pub checksum: Option<u32>,
}

impl FaultyEntry {
    /// Describes a faulty entry.
    #[must_use]
    pub const fn new(id: EntryId, checksum: Option<u32>) -> Self {
        Self { id, checksum }
    }

    /// Whether `entry` has this id and, if the checksum is known, this checksum. In a log without
    /// terms, that [does not prove](crate::Log::refill) that it is the lost entry.
    #[must_use]
    pub fn matches(&self, entry: &Entry) -> bool {
        let is_same = |checksum| crc32fast::hash(&entry.payload) == checksum;
        entry.id == self.id && self.checksum.is_none_or(is_same)
    }
}

/// Uniquely identifies a log: 16 random bytes, chosen at creation and stored in all its files.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct LogId(pub [u8; 16]);

impl LogId {
    /// Derives a group's id from the directory's id. Group 0 has the directory's id. A group that
    /// is removed and added again gets a new number, and therefore a new id.
    pub(crate) fn of_group(mut self, group: u32) -> Self {
        for (byte, number) in self.0.iter_mut().zip(group.to_le_bytes()) {
            *byte ^= number;
        }
        self
    }
}

impl std::fmt::Display for LogId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl std::fmt::Debug for LogId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "LogId({self})")
    }
}
