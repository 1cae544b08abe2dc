//! Scans one segment for recovery, up to the end of valid data or to its sealed length.
//!
//! The scan uses `segment::walk`, and passes on what is needed to index the batches. It only notes
//! that there is damage. The caller then asks `assess` what that means.
//!
//! [`read_segment`] builds the outline from the events of the walk. Which of its records stay in
//! memory, and where the segment can be sealed, is decided in `batch_list`.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::ControlFlow,
};

use crate::{
    batch::{
        Class, SlotId,
        change::Change,
        groups::{
            GroupNumber, NewGroup,
            changes::GroupChanges,
            corruption::CorruptGroups,
            hard_states::{LatestHardStates, LiveGroup},
            rows::StateRow,
        },
        state::LogState,
    },
    error::{Reason, Result},
    layout::SegmentId,
    open::batch_list::{BatchList, BatchRecord, Keep},
    segment::{
        file::SegmentFile,
        header::BATCHES_OFFSET,
        scan::FoundBatch,
        walk::{BadBody, WalkChecks, WalkEnd, WalkEvent},
    },
};

/// The result of scanning a segment.
#[derive(Clone, Debug, Default)]
pub(crate) struct SegmentOutline {
    /// The State row of each group. Group 0 always has one, which is empty if its row is lost.
    pub(crate) rows: BTreeMap<GroupNumber, StateRow<LogState>>,
    /// The segment's State, batches, markers and gaps, in file order.
    pub(crate) batches: BatchList,
    pub(crate) ending: WalkEnd,

    pub(crate) hard_states: LatestHardStates,
    /// The worst damage that the scan met.
    pub(crate) condition: Condition,
    /// The groups whose State row is lost. They have a substitute in `rows`.
    pub(crate) lost_rows: Vec<GroupNumber>,
    /// The position of the last record that replaces a corrupt `Ordered` slot value, or 0.
    pub(super) last_replacement: usize,
    /// The slots whose corrupt value the records omit, until an `Ordered` value replaces it.
    omitted_slots: BTreeSet<SlotId>,
    /// Whether State has been added to `batches`.
    has_state: bool,
    /// Corrupt groups in addition to those marked in their State rows.
    corrupt_groups: CorruptGroups,
}

/// The damage in a segment, from the mildest to the worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Condition {
    #[default]
    Intact,
    MarkersMissing,
    /// Payloads or padding are corrupt, but every change can be indexed.
    BadBodies,
    /// Batches or slot values are lost.
    LostChanges,
}

impl SegmentOutline {
    /// Returns the state of group 0 at the start of the segment.
    pub(super) fn group0(&self) -> &LogState {
        &self.rows[&0].state
    }

    /// Stops the indexing of the groups that have `lost` changes in this segment. If a group's State
    /// row is lost, builds a substitute from what is still known.
    pub(super) fn mark_corrupt(&mut self, segment: SegmentId, lost: CorruptGroups) {
        for (number, corruption) in lost {
            let known = self.corrupt_groups.entry(number).or_insert(corruption);
            *known = if corruption.offset < known.offset { corruption } else { *known };
        }
        for (&number, corruption) in &self.corrupt_groups {
            if (corruption.segment, corruption.reason) == (segment, Reason::State)
                && let Some(group) = self.hard_states.others.get(&number)
                && !self.rows.contains_key(&number)
            {
                self.rows.insert(number, substitute_row(number, group));
                self.lost_rows.push(number);
            }
        }
    }

    /// Returns the groups marked corrupt by their State rows or by [`Self::mark_corrupt`].
    pub(super) fn all_corrupt_groups(&self) -> CorruptGroups {
        let recorded = self.rows.values().filter_map(|row| Some((row.number, row.corruption?)));
        let mut all = self.corrupt_groups.clone();
        // A group that was corrupt already keeps its first cause.
        all.extend(recorded);
        all
    }

    /// Returns whether the segment may have been written by a repair that dropped entries: it was
    /// created with a truncation or reset of a group whose row reports a loss.
    ///
    /// Older segments that other groups need may still show those entries as committed. Such a
    /// segment is therefore sealed and not replaced, so that its successor's State is a second
    /// record of the truncation.
    pub(super) fn may_record_repair(&self, initial_synced_len: u64) -> bool {
        self.batches.totals.first_drop_after_loss.is_some_and(|end| end <= initial_synced_len)
    }

    /// Passes the released records of `segment` to `each`, by scanning it again.
    ///
    /// # Errors
    /// `Io`, also if this scan finds other batches than the first; any error from `each`.
    pub(super) fn read_released(
        &self,
        segment: &SegmentFile,
        sealed: Option<u64>,
        mut each: impl FnMut(&BatchRecord) -> Result<()>,
    ) -> Result<()> {
        let mut left = self.batches.released_count;
        if left == 0 {
            return Ok(());
        }
        let mut result = Ok(());
        let mut visit = |item: &BatchRecord| {
            if left > 0 && result.is_ok() {
                left -= 1;
                result = each(item);
            }
        };
        let again = read_segment(segment, sealed, Keep::NOTHING, |_, item| visit(item))?;
        again.batches.kept.iter().for_each(visit);
        let summary =
            |it: &Self| (it.batches.len(), it.ending.valid_end, it.batches.totals.clone());
        if summary(&again) == summary(self) { result } else { Err(segment.changed()) }
    }

    fn on_event(&mut self, segment: &SegmentFile, event: WalkEvent<'_>) {
        let mut found = Condition::Intact;
        match event {
            WalkEvent::State(at, decoded) => {
                let is_last_batch = decoded.is_last_batch();
                // An early replay needs the oldest segment.
                self.hard_states.shared = decoded.shared.unwrap_or_default();
                self.rows.extend(decoded.rows.into_iter().map(|row| (row.number, row)));
                // All of State is one record, so that the segment is never sealed in the middle of it.
                if is_last_batch {
                    self.has_state = true;
                    self.add(segment, at, None);
                }
            }
            WalkEvent::Batch(at, _, changes) => self.add(segment, at, Some(changes)),
            WalkEvent::BadBody(BadBody { at, changes, slots, .. }) => {
                found =
                    if slots.is_empty() { Condition::BadBodies } else { Condition::LostChanges };
                // For State, the next event has the rows.
                if !at.state {
                    self.add(segment, at, Some(changes.without_slots(&slots)));
                }
                self.omitted_slots.extend(slots);
            }
            WalkEvent::Gap(gap) => {
                found = Condition::LostChanges;
                if !gap.in_state && !gap.held_only_markers() {
                    let seq = gap.seq.wrapping_sub(1).wrapping_add(gap.lost.unwrap_or(0));
                    self.batches.push_gap(gap.from, gap.to, seq);
                }
            }
            WalkEvent::MarkersMissing { .. } => found = Condition::MarkersMissing,
            WalkEvent::NotZero { .. } => {}
        }
        self.condition = self.condition.max(found);
    }

    /// Adds the record of a batch or marker, or without `changes`, that of State.
    fn add(&mut self, segment: &SegmentFile, at: &FoundBatch, changes: Option<GroupChanges>) {
        let offset = if changes.is_some() { at.offset } else { BATCHES_OFFSET };
        if !std::mem::replace(&mut self.has_state, true) {
            // The last part of State is lost.
            let state =
                BatchRecord::placeholder(BATCHES_OFFSET, offset, segment.header.first_seq());
            self.batches.push(state, &self.rows);
        }
        let (end, seq, marker) = (at.end(), at.header.seq, at.header.is_marker());
        let changes = changes.filter(|_| !marker);
        if let Some(changes) = changes.as_ref().filter(|_| !self.omitted_slots.is_empty()) {
            self.note_replacements(changes);
        }
        self.ending.valid_end = end;
        self.batches.durable = self.batches.durable.max(at.header.durable);
        let has_bad_body = at.bodies.is_err();
        self.batches
            .push(BatchRecord { offset, end, seq, marker, has_bad_body, changes }, &self.rows);
    }

    /// Notes whether the next record, which has these `changes`, replaces a corrupt value.
    fn note_replacements(&mut self, changes: &GroupChanges) {
        for group in changes.per_group() {
            for change in group.changes.iter() {
                if let Change::Meta(key, slot) = change
                    && slot.class == Class::Ordered
                    && self.omitted_slots.remove(&(group.number, *key))
                {
                    self.last_replacement = self.batches.len();
                }
            }
        }
    }
}

fn substitute_row(number: GroupNumber, group: &LiveGroup) -> StateRow<LogState> {
    let mut state = LogState::new(group.created.first);
    group.hard_state.copy_to(&mut state);
    StateRow { number, key: group.created.key, state, ..StateRow::default() }
}

/// Scans a segment. `sealed` is the sealed length recorded by its successor, if it has one.
/// `release` receives the records that are not kept, with the outline so far.
///
/// # Errors
/// `Corrupt` if an undamaged State has no row for group 0; `Io`.
pub(crate) fn read_segment(
    segment: &SegmentFile,
    sealed: Option<u64>,
    keep: Keep,
    mut release: impl FnMut(&SegmentOutline, &BatchRecord),
) -> Result<SegmentOutline> {
    let mut outline = SegmentOutline::default();
    let (ending, hard_states) = segment.walk(sealed, WalkChecks::Basic, |event| {
        outline.on_event(segment, event);
        let end = outline.ending.valid_end;
        if let Some(count) = outline.batches.releasable_count(&segment.header, end, keep) {
            outline.batches.kept.range(..count).for_each(|item| release(&outline, item));
            outline.batches.release(count, end);
        }
        ControlFlow::Continue(())
    })?;
    if !outline.rows.contains_key(&0) {
        if outline.condition < Condition::LostChanges {
            return Err(segment.corrupt_state());
        }
        let created = NewGroup { key: 0, first: 1 };
        let group0 = LiveGroup { created, hard_state: hard_states.group0.clone() };
        outline.rows.insert(0, substitute_row(0, &group0));
        outline.lost_rows.push(0);
    }
    outline.batches.durable = outline.batches.durable.max(ending.durable);
    Ok(SegmentOutline { ending, hard_states, ..outline })
}

#[cfg(test)]
mod tests;
