//! The location of a *lone entry*: the only entry of its run, in a batch that many groups share.
//!
//! The header of such a batch is far longer than the entry. The index therefore keeps what the header
//! says about the entry, and a read needs only the payload.

use std::{borrow::Cow, num::NonZeroU32, ops::Range};

use bytes::Bytes;

use super::{
    BATCH_HEADER_LEN, BLOCK_LEN, BatchHeader, LONE_BLOCK_LEN_MAX, crc,
    packed::{BLOCK_ROW_LEN, Block, Blocks, Extent, LastBlock, PACKED_PREFIX_LEN},
};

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
    /// With blocks, this is mixed with a [digest](Extent::digest). A damaged block table could
    /// otherwise lead to a neighbor with the same CRC, which records that end in their own CRC have.
    pub(crate) crc: u32,
}

impl LoneEntry {
    /// Returns `None` if the payload is too long, or too far from the start of its batch.
    #[inline(always)]
    pub(super) fn of((plain, crc): (Range<usize>, u32), blocks: Blocks<'_>) -> Option<Self> {
        let lone = Self::new((plain.clone(), crc), !blocks.is_empty())?;
        if blocks.is_empty() {
            return Some(lone);
        }
        Some(Self { crc: lone.crc_at(&blocks.locate(plain)), ..lone })
    }

    /// Returns the payload and its CRC, unless it is damaged. `get` returns a range of the batch, which
    /// is at `offset` of a segment with `salt`. The caller checks the digest. If the payload is in a
    /// compressed block, `neighbors` gets that and its bytes after the payload.
    ///
    /// A lost write leaves an older batch in a recycled file. Only the magic reveals that, because
    /// records that contain their own CRC can all have the same one.
    pub(crate) fn read<'a>(
        self,
        (salt, offset, is_recycled): (u64, u64, bool),
        mut get: impl FnMut(Range<usize>) -> Option<Cow<'a, [u8]>>,
        neighbors: impl FnOnce(Block, &[u8]),
    ) -> Option<(Bytes, u32)> {
        let plain = self.plain();
        if plain.is_empty() {
            return Some((Bytes::new(), crc::hash(&[])));
        }
        let mut get = |range: Range<usize>| {
            let len = Some(range.len()).filter(|&len| len <= LONE_BLOCK_LEN_MAX)?;
            get(range).filter(|bytes| bytes.len() == len)
        };
        let mut prefix =
            |len| get(0..len).filter(|it| BatchHeader::peek(it, salt, offset).is_some());
        let mut block = None;
        if self.has_blocks() {
            block = Some(Blocks::of_prefix(&prefix(self.prefix_len())?)?.containing(plain.start)?);
        } else if is_recycled {
            prefix(BATCH_HEADER_LEN)?;
        }
        let whole = || Extent { stored: plain.clone(), in_block: None };
        let extent = block.as_ref().map_or_else(whole, |block| block.locate(plain.clone()));
        let (stored, payload_crc) = (get(extent.stored.clone())?, self.crc_at(&extent));
        let verified =
            |payload: Bytes| (crc::hash(&payload) == payload_crc).then_some((payload, payload_crc));
        let Some((block, in_block)) = block.zip(extent.in_block) else {
            return verified(stored.into_owned().into());
        };
        (block.plain.len() <= LONE_BLOCK_LEN_MAX).then_some(())?;
        let mut plain = LastBlock::default();
        plain.load(offset, &stored, in_block);
        verified(plain.take(in_block)?).inspect(|_| neighbors(block, plain.after(in_block)))
    }

    /// Returns the CRC of the payload, if `extent` is where it was stored.
    #[inline]
    pub(crate) fn crc_at(self, extent: &Extent) -> u32 {
        if self.has_blocks() { self.crc ^ extent.digest() } else { self.crc }
    }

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

    /// Returns how many bytes at the start of a batch with blocks locate the payload's block.
    const fn prefix_len(self) -> usize {
        // Any two adjacent blocks together exceed the usual length of one.
        let row_count = 2 * (self.plain().start / BLOCK_LEN + 1);
        BATCH_HEADER_LEN + PACKED_PREFIX_LEN + row_count * BLOCK_ROW_LEN
    }

    pub(crate) const fn has_blocks(self) -> bool {
        self.position.get() >> (LEN_BITS + START_BITS) == 1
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
