//! Reads a single entry and verifies its checksum.
//!
//! The payload comes from a memory map, the batch cache or a positioned read. `faulty` handles
//! failed reads, and the iterator in `entries` shares the functions that read from disk.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;

use super::{PROBE_LEN, Region, STRIDE, missing_entry, segment_slice, span};
use crate::{
    batch::{BATCH_HEADER_LEN, BatchHeader, crc},
    entry::{Entry, Index},
    error::{Error, Evidence, Reason, Result},
    fs::read_full,
    group::{Version, index::RowLocation},
    read::{
        batch_cache::CachedBatch,
        location_cache::CachedLocation,
        lookup::{
            Lookup, PayloadRef, RunLocation, SegmentSlice, find, find_past_damage, find_refill,
        },
        published::PublishedLog,
    },
    segment::Segment,
};

/// For a large batch, the number of locations to cache around the entry that was read.
const CACHED_NEIGHBORS: u64 = 64;

/// Returns the file range `range` from `bytes`, which start at the file offset `base`.
fn slice(bytes: &Bytes, base: u64, range: &Range<u64>) -> Option<Bytes> {
    let from = usize::try_from(range.start.checked_sub(base)?).ok()?;
    let to = usize::try_from(range.end.checked_sub(base)?).ok()?;
    (from <= to && to <= bytes.len()).then(|| bytes.slice(from..to))
}

/// Returns a large payload that a cached batch holds in a separate buffer.
fn large_payload(batch: &CachedBatch, payload: &PayloadRef) -> Option<Bytes> {
    let from = usize::try_from(payload.range.start.checked_sub(batch.offset)?).ok()?;
    batch.bytes.payload(from, usize::try_from(payload.range.end - payload.range.start).ok()?)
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
            let segment = version
                .index
                .sealed_at(index)
                .filter(|_| version.index.refill_location(index).is_none())?;
            let cached = self.locations.get(segment.id(), index)?;
            let range = cached.start as usize..cached.start as usize + cached.len as usize;
            let mapped = segment.mapped().filter(|map| range.end <= map.len());
            let found = mapped.map(|map| map.slice(range)).ok_or_else(|| Arc::clone(segment));
            (version.index.id(index)?, cached, found)
        };
        let payload = match found {
            Ok(bytes) => bytes,
            Err(segment) => {
                let mut bytes = vec![0; cached.len as usize];
                let read = read_full(&*segment.file, &mut bytes, u64::from(cached.start)).ok()?;
                bytes.truncate(read);
                bytes.into()
            }
        };
        (crc::hash(&payload) == cached.crc).then_some(Entry { id, payload })
    }

    /// Reads the entry at `index`, which must be live in `version`.
    pub(crate) fn read(&self, version: &Version, index: Index) -> Result<Entry> {
        self.try_read(version, index).or_else(|e| self.handle_read_error(version, index, e))
    }

    fn try_read(&self, version: &Version, index: Index) -> Result<Entry> {
        if let Some((segment, offset)) = version.index.refill_location(index) {
            return self.read_refill(version, (segment, offset), index);
        }
        let Some(location) = version.index.find(index, version.state.next)? else {
            return Err(missing_entry(self, index));
        };
        let (payload, bytes) = match self.in_memory(&location, index, version.seq) {
            Some(found) => found,
            // One read for small batches, two for large ones.
            None => self.on_disk(
                &location,
                (span(&location).min(PROBE_LEN), PROBE_LEN),
                index,
                |region, run| {
                    Some(self.payload_in_run(&location, (&region.bytes, region.base), run, index))
                },
            )?,
        };
        match bytes {
            None => self.read_payload(location.segment, &payload),
            bytes => self.checked(location.segment, &payload, bytes),
        }
    }

    /// Like [`Self::try_read`], but reads as few unrelated bytes as possible.
    pub(super) fn read_narrow(&self, version: &Version, index: Index) -> Result<Entry> {
        let location = version.index.find(index, version.state.next)?;
        let location = location.filter(|_| version.index.refill_location(index).is_none());
        let Some(location) = location else { return self.try_read(version, index) };
        let least = (BATCH_HEADER_LEN, BATCH_HEADER_LEN);
        let payload = self.on_disk(&location, least, index, |_, run| Some(run.payload(index)))?;
        self.read_payload(location.segment, &payload)
    }

    /// Looks for the entry in the segment's memory map or in the batch cache.
    fn in_memory(
        &self,
        location: &RowLocation<'_>,
        index: Index,
        seq: u64,
    ) -> Option<(PayloadRef, Option<Bytes>)> {
        let segment = location.segment;
        let search = |bytes: &Bytes, base, offset| {
            let view = segment_slice(segment, self.number, (bytes, base));
            let Lookup::Run(run) = find(view, offset, index) else { return None };
            Some(self.payload_in_run(location, (bytes, base), &run, index))
        };
        let from = u64::from(location.row.offset);
        if let Some(map) = segment.mapped() {
            return search(map, 0, from);
        }
        let (between, seq) = location.in_memory(seq);
        // The search needs only the batch headers, so large payloads are not copied.
        let search = |batch: &CachedBatch| {
            let (payload, bytes) = search(&batch.bytes.prefix(), batch.offset, batch.offset)?;
            let bytes = bytes.or_else(|| large_payload(batch, &payload));
            Some((payload, bytes))
        };
        self.shared.recent().find(segment.id(), between, seq, search)
    }

    /// Returns the location of the payload of `index` in `run`, and the payload itself if it lies
    /// within `bytes`, which start at the file offset `base`. Also fills the location cache.
    fn payload_in_run(
        &self,
        location: &RowLocation<'_>,
        (bytes, base): (&Bytes, u64),
        run: &RunLocation<'_>,
        index: Index,
    ) -> (PayloadRef, Option<Bytes>) {
        let view = segment_slice(location.segment, self.number, (bytes, base));
        self.cache_locations(view, location, run, index);
        let payload = run.payload(index);
        let bytes = slice(bytes, base, &payload.range);
        (payload, bytes)
    }

    /// Reads a row from disk until it finds the run that contains `index`, and passes it to `take`.
    /// If `take` returns `None`, retries with the whole batch. The first read has `len` bytes, and
    /// later ones at least `least`.
    pub(super) fn on_disk<T>(
        &self,
        location: &RowLocation<'_>,
        (mut len, least): (usize, usize),
        index: Index,
        take: impl Fn(&Region, &RunLocation<'_>) -> Option<T>,
    ) -> Result<T> {
        let (segment, mut offset) = (location.segment, u64::from(location.row.offset));
        let mut has_searched = false;
        loop {
            let region = self.region(segment, offset, len)?;
            let (at, need) = match find(region.as_slice(segment), offset, index) {
                Lookup::Run(run) => match take(&region, &run) {
                    Some(taken) => return Ok(taken),
                    None => (run.batch, usize::try_from(run.end - run.batch).unwrap_or(STRIDE)),
                },
                Lookup::NeedMore { offset, len } => (offset, len),
                Lookup::BadHeader { offset } => (offset, 0),
            };
            if need > len || need > 0 && at != offset {
                (offset, len) = (at, need.max(least));
                continue;
            }
            // A header is invalid, or a corrupt length has led past the end of the data.
            let found = if has_searched { None } else { self.past_damage(location, index)? };
            let lost = || self.damage(segment, at, index, Reason::BatchHead);
            (offset, len, has_searched) = (found.ok_or_else(lost)?, least, true);
        }
    }

    /// Searches the row for the batch of `index`, skipping corrupt markers and other groups'
    /// batches.
    fn past_damage(&self, location: &RowLocation<'_>, index: Index) -> Result<Option<u64>> {
        let row = u64::from(location.row.offset);
        let region = self.region(location.segment, row, span(location).min(STRIDE))?;
        Ok(find_past_damage(region.as_slice(location.segment), row, index))
    }

    /// Caches locations: those around `index` for a large batch, or the whole row for small
    /// batches.
    fn cache_locations(
        &self,
        view: SegmentSlice<'_>,
        location: &RowLocation<'_>,
        run: &RunLocation<'_>,
        index: Index,
    ) {
        if !location.sealed || location.is_rewritten {
            return;
        }
        if span(location) > PROBE_LEN {
            let first = (index / CACHED_NEIGHBORS * CACHED_NEIGHBORS).max(location.row.first);
            return self.cache_run(
                location,
                run,
                first..(first | (CACHED_NEIGHBORS - 1)).saturating_add(1),
            );
        }
        let (mut offset, mut next) = (u64::from(location.row.offset), location.row.first);
        while next < location.next {
            let Lookup::Run(run) = find(view, offset, next) else { return };
            if !run.is_only_run || run.run.first.index != next {
                return;
            }
            self.cache_run(location, &run, next..Index::MAX);
            (offset, next) = (run.after, run.run.last() + 1);
        }
    }

    /// Caches the locations of the live entries of `run` that are in `wanted`.
    fn cache_run(&self, location: &RowLocation<'_>, run: &RunLocation<'_>, wanted: Range<Index>) {
        let first = run.run.first.index.max(wanted.start);
        let end = (run.run.last() + 1).min(wanted.end).min(location.next);
        if !run.is_only_run {
            return;
        }
        let locations = (first..end).map_while(|index| {
            let PayloadRef { range, crc, .. } = run.payload(index);
            let len = u32::try_from(range.end - range.start).ok()?;
            Some((index, CachedLocation { start: u32::try_from(range.start).ok()?, len, crc }))
        });
        self.locations.put(location.segment.id(), locations);
    }

    fn region(&self, segment: &Segment, base: u64, len: usize) -> Result<Region> {
        let max = segment
            .header
            .read_len_max()
            .min(segment.preallocated_len())
            .max(segment.header.batch_max);
        let max = usize::try_from(max).unwrap_or(usize::MAX).max(STRIDE);
        // Do not read past the sealed length. That data is not part of the log, and a failed
        // writeback may have made it unreadable. (A version from before the failure may still point
        // there.)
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

    pub(super) fn read_refill(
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

    /// Returns the location of the payload that refills `index` in the batch at `offset`, and the
    /// payload itself if it was read along with the header.
    pub(super) fn find_refill(
        &self,
        version: &Version,
        (segment, offset): (&Segment, u32),
        index: Index,
    ) -> Result<(PayloadRef, Option<Bytes>)> {
        let (salt, offset) = (segment.header.salt, u64::from(offset));
        let search = |bytes: &Bytes, base| {
            let payload =
                find_refill(segment_slice(segment, self.number, (bytes, base)), offset, index)?;
            let bytes = slice(bytes, base, &payload.range);
            Some((payload, bytes))
        };
        let here = (offset, offset + 1);
        // The batch may not have been written to the file yet.
        let recent = self.shared.recent().find(segment.id(), here, version.seq, |batch| {
            let (payload, bytes) = search(&batch.bytes.prefix(), batch.offset)?;
            let bytes = bytes.or_else(|| large_payload(batch, &payload));
            Some((payload, bytes))
        });
        if let Some(found) = recent {
            return Ok(found);
        }
        let mut len = PROBE_LEN;
        loop {
            let region = self.region(segment, offset, len)?;
            if let Some(found) = search(&region.bytes, region.base) {
                return Ok(found);
            }
            let header = region
                .bytes
                .get(..BATCH_HEADER_LEN)
                .and_then(|b| BatchHeader::peek(b, salt, offset));
            match header.map(|header| header.metadata_len()).filter(|need| *need > len) {
                Some(need) if region.bytes.len() == len => len = need,
                _ => return Err(self.damage(segment, offset, index, Reason::BatchHead)),
            }
        }
    }

    /// Returns the entry if its payload is complete and matches the checksum.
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

    pub(super) fn damage(
        &self,
        segment: &Segment,
        offset: u64,
        index: Index,
        reason: Reason,
    ) -> Error {
        Error::corrupt(&segment.path, offset, reason, Evidence::Sealed)
            .with_entries(Some((index, index)))
    }
}
