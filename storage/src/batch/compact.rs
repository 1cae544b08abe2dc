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

use super::{SECTION_HEADER_LEN, kind, section_field, slot_patch::SlotPatch};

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

/// Appends the compact form of `sections`, which are valid and have no plaintext checksums. Returns
/// `None` if one of them is of a kind that cannot be packed.
///
/// `patch_of` gets the key of each Meta section, or `None` for a promise slot, and whether entries
/// of its group precede it.
pub(super) fn compact<'a>(
    mut sections: &[u8],
    out: &mut Vec<u8>,
    mut patch_of: impl FnMut(Option<u64>, bool) -> Option<SlotPatch<'a>>,
) -> Option<()> {
    let mut previous = None;
    let mut has_entries = false;
    while let Some((header, rest)) = sections.split_first_chunk::<SECTION_HEADER_LEN>() {
        let kind =
            Some(LE::read_u16(&header[section_field::KIND])).filter(|it| is_packable(*it))?;
        let number = LE::read_u32(&header[section_field::GROUP]);
        let link = LE::read_u32(&header[section_field::LINK]);
        let (content, rest) = rest.split_at(LE::read_u32(&header[section_field::LEN]) as usize);
        let (fields, table) = content.split_at(content.len().min(fields_len_max(kind)));
        let (words, []) = fields.as_chunks::<8>() else { return None };
        sections = rest;

        let owner = Some(Owner { number, link }).filter(|&it| previous.replace(it) != Some(it));
        has_entries = kind == kind::ENTRIES || has_entries && owner.is_none();
        if kind == kind::META
            && let [key, class_and_crc, _] = words
            && let Some(patch) =
                patch_of((LE::read_u32(class_and_crc) == 0).then(|| LE::read_u64(key)), has_entries)
        {
            push_fields(out, |fields| {
                fields.header(kind::SLOT_PATCH, owner, patch.shared.len() + patch.new.len());
                fields.bytes(&patch.shared);
                fields.bytes(patch.new);
            });
            continue;
        }
        match *words {
            // With a known number of words, the loops are unrolled for the most frequent sections.
            [a, b, c, d] => push_words(out, (kind, owner), &[a, b, c, d], table.len()),
            _ => push_words(out, (kind, owner), words, table.len()),
        }
        table.as_chunks::<8>().0.iter().for_each(|row| out.extend_from_slice(row));
        debug_assert!(table.len().is_multiple_of(8), "an entry table has {} bytes", table.len());
    }
    Some(())
}

/// Appends a compact section up to its entry table.
#[inline(always)]
fn push_words(
    out: &mut Vec<u8>,
    (kind, owner): (u16, Option<Owner>),
    words: &[[u8; 8]],
    table_len: usize,
) {
    let words = words.iter().map(|word| u64::from_le_bytes(*word));
    let len = words.clone().map(varint_len).sum::<usize>() + table_len;
    push_fields(
        out,
        #[inline(always)]
        |fields| {
            fields.header(kind, owner, len);
            words.for_each(|word| fields.varint(word));
        },
    );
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
