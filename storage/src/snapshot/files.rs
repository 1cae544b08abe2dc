//! Creates, renames, deletes and lists the files in `snapshots/`, for the stores of all groups.
//!
//! All groups share the directory, so a listing takes time in proportion to their number. The
//! process that holds the directory lock therefore keeps the names of a large directory in memory.
//! A small one is listed each time, which also shows the changes that other programs have made. A
//! large one is listed again once a file turns out to contradict the names in memory.
//!
//! INVARIANT: the names in memory include every snapshot that this process has committed and not
//! deleted. They may include a file that is gone.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, ErrorKind},
    path::PathBuf,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, Weak,
        atomic::{AtomicU64, Ordering},
    },
};

use super::{
    scrubs::ScrubRecords,
    space::{Claim, Owner, Reserve},
};
use crate::{
    batch::{PAGE, groups::GroupNumber},
    directory::{self, WritePermit},
    error::{Error, Result},
    fs::{Access, Dir, File, Fs, Kind, lock_unpoisoned},
    layout::{SnapshotName, unfinished_name},
};

/// The number of temporary names to try before creating a file fails.
const NAME_TRIES: u32 = 1000;
/// The names are kept in memory once a listing has found this many snapshots.
const CACHED_MIN: usize = 64;

/// Snapshot files and their lengths.
pub(crate) type Listing = BTreeMap<SnapshotName, u64>;

/// Returns the names of one group, oldest first.
pub(super) fn names_of(all: &Listing, group: GroupNumber) -> Vec<SnapshotName> {
    all.range(SnapshotName::all_of(group)).map(|(name, _)| *name).collect()
}

/// The `snapshots/` directory.
#[derive(Debug)]
pub(super) struct SnapshotFiles {
    pub(super) fs: Arc<dyn Fs>,
    pub(super) permit: WritePermit,
    pub(super) scrubs: ScrubRecords,
    /// Whether this process holds the directory lock until `permit` is revoked.
    is_owner: bool,
    /// The open log, once it has started.
    pub(super) owner: OnceLock<Weak<dyn Owner>>,
    pub(super) reserve: Arc<Mutex<Reserve>>,
    cached: Mutex<Option<Listing>>,
    /// The names that this process may have given to a file without syncing the directory since.
    pub(super) unsynced: Mutex<BTreeSet<SnapshotName>>,
    /// The number to use in the name of the next unfinished file.
    next_part: AtomicU64,
}

impl SnapshotFiles {
    pub(super) fn new(fs: Arc<dyn Fs>, is_owner: bool) -> Self {
        Self {
            fs,
            permit: Default::default(),
            scrubs: Default::default(),
            is_owner,
            owner: OnceLock::new(),
            reserve: Default::default(),
            cached: Default::default(),
            unsynced: Default::default(),
            next_part: Default::default(),
        }
    }

    pub(super) fn claim(&self, group: GroupNumber, is_snapshot: bool) -> Claim {
        let (permit, owner) = (self.permit.clone(), self.owner.get().cloned());
        let reserve = is_snapshot.then(|| Arc::clone(&self.reserve));
        Claim { group, permit, owner, reserve, ..Claim::default() }
    }

    /// Returns the path of a file, for error messages.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.fs.file_path(Dir::Snapshots, name)
    }

    /// Calls `select` with the snapshot files of all groups. `select` must not call methods of this
    /// object, because the cached listing may be locked.
    pub(super) fn with_listing<T>(&self, select: impl FnOnce(&Listing) -> T) -> Result<T> {
        let may_cache = self.is_owner && self.permit.run(|| Ok(())).is_ok();
        // Hold the lock while listing, so that a concurrent commit adds its name afterwards.
        let mut cached = self.cached();
        let listing = cached.take().filter(|_| may_cache).map_or_else(|| self.list(), Ok)?;
        let selected = select(&listing);
        *cached = (may_cache && listing.len() >= CACHED_MIN).then_some(listing);
        Ok(selected)
    }

    /// Discards the names in memory, so that the next listing reads the directory.
    pub(super) fn invalidate(&self) {
        *self.cached() = None;
    }

    /// Records that the file `name` exists.
    pub(super) fn record_found(&self, name: SnapshotName) {
        self.cached().take_if(|listing| !listing.contains_key(&name));
    }

    /// Discards the names in memory if one of a group's files is gone.
    pub(super) fn check_group(&self, group: GroupNumber) {
        let names = self.cached().as_ref().map(|all| names_of(all, group)).unwrap_or_default();
        let is_gone = |name: &SnapshotName| {
            let file = self.fs.open(Dir::Snapshots, &name.file_name(), Access::Read);
            file.is_err_and(|e| e.kind() == ErrorKind::NotFound)
        };
        if names.iter().any(is_gone) {
            self.invalidate();
        }
    }

    fn list(&self) -> Result<Listing> {
        let found = directory::list(&*self.fs, Dir::Snapshots)?;
        let files = found.iter().filter(|file| file.kind != Kind::Directory);
        Ok(files.filter_map(|file| Some((SnapshotName::parse(&file.name)?, file.len))).collect())
    }

    /// Creates a file with an unused temporary name. It is in `snapshots/` so that the final rename
    /// does not cross file systems.
    pub(super) fn create(
        &self,
        snapshot: SnapshotName,
        claim: &mut Claim,
    ) -> Result<(Arc<dyn File>, String)> {
        let mut tries = 0;
        loop {
            let number = self.next_part.fetch_add(1, Ordering::Relaxed);
            let name = unfinished_name(&snapshot.file_name(), number);
            debug_assert_eq!(SnapshotName::parse(&name), None, "{name} would pass for complete");
            tries += 1;
            match claim.run(PAGE, || self.fs.create(Dir::Snapshots, &name), || None) {
                Ok(file) => return Ok((file, name)),
                // The name belongs to a leftover file or another store's writer. Try the next one.
                Err(e) if e.kind() == ErrorKind::AlreadyExists && tries < NAME_TRIES => {}
                Err(e) => return Err(Error::io("create", self.path(&name), e)),
            }
        }
    }

    /// Gives a complete file of `len` bytes its final name.
    pub(super) fn rename(
        &self,
        unfinished: &str,
        to: SnapshotName,
        len: u64,
        claim: &mut Claim,
    ) -> io::Result<()> {
        let name = to.file_name();
        debug_assert_eq!(SnapshotName::parse(&name), Some(to), "a listing would miss {name}");
        debug_assert_eq!(SnapshotName::parse(unfinished), None, "{unfinished} is already final");
        let rename = || self.fs.rename((Dir::Snapshots, unfinished), (Dir::Snapshots, &name));
        lock_unpoisoned(&self.unsynced).insert(to);
        // After an error the file may have either name, so the next call lists the directory.
        claim.run(PAGE, rename, || None).inspect_err(|_| self.invalidate())?;
        self.scrubs.forget(to);
        if let Some(listing) = &mut *self.cached() {
            listing.insert(to, len);
        }
        if let Some(owner) = self.owner.get().and_then(Weak::upgrade) {
            owner.record_commit(to.group);
        }
        Ok(())
    }

    /// Deletes an obsolete snapshot.
    pub(super) fn remove(&self, name: SnapshotName) -> Result<()> {
        // Forget the name first, because a writer may commit it again right after the unlink.
        if let Some(listing) = &mut *self.cached() {
            listing.remove(&name);
        }
        self.scrubs.forget(name);
        self.unlink(&name.file_name()).inspect_err(|_| self.invalidate())
    }

    /// Deletes a file. A missing file is not an error.
    pub(super) fn unlink(&self, name: &str) -> Result<()> {
        // DURABILITY: no directory sync. If the file reappears after a power loss, it is still
        // obsolete or unfinished, and the next cleanup deletes it.
        match self.permit.run(|| self.fs.unlink(Dir::Snapshots, name)) {
            Err(e) if e.kind() != ErrorKind::NotFound => {
                Err(Error::io("unlink", self.path(name), e))
            }
            _ => Ok(()),
        }
    }

    fn cached(&self) -> MutexGuard<'_, Option<Listing>> {
        lock_unpoisoned(&self.cached)
    }
}
