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
    slot_value::SlotValue,
};
use crate::envelope::BlockCompressor;

/// A body of the new batch.
enum Body {
    Payload(Bytes),
    Corrupt(Bytes),
    SlotValue {
        value: SlotValue,
        is_corrupt: bool,
    },
    /// The next payload is from another block.
    BlockStart(SourceBlock),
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
    let mut bodies = Vec::new();
    let mut groups: Vec<GroupNumber> = Vec::new();
    let mut payloads = Payloads::of(bytes);
    let mut block = None;
    let mut add_payload = |bodies: &mut Vec<Body>, (range, stored_crc): (Range<usize>, u32)| {
        if let Some(own) = payloads.block_of(&range)
            && block.replace(own.stored.start) != Some(own.stored.start)
        {
            bodies.push(Body::BlockStart(payloads.as_source(&own)));
        }
        let found = payloads.get(range.clone()).map(Bytes::copy_from_slice);
        let payload = found.unwrap_or_else(|| vec![UNKNOWN_BYTE; range.len()].into());
        let is_corrupt = compressor.is_some() && crc::hash(&payload) != stored_crc;
        bodies.push(if is_corrupt { Body::Corrupt(payload) } else { Body::Payload(payload) });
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
                let value = slot.value(bytes).ok()?.value;
                bodies.push(Body::SlotValue { value, is_corrupt: !slot.is_valid(bytes) });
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
    Some((packed.unwrap_or_else(|| with_bodies(batch, &bodies)), groups))
}

fn pack(
    sections: &[u8],
    bodies: &[Body],
    was_packed: bool,
    compressor: &BlockCompressor,
) -> Option<Vec<u8>> {
    let mut unpacked = Unpacked { sections_len: sections.len(), was_packed, ..Unpacked::default() };
    let mut values = Vec::new();
    for body in bodies {
        match body {
            Body::Payload(payload) => unpacked.payloads.push(payload),
            Body::Corrupt(payload) => {
                let at = unpacked.payloads.len();
                unpacked.block_starts.extend([at, at + 1].map(|at| (at, &SourceBlock::UNKNOWN)));
                unpacked.corrupt.push(at);
                unpacked.payloads.push(payload);
            }
            Body::SlotValue { value, is_corrupt } => {
                unpacked.values_len += value.len();
                values.push((&value[..], *is_corrupt));
            }
            Body::BlockStart(source) => {
                unpacked.block_starts.push((unpacked.payloads.len(), source))
            }
        }
    }
    Some(unpacked.pack(compressor, |out| out.copy(sections, values.into_iter()))?.into_vec())
}

/// Completes an ordinary batch that ends with its sections.
fn with_bodies(mut batch: Vec<u8>, bodies: &[Body]) -> Vec<u8> {
    let metadata_len = batch.len();
    for body in bodies {
        batch.extend_from_slice(match body {
            Body::Payload(payload) | Body::Corrupt(payload) => payload,
            Body::SlotValue { value, .. } => value,
            Body::BlockStart(_) => continue,
        });
    }
    let narrow = |len: usize| u32::try_from(len).expect("a reader limits the length of a batch");
    let body_len = batch.len() - metadata_len;
    LE::write_u32(&mut batch[header_field::SECTIONS_LEN], narrow(metadata_len - BATCH_HEADER_LEN));
    LE::write_u32(&mut batch[header_field::BODY_LEN], narrow(body_len));
    batch.resize(pad8(batch.len()), 0);
    batch
}
