//! Yields the records of a log in the order they were written, from the oldest needed segment to
//! the active one. Each batch is followed by its changes and entries. Damage is yielded as a row.
//!
//! The dump shows everything that was written, and marks the entries that are no longer live. It
//! does not decide whether damage affects live data; `verify` does that.
//!
//! INVARIANT: rows are streamed, so memory use is one batch and the truncations of one segment.

mod follow;
mod live;
mod liveness;

use std::ops::{ControlFlow, RangeInclusive};

use self::liveness::Removals;
pub use self::{follow::follow, live::dump_live, liveness::Liveness};

use crate::{
    assess::{
        finding::{Code, Finding, ReadFailure},
        stored_entry::{PayloadRef, StoredEntry},
    },
    batch::{
        Class, EntryRun, Payloads, Section, SnapshotMark,
        groups::{GroupNumber, changes::GroupChanges, rows::StateRow},
    },
    entry::{EntryId, Index, Term},
    envelope::MasterKey,
    error::Result,
    fs::{Dir, Fs},
    hard_state::HardState,
    inspect::{
        changed::{check_exists, is_deleted},
        envelopes::GroupDecoder,
        report::{Role, SegmentReport, VerifyReport},
        verify::{Verified, VerifyOptions, verify_as_summary},
    },
    layout::{SegmentId, segment_name},
    segment::{
        file::SegmentFile,
        scan::FoundBatch,
        verdict::Verdict,
        walk::{BadBody, WalkChecks, WalkEnd, WalkEvent},
    },
};

/// The maximum number of damage rows that are added to the report.
const DAMAGE_MAX: usize = 1000;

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
    /// Only this many live entries from the end of the log.
    pub tail: Option<u64>,
    /// The key of the group to dump, or `None` for the default log (group 0).
    pub group: Option<u64>,
    /// Master keys, one of which must open the log if it is encrypted.
    pub keys: Vec<MasterKey>,
    /// Yield the envelopes of payloads, without decrypting or decompressing them. No key is needed
    /// then. A payload that shares a compressed block has no envelope, and is decompressed anyway.
    pub stored: bool,
}

impl DumpOptions {
    /// Returns these options with `tail` applied to `indexes`.
    fn resolve_tail(&self, report: &VerifyReport) -> Self {
        let mut options = self.clone();
        if let Some((tail, (_, next))) = self.tail.zip(report.summary.window) {
            let from = next.saturating_sub(tail);
            let (low, high) = options.indexes.map_or((0, Index::MAX), |given| given.into_inner());
            options.indexes = Some(low.max(from)..=high);
        }
        options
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
pub struct BatchRow {
    /// The kind of batch.
    pub kind: BatchKind,
    /// Its segment.
    pub segment: SegmentId,
    /// Its offset in the segment.
    pub offset: u64,
    /// Its length in bytes.
    pub len: u64,
    /// The length that it would have without [compression](crate::Options::compression). Entries
    /// that are compressed one by one, as in an encrypted log, count as they are stored.
    pub uncompressed_len: u64,
    /// Its sequence number. State and markers repeat the number of the preceding batch.
    pub sequence: u64,
    /// The highest sequence number that it records as durable.
    pub durable: u64,
    /// Whether all its payloads and slot values match their checksums.
    pub sound: bool,
}

/// A change other than an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeRow {
    /// Term, vote and commit.
    HardState(HardState),
    /// A metadata slot update: the key, whether its class is `Promise`, and the length of the
    /// stored value.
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
pub enum DumpRow<'a> {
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
pub struct EntryRow<'a> {
    /// The id of the entry.
    pub id: EntryId,
    /// Its segment.
    pub segment: SegmentId,
    /// Offset of its batch.
    pub offset: u64,
    /// The offset and the length of the bytes in the segment that store its payload. If that is in
    /// a compressed block, they are those of the block.
    pub stored_at: (u64, u64),
    /// The payload. These are the stored bytes if the entry is not `sound`, or if
    /// [`DumpOptions::stored`] is set. It is empty if its compressed block is damaged.
    pub payload: &'a [u8],
    /// Whether the payload matches its checksum and can be decoded.
    pub sound: bool,
    /// Whether the log still has this entry.
    pub liveness: Liveness,
}

/// Receives each row, and returns whether to continue.
type RowVisitor<'a> = &'a mut dyn FnMut(DumpRow<'_>) -> ControlFlow<()>;

/// Calls `each` for every row of the log in `fs`, until it breaks.
///
/// Returns the report of the initial quick verification. The damage rows of the dump are added to
/// its findings, up to a limit.
///
/// # Errors
/// `NotALog`; `Key`; `Io` if the directory cannot be listed. Other read errors are in the report.
pub fn dump(fs: &dyn Fs, options: &DumpOptions, each: RowVisitor<'_>) -> Result<VerifyReport> {
    dump_to(fs, options, each).map(|(report, ..)| report)
}

/// Like [`dump`], but also returns the position where it stopped, unless `each` broke early,
/// and the emitter to continue with.
fn dump_to<'a>(
    fs: &'a dyn Fs,
    options: &DumpOptions,
    each: RowVisitor<'a>,
) -> Result<(VerifyReport, Option<ResumePoint>, RowEmitter<'a>)> {
    let mut position = None;
    let quick = VerifyOptions::new().quick(true).group(options.group);
    let keys = (!options.stored).then_some(&options.keys[..]);
    let Verified { mut report, assessment, .. } = verify_as_summary(fs, quick, keys, &mut |_| {})?;
    let decoder = GroupDecoder::new(&assessment.codec, report.summary.log_id);
    let mut emitter = RowEmitter {
        fs,
        options: options.resolve_tail(&report),
        group: report.number_of(options.group),
        decoder: decoder.filter(|_| !options.stored),
        each,
        damage: Vec::new(),
        removals: Removals::default(),
    };
    let mut lost_files = report.findings.iter().filter(|finding| finding.is_lost_file()).peekable();
    let mut flow = ControlFlow::Continue(());
    let mut troubles = Vec::new();
    for segment in selected_segments(&report, &emitter.options) {
        while flow.is_continue()
            && let Some(finding) = lost_files.next_if(|finding| finding.file <= segment.file)
        {
            flow = (emitter.each)(DumpRow::Damage(finding.clone()));
        }
        if flow.is_break() || segment.role == Role::Unreadable {
            continue;
        }
        emitter.removals = Removals::after(segment, emitter.group, &assessment, &report);
        let read = emitter.segment(segment, report.lock.is_held());
        let is_stopped = read.as_ref().is_ok_and(ControlFlow::is_break);
        let exists = check_exists(fs, Dir::Root, &segment_name(segment.id));
        match if is_stopped { read } else { exists.and(read) } {
            Ok(ControlFlow::Continue(end)) => position = Some(end),
            Ok(ControlFlow::Break(())) => flow = ControlFlow::Break(()),
            Err(e) => {
                troubles.push(ReadFailure::new(segment.file.clone(), &e));
                if is_deleted(fs, segment.id) {
                    // Following continues in the next segment that exists.
                    position = Some(ResumePoint::past(segment.id));
                }
            }
        }
    }
    if flow.is_continue() {
        flow = lost_files.try_for_each(|finding| (emitter.each)(DumpRow::Damage(finding.clone())));
    }
    add_damage(&mut report, std::mem::take(&mut emitter.damage));
    report.troubles.extend(troubles);
    Ok((report, position.filter(|_| flow.is_continue()), emitter))
}

/// Adds the findings of damage rows that `report` does not have yet.
fn add_damage(report: &mut VerifyReport, mut damage: Vec<Finding>) {
    damage.retain(|finding| {
        !report.findings.iter().any(|known| known.identity() == finding.identity())
    });
    report.findings.splice(..0, damage);
}

/// Returns the segments that may hold the selected rows, oldest first.
fn selected_segments<'a>(
    report: &'a VerifyReport,
    options: &DumpOptions,
) -> Vec<&'a SegmentReport> {
    let is_selected = |row: &&SegmentReport| {
        options.segment.map_or(row.role != Role::Leftover, |id| row.id == id)
    };
    let mut rows: Vec<&SegmentReport> = report.segments.iter().filter(is_selected).collect();
    // Find the newest segment that starts at or below the lowest selected index, and skip all
    // segments before it.
    if let Some(low) = options.indexes.as_ref().map(|indexes| *indexes.start())
        && let Some(at) = rows.iter().rposition(|row| row.begins.is_some_and(|b| b <= low))
    {
        rows.drain(..at);
    }
    rows
}

/// The position after the batch with sequence number `seq`, from which a dump can continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ResumePoint {
    segment: SegmentId,
    offset: u64,
    seq: u64,
    /// Whether damage starts at `offset`, and has been emitted.
    is_at_damage: bool,
}

impl ResumePoint {
    const fn past(segment: SegmentId) -> Self {
        Self { segment, offset: u64::MAX, seq: 0, is_at_damage: false }
    }

    fn after(segment: SegmentId, ending: &WalkEnd) -> Self {
        let is_at_damage = ending.verdict == Verdict::Corrupt;
        Self { segment, offset: ending.valid_end, seq: ending.seq, is_at_damage }
    }
}

/// The point to continue from, unless the caller has stopped the dump.
type Polled = Result<ControlFlow<(), ResumePoint>>;

/// Turns the events of segment walks into rows.
struct RowEmitter<'a> {
    fs: &'a dyn Fs,
    options: DumpOptions,
    group: GroupNumber,
    decoder: Option<GroupDecoder>,
    each: RowVisitor<'a>,
    /// The findings of the damage rows emitted so far, up to the limit for a report.
    damage: Vec<Finding>,
    /// What has removed entries of the current segment.
    removals: Removals,
}

impl RowEmitter<'_> {
    fn segment(&mut self, row: &SegmentReport, is_live: bool) -> Polled {
        let file = SegmentFile::open(self.fs, row.id)?.corrected(&row.corrections);
        let file = SegmentFile { last_seq: row.last_seq, ..file };
        let sealed_len = (row.role == Role::Sealed).then_some(row.end);
        self.removals.read_truncations(&file, sealed_len, self.group)?;
        let (mut flow, ending) = self.walk(&file, sealed_len, 0)?;
        if flow.is_continue() && ending.verdict == Verdict::Unproven {
            flow = self.damage(Finding::unproven_tail(&file.path, &file.header, &ending, is_live));
        }
        Ok(flow.map_continue(|()| ResumePoint::after(row.id, &ending)))
    }

    /// Emits the batches and the damage that start at or after the offset `from`.
    fn walk(
        &mut self,
        file: &SegmentFile,
        sealed_len: Option<u64>,
        from: u64,
    ) -> Result<(ControlFlow<()>, WalkEnd)> {
        let mut flow = ControlFlow::Continue(());
        let (ending, _) = file.walk(sealed_len, WalkChecks::Thorough, |event| {
            if !matches!(event, WalkEvent::State(..) | WalkEvent::Batch(..))
                && is_deleted(self.fs, file.header.id)
            {
                return ControlFlow::Break(());
            }
            if start_offset(&event) >= from {
                flow = self.on_event(file, event);
            }
            flow
        })?;
        Ok((flow, ending))
    }

    fn on_event(&mut self, file: &SegmentFile, event: WalkEvent<'_>) -> ControlFlow<()> {
        let segment = file.header.id;
        let path = &file.path;
        let group = self.group;
        match event {
            WalkEvent::State(at, state) => {
                for StateRow { state, .. } in state.rows.iter().filter(|row| row.number == group) {
                    self.batch(segment, at, at.header.len())?;
                    let mark = state.mark.map(ChangeRow::SnapshotMark);
                    for change in [ChangeRow::HardState(state.hard_state)].into_iter().chain(mark) {
                        self.emit_unfiltered(DumpRow::Change(segment, at.offset, change))?;
                    }
                }
                ControlFlow::Continue(())
            }
            WalkEvent::Batch(at, bytes, changes) if concerns(&changes, group) => {
                self.batch(segment, at, file.header.format.unpacked_len(&at.header, bytes))?;
                self.sections(file, at, bytes)
            }
            WalkEvent::Batch(..) => ControlFlow::Continue(()),
            WalkEvent::BadBody(bad) => self.bad_body(file, &bad),
            WalkEvent::Gap(gap) => self.damage(Finding::gap(path, &gap)),
            WalkEvent::MarkersMissing { from, to, evidence } => {
                self.damage(Finding::markers_missing(path, from, to, evidence))
            }
            WalkEvent::NotZero { from, to } => {
                self.damage(Finding::nonzero_padding(path, from, to))
            }
        }
    }

    fn bad_body(&mut self, file: &SegmentFile, bad: &BadBody<'_>) -> ControlFlow<()> {
        let BadBody { at, bytes, only_payloads_bad, evidence, .. } = *bad;
        let own = bad.payloads.iter().filter(|bad| only_payloads_bad && bad.number == self.group);
        let ids: Vec<EntryId> = own.map(|payload| payload.id).collect();
        if only_payloads_bad && ids.is_empty() && !bad.payloads.is_empty() {
            // The corrupt payloads belong to other groups.
            return self.sections(file, at, bytes);
        }
        // For State, the next event has the rows.
        if !at.state {
            self.batch(file.header.id, at, file.header.format.unpacked_len(&at.header, bytes))?;
            self.sections(file, at, bytes)?;
        }
        let ends = ids.first().zip(ids.last());
        let code = if ends.is_some() { Code::W202 } else { Code::W201 };
        let finding = Finding::bad_body(code, &file.path, at, evidence)
            .entries(ends.map(|(a, b)| (a.index, b.index)), ends.map(|(a, _)| a.term));
        self.damage(finding.with_detail(format!("{} bad payloads", ids.len())))
    }

    fn damage(&mut self, finding: Finding) -> ControlFlow<()> {
        if self.damage.len() < DAMAGE_MAX {
            self.damage.push(finding.clone());
        }
        debug_assert!(self.damage.len() <= DAMAGE_MAX, "{} findings were kept", self.damage.len());
        (self.each)(DumpRow::Damage(finding))
    }

    /// Emits a batch or change row, unless an entry filter is set.
    fn emit_unfiltered(&mut self, row: DumpRow<'_>) -> ControlFlow<()> {
        let DumpOptions { indexes, term, tail, .. } = &self.options;
        let is_filtered = indexes.is_some() || term.is_some() || tail.is_some();
        if is_filtered { ControlFlow::Continue(()) } else { (self.each)(row) }
    }

    fn batch(&mut self, segment: SegmentId, at: &FoundBatch, plain_len: usize) -> ControlFlow<()> {
        let kind = match (at.state, at.header.is_marker()) {
            (true, _) => BatchKind::State,
            (false, true) => BatchKind::Marker,
            (false, false) => BatchKind::Batch,
        };
        self.emit_unfiltered(DumpRow::Batch(BatchRow {
            kind,
            segment,
            offset: at.offset,
            len: at.end() - at.offset,
            uncompressed_len: plain_len as u64,
            sequence: at.header.seq,
            durable: at.header.durable,
            sound: at.bodies.is_ok(),
        }))
    }

    fn sections(&mut self, file: &SegmentFile, at: &FoundBatch, bytes: &[u8]) -> ControlFlow<()> {
        let mut payloads = Payloads::of(bytes);
        for (number, section) in file.sections_of(self.group, at, bytes).enumerate() {
            self.removals.advance_to((at.offset, number));
            if let Section::Entries(run) = section {
                self.entries(file, at, &mut payloads, &run)?;
            } else if let Some(change) = ChangeRow::of(section) {
                self.emit_unfiltered(DumpRow::Change(file.header.id, at.offset, change))?;
            }
        }
        ControlFlow::Continue(())
    }

    fn entries(
        &mut self,
        file: &SegmentFile,
        at: &FoundBatch,
        payloads: &mut Payloads<'_>,
        run: &EntryRun<'_>,
    ) -> ControlFlow<()> {
        let segment = file.header.id;
        let offset = at.offset;
        for i in 0..run.count {
            let index = run.first.index + Index::from(i);
            let liveness = self.removals.liveness(index);
            let is_omitted = self.options.tail.is_some() && liveness != Liveness::Live;
            if is_omitted || !self.options.shows(&run.id(index)) {
                continue;
            }
            let in_batch = payloads.stored_range(run.payload(i).0);
            let stored_at = (offset + in_batch.start as u64, in_batch.len() as u64);
            let stored = StoredEntry::read(at, payloads, PayloadRef::in_run(run, i));
            let StoredEntry { id, payload, is_intact: sound, .. } = stored;
            let row = EntryRow { id, segment, offset, stored_at, payload, sound, liveness };
            // A corrupt payload cannot be decoded, so it is shown as it is stored.
            match &self.decoder.as_mut().filter(|_| sound).map(|decoder| decoder.decode(&stored)) {
                None => (self.each)(DumpRow::Entry(row))?,
                Some(Some(payload)) => (self.each)(DumpRow::Entry(EntryRow { payload, ..row }))?,
                Some(None) => {
                    (self.each)(DumpRow::Entry(EntryRow { sound: false, ..row }))?;
                    self.damage(Finding::invalid_envelope(&file.path, at, id))?;
                }
            }
        }
        ControlFlow::Continue(())
    }
}

impl ChangeRow {
    /// Converts a section. Returns `None` for entries, State rows and summaries.
    fn of(section: Section<'_>) -> Option<Self> {
        Some(match section {
            Section::Create(created) => Self::Created(created.first),
            Section::Destroy => Self::Destroyed,
            Section::Rewrite(run) => Self::Carried(run.first.index, run.last()),
            Section::RewriteLost(id, _) => Self::Carried(id.index, id.index),
            Section::HardState(hard_state) => Self::HardState(hard_state),
            Section::Meta(slot) => Self::Meta(slot.key, slot.class == Class::Promise, slot.len()),
            Section::TruncateFrom(from) => Self::TruncateFrom(from),
            Section::TrimBefore(first, _) => Self::TrimBefore(first),
            Section::Reset(first, _) => Self::Reset(first),
            Section::SnapshotMark(mark) => Self::SnapshotMark(mark),
            Section::Refill { id, .. } => Self::Refill(id),
            Section::AcknowledgeLoss => Self::AcknowledgeLoss,
            Section::Unknown => Self::Unknown,
            Section::Entries(_) | Section::State(_) | Section::Summary(_) => return None,
        })
    }
}

/// Returns whether a batch changes `group` or is a marker, which applies to all groups.
fn concerns(changes: &GroupChanges, group: GroupNumber) -> bool {
    match changes {
        GroupChanges::Writes(all) => all.iter().any(|change| change.number == group),
        GroupChanges::Rewritten(all) => all.iter().any(|record| record.number() == group),
        GroupChanges::Marker(_) => true,
    }
}

fn start_offset(event: &WalkEvent<'_>) -> u64 {
    match event {
        WalkEvent::State(at, _) | WalkEvent::Batch(at, ..) => at.offset,
        WalkEvent::BadBody(bad) => bad.at.offset,
        WalkEvent::Gap(gap) => gap.from,
        WalkEvent::MarkersMissing { from, .. } | WalkEvent::NotZero { from, .. } => *from,
    }
}
