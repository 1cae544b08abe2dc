//! THE reader of a segment's batches: to the end, past any damage, and it says what it meets.
//!
//! ```text
//!   │State│marker│batch│batch│▒▒▒▒▒│batch│bad body│batch│▒▒▒▒ 0000
//!    State Batch  Batch Batch  Gap  Batch  BadBody Batch  (ending)
//! ```
//!
//! Above: `open`, which stops at the first gap; `inspect` and `repair`, which go on behind it. So a tool
//! and an open cannot disagree about a batch. Below: `scan` (the loop), `evidence` (the verdict).
//! INVARIANT: memory is two buffers, each as large as the largest batch at most.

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

/// What is met, in the order of the file.
pub(crate) enum WalkEvent<'a> {
    /// The first batch of the segment; with many groups, each of the first ones.
    State(&'a FoundBatch, DecodedState),
    /// A valid batch or marker.
    Batch(&'a FoundBatch, &'a [u8], GroupChanges),
    /// A batch that was durable, with a valid head and bad bodies.
    BadBody(BadBody<'a>),
    /// Bytes that were durable and hold no valid batch.
    Gap(Gap),
    /// Only markers are missing between these offsets.
    MarkersMissing { from: u64, to: u64, evidence: Evidence },
    /// Other bytes stand between these offsets, where zeros are written and nothing else: behind a
    /// header, or between a batch and its marker. Nobody reads them.
    NotZero { from: u64, to: u64 },
}

impl WalkEvent<'_> {
    /// Tells who asks whose the lost batches were. A segment [begins](GapAttribution::begin_segment) before its State.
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

/// A batch whose head checks and whose bodies do not.
pub(crate) struct BadBody<'a> {
    pub(crate) at: &'a FoundBatch,
    pub(crate) bytes: &'a [u8],
    /// What it does; with a wrong value for a slot that is bad.
    pub(crate) changes: GroupChanges,
    pub(crate) payloads: Vec<BadPayload>,
    /// Nothing but payloads is bad, so that all it does is known.
    pub(crate) only_payloads_bad: bool,
    /// Groups of which a slot has a bad value: what it does to the others is known.
    pub(crate) slots: Vec<GroupNumber>,
    pub(crate) evidence: Evidence,
}

/// A span that was durable and is unreadable.
pub(crate) struct Gap {
    pub(crate) cause: GapCause,
    pub(crate) from: u64,
    pub(crate) to: u64,
    /// Sequence that was expected at its beginning.
    pub(crate) seq: u64,
    /// Sequence of the batch at its end, if there is one.
    pub(crate) next_seq: Option<u64>,
    /// How many batches are lost, if that is known; State and markers do not count.
    pub(crate) lost: Option<u64>,
    /// State had not ended before it.
    pub(crate) in_state: bool,
    pub(crate) evidence: Evidence,
}

/// What is wrong where a gap begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GapCause {
    /// A valid batch says what no version writes.
    Malformed,
    /// The first batch of the segment is no State.
    NoState,
    /// A valid batch has this sequence, and another one was expected.
    Sequence(u64),
    Zeros,
    /// No head has its magic here.
    NoHeader,
    /// The head states a length that does not fit.
    Length(u64),
    /// The checksum of the head, as it stands there and as it should be.
    Checksum(u32, u32),
    /// The checksum fits, and the numbers are none that a writer writes.
    Numbers,
}

/// How a walk ended.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WalkEnd {
    /// Where the batches end.
    pub(crate) valid_end: u64,
    /// The row of the verdict table; None where the end was stated.
    pub(crate) row: Option<Row>,
    pub(crate) verdict: Verdict,
    pub(crate) evidence: Evidence,
    /// Bytes from X to the end of what stands behind it: what an open goes on without.
    pub(crate) dropped: u64,
    /// Highest sequence that a valid head from X on states durable.
    pub(crate) durable: u64,
    /// Valid heads from X on.
    pub(crate) header_count: u64,
    /// Valid heads behind X.
    pub(crate) later_header_count: u64,
    /// Whether the file appears to have been truncated.
    pub(crate) length: LengthVerdict,
    /// Sequence of the last batch.
    pub(crate) seq: u64,
}

impl SegmentFile {
    /// Walks the batches up to `sealed`, the P of the successor, where that is known; `each` may end it
    /// early. Also returns who lives and the promises, the newest found anywhere.
    ///
    /// With `looks`, bytes that must be zeros are looked at too, and a bad place is read a second time,
    /// since somebody may be writing. An open holds the lock, and does without.
    ///
    /// # Errors
    /// `Io` alone: damage is told, not returned.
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
    /// All of State was read.
    begun: bool,
    /// The last batch changed a promise and its marker has not come yet.
    vow: bool,
    length: LengthCheck,
    /// The hard state and promise slots of group 0 in State.
    initial: GroupHardState,
    heard: LatestHardStates,
    each: F,
}

/// Where to go on: the offset, and the sequence before the batch there.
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
        // The last place that was read a second time.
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
                // A torn write leaves no valid head: a newer version's, or a bug's.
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
                    // What states these bytes durable was written after them, so they are whole by now,
                    // or damaged.
                    reread = Some(here);
                    scan = Scan::new(&*segment.file, self.frame, here, before);
                    continue;
                }
                // A marker of many groups still records which of them wrote, so it is not skipped.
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

    /// Tells where bytes that must be zeros are not. In a file that was used before old bytes may
    /// stand there.
    fn zeros(&mut self, from: u64, to: u64) -> Result<ControlFlow<()>> {
        /// A marker stands at most so far behind its batch.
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

    /// Tells of a batch that checks and cannot stand here.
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
            // Entries promise nothing.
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

    /// Hears what a batch says of promises, and who lives. True where its marker is due.
    fn hear(&mut self, at: &FoundBatch, deeds: &GroupChanges) -> bool {
        let is_again = self.frame.groups && at.end() <= self.segment.header.initial_synced_len;
        if is_again && !at.header.is_marker() {
            self.heard.observe_copied(deeds);
            return true;
        }
        self.heard.observe(deeds, at.header.is_marker())
    }

    /// Tells of rows of State. Groups with a bad value are corrupt; all others are as their rows say.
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
        // State changes nothing.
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
        // What a marker repeats stands elsewhere too.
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

    /// Tells of the bytes from X to the next valid head, and goes on there.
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
        // State and markers carry the sequence of the batch before them.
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

    /// What is wrong with the head at X.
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

/// The ending at a place that a successor states, or where somebody had enough.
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
