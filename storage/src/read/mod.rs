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
pub(crate) mod location_cache;
pub(crate) mod lookup;
pub(crate) mod published;

use std::{ops::Range, sync::Arc};

use bytes::Bytes;

use crate::{
    batch::{BATCH_HEADER_LEN, BatchHeader, Class, SnapshotMark, crc, groups::GroupNumber},
    entry::{Entry, EntryId, Index, Lack, Term},
    error::{Error, Evidence, Reason, Result},
    fs::read_full,
    group::{Version, index::RowLocation},
    hard_state::HardState,
    read::{
        batch_cache::CachedBatch,
        location_cache::CachedLocation,
        lookup::{
            Lookup, PayloadRef, RunLocation, SegmentSlice, find, find_past_damage, find_refill,
        },
        published::PublishedLog,
    },
    segment::{Segment, header::SegmentHeader},
};

pub use entries::Entries;

/// First read of a positioned `at`: a row of small batches, or the head of a large one.
const PROBE_LEN: usize = 8 << 10;
/// Of a large batch, so many entries around the one that is read are noted.
const NOTED: u64 = 64;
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

/// The bytes at `place` of the file, of which `bytes` begin at `base`.
fn slice(bytes: &Bytes, base: u64, place: &Range<u64>) -> Option<Bytes> {
    let from = usize::try_from(place.start.checked_sub(base)?).ok()?;
    let to = usize::try_from(place.end.checked_sub(base)?).ok()?;
    (from <= to && to <= bytes.len()).then(|| bytes.slice(from..to))
}

/// A long payload of a batch in memory.
fn long(kept: &CachedBatch, payload: &PayloadRef) -> Option<Bytes> {
    let from = usize::try_from(payload.range.start.checked_sub(kept.offset)?).ok()?;
    kept.bytes.payload(from, usize::try_from(payload.range.end - payload.range.start).ok()?)
}

impl PublishedLog {
    /// The entry at `index`, if it is known where it lies and its bytes check. Whatever is not right
    /// is left to [`Self::read`], which finds out what it is.
    fn read_known(&self, index: Index) -> Option<Entry> {
        // The bytes, or the file that has them.
        let (id, place, found) = {
            // No copy of the version is taken: nothing in here waits for anything.
            let version = self.newest();
            if index < version.state.first || index >= version.state.next {
                return None;
            }
            let segment = version
                .index
                .sealed_at(index)
                .filter(|_| version.index.refill_location(index).is_none())?;
            let place = self.locations.get(segment.id(), index)?;
            let range = place.start as usize..place.start as usize + place.len as usize;
            let mapped = segment.mapped().filter(|map| range.end <= map.len());
            let found = mapped.map(|map| map.slice(range)).ok_or_else(|| Arc::clone(segment));
            (version.index.id(index)?, place, found)
        };
        let payload = match found {
            Ok(bytes) => bytes,
            Err(segment) => {
                let mut bytes = vec![0; place.len as usize];
                let read = read_full(&*segment.file, &mut bytes, u64::from(place.start)).ok()?;
                bytes.truncate(read);
                bytes.into()
            }
        };
        (crc::hash(&payload) == place.crc).then_some(Entry { id, payload })
    }

    /// The entry at `index` of the window of `version`.
    pub(crate) fn read(&self, version: &Version, index: Index) -> Result<Entry> {
        self.try_read(version, index).or_else(|e| self.handle_read_error(version, index, e))
    }

    fn try_read(&self, version: &Version, index: Index) -> Result<Entry> {
        if let Some((segment, offset)) = version.index.refill_location(index) {
            return self.read_refill(version, (segment, offset), index);
        }
        let Some(stretch) = version.index.find(index, version.state.next)? else {
            return Err(missing_entry(self, index));
        };
        let (payload, bytes) = match self.in_memory(&stretch, index, version.seq) {
            Some(found) => found,
            // One read for small batches, two for large ones.
            None => self.on_disk(
                &stretch,
                (span(&stretch).min(PROBE_LEN), PROBE_LEN),
                index,
                |region, run| Some(self.found(&stretch, (&region.bytes, region.base), run, index)),
            )?,
        };
        match bytes {
            None => self.read_payload(stretch.segment, &payload),
            bytes => self.checked(stretch.segment, &payload, bytes),
        }
    }

    /// As [`Self::try_read`], with as few other bytes as can be.
    fn read_narrow(&self, version: &Version, index: Index) -> Result<Entry> {
        let stretch = version.index.find(index, version.state.next)?;
        let stretch = stretch.filter(|_| version.index.refill_location(index).is_none());
        let Some(stretch) = stretch else { return self.try_read(version, index) };
        let least = (BATCH_HEADER_LEN, BATCH_HEADER_LEN);
        let payload = self.on_disk(&stretch, least, index, |_, run| Some(run.payload(index)))?;
        self.read_payload(stretch.segment, &payload)
    }

    /// From the map or from the recent batches.
    fn in_memory(
        &self,
        stretch: &RowLocation<'_>,
        index: Index,
        seq: u64,
    ) -> Option<(PayloadRef, Option<Bytes>)> {
        let segment = stretch.segment;
        let look = |bytes: &Bytes, base, offset| {
            let piece = segment_slice(segment, self.number, (bytes, base));
            let Lookup::Run(run) = find(piece, offset, index) else { return None };
            Some(self.found(stretch, (bytes, base), &run, index))
        };
        let from = u64::from(stretch.row.offset);
        if let Some(map) = segment.mapped() {
            return look(map, 0, from);
        }
        let (between, seq) = stretch.in_memory(seq);
        // The heads of batches say enough: long payloads stay where they are.
        let look = |kept: &CachedBatch| {
            let (payload, bytes) = look(&kept.bytes.prefix(), kept.offset, kept.offset)?;
            let bytes = bytes.or_else(|| long(kept, &payload));
            Some((payload, bytes))
        };
        self.shared.recent().find(segment.id(), between, seq, look)
    }

    /// Where the payload of `index` lies, which is one of `run`; and its bytes, if they are among these,
    /// which begin at `base` of the file.
    fn found(
        &self,
        stretch: &RowLocation<'_>,
        (bytes, base): (&Bytes, u64),
        run: &RunLocation<'_>,
        index: Index,
    ) -> (PayloadRef, Option<Bytes>) {
        let piece = segment_slice(stretch.segment, self.number, (bytes, base));
        self.cache_locations(piece, stretch, run, index);
        let payload = run.payload(index);
        let bytes = slice(bytes, base, &payload.range);
        (payload, bytes)
    }

    /// Reads a stretch, `len` bytes at first and then `least`, up to the run that holds `index`; and more of
    /// its batch, until `take` has enough.
    fn on_disk<T>(
        &self,
        stretch: &RowLocation<'_>,
        (mut len, least): (usize, usize),
        index: Index,
        take: impl Fn(&Region, &RunLocation<'_>) -> Option<T>,
    ) -> Result<T> {
        let (segment, mut offset) = (stretch.segment, u64::from(stretch.row.offset));
        let lost = |offset| Err(self.damage(segment, offset, index, Reason::BatchHead));
        loop {
            let region = self.region(segment, offset, len)?;
            let (at, need) = match find(region.as_slice(segment), offset, index) {
                Lookup::Run(run) => match take(&region, &run) {
                    Some(taken) => return Ok(taken),
                    None => (run.batch, usize::try_from(run.end - run.batch).unwrap_or(STRIDE)),
                },
                Lookup::NeedMore { offset, len } => (offset, len),
                Lookup::BadHeader { offset: at } => match self.past_damage(stretch, index)? {
                    Some(batch) if batch > offset => (batch, least),
                    _ => return lost(at),
                },
            };
            if at == offset && need <= len {
                return lost(offset);
            }
            (offset, len) = (at, need.max(least));
        }
    }

    /// The batch of the row that holds `index`, if only damage of markers or of others' batches hides it.
    fn past_damage(&self, stretch: &RowLocation<'_>, index: Index) -> Result<Option<u64>> {
        let row = u64::from(stretch.row.offset);
        let region = self.region(stretch.segment, row, span(stretch).min(STRIDE))?;
        Ok(find_past_damage(region.as_slice(stretch.segment), row, index))
    }

    /// Notes where entries lie: of a large batch those around `index`, of small ones all of the row.
    fn cache_locations(
        &self,
        piece: SegmentSlice<'_>,
        stretch: &RowLocation<'_>,
        run: &RunLocation<'_>,
        index: Index,
    ) {
        if !stretch.sealed || stretch.is_rewritten {
            return;
        }
        if span(stretch) > PROBE_LEN {
            let first = (index / NOTED * NOTED).max(stretch.row.first);
            return self.note_run(stretch, run, first..(first | (NOTED - 1)).saturating_add(1));
        }
        let (mut offset, mut next) = (u64::from(stretch.row.offset), stretch.row.first);
        while next < stretch.next {
            let Lookup::Run(run) = find(piece, offset, next) else { return };
            if !run.is_only_run || run.run.first.index != next {
                return;
            }
            self.note_run(stretch, &run, next..Index::MAX);
            (offset, next) = (run.after, run.run.last() + 1);
        }
    }

    /// Notes those entries of a run that lie within `wanted` and count here.
    fn note_run(&self, stretch: &RowLocation<'_>, run: &RunLocation<'_>, wanted: Range<Index>) {
        let first = run.run.first.index.max(wanted.start);
        let end = (run.run.last() + 1).min(wanted.end).min(stretch.next);
        if !run.is_only_run {
            return;
        }
        let places = (first..end).map_while(|index| {
            let PayloadRef { range: place, crc, .. } = run.payload(index);
            let len = u32::try_from(place.end - place.start).ok()?;
            Some((index, CachedLocation { start: u32::try_from(place.start).ok()?, len, crc }))
        });
        self.locations.put(stretch.segment.id(), places);
    }

    fn region(&self, segment: &Segment, base: u64, len: usize) -> Result<Region> {
        let max = segment
            .header
            .read_len_max()
            .min(segment.preallocated_len())
            .max(segment.header.batch_max);
        let max = usize::try_from(max).unwrap_or(usize::MAX).max(STRIDE);
        // Not beyond P: a failed writeback may have made sectors there unreadable, and they count for
        // nothing. (A version from before the failure may still point there.)
        let left = match segment.sealed() {
            Some((end, _)) if base < end => usize::try_from(end - base).unwrap_or(usize::MAX),
            _ => usize::MAX,
        };
        let mut bytes = vec![0; len.min(max).min(left)];
        let read = read_full(&*segment.file, &mut bytes, base)
            .map_err(|e| Error::io("read", &segment.path, e))?;
        bytes.truncate(read);
        Ok(Region { bytes: bytes.into(), base, number: self.number })
    }

    fn read_payload(&self, segment: &Segment, payload: &PayloadRef) -> Result<Entry> {
        let len = usize::try_from(payload.range.end - payload.range.start).unwrap_or(usize::MAX);
        let region = self.region(segment, payload.range.start, len)?;
        self.checked(segment, payload, slice(&region.bytes, region.base, &payload.range))
    }

    fn read_refill(
        &self,
        version: &Version,
        (segment, offset): (&Segment, u32),
        index: Index,
    ) -> Result<Entry> {
        match self.find_refill(version, (segment, offset), index)? {
            (payload, None) => self.read_payload(segment, &payload),
            (payload, bytes) => self.checked(segment, &payload, bytes),
        }
    }

    /// Where the payload lies that refilled `index`, in the batch at `offset`; and its bytes, if they were
    /// read too.
    fn find_refill(
        &self,
        version: &Version,
        (segment, offset): (&Segment, u32),
        index: Index,
    ) -> Result<(PayloadRef, Option<Bytes>)> {
        let (salt, offset) = (segment.header.salt, u64::from(offset));
        let look = |bytes: &Bytes, base| {
            let payload =
                find_refill(segment_slice(segment, self.number, (bytes, base)), offset, index)?;
            let bytes = slice(bytes, base, &payload.range);
            Some((payload, bytes))
        };
        let here = (offset, offset + 1);
        // It may not be in the file yet.
        let recent = self.shared.recent().find(segment.id(), here, version.seq, |kept| {
            let (payload, bytes) = look(&kept.bytes.prefix(), kept.offset)?;
            let bytes = bytes.or_else(|| long(kept, &payload));
            Some((payload, bytes))
        });
        if let Some(found) = recent {
            return Ok(found);
        }
        let mut len = PROBE_LEN;
        loop {
            let region = self.region(segment, offset, len)?;
            if let Some(found) = look(&region.bytes, region.base) {
                return Ok(found);
            }
            let head = region
                .bytes
                .get(..BATCH_HEADER_LEN)
                .and_then(|b| BatchHeader::peek(b, salt, offset));
            match head.map(|head| head.metadata_len()).filter(|need| *need > len) {
                Some(need) if region.bytes.len() == len => len = need,
                _ => return Err(self.damage(segment, offset, index, Reason::BatchHead)),
            }
        }
    }

    /// The entry, if its bytes are all there and check.
    fn checked(
        &self,
        segment: &Segment,
        payload: &PayloadRef,
        bytes: Option<Bytes>,
    ) -> Result<Entry> {
        match bytes.filter(|bytes| crc::hash(bytes) == payload.crc) {
            Some(bytes) => Ok(Entry { id: payload.id, payload: bytes }),
            None => {
                let (offset, index) = (payload.range.start, payload.id.index);
                Err(self.damage(segment, offset, index, Reason::Payload))
            }
        }
    }

    fn damage(&self, segment: &Segment, offset: u64, index: Index, reason: Reason) -> Error {
        Error::corrupt(&segment.path, offset, reason, Evidence::Sealed)
            .with_entries(Some((index, index)))
    }
}

/// Bytes from the beginning of a row to that of the next.
fn span(stretch: &RowLocation<'_>) -> usize {
    stretch.end.map_or(usize::MAX, |end| (end - stretch.row.offset) as usize)
}

#[cfg(test)]
mod tests;
