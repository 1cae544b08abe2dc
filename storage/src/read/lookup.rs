//! Finds an entry in a region of a segment by skipping from one batch header to the next.
//!
//! This module does no I/O. Headers that are skipped are only bounds-checked. A corrupt one leads
//! to [`Lookup::BadHeader`] but never to a wrong entry, because the search stays within its
//! [`RowBounds`], the header that contains the entry is verified on every lookup, and the caller
//! always verifies the payload.

use std::ops::Range;

use byteorder::{ByteOrder, LittleEndian as LE};
use bytes::Bytes;

use crate::{
    batch::{
        BATCH_HEADER_LEN, BatchHeader, EntryRun, Format, GroupSection, Section,
        groups::GroupNumber,
        is_zero, marker_offset,
        packed::{Blocks, Extent, InBlock},
        replaced::{RunSearch, exclude_replaced},
        stored::Lost,
    },
    batch::{
        GroupSections, LARGE_BATCH_LEN, crc,
        packed::LastBlock,
        stored::{StoredEntry, plain_checksum},
    },
    entry::Entry,
    entry::{EntryId, Index},
    envelope::{Mode, PlainChecksum},
    group::index::{RowBounds, read_len::footprint},
};

/// Alignment of batches and markers.
const ALIGN: u64 = 8;
/// A header with more bytes of sections than this is worth caching. It exceeds the distance between
/// index rows, so the batch is the last one of its row.
const LARGE_HEADER_LEN: u64 = 8 << 10;

/// A range of a segment file in memory, to be searched for the entries of one group.
#[derive(Clone, Debug)]
pub(crate) struct Region {
    pub(crate) bytes: Bytes,
    /// Offset of `bytes[0]` in the file.
    pub(crate) base: u64,
    /// The offset from which the bytes came from the segment's ring, or `u64::MAX` if none did.
    pub(crate) recent_from: u64,
    pub(crate) salt: u64,
    pub(crate) format: Format,
    pub(crate) mode: Mode,
    pub(crate) group: GroupNumber,
}

impl Region {
    /// Returns the file offset at which the region ends.
    pub(super) fn end(&self) -> u64 {
        self.base + self.bytes.len() as u64
    }

    /// Returns the bytes of the file `range`, if the region contains all of them.
    #[inline]
    pub(super) fn get(&self, range: &Range<u64>) -> Option<&[u8]> {
        self.tail(range.start).get(..usize::try_from(range.end - range.start).ok()?)
    }

    /// Finds the first batch at or after `offset` that contains `index`.
    pub(crate) fn find(&self, mut offset: u64, index: Index, bounds: RowBounds) -> Lookup {
        while offset < bounds.end {
            let rest = self.tail(offset);
            let Some(fixed) = rest.get(..BATCH_HEADER_LEN) else {
                return Lookup::NeedMore { offset, len: BATCH_HEADER_LEN };
            };
            let Some(header) = BatchHeader::peek(fixed, self.salt, offset) else {
                // A zero header may be followed by a marker on the next page.
                let marker = marker_offset(offset);
                if !is_zero(fixed) || marker == offset {
                    return Lookup::BadHeader { offset };
                }
                if self.tail(marker).len() < BATCH_HEADER_LEN {
                    return Lookup::NeedMore { offset: marker, len: BATCH_HEADER_LEN };
                }
                if BatchHeader::peek(self.tail(marker), self.salt, marker).is_none() {
                    return Lookup::BadHeader { offset };
                }
                offset = marker;
                continue;
            };
            if rest.len() < header.metadata_len() {
                return Lookup::NeedMore { offset, len: header.metadata_len() };
            }
            match self.find_in_batch(&header, offset, index) {
                Some(_) if header.seq > bounds.seq_max => break,
                Some(found) => return found,
                None => offset += header.len() as u64,
            }
        }
        Lookup::BadHeader { offset }
    }

    /// Like [`Self::find`], but only for a run whose whole batch is in the region.
    pub(super) fn find_complete(
        &self,
        offset: u64,
        index: Index,
        bounds: RowBounds,
    ) -> Option<RunLocation> {
        match self.find(offset, index, bounds) {
            Lookup::Run(run) if run.end <= self.end() => Some(run),
            _ => None,
        }
    }

    /// Searches the batch at `offset`, whose sections are in the region. Returns `None` if it does
    /// not contain `index`.
    ///
    /// A rewritten copy of the entry is accepted too. Only a truncation can make such a copy stale,
    /// and a truncation starts a new index row, so the search would have started after that copy.
    fn find_in_batch(&self, header: &BatchHeader, offset: u64, index: Index) -> Option<Lookup> {
        let mut search = RunSearch::new(index);
        let (mut run_count, mut is_lost) = (0, false);
        let parsed = self.visit(header, offset, |section, rest| match section {
            Section::Entries(run) | Section::Rewrite(run) => {
                run_count += 1;
                search.push(&run, || (run.mode, RunLocation::new(header, offset, &run, rest)));
            }
            // The entry was rewritten into this batch without its payload.
            Section::RewriteLost(id, _) => is_lost |= id.index == index,
            _ => {}
        });
        if is_lost {
            return Some(Lookup::BadHeader { offset });
        }
        let ((mode, run), next) = parsed.and(search.finish())?;
        if mode != self.mode || !header.is_crc_valid(self.tail(offset), self.salt, offset) {
            return Some(Lookup::BadHeader { offset });
        }
        Some(Lookup::Run(RunLocation { next, is_only_run: run_count == 1, ..run }))
    }

    /// Passes each of the group's sections in the batch at `offset` to `each`, with the sections
    /// after it. Returns `None` at a malformed one.
    #[inline(always)]
    fn visit<'a>(
        &'a self,
        header: &BatchHeader,
        offset: u64,
        mut each: impl FnMut(Section<'a>, &GroupSections<'a>),
    ) -> Option<()> {
        let mut sections = self.format.sections(header, self.tail(offset));
        loop {
            sections.skip_other_groups(self.group);
            let Some(section) = sections.next() else { return Some(()) };
            let GroupSection { number, body, .. } = section.ok()?;
            if number == self.group {
                each(body, &sections);
            }
        }
    }

    /// Returns the group's live runs in the batch at `offset`, in index order. A search has verified
    /// its header.
    pub(super) fn live_runs(&self, offset: u64) -> Option<Vec<RunLocation>> {
        let header = BatchHeader::peek_any(self.tail(offset))?;
        let mut runs = Vec::new();
        self.visit(&header, offset, |section, rest| {
            if let Section::Entries(run) | Section::Rewrite(run) = section
                && run.mode == self.mode
            {
                runs.push(RunLocation::new(&header, offset, &run, rest));
            }
        })?;
        exclude_replaced(runs.iter_mut().map(|run| (run.first.index, &mut run.next)));
        runs.retain(|run| run.first.index < run.next);
        Some(runs)
    }

    /// Returns the offset of the batch that contains `index`, if [`Self::find`] failed only because
    /// other batches of the row are corrupt. Only headers with a valid checksum are used.
    ///
    /// A skipped batch cannot have replaced the entry, because a truncation starts a new row.
    pub(super) fn find_past_damage(&self, mut offset: u64, index: Index) -> Option<u64> {
        while self.tail(offset).len() >= BATCH_HEADER_LEN {
            let Some(header) = self.verified_header(offset) else {
                offset += ALIGN;
                continue;
            };
            if let Some(found) = self.find_in_batch(&header, offset, index) {
                return matches!(found, Lookup::Run(_)).then_some(offset);
            }
            offset += header.len() as u64;
        }
        None
    }

    /// Returns the payload that refills `index` in the batch at `offset`.
    pub(crate) fn find_refill(&self, offset: u64, index: Index) -> Option<PayloadRef> {
        let mut found = None;
        self.visit(&self.verified_header(offset)?, offset, |section, _| {
            if let Section::Refill { id, crc, body, mode, checksum } = section
                && (id.index, mode) == (index, self.mode)
            {
                let (range, in_block) = self.in_blocks(offset, body);
                found = Some(PayloadRef { id, batch: offset, range, in_block, crc, checksum });
            }
        })?;
        found
    }

    /// Locates the payload of `index`, which must be in `run`. Like the next methods, it needs the
    /// region in which `run` was found.
    #[inline]
    pub(super) fn payload(&self, run: &RunLocation, index: Index) -> PayloadRef {
        let (end, crc) = self.table_entry(run, index);
        let (range, in_block) = self.stored_range(run, self.payload_start(run, index)..end);
        let len = self.mode.checksum_len();
        let at = run.table + 8 * u64::from(run.count) + (index - run.first.index) * len as u64;
        let checksum = plain_checksum(crc, &self.tail(at)[..len]);
        let id = EntryId { index, ..run.first };
        PayloadRef { id, batch: run.batch, range, in_block, crc, checksum }
    }

    /// Returns the file offset at which the payload of `index` would end if it were in no block, and
    /// its CRC.
    #[inline]
    pub(super) fn table_entry(&self, run: &RunLocation, index: Index) -> (u64, u32) {
        let row = &self.tail(run.table + 8 * (index - run.first.index))[..8];
        (run.body + u64::from(LE::read_u32(row)), LE::read_u32(&row[4..]))
    }

    /// Returns the file offset at which the payload of `index` would start if it were in no block.
    #[inline]
    pub(super) fn payload_start(&self, run: &RunLocation, index: Index) -> u64 {
        if index == run.first.index { run.body } else { self.table_entry(run, index - 1).0 }
    }

    /// Returns the file range that stores the payload which the entry table places at `plain`.
    #[inline]
    pub(super) fn stored_range(
        &self,
        run: &RunLocation,
        plain: Range<u64>,
    ) -> (Range<u64>, Option<InBlock>) {
        if !run.has_blocks {
            return (plain, None);
        }
        let in_batch = |offset: u64| usize::try_from(offset - run.batch).unwrap_or(usize::MAX);
        self.in_blocks(run.batch, in_batch(plain.start)..in_batch(plain.end))
    }

    /// Like [`Self::stored_range`], for the range that a section of the batch at `offset` gives.
    fn in_blocks(&self, offset: u64, payload: Range<usize>) -> (Range<u64>, Option<InBlock>) {
        let Extent { stored, in_block } = Blocks::of(self.tail(offset)).locate(payload);
        (offset + stored.start as u64..offset + stored.end as u64, in_block)
    }

    /// Returns the group, the index and the record of each entry that the batch at `offset` has
    /// rewritten without its payload, or `None` if its header is invalid.
    pub(super) fn lost_entries(
        &self,
        offset: u64,
    ) -> Option<impl Iterator<Item = (GroupNumber, Index, Lost)>> {
        let sections = self.format.sections(&self.verified_header(offset)?, self.tail(offset));
        Some(sections.map_while(Result::ok).filter_map(|section| match section.body {
            Section::RewriteLost(id, lost) => Some((section.number, id.index, lost)),
            _ => None,
        }))
    }

    /// Returns the header at `offset`, if its sections are in the region and its CRC is valid.
    fn verified_header(&self, offset: u64) -> Option<BatchHeader> {
        let bytes = self.tail(offset);
        let header = BatchHeader::peek(bytes, self.salt, offset)?;
        header.is_crc_valid(bytes, self.salt, offset).then_some(header)
    }

    /// Returns the bytes from the file `offset` on, or nothing if it is outside the region.
    #[inline]
    pub(super) fn tail(&self, offset: u64) -> &[u8] {
        let at = offset.checked_sub(self.base).and_then(|at| usize::try_from(at).ok());
        at.and_then(|at| self.bytes.get(at..)).unwrap_or_default()
    }
}

/// A run of entries found in a region. Offsets are file offsets.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RunLocation {
    pub(super) first: EntryId,
    /// The number of entries, including any that are no longer live.
    count: u32,

    /// The bytes that their payloads take on disk.
    stored_len: u32,
    /// One past the last entry that no later run of the same batch replaces.
    pub(super) next: Index,
    /// The batch, the end of its sections, and its own end.
    pub(super) batch: u64,
    pub(super) header_end: u64,
    pub(super) end: u64,
    /// The run's entry table, and its payloads as if they were in no block.
    table: u64,
    body: u64,
    pub(super) has_blocks: bool,
    /// Whether this is the log's only run in the batch.
    pub(super) is_only_run: bool,
    /// The batch at which to search for the following entry: this one or the next.
    pub(super) after: u64,
}

impl RunLocation {
    /// Describes a run in the batch at `offset`, whose section is followed by `rest`. It takes no
    /// account of the batch's other runs.
    #[inline]
    fn new(
        header: &BatchHeader,
        offset: u64,
        run: &EntryRun<'_>,
        rest: &GroupSections<'_>,
    ) -> Self {
        let header_end = offset + header.metadata_len() as u64;
        let end = offset + header.len() as u64;
        Self {
            first: run.first,
            count: run.count,
            stored_len: run.share.unwrap_or_else(|| run.payloads_len()),
            next: run.last() + 1,
            batch: offset,
            header_end,
            end,
            table: header_end - (rest.remaining_len() + run.table.len()) as u64,
            body: offset + run.body as u64,
            has_blocks: !rest.blocks().is_empty(),
            is_only_run: false,
            after: if rest.remaining_len() == 0 { end } else { offset },
        }
    }

    /// Excludes the entries from `next` on.
    pub(super) fn before(self, next: Index) -> Self {
        Self { next: self.next.min(next), ..self }
    }

    /// Whether it takes too long to read and verify the batch's header for each entry.
    pub(super) const fn has_large_header(&self) -> bool {
        self.header_end - self.batch > LARGE_HEADER_LEN
    }

    /// Whether the batch has only one entry of the group, so that its header is needed only once.
    pub(super) const fn is_lone_entry(&self) -> bool {
        self.is_only_run && self.count == 1
    }

    /// Returns the [`footprint`] of the run's entries.
    pub(super) fn footprint(&self) -> usize {
        footprint(self.count.into(), self.stored_len.into())
    }
}

/// The location and checksum of a payload in its segment.
#[derive(Clone, Debug)]
pub(crate) struct PayloadRef {
    pub(super) id: EntryId,
    /// The offset of its batch.
    pub(super) batch: u64,
    pub(super) range: Range<u64>,
    /// Set if `range` is a compressed block that contains the payload.
    pub(super) in_block: Option<InBlock>,
    /// The CRC of the payload, or of its envelope.
    pub(super) crc: u32,
    pub(super) checksum: PlainChecksum,
}

impl PayloadRef {
    pub(super) fn len(&self) -> usize {
        usize::try_from(self.range.end - self.range.start).unwrap_or(usize::MAX)
    }

    /// Returns the bytes of `range`, if `region` has them. With `copies`, they do not keep its buffer
    /// alive. Large payloads are not copied, because they normally have a buffer of their own.
    #[inline]
    pub(super) fn bytes_in(&self, region: &Region, copies: bool) -> Option<Bytes> {
        let bytes = region.get(&self.range)?;
        let copies = copies && self.in_block.is_none() && bytes.len() < LARGE_BATCH_LEN;
        Some(if copies { Bytes::copy_from_slice(bytes) } else { region.bytes.slice_ref(bytes) })
    }

    /// Returns the entry if its payload matches its CRC. `read` supplies the bytes of `range`, unless
    /// `last` is that block.
    #[inline(always)]
    pub(super) fn verified<E>(
        &self,
        last: &mut LastBlock,
        read: impl FnOnce() -> Result<Bytes, E>,
    ) -> Result<Option<StoredEntry>, E> {
        let payload = match self.in_block {
            None => Some(read()?).filter(|payload| payload.len() == self.len()),
            Some(in_block) => {
                if !last.is_at(self.range.start) {
                    last.load(self.range.start, &read()?, in_block);
                }
                last.take(in_block)
            }
        };
        let payload = payload.filter(|payload| crc::hash(payload) == self.crc);
        let entry = payload.map(|payload| Entry { id: self.id, payload });
        Ok(entry.map(|entry| StoredEntry { entry, checksum: self.checksum }))
    }
}

/// Outcome of [`Region::find`].
#[derive(Clone, Copy, Debug)]
pub(crate) enum Lookup {
    /// The run that contains the entry. The header of its batch has been verified.
    Run(RunLocation),
    /// The region ends too early. Read `len` bytes at `offset` and continue there.
    NeedMore { offset: u64, len: usize },
    /// There is no valid batch header at `offset`, where one is required.
    BadHeader { offset: u64 },
}
