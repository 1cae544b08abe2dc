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

    /// Up to `count` regions, starting with the one that has the most garbage.
    pub(crate) fn largest(&self, count: usize) -> Vec<u64> {
        self.lock().ranked.iter().rev().take(count).map(|&(_, region)| region).collect()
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
