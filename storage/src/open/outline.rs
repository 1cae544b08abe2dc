//! Scans one segment for recovery, up to the end of valid data or to its sealed length.
//!
//! The scan uses `segment::walk`. In a single-log store, a gap (a range of lost batches) fails the
//! open. In a multi-group store, `damage` determines which groups it affects.

use std::{
    collections::BTreeMap,
    ops::ControlFlow::{self, Break, Continue},
};

use crate::{
    batch::{
        BadPayload, block_start,
        groups::{
            GroupNumber, attribution::LostRange, changes::GroupChanges, corruption::CorruptGroups,
            hard_states::LatestHardStates, rows::StateRow,
        },
        state::LogState,
    },
    error::{Error, Evidence, Reason, Result},
    open::{
        batch_list::{BatchList, BatchPosition, BatchRecord},
        report::MissingMarkers,
    },
    segment::{
        codec::DecodedState,
        file::SegmentFile,
        header::BATCHES_OFFSET,
        scan::FoundBatch,
        walk::{Gap, GapCause, WalkEnd, WalkEvent},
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
#[derive(Clone, Debug)]
pub(crate) struct SegmentOutline {
    /// The State row of group 0, which always exists. `others` has the remaining rows.
    pub(crate) group0: StateRow<LogState>,
    pub(crate) others: BTreeMap<GroupNumber, StateRow<LogState>>,
    /// State first.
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

/// The data lost in a segment of a multi-group store.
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
    /// Returns the position of the record at whose end the segment can be sealed. That is the last
    /// record that is proven durable and ends before the block containing the first unproven
    /// record. See "Succession" in docs/format.md.
    pub(crate) fn last_sealable(&self, initial_synced_len: u64, block: u64) -> usize {
        let is_proven = |item: &BatchPosition| {
            item.end <= initial_synced_len || (item.seq <= self.durable && !item.marker)
        };
        // Find the offset of the record after the last proven one, or else the end of valid data.
        let (mut unproven, mut before) = (self.ending.valid_end, true);
        for (at, item) in self.batches.positions().enumerate() {
            // State is always proven.
            let proven = at == 0 || is_proven(&item);
            if !proven && before {
                unproven = item.offset;
            } else if proven {
                unproven = self.ending.valid_end;
            }
            before = proven;
        }
        // The batches to copy must be contiguous, so never seal before a gap.
        self.batches.last_before(block_start(unproven, block)).max(self.lost.last)
    }
}

/// Scans a segment. `sealed` is the sealed length recorded by its successor, if it has one.
///
/// # Errors
/// `Corrupt` if a durable range of a single log contains no valid batch, or if a batch with a valid
/// checksum is malformed. `Io`.
pub(crate) fn read_segment(segment: &SegmentFile, sealed: Option<u64>) -> Result<SegmentOutline> {
    let mut reader = OutlineReader {
        segment,
        group0: None,
        others: BTreeMap::new(),
        has_state: false,
        lost: SegmentLoss::default(),
        batches: BatchList::default(),
        durable: 0,
        bad: Vec::new(),
        missing_markers: Vec::new(),
        refused: None,
    };
    let (ending, hard_states) = segment.walk(sealed, false, |event| reader.take(event))?;
    let OutlineReader {
        group0,
        others,
        batches,
        durable,
        bad,
        missing_markers,
        mut lost,
        refused,
        ..
    } = reader;
    if let Some(refused) = refused {
        return Err(refused);
    }
    let durable = durable.max(ending.durable);
    let evidence = Evidence::BornEnd(segment.header.initial_synced_len);
    lost.group0_row = group0.is_none() && !lost.gaps.is_empty();
    let group0 = group0.or_else(|| lost.group0_row.then(StateRow::default));
    let group0 = group0
        .ok_or_else(|| Error::corrupt(&segment.path, BATCHES_OFFSET, Reason::State, evidence))?;
    Ok(SegmentOutline {
        group0,
        others,
        batches,
        ending,
        durable,
        hard_states,
        bad,
        missing_markers,
        lost,
        corrupt_groups: CorruptGroups::new(),
    })
}

struct OutlineReader<'a> {
    segment: &'a SegmentFile,
    group0: Option<StateRow<LogState>>,
    others: BTreeMap<GroupNumber, StateRow<LogState>>,
    /// Whether State has been added to `batches`.
    has_state: bool,
    lost: SegmentLoss,
    batches: BatchList,
    durable: u64,
    bad: Vec<BadBatch>,
    missing_markers: Vec<MissingMarkers>,
    /// The error that ended the scan.
    refused: Option<Error>,
}

impl OutlineReader<'_> {
    fn take(&mut self, event: WalkEvent<'_>) -> ControlFlow<()> {
        match event {
            WalkEvent::State(at, decoded) => self.state(at, decoded),
            WalkEvent::Batch(at, _, changes) => self.add(at.offset, at, Some(changes)),
            // The IDs of the entries are still known.
            WalkEvent::BadBody(bad) if bad.only_payloads_bad && self.group0.is_some() => {
                let (offset, payloads, evidence) = (bad.at.offset, bad.payloads, bad.evidence);
                self.bad.push(BadBatch { offset, payloads, evidence });
                self.add(offset, bad.at, Some(bad.changes));
            }
            // The next event reports which State rows are corrupt.
            WalkEvent::BadBody(bad) if bad.at.state && self.segment.header.groups => {}
            WalkEvent::BadBody(bad) if self.segment.header.groups => {
                let (offset, payloads, evidence) = (bad.at.offset, bad.payloads, bad.evidence);
                if !bad.at.header.is_marker() {
                    self.lost.slots.extend(bad.slots.iter().map(|number| (*number, offset)));
                }
                self.bad.push(BadBatch { offset, payloads, evidence });
                self.add(offset, bad.at, Some(bad.changes));
            }
            WalkEvent::BadBody(bad) => return self.refuse(bad.at.offset, None, bad.evidence),
            WalkEvent::Gap(gap)
                if self.segment.header.groups
                    && !matches!(gap.cause, GapCause::Malformed | GapCause::NoState) =>
            {
                self.gap(&gap);
            }
            WalkEvent::Gap(gap) => return self.refuse(gap.from, Some(gap.cause), gap.evidence),
            WalkEvent::MarkersMissing { from, to, evidence } => {
                let file = self.segment.path.clone();
                self.missing_markers.push(MissingMarkers { file, from, to, evidence });
            }
            WalkEvent::NotZero { .. } => {}
        }
        Continue(())
    }

    fn state(&mut self, at: &FoundBatch, decoded: DecodedState) {
        for row in decoded.rows {
            if row.number == 0 {
                self.group0 = Some(row);
            } else {
                self.others.insert(row.number, row);
            }
        }
        // Treat all of State as one record, so that the segment is never sealed in the middle of
        // it.
        if decoded.shared.is_some() {
            self.has_state = true;
            self.add(BATCHES_OFFSET, at, None);
        }
    }

    /// Records a gap. A placeholder without changes takes its position in the batch list.
    fn gap(&mut self, gap: &Gap) {
        self.lost.first.get_or_insert((self.reason(gap.cause), gap.evidence));
        if !gap.in_state && gap.lost == Some(0) {
            // The gap contained only a marker.
            let (from, to, evidence) = (gap.from, gap.to, gap.evidence);
            let file = self.segment.path.clone();
            return self.missing_markers.push(MissingMarkers { file, from, to, evidence });
        }
        self.lost.gaps.push(gap.lost_range(self.segment.header.id));
        if !gap.in_state {
            self.lost.last = self.batches.len();
            let seq = gap.seq.wrapping_sub(1).wrapping_add(gap.lost.unwrap_or(0));
            let (offset, end) = (gap.from, gap.to);
            self.batches.push(BatchRecord { offset, end, seq, marker: false, changes: None });
        }
    }

    fn add(&mut self, offset: u64, at: &FoundBatch, changes: Option<GroupChanges>) {
        let marker = at.header.is_marker();
        if !std::mem::replace(&mut self.has_state, true) {
            // The last part of State is lost.
            let (seq, end) = (self.segment.first_seq(), offset);
            self.batches.push(BatchRecord {
                offset: BATCHES_OFFSET,
                end,
                seq,
                marker: false,
                changes: None,
            });
        }
        if let Some(changes) = changes.as_ref().filter(|_| marker && !self.lost.gaps.is_empty()) {
            self.lost.markers.push((offset, changes.clone()));
        }
        self.durable = self.durable.max(at.header.durable);
        self.batches.push(BatchRecord {
            offset,
            end: at.end(),
            seq: at.header.seq,
            marker,
            changes: changes.filter(|_| !marker),
        });
    }

    fn reason(&self, cause: GapCause) -> Reason {
        match cause {
            GapCause::Malformed => Reason::Meaning,
            _ if self.group0.is_none() => Reason::State,
            _ => Reason::BatchHead,
        }
    }

    fn refuse(
        &mut self,
        offset: u64,
        cause: Option<GapCause>,
        evidence: Evidence,
    ) -> ControlFlow<()> {
        let reason = self.reason(cause.unwrap_or(GapCause::NoHeader));
        self.refused = Some(Error::corrupt(&self.segment.path, offset, reason, evidence));
        Break(())
    }
}

#[cfg(test)]
mod tests;
