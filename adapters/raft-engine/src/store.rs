//! The open log and its regions: finds them, creates their groups and removes unused ones.
//!
//! Applications own all 64 bits of a region id, so a companion gets a random key. If a region later
//! has that number as its id, its group gets a random key too, and its head records the id.
//!
//! `Command::Clean` only empties a group. A crash can keep a removal although it loses earlier
//! writes, so groups are removed later, once their emptiness is durable.

use std::{
    collections::{HashMap, HashSet},
    hash::{BuildHasher, RandomState},
    ops::Range,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use hardlog::{Batch, GroupWriter, Groups, Log, Syncer, Ticket, internal::prefetch_shared};
use smallvec::SmallVec;

use crate::{
    Config, Error, RecoveryMode, Result,
    companion::Companion,
    empty::EmptyRegions,
    garbage::GarbageIndex,
    pending::{Pending, Syncs},
    region::{Region, WriterState},
};

/// The groups that store nothing are removed once there are this many, because that takes two syncs.
pub(crate) const UNUSED_GROUPS_MAX: usize = 1024;
/// The groups that one batch creates or removes.
const GROUPS_PER_BATCH_MAX: usize = 10_000;

/// A list with an element for each region or item of a batch. A small batch needs no allocation.
pub(crate) type ShortList<T> = SmallVec<T, 8>;

pub(crate) type Table = HashMap<u64, Arc<Region>, foldhash::fast::RandomState>;

pub(crate) struct Store {
    pub(crate) groups: Groups,
    writer: GroupWriter,
    pub(crate) syncer: Syncer,
    pub(crate) syncs: Syncs,
    /// The regions that have a group, by id.
    table: RwLock<Table>,
    /// Held while groups are created or removed.
    keys: Mutex<Keys>,
    /// About how many groups have become unused since the last removal.
    unused_count: AtomicUsize,
    /// Whether a write has found the disk full since the companions were last cleaned for that.
    needs_space: AtomicBool,
    /// Whether a batch was written since a refused write last waited for reclamation.
    has_written: AtomicBool,
    /// Whether creations may share a marker. A kill can then look like an incomplete write.
    shares_markers: bool,
    pub(crate) garbage: GarbageIndex,
    pub(crate) empty: EmptyRegions,
}

/// The disk space that a write may use.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Space {
    Free,
    /// Without waiting for reclamation, which would visit all regions before each compaction.
    FreeNow,
    /// On a full disk also the log's reserve for rewrites, because the write frees space.
    Borrowed,
}

/// The groups whose keys are not the ids of regions in the table.
#[derive(Default)]
pub(crate) struct Keys {
    /// The groups with random keys, each with the id of its region.
    pub(crate) hidden: HashMap<u64, u64>,
    /// The empty groups that no region uses.
    pub(crate) spare: HashSet<u64>,
}

impl Store {
    pub(crate) fn new(groups: Groups, table: Table, keys: Keys, config: &Config) -> Self {
        let garbage = GarbageIndex::new(config.garbage_len_max());
        for region in keys.hidden.values().filter_map(|id| table.get(id)) {
            if let Some(companion) = &mut region.lock().companion {
                garbage.record(region.id, companion.state.totals, &mut companion.rank);
            }
        }
        let writer = groups.writer();
        Self {
            groups,
            syncer: writer.syncer(),
            syncs: Syncs::new(writer.syncer()),
            writer,
            table: RwLock::new(table),
            unused_count: AtomicUsize::new(keys.spare.len()),
            garbage,
            keys: Mutex::new(keys),
            needs_space: AtomicBool::new(false),
            has_written: AtomicBool::new(true),
            shares_markers: config.recovery_mode != RecoveryMode::AbsoluteConsistency,
            empty: EmptyRegions::new(),
        }
    }

    pub(crate) fn table(&self) -> RwLockReadGuard<'_, Table> {
        self.table.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn find(&self, id: u64) -> Option<Arc<Region>> {
        self.table().get(&id).cloned()
    }

    /// The indexes of a region's entries, and the batches that they depend on.
    pub(crate) fn indexes(&self, id: u64) -> (Range<u64>, Option<Pending>) {
        let table = self.table();
        let Some(region) = table.get(&id) else { return (0..0, None) };
        let view = region.view();
        (if view.exists() { view.indexes.clone() } else { 0..0 }, view.pending)
    }

    /// The ids of up to `count_max` regions that exist and have a group, for a reader.
    pub(crate) fn existing(&self, count_max: usize) -> Result<Vec<u64>> {
        let mut latest: Option<Pending> = None;
        let exists = |region: &&Arc<Region>| {
            let view = region.view();
            latest = latest.into_iter().chain(view.pending).max_by_key(|pending| pending.ticket);
            view.exists()
        };
        let ids = self.table().values().filter(exists).take(count_max).map(|it| it.id).collect();
        self.syncs.wait(latest)?;
        Ok(ids)
    }

    /// Copies the table, so that a long task does not block the creation of regions.
    pub(crate) fn regions(&self) -> Vec<Arc<Region>> {
        self.table().values().cloned().collect()
    }

    /// The regions that may have a companion.
    pub(crate) fn companion_owners(&self) -> Vec<Arc<Region>> {
        self.keys().hidden.values().filter_map(|&id| self.find(id)).collect()
    }

    /// Writes a batch of the log, without a sync.
    pub(crate) fn write<'a>(
        &self,
        parts: ShortList<(&'a mut Log, &'a Batch)>,
        space: Space,
    ) -> Result<Ticket> {
        let written = match space {
            Space::Free => self.groups.write(parts),
            Space::FreeNow => self.groups.write_unless_full(parts),
            Space::Borrowed => self.groups.write_to_reclaim(parts),
        };
        if written.is_ok() && !self.has_written.load(Ordering::Relaxed) {
            self.has_written.store(true, Ordering::Relaxed);
        }
        written.map_err(Error::from_log)
    }

    /// Returns whether a batch was written since the last call. If not, there is no new garbage.
    pub(crate) fn take_has_written(&self) -> bool {
        self.has_written.swap(false, Ordering::Relaxed)
    }

    pub(crate) fn record_full_disk(&self) {
        self.needs_space.store(true, Ordering::Relaxed);
    }

    /// Returns whether [`Self::record_full_disk`] was called since the last call.
    pub(crate) fn take_needs_space(&self) -> bool {
        self.needs_space.load(Ordering::Relaxed) && self.needs_space.swap(false, Ordering::Relaxed)
    }

    /// Returns the regions with these distinct ids, and creates the groups that are missing, in the
    /// space that `space` returns.
    pub(crate) fn find_or_create(
        &self,
        ids: impl ExactSizeIterator<Item = u64> + Clone,
        space: impl Fn() -> Space,
    ) -> Result<ShortList<Arc<Region>>> {
        loop {
            let table = self.table();
            let mut found = ShortList::with_capacity(ids.len());
            found.extend(ids.clone().map_while(|id| table.get(&id)));
            if found.len() == ids.len() {
                found.iter().copied().for_each(prefetch_shared);
                return Ok(found.into_iter().map(Arc::clone).collect());
            }
            drop(found);
            drop(table);
            let mut keys = self.keys();
            let missing: Vec<u64> = ids.clone().filter(|&id| self.find(id).is_none()).collect();
            for ids in missing.chunks(GROUPS_PER_BATCH_MAX) {
                self.create_regions(&mut keys, ids, space())?;
            }
        }
    }

    fn create_regions(&self, keys: &mut Keys, ids: &[u64], space: Space) -> Result<()> {
        let is_new = |id: &u64| !self.has_group(*id);
        self.add_groups(ids.iter().copied().filter(is_new), space)?;
        for &id in ids {
            keys.spare.remove(&id);
            let key =
                if keys.hidden.contains_key(&id) { self.add_hidden(keys, id, space)? } else { id };
            let region = Region::new(id, key, self.log(key)?, &[]);
            self.table_mut().insert(id, Arc::new(region));
        }
        Ok(())
    }

    pub(crate) fn create_companion(&self, owner: u64, space: Space) -> Result<Companion> {
        let key = self.add_hidden(&mut self.keys(), owner, space)?;
        Ok(Companion::empty(key, self.log(key)?))
    }

    /// Creates a group with a random key. No replica has that key, so no repair can give this node
    /// the key-values of another one.
    fn add_hidden(&self, keys: &mut Keys, owner: u64, space: Space) -> Result<u64> {
        let random = RandomState::new();
        let mut candidates = (0u64..).map(|attempt| random.hash_one((owner, attempt)));
        let key = candidates.find(|key| !self.has_group(*key)).expect("most keys are free");
        self.add_groups([key], space)?;
        keys.hidden.insert(key, owner);
        Ok(key)
    }

    fn add_groups(&self, keys: impl IntoIterator<Item = u64>, space: Space) -> Result<()> {
        // DURABILITY: no sync. That of the first write to a group covers its creation.
        let added = match space {
            Space::Free | Space::FreeNow if self.shares_markers => self.groups.add_unmarked(keys),
            Space::Free | Space::FreeNow => self.groups.add_unsynced(keys),
            Space::Borrowed => self.groups.add_to_reclaim(keys),
        };
        added.map_err(Error::from_log)
    }

    pub(crate) fn count_unused(&self, count: usize) {
        if count > 0 {
            self.unused_count.fetch_add(count, Ordering::Relaxed);
        }
    }

    /// Removes the unused groups if there are at least `count_min`. A failure is only logged,
    /// because such groups cost nothing but space.
    pub(crate) fn remove_unused(&self, count_min: usize) {
        if self.unused_count.load(Ordering::Relaxed) < count_min {
            return;
        }
        let mut keys = self.keys();
        self.unused_count.store(0, Ordering::Relaxed);
        for region in self.regions() {
            // A writer locks its region before `keys`, and counts the region again if it is unused.
            if let Ok(mut state) = region.writer.try_lock() {
                self.release_unused(&mut keys, &region, &mut state);
            }
        }
        if let Err(error) = self.remove_spare(&mut keys) {
            self.count_unused(1);
            tracing::warn!(%error, "failed to remove the groups of cleaned regions; will retry");
        }
    }

    /// Makes the unused groups of a region spare.
    fn release_unused(&self, keys: &mut Keys, region: &Region, state: &mut WriterState) {
        let mut release = |key| {
            keys.hidden.remove(&key);
            keys.spare.insert(key);
        };
        if let Some(companion) = state.companion.take_if(|companion| companion.is_unused()) {
            release(companion.key);
        }
        if region.view().exists() {
            return;
        }
        if self.syncs.unfinished(region.view().pending).is_some() {
            // Readers must still find the region, to wait for the batch that has cleaned it.
            return self.count_unused(1);
        }
        release(region.key);
        state.log = None;
        self.table_mut().remove(&region.id);
    }

    fn remove_spare(&self, keys: &mut Keys) -> hardlog::Result<()> {
        keys.spare.retain(|&key| self.has_group(key));
        if keys.spare.is_empty() {
            return Ok(());
        }
        // DURABILITY: otherwise a crash could keep the removal and lose the batch that emptied the
        // groups, with its changes to other regions.
        self.syncer.sync()?;
        let spare: Vec<u64> = keys.spare.iter().copied().collect();
        for chunk in spare.chunks(GROUPS_PER_BATCH_MAX) {
            self.groups.remove_all(chunk.iter().copied())?;
        }
        keys.spare.clear();
        Ok(())
    }

    /// Asks the log, because a creation or removal that has failed may still have taken effect.
    fn has_group(&self, key: u64) -> bool {
        !matches!(self.writer.reader(key), Err(hardlog::Error::Group { .. }))
    }

    fn log(&self, key: u64) -> Result<Log> {
        self.groups.get(key).map_err(Error::from_log)
    }

    fn table_mut(&self) -> RwLockWriteGuard<'_, Table> {
        self.table.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn keys(&self) -> MutexGuard<'_, Keys> {
        self.keys.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
