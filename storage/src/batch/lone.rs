//! The location of a *lone entry*: the only entry of its run, in a batch that many groups share.
//!
//! The header of such a batch is far longer than the entry. The index therefore keeps what the header
//! says about the entry, and a read needs only the payload.

use std::{num::NonZeroU32, ops::Range};

use super::{BatchHeader, EntryRun, change::AppendedRun, groups::GroupNumber};
use crate::envelope::Mode;

/// With shorter sections, one read returns both the header and the payload.
const SECTIONS_LEN_MIN: u32 = 256;
/// The widths of the fields of [`LoneEntry::position`]. Beside a longer payload, the header costs
/// little.
const LEN_BITS: u32 = 13;
const START_BITS: u32 = 18;

/// The position of a payload in its batch, and its CRC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LoneEntry {
    /// From the lowest bit: the length, the [plain offset](super::packed), and whether the batch has
    /// blocks.
    pub(crate) position: NonZeroU32,
    pub(crate) crc: u32,
}

impl LoneEntry {
    /// Returns `None` if the payload is too long, or too far from the start of its batch.
    fn new((plain, crc): (Range<usize>, u32), has_blocks: bool) -> Option<Self> {
        let field = |value, bits: u32| u32::try_from(value).ok().filter(|it| it >> bits == 0);
        let position = field(plain.len(), LEN_BITS)?
            | field(plain.start, START_BITS)? << LEN_BITS
            | u32::from(has_blocks) << (LEN_BITS + START_BITS);
        Some(Self { position: NonZeroU32::new(position)?, crc })
    }

    /// Returns the payload's range in its batch, as its section gives it.
    pub(crate) const fn plain(self) -> Range<usize> {
        let position = self.position.get() as usize;
        let start = position >> LEN_BITS & ((1 << START_BITS) - 1);
        start..start + (position & ((1 << LEN_BITS) - 1))
    }

    pub(crate) const fn has_blocks(self) -> bool {
        self.position.get() >> (LEN_BITS + START_BITS) == 1
    }
}

impl EntryRun<'_> {
    /// Returns what the index records about this Entries section of the group `number`.
    ///
    /// Group 0 has the location cache instead of lone entries. An envelope is not lone either,
    /// because decoding it needs a second checksum.
    #[inline]
    pub(crate) fn indexed(&self, header: &BatchHeader, number: GroupNumber) -> AppendedRun {
        let is_lone = self.count == 1
            && self.mode == Mode::Plain
            && number != 0
            && header.sections_len >= SECTIONS_LEN_MIN;
        let lone = is_lone.then(|| LoneEntry::new(self.payload(0), self.share.is_some()));
        AppendedRun { lone: lone.flatten(), ..self.appended() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_is_kept_exactly_or_not_at_all() {
        for start in [40, (1 << 18) - 1, 1 << 18, 1 << 30] {
            for len in [0, 1, 8191, 8192, 1 << 20] {
                for has_blocks in [false, true] {
                    let lone = LoneEntry::new((start..start + len, 7), has_blocks);
                    let fits = start < 1 << 18 && len < 8192;
                    let expected = fits.then_some((start..start + len, has_blocks));
                    assert_eq!(lone.map(|it| (it.plain(), it.has_blocks())), expected);
                }
            }
        }
    }
}
