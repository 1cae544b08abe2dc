//! Iterates over the live entries of a log in index order, without opening the log.
//!
//! A quick verification determines which segment holds which entries. Unlike `dump`, which shows
//! everything that was written, this omits truncated, trimmed and superseded copies, and returns
//! the new payload of a refilled entry.
//!
//! If the log is in use, the result reflects the time of that verification. Later writes are not
//! read, and entries in a segment that is deleted in the meantime are reported as missing.
//!
//! INVARIANT: the yielded items cover consecutive indexes. Unreadable entries yield
//! `LiveItem::Missing`.
//! INVARIANT: an entry that a lost batch may have replaced is missing too. The [`Ledger`] decides
//! this, as it does for a repair. It is read only if a truncation may be lost.
//! INVARIANT: memory use is one batch, the truncations of one segment, the list of refills, and
//! that ledger.

use std::{
    collections::BTreeMap,
    ops::{ControlFlow, RangeInclusive},
};

use crate::{
    batch::{Section, groups::GroupNumber},
    entry::{EntryId, Index},
    envelope::{Codec, MasterKey},
    error::{Error, Result, unless_lost},
    fs::Fs,
    inspect::{
        contribution::{LiveRange, REFILLS_MAX, live_ranges},
        envelopes::GroupDecoder,
        finding::{Code, Finding},
        ledger::{EntryStatus, Ledger, Origin},
        prefetch::ScannedSegment,
        report::VerifyReport,
        salvage::read_ledger,
        stored_entry::StoredEntry,
        verify::{Verified, VerifyOptions, verify_with_segments},
    },
    layout::SegmentId,
    segment::{file::SegmentFile, header::SegmentHeader, scan::FoundBatch, walk::WalkEvent},
};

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
    /// The checksum that the batch records for `payload`.
    pub crc: u32,
    /// The payload. These are the stored bytes if the entry is not `sound`.
    pub payload: &'a [u8],
    /// Whether the payload matches its checksum and can be decoded.
    pub sound: bool,
    /// Whether the payload comes from a refill, which replaced a corrupt one.
    pub refilled: bool,
    pub(super) plaintext: Plaintext,
}

impl<'a> LiveEntry<'a> {
    /// Describes an entry of `batch`, assuming that its stored bytes are the plaintext.
    fn new(stored: &StoredEntry<'a>, segment: SegmentId, batch: &FoundBatch) -> Self {
        let StoredEntry { id, payload, crc, is_intact: sound, .. } = *stored;
        let offset = batch.offset;
        let sequence = batch.header.seq;
        let plaintext = Plaintext { len: Some(payload.len()), crc: Some(crc) };
        Self { id, segment, offset, sequence, crc, payload, sound, refilled: false, plaintext }
    }
}

/// What is known about the payload that the application wrote, even if it is unreadable now.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Plaintext {
    pub(super) len: Option<usize>,
    pub(super) crc: Option<u32>,
}

/// An item yielded by [`LiveEntries::entries`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum LiveItem<'a> {
    /// An entry. Its payload may be corrupt; see [`LiveEntry::sound`].
    Entry(LiveEntry<'a>),
    /// The first and last index of a range of unreadable entries, and the cause if it was found.
    Missing((Index, Index), Option<Finding>),
}

/// A segment as it was when the view was created.
#[derive(Debug)]
struct SegmentView {
    header: SegmentHeader,
    sealed: Option<u64>,
    /// Nothing at or beyond this offset is read.
    end: u64,
    /// The segment contains truncations, which may drop entries appended in the same segment.
    has_truncations: bool,
}

/// The segment and offset of a refill batch.
type RefillLocation = (SegmentId, u64);

/// A point-in-time, read-only view of the live entries of a log.
#[derive(Debug)]
pub struct LiveEntries {
    report: VerifyReport,
    codec: Codec,
    group: GroupNumber,
    span: Option<(Index, Index)>,
    /// Sorted by entry index.
    ranges: Vec<LiveRange>,
    /// The segments of the chain, newest first.
    segments: Vec<SegmentView>,
    refills: BTreeMap<Index, RefillLocation>,
}

impl LiveEntries {
    /// Creates a view of the log in `fs`, based on a quick verification.
    ///
    /// # Errors
    /// `NotALog`; `Io` if the directory cannot be listed. `Key` if the log is encrypted. Other
    /// problems are in [`LiveEntries::report`].
    pub fn new(fs: &dyn Fs) -> Result<Self> {
        Self::of_group(fs, None)
    }

    /// Creates a view of the group with this key, or of the default log (group 0) if `None`.
    ///
    /// # Errors
    /// As [`LiveEntries::new`]; `Group` if the group does not exist.
    pub fn of_group(fs: &dyn Fs, key: Option<u64>) -> Result<Self> {
        Self::with_keys(fs, key, &[])
    }

    /// Like [`LiveEntries::of_group`], for a log that may be encrypted. `keys` is ignored if it is
    /// not.
    ///
    /// # Errors
    /// As [`LiveEntries::of_group`], but `Key` only if the log's master key is not in `keys`.
    pub fn with_keys(fs: &dyn Fs, key: Option<u64>, keys: &[MasterKey]) -> Result<Self> {
        let quick = VerifyOptions::new().quick(true).group(key);
        let Verified { report, segments, codec } =
            verify_with_segments(fs, quick, Some(keys), &mut |_| {})?;
        let group = report.number_of(key);
        let logs = || segments.iter().map(|scanned| scanned.logs.get(&group));
        let window = report.summary.window.or_else(|| estimate(&segments, group));
        let mut refills = BTreeMap::new();
        for (scanned, log) in segments.iter().zip(logs()).rev() {
            for &(index, offset) in log.into_iter().flat_map(|log| &log.refills) {
                if refills.len() < REFILLS_MAX {
                    refills.insert(index, (scanned.header.id, offset));
                }
            }
        }
        debug_assert!(refills.len() <= REFILLS_MAX, "{} refills are tracked", refills.len());
        let ranges = live_ranges(logs(), window.map_or(0..Index::MAX, |(first, next)| first..next));
        let segments = segments.iter().map(|scanned| SegmentView::new(scanned, group)).collect();
        let span = window.filter(|(first, next)| first < next).map(|(a, b)| (a, b - 1));
        Ok(Self { report, codec, group, span, ranges, segments, refills })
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
    /// `Io` if a file cannot be read. A deleted file yields [`LiveItem::Missing`] instead.
    pub fn entries(
        &self,
        fs: &dyn Fs,
        indexes: RangeInclusive<Index>,
        each: &mut dyn FnMut(LiveItem<'_>) -> ControlFlow<()>,
    ) -> Result<()> {
        let Some((first, last)) = self.span() else { return Ok(()) };
        let low = first.max(*indexes.start());
        let high = last.min(*indexes.end());
        if low > high {
            return Ok(());
        }
        let mut emitter = EntryEmitter {
            fs,
            window: self,
            decoder: GroupDecoder::new(&self.codec, self.report.summary.log_id),
            each,
            next: low,
            last: high,
            cause: None,
            truncations: Vec::new(),
            ledger: None,
            error: None,
        };
        if self.report.may_have_lost_changes(self.group) {
            emitter.load_ledger()?;
        }
        for range in self.ranges.iter().filter(|range| range.next > low && range.first <= high) {
            if emitter.range(range)?.is_break() {
                return emitter.error.map_or(Ok(()), Err);
            }
        }
        if emitter.missing_before(high.saturating_add(1)).is_break() {
            return emitter.error.map_or(Ok(()), Err);
        }
        debug_assert_eq!(emitter.next - 1, high, "the items do not cover {low}..={high}");
        Ok(())
    }
}

impl SegmentView {
    fn new(scanned: &ScannedSegment, group: GroupNumber) -> Self {
        let sealed = scanned.sealed.map(|sealed| sealed.sealed_len);
        let end = sealed.or(scanned.scan.as_ref().map(|scan| scan.ending.valid_end));
        let has_truncations =
            scanned.logs.get(&group).is_some_and(|log| log.lowest_truncation.is_some());
        Self { header: scanned.header, sealed, end: end.unwrap_or(u64::MAX), has_truncations }
    }

    /// Calls `each` for every batch whose entry ids are reliable, and for every other damaged
    /// range.
    fn walk(
        &self,
        file: &SegmentFile,
        mut each: impl FnMut(Result<(&FoundBatch, &[u8]), Finding>) -> ControlFlow<()>,
    ) -> Result<ControlFlow<()>> {
        let mut flow = ControlFlow::Continue(());
        file.walk(self.sealed, true, |event| {
            flow = each(match event {
                WalkEvent::Batch(at, ..) if at.offset >= self.end => return ControlFlow::Break(()),
                WalkEvent::Batch(at, bytes, _) => Ok((at, bytes)),
                WalkEvent::BadBody(bad) if bad.only_payloads_bad => Ok((bad.at, bad.bytes)),
                WalkEvent::BadBody(bad) => {
                    Err(Finding::bad_body(Code::W201, &file.path, bad.at, bad.evidence))
                }
                WalkEvent::Gap(gap) => Err(Finding::gap(&file.path, &gap)),
                _ => return ControlFlow::Continue(()),
            });
            flow
        })?;
        Ok(flow)
    }

    /// Returns the group's truncations and resets in the segment, in file order, and whether an
    /// unreadable batch may hold another.
    fn truncations(
        &self,
        file: &SegmentFile,
        group: GroupNumber,
    ) -> Result<(Vec<Truncation>, bool)> {
        let mut all: Vec<Truncation> = Vec::new();
        let mut has_gap = false;
        if self.has_truncations {
            let _ = self.walk(file, |batch| {
                has_gap |= batch.is_err();
                let Ok((at, bytes)) = batch else { return ControlFlow::Continue(()) };
                for (number, section) in file.sections_of(group, at, bytes).enumerate() {
                    let from = match section {
                        Section::TruncateFrom(from) => from,
                        Section::Reset(..) => 0,
                        _ => continue,
                    };
                    // Forget earlier truncations from the same or a higher index. Every entry that
                    // they drop was written before this truncation, which drops it too.
                    all.truncate(all.partition_point(|earlier| earlier.from < from));
                    all.push(Truncation { position: (at.offset, number), from });
                }
                ControlFlow::Continue(())
            })?;
        }
        debug_assert!(
            all.is_sorted_by(|a, b| a.position < b.position && a.from < b.from),
            "the truncations of segment {} are out of order",
            self.header.id
        );
        Ok((all, has_gap))
    }
}

/// Estimates the index range from the readable segments, for when the newest State is unreadable.
fn estimate(segments: &[ScannedSegment], group: GroupNumber) -> Option<(Index, Index)> {
    let logs = || segments.iter().filter_map(|scanned| scanned.logs.get(&group));
    let first = logs()
        .filter_map(|log| log.initial_range.map(|(first, _)| first).or(log.first_listed))
        .max()?;
    let next = logs().map(|log| log.known_end()).max()?;
    Some((first, next.max(first)))
}

/// A truncation for which no later truncation in its segment starts at the same or a lower index.
struct Truncation {
    /// The offset of its batch, and its number among the group's sections there.
    position: (u64, usize),
    /// The lowest index that it drops.
    from: Index,
}

struct EntryEmitter<'a, 'e> {
    fs: &'a dyn Fs,
    window: &'a LiveEntries,
    decoder: Option<GroupDecoder>,
    each: &'e mut dyn FnMut(LiveItem<'_>) -> ControlFlow<()>,
    /// The next and the last index to emit.
    next: Index,
    last: Index,
    /// The most recent damage, reported as the cause of the next missing range.
    cause: Option<Finding>,
    /// The truncations that apply to the range being read.
    truncations: Vec<Truncation>,
    /// The group's ledger, once a truncation may be lost.
    ledger: Option<Ledger>,
    /// The error that has ended the iteration, if any.
    error: Option<Error>,
}

impl EntryEmitter<'_, '_> {
    fn load_ledger(&mut self) -> Result<()> {
        if self.ledger.is_none() {
            self.ledger = Some(match read_ledger(self.fs, self.window.group) {
                // A segment was deleted during the replay, which therefore confirms no entry.
                Err(e) if e.is_not_found() => Ledger::default(),
                ledger => ledger?,
            });
        }
        Ok(())
    }

    /// Returns whether a lost batch may have replaced the entry `id` that is stored at `position`,
    /// a segment and an offset.
    fn may_be_replaced(&self, id: EntryId, position: (SegmentId, u64)) -> bool {
        let Some(ledger) = &self.ledger else { return false };
        let is_appended_again = matches!(
            ledger.range_at(id.index).map(|range| range.status),
            Some(EntryStatus::Intact { location, .. })
                if location.origin == Origin::Append && position < (location.segment, location.offset)
        );
        is_appended_again || ledger.certain_id(id.index) != Some(id)
    }

    fn range(&mut self, range: &LiveRange) -> Result<ControlFlow<()>> {
        let view = &self.window.segments[range.segment_pos];
        let file = match SegmentFile::open(self.fs, view.header.id) {
            Ok(file) if file.header == view.header => file,
            Err(e) if !e.is_not_found() => return Err(e),
            // The segment was deleted or replaced after the view was created.
            _ => return Ok(ControlFlow::Continue(())),
        };
        let Some(offset) = range.rewritten else {
            let (truncations, has_gap) = view.truncations(&file, self.window.group)?;
            self.truncations = truncations;
            if has_gap {
                self.load_ledger()?;
            }
            return view.walk(&file, |batch| match batch {
                Ok((at, bytes)) => self.batch(&file, at, bytes, range),
                Err(damage) => {
                    self.cause = Some(damage);
                    ControlFlow::Continue(())
                }
            });
        };
        let Some((at, bytes)) = file.read_batch(view.sealed, offset)? else {
            let detail = "cannot read the batch they were rewritten to";
            self.cause = Some(Finding::error(Code::W201, &file.path, detail).at(offset, 0));
            return Ok(ControlFlow::Continue(()));
        };
        self.truncations.clear();
        Ok(self.batch(&file, &at, &bytes, range))
    }

    /// Emits the entries of a batch that are in `range` and that no later truncation drops.
    fn batch(
        &mut self,
        file: &SegmentFile,
        at: &FoundBatch,
        bytes: &[u8],
        range: &LiveRange,
    ) -> ControlFlow<()> {
        for (number, section) in file.sections_of(self.window.group, at, bytes).enumerate() {
            let ((Section::Entries(run), None) | (Section::Rewrite(run), Some(_))) =
                (section, range.rewritten)
            else {
                continue;
            };
            let later =
                self.truncations.partition_point(|other| other.position <= (at.offset, number));
            let end =
                self.truncations.get(later).map_or(range.next, |later| later.from.min(range.next));
            let first = run.first.index.max(range.first);
            let last = run.last().min(self.last);
            for index in (first.max(self.next)..end).take_while(|&index| index <= last) {
                if self.may_be_replaced(run.id(index), (file.header.id, at.offset)) {
                    continue;
                }
                self.missing_before(index)?;
                debug_assert_eq!(self.next, index, "entries are not emitted consecutively");
                // INVARIANT: a run holds at most 2^32 entries, and `index` is one of them.
                let i = u32::try_from(index - run.first.index).unwrap_or(u32::MAX);
                debug_assert!(i < run.count, "entry {index} is number {i} of {}", run.count);
                self.next = index + 1;
                self.entry(&StoredEntry::in_run(at, bytes, &run, i), file.header.id, at)?;
            }
        }
        ControlFlow::Continue(())
    }

    /// Emits an entry, with the payload of its refill if it has a later one that is readable.
    fn entry(
        &mut self,
        entry: &StoredEntry<'_>,
        segment: SegmentId,
        at: &FoundBatch,
    ) -> ControlFlow<()> {
        if let Some(&(refill_segment, offset)) = self.window.refills.get(&entry.id.index)
            && (refill_segment, offset) > (segment, at.offset)
            && let Some((file, at, bytes)) = self.refill_batch(refill_segment, offset)?
        {
            let sections = file.sections_of(self.window.group, &at, &bytes);
            let refills =
                sections.filter_map(|section| StoredEntry::in_refill(&at, &bytes, section));
            if let Some(refill) = refills.filter(|refill| refill.id == entry.id).last() {
                let live =
                    LiveEntry { refilled: true, ..LiveEntry::new(&refill, refill_segment, &at) };
                return self.decode(&refill, live);
            }
        }
        self.decode(entry, LiveEntry::new(entry, segment, at))
    }

    /// Reads the batch of a refill, unless it is lost. Any other error ends the iteration.
    fn refill_batch(
        &mut self,
        segment: SegmentId,
        offset: u64,
    ) -> ControlFlow<(), Option<(SegmentFile, FoundBatch, Vec<u8>)>> {
        let read = SegmentFile::open(self.fs, segment).and_then(|file| {
            Ok(file.read_batch(None, offset)?.map(|(at, bytes)| (file, at, bytes)))
        });
        match unless_lost(read) {
            Ok(batch) => ControlFlow::Continue(batch.flatten()),
            Err(e) => {
                self.error = Some(e);
                ControlFlow::Break(())
            }
        }
    }

    /// Emits `live`, after replacing its stored payload with the plaintext.
    fn decode(&mut self, stored: &StoredEntry<'_>, live: LiveEntry<'_>) -> ControlFlow<()> {
        let Some(decoder) = &mut self.decoder else { return (self.each)(LiveItem::Entry(live)) };
        let crc = self.window.codec.plain_crc(stored.checksum);
        let decoded = stored.is_intact.then(|| decoder.decode(stored));
        (self.each)(LiveItem::Entry(match &decoded {
            Some(Some(payload)) => {
                let plaintext = Plaintext { len: Some(payload.len()), crc: Some(crc) };
                LiveEntry { crc, payload, plaintext, ..live }
            }
            // No disk fault explains an invalid envelope, so its checksum is not trusted either.
            Some(None) => LiveEntry { sound: false, plaintext: Plaintext::default(), ..live },
            None => LiveEntry { plaintext: Plaintext { len: None, crc: Some(crc) }, ..live },
        }))
    }

    /// Emits the entries before `index` that have not been emitted. Their batches are lost, so each
    /// comes from its refill or is [`LiveItem::Missing`].
    fn missing_before(&mut self, index: Index) -> ControlFlow<()> {
        let window = self.window;
        for (&refilled, &(segment, offset)) in window.refills.range(self.next.min(index)..index) {
            // An older refill belongs to an entry that was replaced.
            let at = window.ranges.partition_point(|range| range.next <= refilled);
            let range = window.ranges.get(at).filter(|range| range.first <= refilled);
            if range.is_some_and(|range| window.segments[range.segment_pos].header.id < segment)
                && let Some((file, at, bytes)) = self.refill_batch(segment, offset)?
                && let Some(refill) = file
                    .sections_of(window.group, &at, &bytes)
                    .filter_map(|section| StoredEntry::in_refill(&at, &bytes, section))
                    .filter(|refill| refill.id.index == refilled)
                    .last()
                && !self.may_be_replaced(refill.id, (segment, offset))
            {
                self.report_missing(refilled)?;
                self.next = refilled + 1;
                let live = LiveEntry { refilled: true, ..LiveEntry::new(&refill, segment, &at) };
                self.decode(&refill, live)?;
            }
        }
        self.report_missing(index)
    }

    /// Emits [`LiveItem::Missing`] for any entries before `index` that have not been emitted.
    fn report_missing(&mut self, index: Index) -> ControlFlow<()> {
        if self.next >= index {
            return ControlFlow::Continue(());
        }
        let first = std::mem::replace(&mut self.next, index);
        (self.each)(LiveItem::Missing((first, index - 1), self.cause.take()))
    }
}
