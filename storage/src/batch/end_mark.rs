//! The end mark, which follows the last batch in a recycled segment file.
//!
//! ```text
//!   … last batch │ zero header (40) │ end mark (24) │ zeros to the end of the page │ stale pages …
//! ```
//!
//! In a new file, zeros up to the end prove that nothing was written after the last batch. A
//! recycled file has stale data there, so the mark records the last sequence number instead. See
//! "End mark" in `docs/format.md`.
//!
//! `stream` and `segment::build` write the mark, and `segment::evidence` checks it.

use byteorder::{ByteOrder, LittleEndian as LE};

use super::{BATCH_HEADER_LEN, PAGE, crc::header_crc, magic_at, marker_offset};

/// The encoded length of an end mark.
pub(crate) const END_MARK_LEN: usize = 24;
/// The space needed after a batch in a recycled file: the zero header and the end mark.
pub(crate) const END_TRAILER_LEN: usize = BATCH_HEADER_LEN + END_MARK_LEN;

/// The positions of the fields in an end mark. The CRC covers all bytes after it.
mod field {
    use std::ops::Range;

    pub(super) const MAGIC: Range<usize> = 0..4;
    pub(super) const CRC: Range<usize> = 4..8;
    pub(super) const SEQ: Range<usize> = 8..16;
}

/// The contents of an end mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EndMark {
    /// The sequence number of the last batch.
    pub(crate) seq: u64,
}

impl EndMark {
    /// Encodes the mark for `offset` in the segment with `salt`.
    pub(crate) fn encode(self, salt: u64, offset: u64) -> [u8; END_MARK_LEN] {
        let mut out = [0; END_MARK_LEN];
        LE::write_u32(&mut out[field::MAGIC], !magic_at(salt, offset));
        LE::write_u64(&mut out[field::SEQ], self.seq);
        let crc = header_crc(salt, offset, &out[field::CRC.end..]);
        LE::write_u32(&mut out[field::CRC], crc);
        out
    }

    /// Decodes the mark at the start of `bytes`, which were read from `offset`, if it is valid.
    pub(crate) fn decode(bytes: &[u8], salt: u64, offset: u64) -> Option<Self> {
        let bytes = bytes.get(..END_MARK_LEN)?;
        if LE::read_u32(&bytes[field::MAGIC]) != !magic_at(salt, offset) {
            return None;
        }
        let mark = Self { seq: LE::read_u64(&bytes[field::SEQ]) };
        let is_valid =
            LE::read_u32(&bytes[field::CRC]) == header_crc(salt, offset, &bytes[field::CRC.end..]);
        is_valid.then_some(mark)
    }
}

/// Returns the offset of the first page after the end mark of a batch that ends at `end`.
pub(crate) const fn untouched_from(end: u64) -> u64 {
    (end + END_TRAILER_LEN as u64).next_multiple_of(PAGE)
}

/// The byte after the zero header, in the padding before a marker that no hard state calls for.
///
/// Later batches share the marker's page. If that page is lost, the tag shows that the file did not
/// end before it. See "Markers" in `docs/format.md`.
pub(crate) const MARKER_TAG: u8 = 0xff;

/// Returns the offset of the tag after a batch that ends at `end`, if the padding has room for it.
pub(crate) fn tag_offset(end: u64) -> Option<u64> {
    Some(end + BATCH_HEADER_LEN as u64).filter(|offset| *offset < marker_offset(end))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn end_mark_is_bound_to_its_offset_and_salt_and_detects_bit_flips() {
        let mark = EndMark { seq: 7 };
        let bytes = mark.encode(11, 12_416);
        assert_eq!(EndMark::decode(&bytes, 11, 12_416), Some(mark));
        assert_eq!(EndMark::decode(&bytes, 12, 12_416), None);
        assert_eq!(EndMark::decode(&bytes, 11, 12_424), None);
        assert_eq!(EndMark::decode(&bytes[..23], 11, 12_416), None);
        for bit in 0..8 * END_MARK_LEN {
            let mut bad = bytes;
            bad[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(EndMark::decode(&bad, 11, 12_416), None, "bit {bit}");
        }
    }

    #[test]
    fn untouched_pages_start_after_the_end_mark() {
        assert_eq!(untouched_from(8192), 12_288);
        assert_eq!(untouched_from(12_288 - 64), 12_288);
        assert_eq!(untouched_from(12_288 - 56), 16_384);
    }
}
