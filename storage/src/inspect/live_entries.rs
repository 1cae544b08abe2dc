//! The window as it counts now: entry by entry, in order, without opening the log.
//!
//! ```text
//!   one quick look ─▶ parts: which segment holds which entries ─▶ Live, Live, Missing, Live, …
//! ```
//!
//! `dump` shows what was written; this shows what it came to: what was truncated, trimmed or written
//! again is left out, and an entry that was refilled has the bytes that refilled it.
//!
//! Above: `diff`, and whoever exports, counts or compares entries. Below: `verify` for the one look,
//! `segment::walk` for the bytes.
//! INVARIANT: indexes rise by one from row to row; what cannot be had is a `Missing` row, never a hole.
//! INVARIANT: memory is one batch, the truncations of one segment, and the list of refills.
//! On a live log it shows the instant of the look: what is written later is not read, and a file that
//! a trim removes meanwhile is missing.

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

/// Refills remembered; entries behind that many are called missing.
const REFILLS_MAX: usize = 1 << 16;

/// An entry that counts.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct LiveEntry<'a> {
    /// Which entry.
    pub id: EntryId,
    /// Its segment.
    pub segment: SegmentId,
    /// Offset of its batch: of the one that refilled it, if one did.
    pub offset: u64,
    /// Sequence of that batch.
    pub sequence: u64,
    /// The CRC that the batch states for its bytes.
    pub crc: u32,
    /// Its bytes.
    pub payload: &'a [u8],
    /// Whether they check.
    pub sound: bool,
    /// Whether they came with a refill.
    pub refilled: bool,
}

/// One row of the window.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Live<'a> {
    /// An entry; its bytes may be bad.
    Entry(LiveEntry<'a>),
    /// Entries that cannot be had, first and last, and why if that was met on the way.
    Missing((Index, Index), Option<Finding>),
}

/// Where the entries of one segment count.
#[derive(Debug)]
struct LiveSegment {
    header: SegmentHeader,
    sealed: Option<u64>,
    /// Nothing at or beyond this offset is read.
    end: u64,
    span: (Index, Index),
    /// It drops entries, perhaps some of its own.
    cuts: bool,
    /// The batch that carried them here, if they were not appended here.
    carried: Option<u64>,
}

/// Where a refill stands.
type RefillLocation = (SegmentId, u64);

/// The window of a log as it was at one look.
#[derive(Debug)]
pub struct Window {
    report: VerifyReport,
    group: GroupNumber,
    span: Option<(Index, Index)>,
    /// In the order of their entries.
    parts: Vec<LiveSegment>,
    refills: BTreeMap<Index, RefillLocation>,
}

impl Window {
    /// Looks at the log in `fs`.
    ///
    /// # Errors
    /// `NotALog`; `Io` where the directory cannot be listed. What else is wrong stands in the report.
    pub fn look(fs: &dyn Fs) -> Result<Self> {
        Self::of_group(fs, None)
    }

    /// Looks at the log of the group with this key, in a directory of many; None stands for the log that every
    /// directory has.
    ///
    /// # Errors
    /// As [`Window::look`]; `Group` where there is no such group.
    pub fn of_group(fs: &dyn Fs, key: Option<u64>) -> Result<Self> {
        let quick = VerifyOptions::new().quick(true).group(key);
        let (report, members) = verify_with_segments(fs, quick, &mut |_| {})?;
        let group = report.number_of(key);
        let logs = || members.iter().map(|member| member.logs.get(&group));
        let window = report.summary.window.or_else(|| estimate(&members, group));
        let mut refills = BTreeMap::new();
        for (member, brought) in members.iter().zip(logs()).rev() {
            for (index, offset) in brought.into_iter().flat_map(|brought| &brought.refills) {
                if refills.len() < REFILLS_MAX {
                    refills.insert(*index, (member.header.id, *offset));
                }
            }
        }
        let places = live_ranges(logs(), window.unwrap_or((0, Index::MAX)));
        let parts =
            places.iter().map(|place| LiveSegment::new(&members[place.segment_pos], group, place));
        let parts = parts.collect();
        let span = window.filter(|(first, next)| first < next).map(|(a, b)| (a, b - 1));
        Ok(Self { report, group, span, parts, refills })
    }

    /// The quick look that it rests on.
    #[must_use]
    pub fn report(&self) -> &VerifyReport {
        &self.report
    }

    /// First and last index; None where it is empty. Where damage hides the window it is what the
    /// segments that can be read let one expect.
    #[must_use]
    pub fn span(&self) -> Option<(Index, Index)> {
        self.span
    }

    /// Goes through the entries with these indexes, as far as the window holds them; `each` may end
    /// it early.
    ///
    /// # Errors
    /// `Io` where a file cannot be read; one that is gone is `Missing`.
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
        let mut show = EntryEmitter { fs, group, refills, each, want: low, high, why: None };
        for part in self.parts.iter().filter(|part| part.span.1 >= low && part.span.0 <= high) {
            if show.part(part)?.is_break() {
                return Ok(());
            }
        }
        let _ = show.missing_before(high.saturating_add(1));
        Ok(())
    }
}

impl LiveSegment {
    fn new(member: &ScannedSegment, group: GroupNumber, place: &LiveRange) -> Self {
        let sealed = member.sealed.map(|sealed| sealed.sealed_len);
        let ended =
            member.scan.as_ref().and_then(|tally| tally.ending).map(|ending| ending.valid_end);
        Self {
            header: member.header,
            sealed,
            end: sealed.or(ended).unwrap_or(u64::MAX),
            span: (place.first, place.next - 1),
            cuts: member
                .logs
                .get(&group)
                .is_some_and(|brought| brought.lowest_truncation.is_some()),
            carried: place.rewritten,
        }
    }
}

/// The window as far as the segments tell, where the newest one cannot be read.
fn estimate(members: &[ScannedSegment], group: GroupNumber) -> Option<(Index, Index)> {
    let logs = || members.iter().filter_map(|member| member.logs.get(&group));
    let first = logs().filter_map(|log| log.initial_range).map(|(first, _)| first).max()?;
    let next = logs().map(|log| log.known_end()).max()?;
    Some((first, next.max(first)))
}

/// A stretch of a segment from which on nothing lower is dropped: where it begins (offset of the
/// batch, number of the section), and the lowest index that is dropped there or behind.
type TruncationPoint = ((u64, usize), Index);

struct EntryEmitter<'a, 'e> {
    fs: &'a dyn Fs,
    group: GroupNumber,
    refills: &'a BTreeMap<Index, RefillLocation>,
    each: &'e mut dyn FnMut(Live<'_>) -> ControlFlow<()>,
    /// The next index to be shown.
    want: Index,
    high: Index,
    /// The last damage that was met.
    why: Option<Finding>,
}

impl EntryEmitter<'_, '_> {
    fn part(&mut self, part: &LiveSegment) -> Result<ControlFlow<()>> {
        let segment = match SegmentFile::open_any(self.fs, part.header.id) {
            Ok(segment) if segment.header == part.header => segment,
            // Trimmed since the look, or another file by now.
            Ok(_) => return Ok(ControlFlow::Continue(())),
            Err(e) if e.is_not_found() => return Ok(ControlFlow::Continue(())),
            Err(e) => return Err(e),
        };
        if let Some(offset) = part.carried {
            return self.carried(&segment, part, offset);
        }
        let (path, frame) = (&segment.path, segment.read_context(part.sealed));
        let cuts = if part.cuts { cuts(&segment, part, self.group)? } else { Vec::new() };
        let mut flow = ControlFlow::Continue(());
        segment.walk(part.sealed, true, |met| {
            let (at, bytes, bad) = match met {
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
            flow = self.batch((part, &frame), (at, bytes), &bad, &cuts);
            flow
        })?;
        Ok(flow)
    }

    fn batch(
        &mut self,
        (part, frame): (&LiveSegment, &ReadContext),
        (at, bytes): (&FoundBatch, &[u8]),
        bad: &[EntryId],
        cuts: &[TruncationPoint],
    ) -> ControlFlow<()> {
        for (number, what) in sections(frame, self.group, (&at.header, bytes)).enumerate() {
            let SectionBody::Log(Section::Entries(run)) = what else { continue };
            let behind = cuts.partition_point(|(place, _)| *place <= (at.offset, number));
            let dropped_from = cuts.get(behind).map_or(Index::MAX, |(_, from)| *from);
            if dropped_from > 0 {
                self.run((part, dropped_from - 1), (at, bytes), &run, Some(bad))?;
            }
        }
        ControlFlow::Continue(())
    }

    /// The entries of a run that count, up to `last`. Those that are `bad` are known, or are found out here.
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

    /// Entries that a batch carried out of an older segment.
    fn carried(
        &mut self,
        segment: &SegmentFile,
        part: &LiveSegment,
        offset: u64,
    ) -> Result<ControlFlow<()>> {
        let frame = segment.read_context(part.sealed);
        let mut source = BufferedReader::new(&*segment.file, frame.end);
        let found = batch_at(&mut source, &frame, offset).map_err(|e| segment.io(e))?;
        let Some(at) = found else {
            let finding = Finding::new(Code::W201, Severity::Error, &segment.path);
            self.why =
                Some(finding.at(offset, 0).with_detail("cannot read the batch they were rewritten to"));
            return Ok(ControlFlow::Continue(()));
        };
        let bytes = source.get(offset, at.header.len()).map_err(|e| segment.io(e))?;
        let mut flow = ControlFlow::Continue(());
        for what in sections(&frame, self.group, (&at.header, bytes)) {
            if let (SectionBody::Rewrite(run), ControlFlow::Continue(())) = (what, flow) {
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

    /// Says that everything up to `index` cannot be had, if that is so.
    fn missing_before(&mut self, index: Index) -> ControlFlow<()> {
        let want = self.want;
        if want >= index {
            return ControlFlow::Continue(());
        }
        self.want = index;
        (self.each)(Live::Missing((want, index - 1), self.why.take()))
    }
}

/// Where a segment drops entries that it may have brought itself, in the order of the file; the index
/// of each is the lowest that is dropped there or behind.
fn cuts(
    segment: &SegmentFile,
    part: &LiveSegment,
    group: GroupNumber,
) -> Result<Vec<TruncationPoint>> {
    let (mut cuts, frame): (Vec<TruncationPoint>, _) =
        (Vec::new(), segment.read_context(part.sealed));
    segment.walk(part.sealed, true, |met| {
        let (at, bytes) = match met {
            WalkEvent::Batch(at, ..) if at.offset >= part.end => return ControlFlow::Break(()),
            WalkEvent::Batch(at, bytes, _) => (at, bytes),
            WalkEvent::BadBody(bad) if bad.only_payloads_bad => (bad.at, bad.bytes),
            _ => return ControlFlow::Continue(()),
        };
        for (number, what) in sections(&frame, group, (&at.header, bytes)).enumerate() {
            match what {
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

/// The batch at `offset` refills the entry `id` of a group: its sequence, the CRC it states, and the bytes.
fn refill(
    fs: &dyn Fs,
    group: GroupNumber,
    (segment, offset): RefillLocation,
    id: EntryId,
) -> Option<(u64, u32, Vec<u8>)> {
    let segment = SegmentFile::open_any(fs, segment).ok()?;
    let frame = segment.read_context(None);
    let mut source = BufferedReader::new(&*segment.file, frame.end);
    let found = batch_at(&mut source, &frame, offset).ok()??;
    let bytes = source.get(offset, found.header.len()).ok()?;
    let bodies = sections(&frame, group, (&found.header, bytes)).filter_map(|what| match what {
        SectionBody::Log(Section::Refill { id: refilled, crc, body }) if refilled == id => {
            Some((crc, body))
        }
        _ => None,
    });
    let (crc, body) = bodies.last()?;
    Some((found.header.seq, crc, bytes.get(body)?.to_vec()))
}
