//! The layout of a *packed* batch, which has compact sections and may have compressed payloads.
//!
//! ```text
//!            ╭─────────── one Packed section ───────────╮╭─────────── bodies ───────────╮
//!   header │ V │ N │ N rows of the block table │ sections │ slot values (V) │ N blocks
//! ```
//!
//! The sections describe the payloads as if they followed the slot values uncompressed, so an
//! entry has the same length and CRC in every batch. [`Blocks`] maps those *plain* offsets to the
//! *stored* ones. Without blocks the two are equal, as in an ordinary batch. Slot values are never
//! in a block, so they do not depend on any payload. See "Packed batches" in `docs/format.md`.
//!
//! INVARIANT: a compressed block that fails its CRC yields no payload. Scans and reads therefore
//! agree on which entries are faulty.

use std::{fmt, ops::Range};

use byteorder::{ByteOrder, LittleEndian as LE};
use bytes::Bytes;

use super::{BATCH_HEADER_LEN, SECTION_HEADER_LEN, crc, header_field, kind, section_field};
use crate::envelope::{decompress_block, is_plausible_block};

/// The length of a Packed section up to its block table.
pub(crate) const PACKED_PREFIX_LEN: usize = SECTION_HEADER_LEN + 8;
/// A row of the block table has a block's plain end, its stored end and the CRC of its stored bytes.
pub(crate) const BLOCK_ROW_LEN: usize = 12;

/// The parts of a packed batch. Offsets count from the start of the batch.
#[derive(Clone, Copy, Debug)]
pub(super) struct Packed<'a> {
    pub(super) blocks: Blocks<'a>,
    pub(super) sections: &'a [u8],
}

impl<'a> Packed<'a> {
    /// Returns `None` unless `batch` starts with a header and one complete Packed section.
    #[inline]
    pub(super) fn of(batch: &'a [u8]) -> Option<Self> {
        let (header, rest) = batch.split_first_chunk::<BATCH_HEADER_LEN>()?;
        if !rest.starts_with(&kind::PACKED.to_le_bytes()) {
            return None;
        }
        let len = LE::read_u32(&header[header_field::SECTIONS_LEN]) as usize;
        let (prefix, rest) = rest.get(..len)?.split_first_chunk::<PACKED_PREFIX_LEN>()?;
        let (section, counts) = prefix.split_at(SECTION_HEADER_LEN);
        let is_only_section = LE::read_u32(&section[section_field::LEN]) as usize
            == len - SECTION_HEADER_LEN
            && LE::read_u16(&section[section_field::FLAGS]) == 0
            && LE::read_u64(&section[section_field::GROUP.start..]) == 0;
        let start = (BATCH_HEADER_LEN + len).checked_add(LE::read_u32(counts) as usize)?;
        let table_len = (LE::read_u32(&counts[4..]) as usize).checked_mul(BLOCK_ROW_LEN)?;
        let (table, sections) = rest.split_at_checked(table_len)?;
        let blocks = Blocks { rows: table.as_chunks().0, start };
        (is_only_section && !sections.is_empty()).then_some(Self { blocks, sections })
    }
}

/// The block table of a batch. It is empty if the payloads are stored as they are.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Blocks<'a> {
    rows: &'a [[u8; BLOCK_ROW_LEN]],
    /// The offset of the first block, which is also the plain offset of the first payload.
    pub(super) start: usize,
}

/// One row of [`Blocks`]. The block is compressed if its two ranges differ in length.
#[derive(Clone)]
pub(crate) struct Block {
    pub(crate) plain: Range<usize>,
    pub(crate) stored: Range<usize>,
    pub(crate) crc: u32,
}

impl Block {
    pub(crate) fn is_compressed(&self) -> bool {
        self.plain.len() != self.stored.len()
    }

    /// Like [`Blocks::locate`], for a payload of this block.
    #[inline(always)]
    pub(crate) fn locate(&self, payload: Range<usize>) -> Extent {
        let Self { plain, stored, crc } = self.clone();
        let from = payload.start.saturating_sub(plain.start);
        if plain.len() == stored.len() {
            let start = stored.start.saturating_add(from);
            return Extent { stored: start..start.saturating_add(payload.len()), in_block: None };
        }
        let narrow = |len: usize| u32::try_from(len).unwrap_or(u32::MAX);
        let in_block = InBlock {
            crc,
            plain_len: narrow(plain.len()),
            from: narrow(from),
            len: narrow(payload.len()),
        };
        Extent { stored, in_block: Some(in_block) }
    }
}

impl<'a> Blocks<'a> {
    /// Returns the block table of the batch whose header and sections start `batch`.
    pub(crate) fn of(batch: &'a [u8]) -> Self {
        Packed::of(batch).map(|packed| packed.blocks).unwrap_or_default()
    }

    /// Returns as much of the block table as the first bytes of a packed batch contain.
    pub(crate) fn of_prefix(prefix: &'a [u8]) -> Option<Self> {
        let (fixed, table) = prefix.split_at_checked(BATCH_HEADER_LEN + PACKED_PREFIX_LEN)?;
        let counts = &fixed[BATCH_HEADER_LEN + SECTION_HEADER_LEN..];
        let start = (LE::read_u32(&fixed[header_field::SECTIONS_LEN]) as usize)
            .checked_add(LE::read_u32(counts) as usize)?
            .checked_add(BATCH_HEADER_LEN)?;
        let rows = table.as_chunks().0;
        Some(Self { rows: rows.get(..LE::read_u32(&counts[4..]) as usize).unwrap_or(rows), start })
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    pub(crate) fn iter(self) -> impl Iterator<Item = Block> {
        (0..self.rows.len()).filter_map(move |at| self.get(at))
    }

    #[inline(always)]
    fn get(&self, at: usize) -> Option<Block> {
        let row = self.rows.get(at)?;
        let before = at.checked_sub(1).map_or(&[0; BLOCK_ROW_LEN], |at| &self.rows[at]);
        let offset = |field: &[u8]| self.start.saturating_add(LE::read_u32(field) as usize);
        Some(Block {
            plain: offset(before)..offset(row),
            stored: offset(&before[4..])..offset(&row[4..]),
            crc: LE::read_u32(&row[8..]),
        })
    }

    /// Returns the block that contains the plain offset `at`.
    #[inline(always)]
    pub(crate) fn containing(&self, at: usize) -> Option<Block> {
        let at = at.checked_sub(self.start)?;
        let is_before = |row: &[u8; BLOCK_ROW_LEN]| LE::read_u32(row) as usize <= at;
        // In a short table, predictable branches are faster than a binary search.
        self.get(match self.rows.len() {
            ..=8 => self.rows.iter().position(|row| !is_before(row))?,
            _ => self.rows.partition_point(is_before),
        })
    }

    /// Returns the plain offset at which the payloads end, or `None` unless the blocks are well
    /// formed and end at `stored_end`.
    pub(super) fn plain_end(self, stored_end: usize) -> Option<usize> {
        let Some(last) = self.rows.len().checked_sub(1).and_then(|at| self.get(at)) else {
            return (self.start <= stored_end).then_some(stored_end);
        };
        let is_valid = self.iter().all(|it| is_plausible_block(it.stored.len(), it.plain.len()))
            && is_plausible_block(
                stored_end.saturating_sub(self.start),
                last.plain.end - self.start,
            );
        (is_valid && last.stored.end == stored_end).then_some(last.plain.end)
    }

    /// Returns whether every block matches its CRC. `batch` is complete.
    pub(super) fn are_valid(self, batch: &[u8]) -> bool {
        self.iter().all(|block| batch.get(block.stored).map(crc::hash) == Some(block.crc))
    }

    /// Returns where the payload with these plain offsets is stored.
    #[inline(always)]
    pub(crate) fn locate(&self, payload: Range<usize>) -> Extent {
        if self.is_empty() {
            return Extent { stored: payload, in_block: None };
        }
        match self.containing(payload.start).filter(|_| !payload.is_empty()) {
            Some(block) => block.locate(payload),
            None => Extent { stored: self.start..self.start, in_block: None },
        }
    }

    /// Returns the stored bytes that the consecutive payloads `plain` account for. Each block is
    /// divided in proportion to the plain lengths. The result is 0 only for empty payloads.
    #[inline(always)]
    pub(crate) fn share(&self, plain: Range<usize>) -> u32 {
        let mut share = 0;
        let mut at = plain.start;
        while at < plain.end
            && let Some(block) = self.containing(at)
        {
            let end = block.plain.end.min(plain.end);
            let part = (end - at) as u64 * block.stored.len() as u64;
            share += part.div_ceil(block.plain.len() as u64);
            at = end;
        }
        u32::try_from(share).unwrap_or(u32::MAX)
    }
}

/// The block from which a copy takes its next payloads.
#[derive(Clone, Debug)]
pub(crate) enum SourceBlock {
    /// It is not compressed, so no copy of its payloads can outgrow it.
    Uncompressed,
    /// Its compressed length. The copy has only some of its payloads.
    Part(usize),
    /// Its compressed bytes. The copy uses those if it has all of its payloads.
    Whole(Bytes),
}

impl SourceBlock {
    /// Makes the copy as short as possible.
    pub(crate) const UNKNOWN: Self = Self::Part(0);
}

/// The stored bytes that have to be read for one payload.
pub(crate) struct Extent {
    pub(crate) stored: Range<usize>,
    /// Set if those bytes are a compressed block, and not the payload itself.
    pub(crate) in_block: Option<InBlock>,
}

impl Extent {
    /// Returns a value that differs for the payloads of a batch that can be [lone](super::lone).
    pub(super) fn digest(&self) -> u32 {
        let start = u32::try_from(self.stored.start).unwrap_or(u32::MAX);
        start.rotate_left(13) ^ self.in_block.map_or(0, |block| block.crc ^ block.from)
    }
}

/// The position of a payload in a compressed block.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InBlock {
    crc: u32,
    plain_len: u32,
    from: u32,
    len: u32,
}

impl InBlock {
    /// Like [`Blocks::share`], for this payload and a block of `stored_len` bytes.
    pub(crate) fn share_of(self, stored_len: u64) -> u64 {
        (u64::from(self.len) * stored_len).div_ceil(self.plain_len.into())
    }
}

/// The block that was decompressed last, so that its next payload needs no I/O or decompression.
/// It identifies a block by its offset, and so serves only one file or one batch.
#[derive(Default)]
pub(crate) struct LastBlock {
    offset: Option<u64>,
    /// Empty if the block is damaged.
    plain: Vec<u8>,
}

impl fmt::Debug for LastBlock {
    /// Omits the contents, which are the application's data.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LastBlock").field("offset", &self.offset).finish_non_exhaustive()
    }
}

impl LastBlock {
    pub(crate) fn is_at(&self, offset: u64) -> bool {
        self.offset == Some(offset)
    }

    /// Verifies and decompresses `stored`, the block at `offset` that holds `payload`.
    pub(crate) fn load(&mut self, offset: u64, stored: &[u8], payload: InBlock) {
        self.offset = Some(offset);
        let len = payload.plain_len as usize;
        if crc::hash(stored) != payload.crc
            || decompress_block(stored, len, &mut self.plain).is_err()
        {
            self.plain.clear();
        }
    }

    /// Returns a payload of this block, without checking the payload's own CRC.
    fn get(&self, payload: InBlock) -> Option<&[u8]> {
        self.plain.get(payload.from as usize..)?.get(..payload.len as usize)
    }

    /// Returns the bytes that follow a payload of this block.
    pub(super) fn after(&self, payload: InBlock) -> &[u8] {
        self.plain.get(payload.from as usize + payload.len as usize..).unwrap_or_default()
    }

    /// Like [`Self::get`], with a buffer of its own, so that an entry keeps no neighbor in memory.
    pub(crate) fn take(&mut self, payload: InBlock) -> Option<Bytes> {
        if self.get(payload)?.len() < self.plain.len().max(self.plain.capacity() / 2) {
            return self.get(payload).map(Bytes::copy_from_slice);
        }
        Some(std::mem::take(self).plain.into())
    }
}

/// Gives access to the payloads of a complete batch, however it stores them.
pub(crate) struct Payloads<'a> {
    batch: &'a [u8],
    blocks: Blocks<'a>,
    last: LastBlock,
}

impl<'a> Payloads<'a> {
    pub(crate) fn of(batch: &'a [u8]) -> Self {
        Self { batch, blocks: Blocks::of(batch), last: LastBlock::default() }
    }

    /// Whether the batch has blocks. A scan verifies those, and not the payloads in them.
    pub(crate) const fn has_blocks(&self) -> bool {
        !self.blocks.is_empty()
    }

    /// Returns the bytes of the batch that store the payload at `plain`, or its compressed block.
    pub(crate) fn stored_range(&self, plain: Range<usize>) -> Range<usize> {
        self.blocks.locate(plain).stored
    }

    /// Returns the stored bytes that the payload at `plain` accounts for.
    pub(crate) fn share(&self, plain: Range<usize>) -> u64 {
        if self.has_blocks() { self.blocks.share(plain).into() } else { plain.len() as u64 }
    }

    /// Returns the block that holds the payload at `plain`. Returns `None` if the payload is empty
    /// or the batch has no blocks.
    pub(crate) fn block_of(&self, plain: &Range<usize>) -> Option<Block> {
        self.blocks.containing(plain.start).filter(|_| !plain.is_empty())
    }

    /// Returns `block` as the source of a copy that may have all of its payloads.
    pub(crate) fn as_source(&self, block: &Block) -> SourceBlock {
        match self.batch.get(block.stored.clone()) {
            _ if !block.is_compressed() => SourceBlock::Uncompressed,
            Some(stored) => SourceBlock::Whole(Bytes::copy_from_slice(stored)),
            None => SourceBlock::UNKNOWN,
        }
    }

    /// Returns the payload that a section places at `plain`, without checking its CRC. Returns
    /// `None` if it is cut off or its block is damaged.
    pub(crate) fn get(&mut self, plain: Range<usize>) -> Option<&[u8]> {
        let Extent { stored, in_block } = self.blocks.locate(plain);
        let offset = stored.start as u64;
        let stored = self.batch.get(stored)?;
        let Some(in_block) = in_block else { return Some(stored) };
        if !self.last.is_at(offset) {
            self.last.load(offset, stored, in_block);
        }
        self.last.get(in_block)
    }
}
