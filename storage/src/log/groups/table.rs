//! The added groups by key, and who may write to each of them.
//!
//! A group has one [`Log`]. Either the application holds it, or it is *parked* here, or it does not
//! exist yet. A shared write or a removal locks each of its groups and uses the parked handle, so
//! it needs no rules of its own. `Groups::get` waits for that lock and takes the handle away.
//!
//! INVARIANT (lock order): groups in ascending order of their keys, then the locks of `write`.
//! INVARIANT: the table has the keys of the writer's registry, except while `Groups` adds or
//! removes groups. It is a separate copy so that a lookup never waits for the disk.

use std::{
    collections::HashMap,
    fmt,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock},
};

use crate::{
    batch::groups::GroupNumber,
    cpu::prefetch::prefetch_shared,
    error::{Error, GroupError, Result},
    log::{Log, engine::Engine},
    open,
    read::{LogReader, published::PublishedLog},
};

/// The added groups of one directory.
pub(super) struct GroupTable {
    pub(super) engine: Arc<Engine>,
    by_key: RwLock<HashMap<u64, Arc<KeyedGroup>>>,
}

/// One added group. If its key is removed and added again, the new group gets another value.
pub(super) struct KeyedGroup {
    pub(super) reader: LogReader,
    /// Set once [`GroupTable::check`] has passed.
    checked: OnceLock<()>,
    parked: Mutex<Option<Log>>,
}

/// The right to write to a group. Its handle stays parked when this is dropped.
pub(super) struct LockedGroup<'a>(MutexGuard<'a, Option<Log>>);

impl GroupTable {
    pub(super) fn new(engine: &Arc<Engine>) -> Self {
        let writer = engine.wal().writer();
        let added = writer.groups.logs().iter().filter(|log| log.number != 0);
        let by_key = added.map(|log| (log.key, KeyedGroup::new(log)));
        Self { engine: Arc::clone(engine), by_key: RwLock::new(by_key.collect()) }
    }

    /// Copies the registry's state of `keys`, after an attempt to add or remove them.
    pub(super) fn refresh(&self, keys: &[u64]) {
        let writer = self.engine.wal().writer();
        let mut by_key = self.by_key.write().unwrap_or_else(PoisonError::into_inner);
        for &key in keys {
            match writer.groups.find(key).and_then(|number| writer.groups.log(number)) {
                Some(log) => {
                    by_key.entry(key).or_insert_with(|| KeyedGroup::new(log));
                }
                None => {
                    by_key.remove(&key);
                }
            }
        }
    }

    pub(super) fn find(&self, key: u64) -> Result<Arc<KeyedGroup>> {
        let by_key = self.by_key.read().unwrap_or_else(PoisonError::into_inner);
        by_key.get(&key).cloned().ok_or(Error::Group { key, why: GroupError::Unknown })
    }

    /// Like [`Self::find`] and [`Self::check`] for each key.
    pub(super) fn find_all(
        &self,
        keys: impl Iterator<Item = u64>,
        count_max: usize,
    ) -> Result<Vec<Arc<KeyedGroup>>> {
        let by_key = self.by_key.read().unwrap_or_else(PoisonError::into_inner);
        // Each pass starts the loads that the next one needs; see `cpu::prefetch`.
        let mut found = Vec::with_capacity(count_max);
        for key in keys {
            found.push(by_key.get(&key).ok_or(Error::Group { key, why: GroupError::Unknown })?);
        }
        for group in &found {
            prefetch_shared(group);
        }
        for group in &found {
            group.reader.published.prefetch();
        }
        for group in &found {
            group.reader.published.prefetch_version();
        }
        let groups: Vec<_> = found.into_iter().map(Arc::clone).collect();
        drop(by_key);
        for group in &groups {
            self.check(group)?;
        }
        Ok(groups)
    }

    /// Fails if the group is corrupt. The first call also looks for faulty uncommitted entries.
    pub(super) fn check(&self, group: &KeyedGroup) -> Result<()> {
        if group.checked.get().is_none() {
            let log = &group.reader.published;
            self.check_intact(log.number)?;
            group.checked.get_or_init(|| open::read_uncommitted(self.engine.wal(), log));
        }
        Ok(())
    }

    /// Fails if the group with this number is corrupt. Only an open changes the answer.
    pub(super) fn check_intact(&self, number: GroupNumber) -> Result<()> {
        let root = self.engine.wal().fs.root();
        let writer = self.engine.wal().writer();
        let damage = writer.groups.damage(number, root, writer.stream.chain());
        damage.map_or(Ok(()), |damage| Err(Error::Corrupt(Box::new(damage))))
    }

    /// Waits for the shared write or removal that is using the group, if any, and locks it.
    ///
    /// # Errors
    /// `Group` if the application holds the group's handle, or the group has been removed.
    pub(super) fn lock<'a>(&self, group: &'a KeyedGroup) -> Result<LockedGroup<'a>> {
        let mut parked = group.parked.lock().unwrap_or_else(PoisonError::into_inner);
        let number = group.reader.published.number;
        if parked.is_none() {
            *parked = Log::of(&self.engine, number);
        }
        if parked.is_some() {
            return Ok(LockedGroup(parked));
        }
        let exists = self.engine.wal().writer().groups.log(number).is_some();
        let why = if exists { GroupError::InUse } else { GroupError::Unknown };
        Err(Error::Group { key: group.key(), why })
    }

    /// Like [`Self::lock`], for groups in ascending order of their keys.
    pub(super) fn lock_all<'a>(
        &self,
        groups: &'a [Arc<KeyedGroup>],
    ) -> Result<Vec<LockedGroup<'a>>> {
        debug_assert!(
            groups.is_sorted_by(|a, b| a.key() < b.key()),
            "another order could deadlock"
        );
        let mut locked = Vec::with_capacity(groups.len());
        for group in groups {
            locked.push(self.lock(group)?);
        }
        Ok(locked)
    }
}

impl fmt::Debug for GroupTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GroupTable").finish_non_exhaustive()
    }
}

impl KeyedGroup {
    fn key(&self) -> u64 {
        self.reader.published.key
    }

    fn new(log: &Arc<PublishedLog>) -> Arc<Self> {
        let reader = LogReader { published: Arc::clone(log) };
        Arc::new(Self { reader, checked: OnceLock::new(), parked: Mutex::new(None) })
    }
}

impl LockedGroup<'_> {
    pub(super) fn log(&self) -> &Log {
        self.0.as_ref().expect("a locked group has a parked handle")
    }

    /// Drops the handle before it unlocks the group, which would otherwise seem to be in use.
    pub(super) fn discard(mut self) {
        *self.0 = None;
    }

    /// Takes the handle out of the table, and unlocks the group.
    pub(super) fn into_log(mut self) -> Log {
        self.0.take().expect("a locked group has a parked handle")
    }
}
