//! Scans one segment for recovery, up to the end of valid data or to its sealed length.
//!
//! The scan uses `segment::walk`, and passes on what is needed to index the batches. It only notes
//! that there is damage. The caller then asks `assess` what that means.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::ControlFlow,
};

use crate::{
    batch::{
        Class, PAGE, SlotId,
        change::Change,
        groups::{
            GroupNumber,
            changes::GroupChanges,
            corruption::CorruptGroups,
            hard_states::{LatestHardStates, LiveGroup},
            rows::{DecodedState, StateRow},
        },
        hard_state::GroupHardState,
        state::LogState,
    },
    entry::Index,
    error::{Reason, Result},
    layout::SegmentId,
    open::batch_list::{BatchList, BatchRecord},
    segment::{
        file::SegmentFile,
        header::{BATCHES_OFFSET, SegmentHeader},
        scan::FoundBatch,
        walk::{BadBody, Gap, WalkChecks, WalkEnd, WalkEvent},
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
    /// Highest sequence number that any valid batch header records as durable, including headers
    /// past the end of valid data.
    pub(crate) durable: u64,
    pub(crate) hard_states: LatestHardStates,
    /// The worst damage that the scan met.
    pub(crate) condition: Condition,
    /// The groups whose State row is lost. They have a substitute in `rows`.
    pub(crate) lost_rows: Vec<GroupNumber>,
    /// The position of the last record that replaces a corrupt `Ordered` slot value, or 0.
    pub(super) last_replacement: usize,
    /// The slots whose corrupt value the records omit, until an `Ordered` value replaces it.
    omitted_slots: BTreeSet<SlotId>,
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
                && let Some(LiveGroup { created, hard_state }) =
                    self.hard_states.others.get(&number)
                && !self.rows.contains_key(&number)
            {
                self.rows
                    .insert(number, substitute_row(number, created.key, created.first, hard_state));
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

    /// Returns group 0's first index at the end of the segment, and its lowest truncation point.
    pub(super) fn first_index_and_truncation(&self) -> (Index, Option<Index>) {
        let totals = &self.batches.totals;
        (totals.first.unwrap_or(self.group0().first), totals.lowest_truncation)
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

    /// Returns the position of the record at whose end the segment can be sealed. That is the last
    /// record that is proven durable and ends before the block containing the first unproven
    /// record. See "Succession" in docs/format.md.
    pub(crate) fn last_sealable(&self, segment: &SegmentFile, block: u64) -> usize {
        // After a read error, assuming a tag only copies more.
        self.last_sealable_if(&segment.header, block, |end| segment.has_tag(end).unwrap_or(true))
    }

    /// Like [`Self::last_sealable`]. `has_tag` says whether a marker's tag follows an offset.
    fn last_sealable_if(
        &self,
        header: &SegmentHeader,
        block: u64,
        has_tag: impl Fn(u64) -> bool,
    ) -> usize {
        let is_proven = |item: &BatchRecord| {
            item.end <= header.initial_synced_len || (item.seq <= self.durable && !item.marker)
        };
        let has_written_padding = |end| header.recycled || header.guards_end && has_tag(end);
        self.batches.last_sealable(is_proven, has_written_padding, self.ending.valid_end, block)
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
}

/// The records that a scan does not release.
#[derive(Clone, Copy)]
pub(crate) struct Keep {
    /// All of them, while the batches total at most this many bytes.
    pub(crate) len_max: u64,
    /// The unproven ones, for a successor on a file system with blocks of this size.
    pub(crate) block: Option<u64>,
}

impl Keep {
    pub(crate) const NOTHING: Self = Self { len_max: 0, block: None };
}

fn substitute_row(
    number: GroupNumber,
    key: u64,
    first: Index,
    hard_state: &GroupHardState,
) -> StateRow<LogState> {
    let mut state = LogState::new(first);
    hard_state.copy_to(&mut state);
    StateRow { number, key, state, ..StateRow::default() }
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
    let outline = SegmentOutline::default();
    let mut reader = OutlineReader { segment, outline, has_state: false, release_at: 0 };
    let (ending, hard_states) = segment.walk(sealed, WalkChecks::Basic, |event| {
        reader.on_event(event);
        let SegmentOutline { ending, batches, .. } = &reader.outline;
        if ending.valid_end >= reader.release_at && batches.totals.len > keep.len_max {
            reader.release(keep, &mut release);
        }
        ControlFlow::Continue(())
    })?;
    let mut outline = reader.outline;
    if !outline.rows.contains_key(&0) {
        if outline.condition < Condition::LostChanges {
            return Err(segment.corrupt_state());
        }
        outline.rows.insert(0, substitute_row(0, 0, 1, &hard_states.group0));
        outline.lost_rows.push(0);
    }
    let durable = outline.durable.max(ending.durable);
    Ok(SegmentOutline { ending, hard_states, durable, ..outline })
}

struct OutlineReader<'a> {
    segment: &'a SegmentFile,
    outline: SegmentOutline,
    /// Whether State has been added to the batch list.
    has_state: bool,
    /// The offset at which to look for records to release.
    release_at: u64,
}

impl OutlineReader<'_> {
    fn release(&mut self, keep: Keep, mut each: impl FnMut(&SegmentOutline, &BatchRecord)) {
        let outline = &mut self.outline;
        let first_kept = match keep.block {
            Some(block) => outline.last_sealable_if(&self.segment.header, block, |_| true),
            None => outline.batches.len() - 1,
        };
        let count = first_kept - outline.batches.released_count;
        outline.batches.kept.range(..count).for_each(|item| each(outline, item));
        outline.batches.release(count);
        // A search takes time in proportion to the kept records.
        let end = outline.ending.valid_end;
        let kept_len = end.saturating_sub(outline.batches.kept[0].end);
        self.release_at = end + (kept_len / 4).max(4 * PAGE);
    }

    fn on_event(&mut self, event: WalkEvent<'_>) {
        match event {
            WalkEvent::State(at, decoded) => self.state(at, decoded),
            WalkEvent::Batch(at, _, changes) => self.add(at.offset, at, Some(changes)),
            WalkEvent::BadBody(bad) => self.bad_body(bad),
            WalkEvent::Gap(gap) => self.gap(&gap),
            WalkEvent::MarkersMissing { .. } => self.note(Condition::MarkersMissing),
            WalkEvent::NotZero { .. } => {}
        }
    }

    fn note(&mut self, condition: Condition) {
        self.outline.condition = self.outline.condition.max(condition);
    }

    fn state(&mut self, at: &FoundBatch, decoded: DecodedState) {
        let is_last_batch = decoded.is_last_batch();
        // An early replay needs the oldest segment.
        self.outline.hard_states.shared = decoded.shared.unwrap_or_default();
        self.outline.rows.extend(decoded.rows.into_iter().map(|row| (row.number, row)));
        // Treat all of State as one record, so that the segment is never sealed in the middle of
        // it.
        if is_last_batch {
            self.has_state = true;
            self.add(BATCHES_OFFSET, at, None);
        }
    }

    fn bad_body(&mut self, bad: BadBody<'_>) {
        let BadBody { at, changes, only_payloads_bad, slots, .. } = bad;
        self.note(if only_payloads_bad { Condition::BadBodies } else { Condition::LostChanges });
        // For State, the next event has the rows.
        if !at.state {
            self.add(at.offset, at, Some(changes.without_slots(&slots)));
        }
        self.outline.omitted_slots.extend(slots);
    }

    /// Notes whether the newest record replaces a corrupt value.
    fn note_replacements(&mut self) {
        let SegmentOutline { batches, omitted_slots, last_replacement, .. } = &mut self.outline;
        let changes = batches.kept.back().and_then(|record| record.changes.as_ref());
        for group in changes.into_iter().flat_map(GroupChanges::per_group) {
            for change in group.changes.iter() {
                if let Change::Meta(key, slot) = change
                    && slot.class == Class::Ordered
                    && omitted_slots.remove(&(group.number, *key))
                {
                    *last_replacement = batches.len() - 1;
                }
            }
        }
    }

    /// Records a gap. A placeholder without changes takes its position in the batch list.
    fn gap(&mut self, gap: &Gap) {
        self.note(Condition::LostChanges);
        if !gap.in_state && !gap.held_only_markers() {
            let seq = gap.seq.wrapping_sub(1).wrapping_add(gap.lost.unwrap_or(0));
            self.outline.batches.push_gap(gap.from, gap.to, seq);
        }
    }

    fn add(&mut self, offset: u64, at: &FoundBatch, changes: Option<GroupChanges>) {
        let SegmentOutline { batches, durable, rows, ending, .. } = &mut self.outline;
        let marker = at.header.is_marker();
        let seq = at.header.seq;
        let has_bad_body = at.bodies.is_err();
        if !std::mem::replace(&mut self.has_state, true) {
            // The last part of State is lost.
            batches.push(
                BatchRecord::placeholder(BATCHES_OFFSET, offset, self.segment.first_seq()),
                rows,
            );
        }
        *durable = at.header.durable.max(*durable);
        let changes = if marker { None } else { changes };
        ending.valid_end = at.end();
        batches
            .push(BatchRecord { offset, end: at.end(), seq, marker, has_bad_body, changes }, rows);
        if !self.outline.omitted_slots.is_empty() {
            self.note_replacements();
        }
    }
}

#[cfg(test)]
mod tests;
