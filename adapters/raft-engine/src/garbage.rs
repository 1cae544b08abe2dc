//! Ranks companions by their garbage, so that a write on a full disk need not examine all of them.
//!
//! INVARIANT: a companion's rank is current, unless its region is among the changed ones or a
//! thread has taken it from there. Both are updated under the region's lock.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    mem,
    sync::{Mutex, MutexGuard, PoisonError},
};

use crate::companion::Companion;

pub(crate) struct GarbageIndex(Mutex<Regions>);

#[derive(Default)]
struct Regions {
    /// The regions that were written since their garbage was measured.
    changed: HashSet<u64>,
    /// The bytes of garbage of each region that is worth cleaning.
    lens: HashMap<u64, u64>,
    /// The same, as pairs of bytes and region.
    ranked: BTreeSet<(u64, u64)>,
    /// The rank of the last region whose cleaning has failed since [`GarbageIndex::due`].
    failed: Option<(u64, u64)>,
}

impl GarbageIndex {
    /// Starts with all regions that have a companion.
    pub(crate) fn new(owners: HashSet<u64>) -> Self {
        Self(Mutex::new(Regions { changed: owners, ..Regions::default() }))
    }

    /// Records a write to a region. Only the first one after a measurement takes the lock.
    pub(crate) fn record_change(&self, region: u64, companion: &mut Companion) {
        if !mem::replace(&mut companion.is_changed, true) {
            self.lock().changed.insert(region);
        }
    }

    /// Takes the changed regions. The caller must measure each one.
    pub(crate) fn take_changed(&self) -> HashSet<u64> {
        mem::take(&mut self.lock().changed)
    }

    /// Records a measurement, which is `None` if the companion is not worth cleaning.
    pub(crate) fn record_len(&self, region: u64, companion: &mut Companion, len: Option<u64>) {
        companion.is_changed = false;
        let mut regions = self.lock();
        regions.remove(region);
        if let Some(len) = len {
            regions.lens.insert(region, len);
            regions.ranked.insert((len, region));
        }
    }

    /// Forgets a region that has lost its companion.
    pub(crate) fn remove(&self, region: u64) {
        self.lock().remove(region);
    }

    /// Records that a region could not be cleaned.
    pub(crate) fn record_failure(&self, region: u64) {
        let mut regions = self.lock();
        regions.failed = regions.lens.get(&region).map(|&len| (len, region));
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
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Regions {
    fn remove(&mut self, region: u64) {
        self.changed.remove(&region);
        if let Some(len) = self.lens.remove(&region) {
            self.ranked.remove(&(len, region));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regions_that_cannot_be_cleaned_do_not_hold_up_the_others() {
        let lens: HashMap<_, _> = (1..=5).map(|region| (region, region * 1000)).collect();
        let ranked = lens.iter().map(|(&region, &len)| (len, region)).collect();
        let index = GarbageIndex(Mutex::new(Regions { lens, ranked, ..Regions::default() }));
        for expected in [[5, 4], [3, 2], [1, 5]] {
            assert_eq!(index.due(2), expected);
            for region in expected {
                index.record_failure(region);
            }
        }
        assert_eq!(index.due(2), [4, 3]);
        assert_eq!(index.due(2), [5, 4], "after a round without a failure");
    }
}
