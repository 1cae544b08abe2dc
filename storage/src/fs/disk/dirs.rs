//! Handles for the directories of a log on a Unix file system.
//!
//! [`super`] resolves every file name relative to one of these handles.
//!
//! ```text
//!   root          opened once, so later changes to its path have no effect
//!   snapshots/    a directory, a mount point or a symlink to a directory, so that an
//!   quarantine/   operator can put them on another disk; the engine never empties them
//!   tmp/          a plain directory on the root's file system, because the engine
//!                 empties it and renames files out of it
//! ```
//!
//! - Subdirectories are opened on each use. They therefore hold no descriptors, and one that was
//!   replaced externally keeps working. A deleted one is recreated when a file is added to it.
//! - INVARIANT: a subdirectory stays on the device where it was first seen. Otherwise, files
//!   written while a disk was briefly unmounted would be hidden once it is mounted again.
//! - A handle through which entries were added is kept until the next sync, because a writeback
//!   error is reported only to handles that were open at the time. `tmp/` is never synced.

/// Renames a file or directory outside a log. Only Windows needs more than this call.
pub use std::fs::rename;
use std::{
    fs::File,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, OnceLock, atomic::AtomicBool},
};

use rustix::{
    fs::{AtFlags, CWD, Dev, OFlags},
    io::Errno,
};

use super::{descriptor::open_at, fork::Unshared, owner::OwnershipSource, sync::Syncs, system};
use crate::fs::{Dir, OUT_OF_INODES, lock_unpoisoned};

/// Flags for opening directories.
pub(super) const DIR_FLAGS: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY);

/// The directories of one log.
#[derive(Debug, Default)]
pub(super) struct Dirs {
    pub(super) path: PathBuf,
    pub(super) syncs: Syncs,
    root: OnceLock<Arc<Unshared>>,
    ownership: OwnershipSource,
    /// Whether the log's lock was taken through the root's handle.
    pub(super) locked: Arc<AtomicBool>,
    /// Serializes probes for pins, which would otherwise mistake each other for a pin.
    pub(super) pin_probe: Mutex<()>,
    /// The device on which each subdirectory was first seen, indexed like [`Dir::ALL`].
    devices: [OnceLock<Dev>; Dir::ALL.len()],
    /// The handle of each subdirectory that has unsynced changes, indexed in the same way.
    changed: [Mutex<Option<Arc<File>>>; Dir::ALL.len()],
}

impl Dirs {
    pub(super) fn new(path: PathBuf) -> Self {
        Self { path, ..Self::default() }
    }

    /// Returns a handle of `dir`.
    pub(super) fn get(&self, dir: Dir) -> io::Result<Arc<File>> {
        let root = self.root()?;
        if dir == Dir::Root { Ok(root.handle()) } else { self.subdir(root, dir) }
    }

    /// Returns the handle of the root, through which it is also locked.
    pub(super) fn root(&self) -> io::Result<&Arc<Unshared>> {
        if let Some(root) = self.root.get() {
            return Ok(root);
        }
        let root = Unshared::open(|| Ok(Arc::new(open_at(CWD, &self.path, DIR_FLAGS)?)))?;
        Ok(self.root.get_or_init(|| Arc::new(root)))
    }

    /// Returns a handle for adding an entry to `dir`, recreating the directory if it was deleted.
    pub(super) fn for_change(&self, dir: Dir) -> io::Result<Arc<File>> {
        let fd = match self.get(dir) {
            Err(error) if error.kind() == ErrorKind::NotFound && self.was_on_root_device(dir) => {
                tracing::warn!(
                    dir = dir.name(),
                    "subdirectory was deleted externally; recreating it"
                );
                self.make_subdir(dir)?;
                // DURABILITY: a file is durable only if the entry of its subdirectory is.
                self.sync(Dir::Root)?;
                self.get(dir)?
            }
            other => other?,
        };
        if matches!(dir, Dir::Snapshots | Dir::Quarantine) {
            *self.changed(dir) = Some(Arc::clone(&fd));
        }
        Ok(fd)
    }

    /// Creates a file in `dir` with the log's owner and group access. After an error, there is no
    /// file.
    pub(super) fn create(&self, dir: &File, name: &str) -> io::Result<File> {
        let wanted = self.ownership.for_file(self.root()?)?;
        let file = create_file(dir, name)?;
        self.ownership.apply(&wanted, dir, name, &file).inspect_err(|_| {
            // DURABILITY: no sync. The file is empty, and nothing refers to it. If it stays, the
            // first error is still the one to report.
            let _ = rustix::fs::unlinkat(dir, name, AtFlags::empty());
        })?;
        Ok(file)
    }

    /// Checks that this process can give the new file `name` in `dir` to the log's owner.
    pub(super) fn try_hand_over(&self, dir: &File, name: &str, file: &File) -> io::Result<()> {
        self.ownership.for_file(self.root()?)?.hand_over(dir, name, file).map(drop)
    }

    /// Makes all changes to the entries of `dir` durable.
    pub(super) fn sync(&self, dir: Dir) -> io::Result<()> {
        let changed = self.changed(dir).take();
        let fd = changed.map_or_else(|| self.get(dir), Ok)?;
        // DURABILITY: covers the caller's changes to this directory.
        self.syncs.dir(&fd)
    }

    /// Creates the missing subdirectories. Returns whether any were missing.
    pub(super) fn make_subdirs(&self) -> io::Result<bool> {
        let mut created = false;
        for dir in Dir::SUBDIRS {
            created |= self.make_subdir(dir)?;
            // Fails if something other than a directory has this name.
            self.get(dir)?;
        }
        let tmp = self.get(Dir::Tmp)?;
        if system::is_cross_mount(&tmp, &*self.get(Dir::Root)?) {
            let message = "tmp/ is a separate mount, so files cannot be renamed from it into the \
                        log directory: replace it with a plain directory";
            return Err(io::Error::new(ErrorKind::CrossesDevices, message));
        }
        system::disable_copy_on_write(&tmp);
        system::disable_copy_on_write(&*self.get(Dir::Snapshots)?);
        Ok(created)
    }

    fn make_subdir(&self, dir: Dir) -> io::Result<bool> {
        let root = self.get(Dir::Root)?;
        if rustix::fs::statat(&root, dir.name(), AtFlags::SYMLINK_NOFOLLOW).is_ok() {
            return Ok(false);
        }
        let wanted = self.ownership.for_subdir(&root)?;
        match wanted.make_dir(&root, dir.name()) {
            Ok(()) => {}
            Err(Errno::EXIST) => return Ok(false),
            Err(errno) => return Err(creation_error(&root, errno)),
        }
        let new = open_at(&root, dir.name(), DIR_FLAGS | OFlags::NOFOLLOW).map_err(io::Error::from);
        let applied = new.and_then(|new| self.ownership.apply(&wanted, &root, dir.name(), &new));
        applied.inspect_err(|_| {
            // DURABILITY: no sync. The directory is empty. If it stays, the first error is
            // still the one to report.
            let _ = rustix::fs::unlinkat(&root, dir.name(), AtFlags::REMOVEDIR);
        })?;
        Ok(true)
    }

    /// Opens a subdirectory and checks that it is still on the same device.
    fn subdir(&self, root: &File, dir: Dir) -> io::Result<Arc<File>> {
        debug_assert_ne!(dir, Dir::Root, "the root is opened only once");
        let fd = open_subdir(root, dir)?;
        let disk = rustix::fs::fstat(&fd)?.st_dev;
        if *self.devices[dir as usize].get_or_init(|| disk) != disk {
            let message = "moved to another device while the log was open: check its mount";
            return Err(io::Error::other(format!("{}/ {message}", dir.name())));
        }
        Ok(Arc::new(fd))
    }

    /// Returns whether the subdirectory was previously seen on the root's device.
    fn was_on_root_device(&self, dir: Dir) -> bool {
        let disk = self.root.get().and_then(|root| rustix::fs::fstat(root.handle()).ok());
        disk.is_some_and(|root| self.devices[dir as usize].get() == Some(&root.st_dev))
    }

    /// Syncs the parent directory of `path`, which must exist. `created` is true if this process
    /// created `path`.
    pub(super) fn sync_parent(&self, path: &Path, created: bool) -> io::Result<()> {
        // An absolute path would need permission to search every directory above.
        let parent = path.join("..");
        let fd = match open_at(CWD, &parent, DIR_FLAGS) {
            Err(Errno::ACCESS) if !created => {
                // DURABILITY: skipped for lack of permission. An administrator created the log
                // directory inside one that this user cannot read.
                tracing::warn!(path = %parent.display(), "parent is not readable; sync skipped");
                return Ok(());
            }
            other => other?,
        };
        match self.syncs.dir(&fd) {
            // DURABILITY: skipped if the parent's file system cannot sync directories (squashfs,
            // proc). The root is then the mount point of another file system, because otherwise the
            // sync of the root itself would fail in the same way.
            Err(error) if !created && is_dir_sync_unsupported(&error) => Ok(()),
            other => other,
        }
    }

    fn changed(&self, dir: Dir) -> MutexGuard<'_, Option<Arc<File>>> {
        lock_unpoisoned(&self.changed[dir as usize])
    }
}

/// Creates a file in `dir` that belongs to this process's user.
pub(super) fn create_file(dir: &File, name: &str) -> io::Result<File> {
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW;
    open_at(dir, name, flags).map_err(|errno| creation_error(dir, errno))
}

/// Tells a lack of inodes from a lack of space, which have the same error number.
fn creation_error(dir: &File, errno: Errno) -> io::Error {
    if errno == Errno::NOSPC && is_out_of_inodes(dir) {
        return io::Error::new(ErrorKind::StorageFull, OUT_OF_INODES);
    }
    errno.into()
}

pub(super) fn is_out_of_inodes(dir: &File) -> bool {
    // A file system without a fixed number of inodes reports a total of 0.
    rustix::fs::fstatvfs(dir).is_ok_and(|stat| stat.f_files > 0 && stat.f_favail == 0)
}

/// Opens a subdirectory, following a symlink except for `tmp/`.
fn open_subdir(root: &File, dir: Dir) -> io::Result<File> {
    let name = dir.name();
    let follow = if dir == Dir::Tmp { OFlags::NOFOLLOW } else { OFlags::empty() };
    let problem = match open_at(root, name, DIR_FLAGS | follow) {
        // If the name itself exists, it is a dangling symlink.
        Err(Errno::NOENT) if rustix::fs::statat(root, name, AtFlags::SYMLINK_NOFOLLOW).is_ok() => {
            "is a dangling symlink: check that its disk is mounted"
        }
        Err(Errno::LOOP | Errno::NOTDIR) if dir == Dir::Tmp => {
            "is a symlink or a file: replace it with a plain directory"
        }
        Err(Errno::LOOP) => "is a symlink loop",
        Err(Errno::NOTDIR) => "is neither a directory nor a symlink to one",
        other => return Ok(other?),
    };
    Err(io::Error::new(ErrorKind::NotADirectory, format!("{name}/ {problem}")))
}

/// Returns whether the error means that the file system cannot sync directories.
fn is_dir_sync_unsupported(error: &io::Error) -> bool {
    error.kind() == ErrorKind::Unsupported || Errno::from_io_error(error) == Some(Errno::INVAL)
}
