//! Finds entry i in a piece of a segment: hops from head to head, then reads one table.
//!
//! Above: `read`. Below: `batch`. Pure. The hops trust nothing but their bounds: lengths that lead
//! astray end in [`Lookup::BadHeader`], never in a wrong entry, since the head that names the entry is
//! checked (heads up to 16 KiB whenever they are looked at) and so is the payload (always).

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

/// Heads longer than this are checked once, when the segment is read whole, not on every read.
const CHECKED_HEAD_MAX: usize = 16 << 10;

/// Batches and markers begin at multiples of this.
const ALIGN: u64 = 8;

/// A piece of a segment file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SegmentSlice<'a> {
    pub(crate) bytes: &'a [u8],
    /// Offset of `bytes[0]` in the file.
    pub(crate) base: u64,
    pub(crate) salt: u64,
    /// Whose entries are looked for, where batches say whose they are.
    pub(crate) group: Option<GroupNumber>,
}

/// A run of entries found in a piece; all places are offsets in the file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RunLocation<'a> {
    pub(crate) run: EntryRun<'a>,
    /// Offset of the batch.
    pub(crate) batch: u64,
    /// End of the batch.
    pub(crate) end: u64,
    /// Whether the batch holds no other entries, and its head was checked.
    pub(crate) is_only_run: bool,
    /// Where the run's table begins, counted from the start of the batch.
    pub(crate) table: usize,
    /// Where to look for the entry behind the run's last: in this batch, or in the next.
    pub(crate) after: u64,
}

impl RunLocation<'_> {
    /// Id, place and CRC of the payload of `index`, which the run holds.
    pub(crate) fn payload(&self, index: Index) -> PayloadRef {
        let i = u32::try_from(index - self.run.first.index).expect("an index of the run");
        let (range, crc) = self.run.payload(i);
        let place = self.batch + range.start as u64..self.batch + range.end as u64;
        PayloadRef { id: self.run.id(index), range: place, crc }
    }
}

/// Where a payload lies in its file.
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
    /// The piece ends too early: read `len` bytes at this offset and go on there.
    NeedMore {
        offset: u64,
        len: usize,
    },
    /// No valid head where one must be.
    BadHeader {
        offset: u64,
    },
}

/// Hops from the batch at `offset` to the first one that holds `index`.
pub(crate) fn find(piece: SegmentSlice<'_>, mut offset: u64, index: Index) -> Lookup<'_> {
    loop {
        let Some(rest) = tail(piece, offset, BATCH_HEADER_LEN) else {
            return Lookup::NeedMore { offset, len: BATCH_HEADER_LEN };
        };
        let Some(head) = BatchHeader::peek(rest, piece.salt, offset) else {
            let marker = marker_offset(offset);
            let zero = crate::batch::is_zero(&rest[..BATCH_HEADER_LEN]);
            if !zero || marker == offset {
                return Lookup::BadHeader { offset };
            }
            match tail(piece, marker, BATCH_HEADER_LEN) {
                None => return Lookup::NeedMore { offset: marker, len: BATCH_HEADER_LEN },
                Some(rest) if BatchHeader::peek(rest, piece.salt, marker).is_some() => {
                    offset = marker
                }
                Some(_) => return Lookup::BadHeader { offset },
            }
            continue;
        };
        let Some(bytes) = rest.get(..head.metadata_len()) else {
            return Lookup::NeedMore { offset, len: head.metadata_len() };
        };
        let found = match piece.group {
            None => run_with(&head, bytes, index),
            Some(number) => match run_of(number, &head, bytes, index) {
                Ok(found) => found,
                Err(PayloadLost) => return Lookup::BadHeader { offset },
            },
        };
        if let Some((run, left, only)) = found {
            let checked = head.metadata_len() <= CHECKED_HEAD_MAX;
            if checked && !head.is_crc_valid(bytes, piece.salt, offset) {
                return Lookup::BadHeader { offset };
            }
            let end = offset + head.len() as u64;
            let table = head.metadata_len() - left - run.table.len();
            let after = if left == 0 { end } else { offset };
            let alone = only && checked;
            return Lookup::Run(RunLocation {
                run,
                batch: offset,
                end,
                is_only_run: alone,
                table,
                after,
            });
        }
        offset += head.len() as u64;
    }
}

/// Where the batch with `index` begins, if damage of markers, or of other groups' batches, hides it from [`find`].
/// Only heads with the right checksum count here, and each batch must say or have the sequence that follows from the
/// one before: so no damaged batch that may hold the entry is passed over.
pub(crate) fn find_past_damage(
    piece: SegmentSlice<'_>,
    mut offset: u64,
    index: Index,
) -> Option<u64> {
    let mut last = None;
    while let Some(rest) = tail(piece, offset, BATCH_HEADER_LEN) {
        let head = BatchHeader::peek(rest, piece.salt, offset);
        let Some(head) = head.filter(|head| head.is_crc_valid(rest, piece.salt, offset)) else {
            // Not even the batch at which the search began is right.
            last?;
            offset += ALIGN;
            continue;
        };
        let bytes = &rest[..head.metadata_len()];
        let link = piece.group.map(|number| link_of(number, &head, bytes));
        // Others' batches say nothing of this group.
        if !head.is_marker() && link != Some(None) {
            let follows = |last: u64| match link.flatten() {
                None | Some(0) => head.seq == last.wrapping_add(1),
                Some(link) => seq_distance(head.seq, last.min(head.seq)) == link,
            };
            if !last.is_none_or(follows) {
                return None;
            }
            last = Some(head.seq);
            if run_in(piece, &head, bytes, index).ok()?.is_some() {
                return Some(offset);
            }
        }
        offset += head.len() as u64;
    }
    None
}

/// How many sequences before a batch its group wrote, if it wrote this one.
fn link_of(number: GroupNumber, head: &BatchHeader, bytes: &[u8]) -> Option<u32> {
    let mut all = GroupSections::of(head, bytes).map_while(Result::ok);
    let wrote = |told: &GroupSection<'_>| {
        told.number == number
            && !matches!(told.body, SectionBody::Rewrite(_) | SectionBody::RewriteLost(..))
    };
    all.find(wrote).map(|told| told.link)
}

fn tail(piece: SegmentSlice<'_>, offset: u64, len: usize) -> Option<&[u8]> {
    let at = usize::try_from(offset.checked_sub(piece.base)?).ok()?;
    piece.bytes.get(at..).filter(|rest| rest.len() >= len)
}

/// The last run of a batch that holds an index: a batch may drop what it brought itself. And how many bytes of
/// sections follow it, and whether it is the batch's only run.
type RunMatch<'a> = Option<(EntryRun<'a>, usize, bool)>;

/// The entry was carried here without its bytes.
struct PayloadLost;

fn run_in<'a>(
    piece: SegmentSlice<'_>,
    head: &BatchHeader,
    bytes: &'a [u8],
    index: Index,
) -> Result<RunMatch<'a>, PayloadLost> {
    match piece.group {
        None => Ok(run_with(head, bytes, index)),
        Some(number) => run_of(number, head, bytes, index),
    }
}

fn run_with<'a>(head: &BatchHeader, bytes: &'a [u8], index: Index) -> RunMatch<'a> {
    let (mut found, mut runs) = (None, 0);
    let mut sections = Sections::of(head, bytes);
    while let Some(section) = sections.next() {
        let Section::Entries(run) = section.ok()? else { continue };
        runs += 1;
        if run.first.index <= index && index <= run.last() {
            found = Some((run, sections.remaining_len()));
        }
    }
    found.map(|(run, left)| (run, left, runs == 1))
}

/// As [`run_with`], of one group: others may have an entry with this index in the same batch. One that was
/// carried is as good: were it an older one, a truncation and so another row would stand behind it.
// Else the loop of a single log takes longer.
#[inline(never)]
fn run_of<'a>(
    number: GroupNumber,
    head: &BatchHeader,
    bytes: &'a [u8],
    index: Index,
) -> Result<RunMatch<'a>, PayloadLost> {
    let (mut found, mut runs) = (None, 0);
    let mut all = GroupSections::of(head, bytes);
    while let Some(told) = all.next() {
        let Ok(GroupSection { number: whose, body: what, .. }) = told else { return Ok(None) };
        if whose != number {
            continue;
        }
        match what {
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
    Ok(found.map(|(run, left)| (run, left, runs == 1)))
}

/// Id, place and CRC of the bytes that refill `index` in the batch at `offset`.
pub(crate) fn find_refill(
    piece: SegmentSlice<'_>,
    offset: u64,
    index: Index,
) -> Option<PayloadRef> {
    let rest = tail(piece, offset, BATCH_HEADER_LEN)?;
    let head = BatchHeader::peek(rest, piece.salt, offset)?;
    let bytes =
        rest.get(..head.metadata_len()).filter(|b| head.is_crc_valid(b, piece.salt, offset))?;
    let mut found = None;
    let mut look = |section: Section<'_>| {
        if let Section::Refill { id, crc, body } = section
            && id.index == index
        {
            let place = offset + body.start as u64..offset + body.end as u64;
            found = Some(PayloadRef { id, range: place, crc });
        }
    };
    if let Some(number) = piece.group {
        for told in GroupSections::of(&head, bytes) {
            if let GroupSection { number: whose, body: SectionBody::Log(section), .. } =
                told.ok()?
                && whose == number
            {
                look(section);
            }
        }
    } else {
        for section in Sections::of(&head, bytes) {
            look(section.ok()?);
        }
    }
    found
}
