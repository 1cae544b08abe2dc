//! The compact form of sections, which a packed batch uses.
//!
//! ```text
//!   kind × 2 + 1 │ group │ link (u32) │ length │ content      the first section of a group
//!   kind × 2     │                      length │ content      any further section
//! ```
//!
//! Everything but the link is a variable-length integer (LEB128). So is each 8-byte word of the
//! content, except that an entry table stays as it is, because readers index it in place. The link
//! has a fixed width, because it is filled in under the writer lock.

use byteorder::{ByteOrder, LittleEndian as LE};

use super::{
    Class, SECTION_HEADER_LEN,
    groups::GroupNumber,
    kind,
    places::Places,
    section_field,
    section_writer::{SectionWriter, slot_words},
    slot_patch::SlotPatch,
};
use crate::entry::EntryId;

/// The bytes of an Entries or Rewrite section before its entry table.
const RUN_FIELDS_LEN: usize = 32;
/// The longest variable-length integer.
const VARINT_LEN_MAX: usize = 10;
/// No section of a packed batch has more words.
const WORDS_MAX: usize = 5;
/// The most bytes of a compact section, apart from an entry table.
const FIELDS_LEN_MAX: usize = SECTION_HEADER_LEN + WORDS_MAX * VARINT_LEN_MAX;

/// The group and the link of a section.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Owner {
    pub(crate) number: u32,
    pub(crate) link: u32,
}

/// A compact section whose content has not been parsed.
pub(crate) struct CompactSection<'a> {
    pub(crate) kind: u16,
    pub(crate) owner: Owner,
    pub(crate) content: &'a [u8],
    /// The sections after this one.
    pub(crate) rest: &'a [u8],
    /// The offset of the link from the start of the section, if it has its own.
    link_at: Option<usize>,
}

impl<'a> CompactSection<'a> {
    /// Splits off the first of `sections`. `previous` is the owner of the section before it.
    #[inline(always)]
    pub(crate) fn split(sections: &'a [u8], previous: Option<Owner>) -> Option<Self> {
        let (&tag, mut rest) = sections.split_first()?;
        let kind = u16::from(tag >> 1);
        let mut link_at = None;
        let mut owner = previous;
        if tag & 1 == 1 {
            let number = u32::try_from(read_varint(&mut rest)?).ok()?;
            link_at = Some(sections.len() - rest.len());
            let (link, after) = rest.split_first_chunk()?;
            owner = Some(Owner { number, link: u32::from_le_bytes(*link) });
            rest = after;
        }
        let len = usize::try_from(read_varint(&mut rest)?).ok()?;
        let (content, rest) = rest.split_at_checked(len)?;
        (is_packable(kind) || kind == kind::SLOT_PATCH).then_some(Self {
            kind,
            owner: owner?,
            content,
            rest,
            link_at,
        })
    }

    /// Appends the section in its ordinary form. Returns `None` if its content is malformed.
    pub(super) fn expand(&self, out: &mut Vec<u8>) -> Option<()> {
        push_ordinary(out, self.kind, self.owner, |out| {
            let mut rest = self.content;
            let fields_end = out.len().saturating_add(fields_len_max(self.kind));
            while !rest.is_empty() && out.len() < fields_end {
                out.extend_from_slice(&read_varint(&mut rest)?.to_le_bytes());
            }
            out.extend_from_slice(rest);
            Some(())
        })
    }
}

/// Appends an ordinary section with the content that `write` appends.
pub(super) fn push_ordinary(
    out: &mut Vec<u8>,
    kind: u16,
    owner: Owner,
    write: impl FnOnce(&mut Vec<u8>) -> Option<()>,
) -> Option<()> {
    let start = out.len();
    out.resize(start + SECTION_HEADER_LEN, 0);
    write(out)?;
    let len = u32::try_from(out.len() - start - SECTION_HEADER_LEN).ok()?;
    let header = &mut out[start..];
    LE::write_u16(&mut header[section_field::KIND], kind);
    LE::write_u32(&mut header[section_field::LEN], len);
    LE::write_u32(&mut header[section_field::GROUP], owner.number);
    LE::write_u32(&mut header[section_field::LINK], owner.link);
    Some(())
}

/// Writes compact sections, and collects the slot values that no patch replaces.
pub(super) struct CompactWriter {
    pub(super) sections: Vec<u8>,
    pub(super) values: Vec<u8>,
    pub(super) places: Places,
    /// That of the next section, and that of the last one.
    owner: Owner,
    previous: Option<Owner>,
    /// Whether entries of its group precede the next section.
    has_entries: bool,
    /// The key of the last of `values` and its offset, if it may be the base of a patch.
    base: Option<(u64, usize)>,
}

impl CompactWriter {
    /// The lengths are those of the ordinary sections, and of all slot values.
    pub(super) fn new(sections_len: usize, values_len: usize) -> Self {
        Self {
            sections: Vec::with_capacity(sections_len + FIELDS_LEN_MAX),
            values: Vec::with_capacity(values_len),
            places: Places::default(),
            owner: Owner { number: 0, link: 0 },
            previous: None,
            has_entries: false,
            base: None,
        }
    }

    /// Appends ordinary `sections`, which are valid and have no plaintext checksums. `values` has
    /// the value of each Meta section, and whether it is corrupt. Returns `None` if a section is of
    /// a kind that cannot be packed.
    pub(super) fn copy<'a>(
        &mut self,
        mut sections: &[u8],
        mut values: impl Iterator<Item = (&'a [u8], bool)>,
    ) -> Option<()> {
        while let Some((header, rest)) = sections.split_first_chunk::<SECTION_HEADER_LEN>() {
            let kind =
                Some(LE::read_u16(&header[section_field::KIND])).filter(|it| is_packable(*it))?;
            let number = LE::read_u32(&header[section_field::GROUP]);
            self.set_owner(Owner { number, link: LE::read_u32(&header[section_field::LINK]) });
            let (content, rest) = rest.split_at(LE::read_u32(&header[section_field::LEN]) as usize);
            let (fields, table) = content.split_at(content.len().min(fields_len_max(kind)));
            let (words, []) = fields.as_chunks::<8>() else { return None };
            sections = rest;
            if let (kind::META, [key, class_and_crc, _]) = (kind, words) {
                let (value, is_corrupt) = values.next().expect("each Meta section has a value");
                // A patch would hide the damage of a value, or spread it to other groups.
                let may_patch = LE::read_u32(class_and_crc) == 0 && !is_corrupt;
                if self.patch(may_patch.then(|| LE::read_u64(key)), value) {
                    continue;
                }
            }
            self.push(kind, words.iter().map(|word| u64::from_le_bytes(*word)), table.len());
            self.sections.extend_from_slice(table);
        }
        Some(())
    }

    #[inline(always)]
    fn set_owner(&mut self, owner: Owner) {
        self.has_entries &= self.owner == owner;
        self.owner = owner;
    }

    /// Appends a section up to its entry table.
    #[inline(always)]
    fn push(&mut self, kind: u16, words: impl Iterator<Item = u64> + Clone, table_len: usize) {
        debug_assert!(is_packable(kind), "a section of kind {kind} has no compact form");
        let owner = Some(self.owner).filter(|&it| self.previous.replace(it) != Some(it));
        if let Some(Owner { number, .. }) = owner {
            self.places.push_link(self.sections.len() + 1 + varint_len(number.into()));
        }
        self.has_entries |= kind == kind::ENTRIES;
        let len = words.clone().map(varint_len).sum::<usize>() + table_len;
        push_fields(
            &mut self.sections,
            #[inline(always)]
            |fields| {
                fields.header(kind, owner, len);
                for word in words {
                    fields.varint(word);
                }
            },
        );
    }

    /// Appends the patch for a slot value and returns true. Otherwise it appends the value, and the
    /// caller its Meta section. `key` is `None` if the value may neither be a patch nor a base.
    #[inline(always)]
    fn patch(&mut self, key: Option<u64>, value: &[u8]) -> bool {
        // A segment of nothing but patches would need ten times its size in memory to open.
        let base = self.base.filter(|(base_key, _)| self.has_entries && key == Some(*base_key));
        let Some(patch) = base.and_then(|(_, at)| SlotPatch::between(&self.values[at..], value))
        else {
            self.base = key.map(|key| (key, self.values.len()));
            self.values.extend_from_slice(value);
            return false;
        };
        push_fields(&mut self.sections, |fields| {
            // The group's entries have given the owner.
            fields.header(kind::SLOT_PATCH, None, patch.shared.len() + patch.new.len());
            fields.bytes(&patch.shared);
            patch.new.iter().for_each(|byte| fields.byte(*byte));
        });
        true
    }
}

/// Only payloads without envelopes are packed, so only entry tables follow the words.
impl SectionWriter for CompactWriter {
    #[inline(always)]
    fn set_group(&mut self, number: GroupNumber) {
        self.set_owner(Owner { number, link: 0 });
    }

    #[inline(always)]
    fn words<const N: usize>(&mut self, kind: u16, words: [u64; N], tail_len: usize) {
        self.push(kind, words.iter().copied(), tail_len);
    }

    #[inline(always)]
    fn meta(&mut self, key: u64, class: Class, value: &[u8]) {
        if !self.patch((class == Class::Ordered).then_some(key), value) {
            self.words(kind::META, slot_words(key, class, value), 0);
        }
    }

    #[inline(always)]
    fn buf(&mut self) -> &mut Vec<u8> {
        &mut self.sections
    }

    #[inline(always)]
    fn places(&mut self) -> &mut Places {
        &mut self.places
    }
}

/// Sets the links in valid compact `sections`.
pub(super) fn relink(mut sections: &mut [u8], mut link_of: impl FnMut(u32) -> u32) {
    let mut previous = None;
    while let Some(section) = CompactSection::split(sections, previous) {
        let CompactSection { owner, link_at, .. } = section;
        let len = sections.len() - section.rest.len();
        if let Some(at) = link_at {
            LE::write_u32(&mut sections[at..], link_of(owner.number));
        }
        previous = Some(owner);
        sections = &mut sections[len..];
    }
    debug_assert!(sections.is_empty(), "{} bytes of sections are malformed", sections.len());
}

/// The most bytes of a compact section with up to `count` entries up to `last`, without their table.
pub(crate) fn compact_run_len(number: GroupNumber, last: EntryId, count: u32) -> u64 {
    /// The kind and the link.
    const FIXED_LEN: usize = 5;
    let count = u64::from(count);
    let content_len = (FIELDS_LEN_MAX as u64) + 8 * count;
    let integers = [number.into(), content_len, last.index, last.term, last.tag, count];
    (FIXED_LEN + integers.into_iter().map(varint_len).sum::<usize>()) as u64
}

/// State and markers are never packed: their length must be known in advance for a full disk.
const fn is_packable(kind: u16) -> bool {
    matches!(kind, kind::ENTRIES..=kind::REWRITE_LOST) && kind != kind::STATE
}

/// How many leading bytes of an ordinary section become variable-length integers.
const fn fields_len_max(kind: u16) -> usize {
    match kind {
        kind::ENTRIES | kind::REWRITE => RUN_FIELDS_LEN,
        _ => 8 * WORDS_MAX,
    }
}

/// The fields of one compact section. To write them in place is faster than to push each byte.
struct Fields<'a> {
    bytes: &'a mut [u8],
    len: usize,
}

#[inline(always)]
fn push_fields(out: &mut Vec<u8>, write: impl FnOnce(&mut Fields<'_>)) {
    let start = out.len();
    out.extend_from_slice(&[0; FIELDS_LEN_MAX]);
    let mut fields = Fields { bytes: &mut out[start..][..FIELDS_LEN_MAX], len: 0 };
    write(&mut fields);
    let end = start + fields.len;
    out.truncate(end);
}

impl Fields<'_> {
    /// Starts a section with `len` bytes of content. Without an `owner`, it has the previous one.
    #[inline(always)]
    fn header(&mut self, kind: u16, owner: Option<Owner>, len: usize) {
        self.byte(kind.to_le_bytes()[0] << 1 | u8::from(owner.is_some()));
        if let Some(Owner { number, link }) = owner {
            self.varint(number.into());
            self.bytes(&link.to_le_bytes());
        }
        self.varint(len as u64);
    }

    #[inline(always)]
    fn varint(&mut self, value: u64) {
        write_varint(value, |byte| self.byte(byte));
    }

    #[inline(always)]
    fn bytes(&mut self, bytes: &[u8]) {
        self.bytes[self.len..][..bytes.len()].copy_from_slice(bytes);
        self.len += bytes.len();
    }

    #[inline(always)]
    fn byte(&mut self, byte: u8) {
        self.bytes[self.len] = byte;
        self.len += 1;
    }
}

#[inline(always)]
const fn varint_len(value: u64) -> usize {
    if value < 0x80 { 1 } else { value.ilog2() as usize / 7 + 1 }
}

#[inline(always)]
pub(crate) fn push_varint(out: &mut Vec<u8>, value: u64) {
    write_varint(value, |byte| out.push(byte));
}

#[inline(always)]
fn write_varint(mut value: u64, mut put: impl FnMut(u8)) {
    while value >= 0x80 {
        put(value.to_le_bytes()[0] | 0x80);
        value >>= 7;
    }
    put(value.to_le_bytes()[0]);
}

/// Returns the last of several variable-length integers, without decoding the others.
#[inline(always)]
pub(super) fn last_varint(bytes: &[u8]) -> Option<u64> {
    let previous_end = bytes.split_last()?.1.iter().rposition(|byte| *byte < 0x80)?;
    read_varint(&mut &bytes[previous_end + 1..])
}

/// Takes a variable-length integer from the front of `bytes`. Returns `None` if it is cut off or
/// exceeds 64 bits.
#[inline(always)]
pub(crate) fn read_varint(bytes: &mut &[u8]) -> Option<u64> {
    let (value, rest) = match **bytes {
        [low @ ..0x80, ref rest @ ..] => (low.into(), rest),
        [low, high @ ..0x80, ref rest @ ..] => (u64::from(low & 0x7F) | u64::from(high) << 7, rest),
        _ => split_long_varint(bytes)?,
    };
    *bytes = rest;
    Some(value)
}

#[inline(never)]
fn split_long_varint(mut bytes: &[u8]) -> Option<(u64, &[u8])> {
    let mut value = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = *bytes.split_off_first()?;
        let bits = u64::from(byte & 0x7F);
        value |= bits << shift;
        if byte < 0x80 {
            return (bits << shift >> shift == bits).then_some((value, bytes));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_of_every_width_round_trip_and_longer_ones_are_rejected() {
        let edges = (0..u64::BITS).flat_map(|bit| [(1 << bit) - 1, 1 << bit]);
        for value in edges.chain([u64::MAX]) {
            let mut bytes = Vec::new();
            push_varint(&mut bytes, value);
            let mut rest = &bytes[..];
            assert_eq!((read_varint(&mut rest), rest), (Some(value), &[][..]));
            assert_eq!(read_varint(&mut &bytes[..bytes.len() - 1]), None);
            assert_eq!(last_varint(&bytes.repeat(2)), Some(value));
        }
        let with_last = |last: &[u8]| read_varint(&mut &[&[0xFF; 9], last].concat()[..]);
        assert_eq!(with_last(&[1]), Some(u64::MAX));
        assert_eq!((with_last(&[2]), with_last(&[0x81, 0])), (None, None));
    }
}
