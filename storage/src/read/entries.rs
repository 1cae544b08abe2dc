//! The iterator over entries. It advances from batch to batch and queries the index once per row.
//!
//! INVARIANT: an iterator reads a single version of the log. No truncation occurs within an index
//! row, so a following batch of the row contains either the next entry or no live entry.

use std::{fmt, ops::Range, sync::Arc};

use super::{FIRST_STRIDE, PROBE_LEN, STRIDE, check_in_range, id_in};
use crate::{
    batch::stored::StoredEntry,
    entry::{Entry, EntryId, Index},
    envelope::Mode,
    error::Result,
    group::{Version, index::RowLocation},
    read::decode::LazyDecoder,
    read::{cursor::RunCursor, fetch::ReadLens, published::PublishedLog},
};

/// Payloads are copied out of reads up to this size, which are typical for interleaved groups. The
/// caller then holds one allocation per entry instead of two, and none of the batch header.
const COPIED_READ_MAX: usize = 1 << 10;

/// An iterator over entries, created by [`LogReader::entries`](super::LogReader::entries). It ends
/// after the first error.
pub struct Entries {
    published: Arc<PublishedLog>,
    version: Arc<Version>,
    next: Index,
    end: Index,
    /// The payload bytes that the iterator may still return.
    budget: u64,
    /// Whether no entry has been returned yet. The first entry may exceed `budget`.
    first: bool,
    run: Option<RunCursor>,
    decoder: LazyDecoder,
    reads_all_headers: bool,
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
    pub(crate) fn new(
        published: Arc<PublishedLog>,
        version: Arc<Version>,
        range: Range<Index>,
        budget: u64,
    ) -> Self {
        let (next, end) = (range.start, range.end.min(version.state.next));
        Self {
            published,
            version,
            next,
            end,
            budget,
            first: true,
            run: None,
            decoder: None,
            reads_all_headers: false,
        }
    }

    /// Like [`LogReader::id_at`](super::LogReader::id_at), for the version of the log that this
    /// iterator reads.
    ///
    /// # Errors
    /// `Trimmed`, `BeyondEnd`.
    pub fn id_at(&self, index: Index) -> Result<EntryId> {
        id_in(&self.published, &self.version, index)
    }

    /// Reads lone entries through their batch headers too, and so notices damage to those.
    pub(super) const fn with_all_headers(mut self) -> Self {
        self.reads_all_headers = true;
        self
    }

    /// Slow path: reads the next entry when none has been verified ahead. Envelopes never are.
    fn step(&mut self) -> Result<Entry> {
        let stored = self.step_stored()?;
        let Self { published, version, next, .. } = self;
        let entry = published.decode(version, stored, &mut self.decoder)?;
        published.record_success(version, *next);
        let after = *next + 1;
        if let Some(run) = &mut self.run
            && run.is_at(after)
            && published.mode == Mode::Plain
        {
            // A faulty entry must take the slow path, which clears its record if it is readable.
            let end = version.index.next_refill(after).min(published.faulty.next_from(after));
            run.verify(after, end.min(self.end));
        }
        Ok(entry)
    }

    /// Reads and verifies the stored form of the next entry.
    #[inline]
    fn step_stored(&mut self) -> Result<StoredEntry> {
        self.try_step().or_else(|e| self.published.handle_read_error(&self.version, self.next, e))
    }

    #[inline]
    fn try_step(&mut self) -> Result<StoredEntry> {
        let index = self.next;
        check_in_range(&self.version, index)?;
        if self.published.needs_lookup(&self.version, index) {
            return self.published.try_read(&self.version, index);
        }
        if !self.run.as_mut().is_some_and(|run| run.seek(index)) {
            let location = self.published.locate(&self.version, index)?;
            if location.lone().is_some() && !self.reads_all_headers {
                location.segment.record_scattered_read(location.row.offset.into());
                if let Some(stored) = self.published.read_lone(&self.version, &location) {
                    return Ok(stored);
                }
            }
            if !self.run.as_mut().is_some_and(|run| run.seek_in_row(&location, index)) {
                self.run = Some(self.new_cursor(&location, index)?);
            }
        }
        let run = self.run.as_mut().expect("the cursor is at the entry");
        let max = self.budget.min(if self.first { FIRST_STRIDE } else { STRIDE } as u64);
        if let Some(piece) = run.missing_piece(index, self.end, max) {
            let len = usize::try_from(piece.end - piece.start).unwrap_or(usize::MAX);
            run.payloads = self.published.read_region(&run.segment, piece.start, len)?;
            run.copies = false;
        }
        run.read(&self.published, index)
    }

    /// Converts the iterator to one that does not decode the entries. Its byte limit then applies
    /// to the stored payloads.
    pub(crate) fn stored(mut self) -> impl Iterator<Item = Result<StoredEntry>> {
        std::iter::from_fn(move || self.next_stored())
    }

    /// Like [`Self::stored`], for the bytes that each payload takes on disk.
    pub(super) fn stored_lens(mut self) -> impl Iterator<Item = Result<u64>> {
        std::iter::from_fn(move || {
            let (index, stored) = (self.next, self.next_stored()?);
            let payload =
                self.run.as_ref().filter(|run| run.is_at(index)).map(|run| run.payload(index));
            let share = payload.and_then(|it| Some(it.in_block?.share_of(it.len() as u64)));
            Some(stored.map(|stored| share.unwrap_or(stored.entry.payload.len() as u64)))
        })
    }

    fn next_stored(&mut self) -> Option<Result<StoredEntry>> {
        let stored = (self.next < self.end).then(|| self.step_stored())?;
        self.advance(stored, |stored| &stored.entry)
    }

    /// Moves past the next entry, which `read` has. Ends the iteration after an error, or before an
    /// entry that exceeds the budget.
    #[inline(always)]
    fn advance<T>(
        &mut self,
        read: Result<T>,
        entry_of: impl Fn(&T) -> &Entry,
    ) -> Option<Result<T>> {
        let Ok(Entry { id, payload }) = read.as_ref().map(entry_of) else {
            self.end = self.next;
            return Some(read);
        };
        debug_assert_eq!(id.index, self.next, "the iterator read the wrong entry");
        if !std::mem::take(&mut self.first) && payload.len() as u64 > self.budget {
            self.end = self.next;
            return None;
        }
        self.budget = self.budget.saturating_sub(payload.len() as u64);
        self.next += 1;
        Some(read)
    }

    fn new_cursor(&self, location: &RowLocation<'_>, index: Index) -> Result<RunCursor> {
        if let Some(cursor) = self.published.cursor_with_cached_header(location, index) {
            return Ok(cursor);
        }
        // The previous read may already cover this row.
        if let Some(RunCursor { segment, payloads, copies, .. }) = &self.run
            && segment.id() == location.segment.id()
            && let Some(run) =
                payloads.find_complete(location.row.offset.into(), index, location.bounds())
        {
            let mut cursor = self.published.cursor(location, (payloads.clone(), run), index, true);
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
        let (region, run) = self.published.on_disk(location, lens, index)?;
        let len = region.bytes.len();
        let is_wasteful = len > ahead.footprint.max(run.footprint()) || len <= COPIED_READ_MAX;
        let mut cursor = self.published.cursor(location, (region, run), index, true);
        cursor.copies = is_wasteful && location.segment.mapped().is_none();
        Ok(cursor)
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
        let entry = ready.map_or_else(|| self.step(), Ok);
        self.advance(entry, |entry| entry)
    }
}
