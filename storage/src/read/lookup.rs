//! Finds an entry in a slice of a segment by skipping from one batch header to the next.
//!
//! This module does no I/O. Headers that are skipped are only bounds-checked. A corrupt length
//! therefore leads to [`Lookup::BadHeader`] but never to a wrong entry, because the header that
//! contains the entry is verified (on every lookup, if it is at most 16 KiB) and the caller always
//! verifies the payload.

use crate::{
    batch::{
        BATCH_HEADER_LEN, BatchHeader, EntryRun, Section, Sections,
        groups::{
            GroupNumber,
            read::{GroupSection, GroupSections, SectionBody},
            seq_distance,
        },
        marker_offset,
    },
    entry::{EntryId, Index},
};

/// Longer headers are verified only when the whole segment is scanned, not on every read.
const CHECKED_HEADER_MAX: usize = 16 << 10;

/// Alignment of batches and markers.
const ALIGN: u64 = 8;

/// A borrowed range of a segment file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SegmentSlice<'a> {
    pub(crate) bytes: &'a [u8],
    /// Offset of `bytes[0]` in the file.
    pub(crate) base: u64,
    pub(crate) salt: u64,
    /// The group to search for. `None` in a single-log segment.
    pub(crate) group: Option<GroupNumber>,
}

/// A run of entries found in a slice. Offsets are file offsets unless noted otherwise.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RunLocation<'a> {
    pub(crate) run: EntryRun<'a>,
    /// Offset of the batch.
    pub(crate) batch: u64,
    /// End of the batch.
    pub(crate) end: u64,
    /// Whether this is the log's only run in the batch and the header was verified.
    pub(crate) is_only_run: bool,
    /// Offset of the run's entry table from the start of the batch.
    pub(crate) table: usize,
    /// Offset of the batch at which to search for the following entry: this one or the next.
    pub(crate) after: u64,
}

impl RunLocation<'_> {
    /// Returns the ID, file range and CRC of the payload of `index`, which must be in the run.
    pub(crate) fn payload(&self, index: Index) -> PayloadRef {
        let i = u32::try_from(index - self.run.first.index).expect("an index of the run");
        let (range, crc) = self.run.payload(i);
        let range = self.batch + range.start as u64..self.batch + range.end as u64;
        PayloadRef { id: self.run.id(index), range, crc }
    }
}

/// The location and checksum of a payload in its segment.
#[derive(Clone, Debug)]
pub(crate) struct PayloadRef {
    pub(crate) id: EntryId,
    pub(crate) range: std::ops::Range<u64>,
    pub(crate) crc: u32,
}

/// Outcome of [`find`].
#[derive(Clone, Copy, Debug)]
pub(crate) enum Lookup<'a> {
    Run(RunLocation<'a>),
    /// The slice ends too early. Read `len` bytes at `offset` and continue there.
    NeedMore {
        offset: u64,
        len: usize,
    },
    /// There is no valid batch header at `offset`, where one is required.
    BadHeader {
        offset: u64,
    },
}

/// Finds the first batch at or after `offset` that contains `index`.
pub(crate) fn find(slice: SegmentSlice<'_>, mut offset: u64, index: Index) -> Lookup<'_> {
    loop {
        let Some(rest) = tail(slice, offset, BATCH_HEADER_LEN) else {
            return Lookup::NeedMore { offset, len: BATCH_HEADER_LEN };
        };
        let Some(header) = BatchHeader::peek(rest, slice.salt, offset) else {
            let marker = marker_offset(offset);
            let zero = crate::batch::is_zero(&rest[..BATCH_HEADER_LEN]);
            if !zero || marker == offset {
                return Lookup::BadHeader { offset };
            }
            match tail(slice, marker, BATCH_HEADER_LEN) {
                None => return Lookup::NeedMore { offset: marker, len: BATCH_HEADER_LEN },
                Some(rest) if BatchHeader::peek(rest, slice.salt, marker).is_some() => {
                    offset = marker
                }
                Some(_) => return Lookup::BadHeader { offset },
            }
            continue;
        };
        let Some(bytes) = rest.get(..header.metadata_len()) else {
            return Lookup::NeedMore { offset, len: header.metadata_len() };
        };
        let found = match slice.group {
            None => run_with(&header, bytes, index),
            Some(number) => match run_of(number, &header, bytes, index) {
                Ok(found) => found,
                Err(PayloadLost) => return Lookup::BadHeader { offset },
            },
        };
        if let Some((run, remaining, only)) = found {
            let checked = header.metadata_len() <= CHECKED_HEADER_MAX;
            if checked && !header.is_crc_valid(bytes, slice.salt, offset) {
                return Lookup::BadHeader { offset };
            }
            let end = offset + header.len() as u64;
            let table = header.metadata_len() - remaining - run.table.len();
            let after = if remaining == 0 { end } else { offset };
            let is_only_run = only && checked;
            return Lookup::Run(RunLocation { run, batch: offset, end, is_only_run, table, after });
        }
        offset += header.len() as u64;
    }
}

/// Returns the offset of the batch that contains `index`, if [`find`] failed only because of
/// corrupt markers or corrupt batches of other groups.
///
/// Only headers with a valid checksum are used, and the sequence number or link of each batch must
/// follow from the previous one. This ensures that no corrupt batch that might contain the entry is
/// skipped.
pub(crate) fn find_past_damage(
    slice: SegmentSlice<'_>,
    mut offset: u64,
    index: Index,
) -> Option<u64> {
    let mut last = None;
    while let Some(rest) = tail(slice, offset, BATCH_HEADER_LEN) {
        let header = BatchHeader::peek(rest, slice.salt, offset);
        let Some(header) = header.filter(|header| header.is_crc_valid(rest, slice.salt, offset))
        else {
            // Give up if no valid batch of this log has been seen yet.
            last?;
            offset += ALIGN;
            continue;
        };
        let bytes = &rest[..header.metadata_len()];
        let link = slice.group.map(|number| link_of(number, &header, bytes));
        // Markers and batches of other groups are irrelevant to the continuity check.
        if !header.is_marker() && link != Some(None) {
            let follows = |last: u64| match link.flatten() {
                None | Some(0) => header.seq == last.wrapping_add(1),
                Some(link) => seq_distance(header.seq, last.min(header.seq)) == link,
            };
            if !last.is_none_or(follows) {
                return None;
            }
            last = Some(header.seq);
            if run_in(slice, &header, bytes, index).ok()?.is_some() {
                return Some(offset);
            }
        }
        offset += header.len() as u64;
    }
    None
}

/// Returns the distance in sequence numbers to the group's previous write, or `None` if the group
/// did not write in this batch.
fn link_of(number: GroupNumber, header: &BatchHeader, bytes: &[u8]) -> Option<u32> {
    let mut all = GroupSections::of(header, bytes).map_while(Result::ok);
    let wrote = |section: &GroupSection<'_>| {
        section.number == number
            && !matches!(section.body, SectionBody::Rewrite(_) | SectionBody::RewriteLost(..))
    };
    all.find(wrote).map(|section| section.link)
}

fn tail(slice: SegmentSlice<'_>, offset: u64, len: usize) -> Option<&[u8]> {
    let at = usize::try_from(offset.checked_sub(slice.base)?).ok()?;
    slice.bytes.get(at..).filter(|rest| rest.len() >= len)
}

/// The last run in a batch that contains an index (the batch may have truncated earlier ones), the
/// length of the sections after it, and whether it is the only run.
type RunMatch<'a> = Option<(EntryRun<'a>, usize, bool)>;

/// The entry was rewritten into this batch without its payload.
struct PayloadLost;

fn run_in<'a>(
    slice: SegmentSlice<'_>,
    header: &BatchHeader,
    bytes: &'a [u8],
    index: Index,
) -> Result<RunMatch<'a>, PayloadLost> {
    match slice.group {
        None => Ok(run_with(header, bytes, index)),
        Some(number) => run_of(number, header, bytes, index),
    }
}

fn run_with<'a>(header: &BatchHeader, bytes: &'a [u8], index: Index) -> RunMatch<'a> {
    let (mut found, mut runs) = (None, 0);
    let mut sections = Sections::of(header, bytes);
    while let Some(section) = sections.next() {
        let Section::Entries(run) = section.ok()? else { continue };
        runs += 1;
        if run.first.index <= index && index <= run.last() {
            found = Some((run, sections.remaining_len()));
        }
    }
    found.map(|(run, remaining)| (run, remaining, runs == 1))
}

/// Like [`run_with`], for one group. Other groups may have the same index in the same batch. A
/// rewritten copy is accepted too: if it were stale, a truncation would have started another row.
// Inlining this would slow down the loop for single logs.
#[inline(never)]
fn run_of<'a>(
    number: GroupNumber,
    header: &BatchHeader,
    bytes: &'a [u8],
    index: Index,
) -> Result<RunMatch<'a>, PayloadLost> {
    let (mut found, mut runs) = (None, 0);
    let mut all = GroupSections::of(header, bytes);
    while let Some(section) = all.next() {
        let Ok(GroupSection { number: owner, body, .. }) = section else { return Ok(None) };
        if owner != number {
            continue;
        }
        match body {
            SectionBody::Log(Section::Entries(run)) | SectionBody::Rewrite(run) => {
                runs += 1;
                if run.first.index <= index && index <= run.last() {
                    found = Some((run, all.remaining_len()));
                }
            }
            SectionBody::RewriteLost(id, _) if id.index == index => return Err(PayloadLost),
            _ => {}
        }
    }
    Ok(found.map(|(run, remaining)| (run, remaining, runs == 1)))
}

/// Returns the payload that refills `index` in the batch at `offset`.
pub(crate) fn find_refill(
    slice: SegmentSlice<'_>,
    offset: u64,
    index: Index,
) -> Option<PayloadRef> {
    let rest = tail(slice, offset, BATCH_HEADER_LEN)?;
    let header = BatchHeader::peek(rest, slice.salt, offset)?;
    let bytes =
        rest.get(..header.metadata_len()).filter(|b| header.is_crc_valid(b, slice.salt, offset))?;
    let mut found = None;
    let mut visit = |section: Section<'_>| {
        if let Section::Refill { id, crc, body } = section
            && id.index == index
        {
            let range = offset + body.start as u64..offset + body.end as u64;
            found = Some(PayloadRef { id, range, crc });
        }
    };
    if let Some(number) = slice.group {
        for item in GroupSections::of(&header, bytes) {
            if let GroupSection { number: owner, body: SectionBody::Log(section), .. } =
                item.ok()?
                && owner == number
            {
                visit(section);
            }
        }
    } else {
        for section in Sections::of(&header, bytes) {
            visit(section.ok()?);
        }
    }
    found
}
