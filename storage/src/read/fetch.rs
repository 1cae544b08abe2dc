//! Reads a single entry and verifies its checksum.
//!
//! The payload comes from a memory map or a positioned read. `faulty` handles
//! failed reads, and the iterator in `entries` shares the functions that read from disk.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;

use super::{PROBE_LEN, STRIDE, missing_entry};
use crate::{
    batch::{BATCH_HEADER_LEN, BatchHeader, crc, packed::LastBlock, stored::StoredEntry},
    entry::{Entry, Index},
    error::{Error, Evidence, Reason, Result},
    group::{
        Version,
        index::{RowLocation, read_len::footprint},
    },
    read::{
        location_cache::CachedLocation,
        lookup::{Lookup, PayloadRef, Region, RunLocation},
        published::PublishedLog,
    },
    segment::{Segment, header::SegmentHeader, read_up_to, whole_batch::read_readable},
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

impl PublishedLog {
    /// Fast path: returns the entry at `index` if its location is cached and its checksum matches.
    /// On any failure, the caller falls back to [`Self::read`], which diagnoses it.
    pub(super) fn read_cached(&self, index: Index) -> Option<Entry> {
        // `found` is the mapped payload, or else the segment to read it from.
        let (id, cached, found) = {
            // Nothing in this block waits, so hold the lock instead of cloning the version.
            let version = self.newest();
            // The slow path clears the record of a faulty entry that turns out to be readable.
            if !(version.state.first..version.state.next).contains(&index)
                || self.needs_lookup(&version, index)
            {
                return None;
            }
            // The batch has passed its digest, but possibly before the damage.
            let segment = version.index.sealed_at(index).filter(|it| !it.verified.has_damage())?;
            let cached = self.locations()?.get(segment.id(), index)?;
            let range = cached.start as usize..cached.start as usize + cached.len as usize;
            let mapped = segment.mapped().filter(|map| range.end <= map.len());
            let found = mapped.map(|map| map.slice(range)).ok_or_else(|| Arc::clone(segment));
            (version.index.id(index)?, cached, found)
        };
        let payload = match found {
            Ok(bytes) => bytes,
            Err(segment) => {
                read_up_to(&*segment.file, cached.start.into(), cached.len as usize).ok()?.into()
            }
        };
        (payload.len() == cached.len as usize && crc::hash(&payload) == cached.crc)
            .then_some(Entry { id, payload })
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
        let entry = self.decode(version, stored, &mut None)?;
        self.record_success(version, index);
        Ok(entry)
    }

    /// Like [`Self::read`], but does not decode the entry, and does not record or retry a failure.
    pub(super) fn try_read(&self, version: &Version, index: Index) -> Result<StoredEntry> {
        let mut held = None;
        let (segment, payload) = self.find_payload_by(version, index, |location| {
            // One read for small batches, two for large ones.
            let lens = ReadLens { first: location.probe_len(PROBE_LEN), later: PROBE_LEN };
            let (region, run) = self.on_disk(&location, lens, index)?;
            self.cache_locations(&region, &location, &run, index);
            let payload = region.payload(&run, index);
            let is_wasteful = region.bytes.len() > footprint(1, payload.len() as u64);
            held = Some((region, is_wasteful && location.segment.mapped().is_none()));
            Ok(payload)
        })?;
        self.read_payload(
            segment,
            &payload,
            held.as_ref().map(|(region, copies)| (region, *copies)),
        )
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

    /// Returns the batch that has refilled the live entry `index`, or else the first one of its row.
    pub(super) fn start_of_search<'a>(
        &self,
        version: &'a Version,
        index: Index,
    ) -> Result<(&'a Arc<Segment>, u32)> {
        let row = || self.locate(version, index).map(|found| (found.segment, found.row.offset));
        version.index.refill_location(index).map_or_else(row, Ok)
    }

    /// Finds the payload of `index` with as few reads of unrelated bytes as possible.
    pub(super) fn find_payload<'a>(
        &self,
        version: &'a Version,
        index: Index,
    ) -> Result<(&'a Segment, PayloadRef)> {
        self.find_payload_by(version, index, |location| {
            self.find_in_row(&location, index).or_else(|e| {
                let may_skip = e.is_unreadable() && !location.is_rewritten;
                let rest = may_skip.then(|| self.skip_bad_sectors(location, index)).flatten();
                self.find_in_row(&rest.ok_or(e)?, index)
            })
        })
    }

    /// Finds the payload of `index` in a row, and reads only headers and sections.
    pub(super) fn find_in_row(
        &self,
        location: &RowLocation<'_>,
        index: Index,
    ) -> Result<PayloadRef> {
        let lens = ReadLens { first: BATCH_HEADER_LEN, later: BATCH_HEADER_LEN };
        self.on_disk(location, lens, index).map(|(region, run)| region.payload(&run, index))
    }

    /// Finds the live payload of `index`, by `search` if that takes a search of its row.
    fn find_payload_by<'a>(
        &self,
        version: &'a Version,
        index: Index,
        search: impl FnOnce(RowLocation<'a>) -> Result<PayloadRef>,
    ) -> Result<(&'a Segment, PayloadRef)> {
        if let Some((segment, offset)) = version.index.refill_location(index) {
            return Ok((segment, self.find_refill(segment, offset, index)?));
        }
        let location = self.locate(version, index)?;
        let segment = location.segment;
        // Each entry of a large, rejected batch would read its header again, only to become faulty.
        let cached = segment.verified.has_damage().then(|| self.in_cached_header(&location, index));
        let rejected = cached.flatten().filter(|it| segment.verified.is_rejected(it.batch));
        Ok((segment, rejected.map_or_else(|| search(location), Ok)?))
    }

    /// Finds the payload of `index` without I/O, if the header of its batch is cached.
    fn in_cached_header(&self, location: &RowLocation<'_>, index: Index) -> Option<PayloadRef> {
        let header = self.shared.headers.get(self.number, location, index)?;
        Some(header.region.payload(header.runs_from(index)?.first()?, index))
    }

    /// Whether only [`Self::read`] may read `index`. A refill is in another batch. A faulty entry's
    /// header may be intact only in memory, and a read through it would clear the record of the fault.
    #[inline]
    pub(super) fn needs_lookup(&self, version: &Version, index: Index) -> bool {
        version.index.refill_location(index).is_some() || self.faulty.next_from(index) == index
    }

    /// Reads the live entry `index` if it is lone, or the header of its batch is cached. On any
    /// failure, the caller falls back to [`Self::read`], which diagnoses it.
    pub(super) fn read_without_header(
        &self,
        version: &Version,
        index: Index,
    ) -> Option<Result<Entry>> {
        if self.number == 0 && !self.shared.headers.is_used() || self.needs_lookup(version, index) {
            return None;
        }
        // After any error here, the caller's ordinary read decides what to report.
        let location = self.locate(version, index).ok()?;
        let stored = self.read_lone(version, &location).or_else(|| {
            let payload = self.in_cached_header(&location, index)?;
            self.read_payload(location.segment, &payload, None).ok()
        })?;
        Some(self.finish_read(version, stored))
    }

    /// Advances `location` to the batch that contains `index`, past unreadable sectors.
    fn skip_bad_sectors<'a>(
        &self,
        mut location: RowLocation<'a>,
        index: Index,
    ) -> Option<RowLocation<'a>> {
        let row = u64::from(location.row.offset);
        let end = location.bounds().end.min(row + PROBE_LEN as u64);
        let mut bytes = vec![0; usize::try_from(end.checked_sub(row)?).ok()?];
        // An unreadable sector counts as zeros, which are no valid header.
        read_readable(&location.segment.contents(), &mut bytes, row).ok()?;
        let found =
            self.region(location.segment, bytes.into(), row).find_past_damage(row, index)?;
        location.row.offset = u32::try_from(found).ok().filter(|_| found > row)?;
        Some(location)
    }

    /// Reads a row until it finds the run that contains `index`. Also returns the last read.
    pub(super) fn on_disk(
        &self,
        location: &RowLocation<'_>,
        lens: ReadLens,
        index: Index,
    ) -> Result<(Region, RunLocation)> {
        let segment = location.segment;
        let read = |offset, len| self.read_region(segment, offset, len);
        let (region, run) = search_row(location, lens, index, read)?;
        // The digest needs all of the batch, so one read can serve the payloads too.
        let batch_len = usize::try_from(run.end - run.batch).unwrap_or(usize::MAX);
        if !region.is_verified(segment, run.batch)
            && (run.end > region.end() && batch_len <= STRIDE)
            && (lens.later > BATCH_HEADER_LEN && !segment.verified.has_damage())
        {
            let whole = read(run.batch, batch_len)?;
            if let Some(run) = whole.find_complete(run.batch, index, location.bounds()) {
                whole.is_verified(segment, run.batch);
                return Ok((whole, run));
            }
        }
        Ok((region, run))
    }

    /// Caches payload locations after a read of `index`. If the index row is longer than
    /// `PROBE_LEN`, it caches the neighbors of `index` in `run`, and otherwise the whole row. Also
    /// caches the batch's header if that is large.
    fn cache_locations(
        &self,
        region: &Region,
        location: &RowLocation<'_>,
        run: &RunLocation,
        index: Index,
    ) {
        if run.has_large_header() && self.in_cached_header(location, index).is_none() {
            self.shared.headers.parse(location, region, run);
        }
        // Other locations can change.
        let is_final = location.sealed && !location.is_rewritten;
        let Some(cache) = self.locations().filter(|_| is_final) else { return };
        let segment = location.segment;
        let put = |run: &RunLocation, wanted: Range<Index>| {
            if !run.is_only_run || run.has_blocks || !region.is_verified(segment, run.batch) {
                return;
            }
            let next = wanted.end.min(run.next).min(location.next);
            for index in wanted.start.max(run.first.index)..next {
                let start = region.payload_start(run, index);
                let (end, crc) = region.table_entry(run, index);
                if let (Ok(start), Ok(len)) = (start.try_into(), (end - start).try_into()) {
                    cache.put(segment.id(), index, CachedLocation { start, len, crc });
                }
            }
        };
        if location.span() > PROBE_LEN {
            let first = (index / CACHED_NEIGHBORS * CACHED_NEIGHBORS).max(location.row.first);
            return put(run, first..(first | (CACHED_NEIGHBORS - 1)).saturating_add(1));
        }
        let (mut offset, mut next) = (location.row.offset.into(), location.row.first);
        while next < location.next
            && let Lookup::Run(run) = region.find(offset, next, location.bounds())
            && run.is_only_run
            && run.first.index == next
        {
            put(&run, next..Index::MAX);
            (offset, next) = (run.after, run.next);
        }
    }

    /// Wraps the `bytes` at offset `base` of a segment's file, for a search for this group's entries.
    pub(super) fn region(&self, segment: &Segment, bytes: Bytes, base: u64) -> Region {
        let SegmentHeader { salt, format, .. } = segment.header;
        Region {
            bytes,
            base,
            recent_from: u64::MAX,
            salt,
            format,
            mode: self.mode,
            group: self.number,
        }
    }

    /// Reads up to `len` bytes at offset `base` of a segment, or takes them from its memory map.
    pub(super) fn read_region(&self, segment: &Segment, base: u64, len: usize) -> Result<Region> {
        if let Some(map) = segment.mapped()
            && let Ok(start) = usize::try_from(base)
            && start < map.len()
        {
            let bytes = map.slice(start..start.saturating_add(len).min(map.len()));
            return Ok(self.region(segment, bytes, base));
        }
        let header = &segment.header;
        let max = header.read_len_max().min(segment.preallocated_len()).max(header.batch_max);
        let max = usize::try_from(max).unwrap_or(usize::MAX).max(STRIDE);
        let read = segment.read_up_to(base, len.min(max));
        let (bytes, recent_from) = read.map_err(|e| Error::io("read", &segment.path, e))?;
        Ok(Region { recent_from, ..self.region(segment, bytes.into(), base) })
    }

    /// Returns the entry if its payload matches the checksum and its batch the digest. The payload is
    /// read from `segment`, unless the caller has `held` a region with it, which it may want copied.
    #[inline]
    pub(super) fn read_payload(
        &self,
        segment: &Segment,
        payload: &PayloadRef,
        held: Option<(&Region, bool)>,
    ) -> Result<StoredEntry> {
        self.read_payload_after(&mut LastBlock::default(), segment, payload, held)
    }

    /// Like [`Self::read_payload`], but the payload is not read if `last` is its block.
    #[inline]
    pub(super) fn read_payload_after(
        &self,
        last: &mut LastBlock,
        segment: &Segment,
        payload: &PayloadRef,
        held: Option<(&Region, bool)>,
    ) -> Result<StoredEntry> {
        let start = payload.range.start;
        let corrupt = || corrupt_entry(segment, start, payload.id.index, Reason::Payload);
        let check = |region: &Region| {
            let passes = payload.len() == 0
                || region
                    .verify(segment, payload.batch)
                    .map_err(|e| Error::io("read", &segment.path, e))?;
            if passes { Ok(()) } else { Err(corrupt()) }
        };
        let read = || {
            if let Some((region, copies)) = held
                && let Some(bytes) = payload.bytes_in(region, copies)
            {
                return check(region).map(|()| bytes);
            }
            if payload.len() > 0 && segment.verified.is_rejected(payload.batch) {
                return Err(corrupt());
            }
            let region = self.read_region(segment, start, payload.len())?;
            check(&region).map(|()| region.bytes)
        };
        payload.verified(last, read)?.ok_or_else(|| {
            if !segment.verified.has_damage() {
                segment.verified.distrust_all();
            }
            corrupt()
        })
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
        // If the batch is short, this saves reading it again for its digest.
        region.is_verified(segment, offset);
        let payload = region.find_refill(offset, index);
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

/// Searches a row for the run that contains `index`. `read` returns up to so many bytes at an offset.
#[inline]
pub(super) fn search_row(
    location: &RowLocation<'_>,
    lens: ReadLens,
    index: Index,
    read: impl Fn(u64, usize) -> Result<Region>,
) -> Result<(Region, RunLocation)> {
    let lost = |offset| corrupt_entry(location.segment, offset, index, Reason::BatchHead);
    let row = u64::from(location.row.offset);
    let (mut offset, mut len) = (row, lens.first);
    // The first entry of a row is in no later batch.
    let mut may_skip_damage = index > location.row.first;
    loop {
        let region = read(offset, len)?;
        let (at, need) = match region.find(offset, index, location.bounds()) {
            Lookup::Run(run) => return Ok((region, run)),
            Lookup::NeedMore { offset, len } => (offset, len),
            Lookup::BadHeader { offset } => (offset, 0),
        };
        (offset, len) = if location.is_rewritten && at != row {
            // A rewritten entry is in the first batch of its row, unless it was abandoned.
            return Err(lost(row));
        } else if need > 0 && at != offset {
            (at, need.max(lens.later))
        } else if need > len {
            (at, need)
        } else if std::mem::take(&mut may_skip_damage) {
            // A header is invalid, or a corrupt length has led past the end of the data. Search the
            // row once more, skipping the corrupt batches.
            let found = read(row, location.span().min(STRIDE))?.find_past_damage(row, index);
            (found.ok_or_else(|| lost(at))?, lens.later)
        } else {
            return Err(lost(at));
        };
    }
}

/// Returns the error for corruption at `offset` that makes the entry `index` unreadable.
fn corrupt_entry(segment: &Segment, offset: u64, index: Index, reason: Reason) -> Error {
    Error::corrupt(&segment.path, offset, reason, Evidence::Sealed)
        .with_entries(Some((index, index)))
}
