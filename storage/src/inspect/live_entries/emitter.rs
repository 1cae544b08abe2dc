//! Reads the entries of a [`LiveEntries`] from the locations in its ranges, each segment once.

use std::ops::{ControlFlow, RangeInclusive};

use super::{LiveEntries, LiveEntry, LiveItem, Plaintext};
use crate::{
    assess::{
        AssessedSegment,
        finding::{Code, Finding},
        ledger::{EntryLocation, EntryRange, Origin},
        stored_entry::{PayloadRef, StoredEntry},
    },
    batch::{
        EntryRun, Payloads, Section, lone::LoneEntry, replaced::exclude_replaced,
        stored::plain_checksum,
    },
    entry::Index,
    error::{Error, Result, unless_lost},
    fs::Fs,
    inspect::envelopes::GroupDecoder,
    layout::SegmentId,
    segment::{
        file::SegmentFile,
        scan::FoundBatch,
        walk::{WalkChecks, WalkEvent},
    },
};

/// Fails with the error that ends the iteration, or with `None` if the caller has ended it.
type Flow<T = ()> = Result<T, Option<Error>>;

/// Calls `each` for the entries of `view` in `indexes`, until it breaks.
pub(super) fn emit_entries(
    fs: &dyn Fs,
    view: &LiveEntries,
    each: &mut dyn FnMut(LiveItem<'_>) -> ControlFlow<()>,
    indexes: RangeInclusive<Index>,
) -> Result<()> {
    let decoder = GroupDecoder::new(&view.codec, view.report.summary.log_id);
    let next = *indexes.start();
    let end = indexes.end().saturating_add(1);
    let mut emitter =
        EntryEmitter { fs, view, decoder, each, next, end, emitted: next, cause: None };
    emitter.emit_all().or_else(|error| error.map_or(Ok(()), Err))
}

struct EntryEmitter<'a, 'e> {
    fs: &'a dyn Fs,
    view: &'a LiveEntries,
    decoder: Option<GroupDecoder>,
    each: &'e mut dyn FnMut(LiveItem<'_>) -> ControlFlow<()>,
    /// The next index to read, and one past the last.
    next: Index,
    end: Index,
    /// The first index that has not been emitted. The entries from here to `next` are missing.
    emitted: Index,
    /// The most recent damage, reported as the cause of the next missing range.
    cause: Option<Finding>,
}

impl<'a> EntryEmitter<'a, '_> {
    fn emit_all(&mut self) -> Flow {
        let mut walked = None;
        for range in self.ranges(self.end) {
            let appended = range.status.location().filter(|it| it.origin == Origin::Append);
            if let Some(EntryLocation { segment, .. }) = appended
                && self.next <= range.last
                && walked.replace(segment) != Some(segment)
            {
                self.skip_to(range.first)?;
                self.walk(segment)?;
            }
        }
        self.skip_to(self.end)?;
        self.emit_missing()
    }

    /// Returns the ranges with entries from the next one up to, but excluding, `end`.
    fn ranges(&self, end: Index) -> impl Iterator<Item = &'a EntryRange> + use<'a> {
        let ranges = &self.view.ranges;
        let from = ranges.partition_point(|range| range.last < self.next);
        ranges[from..].iter().take_while(move |range| range.first < end)
    }

    /// Emits the live entries that were appended to a segment, and all others between them.
    fn walk(&mut self, id: SegmentId) -> Flow {
        let Some((view, file)) = self.open(id)? else { return Ok(()) };
        let mut flow = Ok(());
        let walked = file.walk(view.sealed_len, WalkChecks::Thorough, |event| {
            flow = match event {
                WalkEvent::Batch(at, ..) if at.offset >= view.end => return ControlFlow::Break(()),
                WalkEvent::Batch(at, bytes, _) => self.emit_appended(&file, at, bytes),
                WalkEvent::BadBody(bad) => self.emit_appended(&file, bad.at, bad.bytes),
                WalkEvent::Gap(gap) => {
                    self.cause = Some(Finding::gap(&file.path, &gap));
                    Ok(())
                }
                _ => Ok(()),
            };
            let is_done = flow.is_err() || self.next == self.end;
            if is_done { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        flow?;
        Ok(walked.map(drop)?)
    }

    /// Opens a segment, unless it was deleted or replaced after the view was created.
    fn open(&self, id: SegmentId) -> Flow<Option<(&'a AssessedSegment, SegmentFile)>> {
        let Some(view) = self.view.segments.get(&id) else { return Ok(None) };
        match SegmentFile::open(self.fs, id) {
            Ok(file) if file.header == view.header => {
                Ok(Some((view, file.zero_extended(view.sealed_len).corrected(&view.corrections))))
            }
            Err(e) if !e.is_not_found() => Err(Some(e)),
            _ => Ok(None),
        }
    }

    fn emit_appended(&mut self, file: &SegmentFile, at: &FoundBatch, bytes: &[u8]) -> Flow {
        let batch =
            EntryLocation { segment: file.header.id, offset: at.offset, origin: Origin::Append };
        let runs = file.sections_of(self.view.group, at, bytes).filter_map(|it| match it {
            Section::Entries(run) => Some((run, self.end.min(run.last().saturating_add(1)))),
            _ => None,
        });
        let mut runs: Vec<(EntryRun<'_>, Index)> = runs.collect();
        exclude_replaced(runs.iter_mut().map(|(run, end)| (run.first.index, end)));
        let mut payloads = Payloads::of(bytes);
        for (run, end) in runs {
            for index in run.first.index.max(self.next)..end {
                if self.is_live_copy(index, batch.segment, batch.offset) {
                    self.skip_to(index)?;
                    self.emit_from_run(&run, batch, at, &mut payloads)?;
                }
            }
        }
        Ok(())
    }

    /// Returns whether the entry `index` in the batch at `offset` is live. A copy that was
    /// truncated precedes the location of the live one.
    fn is_live_copy(&self, index: Index, segment: SegmentId, offset: u64) -> bool {
        let LiveEntries { ranges, rows, .. } = self.view;
        let range = ranges.get(ranges.partition_point(|range| range.last < index));
        let location =
            range.filter(|range| range.first <= index).and_then(|it| it.status.location());
        let rows = rows.get(&segment).map_or(&[][..], Vec::as_slice);
        let row = rows[..rows.partition_point(|row| row.first <= index)].last();
        location.is_some_and(|it| {
            (it.segment, it.origin) == (segment, Origin::Append) && it.offset <= offset
        }) && row.is_none_or(|row| u64::from(row.offset) <= offset)
    }

    /// Emits the refilled and rewritten entries before `end`. All others up to there are missing.
    fn skip_to(&mut self, end: Index) -> Flow {
        if self.next >= end {
            return Ok(());
        }
        for range in self.ranges(end) {
            self.next = self.next.max(range.first);
            let next = end.min(range.last.saturating_add(1));
            match range.status.location() {
                Some(location @ EntryLocation { origin: Origin::Lone(lone), .. }) => {
                    self.emit_lone(range, location, lone)?;
                }
                Some(location) if location.origin != Origin::Append => {
                    self.emit_copies(location, next)?;
                }
                Some(_) => {}
                None => {
                    self.cause = self.view.causes.get(&range.home).cloned().or(self.cause.take())
                }
            }
            self.next = next;
        }
        self.next = end;
        Ok(())
    }

    /// Emits the only entry of `range`, whose batch header is damaged.
    fn emit_lone(&mut self, range: &EntryRange, location: EntryLocation, lone: LoneEntry) -> Flow {
        let EntryLocation { segment, offset, .. } = location;
        let Some((_, file)) = self.open(segment)? else { return Ok(()) };
        let found = range.status.id(self.next).zip(file.read_lone(offset, lone)?);
        let Some((id, ref payload)) = found else { return Ok(()) };
        let crc = crc32fast::hash(payload);
        let checksum = plain_checksum(crc, &[]);
        let stored =
            StoredEntry { id, payload, len: payload.len(), crc, checksum, is_intact: true };
        self.emit(&stored, location, 0)
    }

    /// Emits the entries before `end` from the batch at `location`, which refilled or rewrote them.
    fn emit_copies(&mut self, location: EntryLocation, end: Index) -> Flow {
        let EntryLocation { segment, offset, origin } = location;
        let Some((view, file)) = self.open(segment)? else { return Ok(()) };
        let batch = file.read_batch(view.sealed_len, offset);
        let batch = if origin == Origin::Refill { unless_lost(batch)?.flatten() } else { batch? };
        let Some((at, bytes)) = batch else {
            let detail = "cannot read the batch that they were refilled or rewritten in";
            self.cause = Some(Finding::error(Code::W201, &file.path, detail).at(offset, 0));
            return Ok(());
        };
        let sections = file.sections_of(self.view.group, &at, &bytes);
        let mut payloads = Payloads::of(&bytes);
        if origin == Origin::Refill {
            let is_next =
                |it: &_| matches!(it, Section::Refill { id, .. } if id.index == self.next);
            let last = sections.filter(is_next).last();
            let Some(refill) = last.as_ref().and_then(PayloadRef::in_refill) else { return Ok(()) };
            let refill = StoredEntry::read(&at, &mut payloads, refill);
            return self.emit(&refill, location, at.header.seq);
        }
        for section in sections {
            let Section::Rewrite(run) = section else { continue };
            for index in run.first.index.max(self.next)..end.min(run.last().saturating_add(1)) {
                self.next = index;
                self.emit_from_run(&run, location, &at, &mut payloads)?;
            }
        }
        Ok(())
    }

    /// Emits the next entry, which `run` holds.
    fn emit_from_run(
        &mut self,
        run: &EntryRun<'_>,
        location: EntryLocation,
        at: &FoundBatch,
        payloads: &mut Payloads<'_>,
    ) -> Flow {
        let index = self.next;
        // INVARIANT: a run holds at most 2^32 entries, and `index` is one of them.
        let i = u32::try_from(index - run.first.index).unwrap_or(u32::MAX);
        debug_assert!(i < run.count, "entry {index} is number {i} of {}", run.count);
        let stored = StoredEntry::read(at, payloads, PayloadRef::in_run(run, i));
        self.emit(&stored, location, at.header.seq)
    }

    /// Emits the next entry, after the missing ones before it. `batch` and `seq` identify its batch.
    fn emit(&mut self, stored: &StoredEntry<'_>, batch: EntryLocation, seq: u64) -> Flow {
        debug_assert_eq!(self.next, stored.id.index, "entries are not emitted consecutively");
        self.emit_missing()?;
        self.next += 1;
        self.emitted = self.next;
        self.decode(stored, LiveEntry::new(stored, batch, seq)).continue_ok().map_err(|()| None)
    }

    fn emit_missing(&mut self) -> Flow {
        if self.emitted == self.next {
            return Ok(());
        }
        let first = std::mem::replace(&mut self.emitted, self.next);
        let missing = LiveItem::Missing((first, self.next - 1), self.cause.take());
        (self.each)(missing).continue_ok().map_err(|()| None)
    }

    /// Emits `live`, after replacing its stored payload with the plaintext.
    fn decode(&mut self, stored: &StoredEntry<'_>, live: LiveEntry<'_>) -> ControlFlow<()> {
        let Some(decoder) = &mut self.decoder else { return (self.each)(LiveItem::Entry(live)) };
        let crc = self.view.codec.plain_crc(stored.checksum);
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
}
