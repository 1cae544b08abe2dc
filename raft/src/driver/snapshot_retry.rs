//! Spaces out the attempts to take a snapshot that the node needs. Each failed attempt can write
//! the whole state, and fills the rest of a disk that is nearly full.

use hardlog::Index;

/// The interval after the first attempt.
const INTERVAL_TICKS: u64 = 100;
/// How often the interval is doubled at most.
const DOUBLINGS_MAX: u32 = 5;

#[derive(Debug, Default)]
pub(super) struct SnapshotRetry {
    /// The usable snapshot at the last attempt.
    snapshot_index: Index,
    doublings: u32,
    due_tick: u64,
}

impl SnapshotRetry {
    /// Returns whether to make an attempt now. Only a new snapshot ends the backoff.
    pub(super) fn take_attempt(&mut self, now: u64, snapshot_index: Index) -> bool {
        if snapshot_index != self.snapshot_index {
            *self = Self { snapshot_index, ..Self::default() };
        }
        if now < self.due_tick {
            return false;
        }
        self.due_tick = now + (INTERVAL_TICKS << self.doublings);
        self.doublings = DOUBLINGS_MAX.min(self.doublings + 1);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempts_back_off_to_a_limit_until_one_succeeds() {
        let mut retry = SnapshotRetry::default();
        let attempts: Vec<_> = (0..10_000).filter(|now| retry.take_attempt(*now, 5)).collect();
        assert_eq!(attempts, [0, 100, 300, 700, 1500, 3100, 6300, 9500]);
        assert!(retry.take_attempt(10_000, 6));
    }
}
