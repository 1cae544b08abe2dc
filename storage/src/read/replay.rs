//! Replays the logs of many groups by scanning the segments.
//!
//! ```text
//!   file order   a3 b1 a4 b2 b3 │ a5 b4 │ a1 a2 (rewritten)
//!   first pass      b1    b2 b3      b4   a1 a2
//!   second pass  a3    a4         a5
//! ```
//!
//! A pass takes the entries of each group as far as they are stored in index order. Whatever the
//! [scan](super::runs) has not supplied of those by the time it meets a later one, or by its end, is
//! read by index. That covers refilled and damaged entries, batches that are still in memory, and
//! segments that are not worth a scan. Only those reads report errors, so a replay needs no rules of
//! its own for them.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    ops::Range,
    sync::Arc,
};

use crate::{
    batch::{PAGE, Payloads, groups::GroupNumber, stored::StoredEntry},
    entry::{Entry, Index},
    error::{Error, Result},
    group::{Version, index::extent::LiveExtent},
    layout::SegmentId,
    read::decode::LazyDecoder,
    read::{
        Entries,
        published::PublishedLog,
        runs::{RunScan, SectionRun, scanned_len},
    },
    segment::Segment,
};

/// A disk reads about this many consecutive bytes in the time of one scattered read. A segment with
/// fewer such reads per byte is not scanned.
const SCAN_BYTES_PER_READ: u64 = 128 << 10;
/// Each round of rewrites can add a pass. After this many scans of a segment, another one must read
/// fewer pages than the reads by index would.
const USUAL_SCAN_COUNT: u64 = 2;
/// The disk is kept this far ahead of a scan, by requests of [`READ_AHEAD_STEP`] bytes.
const READ_AHEAD_LEN: u64 = 4 << 20;
const READ_AHEAD_STEP: u64 = 1 << 20;

/// An iterator over the entries of many groups, created by [`Groups::replay`](crate::Groups::replay).
///
/// It yields each entry with the key of its group. An error is the last item of its group.
pub struct Replay {
    /// In ascending order.
    numbers: Vec<GroupNumber>,
    /// In the order of `numbers`.
    groups: Vec<GroupCursor>,
    /// The number of leading groups whose remaining entries were queued after the last scan.
    finished_count: usize,
    segments: VecDeque<SegmentCursor>,
    scan_counts: BTreeMap<SegmentId, u64>,
    /// The results of the last batch, each with the position of its group.
    queue: VecDeque<(usize, Queued)>,
    /// The read by index that precedes the queue.
    reading: Option<(usize, Entries)>,
    /// The errors of the groups that cannot be replayed at all.
    refusals: Vec<(u64, Error)>,
    decoder: LazyDecoder,
}

struct GroupCursor {
    /// The entries of this pass that have not been queued.
    remaining: Range<Index>,
    /// The last extent that was looked up. It normally serves for a whole segment.
    extent: LiveExtent,
    has_failed: bool,
    log: Arc<PublishedLog>,
    version: Arc<Version>,
}

struct SegmentCursor {
    segment: Arc<Segment>,
    scan: RunScan,
    /// At most this many entries are still wanted from the segment.
    wanted_count: u64,
    /// About how many reads by index a scan saves.
    read_count: u64,
    read_ahead_end: u64,
}

enum Queued {
    Scanned(StoredEntry),
    ByIndex(Range<Index>),
}

impl Replay {
    /// Starts to replay each log from the given index, or else from its first one.
    pub(crate) fn new(
        mut starts: Vec<(Arc<PublishedLog>, Option<Index>)>,
        mut refusals: Vec<(u64, Error)>,
    ) -> Self {
        starts.sort_unstable_by_key(|(log, _)| log.number);
        debug_assert!(starts.is_sorted_by(|a, b| a.0.number < b.0.number), "a log is repeated");
        let mut groups = Vec::with_capacity(starts.len());
        for (log, start) in starts {
            let version = log.version();
            let first = version.state.first;
            let index = start.unwrap_or(first);
            if index < first {
                refusals.push((log.key, Error::Trimmed { index, first }));
                continue;
            }
            let remaining = index..index;
            let extent = LiveExtent::default();
            groups.push(GroupCursor { remaining, extent, has_failed: false, log, version });
        }
        Self {
            finished_count: groups.len(),
            numbers: groups.iter().map(|group| group.log.number).collect(),
            groups,
            segments: VecDeque::new(),
            scan_counts: BTreeMap::new(),
            queue: VecDeque::new(),
            reading: None,
            refusals,
            decoder: None,
        }
    }

    /// Plans the next pass. Returns `None` if no entry is left.
    fn start_pass(&mut self) -> Option<()> {
        let mut segments = BTreeMap::<SegmentId, SegmentCursor>::new();
        for group in self.groups.iter_mut().filter(|group| !group.has_failed) {
            let Version { state, index, .. } = &*group.version;
            let start = group.remaining.end;
            let end = index.count_in_file_order(start..state.next, |segment, count, reads| {
                let cursor = segments.entry(segment.id());
                let cursor = cursor.or_insert_with(|| SegmentCursor::new(segment));
                cursor.wanted_count = cursor.wanted_count.saturating_add(count);
                cursor.read_count = cursor.read_count.saturating_add(reads);
            });
            group.remaining = start..end;
        }
        self.finished_count = self.groups.iter().position(|it| !it.remaining.is_empty())?;
        for (id, cursor) in segments {
            let scan_count = self.scan_counts.entry(id).or_default();
            let bytes_per_read =
                if *scan_count < USUAL_SCAN_COUNT { SCAN_BYTES_PER_READ } else { PAGE };
            if cursor.read_count >= scanned_len(&cursor.segment) / bytes_per_read {
                *scan_count += 1;
                self.segments.push_back(cursor);
            }
        }
        Some(())
    }

    /// Queues the entries of the next batch, or else the rest of the next group. Returns `None` at
    /// the end.
    fn fill_queue(&mut self) -> Option<()> {
        let Self { numbers, groups, queue, .. } = self;
        let Some(cursor) = self.segments.front_mut() else {
            let Some(group) = groups.get_mut(self.finished_count) else { return self.start_pass() };
            let rest = group.remaining.clone();
            group.remaining.start = rest.end;
            if !rest.is_empty() {
                queue.push_back((self.finished_count, Queued::ByIndex(rest)));
            }
            self.finished_count += 1;
            return Some(());
        };
        let end = cursor.scan.next_batch(&cursor.segment, |runs, payloads| {
            for run in runs {
                if let Some(at) = position_of(numbers, run.number) {
                    groups[at].take(run, payloads, |queued| queue.push_back((at, queued)));
                }
            }
        });
        let scanned = queue.iter().filter(|(_, queued)| matches!(queued, Queued::Scanned(_)));
        cursor.wanted_count = cursor.wanted_count.saturating_sub(scanned.count() as u64);
        match end {
            Ok(Some(end)) if cursor.wanted_count > 0 => cursor.read_ahead(end),
            _ => {
                self.segments.pop_front();
            }
        }
        Some(())
    }
}

impl Iterator for Replay {
    type Item = (u64, Result<Entry>);

    fn next(&mut self) -> Option<Self::Item> {
        if let Some((key, e)) = self.refusals.pop() {
            return Some((key, Err(e)));
        }
        let (at, entry) = loop {
            if let Some((at, entries)) = &mut self.reading {
                match entries.next() {
                    Some(entry) => break (*at, entry),
                    None => self.reading = None,
                }
            }
            let Some((at, queued)) = self.queue.pop_front() else {
                self.fill_queue()?;
                continue;
            };
            let GroupCursor { has_failed, log, version, .. } = &self.groups[at];
            match queued {
                _ if *has_failed => {}
                Queued::Scanned(stored) => {
                    break (at, log.decode(version, stored, &mut self.decoder));
                }
                Queued::ByIndex(indexes) => {
                    let entries =
                        Entries::new(Arc::clone(log), Arc::clone(version), indexes, u64::MAX);
                    self.reading = Some((at, entries));
                }
            }
        };
        let group = &mut self.groups[at];
        if entry.is_err() {
            group.has_failed = true;
            group.remaining = 0..0;
        }
        Some((group.log.key, entry))
    }
}

impl fmt::Debug for Replay {
    /// Omits the buffers, which hold the application's data.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replay")
            .field("groups", &self.groups.len())
            .field("segments_left", &self.segments.len())
            .finish_non_exhaustive()
    }
}

/// Finds `number` among distinct, ascending `numbers`. Without gaps in them, this takes one step.
#[inline]
fn position_of(numbers: &[GroupNumber], number: GroupNumber) -> Option<usize> {
    let before_max = number.checked_sub(*numbers.first()?)? as usize;
    let after_max = numbers.last()?.checked_sub(number)? as usize;
    let last = numbers.len() - 1;
    let start = last.saturating_sub(after_max);
    Some(start + numbers[start..=last.min(before_max)].binary_search(&number).ok()?)
}

impl GroupCursor {
    /// Queues the remaining entries up to the last one that `section` can supply.
    #[inline]
    fn take(
        &mut self,
        section: &SectionRun<'_>,
        payloads: &mut Payloads<'_>,
        mut queue: impl FnMut(Queued),
    ) {
        let first = section.indexes.start.max(self.remaining.start);
        for index in first..section.indexes.end.min(self.remaining.end) {
            let log = (&*self.log, &*self.version);
            if let Some(stored) = section.read_live(log, &mut self.extent, index, payloads) {
                debug_assert_eq!(Some(stored.entry.id), self.version.index.id(index));
                if self.remaining.start < index {
                    queue(Queued::ByIndex(self.remaining.start..index));
                }
                queue(Queued::Scanned(stored));
                self.remaining.start = index + 1;
            }
        }
    }
}

impl SegmentCursor {
    fn new(segment: &Arc<Segment>) -> Self {
        let segment = Arc::clone(segment);
        let scan = RunScan::default();
        Self { segment, scan, wanted_count: 0, read_count: 0, read_ahead_end: 0 }
    }

    /// Keeps the disk busy while the application handles the entries before `offset`.
    fn read_ahead(&mut self, offset: u64) {
        let len = self.segment.sealed().map_or(0, |sealed| sealed.len);
        while self.read_ahead_end < len.min(offset + READ_AHEAD_LEN) {
            let step = READ_AHEAD_STEP.min(len - self.read_ahead_end);
            self.segment.file.read_ahead(self.read_ahead_end, step);
            self.read_ahead_end += step;
        }
    }
}

#[cfg(test)]
mod tests;
