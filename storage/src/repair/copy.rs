//! Copies the batches of the newest multi-group segment into the segment that replaces it, omitting
//! the sections of the groups that are rebuilt or destroyed. A group is *rebuilt* if the repair
//! writes all of its entries again, from local data or a replica, instead of copying its batches.
//! Holds one batch in memory at a time.
//!
//! INVARIANT: a corrupt group keeps its readable batches, and its links still show where it lost
//! data, so that it can be repaired later. A *link* is the distance, in sequence numbers, from a
//! group's batch to that group's previous batch.

use std::{collections::BTreeMap, ops::ControlFlow};

use crate::{
    assess::{AssessedLog, Assessment},
    batch::{
        Section, SlotId,
        filter::filter_sections,
        groups::{GroupNumber, changes::GroupChange, seq_distance},
    },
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
    SegmentFile::open(fs, newest.header.id)?.corrected(&newest.corrections).walk(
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
                let is_link_intact = *link == 0 || *link == seq_distance(seq, *last);
                if (!is_link_intact || bad_slots.iter().any(|(bad, _)| bad == number))
                    && store.logs[number].corruption().is_some()
                {
                    writer.break_link(*number);
                }
                *last = seq;
            }
            let wanted = |number, section: &Section<'_>| {
                last_writes.contains_key(&number)
                    && !is_lost(section, &store.logs[&number], &bad_slots)
                    && !is_superseded(section, store, &store.logs[&number])
            };
            let compressor = newest.header.encoding.compressor_for_copies();
            if !at.header.is_marker()
                && let Some((batch, writers)) =
                    filter_sections(&at.bytes_to_copy(bytes), compressor.as_ref(), wanted)
            {
                result = writer.copy(batch, &writers);
            }
            if result.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        },
    )?;
    result
}

/// Returns whether the new State row of `log` has the final value of every slot, like that of a
/// rebuilt group. The copies omit a corrupt value, so a prefix of them would have a stale one.
pub(super) fn starts_with_final_slots(store: &Assessment, log: &AssessedLog) -> bool {
    log.corruption().is_none() && store.newest().groups_with_replaced_slot.contains(&log.number)
}

/// Returns whether the new State row of `log` already has the final value of what `section` sets.
/// Replaying the section would then restore an older value, or erase the record of a loss.
fn is_superseded(section: &Section<'_>, store: &Assessment, log: &AssessedLog) -> bool {
    match section {
        Section::AcknowledgeLoss => true,
        Section::Meta(_) => starts_with_final_slots(store, log),
        _ => false,
    }
}

/// Returns whether to omit a `section` of `log` from a batch in which the slots `bad` are corrupt.
/// If that has not made the group corrupt, later batches replace their values.
fn is_lost(section: &Section<'_>, log: &AssessedLog, bad: &[SlotId]) -> bool {
    let sets = |key| matches!(section, Section::Meta(slot) if slot.key == key);
    bad.iter()
        .any(|&(number, key)| number == log.number && (sets(key) || log.corruption().is_some()))
}
