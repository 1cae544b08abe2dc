//! Reads all batches of a segment, continues past damage, and reports each batch and each damaged
//! range as an event.
//!
//! ```text
//!   │State│marker│batch│batch│▒▒▒▒▒│batch│bad body│batch│▒▒▒▒ 0000
//!    State Batch  Batch Batch  Gap  Batch  BadBody Batch  (WalkEnd)
//! ```
//!
//! `open`, `assess`, `inspect` and `repair` all use this reader, so the tools and recovery cannot disagree
//! about a batch. Each caller decides whether to continue after a gap. `scan` decodes the batches,
//! and `evidence` classifies the positions at which the scan stops.
//!
//! INVARIANT: memory use is two scan buffers, each bounded by the largest allowed batch.

mod ending;

use std::ops::ControlFlow::{self, Continue};

pub(crate) use self::ending::WalkEnd;
use self::ending::clean_end;
use crate::{
    batch::{
        BATCH_HEADER_LEN, BadBodies, BadPayload, BatchHeader, DecodeError, OneOrMany, PAGE,
        PlainAppend, SECTION_HEADER_LEN, SlotId,
        change::Change,
        end_mark::MARKER_TAG,
        groups::{
            attribution::{GapAttribution, LostRange},
            changes::{GroupChange, GroupChanges},
            hard_states::LatestHardStates,
            rows::DecodedState,
        },
        is_zero,
    },
    error::{Evidence, Result},
    layout::SegmentId,
    segment::{
        evidence::{Classification, SuspectPoint},
        file::SegmentFile,
        flipped::Correction,
        header::BATCHES_OFFSET,
        length::{LengthCheck, LengthVerdict},
        scan::{FoundBatch, ReadContext, Scan, ScanStep},
        verdict::{Row, Verdict},
    },
};

/// A batch or a damaged range that the walk found. Events are reported in file order.
pub(crate) enum WalkEvent<'a> {
    /// A State batch. A multi-group segment may start with several. If slot values are corrupt,
    /// this follows a `BadBody` and omits those slots.
    State(&'a FoundBatch, DecodedState),
    /// A valid batch or marker.
    Batch(&'a FoundBatch, &'a [u8], GroupChanges),
    /// A durable batch with a valid header and corrupt bodies.
    BadBody(BadBody<'a>),
    /// A range that was durable but holds no valid batch.
    Gap(Gap),
    /// Only markers are missing between these offsets.
    MarkersMissing { from: u64, to: u64, evidence: Evidence },
    /// The padding after a segment header copy or before a marker has nonzero bytes in this range.
    /// Recovery does not use these bytes.
    NotZero { from: u64, to: u64 },
}

impl WalkEvent<'_> {
    /// Passes this event to a gap attribution. Call [`GapAttribution::begin_segment`] before the
    /// first event of each segment.
    pub(crate) fn report_to(&self, segment: SegmentId, attribution: &mut GapAttribution) {
        match self {
            WalkEvent::State(_, state) => {
                for row in &state.rows {
                    attribution.observe_row(row.number, row.last_write_seq);
                }
                if state.is_last_batch() {
                    attribution.end_state();
                }
            }
            WalkEvent::Batch(at, _, changes) => attribution.observe(at.header.seq, changes),
            WalkEvent::BadBody(bad) if !bad.at.state => {
                attribution.observe(bad.at.header.seq, &bad.changes);
            }
            WalkEvent::Gap(gap) => {
                let prev_seq = (!gap.in_state).then(|| gap.seq.wrapping_sub(1));
                attribution.add_gap(LostRange { segment, from: gap.from, to: gap.to, prev_seq });
            }
            WalkEvent::BadBody(_)
            | WalkEvent::MarkersMissing { .. }
            | WalkEvent::NotZero { .. } => {}
        }
    }
}

impl Gap {
    /// Returns whether the sequence numbers show that no batch is lost.
    pub(crate) fn held_only_markers(&self) -> bool {
        let is_invalid = matches!(self.cause, GapCause::Malformed | GapCause::NoState);
        !self.in_state && self.lost == Some(0) && !is_invalid
    }
}

/// A batch with a valid header and corrupt bodies.
pub(crate) struct BadBody<'a> {
    pub(crate) at: &'a FoundBatch,
    pub(crate) bytes: &'a [u8],
    /// The changes of the batch. A corrupt slot appears here with its corrupt value.
    pub(crate) changes: GroupChanges,
    pub(crate) payloads: Vec<BadPayload>,
    /// Whether only entry payloads are corrupt, in which case `changes` is reliable.
    pub(crate) only_payloads_bad: bool,
    /// The slots with a corrupt value. All other changes are reliable.
    pub(crate) slots: Vec<SlotId>,
    pub(crate) evidence: Evidence,
}

/// A byte range that was durable and is now unreadable.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Gap {
    pub(crate) cause: GapCause,
    pub(crate) from: u64,
    pub(crate) to: u64,
    /// The sequence number expected at the start of the gap.
    pub(crate) seq: u64,
    /// The sequence number of the batch after the gap, if there is one.
    pub(crate) next_seq: Option<u64>,
    /// The number of lost batches, if known, excluding State and markers.
    pub(crate) lost: Option<u64>,
    /// Whether the gap starts before the end of State.
    pub(crate) in_state: bool,
    pub(crate) evidence: Evidence,
}

/// The defect at the start of a gap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GapCause {
    /// The header is valid, but the sections violate the format.
    Malformed,
    /// The segment does not start with State.
    NoState,
    /// The header is valid but has this unexpected sequence number.
    Sequence(u64),
    Zeros,
    /// The magic is wrong.
    NoHeader,
    /// The header has this length, which exceeds the batch limit or the readable range.
    Length(u64),
    /// The stored and the computed header CRC, which differ.
    Checksum(u32, u32),
    /// The CRC matches, but the flags or sequence numbers are invalid.
    Numbers,
    /// All CRCs of the batch match, but its digest does not.
    Digest,
}

/// Selects the checks that a walk makes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WalkChecks {
    /// Those that recovery needs. It holds the directory lock, so no other process writes.
    Basic,
    /// Also checks that padding is zero, and reads a corrupt position a second time in case another
    /// process was writing it.
    Thorough,
}

impl SegmentFile {
    /// Reports the segment's contents to `each`, up to the sealed length if `sealed` gives one, or
    /// until `each` breaks. Also returns the live groups and the newest hard states found.
    ///
    /// # Errors
    /// Only `Io`. Corruption is reported through events.
    pub(crate) fn walk(
        &self,
        sealed: Option<u64>,
        checks: WalkChecks,
        each: impl FnMut(WalkEvent<'_>) -> ControlFlow<()>,
    ) -> Result<(WalkEnd, LatestHardStates)> {
        let mut walk = Walk {
            segment: self,
            sealed,
            context: self.read_context(sealed),
            is_thorough: checks == WalkChecks::Thorough,
            state_read: false,
            marker_due: false,
            length: LengthCheck::default(),
            hard_states: LatestHardStates::default(),
            correction: None,
            each,
        };
        let ending = walk.run()?;
        Ok((WalkEnd { correction: walk.correction, ..ending }, walk.hard_states))
    }
}

struct Walk<'a, F> {
    segment: &'a SegmentFile,
    sealed: Option<u64>,
    context: ReadContext,
    /// See [`WalkChecks::Thorough`].
    is_thorough: bool,
    /// Whether all of State has been read.
    state_read: bool,
    /// Whether a marker must follow, because the last batch was State or changed the hard state.
    marker_due: bool,
    length: LengthCheck,
    hard_states: LatestHardStates,
    correction: Option<Correction>,
    each: F,
}

/// The position at which a walk continues after damage.
#[derive(Clone, Copy)]
struct ResumeAt {
    offset: u64,
    /// The sequence number of the batch before `offset`.
    seq: u64,
}

impl<F: FnMut(WalkEvent<'_>) -> ControlFlow<()>> Walk<'_, F> {
    fn run(&mut self) -> Result<WalkEnd> {
        let segment = self.segment;
        let first_seq = segment.header.first_seq();
        let mut scan = Scan::new(&*segment.file, self.context, BATCHES_OFFSET, first_seq);
        for copy in [0, PAGE] {
            if self.check_padding(copy + segment.header.len() as u64, copy + PAGE)?.is_break() {
                return Ok(clean_end(BATCHES_OFFSET, scan.seq));
            }
        }
        // The last offset that was read a second time, so that none is read a third time.
        let mut reread_offset = None;
        loop {
            let here = scan.offset;
            let before = scan.seq;
            let (step, bytes) = scan.next().map_err(|e| segment.io(e))?;
            let (bad, zero_header) = match step {
                ScanStep::Batch(at) => {
                    let padding = self.check_padding(here, at.offset)?;
                    if padding.is_break() || self.batch(&at, bytes).is_break() {
                        return Ok(clean_end(here, before));
                    }
                    continue;
                }
                ScanStep::Stop { .. } if self.sealed.is_some() && here == self.context.end => {
                    return Ok(clean_end(here, before));
                }
                // The header CRC covers the sections, so no torn write can make them malformed. A
                // newer release or a bug wrote this batch.
                ScanStep::BadBody(at) if at.bodies == Err(DecodeError::Malformed) => {
                    self.state_read = true;
                    if self.report_invalid(&at, GapCause::Malformed).is_break() {
                        return Ok(clean_end(here, before));
                    }
                    scan.skip_to(at.end(), at.header.seq);
                    continue;
                }
                ScanStep::BadBody(at) => (Some((at, bytes)), false),
                ScanStep::Stop { zero_header } => (None, zero_header),
            };
            let Self { state_read, marker_due, .. } = *self;
            let seq = before.wrapping_add(1);
            let point = SuspectPoint { valid_end: here, zero_header, seq, state_read, marker_due };
            let outcome = segment.classify(self.sealed, point, &self.hard_states)?;
            let evidence = outcome.evidence;
            let resume_at = match (outcome.verdict, bad) {
                (Verdict::CleanEnd | Verdict::Unproven, _) => {
                    return self.finish(point, &outcome);
                }
                (Verdict::Corrupt, _) if self.is_thorough && reread_offset != Some(here) => {
                    // The evidence of durability was written after these bytes, so a concurrent
                    // write to them has finished. If they are still invalid, they are corrupt.
                    reread_offset = Some(here);
                    scan.discard_buffer();
                    continue;
                }
                (_, Some((at, _))) if self.is_redundant_marker(&at) => {
                    let flow = self.skip_markers(here, at.end(), evidence);
                    self.marker_due = false;
                    flow.is_continue().then_some(ResumeAt { offset: at.end(), seq: before })
                }
                (Verdict::MarkersMissing, None) => {
                    let to = outcome.tail.resume_at.unwrap_or(self.context.end);
                    let flow = self.skip_markers(here, to, evidence);
                    flow.is_continue().then_some(ResumeAt { offset: to, seq: before })
                }
                (Verdict::Corrupt | Verdict::MarkersMissing, Some((at, bytes))) => {
                    let flow = self.bad_body(&at, bytes, evidence);
                    flow.is_continue().then_some(ResumeAt { offset: at.end(), seq: at.header.seq })
                }
                (Verdict::Corrupt, None) => self.gap(point, &outcome)?,
            };
            self.correction = self.correction.or(outcome.correction);
            let Some(next) = resume_at else { return Ok(outcome.ending(here, before)) };
            scan.skip_to(next.offset, next.seq);
        }
    }

    /// Returns whether `at` is a marker that can be skipped if its bodies are corrupt. A marker
    /// that records which groups wrote cannot, because its valid header still has that list.
    fn is_redundant_marker(&self, at: &FoundBatch) -> bool {
        at.header.is_marker() && self.state_read && !self.context.format.records_writers()
    }

    /// Reports that `from..to` is damaged but held only markers.
    fn skip_markers(&mut self, from: u64, to: u64, evidence: Evidence) -> ControlFlow<()> {
        if from < self.segment.header.initial_synced_len {
            // The first marker is lost. Only a later batch can show that nothing else is.
            self.marker_due = true;
        }
        (self.each)(WalkEvent::MarkersMissing { from, to, evidence })
    }

    /// Ends the walk at the end of the valid data.
    fn finish(&mut self, end: SuspectPoint, outcome: &Classification) -> Result<WalkEnd> {
        for changes in &outcome.tail.hard_state_changes {
            self.hard_states.observe(changes, true);
        }
        self.hard_states.wrote_after_end.extend(&outcome.tail.groups);
        let mut ending = outcome.ending(end.valid_end, end.seq.wrapping_sub(1));
        if self.sealed.is_none() {
            ending.length = self.length.finish(self.segment, end, outcome.flipped_end)?;
        }
        if ending.length == LengthVerdict::Truncated {
            ending.row = Some(Row::Otherwise);
            ending.verdict = Verdict::Unproven;
        }
        Ok(ending)
    }

    /// Reports nonzero bytes in the padding `from..to`. Recycled files are not checked, because
    /// their padding may hold stale data.
    fn check_padding(&mut self, from: u64, to: u64) -> Result<ControlFlow<()>> {
        /// The maximum distance between a batch and its marker.
        const LEN: usize = 4096 + BATCH_HEADER_LEN;
        if !self.is_thorough || from >= to || self.segment.header.recycled {
            return Ok(Continue(()));
        }
        let mut got =
            self.segment.read(from, usize::try_from(to - from).unwrap_or(LEN).min(LEN))?;
        let may_have_tag = self.segment.header.guards_end && from >= BATCHES_OFFSET;
        if may_have_tag && got.get(BATCH_HEADER_LEN) == Some(&MARKER_TAG) {
            got[BATCH_HEADER_LEN] = 0;
        }
        if is_zero(&got) {
            return Ok(Continue(()));
        }
        let end = got.len() - got.iter().rev().take_while(|byte| **byte == 0).count();
        let start = got.iter().take_while(|byte| **byte == 0).count();
        Ok((self.each)(WalkEvent::NotZero { from: from + start as u64, to: from + end as u64 }))
    }

    /// Reports a gap for a batch that has a valid header but is malformed or out of place.
    fn report_invalid(&mut self, at: &FoundBatch, cause: GapCause) -> ControlFlow<()> {
        (self.each)(WalkEvent::Gap(Gap {
            cause,
            from: at.offset,
            to: at.end(),
            seq: at.header.seq,
            next_seq: None,
            lost: None,
            in_state: !self.state_read,
            evidence: Evidence::BornEnd(self.segment.header.initial_synced_len),
        }))
    }

    /// Reports a valid batch: as State until all of State is read, and then as changes.
    fn batch(&mut self, at: &FoundBatch, bytes: &[u8]) -> ControlFlow<()> {
        if !self.state_read {
            return self.state(at, bytes, &[]);
        }
        if let Ok(Some(PlainAppend { number, link, run })) = at.bodies {
            // A plain append does not change the hard state.
            self.marker_due = false;
            let changes = [Change::Entries(run)].into();
            let group = GroupChange { number, link, changes, ..GroupChange::default() };
            let changes = GroupChanges::Writes([group].into());
            self.length.add(self.segment, at, &changes);
            return (self.each)(WalkEvent::Batch(at, bytes, changes));
        }
        match self.changes(at, bytes) {
            Ok(changes) if !at.state => {
                self.marker_due = self.track_hard_state(at, &changes);
                self.length.add(self.segment, at, &changes);
                (self.each)(WalkEvent::Batch(at, bytes, changes))
            }
            Ok(_) | Err(_) => self.report_invalid(at, GapCause::Malformed),
        }
    }

    /// Decodes what a batch changes.
    fn changes(&self, at: &FoundBatch, bytes: &[u8]) -> Result<GroupChanges, DecodeError> {
        let mut changes = self.context.format.changes(&at.header, bytes)?;
        if at.end() <= self.segment.header.initial_synced_len {
            // This batch was copied from the predecessor, so it is older than `maybe_lost` in
            // State. Drop its `AcknowledgeLoss` changes, which would otherwise clear a `maybe_lost`
            // that was set after the batch was written.
            changes.remove_acknowledgements();
        }
        Ok(changes)
    }

    /// Updates the live groups and hard states from a batch. Returns whether a marker must follow.
    fn track_hard_state(&mut self, at: &FoundBatch, changes: &GroupChanges) -> bool {
        let is_copied = at.end() <= self.segment.header.initial_synced_len;
        if is_copied && !at.header.is_marker() {
            self.hard_states.observe_copied(changes);
            return true;
        }
        self.hard_states.observe(changes, at.header.is_marker())
    }

    /// Reports the rows of a State batch without the slots `bad`. The header CRC covers the rest.
    fn state(&mut self, at: &FoundBatch, bytes: &[u8], bad: &[SlotId]) -> ControlFlow<()> {
        self.marker_due = true;
        let Ok(mut state) = self.context.format.state(&at.header, bytes) else {
            self.state_read = true;
            return self.report_invalid(at, GapCause::NoState);
        };
        for (number, key) in bad {
            for row in state.rows.iter_mut().filter(|row| row.number == *number) {
                row.state.slots.remove(key);
            }
        }
        self.state_read = state.is_last_batch();
        self.hard_states.apply_rows(&state.rows, state.shared);
        (self.each)(WalkEvent::State(at, state))
    }

    /// Reports a durable batch that has a valid header and corrupt payloads or slot values.
    fn bad_body(&mut self, at: &FoundBatch, bytes: &[u8], evidence: Evidence) -> ControlFlow<()> {
        let is_confined = self.segment.header.confines_damage();
        self.state_read |= !at.state;
        let changes = match (at.state, self.state_read) {
            (false, _) => self.changes(at, bytes),
            // State contains no changes.
            (true, false) => Ok(GroupChanges::Writes(OneOrMany::default())),
            (true, true) => Err(DecodeError::Malformed),
        };
        let parts = (self.context.bad_bodies(&at.header, bytes), changes);
        let (Ok(BadBodies { payloads, slots }), Ok(changes)) = parts else {
            return self.report_invalid(at, GapCause::Malformed);
        };
        let only_payloads_bad = slots.is_empty();
        self.marker_due = if at.state {
            true
        } else if only_payloads_bad || is_confined && !at.header.is_marker() {
            self.track_hard_state(at, &changes)
        } else if is_confined {
            // A marker's slot values are copies, so corrupt ones can be ignored.
            let usable = changes.clone().hard_state_changes(false);
            usable.is_some_and(|changes| self.track_hard_state(at, &changes))
        } else {
            !at.header.is_marker()
                && self.track_hard_state(at, &changes.clone().without_slots(&slots))
        };
        let bad_slots = slots.clone();
        let bad = BadBody { at, bytes, changes, payloads, only_payloads_bad, slots, evidence };
        (self.each)(WalkEvent::BadBody(bad))?;
        if at.state { self.state(at, bytes, &bad_slots) } else { Continue(()) }
    }

    /// Reports the gap from the end of valid data to the next valid header, where the walk resumes.
    /// Returns `None` if it ends instead.
    fn gap(&mut self, at: SuspectPoint, outcome: &Classification) -> Result<Option<ResumeAt>> {
        let tail = &outcome.tail;
        let next = tail.at_valid_end.or(tail.first);
        let cause = match tail.at_valid_end {
            Some(found) => GapCause::Sequence(found.header.seq),
            None => self.diagnose_header(at.valid_end)?,
        };
        let before_next = next.map(|next| ResumeAt { offset: next.offset, seq: next.prev_seq() });
        let after = |lost: FoundBatch| ResumeAt { offset: lost.end(), seq: lost.header.seq };
        let resume_at = before_next.or(outcome.flipped_batch.map(after));
        let to = resume_at.map_or(self.context.end, |resume| resume.offset).max(at.valid_end);
        let in_state = !self.state_read;
        self.state_read |= next.is_some_and(|next| !next.state);
        self.marker_due = false;
        let gap = Gap {
            cause,
            from: at.valid_end,
            to,
            seq: at.seq,
            next_seq: next.map(|next| next.header.seq),
            lost: resume_at.and_then(|resume| resume.seq.checked_sub(at.seq.wrapping_sub(1))),
            in_state,
            evidence: outcome.evidence,
        };
        Ok((self.each)(WalkEvent::Gap(gap)).continue_value().and(resume_at))
    }

    /// Determines why there is no valid batch header at the given offset.
    fn diagnose_header(&self, offset: u64) -> Result<GapCause> {
        let ReadContext { salt, end, format, mode, .. } = self.context;
        let start = self.segment.read(offset, BATCH_HEADER_LEN + SECTION_HEADER_LEN)?;
        let (raw, sections) = start.split_at(BATCH_HEADER_LEN.min(start.len()));
        if is_zero(raw) {
            return Ok(GapCause::Zeros);
        }
        let Some(header) = BatchHeader::peek(raw, salt, offset) else {
            return Ok(GapCause::NoHeader);
        };
        let len = header.len() as u64;
        if len > self.context.len_max(sections) || len > end.saturating_sub(offset) {
            return Ok(GapCause::Length(len));
        }
        let metadata = self.segment.read(offset, header.metadata_len())?;
        if let Some((stored, computed)) = header.checksums(&metadata, salt, offset)
            && stored != computed
        {
            return Ok(GapCause::Checksum(stored, computed));
        }
        let bytes = self.segment.read(offset, header.len())?;
        let fails_only_digest = header.is_plausible(sections)
            && format.verify_bodies(mode, &header, &bytes).is_ok()
            && !self.context.matches_digest(&header, &bytes);
        Ok(if fails_only_digest { GapCause::Digest } else { GapCause::Numbers })
    }
}

#[cfg(test)]
mod tests;
