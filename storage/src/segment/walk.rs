//! Reads all batches of a segment, continues past damage, and reports each finding as an event.
//!
//! ```text
//!   │State│marker│batch│batch│▒▒▒▒▒│batch│bad body│batch│▒▒▒▒ 0000
//!    State Batch  Batch Batch  Gap  Batch  BadBody Batch  (WalkEnd)
//! ```
//!
//! `open`, `inspect` and `repair` all use this reader, so the tools and recovery cannot disagree
//! about a batch. Each caller decides whether to continue after a gap. `scan` decodes the batches,
//! and `evidence` classifies the positions at which the scan stops.
//!
//! INVARIANT: memory use is two scan buffers, each bounded by the largest allowed batch.

use std::ops::ControlFlow::{self, Continue};

use crate::{
    batch::{
        BATCH_HEADER_LEN, BadPayload, BatchHeader, DecodeError, PAGE,
        change::{Change, Changes},
        groups::{
            GroupNumber,
            attribution::{GapAttribution, LostRange},
            changes::{GroupChange, GroupChanges},
            corruption::GroupCorruption,
            hard_states::LatestHardStates,
            read::PlainAppend,
        },
        hard_state::GroupHardState,
        is_zero,
    },
    error::{Evidence, Reason, Result},
    fs::read_full,
    layout::SegmentId,
    segment::{
        codec::{BadBodies, DecodedState},
        evidence::{Classification, SuspectPoint},
        file::SegmentFile,
        header::{BATCHES_OFFSET, HEADER_LEN},
        length::{LengthCheck, LengthVerdict},
        scan::{FoundBatch, ReadContext, Scan, ScanEnd, ScanStep},
        verdict::{Row, Verdict},
    },
};

/// A finding of the walk. Events are reported in file order.
pub(crate) enum WalkEvent<'a> {
    /// A State batch. A multi-group segment may start with several.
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
    pub(crate) fn report_to(&self, segment: SegmentId, whose: &mut GapAttribution) {
        match self {
            WalkEvent::State(_, stated) => {
                stated
                    .rows
                    .iter()
                    .for_each(|row| whose.observe_row(row.number, row.last_write_seq));
                if stated.shared.is_some() {
                    whose.end_state();
                }
            }
            WalkEvent::Batch(at, _, deeds) => whose.observe(at.header.seq, deeds),
            WalkEvent::BadBody(bad) if !bad.at.state => {
                whose.observe(bad.at.header.seq, &bad.changes)
            }
            WalkEvent::Gap(gap) => whose.add_gap(gap.lost_range(segment)),
            WalkEvent::BadBody(_)
            | WalkEvent::MarkersMissing { .. }
            | WalkEvent::NotZero { .. } => {}
        }
    }
}

impl Gap {
    pub(crate) fn lost_range(&self, segment: SegmentId) -> LostRange {
        let before = (!self.in_state).then(|| self.seq.wrapping_sub(1));
        LostRange { segment, from: self.from, to: self.to, prev_seq: before }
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
    /// The groups with a corrupt slot value. The changes to all other groups are reliable.
    pub(crate) slots: Vec<GroupNumber>,
    pub(crate) evidence: Evidence,
}

/// A byte range that was durable and is now unreadable.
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
}

/// The position at which a walk ended, and the reason.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WalkEnd {
    /// The end of valid data.
    pub(crate) valid_end: u64,
    /// The row of the verdict table, or `None` if the walk ended without needing a verdict.
    pub(crate) row: Option<Row>,
    pub(crate) verdict: Verdict,
    pub(crate) evidence: Evidence,
    /// The number of bytes after `valid_end` that recovery discards.
    pub(crate) dropped: u64,
    /// The highest `durable` field in a valid header at or after `valid_end`.
    pub(crate) durable: u64,
    /// The number of valid headers at or after `valid_end`.
    pub(crate) header_count: u64,
    /// The number of valid headers strictly after `valid_end`.
    pub(crate) later_header_count: u64,
    /// Whether the file appears to have been truncated.
    pub(crate) length: LengthVerdict,
    /// The sequence number of the last valid batch.
    pub(crate) seq: u64,
}

impl SegmentFile {
    /// Reports the segment's contents to `each`, up to the sealed length if `sealed` gives one, or
    /// until `each` breaks. Also returns the live groups and the newest hard states found.
    ///
    /// With `inspecting`, the walk also checks that padding is zero, and reads a corrupt position a
    /// second time in case another process was writing it. Recovery holds the directory lock and
    /// needs neither.
    ///
    /// # Errors
    /// Only `Io`. Corruption is reported through events.
    pub(crate) fn walk(
        &self,
        sealed: Option<u64>,
        looks: bool,
        each: impl FnMut(WalkEvent<'_>) -> ControlFlow<()>,
    ) -> Result<(WalkEnd, LatestHardStates)> {
        let (segment, frame) = (self, self.read_context(sealed));
        let heard = LatestHardStates::default();
        let mut walk = Walk {
            segment,
            sealed,
            frame,
            looks,
            begun: false,
            vow: false,
            length: LengthCheck::default(),
            initial: GroupHardState::default(),
            heard,
            each,
        };
        walk.run().map(|ending| (ending, walk.heard))
    }
}

struct Walk<'a, F> {
    segment: &'a SegmentFile,
    sealed: Option<u64>,
    frame: ReadContext,
    looks: bool,
    /// Whether all of State has been read.
    begun: bool,
    /// Whether a marker must follow, because the last batch was State or changed the hard state.
    vow: bool,
    length: LengthCheck,
    /// The hard state and promise slots of group 0 in State.
    initial: GroupHardState,
    heard: LatestHardStates,
    each: F,
}

/// The offset at which to resume, and the sequence number of the batch before that offset.
type ResumeAt = (u64, u64);

impl<F: FnMut(WalkEvent<'_>) -> ControlFlow<()>> Walk<'_, F> {
    fn run(&mut self) -> Result<WalkEnd> {
        let segment = self.segment;
        let mut scan = Scan::new(&*segment.file, self.frame, BATCHES_OFFSET, segment.first_seq());
        for (from, to) in [(HEADER_LEN as u64, PAGE), (PAGE + HEADER_LEN as u64, BATCHES_OFFSET)] {
            if self.zeros(from, to)?.is_break() {
                return Ok(stated(BATCHES_OFFSET, scan.seq));
            }
        }
        // The last offset that was read a second time.
        let mut reread = None;
        loop {
            let (here, before) = (scan.offset, scan.seq);
            let (step, bytes) = scan.next().map_err(|e| segment.io(e))?;
            let (bad, zero_header) = match step {
                ScanStep::Batch(at) => {
                    if self.zeros(here, at.offset)?.is_break() || self.batch(&at, bytes).is_break()
                    {
                        return Ok(stated(here, before));
                    }
                    continue;
                }
                ScanStep::Stop(ScanEnd { at_end: true, .. })
                    if self.sealed.is_some() && here == self.frame.end =>
                {
                    return Ok(stated(here, before));
                }
                // A torn write leaves no valid header, so a newer version or a bug wrote this.
                ScanStep::BadBody(at) if at.bodies == Err(DecodeError::Malformed) => {
                    self.begun = true;
                    if self.meaningless(&at, GapCause::Malformed).is_break() {
                        return Ok(stated(here, before));
                    }
                    scan.skip_to(at.end(), at.header.seq);
                    continue;
                }
                ScanStep::BadBody(at) => (Some((at, bytes)), false),
                ScanStep::Stop(stop) => (None, stop.zero_header),
            };
            let (seq, state_read, marker_due) = (before.wrapping_add(1), self.begun, self.vow);
            let suspect =
                SuspectPoint { valid_end: here, zero_header, seq, state_read, marker_due };
            let judged = segment.classify(self.sealed, suspect)?;
            let evidence = judged.evidence;
            let (flow, go_on) = match (judged.verdict, bad) {
                (Verdict::CleanEnd | Verdict::Unproven, _) => return self.finish(suspect, &judged),
                (Verdict::Corrupt, _) if self.looks && reread != Some(here) => {
                    // The evidence of durability was written after these bytes, so a concurrent
                    // write to them has finished. If they are still invalid, they are corrupt.
                    reread = Some(here);
                    scan = Scan::new(&*segment.file, self.frame, here, before);
                    continue;
                }
                // A multi-group marker still records which groups wrote, so it is not skipped.
                (_, Some((at, _))) if at.header.is_marker() && self.begun && !self.frame.groups => {
                    let flow = self.skip_markers(here, at.end(), evidence);
                    self.vow = false;
                    (flow, Some((at.end(), before)))
                }
                (Verdict::MarkersMissing, None) => {
                    let to = judged.tail.resume_at.unwrap_or(self.frame.end);
                    (self.skip_markers(here, to, evidence), Some((to, before)))
                }
                (Verdict::Corrupt | Verdict::MarkersMissing, Some((at, bytes))) => {
                    (self.bad_body(&at, bytes, evidence), Some((at.end(), at.header.seq)))
                }
                (Verdict::Corrupt, None) => self.gap(suspect, &judged)?,
            };
            match go_on.filter(|_| flow.is_continue()) {
                Some((offset, seq)) => scan.skip_to(offset, seq),
                None => return Ok(judged.ending(here, before)),
            }
        }
    }

    fn skip_markers(&mut self, from: u64, to: u64, evidence: Evidence) -> ControlFlow<()> {
        if from < self.segment.header.initial_synced_len {
            // Batches copied from the predecessor may hold an older vote than State. The initial
            // marker would have overridden it.
            self.heard.group0.merge(&self.initial);
            self.vow = true;
        }
        (self.each)(WalkEvent::MarkersMissing { from, to, evidence })
    }

    /// Ends the walk at the end of the valid data.
    fn finish(&mut self, end: SuspectPoint, judged: &Classification) -> Result<WalkEnd> {
        for vow in &judged.tail.hard_state_changes {
            self.heard.observe(vow, true);
        }
        self.heard.wrote_after_end.extend(&judged.tail.groups);
        let mut ending = judged.ending(end.valid_end, end.seq.wrapping_sub(1));
        if self.sealed.is_none() {
            ending.length = self.length.finish(self.segment, end)?;
        }
        if ending.length == LengthVerdict::Truncated {
            (ending.row, ending.verdict) = (Some(Row::Otherwise), Verdict::Unproven);
        }
        Ok(ending)
    }

    /// Reports nonzero bytes in the padding `from..to`. Recycled files are not checked, because
    /// their padding may hold stale data.
    fn zeros(&mut self, from: u64, to: u64) -> Result<ControlFlow<()>> {
        /// The maximum distance between a batch and its marker.
        const LEN: usize = 4096 + BATCH_HEADER_LEN;
        if !self.looks || from >= to || self.segment.header.recycled {
            return Ok(Continue(()));
        }
        let mut bytes = [0; LEN];
        let len = usize::try_from(to - from).unwrap_or(LEN).min(LEN);
        let got = read_full(&*self.segment.file, &mut bytes[..len], from);
        let got = &bytes[..got.map_err(|e| self.segment.io(e))?];
        let dirty = got.iter().position(|b| *b != 0).zip(got.iter().rposition(|b| *b != 0));
        let Some((first, last)) = dirty else { return Ok(Continue(())) };
        Ok((self.each)(WalkEvent::NotZero {
            from: from + first as u64,
            to: from + last as u64 + 1,
        }))
    }

    /// Reports a gap for a batch that has a valid header but is malformed or out of place.
    fn meaningless(&mut self, at: &FoundBatch, why: GapCause) -> ControlFlow<()> {
        (self.each)(WalkEvent::Gap(Gap {
            cause: why,
            from: at.offset,
            to: at.end(),
            seq: at.header.seq,
            next_seq: None,
            lost: None,
            in_state: !self.begun,
            evidence: Evidence::BornEnd(self.segment.header.initial_synced_len),
        }))
    }

    fn batch(&mut self, at: &FoundBatch, bytes: &[u8]) -> ControlFlow<()> {
        if !self.begun {
            self.vow = true;
            let Ok(stated) = self.frame.state(&at.header, bytes) else {
                self.begun = true;
                return self.meaningless(at, GapCause::NoState);
            };
            self.begun = stated.shared.is_some();
            self.heard.apply_rows(&stated.rows, stated.shared);
            self.initial.clone_from(&self.heard.group0);
            return (self.each)(WalkEvent::State(at, stated));
        }
        if let Ok(Some(PlainAppend { number, link, run })) = at.bodies {
            // A plain append does not change the hard state.
            self.vow = false;
            let changes = Changes::One(Change::Entries(run));
            let deeds =
                GroupChanges::One(GroupChange { number, link, changes, ..GroupChange::default() });
            self.length.add(self.segment, at, &deeds);
            return (self.each)(WalkEvent::Batch(at, bytes, deeds));
        }
        match self.frame.changes(&at.header, bytes) {
            Ok(deeds) if !at.state => {
                self.vow = self.hear(at, &deeds);
                self.length.add(self.segment, at, &deeds);
                (self.each)(WalkEvent::Batch(at, bytes, deeds))
            }
            Ok(_) | Err(_) => self.meaningless(at, GapCause::Malformed),
        }
    }

    /// Updates the live groups and hard states from a batch. Returns whether a marker must follow.
    fn hear(&mut self, at: &FoundBatch, deeds: &GroupChanges) -> bool {
        let is_again = self.frame.groups && at.end() <= self.segment.header.initial_synced_len;
        if is_again && !at.header.is_marker() {
            self.heard.observe_copied(deeds);
            return true;
        }
        self.heard.observe(deeds, at.header.is_marker())
    }

    /// Reports the rows of a State batch, marking the groups in `slots` as corrupt.
    fn bad_state(
        &mut self,
        at: &FoundBatch,
        bytes: &[u8],
        slots: &[GroupNumber],
    ) -> ControlFlow<()> {
        let Ok(mut stated) = self.frame.state(&at.header, bytes) else {
            return self.meaningless(at, GapCause::NoState);
        };
        let (segment, offset) = (self.segment.header.id, at.offset);
        for row in stated.rows.iter_mut().filter(|row| slots.contains(&row.number)) {
            row.corruption =
                row.corruption.or(Some(GroupCorruption { segment, offset, reason: Reason::State }));
        }
        self.begun = stated.shared.is_some();
        self.heard.apply_rows(&stated.rows, stated.shared);
        (self.each)(WalkEvent::State(at, stated))
    }

    fn bad_body(&mut self, at: &FoundBatch, bytes: &[u8], evidence: Evidence) -> ControlFlow<()> {
        self.begun |= !at.state || !self.frame.groups;
        // State contains no changes.
        let deeds = if at.state {
            Ok(GroupChanges::Many(Vec::new()))
        } else {
            self.frame.changes(&at.header, bytes)
        };
        let parts = (self.frame.bad_bodies(&at.header, bytes), deeds);
        let (Ok(BadBodies { payloads, slots }), Ok(deeds)) = parts else {
            return self.meaningless(at, GapCause::Malformed);
        };
        let is_known = slots.is_empty() && !at.state;
        // A marker's slot values are copies, so corrupt ones can be ignored.
        let is_half = self.frame.groups && at.header.is_marker() && !is_known;
        let heard =
            if is_half { deeds.clone().hard_state_changes(false) } else { Some(deeds.clone()) };
        let hears = (is_known || self.frame.groups)
            && !at.state
            && heard.is_some_and(|deeds| self.hear(at, &deeds));
        self.vow = at.state || hears;
        let hit = slots.clone();
        let bad = BadBody {
            at,
            bytes,
            changes: deeds,
            payloads,
            only_payloads_bad: is_known,
            slots,
            evidence,
        };
        let flow = (self.each)(WalkEvent::BadBody(bad));
        if flow.is_continue() && at.state && self.frame.groups {
            return self.bad_state(at, bytes, &hit);
        }
        flow
    }

    /// Reports the gap from the end of valid data to the next valid header, where the walk resumes.
    fn gap(
        &mut self,
        at: SuspectPoint,
        judged: &Classification,
    ) -> Result<(ControlFlow<()>, Option<ResumeAt>)> {
        let beyond = &judged.tail;
        let next = beyond.at_valid_end.or(beyond.first);
        let why = match beyond.at_valid_end {
            Some(found) => GapCause::Sequence(found.header.seq),
            None => self.why_no_head(at.valid_end)?,
        };
        let to = next.map_or(self.frame.end, |next| next.offset).max(at.valid_end);
        // State and markers reuse the sequence number of the previous batch.
        let go_on = next.map(|next| {
            let still = next.state || next.header.is_marker();
            (next.offset, next.header.seq.wrapping_sub(u64::from(!still)))
        });
        let in_state = !self.begun;
        self.begun |= next.is_some_and(|next| !next.state);
        self.vow = false;
        let gap = Gap {
            cause: why,
            from: at.valid_end,
            to,
            seq: at.seq,
            next_seq: next.map(|next| next.header.seq),
            lost: go_on.and_then(|(_, before)| before.checked_sub(at.seq.wrapping_sub(1))),
            in_state,
            evidence: judged.evidence,
        };
        Ok(((self.each)(WalkEvent::Gap(gap)), go_on))
    }

    /// Determines why there is no valid batch header at the given offset.
    fn why_no_head(&self, x: u64) -> Result<GapCause> {
        let ReadContext { salt, batch_max, end, .. } = self.frame;
        let read = |len| -> Result<Vec<u8>> {
            let mut bytes = vec![0; len];
            let got = read_full(&*self.segment.file, &mut bytes, x);
            bytes.truncate(got.map_err(|e| self.segment.io(e))?);
            Ok(bytes)
        };
        let raw = read(BATCH_HEADER_LEN)?;
        if is_zero(&raw) {
            return Ok(GapCause::Zeros);
        }
        let Some(head) = BatchHeader::peek(&raw, salt, x) else { return Ok(GapCause::NoHeader) };
        let len = head.len() as u64;
        if len > batch_max || len > end.saturating_sub(x) {
            return Ok(GapCause::Length(len));
        }
        Ok(match head.checksums(&read(head.metadata_len())?, salt, x) {
            Some((stored, computed)) if stored != computed => GapCause::Checksum(stored, computed),
            _ => GapCause::Numbers,
        })
    }
}

/// Returns the result of a walk that reached the sealed length or that the callback stopped.
const fn stated(x: u64, seq: u64) -> WalkEnd {
    WalkEnd {
        valid_end: x,
        row: None,
        verdict: Verdict::CleanEnd,
        evidence: Evidence::SealedEnd(x),
        dropped: 0,
        durable: 0,
        header_count: 0,
        later_header_count: 0,
        length: LengthVerdict::Plausible,
        seq,
    }
}

impl Classification {
    fn ending(&self, x: u64, seq: u64) -> WalkEnd {
        let Self { row, verdict, evidence, tail: ref beyond } = *self;
        WalkEnd {
            valid_end: x,
            row: Some(row),
            verdict,
            evidence,
            dropped: beyond.end.saturating_sub(x),
            durable: beyond.durable.map_or(0, |(_, durable)| durable),
            header_count: beyond.header_count,
            later_header_count: beyond.header_count - u64::from(beyond.at_valid_end.is_some()),
            length: LengthVerdict::Plausible,
            seq,
        }
    }
}
