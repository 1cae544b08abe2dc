//! The log itself, row by row, in the order in which it was written; damage is a row like the others.
//!
//! ```text
//!   oldest segment the log needs ─▶ … ─▶ active segment
//!     Batch, Change…, Entry…, Batch, Damage, Batch, …
//! ```
//!
//! Above: whoever prints it. Below: `segment::walk`, and one quick look that says which segments there are.
//! INVARIANT: memory is that of the walk: one batch. Nothing is collected.
//! It shows what was written, so an entry that a later row truncates is shown too. Whether damage
//! still counts is not its business: `verify` knows that.

mod follow;

use std::{
    ops::{ControlFlow, RangeInclusive},
    path::Path,
};

pub use follow::follow;

use crate::{
    batch::{
        Section, SnapshotMark,
        groups::{GroupNumber, NewGroup, read::SectionBody},
        state::LogState,
    },
    entry::{EntryId, Index, Term},
    error::Result,
    fs::Fs,
    hard_state::HardState,
    inspect::{
        finding::{Code, Finding, Severity, Trouble},
        group_filter::{concerns, sections},
        report::{Role, SegmentReport, VerifyReport},
        verify::{VerifyOptions, verify},
    },
    layout::SegmentId,
    segment::{
        file::SegmentFile,
        scan::{FoundBatch, ReadContext},
        verdict::Verdict,
        walk::{BadBody, WalkEvent},
    },
};

/// What to show. The default is everything.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct DumpOptions {
    /// Only entries with these indexes.
    pub indexes: Option<RangeInclusive<Index>>,
    /// Only entries of this term.
    pub term: Option<Term>,
    /// Only this segment, leftovers too.
    pub segment: Option<SegmentId>,
    /// Only the last so many entries.
    pub tail: Option<u64>,
    /// The log of the group with this key, in a directory of many; None stands for the log that every directory
    /// has.
    pub group: Option<u64>,
}

impl DumpOptions {
    /// Whether rows that are no entries are left out.
    fn is_filtered(&self) -> bool {
        self.indexes.is_some() || self.term.is_some() || self.tail.is_some()
    }

    fn shows(&self, id: &EntryId) -> bool {
        self.indexes.as_ref().is_none_or(|indexes| indexes.contains(&id.index))
            && self.term.is_none_or(|term| term == id.term)
    }
}

/// What kind of batch a row stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BatchKind {
    /// The first of a segment: everything that is not entries.
    State,
    /// It repeats promises and states what is durable.
    Marker,
    /// Any other.
    Batch,
}

impl BatchKind {
    /// One word.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::State => "state",
            Self::Marker => "marker",
            Self::Batch => "batch",
        }
    }
}

/// A batch, before what it holds.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct BatchRow {
    /// Which kind.
    pub kind: BatchKind,
    /// Its segment.
    pub segment: SegmentId,
    /// Where it begins, in bytes.
    pub offset: u64,
    /// Bytes that it takes.
    pub len: u64,
    /// Its sequence; State and markers carry that of the batch before.
    pub sequence: u64,
    /// The highest sequence it states durable.
    pub durable: u64,
    /// Whether all its bodies check.
    pub sound: bool,
}

/// A change that is no entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ChangeRow {
    /// Term, vote and commit.
    HardState(HardState),
    /// A metadata slot: its key, whether it is a promise, its length in bytes.
    Meta(u64, bool, usize),
    /// Everything from this index on is gone.
    TruncateFrom(Index),
    /// Everything before this index is gone.
    TrimBefore(Index),
    /// Everything is gone; the log goes on here.
    Reset(Index),
    /// A snapshot is complete.
    SnapshotMark(SnapshotMark),
    /// A faulty entry has its bytes again.
    Refill(EntryId),
    /// The loss that an open reported was taken note of.
    AcknowledgeLoss,
    /// The group begins, and its log at this index.
    Created(Index),
    /// The group is gone.
    Destroyed,
    /// Entries of an older segment, first and last, now stand here, so that it can go.
    Carried(Index, Index),
    /// A section that this version may skip.
    Unknown,
}

/// One row of a dump.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Row<'a> {
    /// A batch.
    Batch(BatchRow),
    /// A change inside a batch: its segment, the offset of its batch, and what it is.
    Change(SegmentId, u64, ChangeRow),
    /// An entry.
    Entry(EntryRow<'a>),
    /// A damaged span, a missing file, or what ends the log.
    Damage(Finding),
}

/// An entry and where it is.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct EntryRow<'a> {
    /// Which entry.
    pub id: EntryId,
    /// Its segment.
    pub segment: SegmentId,
    /// Offset of its batch.
    pub offset: u64,
    /// Its bytes as they stand there.
    pub payload: &'a [u8],
    /// Whether they check.
    pub sound: bool,
}

/// Shows the log in `fs`; `each` may end it early. Returns the quick look it began with, with the
/// damage that was met added to its findings (each of those was a row too), up to a limit.
///
/// # Errors
/// `NotALog`; `Io` where the directory cannot be listed. What cannot be read stands in the report.
pub fn dump(
    fs: &dyn Fs,
    options: &DumpOptions,
    each: &mut dyn FnMut(Row<'_>) -> ControlFlow<()>,
) -> Result<VerifyReport> {
    dump_to(fs, options, each).map(|(report, _)| report)
}

/// As [`dump`]; where it stopped in the newest segment, unless `each` ended it.
fn dump_to(
    fs: &dyn Fs,
    options: &DumpOptions,
    each: &mut dyn FnMut(Row<'_>) -> ControlFlow<()>,
) -> Result<(VerifyReport, Option<ResumePoint>)> {
    /// Findings kept of a dump.
    const KEPT_MAX: usize = 1000;
    let mut position = None;
    let quick = VerifyOptions::new().quick(true).group(options.group);
    let mut report = verify(fs, quick, &mut |_| {})?;
    let group = report.number_of(options.group);
    let mut options = options.clone();
    if let Some((tail, (_, next))) = options.tail.zip(report.summary.window) {
        let from = next.saturating_sub(tail);
        let (low, high) = options.indexes.map_or((0, Index::MAX), |given| given.into_inner());
        options.indexes = Some(low.max(from)..=high);
    }
    let whole_files: Vec<_> = report.findings.iter().filter(|f| is_of_file(f)).cloned().collect();
    let mut whole_files = whole_files.into_iter().peekable();
    let (mut met, mut troubles) = (Vec::new(), Vec::new());
    let mut flow = ControlFlow::Continue(());
    for segment in chosen(&report, &options) {
        while flow.is_continue()
            && let Some(finding) = whole_files.next_if(|f| f.file <= segment.file)
        {
            flow = each(Row::Damage(finding));
        }
        if flow.is_break() || segment.role == Role::Unreadable {
            continue;
        }
        let live = report.lock.may_be_live();
        let (options, id) = (&options, segment.id);
        let mut show =
            RowEmitter { options, group, segment: id, fs, each, findings: &mut met, live };
        match show.segment(segment) {
            Ok((next, stopped)) => (flow, position) = (next, stopped),
            Err(e) => troubles.push(Trouble::new(segment.file.clone(), e)),
        }
        met.truncate(KEPT_MAX);
    }
    while flow.is_continue()
        && let Some(finding) = whole_files.next()
    {
        flow = each(Row::Damage(finding));
    }
    report.troubles.extend(troubles);
    let known = std::mem::take(&mut report.findings);
    let new = met.into_iter().filter(|finding| !known.iter().any(|old| old.is_same(finding)));
    report.findings = new.collect();
    report.findings.extend(known);
    Ok((report, position.filter(|_| flow.is_continue())))
}

/// Whether it concerns a file of the chain as a whole, so that no walk meets it.
fn is_of_file(finding: &Finding) -> bool {
    let codes = [Code::W301, Code::W302, Code::W303, Code::W304];
    finding.severity == Severity::Error && codes.contains(&finding.code)
}

/// The segments that can hold what is to be shown, oldest first.
fn chosen<'a>(report: &'a VerifyReport, options: &DumpOptions) -> Vec<&'a SegmentReport> {
    if let Some(id) = options.segment {
        return report.segments.iter().filter(|segment| segment.id == id).collect();
    }
    let needed = |segment: &&SegmentReport| segment.role != Role::Leftover;
    let mut rows: Vec<&SegmentReport> = report.segments.iter().filter(needed).collect();
    // An entry that a segment's State does not know of yet lies in it or behind it.
    if let Some(low) = options.indexes.as_ref().map(|indexes| *indexes.start())
        && let Some(at) = rows.iter().rposition(|row| row.begins.is_some_and(|b| b <= low))
    {
        rows.drain(..at);
    }
    rows
}

/// Where to go on: behind the batch of sequence `seq`.
#[derive(Clone, Copy, Debug)]
struct ResumePoint {
    segment: SegmentId,
    offset: u64,
    seq: u64,
}

/// Turns the events of one segment into rows.
struct RowEmitter<'a, 'e> {
    options: &'a DumpOptions,
    group: GroupNumber,
    segment: SegmentId,
    fs: &'a dyn Fs,
    each: &'e mut dyn FnMut(Row<'_>) -> ControlFlow<()>,
    findings: &'e mut Vec<Finding>,
    live: bool,
}

impl RowEmitter<'_, '_> {
    fn segment(&mut self, row: &SegmentReport) -> Result<(ControlFlow<()>, Option<ResumePoint>)> {
        let found = match SegmentFile::open_any(self.fs, row.id) {
            // Trimmed since the directory was listed.
            Err(e) if e.is_not_found() => {
                return Ok((ControlFlow::Continue(()), None));
            }
            other => SegmentFile { last_seq: row.last_seq, ..other? },
        };
        let sealed = (row.role == Role::Sealed).then_some(row.end);
        let frame = found.read_context(sealed);
        let mut flow = ControlFlow::Continue(());
        let (ending, _) = found.walk(sealed, true, |met| {
            flow = self.on_event((&found.path, &frame), met);
            flow
        })?;
        let stopped = ResumePoint { segment: row.id, offset: ending.valid_end, seq: ending.seq };
        if flow.is_continue() && ending.verdict == Verdict::Unproven {
            let severity = if self.live { Severity::Note } else { Severity::Warning };
            let says = if found.header.recycled && ending.dropped == 0 {
                "the segment is recycled: stale data follows its last batch"
            } else {
                "no later record shows that it was durable"
            };
            let finding = Finding::new(Code::W101, severity, found.path)
                .at(ending.valid_end, ending.dropped)
                .with_verdict(ending.verdict, ending.evidence)
                .with_detail(says);
            return Ok((self.damage(finding), Some(stopped)));
        }
        Ok((flow, Some(stopped)))
    }

    fn damage(&mut self, finding: Finding) -> ControlFlow<()> {
        self.findings.push(finding.clone());
        (self.each)(Row::Damage(finding))
    }

    fn on_event(
        &mut self,
        (path, frame): (&Path, &ReadContext),
        met: WalkEvent<'_>,
    ) -> ControlFlow<()> {
        match met {
            WalkEvent::State(at, stated) => {
                let row = stated.rows.into_iter().find(|row| row.number == self.group);
                let Some(row) = row else { return ControlFlow::Continue(()) };
                self.batch(at)?;
                self.state(at, &row.state)
            }
            WalkEvent::Batch(_, _, deeds) if !concerns(&deeds, self.group) => {
                ControlFlow::Continue(())
            }
            WalkEvent::Batch(at, bytes, _) => {
                self.batch(at)?;
                self.sections(frame, (at, bytes), &[])
            }
            WalkEvent::BadBody(BadBody {
                at,
                bytes,
                payloads,
                only_payloads_bad: is_known,
                evidence,
                ..
            }) => {
                let ours = payloads.iter().filter(|payload| payload.number == self.group);
                let bad: Vec<EntryId> =
                    ours.filter(|_| is_known).map(|payload| payload.id).collect();
                if is_known && bad.is_empty() && !payloads.is_empty() {
                    // It is the damage of others.
                    return self.sections(frame, (at, bytes), &[]);
                }
                self.batch(at)?;
                self.sections(frame, (at, bytes), &bad)?;
                let ends = bad.first().zip(bad.last());
                let code = if ends.is_some() { Code::W202 } else { Code::W201 };
                let finding = Finding::new(code, Severity::Error, path)
                    .at(at.offset, at.end() - at.offset)
                    .entries(ends.map(|(a, b)| (a.index, b.index)), ends.map(|(a, _)| a.term))
                    .with_verdict(Verdict::Corrupt, evidence)
                    .with_detail(format!("{} bad payloads", bad.len()));
                self.damage(finding)
            }
            WalkEvent::Gap(gap) => self.damage(Finding::gap(path, &gap)),
            WalkEvent::MarkersMissing { from, to, evidence } => {
                self.damage(Finding::markers_missing(path, (from, to), evidence))
            }
            WalkEvent::NotZero { from, to } => self.damage(Finding::not_zero(path, from, to)),
        }
    }

    fn batch(&mut self, at: &FoundBatch) -> ControlFlow<()> {
        if self.options.is_filtered() {
            return ControlFlow::Continue(());
        }
        let kind = match (at.state, at.header.is_marker()) {
            (true, _) => BatchKind::State,
            (false, true) => BatchKind::Marker,
            (false, false) => BatchKind::Batch,
        };
        (self.each)(Row::Batch(BatchRow {
            kind,
            segment: self.segment,
            offset: at.offset,
            len: at.end() - at.offset,
            sequence: at.header.seq,
            durable: at.header.durable,
            sound: at.bodies.is_ok(),
        }))
    }

    fn change(&mut self, at: &FoundBatch, change: ChangeRow) -> ControlFlow<()> {
        if self.options.is_filtered() {
            return ControlFlow::Continue(());
        }
        (self.each)(Row::Change(self.segment, at.offset, change))
    }

    fn state(&mut self, at: &FoundBatch, state: &LogState) -> ControlFlow<()> {
        self.change(at, ChangeRow::HardState(state.hard_state))?;
        match state.mark {
            Some(mark) => self.change(at, ChangeRow::SnapshotMark(mark)),
            None => ControlFlow::Continue(()),
        }
    }

    fn sections(
        &mut self,
        frame: &ReadContext,
        (at, bytes): (&FoundBatch, &[u8]),
        bad: &[EntryId],
    ) -> ControlFlow<()> {
        for what in sections(frame, self.group, (&at.header, bytes)) {
            let section = match what {
                SectionBody::Log(section) => section,
                SectionBody::Create(NewGroup { first, .. }) => {
                    self.change(at, ChangeRow::Created(first))?;
                    continue;
                }
                SectionBody::Destroy => {
                    self.change(at, ChangeRow::Destroyed)?;
                    continue;
                }
                SectionBody::Rewrite(run) => {
                    self.change(at, ChangeRow::Carried(run.first.index, run.last()))?;
                    continue;
                }
                SectionBody::RewriteLost(id, _) => {
                    self.change(at, ChangeRow::Carried(id.index, id.index))?;
                    continue;
                }
                SectionBody::StateRow(..) | SectionBody::Summary(_) => continue,
            };
            let change = match section {
                Section::Entries(run) => {
                    for i in 0..run.count {
                        let id = run.id(run.first.index + Index::from(i));
                        let payload = bytes.get(run.payload(i).0).unwrap_or_default();
                        if self.options.shows(&id) {
                            let sound = !bad.contains(&id);
                            let (segment, offset) = (self.segment, at.offset);
                            let row = EntryRow { id, segment, offset, payload, sound };
                            (self.each)(Row::Entry(row))?;
                        }
                    }
                    continue;
                }
                Section::HardState(hs) => ChangeRow::HardState(hs),
                Section::Meta(slot) => {
                    ChangeRow::Meta(slot.key, slot.class == crate::Class::Promise, slot.body.len())
                }
                Section::TruncateFrom(from) => ChangeRow::TruncateFrom(from),
                Section::TrimBefore(first, _) => ChangeRow::TrimBefore(first),
                Section::Reset(first, _) => ChangeRow::Reset(first),
                Section::SnapshotMark(mark) => ChangeRow::SnapshotMark(mark),
                Section::Refill { id, .. } => ChangeRow::Refill(id),
                Section::AcknowledgeLoss => ChangeRow::AcknowledgeLoss,
                Section::State(_) => continue,
                Section::Unknown => ChangeRow::Unknown,
            };
            self.change(at, change)?;
        }
        ControlFlow::Continue(())
    }
}
