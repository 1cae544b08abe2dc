//! Yields the records of a log in the order they were written, from the oldest needed segment to
//! the active one. Each batch is followed by its changes and entries. Damage is yielded as a row.
//!
//! The dump shows everything that was written, including entries that a later row truncates. It
//! does not decide whether damage affects live data; `verify` does that.
//!
//! INVARIANT: rows are streamed, so memory use is one batch.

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

/// Selects the rows of a dump. The default selects everything.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct DumpOptions {
    /// Only entries with these indexes.
    pub indexes: Option<RangeInclusive<Index>>,
    /// Only entries of this term.
    pub term: Option<Term>,
    /// Only this segment, even if it is obsolete.
    pub segment: Option<SegmentId>,
    /// Only this many entries from the end of the log.
    pub tail: Option<u64>,
    /// The key of the group to dump, or `None` for the default log (group 0).
    pub group: Option<u64>,
}

impl DumpOptions {
    /// Returns whether an entry filter is set, in which case batch and change rows are omitted.
    fn is_filtered(&self) -> bool {
        self.indexes.is_some() || self.term.is_some() || self.tail.is_some()
    }

    fn shows(&self, id: &EntryId) -> bool {
        self.indexes.as_ref().is_none_or(|indexes| indexes.contains(&id.index))
            && self.term.is_none_or(|term| term == id.term)
    }
}

/// The kind of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BatchKind {
    /// The batch at the start of a segment, which records all log state except the entries.
    State,
    /// A marker, which repeats the hard state and records which batches are durable.
    Marker,
    /// An ordinary batch.
    Batch,
}

impl BatchKind {
    /// Returns the lowercase name used in `wal-tool` output.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::State => "state",
            Self::Marker => "marker",
            Self::Batch => "batch",
        }
    }
}

/// Describes a batch. The rows for its contents follow it.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct BatchRow {
    /// The kind of batch.
    pub kind: BatchKind,
    /// Its segment.
    pub segment: SegmentId,
    /// Its offset in the segment.
    pub offset: u64,
    /// Its length in bytes.
    pub len: u64,
    /// Its sequence number. State and markers repeat the number of the preceding batch.
    pub sequence: u64,
    /// The highest sequence number that it records as durable.
    pub durable: u64,
    /// Whether all its payloads and slot values match their checksums.
    pub sound: bool,
}

/// A change other than an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ChangeRow {
    /// Term, vote and commit.
    HardState(HardState),
    /// A metadata slot update: the key, whether its class is `Promise`, and the value length.
    Meta(u64, bool, usize),
    /// All entries from this index on were dropped.
    TruncateFrom(Index),
    /// All entries before this index were dropped.
    TrimBefore(Index),
    /// All entries were dropped, and the log continues at this index.
    Reset(Index),
    /// A completed snapshot was marked as the current one.
    SnapshotMark(SnapshotMark),
    /// The payload of a faulty entry was replaced with an intact copy.
    Refill(EntryId),
    /// The application acknowledged the possible loss that an open reported.
    AcknowledgeLoss,
    /// The group was created with this first index.
    Created(Index),
    /// The group was removed.
    Destroyed,
    /// This inclusive range of entries was rewritten here, so that an older segment can be deleted.
    Carried(Index, Index),
    /// An unknown section that is flagged as safe to skip.
    Unknown,
}

/// One row of a dump.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Row<'a> {
    /// A batch.
    Batch(BatchRow),
    /// A change: the segment, the offset of its batch, and the change itself.
    Change(SegmentId, u64, ChangeRow),
    /// An entry.
    Entry(EntryRow<'a>),
    /// A damaged region, a missing file, or an unproven tail.
    Damage(Finding),
}

/// An entry and its location.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct EntryRow<'a> {
    /// The id of the entry.
    pub id: EntryId,
    /// Its segment.
    pub segment: SegmentId,
    /// Offset of its batch.
    pub offset: u64,
    /// The payload as read from disk.
    pub payload: &'a [u8],
    /// Whether the payload matches its checksum.
    pub sound: bool,
}

/// Calls `each` for every row of the log in `fs`, until it breaks.
///
/// Returns the report of the initial quick verification. The damage rows of the dump are added to
/// its findings, up to a limit.
///
/// # Errors
/// `NotALog`; `Io` if the directory cannot be listed. Other read errors are in the report.
pub fn dump(
    fs: &dyn Fs,
    options: &DumpOptions,
    each: &mut dyn FnMut(Row<'_>) -> ControlFlow<()>,
) -> Result<VerifyReport> {
    dump_to(fs, options, each).map(|(report, _)| report)
}

/// Like [`dump`], but also returns the position where it stopped, unless `each` broke early.
fn dump_to(
    fs: &dyn Fs,
    options: &DumpOptions,
    each: &mut dyn FnMut(Row<'_>) -> ControlFlow<()>,
) -> Result<(VerifyReport, Option<ResumePoint>)> {
    /// The maximum number of damage rows that are added to the report.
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
    let whole_files: Vec<_> =
        report.findings.iter().filter(|f| f.is_lost_file()).cloned().collect();
    let mut whole_files = whole_files.into_iter().peekable();
    let (mut damage, mut troubles) = (Vec::new(), Vec::new());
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
        let mut emitter =
            RowEmitter { options, group, segment: id, fs, each, findings: &mut damage, live };
        match emitter.segment(segment) {
            Ok((next, stopped)) => (flow, position) = (next, stopped),
            Err(e) => troubles.push(Trouble::new(segment.file.clone(), e)),
        }
        damage.truncate(KEPT_MAX);
    }
    while flow.is_continue()
        && let Some(finding) = whole_files.next()
    {
        flow = each(Row::Damage(finding));
    }
    report.troubles.extend(troubles);
    let known = std::mem::take(&mut report.findings);
    let new = damage.into_iter().filter(|finding| !known.iter().any(|old| old.is_same(finding)));
    report.findings = new.collect();
    report.findings.extend(known);
    Ok((report, position.filter(|_| flow.is_continue())))
}

/// Returns the segments that may hold the selected rows, oldest first.
fn chosen<'a>(report: &'a VerifyReport, options: &DumpOptions) -> Vec<&'a SegmentReport> {
    if let Some(id) = options.segment {
        return report.segments.iter().filter(|segment| segment.id == id).collect();
    }
    let needed = |segment: &&SegmentReport| segment.role != Role::Leftover;
    let mut rows: Vec<&SegmentReport> = report.segments.iter().filter(needed).collect();
    // Skip the segments before the newest one that starts at or below the lowest selected index.
    if let Some(low) = options.indexes.as_ref().map(|indexes| *indexes.start())
        && let Some(at) = rows.iter().rposition(|row| row.begins.is_some_and(|b| b <= low))
    {
        rows.drain(..at);
    }
    rows
}

/// The position after the batch with sequence number `seq`, from which a dump can continue.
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
            // The segment was deleted by a trim after the directory was listed.
            Err(e) if e.is_not_found() => {
                return Ok((ControlFlow::Continue(()), None));
            }
            other => SegmentFile { last_seq: row.last_seq, ..other? },
        };
        let sealed = (row.role == Role::Sealed).then_some(row.end);
        let context = found.read_context(sealed);
        let mut flow = ControlFlow::Continue(());
        let (ending, _) = found.walk(sealed, true, |event| {
            flow = self.on_event((&found.path, &context), event);
            flow
        })?;
        let stopped = ResumePoint { segment: row.id, offset: ending.valid_end, seq: ending.seq };
        if flow.is_continue() && ending.verdict == Verdict::Unproven {
            let severity = if self.live { Severity::Note } else { Severity::Warning };
            let detail = if found.header.recycled && ending.dropped == 0 {
                "the segment is recycled: stale data follows its last batch"
            } else {
                "no later record shows that it was durable"
            };
            let finding = Finding::new(Code::W101, severity, found.path)
                .at(ending.valid_end, ending.dropped)
                .with_verdict(ending.verdict, ending.evidence)
                .with_detail(detail);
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
        (path, context): (&Path, &ReadContext),
        event: WalkEvent<'_>,
    ) -> ControlFlow<()> {
        match event {
            WalkEvent::State(at, stated) => {
                let row = stated.rows.into_iter().find(|row| row.number == self.group);
                let Some(row) = row else { return ControlFlow::Continue(()) };
                self.batch(at)?;
                self.state(at, &row.state)
            }
            WalkEvent::Batch(_, _, group_changes) if !concerns(&group_changes, self.group) => {
                ControlFlow::Continue(())
            }
            WalkEvent::Batch(at, bytes, _) => {
                self.batch(at)?;
                self.sections(context, (at, bytes), &[])
            }
            WalkEvent::BadBody(BadBody {
                at,
                bytes,
                payloads,
                only_payloads_bad,
                evidence,
                ..
            }) => {
                let ours = payloads.iter().filter(|payload| payload.number == self.group);
                let bad: Vec<EntryId> =
                    ours.filter(|_| only_payloads_bad).map(|payload| payload.id).collect();
                if only_payloads_bad && bad.is_empty() && !payloads.is_empty() {
                    // The corrupt payloads belong to other groups.
                    return self.sections(context, (at, bytes), &[]);
                }
                self.batch(at)?;
                self.sections(context, (at, bytes), &bad)?;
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
        context: &ReadContext,
        (at, bytes): (&FoundBatch, &[u8]),
        bad: &[EntryId],
    ) -> ControlFlow<()> {
        for content in sections(context, self.group, (&at.header, bytes)) {
            let section = match content {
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
