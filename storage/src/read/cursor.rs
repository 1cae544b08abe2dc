//! A position in a run of entries, with the bytes that have been read for it.
//!
//! A small batch is read whole, often along with its neighbors, and the cursor searches that region
//! for each run. The header of a large batch is parsed once, and its payloads are then read in
//! pieces, so that a read costs the same whatever the size of the batch.
//!
//! INVARIANT: every payload is verified before it is returned. Several are verified at once in a
//! tight loop, which lets the CPU overlap their checksums. It cannot do that when they are
//! interleaved with reference count updates.

use std::{ops::Range, sync::Arc};

use crate::{
    batch::{crc, packed::LastBlock, stored::StoredEntry},
    entry::{Entry, EntryId, Index},
    error::Result,
    group::index::{RowBounds, RowLocation},
    read::{
        header_cache::ParsedHeader,
        lookup::{PayloadRef, Region, RunLocation},
        published::PublishedLog,
    },
    segment::Segment,
};

/// Limits on the entries and payload bytes verified ahead, chosen to fit the L1 cache.
const VERIFY_AHEAD: u64 = 32;
const VERIFY_AHEAD_BYTES: u64 = 16 << 10;
/// Limit on the entries in one piece of a large batch, because empty ones use up no bytes.
const PIECE_ENTRIES_MAX: usize = 8192;

/// A position in a run of entries. Payloads outside `payloads` are fetched one at a time.
#[derive(Debug)]
pub(super) struct RunCursor {
    pub(super) segment: Arc<Segment>,
    /// Holds the header and the sections of the batch.
    tables: Region,
    /// The last read. It equals `tables` unless `header` is set.
    pub(super) payloads: Region,
    /// Set for a large batch.
    header: Option<Arc<ParsedHeader>>,
    /// Its `next` is at most `row_next`.
    run: RunLocation,
    /// One past the last index of the current index row.
    row_next: Index,
    row_bounds: RowBounds,
    /// One past the last entry whose payload has been verified.
    verified: Index,
    /// File offset of the next payload to return.
    start: u64,
    /// Whether payloads are copied, because `payloads` consists mostly of unrelated data.
    pub(super) copies: bool,
    pub(super) last_block: LastBlock,
}

impl RunCursor {
    /// Returns a cursor at `run`, which a search has found in `region`.
    fn new(location: &RowLocation<'_>, region: Region, run: RunLocation) -> Self {
        Self {
            segment: Arc::clone(location.segment),
            tables: region.clone(),
            payloads: region,
            header: None,
            run: run.before(location.next),
            row_next: location.next,
            row_bounds: location.bounds(),
            verified: 0,
            start: 0,
            copies: false,
            last_block: LastBlock::default(),
        }
    }

    /// Returns `None` unless the batch of `header` contains `index`.
    fn in_large_batch(
        location: &RowLocation<'_>,
        header: Arc<ParsedHeader>,
        index: Index,
    ) -> Option<Self> {
        let cursor = Self::new(location, header.region.clone(), *header.runs_from(index)?.first()?);
        Some(Self { header: Some(header), ..cursor })
    }

    /// Returns the length of a read that probably covers the header of the group's next batch, if
    /// this one was read only for one entry.
    pub(super) fn expected_header_len(&self) -> usize {
        let len = if self.run.is_lone_entry() { self.run.header_end - self.run.batch } else { 0 };
        usize::try_from(len + len / 16).unwrap_or(0)
    }

    /// Advances to the run that contains `index`. Returns false if that needs a new search.
    #[inline]
    pub(super) fn seek(&mut self, index: Index) -> bool {
        index < self.run.next || index < self.row_next && self.follow(index)
    }

    /// Like [`Self::seek`], for another index row that starts at the same large batch. Each
    /// rewritten run has a row of its own.
    pub(super) fn seek_in_row(&mut self, location: &RowLocation<'_>, index: Index) -> bool {
        let row = (location.segment.id(), u64::from(location.row.offset));
        if self.header.is_none() || row != (self.segment.id(), self.tables.base) {
            return false;
        }
        self.row_next = location.next;
        self.row_bounds = location.bounds();
        self.follow(index)
    }

    fn follow(&mut self, index: Index) -> bool {
        let run = match &self.header {
            Some(header) => header.runs_from(index).and_then(<[_]>::first).copied(),
            None => {
                let run = self.tables.find_complete(self.run.after, index, self.row_bounds);
                // A large header must be parsed, or each of its runs would verify it again.
                run.filter(|run| !run.has_large_header())
            }
        };
        let Some(run) = run else { return false };
        self.run = run.before(self.row_next);
        true
    }

    /// Returns the file range to read if the payload of `index` is not in memory. It ends with an
    /// entry before `end`, and exceeds `max` bytes only for a single entry.
    #[inline]
    pub(super) fn missing_piece(&self, index: Index, end: Index, max: u64) -> Option<Range<u64>> {
        let Self { header, tables, run, .. } = self;
        let runs =
            header.as_ref()?.runs_from(index)?.iter().take_while(|run| run.first.index < end);
        let first = tables.payload_start(run, index)..tables.table_entry(run, index).0;
        let (stored, _) = tables.stored_range(run, first.clone());
        if first.is_empty() || self.payloads.get(&stored).is_some() {
            return None;
        }
        let ends = runs.flat_map(|run| {
            let indexes = run.first.index.max(index)..run.next.min(end);
            indexes.map(|index| tables.table_entry(run, index).0)
        });
        let limit = first.start.saturating_add(max);
        let last = ends.take(PIECE_ENTRIES_MAX).take_while(|&end| end <= limit).last();
        let last = last.unwrap_or(first.end);
        Some(stored.start..tables.stored_range(run, last - 1..last).0.end)
    }

    /// Whether the cursor's run has the entry `index`.
    #[inline]
    pub(super) fn is_at(&self, index: Index) -> bool {
        (self.run.first.index..self.run.next).contains(&index)
    }

    /// Locates the payload of `index`, which must be in the cursor's run.
    #[inline]
    pub(super) fn payload(&self, index: Index) -> PayloadRef {
        self.tables.payload(&self.run, index)
    }

    /// Reads and verifies the entry `index`, which must be in the cursor's run.
    #[inline]
    pub(super) fn read(&mut self, log: &PublishedLog, index: Index) -> Result<StoredEntry> {
        let (payload, held) = (self.payload(index), Some((&self.payloads, self.copies)));
        log.read_payload_after(&mut self.last_block, &self.segment, &payload, held)
    }

    /// Converts a file offset to one in `payloads`. The result is out of bounds if it is not there.
    #[inline]
    fn in_payloads(&self, offset: u64) -> usize {
        usize::try_from(offset.wrapping_sub(self.payloads.base)).unwrap_or(usize::MAX)
    }

    /// Verifies the payloads of `index`, which must be in the cursor's run, and of a few following
    /// entries before `end`, unless they need a copy or decompression.
    // Not inlined, so that the loop has all registers available.
    #[inline(never)]
    pub(super) fn verify(&mut self, index: Index, end: Index) {
        if self.copies
            || self.run.has_blocks
            || !self.payloads.is_verified(&self.segment, self.run.batch)
        {
            return;
        }
        self.start = self.tables.payload_start(&self.run, index);
        let hash = crc::hasher();
        let mut from = self.start;
        for index in index..end.min(self.run.next).min(index.saturating_add(VERIFY_AHEAD)) {
            let (to, stored_crc) = self.tables.table_entry(&self.run, index);
            let payload = self.payloads.bytes.get(self.in_payloads(from)..self.in_payloads(to));
            if from - self.start > VERIFY_AHEAD_BYTES || payload.map(&hash) != Some(stored_crc) {
                return;
            }
            (from, self.verified) = (to, index + 1);
        }
    }

    /// Returns the entry `index`, which must be the next one, if it has been verified.
    #[inline]
    pub(super) fn take(&mut self, index: Index) -> Option<Entry> {
        if index >= self.verified {
            return None;
        }
        debug_assert!(self.is_at(index), "entry {index} is not in {:?}", self.run);
        debug_assert_eq!(self.start, self.tables.payload_start(&self.run, index), "entry {index}");
        let (end, _) = self.tables.table_entry(&self.run, index);
        let payload =
            self.payloads.bytes.slice(self.in_payloads(self.start)..self.in_payloads(end));
        self.start = end;
        Some(Entry { id: EntryId { index, ..self.run.first }, payload })
    }
}

impl PublishedLog {
    /// Returns a cursor at `index`, which a search of `region` has found in `run`. With
    /// `reads_pieces`, it can read the payloads that are not in `region` in pieces.
    pub(super) fn cursor(
        &self,
        location: &RowLocation<'_>,
        (region, run): (Region, RunLocation),
        index: Index,
        reads_pieces: bool,
    ) -> RunCursor {
        if !run.is_lone_entry()
            && (reads_pieces && run.end > region.end() || run.has_large_header())
            && let header = self.shared.headers.parse(location, &region, &run)
            && let Some(cursor) = RunCursor::in_large_batch(location, header, index)
        {
            return RunCursor { payloads: region, ..cursor };
        }
        RunCursor::new(location, region, run)
    }

    /// Returns a cursor at `index` if the header of its batch is cached. Does no I/O.
    pub(super) fn cursor_with_cached_header(
        &self,
        location: &RowLocation<'_>,
        index: Index,
    ) -> Option<RunCursor> {
        let header = self.shared.headers.get(self.number, location, index)?;
        RunCursor::in_large_batch(location, header, index)
    }
}
