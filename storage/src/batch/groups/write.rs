//! Encodes multi-group batches.

use byteorder::{ByteOrder, LittleEndian as LE};

use super::{GroupNumber, NewGroup};
use crate::{
    batch::{
        BATCH_HEADER_LEN, Op, SECTION_HEADER_LEN, compact,
        encode::{Bodies, Body, Part, batch_len, encode_parts, op_len, stored_len},
        header_field, kind,
        packed::{Packed, SourceBlock},
        section_field,
        section_writer::SectionWriter,
        stored::{Lost, StoredEntries},
        vectored::EncodedBatch,
    },
    entry::{EntryId, Index},
    envelope::BlockCompressor,
    error::Result,
};

/// The operations of a batch on one group, which apply in the order of the fields.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GroupOps<'a> {
    pub(crate) number: GroupNumber,
    pub(crate) created: Option<NewGroup>,
    pub(crate) ops: &'a [Op<'a>],
    pub(crate) is_destroyed: bool,
}

/// Entries of one group to rewrite from an old segment.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RewriteOp<'a> {
    /// Consecutive entries, and the sorted indexes of those that must start a block.
    Entries(GroupNumber, &'a StoredEntries, &'a [(Index, SourceBlock)]),
    /// An entry whose payload is unreadable.
    Lost(GroupNumber, EntryId, Lost),
}

impl Bodies for GroupOps<'_> {
    #[inline(always)]
    fn for_each_body<'a>(&'a self, visit: &mut impl FnMut(Body<'a>)) {
        self.ops.for_each_body(visit);
    }
}

impl Bodies for RewriteOp<'_> {
    fn for_each_body<'a>(&'a self, visit: &mut impl FnMut(Body<'a>)) {
        let Self::Entries(_, stored, block_starts) = self else { return };
        for entry in stored.entries() {
            if let Ok(at) = block_starts.binary_search_by_key(&entry.id.index, |start| start.0) {
                visit(Body::BlockStart(&block_starts[at].1));
            }
            entry.for_each_body(visit);
        }
    }
}

impl Part for GroupOps<'_> {
    #[inline(always)]
    fn write_sections(&self, out: &mut impl SectionWriter) {
        out.set_group(self.number);
        if let Some(created) = self.created {
            out.create(created);
        }
        for op in self.ops {
            out.op(op);
        }
        if self.is_destroyed {
            out.words(kind::DESTROY, [], 0);
        }
    }
}

impl Part for RewriteOp<'_> {
    fn write_sections(&self, out: &mut impl SectionWriter) {
        let (Self::Entries(number, ..) | Self::Lost(number, ..)) = *self;
        out.set_group(number);
        match *self {
            Self::Entries(_, stored, _) => out.stored(kind::REWRITE, stored),
            Self::Lost(_, id, lost) => out.rewrite_lost(&id, lost),
        }
    }
}

/// Encodes a batch that applies atomically to several groups. Its links are set later.
///
/// # Errors
/// `TooLarge` if the batch would be longer than `max` bytes without packing.
pub(crate) fn encode_groups(
    parts: &[GroupOps<'_>],
    max: u64,
    compressor: Option<&BlockCompressor>,
) -> Result<EncodedBatch> {
    encode_parts(parts.iter().map(part_len).sum(), max, compressor, parts)
}

/// Returns the length of the batch that [`encode_groups`] builds without a compressor.
pub(crate) fn encoded_len(parts: &[GroupOps<'_>]) -> u64 {
    batch_len(parts.iter().map(part_len).sum())
}

#[inline(always)]
fn part_len(part: &GroupOps<'_>) -> u64 {
    const EMPTY: u64 = SECTION_HEADER_LEN as u64;
    let created = if part.created.is_some() { EMPTY + 16 } else { 0 };
    let destroyed = if part.is_destroyed { EMPTY } else { 0 };
    created + part.ops.iter().map(op_len).sum::<u64>() + destroyed
}

/// Encodes a batch of rewritten entries. It changes only where those entries are stored.
///
/// # Errors
/// As [`encode_groups`].
pub(crate) fn encode_rewrite(
    items: &[RewriteOp<'_>],
    max: u64,
    compressor: Option<&BlockCompressor>,
) -> Result<EncodedBatch> {
    let len = |item: &RewriteOp<'_>| match item {
        RewriteOp::Entries(_, stored, _) => stored_len(stored),
        RewriteOp::Lost(_, _, lost) => (SECTION_HEADER_LEN + 32 + lost.mode.checksum_len()) as u64,
    };
    encode_parts(items.iter().map(len).sum(), max, compressor, items)
}

/// For a batch that is copied: sets each section's link to the [distance](super::seq_distance) to its group's previous write.
///
/// `batch` must start with the header and sections from [`encode_groups`]. Call this before
/// [`complete_header`](crate::batch::complete_header), because the header CRC covers the links.
pub(crate) fn relink(batch: &mut [u8], mut link_of: impl FnMut(GroupNumber) -> u32) {
    let end = BATCH_HEADER_LEN + LE::read_u32(&batch[header_field::SECTIONS_LEN]) as usize;
    if let Some(len) = Packed::of(batch).map(|packed| packed.sections.len()) {
        return compact::relink(&mut batch[end - len..end], link_of);
    }
    let mut rest = &mut batch[BATCH_HEADER_LEN..end];
    while let Some((header, after)) = rest.split_at_mut_checked(SECTION_HEADER_LEN) {
        let link = link_of(LE::read_u32(&header[section_field::GROUP]));
        LE::write_u32(&mut header[section_field::LINK], link);
        rest = &mut after[LE::read_u32(&header[section_field::LEN]) as usize..];
    }
}
