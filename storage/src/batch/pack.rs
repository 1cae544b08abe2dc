//! Builds a [packed](super::packed) batch with the contents of an ordinary one.
//!
//! INVARIANT: a packed batch is shorter than the ordinary one, so every limit and every estimate
//! that holds for that one still holds.

use std::ops::Range;

use byteorder::{ByteOrder, LittleEndian as LE};
use bytes::Bytes;

use super::{
    BATCH_HEADER_LEN, BLOCK_LEN, SECTION_HEADER_LEN,
    compact::CompactWriter,
    crc, header_field, kind, narrow,
    packed::{BLOCK_ROW_LEN, PACKED_PREFIX_LEN, SourceBlock},
    pad8, section_field,
    vectored::{EncodedBatch, is_large_payload, spare_capacity},
};
use crate::envelope::{
    BlockCompressor, COMPRESS_LEN_MIN, LONG_BLOCK_LEN_MAX, compress_block, compress_copy,
    compress_part, is_plausible_block, with_joined,
};

/// Shorter sections are not packed for their own sake, because that saves only a few bytes.
const SECTIONS_LEN_MIN: usize = 256;
/// This many payloads may share a block that exceeds [`BLOCK_LEN`]. A rewrite keeps all of them in
/// memory.
const LONG_BLOCK_PAYLOADS_MAX: usize = 1024;

/// The contents of an ordinary batch.
#[derive(Default)]
pub(super) struct Unpacked<'a> {
    /// The length of its sections, and of its slot values.
    pub(super) sections_len: usize,
    pub(super) values_len: usize,
    pub(super) payloads: Vec<&'a Bytes>,
    /// The positions in `payloads` at which a block must start, in order. A copy of stored payloads
    /// keeps their blocks in this way, so that it does not outgrow the original. For the same
    /// reason, it is packed however little that saves.
    pub(super) block_starts: Vec<(usize, &'a SourceBlock)>,
    /// The positions of the corrupt payloads, in order. Each is alone in its block, which gets a
    /// wrong CRC, because a valid block would hide it from a scan.
    pub(super) corrupt: Vec<usize>,
    /// Set for a part of a packed batch, which could outgrow that unless it is packed too.
    pub(super) was_packed: bool,
}

/// Consecutive payloads that are stored together.
struct PlannedBlock<'a> {
    payloads: &'a [&'a Bytes],
    plain_len: usize,
    /// Its place in the buffer of compressed blocks, unless it is stored as it is.
    compressed: Option<Range<usize>>,
    is_corrupt: bool,
}

/// Whether a new batch with sections and payloads of these lengths is too short to be packed.
pub(super) const fn is_too_short(sections_len: usize, payloads_len: usize) -> bool {
    sections_len < SECTIONS_LEN_MIN && payloads_len < COMPRESS_LEN_MIN
}

impl Unpacked<'_> {
    /// Returns the packed batch, or `None` if that would not be worthwhile. Only the lengths in
    /// its header are set. `write` emits the sections, or returns `None` if they cannot be packed.
    pub(super) fn pack(
        &self,
        compressor: &BlockCompressor,
        write: impl FnOnce(&mut CompactWriter) -> Option<()>,
    ) -> Option<EncodedBatch> {
        let mut compressed = Vec::new();
        let mut blocks = Vec::new();
        let is_copy = !self.block_starts.is_empty();
        // A copy splits no block, whatever the options were when that was written.
        let may_be_long = is_copy || compressor.has_long_blocks;
        // The start of a copy's first block may have been dropped with its entry.
        let (mut start, mut source) = (0, is_copy.then_some(&SourceBlock::UNKNOWN));
        let end_of_all = (self.payloads.len(), &SourceBlock::UNKNOWN);
        for (end, next_source) in self.block_starts.iter().copied().chain([end_of_all]) {
            let count = blocks.len();
            let payloads = &self.payloads[start..end];
            plan_blocks(payloads, may_be_long, source, &mut compressed, &mut blocks);
            if let Some(block) = blocks.get_mut(count) {
                block.is_corrupt = self.corrupt.binary_search(&start).is_ok();
            }
            (start, source) = (end, Some(next_source));
        }
        let saves_little = compressed.is_empty() && self.sections_len < SECTIONS_LEN_MIN;
        if saves_little && !is_copy && !self.was_packed {
            return None;
        }
        let plain_len: usize = blocks.iter().map(|block| block.plain_len).sum();
        if !compressed.is_empty() && !is_plausible_block(plain_len, plain_len) {
            // Only a repair's copy of an oversized rewrite of an earlier release is this long.
            return None;
        }
        let raw = blocks.iter().filter(|block| block.compressed.is_none());
        let copied = raw.flat_map(|block| block.payloads).filter(|it| !is_large_payload(it));
        let copied_len = compressed.len() + copied.map(|payload| payload.len()).sum::<usize>();
        let table = if compressed.is_empty() { &[][..] } else { &blocks[..] };

        let mut compact = CompactWriter::new(self.sections_len, self.values_len);
        write(&mut compact)?;
        let CompactWriter { sections, values, mut places, .. } = compact;
        let values_len = values.len();
        let metadata_len = table.len() * BLOCK_ROW_LEN + sections.len();
        let len =
            pad8(BATCH_HEADER_LEN + PACKED_PREFIX_LEN + metadata_len + values_len + copied_len);
        let mut metadata = Vec::with_capacity(len + spare_capacity(len));
        metadata.resize(BATCH_HEADER_LEN + SECTION_HEADER_LEN, 0);
        metadata.extend_from_slice(&narrow(values_len).to_le_bytes());
        metadata.extend_from_slice(&narrow(table.len()).to_le_bytes());
        write_table(table, &compressed, &mut metadata);
        places.starts = (metadata.len(), metadata.len() + sections.len() + values_len);
        metadata.extend_from_slice(&sections);
        let sections_len = metadata.len() - BATCH_HEADER_LEN;

        let mut out = EncodedBatch::from(metadata);
        out.places = places;
        out.extend(&values);
        for block in blocks {
            match block.compressed {
                Some(range) => out.extend(&compressed[range]),
                None => block.payloads.iter().for_each(|payload| out.payload(payload)),
            }
        }
        let body_len = out.len() - BATCH_HEADER_LEN - sections_len;
        set_lengths(out.prefix_mut(), sections_len, body_len);
        out.fill_to(pad8(out.len()));
        let ordinary_len = self.sections_len + self.values_len + plain_len;
        (sections_len + body_len < ordinary_len).then_some(out)
    }
}

/// Divides `payloads` into `blocks`, and appends those that shrink to `compressed`.
fn plan_blocks<'a>(
    mut payloads: &'a [&'a Bytes],
    may_be_long: bool,
    source: Option<&SourceBlock>,
    compressed: &mut Vec<u8>,
    blocks: &mut Vec<PlannedBlock<'a>>,
) {
    while !payloads.is_empty() {
        let (count, plain_len) = first_block(payloads, may_be_long);
        let (own, rest) = payloads.split_at(count);
        payloads = rest;
        let start = compressed.len();
        match source {
            _ if plain_len == 0 => {}
            Some(SourceBlock::Whole(original)) => {
                with_joined(own, plain_len, |plain| compress_copy(plain, original, compressed));
            }
            Some(SourceBlock::Part(len)) => {
                with_joined(own, plain_len, |plain| compress_part(plain, *len, compressed));
            }
            _ if plain_len < COMPRESS_LEN_MIN => {}
            Some(SourceBlock::Uncompressed) | None => {
                with_joined(own, plain_len, |plain| compress_block(plain, compressed));
            }
        }
        let range = Some(start..compressed.len()).filter(|range| !range.is_empty());
        // Only empty payloads at the end can form an empty block.
        if plain_len > 0 {
            blocks.push(PlannedBlock {
                payloads: own,
                plain_len,
                compressed: range,
                is_corrupt: false,
            });
        }
    }
}

/// Returns how many of the payloads form the next block, and their length.
///
/// INVARIANT: any selection of a block's payloads is one block again, so a copy splits none.
fn first_block(payloads: &[&Bytes], may_be_long: bool) -> (usize, usize) {
    let mut len = 0;
    let mut nonempty_count = 0;
    for (at, payload) in payloads.iter().enumerate() {
        nonempty_count += usize::from(!payload.is_empty());
        let is_long = may_be_long && nonempty_count <= LONG_BLOCK_PAYLOADS_MAX;
        let len_max = if is_long { LONG_BLOCK_LEN_MAX } else { BLOCK_LEN };
        if len > 0 && len + payload.len() > len_max {
            return (at, len);
        }
        len += payload.len();
    }
    (payloads.len(), len)
}

fn write_table(blocks: &[PlannedBlock<'_>], compressed: &[u8], out: &mut Vec<u8>) {
    let mut plain_end = 0;
    let mut stored_end = 0;
    for block in blocks {
        let (stored_len, crc) = match block.compressed.clone() {
            Some(range) => (range.len(), crc::hash(&compressed[range])),
            None => (block.plain_len, crc::hash_all(block.payloads.iter().map(|it| &it[..]))),
        };
        plain_end += block.plain_len;
        stored_end += stored_len;
        let crc = if block.is_corrupt { !crc } else { crc };
        let row = [narrow(plain_end), narrow(stored_end), crc];
        out.extend_from_slice(row.map(u32::to_le_bytes).as_flattened());
    }
}

/// Completes the lengths in the batch header, and the header of the Packed section.
fn set_lengths(batch: &mut [u8], sections_len: usize, body_len: usize) {
    let (header, section) = batch.split_at_mut(BATCH_HEADER_LEN);
    LE::write_u32(&mut header[header_field::SECTIONS_LEN], narrow(sections_len));
    LE::write_u32(&mut header[header_field::BODY_LEN], narrow(body_len));
    LE::write_u16(&mut section[section_field::KIND], kind::PACKED);
    LE::write_u32(&mut section[section_field::LEN], narrow(sections_len - SECTION_HEADER_LEN));
}

#[cfg(test)]
#[cfg(feature = "compression")]
mod tests;
