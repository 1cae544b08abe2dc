//! Scans one segment for recovery, up to the end of valid data or to its sealed length.
//!
//! The scan uses `segment::walk`. It records each gap (a range of lost batches), and `damage` then
//! determines which groups the gap affects. If the format cannot confine damage to some groups, the
//! first gap fails the open.

use std::{collections::BTreeMap, ops::ControlFlow};

use crate::{
    batch::{
        BadPayload, block_start,
        change::Change,
        groups::{
            GroupNumber,
            attribution::LostRange,
            changes::GroupChanges,
            corruption::CorruptGroups,
            hard_states::LatestHardStates,
            rows::{DecodedState, StateRow},
        },
        state::LogState,
    },
    entry::Index,
    error::{Error, Evidence, Reason, Result},
    open::{
        batch_list::{BatchList, BatchPosition, BatchRecord},
        report::MissingMarkers,
    },
    segment::{
        file::SegmentFile,
        header::BATCHES_OFFSET,
        scan::FoundBatch,
        walk::{BadBody, Gap, GapCause, WalkEnd, WalkEvent},
    },
};

/// A batch that was durable and has a valid header but a corrupt body.
#[derive(Clone, Debug)]
pub(crate) struct BadBatch {
    pub(crate) offset: u64,
    pub(crate) payloads: Vec<BadPayload>,
    pub(crate) evidence: Evidence,
}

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
    pub(crate) bad: Vec<BadBatch>,
    pub(crate) missing_markers: Vec<MissingMarkers>,
    pub(crate) lost: SegmentLoss,
    /// Corrupt groups in addition to those marked in their State rows.
    pub(crate) corrupt_groups: CorruptGroups,
}

/// The data lost in a segment, other than entry payloads.
#[derive(Clone, Debug, Default)]
pub(crate) struct SegmentLoss {
    pub(crate) gaps: Vec<LostRange>,
    /// The reason and evidence for the first gap.
    pub(crate) first: Option<(Reason, Evidence)>,
    /// Position in the batch list of the placeholder for the last gap.
    last: usize,
    /// The offset and contents of each marker after the first gap.
    pub(crate) markers: Vec<(u64, GroupChanges)>,
    /// The group and batch offset of each corrupt metadata slot value.
    pub(crate) slots: Vec<(GroupNumber, u64)>,
    /// Whether the State row of group 0 is lost.
    pub(crate) group0_row: bool,
    /// Groups whose lost State row was replaced by a substitute.
    pub(crate) rows: Vec<GroupNumber>,
}

impl SegmentLoss {
    /// Returns whether anything other than entry payloads is lost.
    pub(crate) const fn is_any(&self) -> bool {
        !self.gaps.is_empty() || !self.slots.is_empty()
    }
}

impl SegmentOutline {
    /// Returns the state of group 0 at the start of the segment.
    pub(super) fn group0(&self) -> &LogState {
        &self.rows[&0].state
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
        self.batches.last_before(block_start(unproven, block)).max(self.lost.last)
    }
}

/// Scans a segment. `sealed` is the sealed length recorded by its successor, if it has one.
///
/// # Errors
/// `Corrupt` if a batch with a valid checksum is malformed, or for damage that the format cannot
/// confine to some groups. `Io`.
pub(crate) fn read_segment(segment: &SegmentFile, sealed: Option<u64>) -> Result<SegmentOutline> {
    let mut reader =
        OutlineReader { segment, outline: SegmentOutline::default(), has_state: false };
    let mut first_error = None;
    let (ending, hard_states) = segment.walk(sealed, false, |event| {
        let Err(e) = reader.on_event(event) else { return ControlFlow::Continue(()) };
        first_error = Some(e);
        ControlFlow::Break(())
    })?;
    first_error.map_or(Ok(()), Err)?;
    let has_group0 = reader.has_group0();
    let mut outline = reader.outline;
    if !has_group0 && outline.lost.gaps.is_empty() {
        return Err(segment.corrupt_state());
    }
    outline.lost.group0_row = !has_group0;
    outline.rows.entry(0).or_default();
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
    fn on_event(&mut self, event: WalkEvent<'_>) -> Result<()> {
        match event {
            WalkEvent::State(at, decoded) => self.state(at, decoded),
            WalkEvent::Batch(at, _, changes) => self.add(at.offset, at, Some(changes)),
            WalkEvent::BadBody(bad) => self.bad_body(bad)?,
            WalkEvent::Gap(gap) => self.gap(&gap)?,
            WalkEvent::MarkersMissing { from, to, evidence } => {
                self.markers_missing(from, to, evidence);
            }
            WalkEvent::NotZero { .. } => {}
        }
        Ok(())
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

    fn bad_body(&mut self, bad: BadBody<'_>) -> Result<()> {
        let BadBody { at, changes, payloads, only_payloads_bad, slots, evidence, .. } = bad;
        let SegmentFile { header, path, .. } = self.segment;
        let offset = at.offset;
        // If only payloads are corrupt, the IDs of the entries are still known.
        if !(only_payloads_bad && self.has_group0()) {
            header.confine(|| Error::corrupt(path, offset, self.reason(), evidence))?;
            if at.state {
                // The next event reports which State rows are corrupt.
                return Ok(());
            }
            if !at.header.is_marker() {
                self.outline.lost.slots.extend(slots.iter().map(|number| (*number, offset)));
            }
        }
        self.outline.bad.push(BadBatch { offset, payloads, evidence });
        self.add(offset, at, Some(changes));
        Ok(())
    }

    /// Records a gap. A placeholder without changes takes its position in the batch list.
    fn gap(&mut self, gap: &Gap) -> Result<()> {
        let SegmentFile { header, path, .. } = self.segment;
        let reason = self.reason();
        let corrupt = |reason| Error::corrupt(path, gap.from, reason, gap.evidence);
        match gap.cause {
            GapCause::Malformed => return Err(corrupt(Reason::Meaning)),
            GapCause::NoState => return Err(corrupt(reason)),
            _ => header.confine(|| corrupt(reason))?,
        }
        let SegmentOutline { lost, batches, .. } = &mut self.outline;
        lost.first.get_or_insert((reason, gap.evidence));
        if !gap.in_state && gap.lost == Some(0) {
            // The gap contained only a marker.
            self.markers_missing(gap.from, gap.to, gap.evidence);
            return Ok(());
        }
        lost.gaps.push(gap.lost_range(header.id));
        if !gap.in_state {
            lost.last = batches.len();
            let seq = gap.seq.wrapping_sub(1).wrapping_add(gap.lost.unwrap_or(0));
            batches.push(BatchRecord::placeholder(gap.from, gap.to, seq));
        }
        Ok(())
    }

    fn markers_missing(&mut self, from: u64, to: u64, evidence: Evidence) {
        let file = self.segment.path.clone();
        self.outline.missing_markers.push(MissingMarkers { file, from, to, evidence });
    }

    fn add(&mut self, offset: u64, at: &FoundBatch, changes: Option<GroupChanges>) {
        let SegmentOutline { lost, batches, durable, .. } = &mut self.outline;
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
        if let Some(changes) = changes.as_ref().filter(|_| marker && !lost.gaps.is_empty()) {
            lost.markers.push((offset, changes.clone()));
        }
        *durable = at.header.durable.max(*durable);
        let changes = changes.filter(|_| !marker);
        batches.push(BatchRecord { offset, end: at.end(), seq, marker, changes });
    }

    /// Returns whether the State row of group 0 has been read.
    fn has_group0(&self) -> bool {
        self.outline.rows.contains_key(&0)
    }

    /// Returns the reason to report for an unreadable batch at the current position.
    fn reason(&self) -> Reason {
        if self.has_group0() { Reason::BatchHead } else { Reason::State }
    }
}

#[cfg(test)]
mod tests;
