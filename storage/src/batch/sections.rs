//! Iterates over the sections of a batch and verifies their bodies, in either format.
//!
//! The single-log format is a subset of the multi-group format: every section belongs to group 0,
//! has 0 as its link (see `groups`), and is of a kind that does not concern groups.

use std::ops::Range;

use byteorder::{ByteOrder, LittleEndian as LE};

use super::{
    BATCH_HEADER_LEN, Format, SECTION_HEADER_LEN,
    change::AppendedRun,
    compact::{CompactSection, Owner, last_varint, push_ordinary},
    crc,
    decode::{
        BatchHeader, DecodeError, EntryRun, Section, SlotLocation, is_zero, parse, parse_patch,
        parse_run, peek_body_len,
    },
    groups::GroupNumber,
    kind,
    lone::LoneEntry,
    packed::{Blocks, Packed, Payloads},
    pad8,
    replaced::is_replaced_by,
    section_field,
    section_writer::pair,
};
use crate::{
    entry::{EntryId, Index},
    envelope::{Mode, PlainChecksum},
};

/// In these methods, `bytes` must start with the batch's `header`, whose CRC has been verified.
/// `mode` is that of the batch's segment. A section of another mode violates the format.
impl Format {
    /// Returns the sections of a batch. The bodies need not be present.
    #[inline]
    pub(crate) fn sections<'a>(self, header: &BatchHeader, bytes: &'a [u8]) -> GroupSections<'a> {
        let sections = bytes.get(BATCH_HEADER_LEN..header.metadata_len()).unwrap_or_default();
        let body = header.metadata_len();
        let end = header.content_len();
        let ordinary = GroupSections { format: self, sections, body, end, packed: None };
        if sections.starts_with(&kind::PACKED.to_le_bytes()) {
            return ordinary.into_packed(bytes);
        }
        ordinary
    }

    /// Verifies all bodies and the padding of a complete batch. A [`PlainAppend`] is returned in
    /// decoded form so that the caller does not have to parse it again.
    ///
    /// # Errors
    /// `DecodeError::BodyChecksum` if verification fails; otherwise as for [`Self::bad_bodies`].
    pub(crate) fn verify_bodies(
        self,
        mode: Mode,
        header: &BatchHeader,
        bytes: &[u8],
    ) -> Result<Option<PlainAppend>, DecodeError> {
        let mut sections = self.sections(header, bytes);
        let (append, is_valid) = match sections.next().transpose()? {
            Some(GroupSection { number, link, body: Section::Entries(run) })
                if sections.is_done() && run.mode == mode && sections.packed.is_none() =>
            {
                let append = PlainAppend { number, link, run: run.appended() };
                (Some(append), run.are_payloads_valid(bytes))
            }
            _ => (None, self.bad_bodies(mode, header, bytes)? == BadBodies::default()),
        };
        // The padding was written as zeros together with the batch, so it is verified too.
        let padding = bytes.get(header.content_len()..header.len()).is_some_and(is_zero);
        if is_valid && padding { Ok(append) } else { Err(DecodeError::BodyChecksum) }
    }

    /// Returns the length that a batch with valid sections has, or would have, without packing.
    pub(crate) fn unpacked_len(self, header: &BatchHeader, bytes: &[u8]) -> usize {
        let mut all = self.sections(header, bytes);
        if !all.is_packed() {
            return header.len();
        }
        let mut len = BATCH_HEADER_LEN + all.end - header.metadata_len();
        let mut copy = Vec::new();
        while let Some(section) = all.copy_next(bytes, &mut copy) {
            len += copy.len();
            if let Section::Meta(slot) = section.body
                && slot.patch.is_some()
            {
                len += slot.len();
            }
            copy.clear();
        }
        pad8(len)
    }

    /// Returns the bodies of a complete batch that fail their CRC.
    ///
    /// # Errors
    /// `DecodeError::Malformed` if a section violates the format.
    pub(crate) fn bad_bodies(
        self,
        mode: Mode,
        header: &BatchHeader,
        bytes: &[u8],
    ) -> Result<BadBodies, DecodeError> {
        self.unusable_bodies(mode, (header, bytes), true)
    }

    /// Like [`Self::bad_bodies`]. Without `trusts_crcs`, returns every body that is not empty.
    #[inline]
    pub(crate) fn unusable_bodies(
        self,
        mode: Mode,
        (header, bytes): (&BatchHeader, &[u8]),
        trusts_crcs: bool,
    ) -> Result<BadBodies, DecodeError> {
        let is_usable = |body: &Range<usize>| trusts_crcs || body.is_empty();
        let is_bad = |slot: &SlotLocation<'_>| !(is_usable(&slot.body) && slot.is_valid(bytes));
        let mut bad = BadBodies::default();
        let sections = self.sections(header, bytes);
        if sections.packed.is_some() && mode != Mode::Plain {
            return Err(DecodeError::Malformed);
        }
        // Valid blocks vouch for their payloads, so that a scan decompresses nothing.
        let blocks = sections.blocks();
        let are_blocks_valid = trusts_crcs && !blocks.is_empty() && blocks.are_valid(bytes);
        let mut payloads = Payloads::of(bytes);
        for section in sections {
            let GroupSection { number, body, .. } = section?;
            if !body.suits(mode) {
                return Err(DecodeError::Malformed);
            }
            if let Section::Entries(run) = &body {
                for earlier in bad.payloads.iter_mut().rev().take_while(|it| it.number == number) {
                    earlier.is_replaced |= is_replaced_by(earlier.id.index, run);
                }
            }
            let mut check = |id, range: Range<usize>, stored, checksum: &dyn Fn() -> _| {
                let computed = payloads.get(range.clone()).map(crc::hash);
                if computed != Some(stored) || !is_usable(&range) {
                    let computed = computed.unwrap_or(0);
                    let checksum = checksum();
                    let is_replaced = false;
                    let payload =
                        BadPayload { number, id, stored, computed, checksum, is_replaced };
                    bad.payloads.push(payload);
                }
            };
            match body {
                Section::Entries(_) | Section::Rewrite(_) | Section::Refill { .. }
                    if are_blocks_valid => {}
                Section::Entries(run) | Section::Rewrite(run) => {
                    for i in 0..run.count {
                        let (range, stored) = run.payload(i);
                        let id = run.id(run.first.index + Index::from(i));
                        check(id, range, stored, &|| run.checksum(i));
                    }
                }
                Section::Refill { id, crc, body, checksum, .. } => {
                    check(id, body, crc, &|| checksum)
                }
                Section::Meta(slot) if is_bad(&slot) => {
                    bad.slots.push((number, slot.key));
                }
                Section::State(state) => {
                    let corrupt = state.slots.iter().filter(|slot| is_bad(slot));
                    bad.slots.extend(corrupt.map(|slot| (number, slot.key)));
                }
                _ => {}
            }
        }
        Ok(bad)
    }

    /// Returns whether the reader accepts the sections of an encoded batch.
    ///
    /// A batch with a valid checksum that the reader rejects makes the whole directory unreadable,
    /// so the writer must refuse it first.
    pub(crate) fn is_decodable(self, mode: Mode, bytes: &[u8]) -> bool {
        let suits = |section: GroupSection<'_>| section.body.suits(mode);
        let is_valid = |header| self.sections(&header, bytes).all(|found| found.is_ok_and(suits));
        BatchHeader::peek_any(bytes).is_some_and(is_valid)
    }
}

/// A section and the group that it belongs to.
#[derive(Clone, Debug)]
pub(crate) struct GroupSection<'a> {
    pub(crate) number: GroupNumber,
    pub(crate) link: u32,
    pub(crate) body: Section<'a>,
}

/// An Entries or Rewrite section, and the group that it belongs to.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GroupRun<'a> {
    pub(crate) number: GroupNumber,
    pub(crate) run: EntryRun<'a>,
    pub(crate) is_rewritten: bool,
}

impl EntryRun<'_> {
    /// Returns what the index records about this Entries section of the group `number`.
    #[inline(always)]
    pub(crate) fn indexed(
        &self,
        header: &BatchHeader,
        blocks: Blocks<'_>,
        number: GroupNumber,
    ) -> AppendedRun {
        let run = self.appended();
        let is_lone = run.can_be_lone(self.mode, number, header.sections_len);
        let lone = if is_lone { LoneEntry::of(self.payload(0), blocks) } else { None };
        AppendedRun { lone, ..run }
    }
}

/// An iterator over the sections of a batch.
///
/// If a section violates the format, it yields `Err(DecodeError::Malformed)` once and ends.
#[derive(Clone, Debug)]
pub(crate) struct GroupSections<'a> {
    format: Format,
    sections: &'a [u8],
    /// The offset of the next body from the start of the batch. In a packed batch, this and `end`
    /// are the plain offsets of the payloads.
    body: usize,
    /// The offset at which the bodies end.
    end: usize,
    packed: Option<PackedPosition<'a>>,
}

/// The rest of an iterator's position in a packed batch.
#[derive(Clone, Copy, Debug)]
struct PackedPosition<'a> {
    blocks: Blocks<'a>,
    /// The offset of the next slot value.
    slot_value: usize,
    /// The content of the last Meta section, which is the base of the slot patches after it.
    last_meta: &'a [u8],
    /// That of the previous section.
    owner: Option<Owner>,
}

impl<'a> GroupSections<'a> {
    /// Returns the sections of a batch in the multi-group format.
    pub(crate) fn of(header: &BatchHeader, bytes: &'a [u8]) -> Self {
        Format::Groups.sections(header, bytes)
    }

    /// Descends into the Packed section of `batch`. If that is malformed, the iterator stays before
    /// it, and so reports an unknown kind.
    #[inline(never)]
    fn into_packed(self, batch: &'a [u8]) -> Self {
        let Some(Packed { blocks, sections }) = Packed::of(batch) else { return self };
        let Some(end) = blocks.plain_end(self.end) else { return self };
        let packed =
            Some(PackedPosition { blocks, slot_value: self.body, last_meta: &[], owner: None });
        Self { sections, body: blocks.start, end, packed, ..self }
    }

    /// Whether the batch is packed. Its sections are then meaningless without its start.
    pub(crate) const fn is_packed(&self) -> bool {
        self.packed.is_some()
    }

    /// Returns the table that locates the batch's payloads.
    pub(crate) fn blocks(&self) -> Blocks<'a> {
        self.packed.map(|packed| packed.blocks).unwrap_or_default()
    }

    /// Returns the next section of `batch` unless it is malformed, and appends its ordinary form to
    /// `out`.
    pub(super) fn copy_next(
        &mut self,
        batch: &[u8],
        out: &mut Vec<u8>,
    ) -> Option<GroupSection<'a>> {
        let Self { sections, packed, .. } = *self;
        let section = self.next()?.ok()?;
        match (&section.body, packed) {
            (Section::Meta(slot), _) if slot.patch.is_some() => {
                // A value whose base is damaged must fail its own CRC too.
                let crc = slot.value(batch).map_or(0, |slot| crc::hash(&slot.value));
                let crc = if slot.is_valid(batch) { crc } else { !crc };
                let owner = Owner { number: section.number, link: section.link };
                push_ordinary(out, kind::META, owner, |out| {
                    let words = [slot.key, pair(0, crc), slot.len() as u64];
                    out.extend_from_slice(words.map(u64::to_le_bytes).as_flattened());
                    Some(())
                })?;
            }
            (_, Some(packed)) => CompactSection::split(sections, packed.owner)?.expand(out)?,
            (_, None) => out.extend_from_slice(&sections[..sections.len() - self.sections.len()]),
        }
        Some(section)
    }

    /// Returns the length of the sections that have not been yielded.
    pub(crate) const fn remaining_len(&self) -> usize {
        self.sections.len()
    }

    /// Skips the following sections of other groups than `group`, as far as they are of the common
    /// kinds. They are only bounds-checked, so the caller must verify the header's CRC before it
    /// uses a later section.
    #[inline]
    pub(crate) fn skip_other_groups(&mut self, group: GroupNumber) {
        if self.packed.is_some() {
            self.skip_sections::<true>(group);
        } else if self.format == Format::Groups {
            self.skip_sections::<false>(group);
        }
    }

    #[inline(never)]
    fn skip_sections<const IS_COMPACT: bool>(&mut self, group: GroupNumber) {
        while let Some((kind, owner, content, rest)) = self.peek()
            && owner.number != group
            && let Some(body_len) = peek_body_len::<IS_COMPACT>(kind, content)
        {
            self.advance(owner, rest);
            self.body = self.body.saturating_add(body_len);
        }
    }

    /// Returns the next Entries or Rewrite section. This is faster than the iterator, because it only
    /// bounds-checks the section headers, the hard states and the packed slots on the way.
    #[inline(always)]
    pub(crate) fn next_run(&mut self) -> Result<Option<GroupRun<'a>>, DecodeError> {
        loop {
            match self.peek() {
                Some((kind::HARD_STATE, owner, _, rest)) => self.advance(owner, rest),
                Some((kind::SLOT_PATCH, owner, _, rest)) if self.packed.is_some() => {
                    self.advance(owner, rest);
                }
                Some((kind::META, owner, content, rest)) if self.packed.is_some() => {
                    self.advance(owner, rest);
                    self.skip_slot_value(content).ok_or(DecodeError::Malformed)?;
                }
                Some((kind @ (kind::ENTRIES | kind::REWRITE), owner, content, rest)) => {
                    self.advance(owner, rest);
                    let run = self.take_run(content).ok_or(DecodeError::Malformed)?;
                    let is_rewritten = kind == kind::REWRITE;
                    return Ok(Some(GroupRun { number: owner.number, run, is_rewritten }));
                }
                _ if self.next().transpose()?.is_some() => {}
                _ => return Ok(None),
            }
        }
    }

    /// Returns the kind, the owner and the content of the next section, and the sections after it.
    #[inline(always)]
    fn peek(&self) -> Option<(u16, Owner, &'a [u8], &'a [u8])> {
        if let Some(packed) = &self.packed {
            let section = CompactSection::split(self.sections, packed.owner)?;
            return Some((section.kind, section.owner, section.content, section.rest));
        }
        let (header, rest) = self.sections.split_first_chunk::<SECTION_HEADER_LEN>()?;
        let field = |range: Range<usize>| LE::read_u32(&header[range]);
        let (content, rest) = rest.split_at_checked(field(section_field::LEN) as usize)?;
        let owner = Owner { number: field(section_field::GROUP), link: field(section_field::LINK) };
        Some((LE::read_u16(&header[section_field::KIND]), owner, content, rest))
    }

    #[inline(always)]
    const fn advance(&mut self, owner: Owner, rest: &'a [u8]) {
        self.sections = rest;
        if let Some(packed) = &mut self.packed {
            packed.owner = Some(owner);
        }
    }

    /// Skips the value of a compact Meta section, whose last word is the value's length.
    #[inline(always)]
    fn skip_slot_value(&mut self, content: &'a [u8]) -> Option<()> {
        let PackedPosition { slot_value: next, last_meta, .. } = self.packed.as_mut()?;
        *last_meta = content;
        *next = next.checked_add(usize::try_from(last_varint(content)?).ok()?)?;
        Some(())
    }

    /// Parses the content of the section whose payloads are the next bodies.
    #[inline(always)]
    fn take_run(&mut self, content: &'a [u8]) -> Option<EntryRun<'a>> {
        let start = self.body;
        let mut run = match self.packed {
            Some(_) => parse_run::<true>(content, start)?,
            None => parse_run::<false>(content, start)?,
        };
        self.body = start.checked_add(run.payloads_len() as usize).filter(|&it| it <= self.end)?;
        if let Some(packed) = self.packed.as_ref().filter(|it| !it.blocks.is_empty()) {
            run.share = Some(packed.blocks.share(start..self.body));
        }
        Some(run)
    }

    /// Returns whether all sections have been yielded and account for all body bytes.
    const fn is_done(&self) -> bool {
        self.sections.is_empty() && self.body == self.end
    }

    fn step(&mut self) -> Option<GroupSection<'a>> {
        let (kind, owner @ Owner { number, link }, content, rest) = self.peek()?;
        if LE::read_u16(&self.sections[section_field::FLAGS]) != 0 || !self.allows(kind, owner) {
            return None;
        }
        let body = parse::<false>(kind, content, self.body)?;
        self.sections = rest;
        self.body = self.body.checked_add(body.body_len()?)?;
        (self.body <= self.end).then_some(GroupSection { number, link, body })
    }

    #[inline(never)]
    fn step_packed(&mut self) -> Option<GroupSection<'a>> {
        let previous = self.packed.as_ref()?.owner;
        let CompactSection { kind, owner, content, rest, .. } =
            CompactSection::split(self.sections, previous)?;
        if !self.allows(kind, owner) {
            return None;
        }
        let packed = self.packed.as_mut()?;
        let start = self.body;
        let (mut body, next) = match kind {
            kind::META => {
                packed.last_meta = content;
                (parse::<true>(kind, content, packed.slot_value)?, &mut packed.slot_value)
            }
            kind::SLOT_PATCH => {
                (parse_patch(content, packed.last_meta, packed.slot_value)?, &mut packed.slot_value)
            }
            _ => (parse::<true>(kind, content, start)?, &mut self.body),
        };
        *next = next.checked_add(body.body_len()?)?;
        let values_left = packed.blocks.start.checked_sub(packed.slot_value)?;
        if self.body > self.end || rest.is_empty() && values_left > 0 {
            return None;
        }
        if let Section::Entries(run) | Section::Rewrite(run) = &mut body
            && !packed.blocks.is_empty()
        {
            run.share = Some(packed.blocks.share(start..self.body));
        }
        packed.owner = Some(owner);
        self.sections = rest;
        Some(GroupSection { number: owner.number, link: owner.link, body })
    }

    /// Returns whether the format has sections of this kind and owner.
    #[inline(always)]
    fn allows(&self, kind: u16, owner: Owner) -> bool {
        let needs_groups =
            matches!(kind, kind::CREATE..=kind::SUMMARY) || owner != Owner { number: 0, link: 0 };
        !needs_groups || self.format == Format::Groups
    }
}

impl<'a> Iterator for GroupSections<'a> {
    type Item = Result<GroupSection<'a>, DecodeError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.is_done() {
            return None;
        }
        let section = if self.packed.is_none() { self.step() } else { self.step_packed() };
        Some(section.ok_or_else(|| {
            self.sections = &[];
            self.end = self.body;
            DecodeError::Malformed
        }))
    }
}

/// A batch that only appends one run of entries to one group, as most batches do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PlainAppend {
    pub(crate) number: GroupNumber,
    pub(crate) link: u32,
    pub(crate) run: AppendedRun,
}

/// The corrupt bodies of a batch whose header is valid.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct BadBodies {
    pub(crate) payloads: Vec<BadPayload>,
    /// The slots with a value that fails its CRC.
    pub(crate) slots: Vec<SlotId>,
}

/// The group and the key of a slot.
pub(crate) type SlotId = (GroupNumber, u64);

/// A payload that does not match the CRC recorded in its section.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BadPayload {
    /// The group that the entry belongs to.
    pub(crate) number: GroupNumber,
    pub(crate) id: EntryId,
    pub(crate) stored: u32,
    pub(crate) computed: u32,
    pub(crate) checksum: PlainChecksum,
    /// Whether a later run of the batch replaces the entry. Without terms, that has the same id.
    pub(crate) is_replaced: bool,
}
