//! Undoes or completes the damage to the bodies of a batch, in a copy of it.
//!
//! A CRC-32 locates one wrong byte. That is only a guess, which the [digest](super::digest) has to
//! confirm.

use std::ops::Range;

use super::{BatchHeader, Format, Section, crc};

/// The filler for an unknown byte. It is not zero, because zeros have the same CRC as any record of
/// that length that ends in its own CRC-32, computed without the initial and final inversion.
pub(crate) const UNKNOWN_BYTE: u8 = 0x5a;
/// That of CRC-32, reflected.
const POLYNOMIAL: u32 = 0xEDB8_8320;

/// Corrects each body of the complete `batch` in which one wrong byte explains the mismatch of its
/// CRC, and clears the padding.
pub(crate) fn mend_bodies(format: Format, header: &BatchHeader, batch: &mut [u8]) {
    for (range, stored_crc) in checked_ranges(format, header, batch) {
        if let Some(body) = batch.get_mut(range) {
            mend_byte(body, crc::hash(body) ^ stored_crc);
        }
    }
    if let Some(padding) = batch.get_mut(header.content_len()..) {
        padding.fill(0);
    }
}

/// Overwrites the bodies of the complete `batch`, so that their CRCs fail whatever its digest is.
pub(crate) fn erase_bodies(header: &BatchHeader, batch: &mut [u8]) {
    batch[header.metadata_len()..header.content_len()].fill(UNKNOWN_BYTE);
}

/// Changes one of `bytes` such that their CRC changes by `difference`, if that is possible.
pub(crate) fn mend_byte(bytes: &mut [u8], difference: u32) {
    if let Some((at, bits)) = wrong_byte(0..bytes.len(), difference) {
        bytes[at] ^= bits;
    }
}

/// Returns a byte, and the bits of it whose inversion changes by `difference` a CRC that ends with
/// `range`. In a long range several bytes may do, and the change of the fewest bits is the likeliest.
pub(super) fn wrong_byte(range: Range<usize>, difference: u32) -> Option<(usize, u8)> {
    if difference == 0 {
        return None;
    }
    let step_back = |register: u32, _| match register >> 31 {
        0 => register << 1,
        _ => (register ^ POLYNOMIAL) << 1 | 1,
    };
    let mut register = difference;
    let candidates = range.rev().filter_map(|at| {
        register = (0..8).fold(register, step_back);
        Some((at, u8::try_from(register).ok()?))
    });
    candidates.min_by_key(|(_, bits)| bits.count_ones())
}

/// Returns the stored ranges that have a CRC of their own, each with that CRC.
pub(super) fn checked_ranges(
    format: Format,
    header: &BatchHeader,
    batch: &[u8],
) -> Vec<(Range<usize>, u32)> {
    let sections = format.sections(header, batch);
    let mut ranges: Vec<_> = sections.blocks().iter().map(|it| (it.stored, it.crc)).collect();
    let has_blocks = !ranges.is_empty();
    for section in sections.map_while(Result::ok) {
        match section.body {
            Section::Entries(run) | Section::Rewrite(run) if !has_blocks => {
                ranges.extend((0..run.count).map(|i| run.payload(i)));
            }
            Section::Refill { body, crc, .. } if !has_blocks => ranges.push((body, crc)),
            Section::Meta(slot) => ranges.push((slot.body, slot.crc)),
            Section::State(state) => {
                ranges.extend(state.slots.iter().map(|slot| (slot.body.clone(), slot.crc)));
            }
            _ => {}
        }
    }
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_one_wrong_byte_is_corrected() {
        let intact: Vec<u8> = (0..40).collect();
        for at in 0..intact.len() {
            for bits in 0..=u8::MAX {
                let mut bytes = intact.clone();
                bytes[at] ^= bits;
                let difference = crc::hash(&bytes) ^ crc::hash(&intact);
                mend_byte(&mut bytes, difference);
                assert_eq!(bytes, intact, "{bits:#x} at {at}");
            }
        }
    }
}
