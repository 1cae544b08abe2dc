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
    batch::{
        crc,
        packed::{InBlock, LastBlock},
        stored::{StoredEntry, plain_checksum},
    },
    entry::{Entry, EntryId, Index},
    error::Result,
    group::{
        Version,
        index::{RowBounds, RowLocation},
    },
    read::{
        header_cache::{ParsedHeader, RowKey, RunPosition},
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
    position: RunPosition,
    /// The length of the batch's header if the batch was read only for one entry, and otherwise 0.
    lone_header_len: usize,
    /// One past the last index of the current index row.
    row_next: Index,
    row_bounds: RowBounds,
    /// One past the last entry whose payload has been verified.
    verified: Index,
    /// File offset of the next payload to return.
    start: u64,
    /// Whether payloads are copied, because `payloads` consists mostly of unrelated data.
    pub(super) copies: bool,
    last_block: LastBlock,
}

impl RunCursor {
    fn new(
        location: &RowLocation<'_>,
        tables: Region,
        payloads: Region,
        position: RunPosition,
    ) -> Self {
        Self {
            segment: Arc::clone(location.segment),
            tables,
            payloads,
            header: None,
            position: RunPosition { next: position.next.min(location.next), ..position },
            lone_header_len: 0,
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
        payloads: Region,
        index: Index,
    ) -> Option<Self> {
        let position = *header.runs_from(index)?.first()?;
        let cursor = Self::new(location, header.region.clone(), payloads, position);
        Some(Self { header: Some(header), ..cursor })
    }

    /// Returns the length of a read that probably covers the header of the group's next batch.
    pub(super) const fn expected_header_len(&self) -> usize {
        self.lone_header_len + self.lone_header_len / 16
    }

    /// Advances to the run that contains `index`. Returns false if that needs a new search.
    #[inline]
    pub(super) fn seek(&mut self, index: Index) -> bool {
        index < self.position.next || index < self.row_next && self.follow(index)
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
        let position = match &self.header {
            Some(header) => header.runs_from(index).and_then(<[_]>::first).copied(),
            None => {
                let run = self.tables.find_complete(self.position.after, index, self.row_bounds);
                // A large header must be parsed, or each of its runs would verify it again.
                let run = run.filter(|run| !run.has_large_header());
                run.map(|run| RunPosition::of(&run, self.tables.base))
            }
        };
        let Some(position) = position else { return false };
        self.position = RunPosition { next: position.next.min(self.row_next), ..position };
        true
    }

    /// Returns the file range to read if the payload of `index` is not in memory. It ends with an
    /// entry before `end`, and exceeds `max` bytes only for a single entry.
    #[inline]
    pub(super) fn missing_piece(&self, index: Index, end: Index, max: u64) -> Option<Range<u64>> {
        let header = self.header.as_ref()?;
        let first = self.start_of(index)?..self.table_entry(index)?.0;
        let (stored, _) = self.stored_range(first.clone())?;
        if first.is_empty() || self.payloads.get(&stored).is_some() {
            return None;
        }
        let ends = header.runs_from(index)?.iter().take_while(|run| run.first.index < end);
        let ends = ends.flat_map(|run| {
            let indexes = run.first.index.max(index)..run.next.min(end);
            indexes.map_while(|index| run.table_entry(&self.tables, index).map(|(end, _)| end))
        });
        let limit = first.start.saturating_add(max);
        let last = ends.take(PIECE_ENTRIES_MAX).take_while(|&end| end <= limit).last();
        let last = last.unwrap_or(first.end);
        Some(stored.start..self.stored_range(last - 1..last)?.0.end)
    }

    /// Whether the payloads are in blocks. They are then not verified ahead.
    pub(super) const fn has_blocks(&self) -> bool {
        self.position.has_blocks
    }

    /// Returns the part of a compressed block that the entry `index` accounts for, if it is in one
    /// and the cursor is at its run.
    pub(super) fn share_of_block(&self, index: Index) -> Option<u64> {
        if !self.has_blocks() || !(self.position.first.index..self.position.next).contains(&index) {
            return None;
        }
        let (block, in_block) =
            self.stored_range(self.start_of(index)?..self.table_entry(index)?.0)?;
        Some(in_block?.share_of(block.end - block.start))
    }

    /// Returns the file range that stores the payload which the entry table places at `plain`.
    #[inline]
    fn stored_range(&self, plain: Range<u64>) -> Option<(Range<u64>, Option<InBlock>)> {
        if !self.has_blocks() {
            return Some((plain, None));
        }
        let batch = self.position.batch;
        let in_batch = |offset: u64| usize::try_from(offset - batch).ok();
        Some(self.tables.stored_range(batch, in_batch(plain.start)?..in_batch(plain.end)?))
    }

    /// Continues with the bytes that were read for [`Self::missing_piece`].
    pub(super) fn set_piece(&mut self, piece: Region) {
        self.payloads = piece;
        self.copies = false;
    }

    #[inline]
    fn table_entry(&self, index: Index) -> Option<(u64, u32)> {
        self.position.table_entry(&self.tables, index)
    }

    fn start_of(&self, index: Index) -> Option<u64> {
        if index == self.position.first.index {
            Some(self.position.body)
        } else {
            self.table_entry(index - 1).map(|(end, _)| end)
        }
    }

    /// Converts a file offset to one in `payloads`. The result is out of bounds if it is not there.
    #[inline]
    fn in_payloads(&self, offset: u64) -> usize {
        usize::try_from(offset.wrapping_sub(self.payloads.base)).unwrap_or(usize::MAX)
    }

    /// Whether the batch needs no check of its digest, or passes that without a further read.
    #[inline(always)]
    fn is_batch_verified(&self) -> bool {
        let batch = self.position.batch;
        self.segment.verify_in_memory(batch, || self.payloads.tail(batch))
    }

    /// Verifies the payloads of `index` and a few following entries, stopping before `end`.
    // Not inlined, so that the loop has all registers available.
    #[inline(never)]
    pub(super) fn verify(&mut self, index: Index, end: Index) {
        self.verified = index;
        let Some(start) = self.start_of(index) else { return };
        if !self.is_batch_verified() {
            return;
        }
        self.start = start;
        let end = end.min(self.position.next).min(index.saturating_add(VERIFY_AHEAD));
        let hash = crc::hasher();
        let mut from = start;
        while self.verified < end && from - start <= VERIFY_AHEAD_BYTES {
            let Some((to, stored_crc)) = self.table_entry(self.verified) else { return };
            let range = self.in_payloads(from)..self.in_payloads(to);
            let Some(payload) = self.payloads.bytes.get(range) else { return };
            if hash(payload) != stored_crc {
                return;
            }
            from = to;
            self.verified += 1;
        }
    }

    /// Returns the entry `index`, which must be the next one, if it has been verified.
    #[inline]
    pub(super) fn take(&mut self, index: Index) -> Option<Entry> {
        if index >= self.verified {
            return None;
        }
        debug_assert!(
            index < self.row_next,
            "entry {index} is past its row's end {}",
            self.row_next
        );
        debug_assert_eq!(Some(self.start), self.start_of(index), "entry {index} is not the next");
        let (end, _) = self.table_entry(index)?;
        let start = std::mem::replace(&mut self.start, end);
        let payload = self.payloads.bytes.slice(self.in_payloads(start)..self.in_payloads(end));
        Some(Entry { id: EntryId { index, ..self.position.first }, payload })
    }

    /// Returns the location of the payload of `index`. With `uses_region`, the payload itself is
    /// taken from the last read if that has it.
    pub(super) fn payload(&self, index: Index, uses_region: bool) -> Option<PayloadRef> {
        let start = self.start_of(index)?;
        let (end, crc) = self.table_entry(index)?;
        let id = EntryId { index, ..self.position.first };
        let (range, in_block) = self.stored_range(start..end)?;
        let checksum = plain_checksum(crc, self.checksum_field(index)?);
        let batch = self.position.batch;
        let (is_cached, bytes) = (false, None);
        let payload = PayloadRef { id, batch, is_cached, range, in_block, crc, checksum, bytes };
        let payload = if uses_region { payload.in_region(&self.payloads) } else { payload };
        Some(payload.copied_if(self.copies))
    }

    /// Reads and verifies a payload that [`Self::payload`] has located.
    pub(super) fn read(&mut self, log: &PublishedLog, payload: PayloadRef) -> Result<StoredEntry> {
        // This saves the read of the batch that its digest would take.
        self.is_batch_verified();
        log.read_next_payload(&self.segment, payload, &mut self.last_block)
    }

    /// Returns the plaintext checksum of `index` as it is stored. It is empty in a plain directory.
    fn checksum_field(&self, index: Index) -> Option<&[u8]> {
        let RunPosition { first, count, table, .. } = self.position;
        let i = usize::try_from(index - first.index).ok()?;
        let len = self.tables.mode.checksum_len();
        self.tables.bytes.get(table + count as usize * 8 + i * len..)?.get(..len)
    }
}

impl PublishedLog {
    /// Whether a cursor must not read `index`. A refill is in another batch. A faulty entry's header
    /// may be intact only in memory, and a read through it would clear the record of the fault.
    #[inline]
    pub(super) fn needs_lookup(&self, version: &Version, index: Index) -> bool {
        version.index.refill_location(index).is_some() || self.faulty.next_from(index) == index
    }

    /// Returns a cursor at `index`, which a search of `region` has found in `run`. With
    /// `reads_pieces`, the cursor can read the payloads that are not in `region` in pieces.
    pub(super) fn cursor(
        &self,
        location: &RowLocation<'_>,
        (region, run): (&Region, &RunLocation<'_>),
        index: Index,
        reads_pieces: bool,
    ) -> RunCursor {
        let header = (!run.is_lone_entry() && (reads_pieces || run.has_large_header()))
            .then(|| self.shared.headers.parse(location, region, run));
        let large = |header| RunCursor::in_large_batch(location, header, region.clone(), index);
        header.and_then(large).unwrap_or_else(|| {
            let position = RunPosition::of(run, region.base);
            let lone_header_len = if run.is_lone_entry() { run.header_len } else { 0 };
            let cursor = RunCursor::new(location, region.clone(), region.clone(), position);
            RunCursor { lone_header_len, ..cursor }
        })
    }

    /// Returns a cursor at `index` if the header of its batch is cached. Does no I/O.
    pub(super) fn cursor_with_cached_header(
        &self,
        location: &RowLocation<'_>,
        index: Index,
    ) -> Option<RunCursor> {
        let header = self.shared.headers.get(RowKey::new(self.number, location), index)?;
        let map = location.segment.mapped().cloned().unwrap_or_default();
        RunCursor::in_large_batch(location, header, self.region(location.segment, map, 0), index)
    }

    /// Locates `index` without I/O, if its batch is rejected and the header of that is cached. Each
    /// entry of a large batch would otherwise read the header again, only to become faulty.
    pub(super) fn in_rejected_batch(
        &self,
        location: &RowLocation<'_>,
        index: Index,
    ) -> Option<PayloadRef> {
        let verified = Some(&location.segment.verified).filter(|it| it.has_damage())?;
        let payload = self.cursor_with_cached_header(location, index)?.payload(index, false)?;
        verified.is_rejected(payload.batch).then_some(payload)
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
            let cursor = self.cursor_with_cached_header(&location, index)?;
            self.read_payload(&cursor.segment, cursor.payload(index, true)?).ok()
        })?;
        Some(self.finish_read(version, stored))
    }
}
