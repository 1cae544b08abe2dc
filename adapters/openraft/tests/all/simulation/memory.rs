//! The log of the simulation's control. Every change is durable at once, and clones share the log.
//! The parent module implements the storage traits of one openraft version.

use std::{
    collections::BTreeMap,
    ops::RangeBounds,
    sync::{Arc, Mutex, MutexGuard},
};

use super::{Entry, LogId, Vote};

#[derive(Clone, Default)]
pub(super) struct MemoryLog(Arc<Mutex<Contents>>);

#[derive(Clone, Default)]
pub(super) struct Contents {
    pub(super) vote: Option<Vote>,
    pub(super) committed: Option<LogId>,
    pub(super) purged: Option<LogId>,
    entries: BTreeMap<u64, Entry>,
}

impl MemoryLog {
    /// An independent copy.
    pub(super) fn copy(&self) -> Self {
        Self(Arc::new(Mutex::new(self.lock().clone())))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Contents> {
        self.0.lock().unwrap()
    }
}

impl Contents {
    pub(super) fn last_id(&self) -> Option<LogId> {
        self.entries.values().next_back().map(|entry| entry.log_id).or(self.purged)
    }

    pub(super) fn read(&self, range: impl RangeBounds<u64>) -> Vec<Entry> {
        // `BTreeMap::range` would panic on the inverted ranges that openraft may pass.
        let entries = self.entries.iter().filter(|(index, _)| range.contains(*index));
        entries.map(|(_, entry)| entry.clone()).collect()
    }

    pub(super) fn append(&mut self, entries: impl IntoIterator<Item = Entry>) {
        self.entries.extend(entries.into_iter().map(|entry| (entry.log_id.index, entry)));
    }

    pub(super) fn trim_tail(&mut self, index: u64) {
        self.entries.split_off(&index);
    }

    pub(super) fn purge(&mut self, id: LogId) {
        self.entries = self.entries.split_off(&(id.index + 1));
        self.purged = Some(id);
    }
}
