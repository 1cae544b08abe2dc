//! Builds a batch from some of the sections of another one, for a repair.

use std::ops::Range;

use byteorder::{ByteOrder, LittleEndian as LE};
use bytes::Bytes;

use super::{
    BATCH_HEADER_LEN, crc,
    decode::{BatchHeader, Section},
    groups::GroupNumber,
    header_field,
    mend::UNKNOWN_BYTE,
    pack::Unpacked,
    packed::{Payloads, SourceBlock},
    pad8,
    sections::{GroupSection, GroupSections},
};
use crate::envelope::BlockCompressor;

/// The bodies of the new batch. For the undocumented fields, see [`Unpacked`].
#[derive(Default)]
struct Bodies {
    /// The payloads and the slot values, in the order of their sections.
    all: Vec<Bytes>,
    /// The slot values, each with whether it is corrupt.
    values: Vec<(Bytes, bool)>,
    payloads: Vec<Bytes>,
    block_starts: Vec<(usize, SourceBlock)>,
    corrupt: Vec<usize>,
}

/// Builds a batch from the wanted sections of `bytes`, which is a complete batch with valid
/// sections. Only the length fields of the new header are set. Returns the batch and the groups
/// that wrote to it, or `None` if no section is wanted.
///
/// A corrupt payload keeps its CRC, and so stays faulty. If its block is damaged, a filler takes its
/// place. In a packed batch, it gets a block of its own that fails its CRC too.
pub(crate) fn filter_sections(
    bytes: &[u8],
    compressor: Option<&BlockCompressor>,
    wanted: impl Fn(GroupNumber, &Section<'_>) -> bool,
) -> Option<(Vec<u8>, Vec<GroupNumber>)> {
    let header = BatchHeader::peek_any(bytes)?;
    let mut batch = vec![0; BATCH_HEADER_LEN];
    let mut bodies = Bodies::default();
    let mut groups: Vec<GroupNumber> = Vec::new();
    let mut payloads = Payloads::of(bytes);
    let mut block = None;
    let mut add_payload = |bodies: &mut Bodies, (range, stored_crc): (Range<usize>, u32)| {
        let at = bodies.payloads.len();
        if let Some(own) = payloads.block_of(&range)
            && block.replace(own.stored.start) != Some(own.stored.start)
        {
            bodies.block_starts.push((at, payloads.as_source(&own)));
        }
        let found = payloads.get(range.clone()).map(Bytes::copy_from_slice);
        let payload = found.unwrap_or_else(|| vec![UNKNOWN_BYTE; range.len()].into());
        if compressor.is_some() && crc::hash(&payload) != stored_crc {
            bodies.block_starts.extend([at, at + 1].map(|at| (at, SourceBlock::UNKNOWN)));
            bodies.corrupt.push(at);
        }
        bodies.all.push(payload.clone());
        bodies.payloads.push(payload);
    };
    let mut all = GroupSections::of(&header, bytes);
    loop {
        let start = batch.len();
        let Some(section) = all.copy_next(bytes, &mut batch) else { break };
        let GroupSection { number, body: content, .. } = section;
        if !wanted(number, &content) {
            batch.truncate(start);
            continue;
        }
        match &content {
            Section::Entries(run) | Section::Rewrite(run) => {
                (0..run.count).for_each(|i| add_payload(&mut bodies, run.payload(i)));
            }
            Section::Refill { body, crc, .. } => add_payload(&mut bodies, (body.clone(), *crc)),
            Section::Meta(slot) => {
                let value = slot.value(bytes).ok()?.value.to_bytes();
                bodies.all.push(value.clone());
                bodies.values.push((value, !slot.is_valid(bytes)));
            }
            _ => {}
        }
        // A rewrite only moves existing entries, so it does not count as a write by the group, and
        // the group's next batch does not link to it.
        let is_rewrite = matches!(content, Section::Rewrite(_) | Section::RewriteLost(..));
        if !is_rewrite && groups.last() != Some(&number) {
            groups.push(number);
        }
    }
    if batch.len() == BATCH_HEADER_LEN {
        return None;
    }
    let packed =
        compressor.and_then(|it| pack(&batch[BATCH_HEADER_LEN..], &bodies, all.is_packed(), it));
    Some((packed.unwrap_or_else(|| with_bodies(batch, &bodies.all)), groups))
}

fn pack(
    sections: &[u8],
    bodies: &Bodies,
    was_packed: bool,
    compressor: &BlockCompressor,
) -> Option<Vec<u8>> {
    let unpacked = Unpacked {
        sections_len: sections.len(),
        values_len: bodies.values.iter().map(|(value, _)| value.len()).sum(),
        payloads: bodies.payloads.iter().collect(),
        block_starts: bodies.block_starts.iter().map(|(at, source)| (*at, source)).collect(),
        corrupt: bodies.corrupt.clone(),
        was_packed,
    };
    let values = bodies.values.iter().map(|(value, is_corrupt)| (&value[..], *is_corrupt));
    Some(unpacked.pack(compressor, |out| out.copy(sections, values))?.into_vec())
}

/// Completes an ordinary batch that ends with its sections.
fn with_bodies(mut batch: Vec<u8>, bodies: &[Bytes]) -> Vec<u8> {
    let metadata_len = batch.len();
    bodies.iter().for_each(|body| batch.extend_from_slice(body));
    let narrow = |len: usize| u32::try_from(len).expect("a reader limits the length of a batch");
    let body_len = batch.len() - metadata_len;
    LE::write_u32(&mut batch[header_field::SECTIONS_LEN], narrow(metadata_len - BATCH_HEADER_LEN));
    LE::write_u32(&mut batch[header_field::BODY_LEN], narrow(body_len));
    batch.resize(pad8(batch.len()), 0);
    batch
}
