//! Copies the batches of the newest multi-group segment into the segment that replaces it, omitting
//! the sections of the groups that are rebuilt or destroyed. A group is *rebuilt* if the repair
//! writes all of its entries again, from local data or a replica, instead of copying its batches.
//! Holds one batch in memory at a time.
//!
//! INVARIANT: a corrupt group keeps its readable batches, and its links still show where it lost
//! data, so that it can be repaired later. A *link* is the distance, in sequence numbers, from a
//! group's batch to that group's previous batch.

use std::{
    collections::BTreeMap,
    ops::{ControlFlow, Range},
};

use byteorder::{ByteOrder, LittleEndian as LE};

use crate::{
    assess::{AssessedLog, Assessment},
    batch::{
        BATCH_HEADER_LEN, BatchHeader, GroupSection, GroupSections, Section,
        groups::{GroupNumber, changes::GroupChange, seq_distance},
        header_field, pad8,
    },
    clients::losses::is_ordered_loss_slot,
    error::Result,
    fs::Fs,
    repair::build::SegmentWriter,
    segment::{
        file::SegmentFile,
        walk::{WalkChecks, WalkEvent},
    },
};

/// Copies the readable batches of the newest segment of `store` that `groups` wrote.
///
/// A corrupt payload is copied with its original checksum. The entry stays faulty and can still be
/// repaired from a peer.
pub(super) fn copy_groups(
    fs: &dyn Fs,
    store: &Assessment,
    groups: &[GroupNumber],
    writer: &mut SegmentWriter,
) -> Result<()> {
    // The groups to copy, each with the old sequence number of its last copied batch.
    let mut last_writes: BTreeMap<GroupNumber, u64> =
        groups.iter().map(|number| (*number, store.logs[number].initial_write_seq)).collect();
    let newest = store.newest();
    let mut result = Ok(());
    SegmentFile::open(fs, newest.header.id)?.walk(
        newest.sealed_len,
        WalkChecks::Thorough,
        |event| {
            let (at, bytes, changes, bad_slots) = match event {
                WalkEvent::Batch(at, bytes, changes) => (at, bytes, changes, Vec::new()),
                WalkEvent::BadBody(bad) if !bad.at.state => {
                    (bad.at, bad.bytes, bad.changes, bad.slots)
                }
                _ => return ControlFlow::Continue(()),
            };
            for GroupChange { number, link, .. } in changes.per_group() {
                let Some(last) = last_writes.get_mut(number) else { continue };
                let seq = at.header.seq;
                let is_link_intact = *link == 0 || *link == seq_distance(seq, seq.min(*last));
                if (!is_link_intact || bad_slots.contains(number))
                    && store.logs[number].corruption.is_some()
                {
                    writer.break_link(*number);
                }
                *last = seq;
            }
            let wanted = |number, section: &Section<'_>| {
                last_writes.contains_key(&number)
                    && !bad_slots.contains(&number)
                    && !is_superseded(section, &store.logs[&number])
            };
            if !at.header.is_marker()
                && let Some((batch, writers)) = filter_sections(bytes, wanted)
            {
                result = writer.copy(batch, &writers);
            }
            if result.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        },
    )?;
    result
}

/// Returns whether the new State row of `log` already has the final value of what `section` sets.
/// Replaying the section would then erase the record of a loss.
fn is_superseded(section: &Section<'_>, log: &AssessedLog) -> bool {
    match section {
        Section::AcknowledgeLoss => true,
        Section::Meta(slot) => is_ordered_loss_slot(slot.key) && log.hidden.any,
        _ => false,
    }
}

/// Builds a batch from the wanted sections of `bytes`, which is a complete batch with valid
/// sections. Only the length fields of the new header are set. Returns the batch and the groups
/// that wrote to it, or `None` if no section is wanted.
fn filter_sections(
    bytes: &[u8],
    wanted: impl Fn(GroupNumber, &Section<'_>) -> bool,
) -> Option<(Vec<u8>, Vec<GroupNumber>)> {
    let header = BatchHeader::peek_any(bytes)?;
    let mut batch = vec![0; BATCH_HEADER_LEN];
    let mut bodies = Vec::new();
    let mut groups: Vec<GroupNumber> = Vec::new();
    let mut all = GroupSections::of(&header, bytes);
    loop {
        let from = header.metadata_len() - all.remaining_len();
        let Some(Ok(GroupSection { number, body: content, .. })) = all.next() else { break };
        if !wanted(number, &content) {
            continue;
        }
        batch.extend_from_slice(&bytes[from..header.metadata_len() - all.remaining_len()]);
        bodies.extend(body(&content));
        // A rewrite only moves existing entries, so it does not count as a write by the group, and
        // the group's next batch does not link to it.
        let is_rewrite = matches!(content, Section::Rewrite(_) | Section::RewriteLost(..));
        if !is_rewrite && groups.last() != Some(&number) {
            groups.push(number);
        }
    }
    let sections = batch.len() - BATCH_HEADER_LEN;
    for body in bodies {
        batch.extend_from_slice(&bytes[body]);
    }
    let body = batch.len() - BATCH_HEADER_LEN - sections;
    let why_it_fits = "the filtered batch is no larger than the original";
    LE::write_u32(
        &mut batch[header_field::SECTIONS_LEN],
        u32::try_from(sections).expect(why_it_fits),
    );
    LE::write_u32(&mut batch[header_field::BODY_LEN], u32::try_from(body).expect(why_it_fits));
    batch.resize(pad8(batch.len()), 0);
    (sections > 0).then_some((batch, groups))
}

/// Returns the byte range of a section's payloads or slot value within its batch.
fn body(content: &Section<'_>) -> Option<Range<usize>> {
    match content {
        Section::Entries(run) | Section::Rewrite(run) => {
            Some(run.payload(0).0.start..run.payload(run.count - 1).0.end)
        }
        Section::Meta(slot) => Some(slot.body.clone()),
        Section::Refill { body, .. } => Some(body.clone()),
        _ => None,
    }
}
