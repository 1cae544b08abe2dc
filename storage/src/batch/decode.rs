//! Decodes batch headers and the content of sections from untrusted bytes.
//!
//! No field is trusted before its checksum is verified. Every length is checked against its limit
//! and the available bytes, and no unchecked length determines an allocation.

use byteorder::{ByteOrder, LittleEndian as LE};

use super::{
    BATCH_HEADER_LEN, Class, MARKER, META_LEN_MAX, META_SLOTS_MAX, STATE_LOSS_SHIFT, Slot,
    SnapshotMark, compact::read_varint, crc, header_field, kind, magic_at, pad8,
};
use crate::{
    batch::{
        change::{AppendedRun, Change},
        groups::NewGroup,
        slot_patch::SlotPatch,
        slot_value::SlotValue,
        state::LogState,
        stored::{Lost, plain_checksum},
    },
    entry::{EntryId, INDEX_MAX, Index, Term},
    envelope::{Mode, PlainChecksum},
    hard_state::{HardState, data_loss::DataLoss},
};

/// The modes, in the order of their codes in an Entries section.
const MODES: [Mode; 3] = [Mode::Plain, Mode::Compressed, Mode::Encrypted];

/// The reason that a batch with a valid header is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DecodeError {
    /// A body fails its CRC, or the padding is not zero.
    BodyChecksum,
    /// As `BodyChecksum`, and the digest does not confirm the other bodies, so none may be used.
    AllBodies,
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
    pub(crate) flags: u8,
    pub(crate) digest: u64,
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
            sections_len: LE::read_u32(&fixed[header_field::SECTIONS_LEN]),
            body_len: LE::read_u32(&fixed[header_field::BODY_LEN]),
            seq: LE::read_u64(&fixed[header_field::SEQ]),
            durable: LE::read_u64(&fixed[header_field::DURABLE]),
            flags: fixed[header_field::FLAGS],
            digest: LE::read_uint(&fixed[header_field::DIGEST], header_field::DIGEST.len()),
        })
    }

    /// Returns the length of the header and the sections.
    pub(crate) const fn metadata_len(&self) -> usize {
        saturating_usize(BATCH_HEADER_LEN as u64 + self.sections_len as u64)
    }

    /// Returns the length of the header, the sections and the bodies.
    pub(crate) const fn content_len(&self) -> usize {
        saturating_usize(BATCH_HEADER_LEN as u64 + self.sections_len as u64 + self.body_len as u64)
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
        Some((LE::read_u32(&bytes[header_field::CRC]), crc::header_crc(salt, offset, rest)))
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
const fn saturating_usize(len: u64) -> usize {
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
    // Comparing slices calls `memcmp`, which is fast even in an unoptimized build.
    static ZEROS: [u8; 1024] = [0; 1024];
    bytes.chunks(ZEROS.len()).all(|chunk| chunk == &ZEROS[..chunk.len()])
}

/// Consecutive entries with the same term and tag, stored in one section.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EntryRun<'a> {
    pub(crate) first: EntryId,
    pub(crate) count: u32,
    pub(crate) mode: Mode,
    /// Eight bytes per entry: the stored payload's end offset relative to `body`, then its CRC.
    /// Unless the mode is plain, the plaintext checksums of all entries follow.
    pub(crate) table: &'a [u8],
    /// The offset of the first payload from the start of the batch. In a packed batch, this and the
    /// ranges of the payloads are [plain offsets](super::packed).
    pub(crate) body: usize,
    /// The payloads' share of the stored bytes, if the batch has blocks.
    pub(crate) share: Option<u32>,
}

impl EntryRun<'_> {
    pub(crate) const fn last(&self) -> Index {
        self.first.index + (self.count as u64 - 1)
    }

    pub(crate) fn id(&self, index: Index) -> EntryId {
        EntryId { index, ..self.first }
    }

    /// Returns the byte range of the `i`th payload within the batch, and its stored CRC.
    #[inline(always)]
    pub(crate) fn payload(&self, i: u32) -> (std::ops::Range<usize>, u32) {
        let (end, crc) = self.table_entry(i);
        let start = if i == 0 { 0 } else { self.table_entry(i - 1).0 };
        (self.body + start as usize..self.body + end as usize, crc)
    }

    /// Returns the plaintext checksum of the `i`th payload.
    pub(crate) fn checksum(&self, i: u32) -> PlainChecksum {
        let len = self.mode.checksum_len();
        let field = &self.table[self.count as usize * 8 + i as usize * len..][..len];
        plain_checksum(self.table_entry(i).1, field)
    }

    /// Returns the end offset of the `i`th payload relative to `body`, and its stored CRC.
    #[inline(always)]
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

    /// Returns the first id, the entry count and the stored length of the payloads.
    #[inline(always)]
    pub(crate) fn appended(&self) -> AppendedRun {
        let bytes = self.share.unwrap_or_else(|| self.payloads_len()).into();
        AppendedRun::new(self.first, self.count.into(), bytes)
    }

    /// Returns the total length of the payloads, as if they were in no block.
    #[inline(always)]
    pub(crate) fn payloads_len(&self) -> u32 {
        // `bodies_len` checked that the end offsets never decrease, so the last one is the total.
        self.table_entry(self.count - 1).0
    }

    /// Returns the total payload length, or `None` if the end offsets ever decrease.
    fn bodies_len(&self) -> Option<u32> {
        let rows = self.table.as_chunks::<8>().0.get(..self.count as usize)?;
        let end = |row: &[u8; 8]| LE::read_u32(&row[..4]);
        // This check runs on every read of an entry. Without an early exit, the compiler can
        // vectorize it.
        let pairs = rows.iter().zip(rows.iter().skip(1));
        let ordered = pairs.fold(true, |ordered, (a, b)| ordered & (end(a) <= end(b)));
        ordered.then(|| rows.last().map_or(0, end))
    }
}

/// The description of a metadata slot and the byte range of its value within a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SlotLocation<'a> {
    pub(crate) key: u64,
    pub(crate) class: Class,
    pub(crate) crc: u32,
    pub(crate) body: std::ops::Range<usize>,
    /// If this is set, `crc` and `body` are those of the base.
    pub(super) patch: Option<SlotPatch<'a>>,
}

impl SlotLocation<'_> {
    /// The length of the value.
    pub(crate) fn len(&self) -> usize {
        self.patch.map_or(self.body.len(), SlotPatch::len)
    }

    /// Copies the slot out of the complete batch `bytes`, without checking its CRC.
    pub(crate) fn value(&self, bytes: &[u8]) -> Result<Slot, DecodeError> {
        let value = bytes.get(self.body.clone()).ok_or(DecodeError::Malformed)?;
        let value = self.patch.map_or_else(|| SlotValue::copy_of(value), |it| it.apply(value));
        Ok(Slot { class: self.class, value })
    }

    /// Returns whether the value in the complete batch `bytes` matches its CRC.
    pub(super) fn is_valid(&self, bytes: &[u8]) -> bool {
        bytes.get(self.body.clone()).map(crc::hash) == Some(self.crc)
    }
}

/// The content of a State section.
#[derive(Clone, Debug)]
pub(crate) struct StateSection {
    /// The log state without its metadata slots.
    pub(super) state: LogState,
    pub(super) slots: Vec<SlotLocation<'static>>,
    /// The words that only the multi-group format uses.
    pub(super) extra: [u64; 4],
}

impl StateSection {
    /// Returns the log state with the slot values from the complete batch `bytes`.
    pub(super) fn with_slots(mut self, bytes: &[u8]) -> Result<LogState, DecodeError> {
        for slot in self.slots {
            self.state.set_slot(slot.key, slot.value(bytes)?);
        }
        Ok(self.state)
    }
}

/// The decoded content of a section.
#[derive(Clone, Debug)]
pub(crate) enum Section<'a> {
    Entries(EntryRun<'a>),
    HardState(HardState),
    Meta(SlotLocation<'a>),
    TruncateFrom(Index),
    TrimBefore(Index, Option<EntryId>),
    Reset(Index, Option<EntryId>),
    SnapshotMark(SnapshotMark),
    Refill {
        id: EntryId,
        crc: u32,
        body: std::ops::Range<usize>,
        mode: Mode,
        checksum: PlainChecksum,
    },
    State(Box<StateSection>),
    AcknowledgeLoss,
    // Only the multi-group format has the next five kinds.
    Create(NewGroup),
    Destroy,
    Rewrite(EntryRun<'a>),
    RewriteLost(EntryId, Lost),
    /// The unparsed content of a Summary, which starts a marker and ends State.
    Summary(&'a [u8]),
    /// A section of an unknown kind that is marked as skippable.
    Unknown,
}

impl Section<'_> {
    /// Returns the total length of this section's bodies, or `None` if its table is invalid.
    pub(super) fn body_len(&self) -> Option<usize> {
        Some(match self {
            Self::Entries(run) | Self::Rewrite(run) => run.bodies_len()? as usize,
            Self::Meta(slot) if slot.patch.is_none() => slot.body.len(),
            Self::Refill { body, .. } => body.len(),
            Self::State(state) => state.slots.iter().map(|slot| slot.body.len()).sum(),
            _ => 0,
        })
    }

    /// Returns whether a directory in the given mode may contain this section.
    pub(super) fn suits(&self, mode: Mode) -> bool {
        let fits = |slot: &SlotLocation<'_>| slot.len() <= META_LEN_MAX + mode.slot_overhead();
        match self {
            Self::Entries(run) | Self::Rewrite(run) => run.mode == mode,
            Self::Refill { mode: own, .. } => *own == mode,
            Self::RewriteLost(_, lost) => lost.mode == mode,
            Self::Meta(slot) => fits(slot),
            Self::State(state) => state.slots.iter().all(fits),
            _ => true,
        }
    }

    /// Converts a section of the batch `bytes` to the change that it makes to a log, if any.
    pub(super) fn change(&self, bytes: &[u8]) -> Result<Option<Change>, DecodeError> {
        Ok(Some(match self {
            Self::Entries(run) => Change::Entries(run.appended()),
            Self::HardState(hs) => Change::HardState(*hs),
            Self::Meta(slot) => Change::Meta(slot.key, slot.value(bytes)?),
            Self::TruncateFrom(from) => Change::Truncate(*from),
            Self::TrimBefore(first, prev) => Change::Trim(*first, *prev),
            Self::Reset(first, prev) => Change::Reset(*first, *prev),
            Self::SnapshotMark(mark) => Change::Mark(*mark),
            Self::Refill { id, .. } => Change::Refill(*id),
            Self::AcknowledgeLoss => Change::AcknowledgeLoss,
            Self::State(_)
            | Self::Create(_)
            | Self::Destroy
            | Self::Rewrite(_)
            | Self::RewriteLost(..)
            | Self::Summary(_)
            | Self::Unknown => return Ok(None),
        }))
    }
}

/// Parses the content of a section whose bodies start at offset `body` in the batch.
pub(super) fn parse<const IS_COMPACT: bool>(
    kind: u16,
    content: &[u8],
    body: usize,
) -> Option<Section<'_>> {
    let mut at = FieldReader::<IS_COMPACT> { content };
    let section = match kind {
        kind::ENTRIES => Section::Entries(at.run(body)?),
        kind::HARD_STATE => Section::HardState(at.hard_state()?),
        kind::META => Section::Meta(at.slot(body)?),
        kind::TRUNCATE_FROM => Section::TruncateFrom(at.index()?),
        kind::TRIM_BEFORE => at.log_start().map(|(to, prev)| Section::TrimBefore(to, prev))?,
        kind::RESET => at.log_start().map(|(first, prev)| Section::Reset(first, prev))?,
        kind::SNAPSHOT_MARK => Section::SnapshotMark(at.mark()?),
        kind::REFILL => {
            let id = at.id()?;
            let (crc, len) = at.pair()?;
            let len = len as usize;
            let (mode, field) = at.checksum_field()?;
            let checksum = plain_checksum(crc, field);
            Section::Refill { id, crc, body: body..body.checked_add(len)?, mode, checksum }
        }
        kind::STATE => Section::State(Box::new(at.state(body)?)),
        kind::ACKNOWLEDGE_LOSS => Section::AcknowledgeLoss,
        kind::CREATE => Section::Create(NewGroup { key: at.u64()?, first: at.u64()? }),
        kind::DESTROY => Section::Destroy,
        kind::REWRITE => Section::Rewrite(at.run(body)?),
        kind::REWRITE_LOST => Section::RewriteLost(at.id()?, at.lost()?),
        kind::SUMMARY => return Some(Section::Summary(content)),
        unknown if unknown & kind::SKIPPABLE != 0 => return Some(Section::Unknown),
        _ => return None,
    };
    at.content.is_empty().then_some(section)
}

/// Parses a slot patch. `base` is the content of a compact Meta section whose value ends at `end`.
pub(super) fn parse_patch<'a>(content: &'a [u8], base: &[u8], end: usize) -> Option<Section<'a>> {
    let base = FieldReader::<true> { content: base }.slot(0)?;
    let patch = Some(SlotPatch::parse(content, base.len())?);
    let body = end.checked_sub(base.len())?..end;
    (base.class == Class::Ordered).then_some(Section::Meta(SlotLocation { body, patch, ..base }))
}

/// Like [`parse`], for an Entries or Rewrite section. It also validates the entry table.
#[inline(always)]
pub(super) fn parse_run<const IS_COMPACT: bool>(
    content: &[u8],
    body: usize,
) -> Option<EntryRun<'_>> {
    let mut at = FieldReader::<IS_COMPACT> { content };
    let run = at.run(body)?;
    (at.content.is_empty() && (run.count == 1 || run.bodies_len().is_some())).then_some(run)
}

/// Returns the total length of a section's bodies without validating the section, or `None` if it
/// has to be parsed for that.
#[inline]
pub(super) fn peek_body_len<const IS_COMPACT: bool>(kind: u16, content: &[u8]) -> Option<usize> {
    match kind {
        kind::ENTRIES | kind::REWRITE => {
            let mut at = FieldReader::<IS_COMPACT> { content };
            at.id()?;
            let (count, _mode) = at.pair()?;
            at.take((count as usize).checked_sub(1)?.checked_mul(8)?)?;
            Some(LE::read_u32(at.take(4)?) as usize)
        }
        kind::HARD_STATE | kind::TRIM_BEFORE => Some(0),
        kind::SLOT_PATCH if IS_COMPACT => Some(0),
        _ => None,
    }
}

/// Reads the fields of a section in order. Methods return `None` on short or invalid input.
///
/// The fields are 8-byte words, or variable-length integers in a [compact](super::compact) section.
struct FieldReader<'a, const IS_COMPACT: bool> {
    content: &'a [u8],
}

impl<'a, const IS_COMPACT: bool> FieldReader<'a, IS_COMPACT> {
    #[inline(always)]
    fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        self.content.split_off(..len)
    }

    #[inline(always)]
    fn u64(&mut self) -> Option<u64> {
        if IS_COMPACT { read_varint(&mut self.content) } else { self.take(8).map(LE::read_u64) }
    }

    /// Reads a word that holds two fields of 32 bits.
    #[inline(always)]
    fn pair(&mut self) -> Option<(u32, u32)> {
        let word = self.u64()?.to_le_bytes();
        Some((LE::read_u32(&word), LE::read_u32(&word[4..])))
    }

    #[inline(always)]
    fn index(&mut self) -> Option<Index> {
        self.u64().filter(|&index| index <= INDEX_MAX)
    }

    fn flag(&mut self) -> Option<bool> {
        self.u64().filter(|&flag| flag <= 1).map(|flag| flag == 1)
    }

    #[inline(always)]
    fn id(&mut self) -> Option<EntryId> {
        Some(EntryId { index: self.index()?, term: self.u64()?, tag: self.u64()? })
    }

    #[inline(always)]
    fn run(&mut self, body: usize) -> Option<EntryRun<'a>> {
        let first = self.id()?;
        let (count, codec) = self.pair()?;
        let mode = *MODES.get(codec as usize)?;
        let table = self.take((count as usize).checked_mul(8 + mode.checksum_len())?)?;
        let is_valid = count > 0 && first.index.checked_add(u64::from(count) - 1)? <= INDEX_MAX;
        is_valid.then_some(EntryRun { first, count, mode, table, body, share: None })
    }

    /// Reads the plaintext checksum that ends a section. Its length identifies the mode.
    fn checksum_field(&mut self) -> Option<(Mode, &'a [u8])> {
        let mode = MODES.into_iter().find(|mode| mode.checksum_len() == self.content.len())?;
        Some((mode, std::mem::take(&mut self.content)))
    }

    fn lost(&mut self) -> Option<Lost> {
        let (crc, known) = self.pair()?;
        let (mode, field) = self.checksum_field()?;
        let is_valid = match known {
            0 => crc == 0 && is_zero(field),
            1 => crc == 0 || mode == Mode::Plain,
            _ => false,
        };
        let checksum = (known == 1).then(|| plain_checksum(crc, field));
        is_valid.then_some(Lost { mode, checksum })
    }

    fn hard_state(&mut self) -> Option<HardState> {
        let term = self.u64()?;
        let vote = self.u64()?;
        let commit = self.u64()?;
        Some(HardState { term, vote: self.flag()?.then_some(vote), commit })
    }

    fn log_start(&mut self) -> Option<(Index, Option<EntryId>)> {
        // `first` may be `u64::MAX`, because an empty log can start one past the largest index.
        let first = self.u64()?;
        let has_prev = self.flag()?;
        Some((first, self.id_before(first, has_prev)?))
    }

    /// Reads the term and the tag of the entry before `end`, and returns its id if it `is_present`.
    #[expect(clippy::option_option, reason = "distinguishes an absent id from invalid input")]
    fn id_before(&mut self, end: Index, is_present: bool) -> Option<Option<EntryId>> {
        let (term, tag) = (self.u64()?, self.u64()?);
        if is_present {
            Some(Some(EntryId { index: end.checked_sub(1)?, term, tag }))
        } else {
            Some(None)
        }
    }

    fn mark(&mut self) -> Option<SnapshotMark> {
        let id = self.id()?;
        let size = self.u64()?;
        let (crc, reserved) = self.pair()?;
        (reserved == 0).then_some(SnapshotMark { id, size, crc })
    }

    fn slot(&mut self, body: usize) -> Option<SlotLocation<'static>> {
        let key = self.u64()?;
        let (class, crc) = self.pair()?;
        let (len, reserved) = self.pair()?;
        let len = len as usize;
        let class = match class {
            0 => Class::Ordered,
            1 => Class::Promise,
            _ => return None,
        };
        let is_valid = reserved == 0 && len <= META_LEN_MAX + Mode::Encrypted.slot_overhead();
        let body = body..body.checked_add(len)?;
        is_valid.then_some(SlotLocation { key, class, crc, body, patch: None })
    }

    fn state(&mut self, body: usize) -> Option<StateSection> {
        let present = self.u64().filter(|&bits| bits < 1 << 5)?;
        let has = |bit: u32| present >> bit & 1 == 1;
        let first = self.u64()?;
        let next = self.u64().filter(|&next| next >= first)?;
        let prev = self.id_before(first, has(0))?;
        // Earlier releases could record a last entry for a corrupt group that has no entries.
        let last = self.id_before(next, has(1) && first < next)?;
        let term: Term = self.u64()?;
        let vote = self.u64()?;
        let commit: Index = self.u64()?;
        let hard_state = HardState { term, vote: has(2).then_some(vote), commit };
        let mark = has(3).then_some(self.mark()?);
        let maybe_lost = has(4).then_some(self.u64()?);
        let mut extra = [self.u64()?, self.u64()?, self.u64()?, self.u64()?];
        let loss = DataLoss::decode((extra[3] >> STATE_LOSS_SHIFT) as u8);
        extra[3] &= (1 << STATE_LOSS_SHIFT) - 1;
        let (count, pad) = self.pair()?;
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
        let no_slots = LogState::default();
        let state =
            LogState { first, next, prev, last, hard_state, mark, maybe_lost, loss, ..no_slots };
        Some(StateSection { state, slots, extra })
    }
}
