//! Reads a single entry and verifies its checksum.
//!
//! The payload comes from a memory map or a positioned read. `faulty` handles
//! failed reads, and the iterator in `entries` shares the functions that read from disk.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;

use super::{PROBE_LEN, STRIDE, missing_entry};
use crate::{
    batch::{
        BATCH_HEADER_LEN, BatchHeader, LARGE_BATCH_LEN, crc, packed::LastBlock, stored::StoredEntry,
    },
    entry::{Entry, Index},
    envelope::Mode,
    error::{Error, Evidence, Reason, Result},
    fs::{SECTOR, disk::is_unreadable, read_full},
    group::{
        Version,
        index::{RowLocation, read_len::footprint},
    },
    read::{
        location_cache::CachedLocation,
        lookup::{Lookup, PayloadRef, Region, RunLocation},
        published::PublishedLog,
    },
    segment::Segment,
};

/// For a large batch, the number of locations to cache around the entry that was read.
const CACHED_NEIGHBORS: u64 = 64;

/// The sizes of the reads that search a row.
#[derive(Clone, Copy)]
pub(super) struct ReadLens {
    pub(super) first: usize,
    /// The minimum size of a read that continues the search at a later batch.
    pub(super) later: usize,
}

impl PayloadRef {
    /// Attaches the payload if `region` contains it.
    pub(super) fn in_region(self, region: &Region) -> Self {
        Self { bytes: region.get(&self.range).map(|bytes| region.bytes.slice_ref(bytes)), ..self }
    }

    /// Copies the payload if `is_wasteful`, which means that its buffer consists mostly of other
    /// data. The returned entry then does not keep that buffer alive. Large payloads are not
    /// copied, because they normally have a buffer of their own.
    pub(super) fn copied_if(self, is_wasteful: bool) -> Self {
        let copies = is_wasteful && self.in_block.is_none() && self.len() < LARGE_BATCH_LEN as u64;
        let copy = |bytes: Bytes| if copies { Bytes::copy_from_slice(&bytes) } else { bytes };
        Self { bytes: self.bytes.map(copy), ..self }
    }

    fn len(&self) -> u64 {
        self.range.end - self.range.start
    }
}

impl PublishedLog {
    /// Fast path: returns the entry at `index` if its location is cached and its checksum matches.
    /// On any failure, the caller falls back to [`Self::read`], which diagnoses it.
    pub(super) fn read_cached(&self, index: Index) -> Option<Entry> {
        // `found` is the mapped payload, or else the segment to read it from.
        let (id, cached, found) = {
            // Nothing in this block waits, so hold the lock instead of cloning the version.
            let version = self.newest();
            if index < version.state.first || index >= version.state.next {
                return None;
            }
            // The slow path clears the record of a faulty entry that turns out to be readable.
            if self.faulty.next_from(index) == index {
                return None;
            }
            let segment = version
                .index
                .sealed_at(index)
                .filter(|_| version.index.refill_location(index).is_none())?;
            let cached = self.locations()?.get(segment.id(), index)?;
            // The batch has passed its digest, but possibly before the damage.
            if segment.verified.has_damage() {
                return None;
            }
            let range = cached.start as usize..cached.start as usize + cached.len as usize;
            let mapped = segment.mapped().filter(|map| range.end <= map.len());
            let found = mapped.map(|map| map.slice(range)).ok_or_else(|| Arc::clone(segment));
            (version.index.id(index)?, cached, found)
        };
        let payload = match found {
            Ok(bytes) => bytes,
            Err(segment) => {
                let mut bytes = vec![0; cached.len as usize];
                // A short read fails the checksum, and the slow path then completes it.
                let read = segment.file.read_at(&mut bytes, u64::from(cached.start)).ok()?;
                bytes.truncate(read);
                bytes.into()
            }
        };
        (crc::hash(&payload) == cached.crc).then_some(Entry { id, payload })
    }

    /// Reads the entry at `index`, which must be live in `version`.
    pub(crate) fn read(&self, version: &Version, index: Index) -> Result<Entry> {
        let stored =
            self.try_read(version, index).or_else(|e| self.handle_read_error(version, index, e))?;
        self.finish_read(version, stored)
    }

    /// Decodes an entry whose checksum has been verified.
    #[inline]
    pub(super) fn finish_read(&self, version: &Version, stored: StoredEntry) -> Result<Entry> {
        let index = stored.entry.id.index;
        let entry = match self.mode {
            Mode::Plain => stored.entry,
            _ => self.decode(version, stored, &mut self.shared.codec.decoder())?,
        };
        self.record_success(version, index);
        Ok(entry)
    }

    /// Like [`Self::read`], but does not decode the entry, and does not record or retry a failure.
    pub(super) fn try_read(&self, version: &Version, index: Index) -> Result<StoredEntry> {
        if let Some((segment, offset)) = version.index.refill_location(index) {
            return self.read_payload(segment, self.find_refill(segment, offset, index)?);
        }
        let location = self.locate(version, index)?;
        if let Some(payload) = self.in_rejected_batch(&location, index) {
            return self.read_payload(location.segment, payload);
        }
        let in_map = self.in_map(&location, index, |region, run| {
            self.cache_locations(region, &location, run, index);
            run.payload(index).in_region(region)
        });
        let payload = match in_map {
            Some(payload) => payload,
            None => {
                // One read for small batches, two for large ones.
                let lens = ReadLens { first: location.probe_len(PROBE_LEN), later: PROBE_LEN };
                self.on_disk(&location, lens, index, |region, run| {
                    self.cache_locations(region, &location, run, index);
                    let payload = run.payload(index).in_region(region);
                    let is_wasteful = region.bytes.len() > footprint(1, payload.len());
                    payload.copied_if(is_wasteful)
                })?
            }
        };
        self.read_payload(location.segment, payload)
    }

    /// Returns the index row of `index`, which must be live in `version`.
    pub(super) fn locate<'a>(&self, version: &'a Version, index: Index) -> Result<RowLocation<'a>> {
        let found = version.index.find(index, version.state.next)?;
        let mut location = found.ok_or_else(|| missing_entry(self, index))?;
        // The writer may have replaced the entries since. A rewrite does not advance `version.seq`.
        if !location.sealed && !location.is_rewritten {
            location.seq_max = version.seq;
        }
        Ok(location)
    }

    /// Finds the payload of `index` with as few reads of unrelated bytes as possible.
    pub(super) fn find_payload<'a>(
        &self,
        version: &'a Version,
        index: Index,
    ) -> Result<(&'a Segment, PayloadRef)> {
        if let Some((segment, offset)) = version.index.refill_location(index) {
            return Ok((segment, self.find_refill(segment, offset, index)?));
        }
        let location = self.locate(version, index)?;
        if let Some(payload) = self.in_rejected_batch(&location, index) {
            return Ok((location.segment, payload));
        }
        let lens = ReadLens { first: BATCH_HEADER_LEN, later: BATCH_HEADER_LEN };
        let find =
            |at: &RowLocation<'_>| self.on_disk(at, lens, index, |_, run| run.payload(index));
        let payload = find(&location).or_else(|e| match &e {
            Error::Io { source, .. } if is_unreadable(source) && !location.is_rewritten => {
                find(&self.skip_bad_sectors(location, index).ok_or(e)?)
            }
            _ => Err(e),
        })?;
        Ok((location.segment, payload))
    }

    /// Advances `location` to the batch that contains `index`, past unreadable sectors.
    fn skip_bad_sectors<'a>(
        &self,
        mut location: RowLocation<'a>,
        index: Index,
    ) -> Option<RowLocation<'a>> {
        let row = u64::from(location.row.offset);
        let end = location.bounds().end.min(row + PROBE_LEN as u64);
        let mut bytes = Vec::new();
        let mut at = row;
        while at < end {
            let next = (at + 1).next_multiple_of(SECTOR).min(end);
            let len = usize::try_from(next - at).ok()?;
            // An unreadable sector counts as zeros, which are no valid header.
            if let Ok(sector) = self.read_region(location.segment, at, len) {
                bytes.extend_from_slice(&sector.bytes);
            }
            bytes.resize(usize::try_from(next - row).ok()?, 0);
            at = next;
        }
        let found =
            self.region(location.segment, bytes.into(), row).find_past_damage(row, index)?;
        location.row.offset = u32::try_from(found).ok().filter(|_| found > row)?;
        Some(location)
    }

    /// Searches the segment's memory map for the run that contains `index`, and passes it to `take`.
    pub(super) fn in_map<T>(
        &self,
        location: &RowLocation<'_>,
        index: Index,
        take: impl Fn(&Region, &RunLocation<'_>) -> T,
    ) -> Option<T> {
        let region = self.region(location.segment, location.segment.mapped()?.clone(), 0);
        let run = region.find_complete(location.row.offset.into(), index, location.bounds())?;
        Some(take(&region, &run))
    }

    /// Reads a row from disk until it finds the run that contains `index`, and passes it to `take`.
    pub(super) fn on_disk<T>(
        &self,
        location: &RowLocation<'_>,
        lens: ReadLens,
        index: Index,
        take: impl Fn(&Region, &RunLocation<'_>) -> T,
    ) -> Result<T> {
        let segment = location.segment;
        let row = u64::from(location.row.offset);
        let mut offset = row;
        let mut len = lens.first;
        let mut has_searched_past_damage = false;
        loop {
            let region = self.read_region(segment, offset, len)?;
            let (at, need) = match region.find(offset, index, location.bounds()) {
                Lookup::Run(run) => {
                    // The digest needs all of the batch, so one read can serve the payloads too.
                    let batch_len = usize::try_from(run.end - run.batch).unwrap_or(usize::MAX);
                    if !segment.verify_in_memory(run.batch, || region.tail(run.batch))
                        && (run.end > region.end() && batch_len <= STRIDE)
                        && (lens.later > BATCH_HEADER_LEN && !segment.verified.has_damage())
                    {
                        let whole = self.read_region(segment, run.batch, batch_len)?;
                        if let Some(run) = whole.find_complete(run.batch, index, location.bounds())
                        {
                            segment.verify_in_memory(run.batch, || &whole.bytes);
                            return Ok(take(&whole, &run));
                        }
                    }
                    return Ok(take(&region, &run));
                }
                Lookup::NeedMore { offset, len } => (offset, len),
                Lookup::BadHeader { offset } => (offset, 0),
            };
            if location.is_rewritten && at != row {
                // A rewritten entry is in the first batch of its row, unless it was abandoned.
                return Err(corrupt_entry(segment, row, index, Reason::BatchHead));
            }
            if need > len || need > 0 && at != offset {
                len = if at == offset { need } else { need.max(lens.later) };
                offset = at;
                continue;
            }
            // A header is invalid, or a corrupt length has led past the end of the data. Search the
            // row once more, skipping the corrupt batches. Its first entry is in no later batch.
            let mut found = None;
            if !has_searched_past_damage && index > location.row.first {
                let region = self.read_region(segment, row, location.span().min(STRIDE))?;
                found = region.find_past_damage(row, index);
            }
            let lost = || corrupt_entry(segment, at, index, Reason::BatchHead);
            offset = found.ok_or_else(lost)?;
            len = lens.later;
            has_searched_past_damage = true;
        }
    }

    /// Caches payload locations after a read of `index`. If the index row is longer than
    /// `PROBE_LEN`, it caches the neighbors of `index` in `run`, and otherwise the whole row. Also
    /// caches the batch's header if that is large.
    fn cache_locations(
        &self,
        region: &Region,
        location: &RowLocation<'_>,
        run: &RunLocation<'_>,
        index: Index,
    ) {
        self.shared.headers.remember(location, region, run);
        if !location.sealed || location.is_rewritten || self.locations().is_none() {
            return;
        }
        if location.span() > PROBE_LEN {
            let first = (index / CACHED_NEIGHBORS * CACHED_NEIGHBORS).max(location.row.first);
            let end = (first | (CACHED_NEIGHBORS - 1)).saturating_add(1);
            return self.cache_run(location, (region, run), first..end);
        }
        let mut offset = u64::from(location.row.offset);
        let mut next = location.row.first;
        while next < location.next {
            let Lookup::Run(run) = region.find(offset, next, location.bounds()) else { return };
            if !run.is_only_run || run.run.first.index != next {
                return;
            }
            self.cache_run(location, (region, &run), next..Index::MAX);
            offset = run.after;
            next = run.run.last() + 1;
        }
    }

    /// Caches the locations of the live entries of `run` that are in `wanted`.
    fn cache_run(
        &self,
        location: &RowLocation<'_>,
        (region, run): (&Region, &RunLocation<'_>),
        wanted: Range<Index>,
    ) {
        debug_assert!(
            location.sealed && !location.is_rewritten,
            "the locations in {:?} of segment {} can change",
            location.row,
            location.segment.id()
        );
        let first = run.run.first.index.max(wanted.start);
        let end = (run.run.last() + 1).min(wanted.end).min(location.next);
        let is_verified =
            || location.segment.verify_in_memory(run.batch, || region.tail(run.batch));
        if !run.is_only_run || !run.blocks.is_empty() || !is_verified() {
            return;
        }
        let locations = (first..end).map_while(|index| {
            let PayloadRef { range, crc, .. } = run.payload(index);
            let len = u32::try_from(range.end - range.start).ok()?;
            Some((index, CachedLocation { start: u32::try_from(range.start).ok()?, len, crc }))
        });
        if let Some(cache) = self.locations() {
            cache.put(location.segment.id(), locations);
        }
    }

    /// Wraps the `bytes` at offset `base` of a segment, for a search for this group's entries.
    pub(super) fn region(&self, segment: &Segment, bytes: Bytes, base: u64) -> Region {
        let salt = segment.header.salt;
        let format = segment.header.format;
        Region { bytes, base, salt, format, mode: self.mode, group: self.number }
    }

    /// Reads up to `len` bytes at offset `base` of a segment.
    pub(super) fn read_region(&self, segment: &Segment, base: u64, len: usize) -> Result<Region> {
        let max = segment
            .header
            .read_len_max()
            .min(segment.preallocated_len())
            .max(segment.header.batch_max);
        let max = usize::try_from(max).unwrap_or(usize::MAX).max(STRIDE);
        let left = usize::try_from(segment.readable_len(base)).unwrap_or(usize::MAX);
        let mut bytes = vec![0; len.min(max).min(left)];
        let read = read_full(&segment.contents(), &mut bytes, base)
            .map_err(|e| Error::io("read", &segment.path, e))?;
        bytes.truncate(read);
        Ok(self.region(segment, bytes.into(), base))
    }

    /// Returns the entry if its payload matches the checksum and its batch the digest. The payload is
    /// read from `segment` unless it is already in memory.
    pub(super) fn read_payload(
        &self,
        segment: &Segment,
        payload: PayloadRef,
    ) -> Result<StoredEntry> {
        self.read_next_payload(segment, payload, &mut LastBlock::default())
    }

    /// Like [`Self::read_payload`], for one of several payloads of `segment` that may share a block.
    #[inline(always)]
    pub(super) fn read_next_payload(
        &self,
        segment: &Segment,
        payload: PayloadRef,
        last: &mut LastBlock,
    ) -> Result<StoredEntry> {
        let PayloadRef { id, batch, is_cached, range, in_block, crc, checksum, bytes } = payload;
        let len = usize::try_from(range.end - range.start).unwrap_or(usize::MAX);
        let corrupt = || corrupt_entry(segment, range.start, id.index, Reason::Payload);
        let is_verified =
            || segment.verify_batch(batch).map_err(|e| Error::io("read", &segment.path, e));
        if len > 0 && !is_cached && !is_verified()? {
            return Err(corrupt());
        }
        let read = || match bytes {
            Some(bytes) => Ok(bytes),
            None => self.read_region(segment, range.start, len).map(|region| region.bytes),
        };
        let payload = match in_block {
            None => Some(read()?).filter(|payload| payload.len() == len),
            Some(in_block) => {
                if !last.is_at(range.start) {
                    last.load(range.start, &read()?, in_block);
                }
                last.take(in_block)
            }
        };
        if let Some(payload) = payload.filter(|payload| crc::hash(payload) == crc) {
            return Ok(StoredEntry { entry: Entry { id, payload }, checksum });
        }
        if !is_cached && !segment.verified.has_damage() {
            segment.verified.distrust_all();
        }
        Err(corrupt())
    }

    /// Finds the payload that refills `index` in the batch at `offset`.
    pub(super) fn find_refill(
        &self,
        segment: &Segment,
        offset: u32,
        index: Index,
    ) -> Result<PayloadRef> {
        let offset = u64::from(offset);
        let region = self.read_sections(segment, offset)?;
        segment.verify_in_memory(offset, || &region.bytes);
        let payload = region.find_refill(offset, index).map(|payload| payload.in_region(&region));
        payload.ok_or_else(|| corrupt_entry(segment, offset, index, Reason::BatchHead))
    }

    /// Reads at least the header and the sections of the batch at `offset`.
    pub(super) fn read_sections(&self, segment: &Segment, offset: u64) -> Result<Region> {
        let region = self.read_region(segment, offset, PROBE_LEN)?;
        match BatchHeader::peek(&region.bytes, region.salt, offset) {
            Some(header) if header.metadata_len() > PROBE_LEN => {
                self.read_region(segment, offset, header.metadata_len())
            }
            _ => Ok(region),
        }
    }
}

/// Returns the error for corruption at `offset` that makes the entry `index` unreadable.
fn corrupt_entry(segment: &Segment, offset: u64, index: Index, reason: Reason) -> Error {
    Error::corrupt(&segment.path, offset, reason, Evidence::Sealed)
        .with_entries(Some((index, index)))
}
