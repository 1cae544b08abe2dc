//! Decides how long a segment is, and how much of it is allocated.
//!
//! A segment is full at `Options::segment_size`, or later if its State is large. Its file starts
//! short and grows in place, by a multiple of what the log has written. A small log thus takes little
//! space without more rotations, and a large one allocates each segment at once.
//!
//! In the methods, `written` is the length of the batches in the active segment.
//!
//! With groups, the file grows only a little ahead of the rewrite pool. On a full disk, a segment
//! grows a little longer to take all live entries of an old one.

use std::sync::Arc;

use crate::{batch::PAGE, options::reserve_of};

/// A file grows by this multiple of the log's data, so that a new log reaches the default segment
/// size in four steps. Each step makes one sync slower.
const GROWTH_FACTOR: u64 = 3;
/// The least that a file grows by.
pub(crate) const GROWTH_MIN: u64 = 512 << 10;
/// A segment is lengthened in steps, of which the configured size has this many. Otherwise each new
/// group would outdate the files for future segments.
const STEPS_PER_SEGMENT: u64 = 16;

#[derive(Debug, Default)]
pub(crate) struct Sizing {
    segment_size: u64,
    pub(crate) segment_len: u64,
    /// The length of the batches in all earlier segments that this process has seen.
    sealed_len: u64,
    /// The position from which data counts toward the growth of files.
    growth_start: u64,
    /// Each snapshot for which the log has given up space holds a clone while it is being written.
    /// The log then takes only the space that it needs.
    pub(crate) claims: Arc<()>,
}

impl Sizing {
    pub(crate) fn new(segment_size: u64, sealed_len: u64) -> Self {
        Self { segment_size, segment_len: segment_size, sealed_len, ..Self::default() }
    }

    /// Makes segments long enough to hold `data_len` bytes before their reserve.
    pub(crate) fn set_len_min(&mut self, data_len: u64) {
        let step = (self.segment_size / STEPS_PER_SEGMENT).next_multiple_of(PAGE);
        let len = data_len + reserve_of(data_len + data_len / 7);
        self.segment_len =
            if len <= self.segment_size { self.segment_size } else { len.next_multiple_of(step) };
    }

    pub(crate) const fn position(&self, written: u64) -> u64 {
        self.sealed_len.saturating_add(written)
    }

    pub(crate) const fn record_rotation(&mut self, written: u64) {
        self.sealed_len = self.position(written);
    }

    pub(crate) const fn restart(&mut self, written: u64) {
        self.growth_start = self.position(written);
    }

    pub(crate) fn is_yielding(&self) -> bool {
        Arc::strong_count(&self.claims) > 1
    }

    /// The length to allocate for a file that needs room up to `end`.
    pub(crate) fn file_len(&self, end: u64, written: u64) -> u64 {
        if self.is_yielding() {
            let len = end.saturating_add(GROWTH_MIN).min(self.segment_len);
            return len.max(end).next_multiple_of(PAGE);
        }
        let data_len = self.position(written) - self.growth_start;
        let len = end.saturating_add(data_len.saturating_mul(GROWTH_FACTOR).max(GROWTH_MIN));
        if len > self.segment_len / 2 {
            // The next step would reach the whole length anyway.
            return self.segment_len.max(end.next_multiple_of(PAGE));
        }
        len.next_multiple_of(PAGE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn a_file_grows_with_the_data_and_starts_short_again_after_a_restart() {
        let mut sizing = Sizing::new(64 * MIB, 0);
        let mut lens = vec![sizing.file_len(MIB, 0)];
        while let Some(&len) = lens.last().filter(|len| **len < 64 * MIB) {
            lens.push(sizing.file_len(len, len - MIB));
        }
        assert_eq!(lens, [3 * MIB / 2, 3 * MIB, 9 * MIB, 64 * MIB]);
        sizing.record_rotation(63 * MIB);
        assert_eq!(sizing.file_len(MIB, 0), 64 * MIB);
        assert_eq!(sizing.file_len(100 * MIB, 0), 100 * MIB, "a long batch");
        sizing.restart(0);
        assert_eq!(sizing.file_len(MIB, 0), 3 * MIB / 2);
    }

    #[test]
    fn a_segment_holds_its_minimum_before_the_reserve_and_stays_below_4_gib() {
        for segment_size in [32 << 10, 64 * MIB, 1024 * MIB] {
            let mut sizing = Sizing::new(segment_size, 0);
            for len_min in [0, 30 << 10, 5 * MIB, 224 * MIB, 8 * 448 * MIB, 0] {
                sizing.set_len_min(len_min);
                let len = sizing.segment_len;
                assert!(len - reserve_of(len) + PAGE >= len_min, "{len} for {len_min}");
                assert!((segment_size..4000 * MIB).contains(&len) && len.is_multiple_of(PAGE));
            }
            assert_eq!(sizing.segment_len, segment_size);
        }
    }
}
