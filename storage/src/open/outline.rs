//! Scans one segment for recovery, up to the end of valid data or to its sealed length.
//!
//! The scan uses `segment::walk`, and keeps what is needed to index the batches. It only notes that
//! there is damage. The caller then asks `assess` what that means.

use std::{collections::BTreeMap, ops::ControlFlow};

use crate::{
    batch::{
        block_start,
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
    open::batch_list::{BatchList, BatchPosition, BatchRecord},
    segment::{
        file::SegmentFile,
        header::BATCHES_OFFSET,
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
    /// Position in the batch list of the placeholder for the last gap.
    last_gap: usize,
    /// The groups whose State row is lost. They have a substitute in `rows`.
    pub(crate) lost_rows: Vec<GroupNumber>,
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
        let mut first = self.group0().first;
        let mut lowest = None;
        for change in self.batches.group0_changes() {
            match *change {
                Change::Trim(to, _) => first = to,
                Change::Reset(to, _) => {
                    first = to;
                    lowest = Some(0);
                }
                Change::Truncate(from) => lowest = Some(from.min(lowest.unwrap_or(from))),
                _ => {}
            }
        }
        (first, lowest)
    }

    /// Returns whether the segment may have been written by a repair that dropped entries: it was
    /// created with a truncation or reset of a group whose row reports a loss.
    ///
    /// Older segments that other groups need may still show those entries as committed. Such a
    /// segment is therefore sealed and not replaced, so that its successor's State is a second
    /// record of the truncation.
    pub(super) fn may_record_repair(&self, initial_synced_len: u64) -> bool {
        let has_loss =
            |number| self.rows.get(&number).is_some_and(|row| row.state.maybe_lost.is_some());
        let drops = |change: &Change| matches!(change, Change::Truncate(_) | Change::Reset(..));
        let mut initial = self.batches.iter().take_while(|item| item.end <= initial_synced_len);
        initial.any(|item| {
            let mut groups = item.changes.iter().flat_map(GroupChanges::per_group);
            groups.any(|group| has_loss(group.number) && group.changes.iter().any(drops))
        })
    }

    /// Returns the position of the record at whose end the segment can be sealed. That is the last
    /// record that is proven durable and ends before the block containing the first unproven
    /// record. See "Succession" in docs/format.md.
    pub(crate) fn last_sealable(&self, initial_synced_len: u64, block: u64) -> usize {
        let is_proven = |item: &BatchPosition| {
            item.end <= initial_synced_len || (item.seq <= self.durable && !item.marker)
        };
        // Find the offset of the record after the last proven one, or else the end of valid data.
        let mut unproven = self.ending.valid_end;
        let mut is_previous_proven = true;
        for (at, item) in self.batches.positions().enumerate() {
            // State is always proven.
            let proven = at == 0 || is_proven(&item);
            if !proven && is_previous_proven {
                unproven = item.offset;
            } else if proven {
                unproven = self.ending.valid_end;
            }
            is_previous_proven = proven;
        }
        // The batches to copy must be contiguous, so never seal before a gap.
        self.batches.last_before(block_start(unproven, block)).max(self.last_gap)
    }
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
///
/// # Errors
/// `Corrupt` if an undamaged State has no row for group 0; `Io`.
pub(crate) fn read_segment(segment: &SegmentFile, sealed: Option<u64>) -> Result<SegmentOutline> {
    let mut reader =
        OutlineReader { segment, outline: SegmentOutline::default(), has_state: false };
    let (ending, hard_states) = segment.walk(sealed, WalkChecks::Basic, |event| {
        reader.on_event(event);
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
}

impl OutlineReader<'_> {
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
        self.outline.rows.extend(decoded.rows.into_iter().map(|row| (row.number, row)));
        // Treat all of State as one record, so that the segment is never sealed in the middle of
        // it.
        if is_last_batch {
            self.has_state = true;
            self.add(BATCHES_OFFSET, at, None);
        }
    }

    fn bad_body(&mut self, bad: BadBody<'_>) {
        let BadBody { at, changes, only_payloads_bad, .. } = bad;
        self.note(if only_payloads_bad { Condition::BadBodies } else { Condition::LostChanges });
        // For State, the next event has the rows.
        if !at.state {
            self.add(at.offset, at, Some(changes));
        }
    }

    /// Records a gap. A placeholder without changes takes its position in the batch list.
    fn gap(&mut self, gap: &Gap) {
        self.note(Condition::LostChanges);
        if !gap.in_state && !gap.held_only_markers() {
            let SegmentOutline { last_gap, batches, .. } = &mut self.outline;
            *last_gap = batches.len();
            let seq = gap.seq.wrapping_sub(1).wrapping_add(gap.lost.unwrap_or(0));
            batches.push(BatchRecord::placeholder(gap.from, gap.to, seq));
        }
    }

    fn add(&mut self, offset: u64, at: &FoundBatch, changes: Option<GroupChanges>) {
        let SegmentOutline { batches, durable, .. } = &mut self.outline;
        let marker = at.header.is_marker();
        let seq = at.header.seq;
        if !std::mem::replace(&mut self.has_state, true) {
            // The last part of State is lost.
            batches.push(BatchRecord::placeholder(
                BATCHES_OFFSET,
                offset,
                self.segment.first_seq(),
            ));
        }
        *durable = at.header.durable.max(*durable);
        let changes = if marker { None } else { changes };
        batches.push(BatchRecord { offset, end: at.end(), seq, marker, changes });
    }
}

#[cfg(test)]
mod tests;
