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

use super::{SECTION_HEADER_LEN, kind, section_field};

/// The bytes of an Entries or Rewrite section before its entry table.
const RUN_FIELDS_LEN: usize = 32;
/// The longest variable-length integer.
const VARINT_LEN_MAX: usize = 10;
/// No section of a packed batch has more words.
const WORDS_MAX: usize = 5;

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
        is_packable(kind).then_some(Self { kind, owner: owner?, content, rest, link_at })
    }

    /// Appends the section in its ordinary form. Returns `None` if its content is malformed.
    pub(super) fn expand(&self, out: &mut Vec<u8>) -> Option<()> {
        let start = out.len();
        out.resize(start + SECTION_HEADER_LEN, 0);
        let mut rest = self.content;
        let fields_end = out.len().saturating_add(fields_len_max(self.kind));
        while !rest.is_empty() && out.len() < fields_end {
            out.extend_from_slice(&read_varint(&mut rest)?.to_le_bytes());
        }
        out.extend_from_slice(rest);
        let len = u32::try_from(out.len() - start - SECTION_HEADER_LEN).ok()?;
        let header = &mut out[start..];
        LE::write_u16(&mut header[section_field::KIND], self.kind);
        LE::write_u32(&mut header[section_field::LEN], len);
        LE::write_u32(&mut header[section_field::GROUP], self.owner.number);
        LE::write_u32(&mut header[section_field::LINK], self.owner.link);
        Some(())
    }
}

/// Appends the compact form of `sections`, which are valid and have no plaintext checksums. Returns
/// `None` if one of them is of a kind that cannot be packed.
pub(super) fn compact(mut sections: &[u8], out: &mut Vec<u8>) -> Option<()> {
    let mut previous = None;
    while let Some((header, rest)) = sections.split_first_chunk::<SECTION_HEADER_LEN>() {
        let kind = LE::read_u16(&header[section_field::KIND]);
        let tag = u8::try_from(kind).ok().filter(|_| is_packable(kind))? << 1;
        let number = LE::read_u32(&header[section_field::GROUP]);
        let link = LE::read_u32(&header[section_field::LINK]);
        let (content, rest) = rest.split_at(LE::read_u32(&header[section_field::LEN]) as usize);
        let (fields, table) = content.split_at(content.len().min(fields_len_max(kind)));
        let (words, []) = fields.as_chunks::<8>() else { return None };

        let mut encoded = Varints::new();
        for word in words {
            encoded.push(u64::from_le_bytes(*word));
        }
        if previous.replace(Owner { number, link }) == previous {
            out.push(tag);
        } else {
            out.push(tag | 1);
            push_varint(out, number.into());
            out.extend_from_slice(&link.to_le_bytes());
        }
        push_varint(out, (encoded.len + table.len()) as u64);
        out.extend_from_slice(&encoded.bytes[..encoded.len]);
        out.extend_from_slice(table);
        sections = rest;
    }
    Some(())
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

/// The encoded words of one section.
struct Varints {
    bytes: [u8; WORDS_MAX * VARINT_LEN_MAX],
    len: usize,
}

impl Varints {
    const fn new() -> Self {
        Self { bytes: [0; WORDS_MAX * VARINT_LEN_MAX], len: 0 }
    }

    #[inline(always)]
    fn push(&mut self, value: u64) {
        write_varint(value, |byte| {
            self.bytes[self.len] = byte;
            self.len += 1;
        });
    }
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
    let mut value = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = *bytes.split_off_first()?;
        let bits = u64::from(byte & 0x7F);
        value |= bits << shift;
        if byte < 0x80 {
            return (bits << shift >> shift == bits).then_some(value);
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
