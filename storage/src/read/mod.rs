//! The read path, which runs concurrently with the writer.
//!
//! Recent batches come from the active segment's ring, and older ones from positioned reads. With
//! `ReadMode::Mapped`, a sealed segment is memory-mapped once the scrubber has read all of it.
//! `group::index` finds the file range of an entry, `lookup` finds the entry in that range, and
//! `fetch` or a `cursor` reads it. In a compressed or encrypted directory, `decode` then restores
//! the payload from its envelope.
//!
//! INVARIANT: the payload checksum is verified on every read, whatever the source of the bytes.
//! The digest of the batch has passed too (`verify`).
//!
//! INVARIANT: each call and each iterator reads a single published version, so it never mixes
//! entries from before and after a truncation. The bytes of a version never change on disk, and its
//! files stay readable.

pub(crate) mod block_shares;
pub(crate) mod cached_copy;
mod cursor;
mod decode;
mod entries;
pub(crate) mod faulty;
mod fetch;
mod header_cache;
pub(crate) mod live_batches;
pub(crate) mod location_cache;
mod lone;
pub(crate) mod lookup;
mod neighbor_cache;

pub(crate) mod published;
mod recent;
pub(crate) mod replay;
pub(crate) mod runs;
pub(crate) mod scanned;
mod verify;

use std::{ops::Range, sync::Arc};

use bytes::Bytes;

use crate::{
    batch::{Class, SnapshotMark, state::LogState},
    entry::{Entry, EntryId, FaultyEntry, Index, Term},
    envelope::Mode,
    error::{Error, Evidence, Reason, Result},
    group::Version,
    hard_state::{HardState, data_loss::DataLoss},
    read::published::PublishedLog,
    space::live::ENTRY_OVERHEAD,
};

pub use entries::Entries;

/// Limit on the first read for a single entry. It is enough for an index row of small batches, or
/// for one large batch header with its sections.
const PROBE_LEN: usize = 8 << 10;
/// Limit on an iterator's later reads. A read of this size is always allowed.
const STRIDE: usize = 256 << 10;
/// Limit on an iterator's first read, because many callers want only a few entries.
const FIRST_STRIDE: usize = 32 << 10;
/// Size of the hard state in [`LogReader::live_bytes`]: term, vote and commit index.
const HARD_STATE_BYTES: u64 = 24;

/// A handle for reading a log concurrently with its writer.
///
/// Writes are visible immediately, even before they are durable.
///
/// ```
/// # let dir = tempfile::tempdir().unwrap();
/// use hardlog::{Entry, Log, Options};
///
/// let mut log = Log::create(dir.path().join("n1"), Options::new())?;
/// let reader = log.reader();
/// log.append(&[Entry::new(1, 1, "x")])?;
/// let seen = std::thread::spawn(move || reader.at(1)).join().unwrap()?;
/// assert_eq!(seen.payload, "x");
/// # Ok::<(), hardlog::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct LogReader {
    pub(crate) published: Arc<PublishedLog>,
}

impl LogReader {
    /// The age of the oldest write, sync or rotation in progress in this directory, if any.
    ///
    /// Takes no lock, so a health check can call it while the disk is stalled.
    #[must_use]
    pub fn oldest_pending_io(&self) -> Option<std::time::Duration> {
        self.published.shared.pending_io.oldest()
    }

    /// Returns how the directory stores payloads. The mode does not change while it is open.
    #[must_use]
    pub fn mode(&self) -> Mode {
        self.published.shared.codec.encoding().directory_mode()
    }

    /// Returns the first index of the log.
    #[must_use]
    pub fn first_log_index(&self) -> Index {
        self.published.version().state.first
    }

    /// Returns the last index, or `None` if the log is empty.
    #[must_use]
    pub fn last_log_index(&self) -> Option<Index> {
        let state = &self.published.version().state;
        // In an empty log, `last` may still name a trimmed entry.
        state.last.filter(|_| !state.is_empty()).map(|id| id.index)
    }

    /// Returns the index of the next entry to be appended.
    #[must_use]
    pub fn next_log_index(&self) -> Index {
        self.published.version().state.next
    }

    /// Returns the ID of the last entry. If the log is empty, returns [`Self::prev_id`].
    #[must_use]
    pub fn last_id(&self) -> Option<EntryId> {
        self.published.version().state.last_id()
    }

    /// Returns the ID of the entry just before the first index, if it is known.
    #[must_use]
    pub fn prev_id(&self) -> Option<EntryId> {
        self.published.version().state.prev_id()
    }

    /// Returns the most recently written term, vote and commit index.
    #[must_use]
    pub fn hard_state(&self) -> HardState {
        self.published.version().state.hard_state
    }

    /// Returns the value of a metadata slot.
    #[must_use]
    pub fn meta(&self, key: u64) -> Option<Bytes> {
        self.published.slot_value(key, self.published.version().state.slots.get(&key)?)
    }

    /// Returns all metadata slots, sorted by key.
    #[must_use]
    pub fn metas(&self) -> Vec<(u64, Class, Bytes)> {
        let version = self.published.version();
        let value = |key, slot| self.published.slot_value(key, slot);
        let slots = version.state.slots.iter();
        slots.filter_map(|(&key, slot)| Some((key, slot.class, value(key, slot)?))).collect()
    }

    /// Returns the most recent snapshot mark.
    #[must_use]
    pub fn snapshot_mark(&self) -> Option<SnapshotMark> {
        self.published.version().state.mark
    }

    /// Returns the log's record of its losses; see [`Log::data_loss`](crate::Log::data_loss).
    #[must_use]
    pub fn data_loss(&self) -> Option<DataLoss> {
        let version = self.published.version();
        let value = |key, class| {
            let slot = version.state.slots.get(&key).filter(|slot| slot.class == class)?;
            self.published.slot_value(key, slot)
        };
        let in_slots =
            DataLoss::in_slots(|key| value(key, Class::Ordered), |key| value(key, Class::Promise));
        version.state.data_loss().max(in_slots)
    }

    /// Returns the lowest index that a recovery may have lost, until the application clears it with
    /// [`Batch::acknowledge_loss`](crate::Batch::acknowledge_loss).
    #[must_use]
    pub fn maybe_lost(&self) -> Option<Index> {
        self.published.version().state.maybe_lost
    }

    /// Returns the entry at `index`. Its payload may share memory with the log; see
    /// [`Entry::detach`].
    ///
    /// # Errors
    /// `Trimmed` or `BeyondEnd` if `index` is out of range, `Faulty` or `Corrupt` if the entry is
    /// damaged, and `Io` if the read fails.
    pub fn at(&self, index: Index) -> Result<Entry> {
        if let Some(entry) = self.published.read_cached(index) {
            return Ok(entry);
        }
        let version = self.published.version();
        check_in_range(&version, index)?;
        let entry = self.published.read_without_header(&version, index);
        entry.unwrap_or_else(|| self.published.read(&version, index))
    }

    /// Returns the faulty entries found so far by recovery, reads and the scrubber, in index order.
    ///
    /// An entry is faulty if its ID is known but its payload is corrupt or unreadable. Reading it
    /// fails until [`Log::refill`](crate::Log::refill) restores it with a copy from a peer.
    ///
    /// An I/O error makes an entry faulty after three failures that are at least a second apart.
    #[must_use]
    pub fn faulty_entries(&self) -> Vec<FaultyEntry> {
        self.published.faulty_entries()
    }

    /// Returns the ID of the entry at `index`, which may also be the entry just before the first
    /// index. Does no I/O.
    ///
    /// # Errors
    /// `Trimmed`, `BeyondEnd`.
    pub fn id_at(&self, index: Index) -> Result<EntryId> {
        id_in(&self.published, &self.published.version(), index)
    }

    /// Returns the term of the entry at `index`, which may also be the entry just before the first
    /// index.
    ///
    /// # Errors
    /// `Trimmed`, `BeyondEnd`.
    pub fn term_at(&self, index: Index) -> Result<Term> {
        self.id_at(index).map(|id| id.term)
    }

    /// Returns an iterator over the entries in `range`.
    ///
    /// It stops at the end of the log, or before the payloads would exceed `max_bytes`. Payloads
    /// count with the length that they were written with, even if they are stored compressed. The
    /// first entry is returned regardless of its size. Later writes do not affect the iterator.
    ///
    /// It therefore keeps all of the log's current segments open. Drop it soon, because a trim frees
    /// neither their space nor their descriptors until then.
    #[must_use]
    pub fn entries(&self, range: Range<Index>, max_bytes: u64) -> Entries {
        Entries::new(Arc::clone(&self.published), self.published.version(), range, max_bytes)
    }

    /// Reads the entries in `range`, and returns the bytes that each payload takes on disk.
    pub(crate) fn stored_lens(&self, range: Range<Index>) -> impl Iterator<Item = Result<u64>> {
        self.entries(range, u64::MAX).with_all_headers().stored_lens()
    }

    /// Returns the total length of the sealed segments whose entries all lie in `range`, without
    /// reading a file. Unlike [`live_bytes`](Self::live_bytes), it includes batch headers and
    /// padding, which can take a page for each write. A segment also counts in full if other groups
    /// have written to it.
    #[must_use]
    pub fn segment_bytes(&self, range: Range<Index>) -> u64 {
        self.published.version().index.segment_bytes(range)
    }

    /// Returns the logical size of the log: its payloads, plus 16 bytes per entry and 24 for the
    /// hard state. A compressed payload counts with its compressed length. This is not the disk
    /// space that the files use.
    ///
    /// This reads only the batches that were partly trimmed or truncated. If a truncation or another
    /// rewrite has split a batch of rewritten entries, they count with its mean entry size.
    #[must_use]
    pub fn live_bytes(&self) -> u64 {
        let version = self.published.version();
        let LogState { first, next, .. } = version.state;
        let mut bytes = (next - first).saturating_mul(ENTRY_OVERHEAD) + HARD_STATE_BYTES;
        let mut at = first;
        let overhead = self.published.mode.envelope_overhead() as u64;
        // If the index rows cannot be loaded, only the per-entry overhead is counted.
        for location in version.index.row_locations(first, next).unwrap_or_default() {
            // The total of a row that starts earlier includes other entries.
            let total = || version.index.rewritten_bytes(at).or(location.row.payload_bytes());
            let known = (location.row.first == at).then(total).flatten();
            // This is an estimate, so an unreadable entry counts as empty.
            let measure = || self.stored_lens(at..location.next).filter_map(Result::ok).sum();
            let stored = known.unwrap_or_else(measure);
            bytes += stored.saturating_sub((location.next - at).saturating_mul(overhead));
            at = location.next;
        }
        bytes
    }
}

/// # Errors
/// `Trimmed`, `BeyondEnd`.
fn check_in_range(version: &Version, index: Index) -> Result<()> {
    let LogState { first, next, .. } = version.state;
    if index < first {
        return Err(Error::Trimmed { index, first });
    }
    if index >= next {
        return Err(Error::BeyondEnd { index, next });
    }
    Ok(())
}

/// # Errors
/// `Trimmed`, `BeyondEnd`.
fn id_in(published: &PublishedLog, version: &Version, index: Index) -> Result<EntryId> {
    if let Some(prev) = version.state.prev_id().filter(|prev| prev.index == index) {
        return Ok(prev);
    }
    check_in_range(version, index)?;
    version.index.id(index).ok_or_else(|| missing_entry(published, index))
}

fn missing_entry(published: &PublishedLog, index: Index) -> Error {
    Error::corrupt(&published.shared.root, 0, Reason::Entries, Evidence::Chain)
        .with_entries(Some((index, index)))
}

#[cfg(test)]
mod tests;
