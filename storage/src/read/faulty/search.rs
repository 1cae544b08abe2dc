//! Searches for faulty entries by reading them, for an open and for the scrubber.
//!
//! A damaged segment is read from the device, where a read for each entry would take minutes. One
//! [scan](crate::read::runs) therefore verifies what it can, and only the other entries get the
//! ordinary reads that decide whether they are faulty.

use std::{ops::Range, sync::Arc};

use crate::{
    batch::{Payloads, stored::StoredEntry},
    entry::Index,
    envelope::{Decoder, Mode},
    error::Error,
    group::index::extent::LiveExtent,
    layout::SegmentId,
    read::{
        LogReader,
        published::PublishedLog,
        runs::{RunScan, SectionRun},
    },
    segment::Segment,
};

/// Reads the live entries in a sealed segment, whether they were appended, rewritten or refilled
/// there, and yields the error of each that fails. `logs` are in the order of their numbers.
/// `keep_going` receives the offset that the scan has reached, and can cancel the search.
pub(crate) fn read_errors_in<'a>(
    logs: &'a [Arc<PublishedLog>],
    segment: &Segment,
    mut keep_going: impl FnMut(u64) -> bool,
) -> impl Iterator<Item = Error> {
    let mut groups: Vec<Verified<'a>> = logs.iter().map(Verified::new).collect();
    let mut decoder = None;
    let mut scan = RunScan::Start;
    // After a shortage, the remaining entries get ordinary reads.
    while let Ok(Some(offset)) = scan.next_batch(segment, |runs, payloads| {
        for run in runs {
            if let Ok(at) = logs.binary_search_by_key(&run.number, |log| log.number) {
                let decoder = decoder.get_or_insert_with(|| logs[at].shared.codec.decoder());
                groups[at].add(run, payloads, decoder);
            }
        }
    }) {
        if !keep_going(offset) {
            groups.clear();
            break;
        }
    }
    let id = segment.id();
    groups.into_iter().flat_map(move |group| {
        let log = group.log;
        group.others_in(id).into_iter().flat_map(|range| read_errors(log, range, u64::MAX))
    })
}

/// The live entries of one group that a scan has found intact.
struct Verified<'a> {
    log: &'a Arc<PublishedLog>,
    ranges: Vec<Range<Index>>,
    /// The last extent that was looked up.
    extent: LiveExtent,
}

impl<'a> Verified<'a> {
    fn new(log: &'a Arc<PublishedLog>) -> Self {
        Self { log, ranges: Vec::new(), extent: LiveExtent::default() }
    }

    fn add(&mut self, run: &SectionRun<'_>, payloads: &mut Payloads<'_>, decoder: &mut Decoder) {
        let log = self.log;
        let version = log.version();
        let mut is_valid = |StoredEntry { entry, checksum }| {
            log.mode == Mode::Plain
                || decoder.entry(log.log_id, entry.id, &entry.payload, Some(checksum)).is_ok()
        };
        let first = run.indexes.start.max(version.state.first);
        for index in first..run.indexes.end.min(version.state.next) {
            if !self.extent.indexes.contains(&index) {
                // After an error, the entries get ordinary reads, which report it.
                let all = || LiveExtent { indexes: 0..Index::MAX, ..LiveExtent::default() };
                self.extent = log.extent(&version, index).unwrap_or_else(|_| all());
            }
            if run.is_in(&self.extent) && run.read(index, payloads).is_some_and(&mut is_valid) {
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
