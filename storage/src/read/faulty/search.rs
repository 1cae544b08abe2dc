//! Searches for faulty entries by reading them, for an open and for the scrubber.

use std::{ops::Range, sync::Arc};

use crate::{
    entry::Index,
    error::Error,
    layout::SegmentId,
    read::{LogReader, published::PublishedLog},
};

/// Reads the live entries in a sealed segment, whether they were appended, rewritten or refilled
/// there, and yields the error of each that fails.
pub(crate) fn read_errors_in(
    log: &Arc<PublishedLog>,
    segment: SegmentId,
) -> impl Iterator<Item = Error> {
    let version = log.version();
    let ranges = version.index.ranges_in(segment, version.state.first);
    ranges.into_iter().flat_map(|range| read_errors(log, range, u64::MAX))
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
