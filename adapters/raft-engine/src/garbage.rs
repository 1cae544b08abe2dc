//! Ranks the companions that are worth cleaning by their garbage, and decides when they have too much.
//!
//! They are then all cleaned in one *round*, so that the log can delete the old segments without a
//! rewrite. A round appends less than it frees. A write on a full disk takes the first few instead.

use std::{
    collections::BTreeSet,
    mem,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
};

use hardlog_adapter_core::key_values::Totals;

/// A companion is worth cleaning if its garbage exceeds its length divided by this number. The log
/// does not reclaim less.
const GARBAGE_DIVISOR: u64 = 4;
/// About what a step of cleaning adds to the log beside its values. A higher limit would let many
/// small regions fill a volume with garbage that nothing frees.
const GARBAGE_MIN: u64 = 256;
/// Longer garbage counts in this unit, so that few writes change a rank.
const GARBAGE_UNIT: u64 = 4096;

#[derive(Default)]
pub(crate) struct GarbageIndex {
    /// The garbage that starts no round, however little is live.
    tolerated_len: u64,
    regions: Mutex<Regions>,
    has_round: AtomicBool,
}

/// The bytes in a companion when its garbage last changed. Both are 0 unless it is worth cleaning.
#[derive(Clone, Copy, Default)]
pub(crate) struct Rank {
    garbage_len: u64,
    live_len: u64,
}

#[derive(Default)]
struct Regions {
    /// Pairs of garbage and region.
    ranked: BTreeSet<(u64, u64)>,
    /// The sum of their ranks.
    total: Rank,
    /// The regions that the current round has yet to clean, from last to first.
    round: Vec<u64>,
    /// The pair of the last region whose cleaning has failed since [`GarbageIndex::due`].
    failed: Option<(u64, u64)>,
}

impl Rank {
    pub(crate) const fn is_worth_cleaning(self) -> bool {
        self.garbage_len > 0
    }
}

impl GarbageIndex {
    pub(crate) fn new(tolerated_len: u64) -> Self {
        Self { tolerated_len, ..Self::default() }
    }

    /// Updates the rank of a region after a write. That rarely takes the lock.
    pub(crate) fn record(&self, region: u64, totals: Totals, rank: &mut Rank) {
        let garbage_len = totals.len - totals.live_len;
        let mut new = Rank::default();
        if garbage_len >= GARBAGE_MIN.max(totals.len / GARBAGE_DIVISOR) {
            let garbage_len = GARBAGE_MIN.max(garbage_len / GARBAGE_UNIT * GARBAGE_UNIT);
            new = Rank { garbage_len, live_len: totals.live_len };
        }
        if new.garbage_len == rank.garbage_len {
            return;
        }
        let old = mem::replace(rank, new);
        let mut regions = self.lock();
        let Regions { ranked, total, .. } = &mut *regions;
        ranked.remove(&(old.garbage_len, region));
        ranked.extend(new.is_worth_cleaning().then_some((new.garbage_len, region)));
        total.garbage_len = total.garbage_len - old.garbage_len + new.garbage_len;
        total.live_len = total.live_len - old.live_len + new.live_len;
        if total.garbage_len > total.live_len.max(self.tolerated_len) {
            drop(regions);
            self.start_round();
        }
    }

    /// Starts a round, unless one is running.
    pub(crate) fn start_round(&self) {
        let mut regions = self.lock();
        if regions.round.is_empty() {
            regions.round = regions.ranked.iter().map(|&(_, region)| region).collect();
            self.has_round.store(!regions.round.is_empty(), Ordering::Relaxed);
        }
    }

    pub(crate) fn next_in_round(&self) -> Option<u64> {
        if self.has_round.load(Ordering::Relaxed) {
            self.lock().round.last().copied()
        } else {
            None
        }
    }

    pub(crate) fn remove_from_round(&self, region: u64) {
        let mut regions = self.lock();
        regions.round.pop_if(|last| *last == region);
        self.has_round.store(!regions.round.is_empty(), Ordering::Relaxed);
    }

    /// Records that a region could not be cleaned.
    pub(crate) fn record_failure(&self, region: u64, rank: Rank) {
        self.lock().failed = Some((rank.garbage_len, region));
    }

    /// Up to `count` regions, in the order of decreasing garbage. After a failure, they start below
    /// that region and wrap around, so that repeated failures do not hold up the others.
    pub(crate) fn due(&self, count: usize) -> Vec<u64> {
        let mut regions = self.lock();
        let start = regions.failed.take().unwrap_or_default();
        let ranks = regions.ranked.range(start..).chain(regions.ranked.range(..start));
        ranks.rev().take(count).map(|&(_, region)| region).collect()
    }

    fn lock(&self) -> MutexGuard<'_, Regions> {
        self.regions.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regions_that_cannot_be_cleaned_do_not_hold_up_the_others() {
        let index = GarbageIndex::default();
        index.lock().ranked.extend((1..=5).map(|region| (region * 1000, region)));
        for expected in [[5, 4], [3, 2], [1, 5]] {
            assert_eq!(index.due(2), expected);
            for region in expected {
                index.record_failure(region, Rank { garbage_len: region * 1000, live_len: 0 });
            }
        }
        assert_eq!(index.due(2), [4, 3]);
        assert_eq!(index.due(2), [5, 4], "after a round without a failure");
    }
}
