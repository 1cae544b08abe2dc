//! What the new segment takes over of the one that it replaces: batches as they are, without the sections that no
//! longer count.
//!
//! Above: `groups`. Below: `build`, the codec of groups. Memory is one batch.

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

/// Copies the batches of a segment that count, up to its end: `sealed`, if that is known. `wanted` says of whom.
///
/// A payload that does not have its checksum is copied with it: its entry stays faulty, and a peer can still be
/// asked for it.
pub(super) fn copy(
    (segment, sealed): (&SegmentFile, Option<u64>),
    draft: &mut SegmentWriter<'_>,
    wanted: impl Fn(GroupNumber) -> bool,
) -> Result<()> {
    let mut copied = Ok(());
    segment.walk(sealed, true, |met| {
        let bytes = match met {
            WalkEvent::Batch(at, bytes, _) if !at.header.is_marker() => bytes,
            WalkEvent::BadBody(bad) if bad.only_payloads_bad && !bad.at.header.is_marker() => {
                bad.bytes
            }
            _ => return ControlFlow::Continue(()),
        };
        if let Some((batch, groups)) = pick(bytes, &wanted) {
            copied = draft.copy(batch, &groups);
        }
        if copied.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    copied
}

/// The sections of a batch that are wanted, as a batch without its place, and who wrote them. None where nothing
/// is left. `bytes` is the whole batch, and its sections are known.
fn pick(bytes: &[u8], wanted: impl Fn(GroupNumber) -> bool) -> Option<(Vec<u8>, Vec<GroupNumber>)> {
    let head = BatchHeader::peek_any(bytes)?;
    let (mut batch, mut bodies) = (vec![0; BATCH_HEADER_LEN], Vec::new());
    let mut groups: Vec<GroupNumber> = Vec::new();
    let mut all = GroupSections::of(&head, bytes);
    loop {
        let from = head.metadata_len() - all.remaining_len();
        let Some(Ok(GroupSection { number, body: what, .. })) = all.next() else { break };
        // Whether something may be lost is said in State, for all that came before.
        if !wanted(number) || matches!(what, SectionBody::Log(Section::AcknowledgeLoss)) {
            continue;
        }
        batch.extend_from_slice(&bytes[from..head.metadata_len() - all.remaining_len()]);
        bodies.extend(body(&what));
        // To carry does not count as written.
        let carries = matches!(what, SectionBody::Rewrite(_) | SectionBody::RewriteLost(..));
        if !carries && groups.last() != Some(&number) {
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

/// Where the bodies of a section stand in its batch.
fn body(what: &SectionBody<'_>) -> Option<Range<usize>> {
    match what {
        SectionBody::Log(Section::Entries(run)) | SectionBody::Rewrite(run) => {
            Some(run.payload(0).0.start..run.payload(run.count - 1).0.end)
        }
        SectionBody::Log(Section::Meta(slot)) => Some(slot.body.clone()),
        SectionBody::Log(Section::Refill { body, .. }) => Some(body.clone()),
        _ => None,
    }
}
