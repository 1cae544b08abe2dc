//! The added groups by key.
//!
//! INVARIANT (lock order): groups in ascending order of their keys, then the locks of `write`.
//! INVARIANT: the table has the groups of the writer's registry, except while `Groups` adds or
//! removes some. It has a lock of its own, so that a lookup never waits for the disk.

use std::{
    collections::HashMap,
    fmt,
    sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard},
};

use crate::{
    batch::OneOrMany,
    error::{Error, GroupError, Result},
    log::engine::Engine,
    open,
    read::published::PublishedLog,
};

type ByKey = HashMap<u64, Arc<PublishedLog>, foldhash::fast::RandomState>;

/// The added groups of one directory.
pub(super) struct GroupTable {
    pub(super) engine: Arc<Engine>,
    by_key: RwLock<ByKey>,
}

impl GroupTable {
    pub(super) fn new(engine: &Arc<Engine>) -> Self {
        let logs = engine.wal().logs();
        let by_key = logs[1..].iter().map(|log| (log.key, Arc::clone(log)));
        Self { engine: Arc::clone(engine), by_key: RwLock::new(by_key.collect()) }
    }

    pub(super) fn by_key(&self) -> RwLockReadGuard<'_, ByKey> {
        self.by_key.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn by_key_mut(&self) -> RwLockWriteGuard<'_, ByKey> {
        self.by_key.write().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn find(&self, key: u64) -> Result<Arc<PublishedLog>> {
        get(&self.by_key(), key).cloned()
    }

    /// Like [`Self::find`] and [`Self::check`] for each key.
    pub(super) fn find_all(
        &self,
        keys: impl Iterator<Item = u64>,
        count_max: usize,
    ) -> Result<OneOrMany<Arc<PublishedLog>>> {
        let by_key = self.by_key();
        // Each pass starts the loads that the next one needs; see `cpu::prefetch`.
        let mut found = OneOrMany::with_capacity(count_max);
        for key in keys {
            found.push(get(&by_key, key)?);
        }
        found.iter().for_each(|log| log.prefetch());
        found.iter().for_each(|log| log.prefetch_version());
        let mut logs = OneOrMany::with_capacity(found.len());
        found.into_iter().for_each(|log| logs.push(Arc::clone(log)));
        drop(by_key);
        logs.iter().try_for_each(|log| self.check(log))?;
        Ok(logs)
    }

    /// Fails if the group is corrupt. The first call also looks for faulty uncommitted entries.
    pub(super) fn check(&self, log: &Arc<PublishedLog>) -> Result<()> {
        if log.checked.get().is_none() {
            self.check_intact(log)?;
            open::read_uncommitted(self.engine.wal(), log)?;
            log.checked.get_or_init(|| ());
        }
        Ok(())
    }

    /// Fails if the group is corrupt. Only an open changes the answer.
    pub(super) fn check_intact(&self, log: &PublishedLog) -> Result<()> {
        let damage = self.engine.wal().damage_of(log);
        damage.map_or(Ok(()), |damage| Err(Error::Corrupt(Box::new(damage))))
    }
}

fn get(by_key: &ByKey, key: u64) -> Result<&Arc<PublishedLog>> {
    by_key.get(&key).map_or_else(|| Err(Error::Group { key, why: GroupError::Unknown }), Ok)
}

impl fmt::Debug for GroupTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GroupTable").finish_non_exhaustive()
    }
}
