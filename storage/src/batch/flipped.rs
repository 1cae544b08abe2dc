//! Finds the bits of an invalid batch whose inversion might make it valid.
//!
//! A CRC is linear, so the difference between a stored and a computed one gives the position of a
//! single wrong bit. Other damage can imitate that, so the caller must confirm each candidate with
//! the digest. Positions count the bits from the start of the batch, the lowest of each byte first.

use std::ops::Range;

use byteorder::{ByteOrder, LittleEndian as LE};

use super::{
    BatchHeader, Format, crc,
    header_field::{CRC, SECTIONS_LEN},
    magic_at,
    mend::{checked_ranges, wrong_byte},
};

/// Returns the candidates for the batch at `offset` of a segment. `bytes` has as much of it as its
/// header asks for, unless that is an impossible length.
pub(crate) fn candidates(format: Format, bytes: &[u8], salt: u64, offset: u64) -> Vec<usize> {
    let Some(header) = BatchHeader::peek_any(bytes) else { return Vec::new() };
    let magic = LE::read_u32(bytes) ^ magic_at(salt, offset);
    if magic != 0 {
        return Vec::from_iter(only_bit(magic));
    }
    let checksums = header.checksums(bytes, salt, offset);
    let difference = checksums.map(|(stored, computed)| stored ^ computed);
    if difference == Some(0) {
        return Vec::from_iter(in_bodies(format, &header, bytes));
    }
    let in_crc = difference.and_then(only_bit).map(|bit| 8 * CRC.start + bit);
    let covered = difference.and_then(|it| locate(it, CRC.end..header.metadata_len()));
    // With a wrong length, the CRC was computed over other bytes.
    let in_length = 8 * SECTIONS_LEN.start..8 * SECTIONS_LEN.end;
    in_crc.into_iter().chain(covered).chain(in_length).collect()
}

/// Returns the candidate in the first body that fails its CRC, or else in the padding.
fn in_bodies(format: Format, header: &BatchHeader, bytes: &[u8]) -> Option<usize> {
    for (range, stored) in checked_ranges(format, header, bytes) {
        let difference = stored ^ crc::hash(bytes.get(range.clone())?);
        if difference != 0 {
            return locate(difference, range);
        }
    }
    let at = (header.content_len()..header.len()).find(|at| bytes.get(*at) != Some(&0))?;
    only_bit((*bytes.get(at)?).into()).map(|bit| 8 * at + bit)
}

fn only_bit(word: u32) -> Option<usize> {
    word.is_power_of_two().then_some(word.trailing_zeros() as usize)
}

/// Returns the bit whose inversion changes by `difference` a CRC that ends with the bytes `range`.
fn locate(difference: u32, range: Range<usize>) -> Option<usize> {
    let (at, bits) = wrong_byte(range, difference)?;
    only_bit(bits.into()).map(|bit| 8 * at + bit)
}
