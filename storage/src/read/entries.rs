//! The iterator over entries. It advances from batch to batch and queries the index once per row.
//!
//! INVARIANT: an iterator reads a single version of the log. No truncation occurs within an index
//! row, so a following batch of the row contains either the next entry or no live entry.

use std::{fmt, sync::Arc};

use bytes::Bytes;

use super::{FIRST_STRIDE, PROBE_LEN, STRIDE, check_in_range, id_in, missing_entry};
use crate::{
    batch::stored::StoredEntry,
    entry::{Entry, EntryId, Index},
    envelope::{Decoder, Mode},
    error::{Error, Result},
    group::{Version, index::RowLocation},
    read::{cursor::RunCursor, fetch::ReadLens, published::PublishedLog},
};

/// Payloads are copied out of reads up to this size, which are typical for interleaved groups. The
/// caller then holds one allocation per entry instead of two, and none of the batch header.
const COPIED_READ_MAX: usize = 1 << 10;

/// An iterator over entries, created by [`LogReader::entries`](super::LogReader::entries). It ends
/// after the first error.
pub struct Entries {
    pub(super) published: Arc<PublishedLog>,
    pub(super) version: Arc<Version>,
    pub(super) next: Index,
    pub(super) end: Index,
    /// The payload bytes that the iterator may still return.
    pub(super) budget: u64,
    /// Whether no entry has been returned yet. The first entry may exceed `budget`.
    pub(super) first: bool,
    pub(super) run: Option<RunCursor>,
    /// Created for the first envelope. It keeps the key that the entries of a batch share.
    pub(super) decoder: Option<Box<Decoder>>,
    pub(super) reads_all_headers: bool,
}

impl Entries {
    /// Like [`LogReader::id_at`](super::LogReader::id_at), for the version of the log that this
    /// iterator reads.
    ///
    /// # Errors
    /// `Trimmed`, `BeyondEnd`.
    pub fn id_at(&self, index: Index) -> Result<EntryId> {
        id_in(&self.published, &self.version, index)
    }
}

impl fmt::Debug for Entries {
    /// Omits the buffers, which hold the application's data.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Entries")
            .field("log", &self.published)
            .field("remaining", &(self.next..self.end))
            .field("max_bytes", &self.budget)
            .finish_non_exhaustive()
    }
}

impl Entries {
    /// Reads lone entries through their batch headers too, and so notices damage to those.
    pub(super) const fn with_all_headers(mut self) -> Self {
        self.reads_all_headers = true;
        self
    }

    /// Slow path: locates and verifies the next entry when none has been verified ahead.
    fn step(&mut self) -> Result<Entry> {
        let entry = match self.published.mode {
            Mode::Plain => self.try_step().or_else(|e| self.handle_error(e).map(|it| it.entry)),
            _ => self.step_decoded(),
        };
        if entry.is_ok() {
            self.published.record_success(&self.version, self.next);
        }
        entry
    }

    /// Reads and decodes the next envelope. Envelopes are not verified ahead.
    #[inline(never)]
    fn step_decoded(&mut self) -> Result<Entry> {
        let stored = self.step_stored()?;
        let codec = &self.published.shared.codec;
        let decoder = self.decoder.get_or_insert_with(|| Box::new(codec.decoder()));
        self.published.decode(&self.version, stored, decoder)
    }

    /// Reads and verifies the stored form of the next entry.
    fn step_stored(&mut self) -> Result<StoredEntry> {
        let mut read = || match self.seek()? {
            Some(stored) => Ok(stored),
            None => self.read_from_run(true),
        };
        read().or_else(|e| self.handle_error(e))
    }

    fn handle_error(&self, e: Error) -> Result<StoredEntry> {
        self.published.handle_read_error(&self.version, self.next, e)
    }

    /// Moves the cursor to the run with the next entry. Returns that entry instead if it is read
    /// on its own.
    #[inline(always)]
    fn seek(&mut self) -> Result<Option<StoredEntry>> {
        let index = self.next;
        check_in_range(&self.version, index)?;
        if self.published.needs_lookup(&self.version, index) {
            return self.published.try_read(&self.version, index).map(Some);
        }
        if !self.run.as_mut().is_some_and(|run| run.seek(index))
            && let Some(stored) = self.locate()?
        {
            return Ok(Some(stored));
        }
        let max = self.budget.min(if self.first { FIRST_STRIDE } else { STRIDE } as u64);
        if let Some(run) = &mut self.run
            && let Some(piece) = run.missing_piece(index, self.end, max)
        {
            let len = usize::try_from(piece.end - piece.start).unwrap_or(usize::MAX);
            run.set_piece(self.published.read_region(&run.segment, piece.start, len)?);
        }
        Ok(None)
    }

    fn try_step(&mut self) -> Result<Entry> {
        let index = self.next;
        if let Some(stored) = self.seek()? {
            return Ok(stored.entry);
        }
        let end = self.version.index.next_refill(index).min(self.end);
        // A faulty entry must take the slow path, which clears its record if it is readable.
        let end = end.min(self.published.faulty.next_from(index + 1));
        let run = self.run.as_mut().ok_or_else(|| missing_entry(&self.published, index))?;
        if run.has_blocks() {
            return self.read_from_run(true).map(|stored| stored.entry);
        }
        // Entries that need a copy are not verified ahead, so that the fast path never copies.
        run.verify(index, if run.copies { end.min(index + 1) } else { end });
        if let Some(mut entry) = run.take(index) {
            if run.copies {
                entry.payload = Bytes::copy_from_slice(&entry.payload);
            }
            return Ok(entry);
        }
        // The payload is outside the region or corrupt. Fetch and verify it separately.
        self.read_from_run(false).map(|stored| stored.entry)
    }

    /// Reads and verifies the next entry, which is in the cursor's run. With `uses_region`, the
    /// payload is taken from the cursor's region if it is there.
    #[inline(never)]
    fn read_from_run(&mut self, uses_region: bool) -> Result<StoredEntry> {
        let found =
            self.run.as_mut().and_then(|run| Some((run.payload(self.next, uses_region)?, run)));
        let (payload, run) = found.ok_or_else(|| missing_entry(&self.published, self.next))?;
        run.read(&self.published, payload)
    }

    /// Converts the iterator to one that does not decode the entries. Its byte limit then applies
    /// to the stored payloads.
    pub(crate) fn stored(mut self) -> impl Iterator<Item = Result<StoredEntry>> {
        std::iter::from_fn(move || self.next_stored())
    }

    /// Like [`Self::stored`], for the bytes that each payload takes on disk.
    pub(super) fn stored_lens(mut self) -> impl Iterator<Item = Result<u64>> {
        std::iter::from_fn(move || {
            let len = |StoredEntry { entry, .. }, run: Option<&RunCursor>| {
                let share = run.and_then(|run| run.share_of_block(entry.id.index));
                share.unwrap_or(entry.payload.len() as u64)
            };
            Some(self.next_stored()?.map(|stored| len(stored, self.run.as_ref())))
        })
    }

    fn next_stored(&mut self) -> Option<Result<StoredEntry>> {
        match (self.next < self.end).then(|| self.step_stored())? {
            Ok(stored) => self.advance(stored.entry.payload.len()).then_some(Ok(stored)),
            Err(e) => self.fail(e),
        }
    }

    /// Moves past the next entry, whose payload has `len` bytes. If that exceeds the budget, ends
    /// the iteration and returns false.
    #[inline(always)]
    fn advance(&mut self, len: usize) -> bool {
        if !std::mem::take(&mut self.first) && len as u64 > self.budget {
            self.end = self.next;
            return false;
        }
        self.budget = self.budget.saturating_sub(len as u64);
        self.next += 1;
        true
    }

    /// Ends the iteration with an error.
    #[inline(always)]
    const fn fail<T>(&mut self, e: Error) -> Option<Result<T>> {
        self.end = self.next;
        Some(Err(e))
    }

    /// Like [`Self::seek`], for an entry in another index row or batch.
    fn locate(&mut self) -> Result<Option<StoredEntry>> {
        let index = self.next;
        let location = self.published.locate(&self.version, index)?;
        if location.lone().is_some() && !self.reads_all_headers {
            location.segment.record_scattered_read(location.row.offset.into());
            if let Some(stored) = self.published.read_lone(&self.version, &location) {
                return Ok(Some(stored));
            }
        }
        if self.run.as_mut().is_some_and(|run| run.seek_in_row(&location, index)) {
            return Ok(None);
        }
        let cursor = self.locate_in_memory(&location, index);
        let cursor = cursor.map_or_else(|| self.locate_on_disk(&location, index), Ok)?;
        self.run = Some(cursor);
        Ok(None)
    }

    fn locate_in_memory(&self, location: &RowLocation<'_>, index: Index) -> Option<RunCursor> {
        let published = &self.published;
        published.cursor_with_cached_header(location, index).or_else(|| {
            published.in_map(location, index, |region, run| {
                published.cursor(location, (region, run), index, false)
            })
        })
    }

    fn locate_on_disk(&self, location: &RowLocation<'_>, index: Index) -> Result<RunCursor> {
        // The previous read may already cover this row.
        if let Some(RunCursor { segment, payloads, copies, .. }) = &self.run
            && segment.id() == location.segment.id()
            && let Some(run) =
                payloads.find_complete(location.row.offset.into(), index, location.bounds())
        {
            let mut cursor = self.published.cursor(location, (payloads, &run), index, false);
            cursor.copies = *copies;
            return Ok(cursor);
        }
        // Read no more than the caller can still consume.
        let budget = usize::try_from(self.budget).unwrap_or(usize::MAX).saturating_add(PROBE_LEN);
        let max = budget.min(if self.run.is_some() { STRIDE } else { FIRST_STRIDE });
        let ahead = self.version.index.read_ahead(location, index, self.end, max);
        if ahead.len < PROBE_LEN {
            location.segment.record_scattered_read(location.row.offset.into());
        }
        // A header also has the sections of other groups, and tends to resemble the previous one.
        let header_len = self.run.as_ref().map_or(0, RunCursor::expected_header_len);
        let lens = ReadLens { first: ahead.len.max(header_len), later: ahead.len.max(PROBE_LEN) };
        self.published.on_disk(location, lens, index, |region, run| {
            let footprint = ahead.footprint.max(run.footprint());
            let is_partial = run.end > region.end();
            let mut cursor = self.published.cursor(location, (region, run), index, is_partial);
            cursor.copies = region.bytes.len() > footprint || region.bytes.len() <= COPIED_READ_MAX;
            cursor
        })
    }
}

impl Iterator for Entries {
    type Item = Result<Entry>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        if self.next >= self.end {
            return None;
        }
        let ready = self.run.as_mut().and_then(|run| run.take(self.next));
        let entry = match ready.map_or_else(|| self.step(), Ok) {
            Ok(entry) => entry,
            Err(e) => return self.fail(e),
        };
        debug_assert_eq!(entry.id.index, self.next, "the iterator read the wrong entry");
        if !self.advance(entry.payload.len()) {
            return None;
        }
        Some(Ok(entry))
    }
}
