//! Bytes → batch, safe on hostile bytes: nothing is believed before its checksum, every length is
//! bounded by the limit and by the bytes at hand, and nothing is allocated on the word of a length.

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

/// Why bytes are no valid batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DecodeError {
    /// The head is valid and a body's CRC differs.
    BodyChecksum,
    /// The head is valid and its sections say what no writer of this format writes.
    Malformed,
}

/// The fixed fields of a head.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BatchHeader {
    pub(crate) sections_len: u32,
    pub(crate) body_len: u32,
    pub(crate) seq: u64,
    pub(crate) durable: u64,
    pub(crate) flags: u64,
}

impl BatchHeader {
    /// Reads the fixed fields at the start of `bytes` if the magic fits this place. Nothing else
    /// is checked yet, so nothing but the lengths may be used, and those only within bounds.
    pub(crate) fn peek(bytes: &[u8], salt: u64, offset: u64) -> Option<Self> {
        let magic = LE::read_u32(bytes.get(..4)?);
        if magic == magic_at(salt, offset) { Self::peek_any(bytes) } else { None }
    }

    /// The fixed fields of a batch that this process wrote or checked itself.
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

    /// Bytes of head and sections.
    pub(crate) const fn metadata_len(&self) -> usize {
        in_memory(BATCH_HEADER_LEN as u64 + self.sections_len as u64)
    }

    /// Bytes of head, sections and bodies.
    pub(crate) const fn content_len(&self) -> usize {
        in_memory(BATCH_HEADER_LEN as u64 + self.sections_len as u64 + self.body_len as u64)
    }

    /// Bytes of the whole batch, padding included.
    pub(crate) const fn len(&self) -> usize {
        pad8(self.content_len())
    }

    pub(crate) const fn is_marker(&self) -> bool {
        self.flags & MARKER != 0
    }

    /// Whether the CRC fits; `bytes` begins with the head and holds all sections.
    pub(crate) fn is_crc_valid(&self, bytes: &[u8], salt: u64, offset: u64) -> bool {
        self.checksums(bytes, salt, offset).is_some_and(|(stored, computed)| stored == computed)
    }

    /// The CRC that stands in `bytes`, and the one that should; None where sections are cut off.
    pub(crate) fn checksums(&self, bytes: &[u8], salt: u64, offset: u64) -> Option<(u32, u32)> {
        let rest = bytes.get(8..self.metadata_len())?;
        Some((LE::read_u32(&bytes[4..8]), encode::header_crc(salt, offset, rest)))
    }

    /// Whether the numbers obey the rule for `durable`, as far as that follows from the head.
    pub(crate) fn is_plausible(&self, sections: &[u8]) -> bool {
        let stands_still = self.is_marker() || is_state(sections);
        self.flags & !MARKER == 0
            && (self.durable < self.seq || (self.durable == self.seq && stands_still))
    }
}

/// A length that damaged bytes may state. What 32 bits cannot count becomes the largest length that
/// [`pad8`] can take, which no batch has.
#[expect(clippy::cast_possible_truncation, reason = "compared before")]
const fn in_memory(len: u64) -> usize {
    const MAX: usize = usize::MAX & !7;
    if len > MAX as u64 { MAX } else { len as usize }
}

/// Whether the first section of a batch is State.
pub(crate) fn is_state(sections: &[u8]) -> bool {
    sections.get(..2).is_some_and(|k| LE::read_u16(k) == kind::STATE)
}

/// Whether the first section of a batch holds rewritten entries.
pub(crate) fn is_rewrite(sections: &[u8]) -> bool {
    sections.get(..2).is_some_and(|k| matches!(LE::read_u16(k), kind::REWRITE | kind::REWRITE_LOST))
}

/// Whether all bytes are zero.
pub(crate) fn is_zero(bytes: &[u8]) -> bool {
    // A cache line at once, without an early way out inside: this becomes vector code.
    let (lines, rest) = bytes.as_chunks::<64>();
    lines.iter().all(|line| line.iter().fold(0, |any, byte| any | byte) == 0)
        && rest.iter().all(|&b| b == 0)
}

/// A run of entries of one term and tag inside a batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EntryRun<'a> {
    pub(crate) first: EntryId,
    pub(crate) count: u32,
    /// Per entry: end offset in this section's part of the bodies, CRC of the payload; 4 bytes each.
    pub(crate) table: &'a [u8],
    /// Where this section's part begins, counted from the start of the batch.
    pub(crate) body: usize,
}

impl EntryRun<'_> {
    pub(crate) const fn last(&self) -> Index {
        self.first.index + (self.count as u64 - 1)
    }

    pub(crate) fn id(&self, index: Index) -> EntryId {
        EntryId { index, ..self.first }
    }

    /// Where the payload of the `i`th entry lies in the batch, and its CRC.
    pub(crate) fn payload(&self, i: u32) -> (std::ops::Range<usize>, u32) {
        let (end, crc) = self.table_entry(i);
        let start = if i == 0 { 0 } else { self.table_entry(i - 1).0 };
        (self.body + start as usize..self.body + end as usize, crc)
    }

    /// End offset in the run's part of the bodies, and CRC, of the `i`th entry.
    pub(crate) fn table_entry(&self, i: u32) -> (u32, u32) {
        let at = i as usize * 8;
        (LE::read_u32(&self.table[at..at + 4]), LE::read_u32(&self.table[at + 4..at + 8]))
    }

    /// Whether all its payloads check; `bytes` is the whole batch.
    pub(super) fn are_payloads_valid(&self, bytes: &[u8]) -> bool {
        (0..self.count).all(|i| {
            let (body, crc) = self.payload(i);
            bytes.get(body).is_some_and(|body| crc::hash(body) == crc)
        })
    }

    /// What it adds to the log.
    pub(crate) fn appended(&self) -> AppendedRun {
        // The ends were found to rise.
        let bytes = self.table_entry(self.count - 1).0.into();
        AppendedRun { first: self.first, count: self.count.into(), bytes }
    }

    /// Whether the ends never go back and stay within the bodies; their sum.
    fn bodies_len(&self) -> Option<u32> {
        let rows = self.table.as_chunks::<8>().0;
        let end = |row: &[u8; 8]| LE::read_u32(&row[..4]);
        // Each read of an entry comes by here: without an early way out this is vector code.
        let pairs = rows.iter().zip(rows.iter().skip(1));
        let ordered = pairs.fold(true, |ordered, (a, b)| ordered & (end(a) <= end(b)));
        ordered.then(|| rows.last().map_or(0, end))
    }
}

/// A metadata slot's place in a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SlotLocation {
    pub(crate) key: u64,
    pub(crate) class: Class,
    pub(crate) crc: u32,
    pub(crate) body: std::ops::Range<usize>,
}

impl SlotLocation {
    /// The slot, out of the whole batch.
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
    /// The state without its slots, and where those lie.
    State(Box<(LogState, Vec<SlotLocation>)>),
    AcknowledgeLoss,
    /// Of a kind that this version may skip.
    Unknown,
}

impl Section<'_> {
    /// Bytes of this section's part of the bodies.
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

/// The sections of a batch whose head CRC was checked, in order.
///
/// Yields `Err(DecodeError::Malformed)` once and ends where they say what no writer writes.
#[derive(Clone, Debug)]
pub(crate) struct Sections<'a> {
    sections: &'a [u8],
    /// Where the next body begins, counted from the start of the batch.
    body: usize,
    /// End of the bodies.
    end: usize,
}

impl<'a> Sections<'a> {
    /// Of the batch whose head and sections are at the start of `bytes`.
    pub(crate) fn of(head: &BatchHeader, bytes: &'a [u8]) -> Self {
        let sections = bytes.get(BATCH_HEADER_LEN..head.metadata_len()).unwrap_or_default();
        Self { sections, body: head.metadata_len(), end: head.content_len() }
    }

    /// Whether all sections were yielded, and their bodies are all there are.
    const fn is_done(&self) -> bool {
        self.sections.is_empty() && self.body == self.end
    }

    /// Bytes of the sections that have not been yielded yet.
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
            let whole = self.body == self.end;
            self.end = self.body;
            return (!whole).then_some(Err(DecodeError::Malformed));
        }
        Some(self.step().ok_or_else(|| {
            self.sections = &[];
            self.end = self.body;
            DecodeError::Malformed
        }))
    }
}

/// The first section: its kind, the last eight bytes of its head, its content; and what follows it.
pub(super) fn split(sections: &[u8]) -> Option<(u16, u64, &[u8], &[u8])> {
    let (head, rest) = sections.split_at_checked(SECTION_HEADER_LEN)?;
    let (kind, flags) = (LE::read_u16(&head[0..2]), LE::read_u16(&head[2..4]));
    let (content, rest) = rest.split_at_checked(LE::read_u32(&head[4..8]) as usize)?;
    (flags == 0).then_some((kind, LE::read_u64(&head[8..16]), content, rest))
}

/// A section whose bodies begin at `body`.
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

/// Takes fields off the front of a section.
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
        // One past the last index is a legal place for a window to begin, so u64::MAX is.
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

/// The id just before `first`. The outer None means that there cannot be one.
#[expect(clippy::option_option, reason = "absent, and absent for a wrong reason, differ")]
fn before(first: Index, present: bool, term: Term, tag: u64) -> Option<Option<EntryId>> {
    if !present {
        return Some(None);
    }
    Some(Some(EntryId { index: first.checked_sub(1)?, term, tag }))
}

/// A payload that does not have the checksum that its batch states.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BadPayload {
    /// Of the group whose entry it is.
    pub(crate) number: GroupNumber,
    pub(crate) id: EntryId,
    pub(crate) stored: u32,
    pub(crate) computed: u32,
}

/// The bad payloads of a batch, and whether all its other bodies check. `bytes` is the whole batch, its
/// head CRC checked.
///
/// # Errors
/// `DecodeError::Malformed` where the sections say what no writer writes.
pub(crate) fn bad_payloads(
    head: &BatchHeader,
    bytes: &[u8],
) -> Result<(Vec<BadPayload>, bool), DecodeError> {
    let (mut bad, mut others) = (Vec::new(), true);
    for section in Sections::of(head, bytes) {
        others &= check_bodies(&section?, bytes, &mut |payload| bad.push(payload));
    }
    Ok((bad, others))
}

/// Says which payloads of a section are bad, and whether all its other bodies check.
pub(super) fn check_bodies(
    section: &Section<'_>,
    bytes: &[u8],
    bad: &mut impl FnMut(BadPayload),
) -> bool {
    let sum = |body: &std::ops::Range<usize>| bytes.get(body.clone()).map(crc::hash);
    let slot_checks = |slot: &SlotLocation| sum(&slot.body) == Some(slot.crc);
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
        Section::Meta(slot) => return slot_checks(slot),
        Section::State(state) => return state.1.iter().all(slot_checks),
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

/// Whether all bodies of a batch check, as for [`bad_payloads`]. Where it is nothing but one run of
/// entries, as nearly all are, it says which: nobody need parse it again.
pub(crate) fn verify_bodies(
    head: &BatchHeader,
    bytes: &[u8],
) -> Result<Option<AppendedRun>, DecodeError> {
    let mut sections = Sections::of(head, bytes);
    let first = sections.next().transpose()?;
    let only = match first {
        Some(Section::Entries(run)) if sections.is_done() => Some(run),
        _ => None,
    };
    let sound = if let Some(run) = &only {
        run.are_payloads_valid(bytes)
    } else {
        let (bad, others) = bad_payloads(head, bytes)?;
        bad.is_empty() && others
    };
    // The padding is part of the batch: it was written as zeros with it.
    let padding = bytes.get(head.content_len()..head.len()).is_some_and(is_zero);
    if sound && padding {
        Ok(only.map(|run| run.appended()))
    } else {
        Err(DecodeError::BodyChecksum)
    }
}
