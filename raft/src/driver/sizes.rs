//! Estimates the size of the entries that are retained before a snapshot. A limit on their number
//! alone would retain far too much if entries are large.
//!
//! Entries are counted in blocks: runs of consecutive entries, unrelated to disk blocks. The
//! retained size may therefore be up to one block below the limit, but never above it. The entries
//! that the log held when it was opened form one block.

use std::{collections::VecDeque, ops::Range};

use hardlog::{Entry, Index};

/// The number of blocks into which the limit is divided.
const BLOCKS: u64 = 32;
/// The largest block, which keeps estimates accurate if the limit is very large.
const BLOCK_BYTES_MAX: u64 = 1 << 20;
/// Bytes counted per entry in addition to its payload.
const ENTRY_OVERHEAD: u64 = 32;

#[derive(Debug)]
pub(super) struct LogSizeEstimator {
    bytes_max: u64,
    /// The first index and size of each block, oldest first.
    blocks: VecDeque<(Index, u64)>,
}

impl LogSizeEstimator {
    /// For a log that starts at `first` and holds `bytes`. At most `bytes_max` are to be retained.
    pub(super) fn new(bytes_max: u64, first: Index, bytes: u64) -> Self {
        Self { bytes_max, blocks: VecDeque::from([(first, bytes)]) }
    }

    /// Records appended entries, which replace any at the same or later indexes.
    pub(super) fn add(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first().map(Entry::index) else { return };
        while self.blocks.back().is_some_and(|(begin, _)| *begin >= first) {
            self.blocks.pop_back();
        }
        let block_max = (self.bytes_max / BLOCKS).min(BLOCK_BYTES_MAX);
        for entry in entries {
            let bytes = entry.payload.len() as u64 + ENTRY_OVERHEAD;
            match self.blocks.back_mut() {
                Some((_, block)) if *block + bytes <= block_max => *block += bytes,
                _ => self.blocks.push_back((entry.index(), bytes)),
            }
        }
    }

    /// Records that the log now starts at `first`.
    pub(super) fn trim(&mut self, first: Index) {
        while self.blocks.get(1).is_some_and(|(next, _)| *next <= first) {
            self.blocks.pop_front();
        }
    }

    /// Estimates the bytes of the entries in `range`, in a log that ends before `next_index`.
    pub(super) fn bytes_in(&self, range: Range<Index>, next_index: Index) -> u64 {
        let skipped = self.blocks.partition_point(|(first, _)| *first <= range.start);
        let blocks = self.blocks.range(skipped.saturating_sub(1)..);
        let ends = blocks.clone().skip(1).map(|(first, _)| *first).chain([next_index]);
        let shares = blocks.zip(ends).map(|((first, bytes), end)| {
            let count = end.min(range.end).saturating_sub(range.start.max(*first));
            bytes / end.saturating_sub(*first).max(1) * count
        });
        shares.sum()
    }

    /// The first index to keep, given a snapshot that covers the entries before `end`.
    pub(super) fn keep_from(&self, end: Index) -> Index {
        let (mut from, mut bytes) = (end, 0_u64);
        for (first, block) in self.blocks.iter().rev().filter(|(first, _)| *first < end) {
            bytes = bytes.saturating_add(*block);
            if bytes > self.bytes_max {
                break;
            }
            from = *first;
        }
        from
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(from: Index, to: Index, len: usize) -> Vec<Entry> {
        (from..=to).map(|index| Entry::new(index, 1, vec![0; len])).collect()
    }

    #[test]
    fn retained_bytes_stay_within_the_limit() {
        let mut sizes = LogSizeEstimator::new(32_000, 1, 0);
        sizes.add(&entries(1, 100, 968));
        assert_eq!(sizes.keep_from(101), 69, "32 entries of 1000 bytes");
        assert_eq!(sizes.keep_from(91), 59, "entries after the snapshot do not count");
        sizes.trim(69);
        assert_eq!((sizes.keep_from(101), sizes.blocks.len()), (69, 32));
        let mut sizes = LogSizeEstimator::new(32_000, 1, 5000);
        sizes.add(&entries(60, 100, 8));
        assert_eq!(sizes.keep_from(101), 1, "everything fits within the limit");
        sizes.add(&entries(101, 101, 40_000));
        assert_eq!(sizes.keep_from(102), 102, "a single entry exceeds the limit");
    }

    #[test]
    fn truncated_entries_do_not_count() {
        let mut sizes = LogSizeEstimator::new(32_000, 1, 0);
        sizes.add(&entries(1, 10, 968));
        sizes.add(&entries(11, 40, 5000));
        sizes.add(&entries(11, 12, 968));
        assert_eq!(sizes.keep_from(13), 1);
    }
}
