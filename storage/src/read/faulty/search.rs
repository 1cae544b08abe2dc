//! Searches for faulty entries by reading them, for an open and for the scrubber.
//!
//! A damaged segment is read from the device, where a read for each entry would take minutes. One
//! [scan](crate::read::runs) therefore verifies what it can, and only the other entries get the
//! ordinary reads that decide whether they are faulty.

use std::{ops::Range, sync::Arc};

use crate::{
    batch::Payloads,
    entry::Index,
    error::Error,
    group::{
        Version,
        index::{ROW_BYTES, extent::LiveExtent},
    },
    layout::SegmentId,
    read::decode::LazyDecoder,
    read::{
        LogReader,
        published::PublishedLog,
        runs::{RunScan, SectionRun},
    },
    segment::Segment,
};

/// The result of scanning a sealed segment for its live entries, whether they were appended,
/// rewritten or refilled there.
pub(crate) struct Search<'a> {
    segment: SegmentId,
    groups: Vec<Verified<'a>>,
    /// The index rows that start at or before this offset are known to be intact.
    start: u64,
    /// A part of the segment was skipped, so only its index file may still describe it.
    pub(crate) has_gap: bool,
}

impl<'a> Search<'a> {
    /// Scans `segment`, of which the caller has checked the batches before `checked_len`. `logs` are
    /// in the order of their numbers. `keep_going` receives the offset that the scan has reached,
    /// and can cancel the search.
    pub(crate) fn scan(
        logs: &'a [Arc<PublishedLog>],
        segment: &Segment,
        checked_len: u64,
        mut keep_going: impl FnMut(u64) -> bool,
    ) -> Self {
        let unverified = |log| Verified { log, ranges: Vec::new(), extent: LiveExtent::default() };
        let mut groups: Vec<Verified<'a>> = logs.iter().map(unverified).collect();
        let mut decoder = None;
        let mut visit = |runs: &[SectionRun<'_>], payloads: &mut Payloads<'_>| {
            for run in runs {
                if let Ok(at) = logs.binary_search_by_key(&run.number, |log| log.number) {
                    groups[at].add(run, payloads, &mut decoder);
                }
            }
        };
        // All batches of a row start within `ROW_BYTES`.
        let start = checked_len.saturating_sub(ROW_BYTES.into());
        let mut scan = RunScan::near(start);
        // After a shortage, the remaining entries get ordinary reads.
        while let Ok(Some(offset)) = scan.next_batch(segment, &mut visit) {
            if !keep_going(offset) {
                groups.clear();
                break;
            }
        }
        Self { segment: segment.id(), groups, start, has_gap: scan.has_gap || !scan.is_done }
    }

    /// Reads the entries that the scan has not verified, and yields the error of each that fails.
    pub(crate) fn read_others(self) -> impl Iterator<Item = Error> {
        self.groups.into_iter().flat_map(move |group| {
            let log = group.log;
            group.others_in(self.segment).into_iter().flat_map(move |range| {
                let range = without_rows_up_to(self.start, &log.version(), range);
                read_errors(log, range, u64::MAX)
            })
        })
    }
}

/// Removes the first entries of `range`, as long as their rows start at or before `offset`.
fn without_rows_up_to(offset: u64, version: &Version, mut range: Range<Index>) -> Range<Index> {
    range.start = range.start.max(version.state.first);
    range.end = range.end.min(version.state.next);
    // No row locates a refill. One in this segment has a range of its own.
    if range.end <= range.start.saturating_add(1)
        && version.index.refill_location(range.start).is_some()
    {
        return range;
    }
    // After an error, the entries get ordinary reads, which report it.
    while !range.is_empty()
        && let Ok(Some(location)) = version.index.find(range.start, version.state.next)
        && u64::from(location.row.offset) <= offset
    {
        range.start = location.next.max(range.start + 1);
    }
    range
}

/// The live entries of one group that a scan has found intact.
struct Verified<'a> {
    log: &'a Arc<PublishedLog>,
    ranges: Vec<Range<Index>>,
    /// The last extent that was looked up.
    extent: LiveExtent,
}

impl Verified<'_> {
    fn add(
        &mut self,
        run: &SectionRun<'_>,
        payloads: &mut Payloads<'_>,
        decoder: &mut LazyDecoder,
    ) {
        let log = self.log;
        let version = log.version();

        let first = run.indexes.start.max(version.state.first);
        for index in first..run.indexes.end.min(version.state.next) {
            let stored = run.read_live((log, &version), &mut self.extent, index, payloads);
            if stored.and_then(|stored| log.try_decode(stored, decoder)).is_some() {
                match self.ranges.last_mut() {
                    Some(last) if last.end == index => last.end += 1,
                    _ => self.ranges.push(index..index + 1),
                }
            }
        }
    }

    /// Returns the group's other live entries in `segment`.
    fn others_in(mut self, segment: SegmentId) -> Vec<Range<Index>> {
        self.ranges.sort_unstable_by_key(|range| range.start);
        let version = self.log.version();
        let mut others = Vec::new();
        for Range { mut start, end } in version.index.ranges_in(segment, version.state.first) {
            let from = self.ranges.partition_point(|range| range.end <= start);
            for range in self.ranges[from..].iter().take_while(|range| range.start < end) {
                others.push(start..range.start);
                start = range.end;
            }
            others.push(start..end);
        }
        others.retain(|range| !range.is_empty());
        others
    }
}

/// Reads the entries in `range`, up to about `max_bytes`, and yields the error of each that fails.
pub(crate) fn read_errors(
    log: &Arc<PublishedLog>,
    mut range: Range<Index>,
    mut max_bytes: u64,
) -> impl Iterator<Item = Error> {
    let reader = LogReader { published: Arc::clone(log) };
    std::iter::from_fn(move || {
        loop {
            // The writer may trim or truncate the log meanwhile.
            range.start = range.start.max(log.version().state.first);
            range.end = range.end.min(reader.next_log_index());
            if range.is_empty() || max_bytes == 0 {
                return None;
            }
            for entry in reader.entries(range.clone(), max_bytes).with_all_headers() {
                range.start += 1;
                match entry {
                    Ok(entry) => {
                        max_bytes = max_bytes.saturating_sub(entry.payload.len() as u64 + 1);
                    }
                    Err(e) => return Some(e),
                }
            }
        }
    })
}
