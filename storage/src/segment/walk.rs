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
        BadPayload, Flaw, HEAD_LEN, Head, PAGE,
        change::{Change, Changes},
        groups::{
            Number,
            deeds::{Deeds, Done},
            harm::Harm,
            heard::Heard,
            read::Only,
            whose::{Missing, Whose},
        },
        is_zero,
        promises::Promises,
    },
    error::{Evidence, Reason, Result},
    fs::read_full,
    layout::SegmentId,
    segment::{
        codec::{Bad, Stated},
        evidence::{Judged, Suspect},
        file::SegmentFile,
        header::{BATCHES_AT, HEADER_LEN},
        length::{Length, LengthCheck},
        scan::{Frame, HeadAt, Next, Scan, Stop},
        verdict::{Row, Verdict},
    },
};

/// What is met, in the order of the file.
pub(crate) enum Met<'a> {
    /// The first batch of the segment; with many groups, each of the first ones.
    State(&'a HeadAt, Stated),
    /// A valid batch or marker.
    Batch(&'a HeadAt, &'a [u8], Deeds),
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

impl Met<'_> {
    /// Tells who asks whose the lost batches were. A segment [begins](Whose::begin) before its State.
    pub(crate) fn tell(&self, segment: SegmentId, whose: &mut Whose) {
        match self {
            Met::State(_, stated) => {
                stated.rows.iter().for_each(|row| whose.row(row.number, row.wrote));
                if stated.shared.is_some() {
                    whose.stated();
                }
            }
            Met::Batch(at, _, deeds) => whose.hear(at.head.seq, deeds),
            Met::BadBody(bad) if !bad.at.state => whose.hear(bad.at.head.seq, &bad.deeds),
            Met::Gap(gap) => whose.gap(gap.missing(segment)),
            Met::BadBody(_) | Met::MarkersMissing { .. } | Met::NotZero { .. } => {}
        }
    }
}

impl Gap {
    pub(crate) fn missing(&self, segment: SegmentId) -> Missing {
        let before = (!self.in_state).then(|| self.seq.wrapping_sub(1));
        Missing { segment, from: self.from, to: self.to, before }
    }
}

/// A batch whose head checks and whose bodies do not.
pub(crate) struct BadBody<'a> {
    pub(crate) at: &'a HeadAt,
    pub(crate) bytes: &'a [u8],
    /// What it does; with a wrong value for a slot that is bad.
    pub(crate) deeds: Deeds,
    pub(crate) payloads: Vec<BadPayload>,
    /// Nothing but payloads is bad, so that all it does is known.
    pub(crate) is_known: bool,
    /// Groups of which a slot has a bad value: what it does to the others is known.
    pub(crate) slots: Vec<Number>,
    pub(crate) evidence: Evidence,
}

/// A span that was durable and is unreadable.
pub(crate) struct Gap {
    pub(crate) why: Why,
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
pub(crate) enum Why {
    /// A valid batch says what no version writes.
    Meaning,
    /// The first batch of the segment is no State.
    NoState,
    /// A valid batch has this sequence, and another one was expected.
    Sequence(u64),
    Zeros,
    /// No head has its magic here.
    NoHead,
    /// The head states a length that does not fit.
    Length(u64),
    /// The checksum of the head, as it stands there and as it should be.
    Checksum(u32, u32),
    /// The checksum fits, and the numbers are none that a writer writes.
    Numbers,
}

/// How a walk ended.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ending {
    /// Where the batches end.
    pub(crate) x: u64,
    /// The row of the verdict table; None where the end was stated.
    pub(crate) row: Option<Row>,
    pub(crate) verdict: Verdict,
    pub(crate) evidence: Evidence,
    /// Bytes from X to the end of what stands behind it: what an open goes on without.
    pub(crate) dropped: u64,
    /// Highest sequence that a valid head from X on states durable.
    pub(crate) durable: u64,
    /// Valid heads from X on.
    pub(crate) heads: u64,
    /// Valid heads behind X.
    pub(crate) behind: u64,
    /// Whether the file appears to have been truncated.
    pub(crate) length: Length,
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
        each: impl FnMut(Met<'_>) -> ControlFlow<()>,
    ) -> Result<(Ending, Heard)> {
        let (segment, frame) = (self, self.frame(sealed));
        let heard = Heard::default();
        let mut walk = Walk {
            segment,
            sealed,
            frame,
            looks,
            begun: false,
            vow: false,
            length: LengthCheck::default(),
            initial: Promises::default(),
            heard,
            each,
        };
        walk.run().map(|ending| (ending, walk.heard))
    }
}

struct Walk<'a, F> {
    segment: &'a SegmentFile,
    sealed: Option<u64>,
    frame: Frame,
    looks: bool,
    /// All of State was read.
    begun: bool,
    /// The last batch changed a promise and its marker has not come yet.
    vow: bool,
    length: LengthCheck,
    /// The hard state and promise slots of group 0 in State.
    initial: Promises,
    heard: Heard,
    each: F,
}

/// Where to go on: the offset, and the sequence before the batch there.
type GoOn = (u64, u64);

impl<F: FnMut(Met<'_>) -> ControlFlow<()>> Walk<'_, F> {
    fn run(&mut self) -> Result<Ending> {
        let segment = self.segment;
        let mut scan = Scan::new(&*segment.file, self.frame, BATCHES_AT, segment.first_seq());
        for (from, to) in [(HEADER_LEN as u64, PAGE), (PAGE + HEADER_LEN as u64, BATCHES_AT)] {
            if self.zeros(from, to)?.is_break() {
                return Ok(stated(BATCHES_AT, scan.seq));
            }
        }
        // The last place that was read a second time.
        let mut reread = None;
        loop {
            let (here, before) = (scan.offset, scan.seq);
            let (step, bytes) = scan.next().map_err(|e| segment.io(e))?;
            let (bad, zero_head) = match step {
                Next::Batch(at) => {
                    if self.zeros(here, at.offset)?.is_break() || self.batch(&at, bytes).is_break()
                    {
                        return Ok(stated(here, before));
                    }
                    continue;
                }
                Next::Stop(Stop { at_end: true, .. })
                    if self.sealed.is_some() && here == self.frame.end =>
                {
                    return Ok(stated(here, before));
                }
                // A torn write leaves no valid head: a newer version's, or a bug's.
                Next::BadBody(at) if at.bodies == Err(Flaw::Meaning) => {
                    self.begun = true;
                    if self.meaningless(&at, Why::Meaning).is_break() {
                        return Ok(stated(here, before));
                    }
                    scan.pass(at.end(), at.head.seq);
                    continue;
                }
                Next::BadBody(at) => (Some((at, bytes)), false),
                Next::Stop(stop) => (None, stop.zero_head),
            };
            let seq = before.wrapping_add(1);
            let suspect = Suspect { x: here, zero_head, seq, begun: self.begun, vow: self.vow };
            let judged = segment.judge(self.sealed, suspect)?;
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
                (_, Some((at, _))) if at.head.is_marker() && self.begun && !self.frame.groups => {
                    let flow = self.skip_markers(here, at.end(), evidence);
                    self.vow = false;
                    (flow, Some((at.end(), before)))
                }
                (Verdict::MarkersMissing, None) => {
                    let to = judged.beyond.go_on.unwrap_or(self.frame.end);
                    (self.skip_markers(here, to, evidence), Some((to, before)))
                }
                (Verdict::Corrupt | Verdict::MarkersMissing, Some((at, bytes))) => {
                    (self.bad_body(&at, bytes, evidence), Some((at.end(), at.head.seq)))
                }
                (Verdict::Corrupt, None) => self.gap(suspect, &judged)?,
            };
            match go_on.filter(|_| flow.is_continue()) {
                Some((offset, seq)) => scan.pass(offset, seq),
                None => return Ok(judged.ending(here, before)),
            }
        }
    }

    fn skip_markers(&mut self, from: u64, to: u64, evidence: Evidence) -> ControlFlow<()> {
        if from < self.segment.header.born_end {
            // Batches copied from the predecessor may hold an older vote than State. The initial
            // marker would have overridden it.
            self.heard.own.update(&self.initial);
            self.vow = true;
        }
        (self.each)(Met::MarkersMissing { from, to, evidence })
    }

    /// Ends the walk at the end of the valid data.
    fn finish(&mut self, end: Suspect, judged: &Judged) -> Result<Ending> {
        for vow in &judged.beyond.vows {
            self.heard.hear(vow, true);
        }
        self.heard.behind.extend(&judged.beyond.groups);
        let mut ending = judged.ending(end.x, end.seq.wrapping_sub(1));
        if self.sealed.is_none() {
            ending.length = self.length.finish(self.segment, end)?;
        }
        if ending.length == Length::Truncated {
            (ending.row, ending.verdict) = (Some(Row::Otherwise), Verdict::Unproven);
        }
        Ok(ending)
    }

    /// Tells where bytes that must be zeros are not. In a file that was used before old bytes may
    /// stand there.
    fn zeros(&mut self, from: u64, to: u64) -> Result<ControlFlow<()>> {
        /// A marker stands at most so far behind its batch.
        const LEN: usize = 4096 + HEAD_LEN;
        if !self.looks || from >= to || self.segment.header.reused {
            return Ok(Continue(()));
        }
        let mut bytes = [0; LEN];
        let len = usize::try_from(to - from).unwrap_or(LEN).min(LEN);
        let got = read_full(&*self.segment.file, &mut bytes[..len], from);
        let got = &bytes[..got.map_err(|e| self.segment.io(e))?];
        let dirty = got.iter().position(|b| *b != 0).zip(got.iter().rposition(|b| *b != 0));
        let Some((first, last)) = dirty else { return Ok(Continue(())) };
        Ok((self.each)(Met::NotZero { from: from + first as u64, to: from + last as u64 + 1 }))
    }

    /// Tells of a batch that checks and cannot stand here.
    fn meaningless(&mut self, at: &HeadAt, why: Why) -> ControlFlow<()> {
        (self.each)(Met::Gap(Gap {
            why,
            from: at.offset,
            to: at.end(),
            seq: at.head.seq,
            next_seq: None,
            lost: None,
            in_state: !self.begun,
            evidence: Evidence::BornEnd(self.segment.header.born_end),
        }))
    }

    fn batch(&mut self, at: &HeadAt, bytes: &[u8]) -> ControlFlow<()> {
        if !self.begun {
            self.vow = true;
            let Ok(stated) = self.frame.state(&at.head, bytes) else {
                self.begun = true;
                return self.meaningless(at, Why::NoState);
            };
            self.begun = stated.shared.is_some();
            self.heard.rows(&stated.rows, stated.shared);
            self.initial.clone_from(&self.heard.own);
            return (self.each)(Met::State(at, stated));
        }
        if let Ok(Some(Only { number, link, run })) = at.bodies {
            // Entries promise nothing.
            self.vow = false;
            let changes = Changes::One(Change::Entries(run));
            let deeds = Deeds::One(Done { number, link, changes, ..Done::default() });
            self.length.add(self.segment, at, &deeds);
            return (self.each)(Met::Batch(at, bytes, deeds));
        }
        match self.frame.deeds(&at.head, bytes) {
            Ok(deeds) if !at.state => {
                self.vow = self.hear(at, &deeds);
                self.length.add(self.segment, at, &deeds);
                (self.each)(Met::Batch(at, bytes, deeds))
            }
            Ok(_) | Err(_) => self.meaningless(at, Why::Meaning),
        }
    }

    /// Hears what a batch says of promises, and who lives. True where its marker is due.
    fn hear(&mut self, at: &HeadAt, deeds: &Deeds) -> bool {
        let is_again = self.frame.groups && at.end() <= self.segment.header.born_end;
        if is_again && !at.head.is_marker() {
            self.heard.again(deeds);
            return true;
        }
        self.heard.hear(deeds, at.head.is_marker())
    }

    /// Tells of rows of State. Groups with a bad value are corrupt; all others are as their rows say.
    fn bad_state(&mut self, at: &HeadAt, bytes: &[u8], slots: &[Number]) -> ControlFlow<()> {
        let Ok(mut stated) = self.frame.state(&at.head, bytes) else {
            return self.meaningless(at, Why::NoState);
        };
        let (segment, offset) = (self.segment.header.id, at.offset);
        for row in stated.rows.iter_mut().filter(|row| slots.contains(&row.number)) {
            row.harm = row.harm.or(Some(Harm { segment, offset, reason: Reason::State }));
        }
        self.begun = stated.shared.is_some();
        self.heard.rows(&stated.rows, stated.shared);
        (self.each)(Met::State(at, stated))
    }

    fn bad_body(&mut self, at: &HeadAt, bytes: &[u8], evidence: Evidence) -> ControlFlow<()> {
        self.begun |= !at.state || !self.frame.groups;
        // State changes nothing.
        let deeds =
            if at.state { Ok(Deeds::Many(Vec::new())) } else { self.frame.deeds(&at.head, bytes) };
        let parts = (self.frame.bad(&at.head, bytes), deeds);
        let (Ok(Bad { payloads, slots }), Ok(deeds)) = parts else {
            return self.meaningless(at, Why::Meaning);
        };
        let is_known = slots.is_empty() && !at.state;
        // What a marker repeats stands elsewhere too.
        let is_half = self.frame.groups && at.head.is_marker() && !is_known;
        let heard = if is_half { deeds.clone().vows(false) } else { Some(deeds.clone()) };
        let hears = (is_known || self.frame.groups)
            && !at.state
            && heard.is_some_and(|deeds| self.hear(at, &deeds));
        self.vow = at.state || hears;
        let hit = slots.clone();
        let bad = BadBody { at, bytes, deeds, payloads, is_known, slots, evidence };
        let flow = (self.each)(Met::BadBody(bad));
        if flow.is_continue() && at.state && self.frame.groups {
            return self.bad_state(at, bytes, &hit);
        }
        flow
    }

    /// Tells of the bytes from X to the next valid head, and goes on there.
    fn gap(&mut self, at: Suspect, judged: &Judged) -> Result<(ControlFlow<()>, Option<GoOn>)> {
        let beyond = &judged.beyond;
        let next = beyond.here.or(beyond.first);
        let why = match beyond.here {
            Some(found) => Why::Sequence(found.head.seq),
            None => self.why_no_head(at.x)?,
        };
        let to = next.map_or(self.frame.end, |next| next.offset).max(at.x);
        // State and markers carry the sequence of the batch before them.
        let go_on = next.map(|next| {
            let still = next.state || next.head.is_marker();
            (next.offset, next.head.seq.wrapping_sub(u64::from(!still)))
        });
        let in_state = !self.begun;
        self.begun |= next.is_some_and(|next| !next.state);
        self.vow = false;
        let gap = Gap {
            why,
            from: at.x,
            to,
            seq: at.seq,
            next_seq: next.map(|next| next.head.seq),
            lost: go_on.and_then(|(_, before)| before.checked_sub(at.seq.wrapping_sub(1))),
            in_state,
            evidence: judged.evidence,
        };
        Ok(((self.each)(Met::Gap(gap)), go_on))
    }

    /// What is wrong with the head at X.
    fn why_no_head(&self, x: u64) -> Result<Why> {
        let Frame { salt, batch_max, end, .. } = self.frame;
        let read = |len| -> Result<Vec<u8>> {
            let mut bytes = vec![0; len];
            let got = read_full(&*self.segment.file, &mut bytes, x);
            bytes.truncate(got.map_err(|e| self.segment.io(e))?);
            Ok(bytes)
        };
        let raw = read(HEAD_LEN)?;
        if is_zero(&raw) {
            return Ok(Why::Zeros);
        }
        let Some(head) = Head::peek(&raw, salt, x) else { return Ok(Why::NoHead) };
        let len = head.len() as u64;
        if len > batch_max || len > end.saturating_sub(x) {
            return Ok(Why::Length(len));
        }
        Ok(match head.sums(&read(head.head_len())?, salt, x) {
            Some((stored, computed)) if stored != computed => Why::Checksum(stored, computed),
            _ => Why::Numbers,
        })
    }
}

/// The ending at a place that a successor states, or where somebody had enough.
const fn stated(x: u64, seq: u64) -> Ending {
    Ending {
        x,
        row: None,
        verdict: Verdict::CleanEnd,
        evidence: Evidence::SealedEnd(x),
        dropped: 0,
        durable: 0,
        heads: 0,
        behind: 0,
        length: Length::Plausible,
        seq,
    }
}

impl Judged {
    fn ending(&self, x: u64, seq: u64) -> Ending {
        let Self { row, verdict, evidence, ref beyond } = *self;
        Ending {
            x,
            row: Some(row),
            verdict,
            evidence,
            dropped: beyond.end.saturating_sub(x),
            durable: beyond.durable.map_or(0, |(_, durable)| durable),
            heads: beyond.heads,
            behind: beyond.heads - u64::from(beyond.here.is_some()),
            length: Length::Plausible,
            seq,
        }
    }
}
