//! The contents of an openraft log store in memory.

use std::{
    collections::BTreeMap,
    ops::RangeBounds,
    sync::{Arc, Mutex, MutexGuard},
};

use crate::{Entry, LogId, Vote};

#[derive(Clone, Default)]
pub struct MemoryLog(Arc<Mutex<Contents>>);

#[derive(Default)]
pub struct Contents {
    pub vote: Option<Vote>,
    pub purged: Option<LogId>,
    pub entries: BTreeMap<u64, Entry>,
}

impl MemoryLog {
    pub fn lock(&self) -> MutexGuard<'_, Contents> {
        self.0.lock().unwrap()
    }

    pub fn last_id(&self) -> Option<LogId> {
        let log = self.lock();
        log.entries.values().next_back().map(|entry| entry.log_id).or(log.purged)
    }

    pub fn read(&self, range: impl RangeBounds<u64>) -> Vec<Entry> {
        let log = self.lock();
        log.entries.values().filter(|entry| range.contains(&entry.log_id.index)).cloned().collect()
    }

    pub fn purge_through(&self, id: LogId) {
        let mut log = self.lock();
        log.entries.retain(|index, _| *index > id.index);
        log.purged = Some(id);
    }
}
