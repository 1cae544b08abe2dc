//! What an open knows of one segment after reading it to X, or to the P of its successor.
//!
//! Above: `open`, `chain`, and `damage`, which says whom a gap stops. Below: `segment::walk`. In a log of its own
//! a gap ends the open.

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

/// A batch whose head is valid, whose bodies are not, and which was durable.
#[derive(Clone, Debug)]
pub(crate) struct BadBatch {
    pub(crate) offset: u64,
    pub(crate) payloads: Vec<BadPayload>,
    pub(crate) evidence: Evidence,
}

/// What is known of a segment after reading it.
#[derive(Clone, Debug)]
pub(crate) struct SegmentOutline {
    /// What State says of group 0, which every directory has, and of the others.
    pub(crate) group0: StateRow<LogState>,
    pub(crate) others: BTreeMap<GroupNumber, StateRow<LogState>>,
    /// State first.
    pub(crate) batches: BatchList,
    pub(crate) ending: WalkEnd,
    /// Highest sequence that any valid head states durable, beyond X too.
    pub(crate) durable: u64,
    pub(crate) hard_states: LatestHardStates,
    pub(crate) bad: Vec<BadBatch>,
    pub(crate) missing_markers: Vec<MissingMarkers>,
    pub(crate) lost: SegmentLoss,
    /// Groups that are corrupt, besides those whose rows say so.
    pub(crate) corrupt_groups: CorruptGroups,
}

/// What is lost of a segment of many groups.
#[derive(Clone, Debug, Default)]
pub(crate) struct SegmentLoss {
    pub(crate) gaps: Vec<LostRange>,
    /// Why the first of them is damage.
    pub(crate) first: Option<(Reason, Evidence)>,
    /// Which item stands for the last of them.
    last: usize,
    /// What markers say behind the first of them, each with its place.
    pub(crate) markers: Vec<(u64, GroupChanges)>,
    /// Groups of which a slot has a bad value, and where.
    pub(crate) slots: Vec<(GroupNumber, u64)>,
    /// The row of group 0 is lost.
    pub(crate) group0_row: bool,
    /// Groups with a row that only says what others still know of them.
    pub(crate) rows: Vec<GroupNumber>,
}

impl SegmentLoss {
    /// Whether anything but payloads is lost.
    pub(crate) const fn is_any(&self) -> bool {
        !self.gaps.is_empty() || !self.slots.is_empty()
    }
}

impl SegmentOutline {
    /// Which items are proven durable and end at or before the block of the first that is not: the
    /// index of the last of them, whose end is P. (FORMAT.md, "Succession".)
    pub(crate) fn last_sealable(&self, born_end: u64, block: u64) -> usize {
        let is_proven = |item: &BatchPosition| {
            item.end <= born_end || (item.seq <= self.durable && !item.marker)
        };
        // The first item behind the last that is proven; X where that is the very last.
        let (mut unproven, mut before) = (self.ending.valid_end, true);
        for (at, item) in self.batches.positions().enumerate() {
            // State always is.
            let proven = at == 0 || is_proven(&item);
            if !proven && before {
                unproven = item.offset;
            } else if proven {
                unproven = self.ending.valid_end;
            }
            before = proven;
        }
        // Batches are written again in one order, without a gap.
        self.batches.last_before(block_start(unproven, block)).max(self.lost.last)
    }
}

/// Reads a segment. `sealed` is P of its successor, if any.
///
/// # Errors
/// `Corrupt` where bytes that were durable hold no batch, unless there are many groups, or say what no version
/// writes; `Io`.
pub(crate) fn read_segment(segment: &SegmentFile, sealed: Option<u64>) -> Result<SegmentOutline> {
    let mut reading = OutlineReader {
        segment,
        own: None,
        others: BTreeMap::new(),
        is_stated: false,
        lost: SegmentLoss::default(),
        items: BatchList::default(),
        durable: 0,
        bad: Vec::new(),
        missing_markers: Vec::new(),
        refused: None,
    };
    let (ending, heard) = segment.walk(sealed, false, |met| reading.take(met))?;
    let OutlineReader {
        own, others, items, durable, bad, missing_markers, mut lost, refused, ..
    } = reading;
    if let Some(refused) = refused {
        return Err(refused);
    }
    let durable = durable.max(ending.durable);
    let born = Evidence::BornEnd(segment.header.initial_synced_len);
    lost.group0_row = own.is_none() && !lost.gaps.is_empty();
    let own = own.or_else(|| lost.group0_row.then(StateRow::default));
    let own =
        own.ok_or_else(|| Error::corrupt(&segment.path, BATCHES_OFFSET, Reason::State, born))?;
    Ok(SegmentOutline {
        group0: own,
        others,
        batches: items,
        ending,
        durable,
        hard_states: heard,
        bad,
        missing_markers,
        lost,
        corrupt_groups: CorruptGroups::new(),
    })
}

struct OutlineReader<'a> {
    segment: &'a SegmentFile,
    own: Option<StateRow<LogState>>,
    others: BTreeMap<GroupNumber, StateRow<LogState>>,
    /// State is an item already.
    is_stated: bool,
    lost: SegmentLoss,
    items: BatchList,
    durable: u64,
    bad: Vec<BadBatch>,
    missing_markers: Vec<MissingMarkers>,
    /// Why the log is refused.
    refused: Option<Error>,
}

impl OutlineReader<'_> {
    fn take(&mut self, met: WalkEvent<'_>) -> ControlFlow<()> {
        match met {
            WalkEvent::State(at, stated) => self.state(at, stated),
            WalkEvent::Batch(at, _, deeds) => self.add(at.offset, at, Some(deeds)),
            // Its entries are known.
            WalkEvent::BadBody(bad) if bad.only_payloads_bad && self.own.is_some() => {
                let (offset, payloads, evidence) = (bad.at.offset, bad.payloads, bad.evidence);
                self.bad.push(BadBatch { offset, payloads, evidence });
                self.add(offset, bad.at, Some(bad.changes));
            }
            // Whose rows are bad is told next.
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

    fn state(&mut self, at: &FoundBatch, stated: DecodedState) {
        for row in stated.rows {
            if row.number == 0 {
                self.own = Some(row);
            } else {
                self.others.insert(row.number, row);
            }
        }
        // All of State is one item, so that P cannot lie within.
        if stated.shared.is_some() {
            self.is_stated = true;
            self.add(BATCHES_OFFSET, at, None);
        }
    }

    /// Something is missing: the batches go on behind it, as if one had stood there that did nothing.
    fn gap(&mut self, gap: &Gap) {
        self.lost.first.get_or_insert((self.reason(gap.cause), gap.evidence));
        if !gap.in_state && gap.lost == Some(0) {
            // Only a marker stood there.
            let (from, to, evidence) = (gap.from, gap.to, gap.evidence);
            let file = self.segment.path.clone();
            return self.missing_markers.push(MissingMarkers { file, from, to, evidence });
        }
        self.lost.gaps.push(gap.lost_range(self.segment.header.id));
        if !gap.in_state {
            self.lost.last = self.items.len();
            let seq = gap.seq.wrapping_sub(1).wrapping_add(gap.lost.unwrap_or(0));
            let (offset, end) = (gap.from, gap.to);
            self.items.push(BatchRecord { offset, end, seq, marker: false, changes: None });
        }
    }

    fn add(&mut self, offset: u64, at: &FoundBatch, deeds: Option<GroupChanges>) {
        let marker = at.header.is_marker();
        if !std::mem::replace(&mut self.is_stated, true) {
            // Its end is lost.
            let (seq, end) = (self.segment.first_seq(), offset);
            self.items.push(BatchRecord {
                offset: BATCHES_OFFSET,
                end,
                seq,
                marker: false,
                changes: None,
            });
        }
        if let Some(deeds) = deeds.as_ref().filter(|_| marker && !self.lost.gaps.is_empty()) {
            self.lost.markers.push((offset, deeds.clone()));
        }
        self.durable = self.durable.max(at.header.durable);
        self.items.push(BatchRecord {
            offset,
            end: at.end(),
            seq: at.header.seq,
            marker,
            changes: deeds.filter(|_| !marker),
        });
    }

    fn reason(&self, why: GapCause) -> Reason {
        match why {
            GapCause::Malformed => Reason::Meaning,
            _ if self.own.is_none() => Reason::State,
            _ => Reason::BatchHead,
        }
    }

    fn refuse(
        &mut self,
        offset: u64,
        why: Option<GapCause>,
        evidence: Evidence,
    ) -> ControlFlow<()> {
        let reason = self.reason(why.unwrap_or(GapCause::NoHeader));
        self.refused = Some(Error::corrupt(&self.segment.path, offset, reason, evidence));
        Break(())
    }
}

#[cfg(test)]
mod tests;
