//! Decides what unreadable sectors at or after the end of valid data may hide. Does no I/O.
//!
//! A power cut leaves every sector readable, so they are never a torn write. They also hide the
//! later headers that would prove the data before them durable. See "Unreadable sectors" in
//! `docs/format.md`.

use std::ops::Range;

use crate::batch::{BATCH_HEADER_LEN, PAGE, end_mark::END_MARK_LEN, marker_offset};

/// The unreadable part of a segment from the end of its valid data on.
#[derive(Debug)]
pub(super) struct UnreadableTail {
    valid_end: u64,
    /// In order.
    pub(super) ranges: Vec<Range<u64>>,
}

impl UnreadableTail {
    /// `ranges` are all unreadable ranges of the file, in order.
    pub(super) fn new(mut ranges: Vec<Range<u64>>, valid_end: u64) -> Self {
        ranges.retain(|range| range.end > valid_end);
        Self { valid_end, ranges }
    }

    /// Returns the offset of the first unreadable sector.
    pub(super) fn start(&self) -> Option<u64> {
        self.ranges.first().map(|range| range.start)
    }

    /// Returns whether the next batch or marker would start in an unreadable sector. Otherwise the
    /// readable bytes show whether one was written.
    pub(super) fn hides_next_write(&self) -> bool {
        let header_len = BATCH_HEADER_LEN as u64;
        let marker = marker_offset(self.valid_end);
        self.touches(self.valid_end..self.valid_end + header_len + END_MARK_LEN as u64)
            || self.touches(marker..marker + header_len)
    }

    /// Returns whether the sectors count as damage to durable data. `known_end` is the end of the
    /// batch at the end of valid data if its header is valid, or else the next valid header.
    pub(super) fn is_damage(&self, known_end: Option<u64>) -> bool {
        known_end.is_some_and(|end| self.touches(self.valid_end..end)) || self.spans_pages()
    }

    /// The two copies of a vote never share a page.
    fn spans_pages(&self) -> bool {
        let bounds = self.ranges.first().zip(self.ranges.last());
        bounds.is_some_and(|(first, last)| {
            first.start.max(self.valid_end) / PAGE != (last.end - 1) / PAGE
        })
    }

    fn touches(&self, other: Range<u64>) -> bool {
        self.ranges.iter().any(|range| range.start < other.end && other.start < range.end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sector_hides_the_next_write_only_at_its_header_end_mark_or_marker() {
        let hides = |valid_end, start: u64| {
            let sector = start..start + 512;
            UnreadableTail::new(vec![sector], valid_end).hides_next_write()
        };
        let trailer_len = (BATCH_HEADER_LEN + END_MARK_LEN) as u64;
        let sector = 3 * PAGE + 512;
        let valid_end = sector - trailer_len;
        assert!(!hides(valid_end, sector));
        assert!(hides(valid_end + 8, sector));
        assert!(hides(valid_end, 4 * PAGE));
        assert!(!hides(valid_end, 4 * PAGE + 512));
    }
}
