//! Finds an entry in a region of a segment by skipping from one batch header to the next.
//!
//! This module does no I/O. Headers that are skipped are only bounds-checked. A corrupt one leads
//! to [`Lookup::BadHeader`] but never to a wrong entry, because the search stays within its
//! [`RowBounds`], the header that contains the entry is verified on every lookup, and the caller
//! always verifies the payload.

use std::ops::Range;

use bytes::Bytes;

use crate::{
    batch::{
        BATCH_HEADER_LEN, BatchHeader, EntryRun, Format, GroupSection, Section,
        groups::GroupNumber,
        is_zero, marker_offset,
        packed::{Blocks, Extent, InBlock},
        replaced::RunSearch,
        stored::Lost,
    },
    entry::{EntryId, Index},
    envelope::{Mode, PlainChecksum},
    group::index::{RowBounds, read_len::footprint},
};

/// Alignment of batches and markers.
const ALIGN: u64 = 8;
/// A header with more bytes of sections than this is worth caching. It exceeds the distance between
/// index rows, so the batch is the last one of its row.
const LARGE_HEADER_LEN: usize = 8 << 10;

/// A range of a segment file in memory, to be searched for the entries of one group.
#[derive(Clone, Debug)]
pub(crate) struct Region {
    pub(crate) bytes: Bytes,
    /// Offset of `bytes[0]` in the file.
    pub(crate) base: u64,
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
    pub(super) fn get(&self, range: &Range<u64>) -> Option<&[u8]> {
        self.tail(range.start).get(..usize::try_from(range.end - range.start).ok()?)
    }

    /// Finds the first batch at or after `offset` that contains `index`.
    pub(crate) fn find(&self, mut offset: u64, index: Index, bounds: RowBounds) -> Lookup<'_> {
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
    ) -> Option<RunLocation<'_>> {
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
    fn find_in_batch(&self, header: &BatchHeader, offset: u64, index: Index) -> Option<Lookup<'_>> {
        let bytes = self.tail(offset);
        let mut search = RunSearch::new(index);
        let mut runs = 0;
        let mut sections = self.format.sections(header, bytes);
        loop {
            sections.skip_other_groups(self.group);
            let Some(section) = sections.next() else { break };
            let GroupSection { number, body, .. } = section.ok()?;
            match body {
                _ if number != self.group => {}
                Section::Entries(run) | Section::Rewrite(run) => {
                    runs += 1;
                    search.push(&run, || (run, sections.remaining_len()));
                }
                // The entry was rewritten into this batch without its payload.
                Section::RewriteLost(id, _) if id.index == index => {
                    return Some(Lookup::BadHeader { offset });
                }
                _ => {}
            }
        }
        let ((run, remaining), next) = search.finish()?;
        if run.mode != self.mode || !header.is_crc_valid(bytes, self.salt, offset) {
            return Some(Lookup::BadHeader { offset });
        }
        let location = RunLocation::new(header, offset, (run, sections.blocks()), remaining);
        Some(Lookup::Run(RunLocation { next, is_only_run: runs == 1, ..location }))
    }

    /// Returns all of the group's runs in the batch in which a search has found `found`, in the
    /// order of their sections. The later ones may replace entries of the earlier ones.
    pub(super) fn runs_beside(
        &self,
        found: &RunLocation<'_>,
    ) -> impl Iterator<Item = RunLocation<'_>> {
        let offset = found.batch;
        let bytes = self.tail(offset);
        let header = BatchHeader::peek(bytes, self.salt, offset);
        let mut parsed = header.map(|header| (self.format.sections(&header, bytes), header));
        std::iter::from_fn(move || {
            let (sections, header) = parsed.as_mut()?;
            loop {
                sections.skip_other_groups(self.group);
                let GroupSection { number, body, .. } = sections.next()?.ok()?;
                if let Section::Entries(run) | Section::Rewrite(run) = body
                    && (number, run.mode) == (self.group, self.mode)
                {
                    let run = (run, sections.blocks());
                    return Some(RunLocation::new(header, offset, run, sections.remaining_len()));
                }
            }
        })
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
        for section in self.format.sections(&self.verified_header(offset)?, self.tail(offset)) {
            let GroupSection { number, body, .. } = section.ok()?;
            if let Section::Refill { id, crc, body, mode, checksum } = body
                && (number, id.index, mode) == (self.group, index, self.mode)
            {
                let (range, in_block) = self.stored_range(offset, body);
                found = Some(PayloadRef {
                    id,
                    batch: offset,
                    is_cached: false,
                    range,
                    in_block,
                    crc,
                    checksum,
                    bytes: None,
                });
            }
        }
        found
    }

    /// Returns the file range that stores a payload of the batch at `offset`, whose sections are in
    /// the region. `payload` is the range that its section gives.
    pub(super) fn stored_range(
        &self,
        offset: u64,
        payload: Range<usize>,
    ) -> (Range<u64>, Option<InBlock>) {
        in_file(offset, Blocks::of(self.tail(offset)).locate(payload))
    }

    /// Returns what the batch at `offset` records about `index`, if it rewrote that entry without
    /// its payload.
    pub(super) fn find_lost(&self, offset: u64, index: Index) -> Option<Lost> {
        let sections = self.format.sections(&self.verified_header(offset)?, self.tail(offset));
        let mut own = sections.map_while(Result::ok).filter(|found| found.number == self.group);
        own.find_map(|section| match section.body {
            Section::RewriteLost(id, lost) if id.index == index => Some(lost),
            _ => None,
        })
    }

    /// Returns whether the batch at `offset` holds an abandoned entry of any group, or `None` if its
    /// header is invalid.
    pub(super) fn has_lost(&self, offset: u64) -> Option<bool> {
        let sections = self.format.sections(&self.verified_header(offset)?, self.tail(offset));
        let mut bodies = sections.map_while(Result::ok).map(|section| section.body);
        Some(bodies.any(|body| matches!(body, Section::RewriteLost(..))))
    }

    /// Returns the header at `offset`, if its sections are in the region and its CRC is valid.
    fn verified_header(&self, offset: u64) -> Option<BatchHeader> {
        let bytes = self.tail(offset);
        let header = BatchHeader::peek(bytes, self.salt, offset)?;
        header.is_crc_valid(bytes, self.salt, offset).then_some(header)
    }

    /// Returns the bytes from the file `offset` on, or nothing if it is outside the region.
    pub(super) fn tail(&self, offset: u64) -> &[u8] {
        let at = offset.checked_sub(self.base).and_then(|at| usize::try_from(at).ok());
        at.and_then(|at| self.bytes.get(at..)).unwrap_or_default()
    }
}

/// A run of entries found in a region. Offsets are file offsets unless noted otherwise.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RunLocation<'a> {
    pub(crate) run: EntryRun<'a>,
    pub(crate) blocks: Blocks<'a>,
    /// One past the last entry that no later run of the same batch replaces.
    pub(crate) next: Index,
    /// Offset of the batch.
    pub(crate) batch: u64,
    /// Length of the batch's header and sections.
    pub(crate) header_len: usize,
    /// End of the batch.
    pub(crate) end: u64,
    /// Whether this is the log's only run in the batch.
    pub(crate) is_only_run: bool,
    /// Offset of the run's entry table from the start of the batch.
    pub(crate) table: usize,
    /// Offset of the batch at which to search for the following entry: this one or the next.
    pub(crate) after: u64,
}

impl<'a> RunLocation<'a> {
    /// Describes a run in the batch at `offset`, whose section is followed by `remaining` bytes of
    /// sections. It takes no account of the batch's other runs.
    fn new(
        header: &BatchHeader,
        offset: u64,
        (run, blocks): (EntryRun<'a>, Blocks<'a>),
        remaining: usize,
    ) -> Self {
        let end = offset + header.len() as u64;
        Self {
            run,
            blocks,
            next: run.last() + 1,
            batch: offset,
            header_len: header.metadata_len(),
            end,
            is_only_run: false,
            table: header.metadata_len() - remaining - run.table.len(),
            after: if remaining == 0 { end } else { offset },
        }
    }

    /// Whether it takes too long to read and verify the batch's header for each entry.
    pub(super) const fn has_large_header(&self) -> bool {
        self.header_len > LARGE_HEADER_LEN
    }

    /// Whether the batch has only one entry of the group, so that its header is needed only once.
    pub(super) const fn is_lone_entry(&self) -> bool {
        self.is_only_run && self.run.count == 1
    }

    /// Returns the [`footprint`] of the run's entries.
    pub(super) fn footprint(&self) -> usize {
        let run = self.run.appended();
        footprint(run.count, run.bytes)
    }

    /// Returns the ID, file range and checksums of the entry `index`, which must be in the run.
    pub(crate) fn payload(&self, index: Index) -> PayloadRef {
        let i = u32::try_from(index - self.run.first.index).expect("the index is in the run");
        let (range, crc) = self.run.payload(i);
        let (range, in_block) = in_file(self.batch, self.blocks.locate(range));
        PayloadRef {
            id: self.run.id(index),
            batch: self.batch,
            is_cached: false,
            range,
            in_block,
            crc,
            checksum: self.run.checksum(i),
            bytes: None,
        }
    }
}

/// Converts an extent of the batch at `offset` to file offsets.
#[inline]
const fn in_file(offset: u64, extent: Extent) -> (Range<u64>, Option<InBlock>) {
    (offset + extent.stored.start as u64..offset + extent.stored.end as u64, extent.in_block)
}

/// The location and checksum of a payload in its segment.
#[derive(Clone, Debug)]
pub(crate) struct PayloadRef {
    pub(crate) id: EntryId,
    /// The offset of its batch.
    pub(crate) batch: u64,
    /// Whether `bytes` are from the ring, and so need no digest.
    pub(crate) is_cached: bool,
    pub(crate) range: Range<u64>,
    /// Set if `range` is a compressed block that contains the payload.
    pub(crate) in_block: Option<InBlock>,
    /// The CRC of the payload, or of its envelope.
    pub(crate) crc: u32,
    pub(crate) checksum: PlainChecksum,
    /// The bytes of `range`, if they are already in memory. They have not been verified.
    pub(crate) bytes: Option<Bytes>,
}

/// Outcome of [`Region::find`].
#[derive(Clone, Copy, Debug)]
pub(crate) enum Lookup<'a> {
    Run(RunLocation<'a>),
    /// The region ends too early. Read `len` bytes at `offset` and continue there.
    NeedMore {
        offset: u64,
        len: usize,
    },
    /// There is no valid batch header at `offset`, where one is required.
    BadHeader {
        offset: u64,
    },
}
