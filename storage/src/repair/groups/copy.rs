//! Copies batches from the segment being replaced into the new segment, omitting the sections of
//! unwanted groups. Holds one batch in memory at a time.

use std::ops::{ControlFlow, Range};

use byteorder::{ByteOrder, LittleEndian as LE};

use crate::{
    batch::{
        BATCH_HEADER_LEN, BatchHeader, Section,
        groups::{
            GroupNumber,
            read::{GroupSection, GroupSections, SectionBody},
        },
        pad8,
    },
    error::Result,
    repair::build::SegmentWriter,
    segment::{file::SegmentFile, walk::WalkEvent},
};

/// Copies the readable batches of `segment`, up to the length `sealed` if that is known. Only the
/// sections of groups for which `wanted` returns true are kept.
///
/// A corrupt payload is copied with its original checksum. The entry stays faulty and can still be
/// repaired from a peer.
pub(super) fn copy(
    (segment, sealed): (&SegmentFile, Option<u64>),
    writer: &mut SegmentWriter<'_>,
    wanted: impl Fn(GroupNumber) -> bool,
) -> Result<()> {
    let mut copied = Ok(());
    segment.walk(sealed, true, |event| {
        let bytes = match event {
            WalkEvent::Batch(at, bytes, _) if !at.header.is_marker() => bytes,
            WalkEvent::BadBody(bad) if bad.only_payloads_bad && !bad.at.header.is_marker() => {
                bad.bytes
            }
            _ => return ControlFlow::Continue(()),
        };
        if let Some((batch, groups)) = pick(bytes, &wanted) {
            copied = writer.copy(batch, &groups);
        }
        if copied.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    copied
}

/// Builds a batch from the wanted sections of `bytes`, which is a complete batch with valid
/// sections. Only the length fields of the new header are set. Returns the batch and the groups
/// that wrote to it, or `None` if no section is wanted.
fn pick(bytes: &[u8], wanted: impl Fn(GroupNumber) -> bool) -> Option<(Vec<u8>, Vec<GroupNumber>)> {
    let header = BatchHeader::peek_any(bytes)?;
    let (mut batch, mut bodies) = (vec![0; BATCH_HEADER_LEN], Vec::new());
    let mut groups: Vec<GroupNumber> = Vec::new();
    let mut all = GroupSections::of(&header, bytes);
    loop {
        let from = header.metadata_len() - all.remaining_len();
        let Some(Ok(GroupSection { number, body: content, .. })) = all.next() else { break };
        // The new State holds the final `maybe_lost`, which an old acknowledgement must not clear.
        if !wanted(number) || matches!(content, SectionBody::Log(Section::AcknowledgeLoss)) {
            continue;
        }
        batch.extend_from_slice(&bytes[from..header.metadata_len() - all.remaining_len()]);
        bodies.extend(body(&content));
        // A rewrite does not count as a write by the group.
        let is_rewrite = matches!(content, SectionBody::Rewrite(_) | SectionBody::RewriteLost(..));
        if !is_rewrite && groups.last() != Some(&number) {
            groups.push(number);
        }
    }
    let sections = batch.len() - BATCH_HEADER_LEN;
    bodies.into_iter().for_each(|body| batch.extend_from_slice(&bytes[body]));
    let body = batch.len() - BATCH_HEADER_LEN - sections;
    let fits = "the filtered batch is no larger than the original";
    LE::write_u32(&mut batch[8..12], u32::try_from(sections).expect(fits));
    LE::write_u32(&mut batch[12..16], u32::try_from(body).expect(fits));
    batch.resize(pad8(batch.len()), 0);
    (sections > 0).then_some((batch, groups))
}

/// Returns the byte range of a section's payloads or slot value within its batch.
fn body(content: &SectionBody<'_>) -> Option<Range<usize>> {
    match content {
        SectionBody::Log(Section::Entries(run)) | SectionBody::Rewrite(run) => {
            Some(run.payload(0).0.start..run.payload(run.count - 1).0.end)
        }
        SectionBody::Log(Section::Meta(slot)) => Some(slot.body.clone()),
        SectionBody::Log(Section::Refill { body, .. }) => Some(body.clone()),
        _ => None,
    }
}
