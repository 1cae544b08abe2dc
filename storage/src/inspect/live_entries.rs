//! Iterates over the live entries of a log in index order, without opening the log.
//!
//! A quick verification determines which segment holds which entries. Unlike `dump`, which shows
//! everything that was written, this omits truncated, trimmed and superseded copies, and returns
//! the new payload of a refilled entry.
//!
//! If the log is in use, the result reflects the time of that verification. Later writes are not
//! read, and entries in a segment that is deleted in the meantime are reported as missing.
//!
//! INVARIANT: rows cover consecutive indexes. Unreadable entries yield a `Missing` row.
//! INVARIANT: memory use is one batch, the truncations of one segment, and the list of refills.

use std::{
    collections::BTreeMap,
    ops::{ControlFlow, RangeInclusive},
};

use crate::{
    batch::{
        EntryRun, Section,
        groups::{GroupNumber, read::SectionBody},
    },
    entry::{EntryId, Index},
    error::Result,
    fs::Fs,
    inspect::{
        contribution::{LiveRange, live_ranges},
        finding::{Code, Finding, Severity},
        group_filter::sections,
        prefetch::ScannedSegment,
        report::VerifyReport,
        verify::{VerifyOptions, verify_with_segments},
    },
    layout::SegmentId,
    segment::{
        file::SegmentFile,
        header::SegmentHeader,
        scan::{BufferedReader, FoundBatch, ReadContext, batch_at},
        verdict::Verdict,
        walk::{BadBody, WalkEvent},
    },
};

/// The maximum number of refills that are tracked. Further refills are ignored.
const REFILLS_MAX: usize = 1 << 16;

/// A live entry: one that has been neither truncated nor trimmed.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct LiveEntry<'a> {
    /// The id of the entry.
    pub id: EntryId,
    /// The segment that holds its payload.
    pub segment: SegmentId,
    /// The offset of its batch or, if it was refilled, of the refill batch.
    pub offset: u64,
    /// The sequence number of that batch.
    pub sequence: u64,
    /// The payload checksum stored in that batch.
    pub crc: u32,
    /// The payload as read from disk.
    pub payload: &'a [u8],
    /// Whether the payload matches its checksum.
    pub sound: bool,
    /// Whether the payload comes from a refill, which replaced a corrupt one.
    pub refilled: bool,
}

/// An item yielded by [`Window::entries`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Live<'a> {
    /// An entry. Its payload may be corrupt; see [`LiveEntry::sound`].
    Entry(LiveEntry<'a>),
    /// The first and last index of a range of unreadable entries, and the cause if it was found.
    Missing((Index, Index), Option<Finding>),
}

/// A range of live entries and the segment that holds it.
#[derive(Debug)]
struct LiveSegment {
    header: SegmentHeader,
    sealed: Option<u64>,
    /// Nothing at or beyond this offset is read.
    end: u64,
    span: (Index, Index),
    /// The segment contains truncations, which may drop entries appended in the same segment.
    cuts: bool,
    /// The offset of the batch to which the entries were rewritten, or `None` if they were
    /// appended.
    rewritten_at: Option<u64>,
}

/// The segment and offset of a refill batch.
type RefillLocation = (SegmentId, u64);

/// A point-in-time, read-only view of the live entries of a log.
#[derive(Debug)]
pub struct Window {
    report: VerifyReport,
    group: GroupNumber,
    span: Option<(Index, Index)>,
    /// Sorted by entry index.
    parts: Vec<LiveSegment>,
    refills: BTreeMap<Index, RefillLocation>,
}

impl Window {
    /// Creates a view of the log in `fs`, based on a quick verification.
    ///
    /// # Errors
    /// `NotALog`; `Io` if the directory cannot be listed. Other problems are in [`Window::report`].
    pub fn look(fs: &dyn Fs) -> Result<Self> {
        Self::of_group(fs, None)
    }

    /// Creates a view of the group with this key, or of the default log (group 0) if `None`.
    ///
    /// # Errors
    /// As [`Window::look`]; `Group` if the group does not exist.
    pub fn of_group(fs: &dyn Fs, key: Option<u64>) -> Result<Self> {
        let quick = VerifyOptions::new().quick(true).group(key);
        let (report, segments) = verify_with_segments(fs, quick, &mut |_| {})?;
        let group = report.number_of(key);
        let logs = || segments.iter().map(|scanned| scanned.logs.get(&group));
        let window = report.summary.window.or_else(|| estimate(&segments, group));
        let mut refills = BTreeMap::new();
        for (scanned, contribution) in segments.iter().zip(logs()).rev() {
            for (index, offset) in
                contribution.into_iter().flat_map(|contribution| &contribution.refills)
            {
                if refills.len() < REFILLS_MAX {
                    refills.insert(*index, (scanned.header.id, *offset));
                }
            }
        }
        let places = live_ranges(logs(), window.unwrap_or((0, Index::MAX)));
        let parts =
            places.iter().map(|place| LiveSegment::new(&segments[place.segment_pos], group, place));
        let parts = parts.collect();
        let span = window.filter(|(first, next)| first < next).map(|(a, b)| (a, b - 1));
        Ok(Self { report, group, span, parts, refills })
    }

    /// Returns the report of the quick verification on which this view is based.
    #[must_use]
    pub fn report(&self) -> &VerifyReport {
        &self.report
    }

    /// Returns the first and last index, or `None` if the log is empty. If damage hides the index
    /// range, it is estimated from the readable segments.
    #[must_use]
    pub fn span(&self) -> Option<(Index, Index)> {
        self.span
    }

    /// Calls `each` for the live entries in `indexes`, in order, until it breaks.
    ///
    /// # Errors
    /// `Io` if a file cannot be read. A deleted file yields [`Live::Missing`] instead.
    pub fn entries(
        &self,
        fs: &dyn Fs,
        indexes: RangeInclusive<Index>,
        each: &mut dyn FnMut(Live<'_>) -> ControlFlow<()>,
    ) -> Result<()> {
        let Some((first, last)) = self.span() else { return Ok(()) };
        let (low, high) = (first.max(*indexes.start()), last.min(*indexes.end()));
        if low > high {
            return Ok(());
        }
        let (group, refills) = (self.group, &self.refills);
        let mut emitter = EntryEmitter { fs, group, refills, each, want: low, high, why: None };
        for part in self.parts.iter().filter(|part| part.span.1 >= low && part.span.0 <= high) {
            if emitter.part(part)?.is_break() {
                return Ok(());
            }
        }
        let _ = emitter.missing_before(high.saturating_add(1));
        Ok(())
    }
}

impl LiveSegment {
    fn new(scanned: &ScannedSegment, group: GroupNumber, place: &LiveRange) -> Self {
        let sealed = scanned.sealed.map(|sealed| sealed.sealed_len);
        let ended =
            scanned.scan.as_ref().and_then(|scan| scan.ending).map(|ending| ending.valid_end);
        Self {
            header: scanned.header,
            sealed,
            end: sealed.or(ended).unwrap_or(u64::MAX),
            span: (place.first, place.next - 1),
            cuts: scanned
                .logs
                .get(&group)
                .is_some_and(|contribution| contribution.lowest_truncation.is_some()),
            rewritten_at: place.rewritten,
        }
    }
}

/// Estimates the index range from the readable segments, for when the newest State is unreadable.
fn estimate(segments: &[ScannedSegment], group: GroupNumber) -> Option<(Index, Index)> {
    let logs = || segments.iter().filter_map(|scanned| scanned.logs.get(&group));
    let first = logs().filter_map(|log| log.initial_range).map(|(first, _)| first).max()?;
    let next = logs().map(|log| log.known_end()).max()?;
    Some((first, next.max(first)))
}

/// The position of a truncation (batch offset and section number), and the lowest index that it or
/// any later truncation in the segment drops.
type TruncationPoint = ((u64, usize), Index);

struct EntryEmitter<'a, 'e> {
    fs: &'a dyn Fs,
    group: GroupNumber,
    refills: &'a BTreeMap<Index, RefillLocation>,
    each: &'e mut dyn FnMut(Live<'_>) -> ControlFlow<()>,
    /// The next index to emit.
    want: Index,
    high: Index,
    /// The most recent damage, reported as the cause of the next missing range.
    why: Option<Finding>,
}

impl EntryEmitter<'_, '_> {
    fn part(&mut self, part: &LiveSegment) -> Result<ControlFlow<()>> {
        let segment = match SegmentFile::open_any(self.fs, part.header.id) {
            Ok(segment) if segment.header == part.header => segment,
            // The segment was deleted or replaced after the view was created.
            Ok(_) => return Ok(ControlFlow::Continue(())),
            Err(e) if e.is_not_found() => return Ok(ControlFlow::Continue(())),
            Err(e) => return Err(e),
        };
        if let Some(offset) = part.rewritten_at {
            return self.emit_rewritten(&segment, part, offset);
        }
        let (path, context) = (&segment.path, segment.read_context(part.sealed));
        let cuts = if part.cuts { cuts(&segment, part, self.group)? } else { Vec::new() };
        let mut flow = ControlFlow::Continue(());
        segment.walk(part.sealed, true, |event| {
            let (at, bytes, bad) = match event {
                WalkEvent::Batch(at, ..) if at.offset >= part.end => return ControlFlow::Break(()),
                WalkEvent::Batch(at, bytes, _) => (at, bytes, Vec::new()),
                WalkEvent::BadBody(bad) if bad.only_payloads_bad => {
                    let ours = bad.payloads.iter().filter(|payload| payload.number == self.group);
                    (bad.at, bad.bytes, ours.map(|payload| payload.id).collect())
                }
                WalkEvent::Gap(gap) => {
                    self.why = Some(Finding::gap(path, &gap));
                    return ControlFlow::Continue(());
                }
                WalkEvent::BadBody(BadBody { at, evidence, .. }) => {
                    self.why = Some(
                        Finding::new(Code::W201, Severity::Error, path)
                            .at(at.offset, at.end() - at.offset)
                            .with_verdict(Verdict::Corrupt, evidence),
                    );
                    return ControlFlow::Continue(());
                }
                WalkEvent::State(..)
                | WalkEvent::MarkersMissing { .. }
                | WalkEvent::NotZero { .. } => {
                    return ControlFlow::Continue(());
                }
            };
            flow = self.batch((part, &context), (at, bytes), &bad, &cuts);
            flow
        })?;
        Ok(flow)
    }

    fn batch(
        &mut self,
        (part, context): (&LiveSegment, &ReadContext),
        (at, bytes): (&FoundBatch, &[u8]),
        bad: &[EntryId],
        cuts: &[TruncationPoint],
    ) -> ControlFlow<()> {
        for (number, content) in sections(context, self.group, (&at.header, bytes)).enumerate() {
            let SectionBody::Log(Section::Entries(run)) = content else { continue };
            let later = cuts.partition_point(|(place, _)| *place <= (at.offset, number));
            let dropped_from = cuts.get(later).map_or(Index::MAX, |(_, from)| *from);
            if dropped_from > 0 {
                self.run((part, dropped_from - 1), (at, bytes), &run, Some(bad))?;
            }
        }
        ControlFlow::Continue(())
    }

    /// Emits the live entries of `run` up to index `last`. `bad` lists the corrupt payloads; if it
    /// is `None`, the checksums are verified here.
    fn run(
        &mut self,
        (part, last): (&LiveSegment, Index),
        (at, bytes): (&FoundBatch, &[u8]),
        run: &EntryRun<'_>,
        bad: Option<&[EntryId]>,
    ) -> ControlFlow<()> {
        let from = run.first.index.max(part.span.0).max(self.want);
        let to = run.last().min(part.span.1).min(self.high).min(last);
        if from > to {
            return ControlFlow::Continue(());
        }
        self.missing_before(from)?;
        for index in from..=to {
            // INVARIANT: a run holds at most 2^32 entries, and `index` is one of them.
            let i = u32::try_from(index - run.first.index).unwrap_or(u32::MAX);
            let (body, crc) = run.payload(i);
            let (id, payload) = (run.id(index), bytes.get(body).unwrap_or_default());
            let entry = LiveEntry {
                id,
                segment: part.header.id,
                offset: at.offset,
                sequence: at.header.seq,
                crc,
                payload,
                sound: bad
                    .map_or_else(|| crc32fast::hash(payload) == crc, |bad| !bad.contains(&id)),
                refilled: false,
            };
            self.want = index.saturating_add(1);
            self.entry(entry)?;
        }
        ControlFlow::Continue(())
    }

    /// Emits the entries of the rewrite batch at `offset`.
    fn emit_rewritten(
        &mut self,
        segment: &SegmentFile,
        part: &LiveSegment,
        offset: u64,
    ) -> Result<ControlFlow<()>> {
        let context = segment.read_context(part.sealed);
        let mut source = BufferedReader::new(&*segment.file, context.end);
        let found = batch_at(&mut source, &context, offset).map_err(|e| segment.io(e))?;
        let Some(at) = found else {
            let finding = Finding::new(Code::W201, Severity::Error, &segment.path);
            self.why = Some(
                finding.at(offset, 0).with_detail("cannot read the batch they were rewritten to"),
            );
            return Ok(ControlFlow::Continue(()));
        };
        let bytes = source.get(offset, at.header.len()).map_err(|e| segment.io(e))?;
        let mut flow = ControlFlow::Continue(());
        for content in sections(&context, self.group, (&at.header, bytes)) {
            if let (SectionBody::Rewrite(run), ControlFlow::Continue(())) = (content, flow) {
                flow = self.run((part, Index::MAX), (&at, bytes), &run, None);
            }
        }
        Ok(flow)
    }

    fn entry(&mut self, entry: LiveEntry<'_>) -> ControlFlow<()> {
        let place = self.refills.get(&entry.id.index);
        if let Some(&at) = place.filter(|at| **at > (entry.segment, entry.offset))
            && let Some((sequence, crc, payload)) = refill(self.fs, self.group, at, entry.id)
        {
            let payload = payload.as_slice();
            return (self.each)(Live::Entry(LiveEntry {
                id: entry.id,
                segment: at.0,
                offset: at.1,
                sequence,
                crc,
                payload,
                sound: crc32fast::hash(payload) == crc,
                refilled: true,
            }));
        }
        (self.each)(Live::Entry(entry))
    }

    /// Emits a `Missing` row for any entries before `index` that have not been emitted.
    fn missing_before(&mut self, index: Index) -> ControlFlow<()> {
        let want = self.want;
        if want >= index {
            return ControlFlow::Continue(());
        }
        self.want = index;
        (self.each)(Live::Missing((want, index - 1), self.why.take()))
    }
}

/// Returns the group's truncations and resets in a segment, in file order. See [`TruncationPoint`].
fn cuts(
    segment: &SegmentFile,
    part: &LiveSegment,
    group: GroupNumber,
) -> Result<Vec<TruncationPoint>> {
    let (mut cuts, context): (Vec<TruncationPoint>, _) =
        (Vec::new(), segment.read_context(part.sealed));
    segment.walk(part.sealed, true, |event| {
        let (at, bytes) = match event {
            WalkEvent::Batch(at, ..) if at.offset >= part.end => return ControlFlow::Break(()),
            WalkEvent::Batch(at, bytes, _) => (at, bytes),
            WalkEvent::BadBody(bad) if bad.only_payloads_bad => (bad.at, bad.bytes),
            _ => return ControlFlow::Continue(()),
        };
        for (number, content) in sections(&context, group, (&at.header, bytes)).enumerate() {
            match content {
                SectionBody::Log(Section::TruncateFrom(from)) => {
                    cuts.push(((at.offset, number), from))
                }
                SectionBody::Log(Section::Reset(..)) => cuts.push(((at.offset, number), 0)),
                _ => {}
            }
        }
        ControlFlow::Continue(())
    })?;
    let mut lowest = Index::MAX;
    for (_, from) in cuts.iter_mut().rev() {
        lowest = lowest.min(*from);
        *from = lowest;
    }
    Ok(cuts)
}

/// Reads the refill of entry `id` from the batch at `offset`. Returns the batch's sequence number,
/// the stored CRC and the payload.
fn refill(
    fs: &dyn Fs,
    group: GroupNumber,
    (segment, offset): RefillLocation,
    id: EntryId,
) -> Option<(u64, u32, Vec<u8>)> {
    let segment = SegmentFile::open_any(fs, segment).ok()?;
    let context = segment.read_context(None);
    let mut source = BufferedReader::new(&*segment.file, context.end);
    let found = batch_at(&mut source, &context, offset).ok()??;
    let bytes = source.get(offset, found.header.len()).ok()?;
    let bodies =
        sections(&context, group, (&found.header, bytes)).filter_map(|content| match content {
            SectionBody::Log(Section::Refill { id: refilled, crc, body }) if refilled == id => {
                Some((crc, body))
            }
            _ => None,
        });
    let (crc, body) = bodies.last()?;
    Some((found.header.seq, crc, bytes.get(body)?.to_vec()))
}
