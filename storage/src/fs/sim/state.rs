//! The state of a simulated disk: directory entries, inodes, space and scheduled faults.
//!
//! [`super`] adds locking and implements the traits. [`super::crash`] derives crash states from it.
//!
//! - `names` holds the visible directory entries, `durable_names` those that are certain to survive
//!   a crash, and `changes` the difference, in order. A rename within a directory is one change and
//!   thus atomic. A rename between directories is one change in each.
//! - `sync_dir` persists only the changes in that directory. A journal commits in order, so under
//!   the journal model all earlier changes are durable too (`committed`). Each disk has its own
//!   journal.
//! - Unlinked files keep their space until the last handle is closed.
//! - Only the last [`TMP_CHANGES_MAX`] changes in `tmp/` stay pending, and older ones become
//!   durable. `tmp/` is never synced and is cleaned up on open, and every pending change would
//!   double the number of crash states.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
};

use super::{
    Call, Fault, Rng, Step,
    fault::{Counts, Effect, power_off},
    inode::Inode,
};
use crate::fs::{Dir, Errno, PAGE};

/// Number of an inode within one simulated disk.
pub(super) type Ino = u64;
/// A name with its directory.
pub(super) type Key = (Dir, Arc<str>);
/// Files by name.
pub(super) type Names = BTreeMap<Key, Ino>;

/// Number of changes in `tmp/` that a power failure may undo.
const TMP_CHANGES_MAX: usize = 2;

/// The change that one call made to the entries of one directory.
#[derive(Clone, Debug)]
pub(super) struct DirChange {
    /// The number of the call among those that changed directory entries.
    pub(super) call: u64,
    /// The directory that changed.
    pub(super) dir: Dir,
    /// Each affected name and its new inode, or `None` if it was removed.
    pub(super) names: Vec<(Arc<str>, Option<Ino>)>,
}

impl DirChange {
    pub(super) fn apply(&self, names: &mut Names) {
        for (name, ino) in &self.names {
            set_name(names, (self.dir, Arc::clone(name)), *ino);
        }
    }
}

/// Points a name to `ino`, or removes it. Returns the file that had the name.
fn set_name(names: &mut Names, key: Key, ino: Option<Ino>) -> Option<Ino> {
    match ino {
        Some(ino) => names.insert(key, ino),
        None => names.remove(&key),
    }
}

/// A disk.
#[derive(Clone, Debug, Default)]
pub(super) struct State {
    /// Whether the directories exist; they are durable from the start.
    pub(super) dirs_exist: bool,
    pub(super) names: Names,
    pub(super) durable_names: Names,
    pub(super) changes: Vec<DirChange>,
    /// Subdirectories on separate disks, with the capacity in bytes if it is limited.
    pub(super) mounts: BTreeMap<Dir, Option<u64>>,
    /// For each disk: under the journal model, changes by calls before this number are durable.
    committed: BTreeMap<Dir, u64>,
    next_dir_call: u64,
    /// Shared with the images of this disk until either side changes them.
    pub(super) inodes: BTreeMap<Ino, Arc<Inode>>,
    /// The number of handles of each open file.
    handles: BTreeMap<Ino, usize>,
    /// The newest name of each file, for messages.
    last_names: BTreeMap<Ino, Key>,
    next_ino: Ino,
    /// Capacity of the root's disk in bytes, if it is limited.
    pub(super) capacity: Option<u64>,
    /// The block size, if a failed writeback corrupts whole blocks.
    pub(super) whole_block: Option<u64>,
    /// The block size that the file system reports.
    pub(super) reported_block: Option<u64>,
    /// Whether syncs cannot flush the drive's cache, and whether this process has accepted that.
    pub(super) weak_sync: bool,
    pub(super) weak_sync_allowed: bool,
    /// Whether all reads go through the page cache.
    pub(super) lacks_cache_bypass: bool,
    /// The unit in which reads through the page cache fail, if it is larger than a sector.
    pub(super) folio_len: Option<u64>,
    pub(super) is_locked: bool,
    /// How often the lock was acquired. The count identifies the holder in messages.
    pub(super) locks_taken: u64,
    pub(super) rng: Rng,
    pub(super) clock: u64,
    pub(super) counts: Counts,
    pub(super) faults: Vec<Fault>,
    /// Number of faults triggered so far.
    pub(super) faults_triggered: u64,
    /// The number of the mutating call at which the power fails.
    pub(super) cut_at: Option<u64>,
    /// Whether the power has failed.
    pub(super) is_power_off: bool,
    /// Steps so far, if recorded.
    pub(super) steps: Option<Vec<Step>>,
}

impl State {
    /// Counts a call and returns the fault to apply, if any. Fails if the power is off.
    pub(super) fn begin(&mut self, call: Call) -> io::Result<Option<Effect>> {
        if call.mutates() && self.cut_at.is_some_and(|at| self.counts.mutating >= at) {
            self.is_power_off = true;
        }
        if self.is_power_off {
            return Err(power_off());
        }
        let effect = self.counts.count(call, &self.faults);
        self.faults_triggered += u64::from(effect.is_some());
        Ok(effect)
    }

    /// Returns the size of the unit that a failed writeback puts at risk.
    pub(super) fn block(&self) -> u64 {
        self.whole_block.unwrap_or(PAGE)
    }

    /// Fails if syncs cannot flush the drive's cache and that has not been allowed.
    pub(super) fn check_can_sync(&self) -> io::Result<()> {
        let refused = self.weak_sync && !self.weak_sync_allowed;
        if refused { Err(io::ErrorKind::Unsupported.into()) } else { Ok(()) }
    }

    /// An empty disk.
    pub(super) fn seeded(seed: u64) -> Self {
        Self { rng: Rng::new(seed), ..Self::default() }
    }

    /// Returns an empty disk with the same configuration, clock, random state and next inode
    /// number.
    pub(super) fn without_files(&self) -> Self {
        Self {
            dirs_exist: self.dirs_exist,
            next_ino: self.next_ino,
            capacity: self.capacity,
            mounts: self.mounts.clone(),
            whole_block: self.whole_block,
            reported_block: self.reported_block,
            weak_sync: self.weak_sync,
            lacks_cache_bypass: self.lacks_cache_bypass,
            folio_len: self.folio_len,
            rng: self.rng.clone(),
            clock: self.clock,
            ..Self::default()
        }
    }

    /// Returns the state after the process is killed, which discards only per-process state.
    pub(super) fn killed(&self) -> Self {
        let mut state = Self {
            names: self.names.clone(),
            durable_names: self.durable_names.clone(),
            changes: self.changes.clone(),
            committed: self.committed.clone(),
            next_dir_call: self.next_dir_call,
            inodes: self.inodes.clone(),
            last_names: self.last_names.clone(),
            ..self.without_files()
        };
        for ino in self.handles.keys() {
            state.drop_if_unreferenced(*ino);
        }
        state
    }

    /// Makes everything durable, as a clean shutdown does.
    pub(super) fn settle(&mut self) {
        self.durable_names.clone_from(&self.names);
        self.changes.clear();
        self.drop_unreferenced();
        self.inodes_mut().for_each(Inode::settle);
    }

    /// Returns the mount point of the disk that contains `dir`.
    pub(super) fn disk(&self, dir: Dir) -> Dir {
        if self.mounts.contains_key(&dir) { dir } else { Dir::Root }
    }

    /// Returns whether the journal of its disk has committed `change`.
    pub(super) fn is_committed(&self, change: &DirChange) -> bool {
        self.committed.get(&self.disk(change.dir)).is_some_and(|end| change.call < *end)
    }

    /// Fails with `EXDEV` if the directories are on different disks.
    fn same_disk(&self, one: Dir, other: Dir) -> io::Result<()> {
        if self.disk(one) == self.disk(other) { Ok(()) } else { Err(Errno::XDEV.into()) }
    }

    /// Resolves a name to an inode.
    pub(super) fn lookup(&self, dir: Dir, name: &str) -> io::Result<Ino> {
        self.check_dirs_exist()?;
        self.find(dir, name).ok_or_else(|| Errno::NOENT.into())
    }

    /// Like [`Self::lookup`], without an error.
    pub(super) fn find(&self, dir: Dir, name: &str) -> Option<Ino> {
        self.names.get(&(dir, name.into())).copied()
    }

    /// Returns the visible files of `dir`, sorted by name.
    pub(super) fn files(&self, dir: Dir) -> impl Iterator<Item = (&str, &Inode)> {
        let names = self.names.iter().filter(move |((of, _), _)| *of == dir);
        names.map(|((_, name), ino)| (&**name, self.inode(*ino)))
    }

    /// Fails with `EEXIST` if a file or directory has this name.
    fn check_unused(&self, dir: Dir, name: &str) -> io::Result<()> {
        let is_used = self.find(dir, name).is_some() || dir.subdir(name).is_some();
        if is_used { Err(Errno::EXIST.into()) } else { Ok(()) }
    }

    /// Fails if the directories have not been created.
    pub(super) fn check_dirs_exist(&self) -> io::Result<()> {
        if self.dirs_exist { Ok(()) } else { Err(Errno::NOENT.into()) }
    }

    pub(super) fn inode(&self, ino: Ino) -> &Inode {
        self.inodes.get(&ino).expect("referenced inodes are never dropped")
    }

    pub(super) fn inode_mut(&mut self, ino: Ino) -> &mut Inode {
        Arc::make_mut(self.inodes.get_mut(&ino).expect("referenced inodes are never dropped"))
    }

    pub(super) fn inodes_mut(&mut self) -> impl Iterator<Item = &mut Inode> {
        self.inodes.values_mut().map(Arc::make_mut)
    }

    /// Counts a new handle of a file.
    pub(super) fn open(&mut self, ino: Ino) {
        *self.handles.entry(ino).or_default() += 1;
    }

    /// Releases a handle, and the file if nothing else refers to it.
    pub(super) fn close(&mut self, ino: Ino) {
        let handles = self.handles.get_mut(&ino).expect("the file is open");
        *handles -= 1;
        if *handles == 0 {
            self.handles.remove(&ino);
            self.drop_if_unreferenced(ino);
        }
    }

    /// How many names a file has.
    pub(super) fn links(&self, ino: Ino) -> usize {
        self.names.values().filter(|named| **named == ino).count()
    }

    /// The newest name of a file.
    pub(super) fn last_name(&self, ino: Ino) -> Key {
        self.last_names.get(&ino).cloned().unwrap_or_else(|| (Dir::Root, "".into()))
    }

    /// Adds an unlinked inode.
    pub(super) fn add(&mut self, inode: Inode) -> Ino {
        let ino = self.next_ino;
        self.next_ino += 1;
        self.inodes.insert(ino, Arc::new(inode));
        ino
    }

    pub(super) fn create(&mut self, dir: Dir, name: &str) -> io::Result<Ino> {
        self.check_dirs_exist()?;
        self.check_unused(dir, name)?;
        let ino = self.add(Inode::default());
        self.record_call([self.change(dir, name, Some(ino))]);
        Ok(ino)
    }

    pub(super) fn rename(&mut self, from: (Dir, &str), to: (Dir, &str)) -> io::Result<()> {
        self.same_disk(from.0, to.0)?;
        let ino = self.lookup(from.0, from.1)?;
        if to.0.subdir(to.1).is_some() {
            return Err(Errno::ISDIR.into());
        }
        if self.find(to.0, to.1) == Some(ino) {
            return Ok(());
        }
        let mut removal = self.change(from.0, from.1, None);
        let addition = self.change(to.0, to.1, Some(ino));
        if from.0 == to.0 {
            removal.names.extend(addition.names);
            self.record_call([removal]);
        } else {
            self.record_call([addition, removal]);
        }
        Ok(())
    }

    /// Creates a hard link.
    pub(super) fn link(&mut self, from: (Dir, &str), to: (Dir, &str)) -> io::Result<()> {
        self.same_disk(from.0, to.0)?;
        let ino = self.lookup(from.0, from.1)?;
        self.check_unused(to.0, to.1)?;
        self.record_call([self.change(to.0, to.1, Some(ino))]);
        Ok(())
    }

    pub(super) fn unlink(&mut self, dir: Dir, name: &str) -> io::Result<()> {
        if dir.subdir(name).is_some() && self.dirs_exist {
            return Err(Errno::ISDIR.into());
        }
        self.lookup(dir, name)?;
        self.record_call([self.change(dir, name, None)]);
        Ok(())
    }

    pub(super) fn sync_dir(&mut self, dir: Dir) -> io::Result<()> {
        self.check_dirs_exist()?;
        let disk = self.disk(dir);
        let synced: Vec<_> = self.changes.extract_if(.., |change| change.dir == dir).collect();
        if let Some(newest) = synced.last() {
            let committed = self.committed.entry(disk).or_default();
            *committed = (*committed).max(newest.call + 1);
        }
        self.persist(synced);
        Ok(())
    }

    /// Returns the bytes used on the disk of `dir` by files that are linked or open.
    pub(super) fn used(&self, dir: Dir) -> u64 {
        let disk = self.disk(dir);
        let named: BTreeSet<Ino> = self.names.values().copied().collect();
        let is_held = |ino| named.contains(ino) || self.handles.contains_key(ino);
        // Files never move between disks, so the most recent name identifies the disk.
        let is_here = |ino| self.mounts.is_empty() || self.disk(self.last_name(ino).0) == disk;
        let here = self.inodes.iter().filter(|(ino, _)| is_held(*ino) && is_here(**ino));
        here.map(|(_, inode)| inode.pages() * PAGE).sum()
    }

    /// Returns the free pages on the disk of `dir`, or `None` if its capacity is unlimited.
    pub(super) fn free_pages(&self, dir: Dir) -> Option<u64> {
        let bytes = self.mounts.get(&dir).copied().unwrap_or(self.capacity)?;
        Some(bytes.saturating_sub(self.used(dir)) / PAGE)
    }

    /// Returns the free pages available to a file, or `u64::MAX` if there is no limit.
    pub(super) fn free_pages_of(&self, ino: Ino) -> u64 {
        self.free_pages(self.last_name(ino).0).unwrap_or(u64::MAX)
    }

    /// Returns whether a file is open, or has a name now or in some crash state.
    fn is_referenced(&self, ino: Ino) -> bool {
        let is_in = |names: &Names| names.values().any(|named| *named == ino);
        let mut pending = self.changes.iter().flat_map(|change| &change.names);
        // The first test is a shortcut for the usual case.
        self.last_names.get(&ino).is_some_and(|name| self.names.get(name) == Some(&ino))
            || self.handles.contains_key(&ino)
            || pending.any(|(_, named)| *named == Some(ino))
            || is_in(&self.durable_names)
            || is_in(&self.names)
    }

    fn drop_if_unreferenced(&mut self, ino: Ino) {
        if !self.is_referenced(ino) {
            self.inodes.remove(&ino);
            self.last_names.remove(&ino);
        }
    }

    /// Drops the inodes that are no longer referenced. This visits every file.
    fn drop_unreferenced(&mut self) {
        let all: Vec<Ino> = self.inodes.keys().copied().collect();
        for ino in all {
            self.drop_if_unreferenced(ino);
        }
    }

    /// Makes changes durable, and drops the files that thereby lose their last reference.
    fn persist(&mut self, changes: Vec<DirChange>) {
        let mut displaced = Vec::new();
        for change in changes {
            for (name, ino) in change.names {
                displaced.extend(set_name(&mut self.durable_names, (change.dir, name), ino));
            }
        }
        for ino in displaced {
            self.drop_if_unreferenced(ino);
        }
    }

    /// Sets or removes a directory entry durably, discarding pending changes to that name.
    pub(super) fn set_durable_entry(&mut self, dir: Dir, name: &str, ino: Option<Ino>) {
        for change in &mut self.changes {
            if change.dir == dir {
                change.names.retain(|(changed, _)| **changed != *name);
            }
        }
        self.changes.retain(|change| !change.names.is_empty());
        let settled = self.change(dir, name, ino);
        settled.apply(&mut self.names);
        settled.apply(&mut self.durable_names);
        if let Some(ino) = ino {
            self.last_names.insert(ino, (dir, name.into()));
        }
        self.drop_unreferenced();
    }

    /// Replaces all directory entries with `names` and makes them durable.
    pub(super) fn set_names(&mut self, names: &Names) {
        self.durable_names.clone_from(names);
        self.names.clone_from(names);
        self.last_names = names.iter().map(|(key, ino)| (*ino, key.clone())).collect();
    }

    /// Describes how the current call points `name` to `ino`, or removes it.
    fn change(&self, dir: Dir, name: &str, ino: Option<Ino>) -> DirChange {
        DirChange { call: self.next_dir_call, dir, names: vec![(name.into(), ino)] }
    }

    /// Applies the changes of one call and records them as pending.
    fn record_call(&mut self, parts: impl IntoIterator<Item = DirChange>) {
        for part in parts {
            part.apply(&mut self.names);
            for (name, ino) in &part.names {
                if let Some(ino) = ino {
                    self.last_names.insert(*ino, (part.dir, Arc::clone(name)));
                }
            }
            self.changes.push(part);
        }
        self.next_dir_call += 1;
        let in_tmp = |change: &DirChange| change.dir == Dir::Tmp;
        let excess =
            self.changes.iter().filter(|c| in_tmp(c)).count().saturating_sub(TMP_CHANGES_MAX);
        let oldest = self.changes.extract_if(.., |change| in_tmp(change)).take(excess).collect();
        self.persist(oldest);
    }
}
