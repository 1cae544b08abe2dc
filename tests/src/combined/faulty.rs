//! The steps that follow faulty entries through reclamation, refills and restarts, and check that
//! a lack of resources creates none.

use std::collections::BTreeSet;

use hardlog::{
    Index,
    fs::sim::{Call, EMFILE, Effect, Fault, When},
};

use super::{Check, restart::Stop, world::World};
use crate::{
    history::{Key, losses::Losses},
    store::Store,
};

/// More calls to `reclaim` than the engine makes attempts before it abandons an entry.
const RECLAIM_COUNT: usize = 12;

/// Entries, each with the key of its group.
type EntrySet = BTreeSet<(Key, Index)>;

impl Store {
    fn listed_as_faulty(&self) -> EntrySet {
        let logs = self.logs.iter();
        logs.flat_map(|(key, log)| {
            log.faulty_entries().into_iter().map(|faulty| (*key, faulty.id.index))
        })
        .collect()
    }

    fn unreadable(&self) -> EntrySet {
        let mut unreadable = EntrySet::new();
        for (key, log) in &self.logs {
            let indexes = log.first_log_index()..log.next_log_index();
            let failed = indexes.filter(|&index| log.at(index).is_err());
            unreadable.extend(failed.map(|index| (*key, index)));
        }
        unreadable
    }
}

impl World {
    /// Lets all reads fail for lack of descriptors while the store reclaims space. No entry may be
    /// harmed by that, or be listed as faulty.
    pub(super) fn exhaust_descriptors(&mut self) -> Check {
        self.end_faults()?;
        if self.session.is_none() {
            return Ok(());
        }
        let before = self.store().unreadable();
        let when = When::Kind(Call::Read, self.disk.fs.count(Call::Read));
        self.disk.fs.inject(Fault::from_then_on(when, Effect::Fail(EMFILE)));
        self.disk.is_faulty = true;
        self.store().default_log().scrub_now();
        self.reclaim_repeatedly()?;
        let listed = self.store().listed_as_faulty();
        ensure!(listed.is_subset(&before), "healthy entries are faulty: {listed:?}");
        self.disk.fs.clear_faults();
        let after = self.store().unreadable();
        ensure!(after.is_subset(&before), "healthy entries became unreadable: {after:?}");
        self.count("descriptors exhausted");
        self.end_faults()
    }

    fn reclaim_repeatedly(&mut self) -> Check {
        for _ in 0..RECLAIM_COUNT {
            self.reclaim()?;
            self.run_worker();
        }
        Ok(())
    }

    /// Corrupts a batch, and checks that the store remembers the faulty entries until they are
    /// refilled, and that the refills then last.
    pub(super) fn corrupt_and_refill(&mut self) -> Check {
        self.corrupt_batch()?;
        if self.session.is_none() || self.store().listed_as_faulty().is_empty() {
            return Ok(());
        }
        if self.random.one_in(2) {
            self.reclaim_repeatedly()?;
        }
        if self.random.one_in(2) {
            self.restart_with_faulty_entries()?;
        }
        if self.session.is_none() {
            return Ok(());
        }
        self.refill()?;
        if self.random.one_in(2) {
            self.reclaim_repeatedly()?;
        }
        self.sync()?;
        if self.store().unreadable().is_empty() { self.restart_after_refills() } else { Ok(()) }
    }

    fn restart_with_faulty_entries(&mut self) -> Check {
        let before = self.store().listed_as_faulty();
        self.stop(Stop::Close)?;
        let store = match self.try_open() {
            Ok(store) => store,
            refused => return self.resume_or_repair(refused),
        };
        let listed = store.listed_as_faulty();
        let forgotten: Vec<_> = (&(&before & &store.unreadable()) - &listed).into_iter().collect();
        for entry in forgotten {
            // If both a segment and its index file are corrupt, only a read lists its entries again.
            let mut faults = self.disk.damage.faults.iter();
            let lacks_index = faults.any(|it| it.lacks_index && it.entries.contains_key(&entry));
            let excuse = self.disk.damage.several().filter(|_| lacks_index);
            self.require(excuse, || format!("the restart forgot the faulty entry {entry:?}"))?;
        }
        self.count("faulty entries remembered");
        self.resume(store, Losses::default())
    }

    fn restart_after_refills(&mut self) -> Check {
        for restart in 1..=2 {
            let keys = self.keys();
            let stop = self.random.pick(&[Stop::Close, Stop::Kill]);
            self.stop(stop)?;
            let store = self.try_open();
            let store = store.map_err(|e| format!("restart {restart} after the refills: {e}"))?;
            let unreadable = store.unreadable();
            ensure!(unreadable.is_empty(), "restart {restart} lost the refills of {unreadable:?}");
            // With two gaps, an open may not know which one held an entry, and refuses its group.
            if let Some(lost) = keys.iter().find(|key| !store.logs.contains_key(key)) {
                let failure = || format!("restart {restart} after the refills lost group {lost:?}");
                self.require(self.disk.damage.several(), failure)?;
            }
            self.resume(store, Losses::default())?;
        }
        self.count("refills checked after restarts");
        Ok(())
    }
}
