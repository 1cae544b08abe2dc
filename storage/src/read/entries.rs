//! The iterator over entries: from batch to batch, with as few looks at the index as there are rows.
//!
//! Above: [`LogReader::entries`](super::LogReader::entries). Below: the same pieces as a single read.
//! INVARIANT: it reads one published version to its end. Within a stretch of the index no truncation
//! begins, so the batch behind the last one holds the next entry or none that counts.
//! INVARIANT: each payload is verified before it is handed out. A few are verified ahead, in one go:
//! the processor then overlaps their checksums, which it cannot while payloads are counted in and out.

use std::sync::Arc;

use super::{FIRST_STRIDE, PROBE_LEN, Region, STRIDE, check_in_range, id_in, missing_entry, span};
use crate::{
    batch::crc,
    entry::{Entry, EntryId, Index},
    error::{Reason, Result},
    group::{Version, index::RowLocation},
    read::{
        lookup::{Lookup, RunLocation, find},
        published::PublishedLog,
    },
    segment::Segment,
};

/// So many entries, or bytes of payload, are verified ahead: what the nearest cache holds.
const AHEAD: u64 = 32;
const AHEAD_BYTES: usize = 16 << 10;

/// Iterator over entries; see [`LogReader::entries`](super::LogReader::entries). Ends after the
/// first error.
#[derive(Debug)]
pub struct Entries {
    pub(super) published: Arc<PublishedLog>,
    pub(super) version: Arc<Version>,
    pub(super) next: Index,
    pub(super) end: Index,
    pub(super) budget: u64,
    pub(super) first: bool,
    pub(super) run: Option<RunCursor>,
}

impl Entries {
    /// As [`LogReader::id_at`](super::LogReader::id_at), in the version of the log that this reads.
    ///
    /// # Errors
    /// `Trimmed`, `BeyondEnd`.
    pub fn id_at(&self, index: Index) -> Result<EntryId> {
        id_in(&self.published, &self.version, index)
    }
}

/// Where an iterator stands: in a run of entries, in a batch that lies in memory as a whole.
#[derive(Debug)]
pub(super) struct RunCursor {
    segment: Arc<Segment>,
    region: Region,
    place: RunPosition,
    /// One past the last index of the stretch of the index that was found last.
    stretch_next: Index,
    /// One past the last entry whose payload was verified and not handed out yet.
    verified: Index,
    /// Where the payload of the entry before `verified` that comes next begins in the region.
    start: usize,
}

/// A run, as places in a region.
#[derive(Clone, Copy, Debug)]
struct RunPosition {
    first: EntryId,
    /// Where its table begins in the region.
    table: usize,
    /// Where the run's part of the bodies begins in the region.
    body: usize,
    /// One past the last index that counts here.
    next: Index,
    /// Offset in the file where the entry behind the run is looked for.
    after: u64,
}

impl RunPosition {
    fn of(run: &RunLocation<'_>, region: &Region, stretch_next: Index) -> Self {
        let head = usize::try_from(run.batch - region.base).expect("within the region");
        Self {
            first: run.run.first,
            table: head + run.table,
            body: head + run.run.body,
            next: (run.run.last() + 1).min(stretch_next),
            after: run.after,
        }
    }
}

impl RunCursor {
    /// In `run`, if its whole batch lies in `region`.
    fn new(stretch: &RowLocation<'_>, region: &Region, run: &RunLocation<'_>) -> Option<Self> {
        (run.end <= region.end()).then(|| Self {
            segment: Arc::clone(stretch.segment),
            place: RunPosition::of(run, region, stretch.next),
            region: region.clone(),
            stretch_next: stretch.next,
            verified: 0,
            start: 0,
        })
    }

    /// As [`Self::new`], in the run with `index` that is found from `offset` on.
    fn find(stretch: &RowLocation<'_>, region: &Region, offset: u64, index: Index) -> Option<Self> {
        match find(region.as_slice(stretch.segment), offset, index) {
            Lookup::Run(run) => Self::new(stretch, region, &run),
            _ => None,
        }
    }

    /// Goes on to `index` in the same stretch and the same region. False where it does not lie there.
    fn follow(&mut self, index: Index) -> bool {
        if index >= self.stretch_next {
            return false;
        }
        match find(self.region.as_slice(&self.segment), self.place.after, index) {
            Lookup::Run(run) if run.end <= self.region.end() => {
                self.place = RunPosition::of(&run, &self.region, self.stretch_next);
                true
            }
            _ => false,
        }
    }

    /// End of the payload of `index` in the region, and its CRC.
    #[inline]
    fn row(&self, index: Index) -> Option<(usize, u32)> {
        let i = usize::try_from(index.checked_sub(self.place.first.index)?).ok()?;
        let row = self.region.bytes.get(self.place.table + i * 8..)?.first_chunk::<8>()?;
        let [a, b, c, d, crc @ ..] = *row;
        Some((self.place.body + u32::from_le_bytes([a, b, c, d]) as usize, u32::from_le_bytes(crc)))
    }

    fn start_of(&self, index: Index) -> Option<usize> {
        if index == self.place.first.index {
            Some(self.place.body)
        } else {
            self.row(index - 1).map(|row| row.0)
        }
    }

    /// Verifies the payloads of `index` and of some entries behind it, before `end`.
    // On its own the loop has all registers.
    #[inline(never)]
    fn verify(&mut self, index: Index, end: Index) {
        self.verified = index;
        let Some(start) = self.start_of(index) else { return };
        self.start = start;
        let end = end.min(self.place.next).min(index.saturating_add(AHEAD));
        let mut from = start;
        while self.verified < end && from - start <= AHEAD_BYTES {
            let Some((to, sum)) = self.row(self.verified) else { return };
            let Some(payload) = self.region.bytes.get(from..to) else { return };
            if crc::hash(payload) != sum {
                return;
            }
            (from, self.verified) = (to, self.verified + 1);
        }
    }

    /// The entry `index`, if it is the next of those that were verified.
    #[inline]
    fn take(&mut self, index: Index) -> Option<Entry> {
        if index >= self.verified {
            return None;
        }
        let (end, _) = self.row(index)?;
        let payload = self.region.bytes.slice(std::mem::replace(&mut self.start, end)..end);
        Some(Entry { id: EntryId { index, ..self.place.first }, payload })
    }
}

impl Entries {
    /// The next entry from where it must be looked for: none is verified ahead.
    fn step(&mut self) -> Result<Entry> {
        self.try_step().or_else(|e| self.published.handle_read_error(&self.version, self.next, e))
    }

    fn try_step(&mut self) -> Result<Entry> {
        let index = self.next;
        check_in_range(&self.version, index)?;
        if let Some((segment, offset)) = self.version.index.refill_location(index) {
            return self.published.read_refill(&self.version, (segment, offset), index);
        }
        let here = |run: &mut RunCursor| index < run.place.next || run.follow(index);
        if !self.run.as_mut().is_some_and(here) {
            self.run = Some(self.locate()?);
        }
        let end = self.version.index.next_refill(index).min(self.end);
        let run = self.run.as_mut().ok_or_else(|| missing_entry(&self.published, index))?;
        run.verify(index, end);
        if let Some(entry) = run.take(index) {
            return Ok(entry);
        }
        let offset = run.region.base + run.start as u64;
        Err(self.published.damage(&run.segment, offset, index, Reason::Payload))
    }

    /// The run that holds the next entry, with its whole batch in memory.
    fn locate(&self) -> Result<RunCursor> {
        let (index, number) = (self.next, self.published.number);
        let Some(stretch) = self.version.index.find(index, self.version.state.next)? else {
            return Err(missing_entry(&self.published, index));
        };
        let segment = stretch.segment;
        let from = u64::from(stretch.row.offset);
        if let Some(map) = segment.mapped() {
            let region = Region { bytes: map.clone(), base: 0, number };
            if let Some(cursor) = RunCursor::find(&stretch, &region, from, index) {
                return Ok(cursor);
            }
        }
        let (between, seq) = stretch.in_memory(self.version.seq);
        let recent = self.published.shared.recent().find(segment.id(), between, seq, |kept| {
            let (bytes, base) = (kept.bytes.prefix(), kept.offset);
            let mut region = Region { bytes, base, number };
            let Lookup::Run(run) = find(region.as_slice(segment), kept.offset, index) else {
                return None;
            };
            RunCursor::new(&stretch, &region, &run).or_else(|| {
                // Only the batch that holds the entry is put together.
                region.bytes = kept.bytes.contiguous();
                RunCursor::find(&stretch, &region, kept.offset, index)
            })
        });
        match recent {
            Some(cursor) => Ok(cursor),
            None => self.locate_on_disk(&stretch, index),
        }
    }

    /// How many bytes to read next: no more than can be wanted.
    fn stride(&self, stretch: &RowLocation<'_>) -> usize {
        let most = if self.run.is_some() { STRIDE } else { FIRST_STRIDE };
        let budget = usize::try_from(self.budget).unwrap_or(usize::MAX).saturating_add(PROBE_LEN);
        let rest = if self.end <= stretch.next { span(stretch) } else { usize::MAX };
        most.min(budget).min(rest)
    }

    fn locate_on_disk(&self, stretch: &RowLocation<'_>, index: Index) -> Result<RunCursor> {
        let segment = stretch.segment;
        let from = u64::from(stretch.row.offset);
        // The bytes that were read last may reach into this stretch.
        if let Some(run) = &self.run
            && run.segment.id() == segment.id()
            && run.region.base <= from
            && let Some(cursor) = RunCursor::find(stretch, &run.region, from, index)
        {
            return Ok(cursor);
        }
        let lens = (self.stride(stretch), STRIDE);
        self.published
            .on_disk(stretch, lens, index, |region, run| RunCursor::new(stretch, region, run))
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
            Err(e) => {
                self.end = self.next;
                return Some(Err(e));
            }
        };
        let len = entry.payload.len() as u64;
        if !std::mem::take(&mut self.first) && len > self.budget {
            self.end = self.next;
            return None;
        }
        self.budget = self.budget.saturating_sub(len);
        self.next += 1;
        Some(Ok(entry))
    }
}
