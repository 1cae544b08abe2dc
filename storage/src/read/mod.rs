//! Concurrent reads: recent batches from memory, older ones by position, or, where `ReadMode::Mapped` was
//! chosen, from a map once the scrubber has read the sealed segment whole.
//!
//! Above: callers on any thread. Below: `index` (where), `lookup` (which bytes), `recent`, `segment`.
//! INVARIANT: the payload's checksum is verified on each read, wherever the bytes came from.
//! INVARIANT: one call, and one iterator, reads one published version: never old entries followed
//! by new ones. The bytes of a version never change on disk, and its files stay open.

pub(crate) mod batch_cache;
mod entries;
pub(crate) mod faulty;
mod fetch;
pub(crate) mod location_cache;
pub(crate) mod lookup;
pub(crate) mod published;

use std::{ops::Range, sync::Arc};

use bytes::Bytes;

use crate::{
    batch::{Class, SnapshotMark, groups::GroupNumber},
    entry::{Entry, EntryId, Index, Lack, Term},
    error::{Error, Evidence, Reason, Result},
    group::{Version, index::RowLocation},
    hard_state::HardState,
    read::{lookup::SegmentSlice, published::PublishedLog},
    segment::{Segment, header::SegmentHeader},
};

pub use entries::Entries;

/// First read of a positioned `at`: a row of small batches, or the head of a large one.
const PROBE_LEN: usize = 8 << 10;
/// Reads of an iterator that goes on, and what a read may always take.
const STRIDE: usize = 256 << 10;
/// Its first read at most: many want a few entries only.
const FIRST_STRIDE: usize = 32 << 10;
/// What an entry counts besides its payload in [`LogReader::live_bytes`]: index and term.
const ENTRY_OVERHEAD: u64 = 16;
/// What the hard state counts: term, vote, commit.
const HARD_STATE_BYTES: u64 = 24;

/// Reads a log while its owner writes; sees each write at once, durable or not.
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

    /// First index of the window.
    #[must_use]
    pub fn first_log_index(&self) -> Index {
        self.published.version().state.first
    }

    /// Last index; None while the window is empty.
    #[must_use]
    pub fn last_log_index(&self) -> Option<Index> {
        let version = self.published.version();
        version.state.last.map(|id| id.index).filter(|_| !version.state.is_empty())
    }

    /// One past the last index.
    #[must_use]
    pub fn next_log_index(&self) -> Index {
        self.published.version().state.next
    }

    /// Id of the last entry; of the one just before the window while that is empty.
    #[must_use]
    pub fn last_id(&self) -> Option<EntryId> {
        self.published.version().state.last_id()
    }

    /// Id of the entry just before the window, if known.
    #[must_use]
    pub fn prev_id(&self) -> Option<EntryId> {
        self.published.version().state.prev
    }

    /// Term, vote and commit as last written.
    #[must_use]
    pub fn hard_state(&self) -> HardState {
        self.published.version().state.hard_state
    }

    /// A metadata slot.
    #[must_use]
    pub fn meta(&self, key: u64) -> Option<Bytes> {
        self.published.version().state.slots.get(&key).map(|slot| slot.value.clone())
    }

    /// All metadata slots, in the order of their keys.
    #[must_use]
    pub fn metas(&self) -> Vec<(u64, Class, Bytes)> {
        let version = self.published.version();
        let slots = version.state.slots.iter();
        slots.map(|(&key, slot)| (key, slot.class, slot.value.clone())).collect()
    }

    /// The newest snapshot mark.
    #[must_use]
    pub fn snapshot_mark(&self) -> Option<SnapshotMark> {
        self.published.version().state.mark
    }

    /// Lowest index that an earlier open may have lost; None once acknowledged.
    #[must_use]
    pub fn maybe_lost(&self) -> Option<Index> {
        self.published.version().state.maybe_lost
    }

    /// The entry at `index`. Its payload shares memory with the log: see [`Entry::detach`].
    ///
    /// # Errors
    /// `Trimmed`, `BeyondEnd`; `Faulty` or `Corrupt` where the bytes are damaged; `Io`.
    pub fn at(&self, index: Index) -> Result<Entry> {
        if let Some(entry) = self.published.read_known(index) {
            return Ok(entry);
        }
        let version = self.published.version();
        check_in_range(&version, index)?;
        self.published.read(&version, index)
    }

    /// The entries of the window whose bytes are known to be bad, in order: what an open, reads and the
    /// scrubber have found. A read of such an entry fails. [`Log::refill`](crate::Log::refill) closes the
    /// hole once somebody has sent the entry.
    ///
    /// An error of the disk counts as damage once it came three times, with a second between.
    #[must_use]
    pub fn lacks(&self) -> Vec<Lack> {
        self.published.faulty_entries()
    }

    /// Id of the entry at `index`, also of the one just before the window. Never touches the disk.
    ///
    /// # Errors
    /// `Trimmed`, `BeyondEnd`.
    pub fn id_at(&self, index: Index) -> Result<EntryId> {
        id_in(&self.published, &self.published.version(), index)
    }

    /// Term of the entry at `index`, also of the one just before the window.
    ///
    /// # Errors
    /// `Trimmed`, `BeyondEnd`.
    pub fn term_at(&self, index: Index) -> Result<Term> {
        self.id_at(index).map(|id| id.term)
    }

    /// The entries of `range`, cut at the end of the log and after `max_bytes` of payload, but with
    /// at least one entry. Reads one version of the log to its end.
    #[must_use]
    pub fn entries(&self, range: Range<Index>, max_bytes: u64) -> Entries {
        let version = self.published.version();
        let end = range.end.min(version.state.next);
        Entries {
            published: Arc::clone(&self.published),
            version,
            next: range.start,
            end,
            budget: max_bytes,
            first: true,
            run: None,
        }
    }

    /// Logical bytes of the window: payloads, 16 bytes for each entry, 24 for the hard state.
    /// Counts what a log of this content needs, not what the files take.
    #[must_use]
    pub fn live_bytes(&self) -> u64 {
        let version = self.published.version();
        let (first, next) = (version.state.first, version.state.next);
        let mut bytes = (next - first).saturating_mul(ENTRY_OVERHEAD) + HARD_STATE_BYTES;
        let mut at = first;
        // What cannot be told for now, since an index cannot be read, counts its overhead alone.
        for stretch in version.index.row_locations(first, next).unwrap_or_default() {
            let whole = stretch.row.first == at;
            let known = stretch.row.payload_bytes().filter(|_| whole);
            bytes += known.unwrap_or_else(|| {
                let cut = self.entries(at..stretch.next, u64::MAX);
                cut.filter_map(Result::ok).map(|entry| entry.payload.len() as u64).sum()
            });
            at = stretch.next;
        }
        bytes
    }
}

/// # Errors
/// `Trimmed`, `BeyondEnd`.
fn check_in_range(version: &Version, index: Index) -> Result<()> {
    let (first, next) = (version.state.first, version.state.next);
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
    if let Some(prev) = version.state.prev.filter(|prev| prev.index == index) {
        return Ok(prev);
    }
    check_in_range(version, index)?;
    version.index.id(index).ok_or_else(|| missing_entry(published, index))
}

fn missing_entry(published: &PublishedLog, index: Index) -> Error {
    Error::corrupt(&published.shared.root, 0, Reason::Entries, Evidence::Chain)
        .with_entries(Some((index, index)))
}

/// A piece of a segment, in memory.
#[derive(Clone, Debug)]
struct Region {
    bytes: Bytes,
    base: u64,
    /// Whose entries are looked for in it.
    number: GroupNumber,
}

impl Region {
    fn as_slice<'a>(&'a self, segment: &Segment) -> SegmentSlice<'a> {
        segment_slice(segment, self.number, (&self.bytes, self.base))
    }

    fn end(&self) -> u64 {
        self.base + self.bytes.len() as u64
    }
}

/// Bytes of a segment that begin at `base`, in which entries of a group are looked for.
fn segment_slice<'a>(
    segment: &Segment,
    number: GroupNumber,
    (bytes, base): (&'a [u8], u64),
) -> SegmentSlice<'a> {
    let SegmentHeader { salt, groups, .. } = segment.header;
    SegmentSlice { bytes, base, salt, group: groups.then_some(number) }
}

/// Bytes from the beginning of a row to that of the next.
fn span(stretch: &RowLocation<'_>) -> usize {
    stretch.end.map_or(usize::MAX, |end| (end - stretch.row.offset) as usize)
}

#[cfg(test)]
mod tests;
