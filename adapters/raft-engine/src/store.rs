//! The open log: finds the groups of regions, creates them and removes unused ones.
//!
//! Applications own all 64 bits of a region id, so a companion gets a random key. If a region later
//! has that number as its id, its group gets a random key too, and its head records the id.
//!
//! `Command::Clean` only empties a group. A crash can keep a removal although it loses earlier
//! writes, so groups are removed later, once their emptiness is durable.
//!
//! INVARIANT (lock order): regions in ascending order of their ids, then `creating`. The other locks
//! are held only briefly.

use std::{
    collections::{HashMap, HashSet},
    hash::{BuildHasher, RandomState},
    mem,
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
};

use hardlog::{
    Groups,
    internal::{Group, Space, lock_unpoisoned as lock},
};
use smallvec::SmallVec;

use crate::{
    Config, Error, RecoveryMode, Result,
    companion::Companion,
    garbage::GarbageIndex,
    pending::Syncs,
    region::{NoRegion, Region},
};

/// The groups that store nothing are removed once there are this many, because that takes two syncs.
pub(crate) const UNUSED_GROUPS_MAX: usize = 1024;
/// The groups that one batch creates or removes.
const GROUPS_PER_BATCH_MAX: usize = 10_000;

/// A list with an element for each region or item of a batch. A small batch needs no allocation.
pub(crate) type ShortList<T> = SmallVec<T, 2>;

pub(crate) struct Store {
    pub(crate) groups: Groups,
    pub(crate) syncs: Syncs,
    pub(crate) garbage: GarbageIndex,
    /// The keys of the regions that have an attachment, by id.
    attached: Mutex<HashMap<u64, u64>>,
    creating: Mutex<()>,
    /// Whether creations may share a marker. A kill can then look like an incomplete write.
    shares_markers: bool,
    /// The groups that may store nothing, or have such a companion, and how many of them are new.
    unused: Mutex<HashSet<u64>>,
    unused_count: AtomicUsize,
    /// At least the number of regions that have neither entries nor keys.
    pub(crate) empty_count: AtomicUsize,
    /// The regions that were evicted and not cleaned since; see `purge`. They may have a group again.
    pub(crate) evicted: Mutex<HashSet<u64>>,
    /// The bytes by which a full disk has made heads longer than usual.
    pub(crate) excess_len: AtomicUsize,
    /// Whether a write has found the disk full since the companions were last cleaned for that.
    pub(crate) needs_space: AtomicBool,
    /// Whether a batch was written since a refused write last waited for reclamation.
    pub(crate) has_written: AtomicBool,
}

impl Store {
    /// `blank` has the keys of the groups that store nothing.
    pub(crate) fn new(groups: Groups, blank: HashSet<u64>, config: &Config) -> Self {
        Self {
            syncs: Syncs::new(groups.writer().syncer()),
            groups,
            garbage: GarbageIndex::new(config.garbage_len_max()),
            attached: Mutex::default(),
            creating: Mutex::default(),
            shares_markers: config.recovery_mode != RecoveryMode::AbsoluteConsistency,
            unused_count: AtomicUsize::new(blank.len()),
            unused: Mutex::new(blank),
            empty_count: AtomicUsize::new(UNUSED_GROUPS_MAX),
            evicted: Mutex::default(),
            excess_len: AtomicUsize::new(0),
            needs_space: AtomicBool::new(false),
            has_written: AtomicBool::new(true),
        }
    }

    /// Gives a region its attachment, which it needs for a companion or for a random key.
    pub(crate) fn attach(&self, region: &Region, mut companion: Option<Companion>) {
        if let Some(companion) = &mut companion {
            companion.group.attachment().get_or_init(|| Box::new(NoRegion));
            companion.record_write(region.id, &self.garbage);
        }
        *region.companion_mut() = companion;
        lock(&self.attached).insert(region.id, region.group.key());
    }

    pub(crate) fn find(&self, id: u64) -> Option<Region> {
        let at = |key| Region::of(self.groups.group(key)?).filter(|region| region.id == id);
        at(id).or_else(|| lock(&self.attached).get(&id).copied().and_then(at))
    }

    /// All regions that have a group.
    pub(crate) fn regions(&self) -> impl Iterator<Item = Region> {
        self.groups.all().into_iter().filter_map(Region::of)
    }

    /// The regions that may have a companion.
    pub(crate) fn companion_owners(&self) -> impl Iterator<Item = Region> {
        let ids: Vec<_> = lock(&self.attached).keys().copied().collect();
        ids.into_iter().filter_map(|id| self.find(id))
    }

    /// Replaces `found` with the regions that have these distinct ids. It creates the missing groups in
    /// the space that `space` returns.
    pub(crate) fn find_or_create(
        &self,
        ids: &[u64],
        space: impl Fn() -> Space,
        found: &mut ShortList<Region>,
    ) -> Result<()> {
        found.clear();
        found.reserve(ids.len());
        self.groups.for_each_group(ids, |group| {
            Region::of(group).into_iter().for_each(|region| found.push(region));
        });
        while !found.iter().map(|region| &region.id).eq(ids) {
            found.clear();
            found.extend(ids.iter().filter_map(|id| self.find(*id)));
            if found.len() < ids.len() {
                self.create_regions(ids, space())?;
            }
        }
        Ok(())
    }

    fn create_regions(&self, ids: &[u64], space: Space) -> Result<()> {
        let _creating = lock(&self.creating);
        let missing = ids.iter().copied().filter(|id| self.find(*id).is_none());
        let (free, taken): (Vec<_>, _) = missing.partition(|id| self.groups.group(*id).is_none());
        free.chunks(GROUPS_PER_BATCH_MAX).try_for_each(|keys| self.add_groups(keys, space))?;
        for id in taken {
            self.attach(&Region { id, group: self.add_hidden(space)? }, None);
        }
        Ok(())
    }

    /// Gives a locked region a companion that stores nothing.
    pub(crate) fn create_companion(&self, region: &Region, space: Space) -> Result<()> {
        let _creating = lock(&self.creating);
        self.attach(region, Some(Companion::empty(self.add_hidden(space)?)));
        Ok(())
    }

    /// Creates a group with a random key. No replica has that key, so no repair can give this node
    /// the key-values of another one.
    fn add_hidden(&self, space: Space) -> Result<Group> {
        let random = RandomState::new();
        let mut candidates = (0u64..).map(|attempt| random.hash_one(attempt));
        let key = candidates.find(|key| self.groups.group(*key).is_none());
        let key = key.expect("most keys are free");
        self.add_groups(&[key], space)?;
        Ok(self.groups.group(key).expect("only a group that was used is removed"))
    }

    fn add_groups(&self, keys: &[u64], space: Space) -> Result<()> {
        let keys = keys.iter().copied();
        // DURABILITY: no sync. That of the first write to a group covers its creation.
        let added = match space {
            Space::Free | Space::FreeNow if self.shares_markers => self.groups.add_unmarked(keys),
            Space::Free | Space::FreeNow => self.groups.add_unsynced(keys),
            Space::Borrowed => self.groups.add_to_reclaim(keys),
        };
        added.map_err(Error::from_log)
    }

    /// Notes a locked region that a write has left empty, or with a group that stores nothing.
    pub(crate) fn review(&self, region: &Region) {
        if !region.exists() || region.with_companion(Companion::is_unused) == Some(true) {
            let is_new = lock(&self.unused).insert(region.group.key());
            self.unused_count.fetch_add(is_new.into(), Relaxed);
        }
        self.empty_count.fetch_add(region.is_empty().into(), Relaxed);
    }

    /// Removes the unused groups if at least `count_min` are new. A failure is only logged, because
    /// such groups cost nothing but space.
    pub(crate) fn remove_unused(&self, count_min: usize) {
        if self.unused_count.load(Relaxed) < count_min {
            return;
        }
        self.unused_count.store(0, Relaxed);
        let keys = mem::take(&mut *lock(&self.unused));
        let mut groups: Vec<_> =
            keys.into_iter().filter_map(|key| self.groups.group(key)).collect();
        let detach = |group: &Group| {
            let _lock = group.try_lock()?;
            let region = Region::of(group.clone())?;
            region.with_companion(Companion::is_unused).filter(|is_unused| *is_unused)?;
            region.companion_mut().take().map(|companion| companion.group)
        };
        groups.extend(groups.iter().filter_map(detach).collect::<Vec<_>>());
        for groups in groups.chunks(GROUPS_PER_BATCH_MAX) {
            if let Err(error) = self.remove_blank(groups) {
                groups.iter().for_each(|group| self.retry_removal(group));
                tracing::warn!(%error, "failed to remove the groups of cleaned regions; will retry");
            }
        }
    }

    fn remove_blank(&self, groups: &[Group]) -> hardlog::Result<()> {
        let (mut locks, mut ids) = (Vec::new(), Vec::new());
        for group in groups {
            let (lock, region) = (group.try_lock(), Region::of(group.clone()));
            match &region {
                _ if lock.is_none() => self.retry_removal(group),
                Some(it) if it.with_companion(Companion::is_unused) == Some(true) => {
                    self.retry_removal(group);
                }
                Some(it) if it.exists() => {}
                _ => {
                    locks.extend(lock);
                    ids.extend(region.map(|region| region.id));
                }
            }
        }
        if !locks.is_empty() {
            // DURABILITY: otherwise a crash could keep the removal and lose the batch that emptied the
            // groups, with its changes to other regions. No reader could wait for that batch either.
            self.syncs.syncer.sync()?;
            self.groups.remove_locked(locks)?;
        }
        let mut attached = lock(&self.attached);
        for id in ids {
            // A writer may have created the region again.
            if attached.get(&id).is_some_and(|key| self.groups.group(*key).is_none()) {
                attached.remove(&id);
            }
        }
        Ok(())
    }

    /// Leaves a group to the next purge.
    fn retry_removal(&self, group: &Group) {
        lock(&self.unused).insert(group.key());
        self.unused_count.fetch_max(1, Relaxed);
    }
}
