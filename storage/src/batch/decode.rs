//! Decodes batches from untrusted bytes.
//!
//! No field is trusted before its checksum is verified. Every length is checked against its limit
//! and the available bytes, and no unchecked length determines an allocation.

use byteorder::{ByteOrder, LittleEndian as LE};
use bytes::Bytes;

use super::{
    BATCH_HEADER_LEN, Class, MARKER, META_LEN_MAX, META_SLOTS_MAX, SECTION_HEADER_LEN, Slot,
    SnapshotMark, crc, encode, kind, magic_at, pad8,
};
use crate::{
    batch::{change::AppendedRun, groups::GroupNumber, state::LogState},
    entry::{EntryId, INDEX_MAX, Index, Term},
    hard_state::HardState,
};

/// The reason that a batch with a valid header is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DecodeError {
    /// A body fails its CRC, or the padding is not zero.
    BodyChecksum,
    /// The sections violate the format.
    Malformed,
}

/// The fixed fields of a batch header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BatchHeader {
    pub(crate) sections_len: u32,
    pub(crate) body_len: u32,
    pub(crate) seq: u64,
    pub(crate) durable: u64,
    pub(crate) flags: u64,
}

impl BatchHeader {
    /// Parses the header at the start of `bytes` if its magic is correct for `salt` and `offset`.
    ///
    /// The CRC is not checked. Until it is, use only the lengths, and only after a bounds check.
    pub(crate) fn peek(bytes: &[u8], salt: u64, offset: u64) -> Option<Self> {
        let magic = LE::read_u32(bytes.get(..4)?);
        if magic == magic_at(salt, offset) { Self::peek_any(bytes) } else { None }
    }

    /// Parses a header without checking its magic, as for a batch that this process wrote or
    /// already verified.
    pub(crate) fn peek_any(bytes: &[u8]) -> Option<Self> {
        let fixed = bytes.get(..BATCH_HEADER_LEN)?;
        Some(Self {
            sections_len: LE::read_u32(&fixed[8..12]),
            body_len: LE::read_u32(&fixed[12..16]),
            seq: LE::read_u64(&fixed[16..24]),
            durable: LE::read_u64(&fixed[24..32]),
            flags: LE::read_u64(&fixed[32..40]),
        })
    }

    /// Returns the length of the header and the sections.
    pub(crate) const fn metadata_len(&self) -> usize {
        in_memory(BATCH_HEADER_LEN as u64 + self.sections_len as u64)
    }

    /// Returns the length of the header, the sections and the bodies.
    pub(crate) const fn content_len(&self) -> usize {
        in_memory(BATCH_HEADER_LEN as u64 + self.sections_len as u64 + self.body_len as u64)
    }

    /// Returns the length of the batch, including padding.
    pub(crate) const fn len(&self) -> usize {
        pad8(self.content_len())
    }

    pub(crate) const fn is_marker(&self) -> bool {
        self.flags & MARKER != 0
    }

    /// Checks the header CRC. `bytes` must start with the header and include all sections.
    pub(crate) fn is_crc_valid(&self, bytes: &[u8], salt: u64, offset: u64) -> bool {
        self.checksums(bytes, salt, offset).is_some_and(|(stored, computed)| stored == computed)
    }

    /// Returns the stored and the computed header CRC, or `None` if the sections are truncated.
    pub(crate) fn checksums(&self, bytes: &[u8], salt: u64, offset: u64) -> Option<(u32, u32)> {
        let rest = bytes.get(8..self.metadata_len())?;
        Some((LE::read_u32(&bytes[4..8]), encode::header_crc(salt, offset, rest)))
    }

    /// Checks that no unknown flag is set and that `durable` is less than `seq`. They may be equal
    /// in a marker or State, which reuse the sequence number of the previous batch.
    pub(crate) fn is_plausible(&self, sections: &[u8]) -> bool {
        let reuses_seq = self.is_marker() || is_state(sections);
        self.flags & !MARKER == 0
            && (self.durable < self.seq || (self.durable == self.seq && reuses_seq))
    }
}

/// Converts an untrusted length to `usize`. On a 32-bit target it saturates at the largest value
/// that [`pad8`] accepts, which exceeds the length of any valid batch.
#[expect(clippy::cast_possible_truncation, reason = "the range is checked first")]
const fn in_memory(len: u64) -> usize {
    const MAX: usize = usize::MAX & !7;
    if len > MAX as u64 { MAX } else { len as usize }
}

/// Returns whether the first section of a batch is State.
pub(crate) fn is_state(sections: &[u8]) -> bool {
    sections.get(..2).is_some_and(|k| LE::read_u16(k) == kind::STATE)
}

/// Returns whether the first section of a batch holds rewritten entries.
pub(crate) fn is_rewrite(sections: &[u8]) -> bool {
    sections.get(..2).is_some_and(|k| matches!(LE::read_u16(k), kind::REWRITE | kind::REWRITE_LOST))
}

/// Returns whether all bytes are zero.
pub(crate) fn is_zero(bytes: &[u8]) -> bool {
    // There is no early exit within a 64-byte chunk, so the compiler can vectorize the check.
    let (lines, rest) = bytes.as_chunks::<64>();
    lines.iter().all(|line| line.iter().fold(0, |any, byte| any | byte) == 0)
        && rest.iter().all(|&b| b == 0)
}

/// Consecutive entries with the same term and tag, stored in one section.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EntryRun<'a> {
    pub(crate) first: EntryId,
    pub(crate) count: u32,
    /// Eight bytes per entry: the payload's end offset relative to `body`, then its CRC.
    pub(crate) table: &'a [u8],
    /// The offset of the first payload from the start of the batch.
    pub(crate) body: usize,
}

impl EntryRun<'_> {
    pub(crate) const fn last(&self) -> Index {
        self.first.index + (self.count as u64 - 1)
    }

    pub(crate) fn id(&self, index: Index) -> EntryId {
        EntryId { index, ..self.first }
    }

    /// Returns the byte range of the `i`th payload within the batch, and its stored CRC.
    pub(crate) fn payload(&self, i: u32) -> (std::ops::Range<usize>, u32) {
        let (end, crc) = self.table_entry(i);
        let start = if i == 0 { 0 } else { self.table_entry(i - 1).0 };
        (self.body + start as usize..self.body + end as usize, crc)
    }

    /// Returns the end offset of the `i`th payload relative to `body`, and its stored CRC.
    pub(crate) fn table_entry(&self, i: u32) -> (u32, u32) {
        let at = i as usize * 8;
        (LE::read_u32(&self.table[at..at + 4]), LE::read_u32(&self.table[at + 4..at + 8]))
    }

    /// Returns whether every payload matches its CRC. `bytes` is the complete batch.
    pub(super) fn are_payloads_valid(&self, bytes: &[u8]) -> bool {
        (0..self.count).all(|i| {
            let (body, crc) = self.payload(i);
            bytes.get(body).is_some_and(|body| crc::hash(body) == crc)
        })
    }

    /// Returns the first id, the entry count and the total payload length.
    pub(crate) fn appended(&self) -> AppendedRun {
        // `bodies_len` checked that the end offsets never decrease, so the last one is the total.
        let bytes = self.table_entry(self.count - 1).0.into();
        AppendedRun { first: self.first, count: self.count.into(), bytes }
    }

    /// Returns the total payload length, or `None` if the end offsets ever decrease.
    fn bodies_len(&self) -> Option<u32> {
        let rows = self.table.as_chunks::<8>().0;
        let end = |row: &[u8; 8]| LE::read_u32(&row[..4]);
        // Every entry read runs this. Without an early exit, the compiler can vectorize it.
        let pairs = rows.iter().zip(rows.iter().skip(1));
        let ordered = pairs.fold(true, |ordered, (a, b)| ordered & (end(a) <= end(b)));
        ordered.then(|| rows.last().map_or(0, end))
    }
}

/// The description of a metadata slot and the byte range of its value within a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SlotLocation {
    pub(crate) key: u64,
    pub(crate) class: Class,
    pub(crate) crc: u32,
    pub(crate) body: std::ops::Range<usize>,
}

impl SlotLocation {
    /// Copies the slot out of the complete batch `bytes`, without checking its CRC.
    pub(crate) fn value(&self, bytes: &[u8]) -> Result<Slot, DecodeError> {
        let value = bytes.get(self.body.clone()).ok_or(DecodeError::Malformed)?;
        Ok(Slot { class: self.class, value: Bytes::copy_from_slice(value) })
    }
}

/// One section of a batch.
#[derive(Clone, Debug)]
pub(crate) enum Section<'a> {
    Entries(EntryRun<'a>),
    HardState(HardState),
    Meta(SlotLocation),
    TruncateFrom(Index),
    TrimBefore(Index, Option<EntryId>),
    Reset(Index, Option<EntryId>),
    SnapshotMark(SnapshotMark),
    Refill {
        id: EntryId,
        crc: u32,
        body: std::ops::Range<usize>,
    },
    /// The log state without its metadata slots, and the locations of those slots.
    State(Box<(LogState, Vec<SlotLocation>)>),
    AcknowledgeLoss,
    /// A section of an unknown kind that is marked as skippable.
    Unknown,
}

impl Section<'_> {
    /// Returns the total length of this section's bodies, or `None` if its table is invalid.
    pub(super) fn body_len(&self) -> Option<usize> {
        Some(match self {
            Self::Entries(run) => run.bodies_len()? as usize,
            Self::Meta(slot) => slot.body.len(),
            Self::Refill { body, .. } => body.len(),
            Self::State(state) => state.1.iter().map(|slot| slot.body.len()).sum(),
            _ => 0,
        })
    }
}

/// An iterator over the sections of a single-log batch whose header CRC has been verified.
///
/// If a section violates the format, it yields `Err(DecodeError::Malformed)` once and ends.
#[derive(Clone, Debug)]
pub(crate) struct Sections<'a> {
    sections: &'a [u8],
    /// The offset of the next body from the start of the batch.
    body: usize,
    /// The offset at which the bodies end.
    end: usize,
}

impl<'a> Sections<'a> {
    /// Creates the iterator. `bytes` must start with the header and include all sections.
    pub(crate) fn of(header: &BatchHeader, bytes: &'a [u8]) -> Self {
        let sections = bytes.get(BATCH_HEADER_LEN..header.metadata_len()).unwrap_or_default();
        Self { sections, body: header.metadata_len(), end: header.content_len() }
    }

    /// Returns whether all sections have been yielded and account for all body bytes.
    const fn is_done(&self) -> bool {
        self.sections.is_empty() && self.body == self.end
    }

    /// Returns the length of the sections that have not been yielded.
    pub(crate) const fn remaining_len(&self) -> usize {
        self.sections.len()
    }

    fn step(&mut self) -> Option<Section<'a>> {
        let (kind, owner, content, rest) = split(self.sections)?;
        if owner != 0 {
            return None;
        }
        let section = parse(kind, content, self.body)?;
        self.sections = rest;
        self.body = self.body.checked_add(section.body_len()?)?;
        (self.body <= self.end).then_some(section)
    }
}

impl<'a> Iterator for Sections<'a> {
    type Item = Result<Section<'a>, DecodeError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.sections.is_empty() {
            let is_complete = self.body == self.end;
            self.end = self.body;
            return (!is_complete).then_some(Err(DecodeError::Malformed));
        }
        Some(self.step().ok_or_else(|| {
            self.sections = &[];
            self.end = self.body;
            DecodeError::Malformed
        }))
    }
}

/// Splits off the first section. Returns its kind, the group and link fields of its header as one
/// `u64`, its content, and the remaining sections.
pub(super) fn split(sections: &[u8]) -> Option<(u16, u64, &[u8], &[u8])> {
    let (header, rest) = sections.split_at_checked(SECTION_HEADER_LEN)?;
    let (kind, flags) = (LE::read_u16(&header[0..2]), LE::read_u16(&header[2..4]));
    let (content, rest) = rest.split_at_checked(LE::read_u32(&header[4..8]) as usize)?;
    (flags == 0).then_some((kind, LE::read_u64(&header[8..16]), content, rest))
}

/// Parses the content of a section whose bodies start at offset `body` in the batch.
pub(super) fn parse(kind: u16, content: &[u8], body: usize) -> Option<Section<'_>> {
    let mut at = FieldReader::of(content);
    let section = match kind {
        kind::ENTRIES => Section::Entries(at.run(body)?),
        kind::HARD_STATE => Section::HardState(at.hard_state()?),
        kind::META => Section::Meta(at.slot(body)?),
        kind::TRUNCATE_FROM => Section::TruncateFrom(at.index()?),
        kind::TRIM_BEFORE => at.start().map(|(first, prev)| Section::TrimBefore(first, prev))?,
        kind::RESET => at.start().map(|(first, prev)| Section::Reset(first, prev))?,
        kind::SNAPSHOT_MARK => Section::SnapshotMark(at.mark()?),
        kind::REFILL => {
            let (id, crc, len) = (at.id()?, at.u32()?, at.u32()? as usize);
            Section::Refill { id, crc, body: body..body.checked_add(len)? }
        }
        kind::STATE => Section::State(Box::new(at.state(body)?)),
        kind::ACKNOWLEDGE_LOSS => Section::AcknowledgeLoss,
        unknown if unknown & kind::SKIPPABLE != 0 => return Some(Section::Unknown),
        _ => return None,
    };
    at.is_done().then_some(section)
}

/// Reads the fields of a section in order. Methods return `None` on short or invalid input.
pub(super) struct FieldReader<'a> {
    content: &'a [u8],
}

impl<'a> FieldReader<'a> {
    pub(super) const fn of(content: &'a [u8]) -> Self {
        Self { content }
    }

    pub(super) const fn is_done(&self) -> bool {
        self.content.is_empty()
    }

    pub(super) fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        let (front, rest) = self.content.split_at_checked(len)?;
        self.content = rest;
        Some(front)
    }

    pub(super) fn u32(&mut self) -> Option<u32> {
        self.take(4).map(LE::read_u32)
    }

    pub(super) fn u64(&mut self) -> Option<u64> {
        self.take(8).map(LE::read_u64)
    }

    fn index(&mut self) -> Option<Index> {
        self.u64().filter(|&index| index <= INDEX_MAX)
    }

    fn flag(&mut self) -> Option<bool> {
        self.u64().filter(|&flag| flag <= 1).map(|flag| flag == 1)
    }

    pub(super) fn id(&mut self) -> Option<EntryId> {
        Some(EntryId { index: self.index()?, term: self.u64()?, tag: self.u64()? })
    }

    pub(super) fn run(&mut self, body: usize) -> Option<EntryRun<'a>> {
        let (first, count, codec) = (self.id()?, self.u32()?, self.u32()?);
        let table = self.take((count as usize).checked_mul(8)?)?;
        let fits =
            count > 0 && codec == 0 && first.index.checked_add(u64::from(count) - 1)? <= INDEX_MAX;
        fits.then_some(EntryRun { first, count, table, body })
    }

    fn hard_state(&mut self) -> Option<HardState> {
        let (term, vote, commit) = (self.u64()?, self.u64()?, self.u64()?);
        Some(HardState { term, vote: self.flag()?.then_some(vote), commit })
    }

    fn start(&mut self) -> Option<(Index, Option<EntryId>)> {
        // `first` may be `u64::MAX`, because an empty log can start one past the largest index.
        let (first, has_prev) = (self.u64()?, self.flag()?);
        let (term, tag) = (self.u64()?, self.u64()?);
        Some((first, before(first, has_prev, term, tag)?))
    }

    fn mark(&mut self) -> Option<SnapshotMark> {
        let mark = SnapshotMark { id: self.id()?, size: self.u64()?, crc: self.u32()? };
        (self.u32()? == 0).then_some(mark)
    }

    fn slot(&mut self, body: usize) -> Option<SlotLocation> {
        let (key, class, crc, len) = (self.u64()?, self.u32()?, self.u32()?, self.u32()? as usize);
        let class = match class {
            0 => Class::Ordered,
            1 => Class::Promise,
            _ => return None,
        };
        let fits = self.u32()? == 0 && len <= META_LEN_MAX;
        fits.then_some(SlotLocation { key, class, crc, body: body..body.checked_add(len)? })
    }

    fn state(&mut self, body: usize) -> Option<(LogState, Vec<SlotLocation>)> {
        let present = self.u64().filter(|&bits| bits < 1 << 5)?;
        let has = |bit: u32| present >> bit & 1 == 1;
        let first = self.u64()?;
        let next = self.u64().filter(|&next| next >= first)?;
        let prev = before(first, has(0), self.u64()?, self.u64()?)?;
        // Earlier releases could record a last entry for a corrupt group that has no entries.
        let last = before(next, has(1) && first < next, self.u64()?, self.u64()?)?;
        let (term, vote, commit): (Term, u64, Index) = (self.u64()?, self.u64()?, self.u64()?);
        let hard_state = HardState { term, vote: has(2).then_some(vote), commit };
        let mark = self.mark()?;
        let maybe_lost = self.u64()?;
        self.take(32)?;
        let (count, pad) = (self.u32()?, self.u32()?);
        if count as usize > META_SLOTS_MAX || pad != 0 {
            return None;
        }
        let mut slots = Vec::with_capacity(count as usize);
        let mut at = body;
        for _ in 0..count {
            let slot = self.slot(at)?;
            at = slot.body.end;
            slots.push(slot);
        }
        let (mark, maybe_lost) = (has(3).then_some(mark), has(4).then_some(maybe_lost));
        let state = LogState {
            first,
            next,
            prev,
            last,
            hard_state,
            mark,
            maybe_lost,
            ..LogState::default()
        };
        Some((state, slots))
    }
}

/// Returns the id of the entry before `first`, if `present`. The outer `None` means invalid input:
/// an id is present although `first` is 0.
#[expect(clippy::option_option, reason = "distinguishes an absent id from invalid input")]
fn before(first: Index, present: bool, term: Term, tag: u64) -> Option<Option<EntryId>> {
    if !present {
        return Some(None);
    }
    Some(Some(EntryId { index: first.checked_sub(1)?, term, tag }))
}

/// A payload that does not match the CRC recorded in its section.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BadPayload {
    /// The group that the entry belongs to.
    pub(crate) number: GroupNumber,
    pub(crate) id: EntryId,
    pub(crate) stored: u32,
    pub(crate) computed: u32,
}

/// Returns the payloads that fail their CRC, and whether all metadata slot values pass theirs.
/// `bytes` is the complete batch, and its header CRC must have been verified.
///
/// # Errors
/// `DecodeError::Malformed` if a section violates the format.
pub(crate) fn bad_payloads(
    header: &BatchHeader,
    bytes: &[u8],
) -> Result<(Vec<BadPayload>, bool), DecodeError> {
    let (mut bad, mut others) = (Vec::new(), true);
    for section in Sections::of(header, bytes) {
        others &= check_bodies(&section?, bytes, &mut |payload| bad.push(payload));
    }
    Ok((bad, others))
}

/// Calls `bad` for each corrupt payload of a section. Returns whether its slot values are valid.
pub(super) fn check_bodies(
    section: &Section<'_>,
    bytes: &[u8],
    bad: &mut impl FnMut(BadPayload),
) -> bool {
    let sum = |body: &std::ops::Range<usize>| bytes.get(body.clone()).map(crc::hash);
    let is_slot_valid = |slot: &SlotLocation| sum(&slot.body) == Some(slot.crc);
    let mut check = |id, (body, stored)| {
        let computed = sum(&body);
        if computed != Some(stored) {
            bad(BadPayload { number: 0, id, stored, computed: computed.unwrap_or(0) });
        }
    };
    match section {
        Section::Entries(run) => (0..run.count)
            .for_each(|i| check(run.id(run.first.index + Index::from(i)), run.payload(i))),
        Section::Refill { id, crc, body } => check(*id, (body.clone(), *crc)),
        Section::Meta(slot) => return is_slot_valid(slot),
        Section::State(state) => return state.1.iter().all(is_slot_valid),
        Section::HardState(_)
        | Section::TruncateFrom(_)
        | Section::TrimBefore(..)
        | Section::Reset(..)
        | Section::SnapshotMark(_)
        | Section::AcknowledgeLoss
        | Section::Unknown => {}
    }
    true
}

/// Verifies all bodies and the padding of a batch, with the preconditions of [`bad_payloads`].
///
/// If the batch consists of a single run of entries, as most do, that run is returned so that the
/// caller does not have to parse the batch again.
pub(crate) fn verify_bodies(
    header: &BatchHeader,
    bytes: &[u8],
) -> Result<Option<AppendedRun>, DecodeError> {
    let mut sections = Sections::of(header, bytes);
    let first = sections.next().transpose()?;
    let only = match first {
        Some(Section::Entries(run)) if sections.is_done() => Some(run),
        _ => None,
    };
    let is_valid = if let Some(run) = &only {
        run.are_payloads_valid(bytes)
    } else {
        let (bad, others) = bad_payloads(header, bytes)?;
        bad.is_empty() && others
    };
    // The padding was written as zeros together with the batch, so it is verified too.
    let padding = bytes.get(header.content_len()..header.len()).is_some_and(is_zero);
    if is_valid && padding {
        Ok(only.map(|run| run.appended()))
    } else {
        Err(DecodeError::BodyChecksum)
    }
}
