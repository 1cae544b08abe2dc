//! What stands behind the last batch of a file that was used before: which batch it was, and what the rest
//! of the file looks like.
//!
//! ```text
//!   … last batch │ zero head (40) │ end mark (24) │ zeros to the end of the page │ old pages …
//! ```
//!
//! In a new file zeros to the end prove that nothing was written behind the last batch. Here the mark does.
//! (FORMAT.md, "End mark".)
//!
//! Above: `stream` and `segment::build`, which write it; `segment::evidence`, which judges by it. Pure.

use byteorder::{ByteOrder, LittleEndian as LE};

use super::{BATCH_HEADER_LEN, PAGE, encode::header_crc, magic_at};

/// Bytes of an end mark.
pub(crate) const END_MARK_LEN: usize = 24;
/// The zero head and the mark: what a batch in a used file needs behind it.
pub(crate) const END_TRAILER_LEN: usize = BATCH_HEADER_LEN + END_MARK_LEN;

/// What a mark says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EndMark {
    /// Sequence of the last batch.
    pub(crate) seq: u64,
    /// The sum of the pages behind the one in which the mark ends; 0 where the writer did not know it.
    pub(crate) tail_checksum: u32,
}

impl EndMark {
    /// The mark as it stands at `offset` of the segment with `salt`.
    pub(crate) fn encode(self, salt: u64, offset: u64) -> [u8; END_MARK_LEN] {
        let mut out = [0; END_MARK_LEN];
        LE::write_u32(&mut out[..4], !magic_at(salt, offset));
        LE::write_u64(&mut out[8..16], self.seq);
        LE::write_u32(&mut out[16..20], self.tail_checksum);
        let crc = header_crc(salt, offset, &out[8..]);
        LE::write_u32(&mut out[4..8], crc);
        out
    }

    /// The valid mark in the first of `bytes`, which stand at `offset`.
    pub(crate) fn decode(bytes: &[u8], salt: u64, offset: u64) -> Option<Self> {
        let bytes = bytes.get(..END_MARK_LEN)?;
        if LE::read_u32(&bytes[..4]) != !magic_at(salt, offset) {
            return None;
        }
        let mark =
            Self { seq: LE::read_u64(&bytes[8..16]), tail_checksum: LE::read_u32(&bytes[16..20]) };
        let is_sound = LE::read_u32(&bytes[4..8]) == header_crc(salt, offset, &bytes[8..]);
        is_sound.then_some(mark)
    }
}

/// Where the first page begins that a write does not touch whose last batch ends at `end`.
pub(crate) const fn untouched_from(end: u64) -> u64 {
    (end + END_TRAILER_LEN as u64).next_multiple_of(PAGE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_is_valid_in_one_place_of_one_file_and_each_flipped_bit_is_noticed() {
        let mark = EndMark { seq: 7, tail_checksum: 0xdead_beef };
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
    fn a_mark_that_crosses_a_page_leaves_the_next_one_alone() {
        assert_eq!(untouched_from(8192), 12_288);
        assert_eq!(untouched_from(12_288 - 64), 12_288);
        assert_eq!(untouched_from(12_288 - 56), 16_384);
    }
}
