//! Tracks the regions that have neither entries nor keys.
//!
//! Some applications drop a region by compacting it, and never clean it. raft-engine lists such a
//! region while it is open, but a purge deletes the last file that mentions it. Here it would keep
//! its group, which every segment repeats and for which the log reserves space. A purge therefore
//! *evicts* it: the group is removed, and only the id stays in memory until the engine is closed.
//!
//! INVARIANT: an id is recorded before its region's view becomes absent. A reader that checks the
//! view first therefore never misses the region.

use std::{
    collections::HashSet,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
};

use crate::{
    Command,
    batch::{Change, Item},
};

pub(crate) struct EmptyRegions {
    /// The regions that were evicted and not cleaned since. They may have a group again.
    evicted: Mutex<HashSet<u64>>,
    /// Whether a region may have become empty since the last search.
    needs_search: AtomicBool,
}

impl EmptyRegions {
    pub(crate) fn new() -> Self {
        Self { evicted: Mutex::default(), needs_search: AtomicBool::new(true) }
    }

    pub(crate) fn evicted(&self) -> MutexGuard<'_, HashSet<u64>> {
        self.evicted.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a batch that the application has written.
    pub(crate) fn record_write(&self, items: &[Item]) {
        for item in items {
            match item.change {
                Change::Entries { .. } | Change::Put { .. } => {}
                Change::Delete { .. } | Change::Command(Command::Compact { .. }) => {
                    self.request_search();
                }
                Change::Command(Command::Clean) => {
                    self.evicted().remove(&item.region);
                }
            }
        }
    }

    pub(crate) fn request_search(&self) {
        self.needs_search.store(true, Ordering::Release);
    }

    /// Returns whether a search was requested since the last call.
    pub(crate) fn take_needs_search(&self) -> bool {
        self.needs_search.swap(false, Ordering::Acquire)
    }
}
