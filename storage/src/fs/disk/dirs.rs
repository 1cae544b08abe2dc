//! The directories of a log on a real disk: the root's handle, and the way to the others.
//!
//! Above: [`super`], which resolves every name relative to what it gets here. Below: libc.
//!
//! ```text
//!   root          one handle for as long as the log lives: its path may lead elsewhere meanwhile
//!   snapshots/    a directory, a mount point or a symlink to a directory: an operator may keep these
//!   quarantine/   on another disk; none of them is emptied
//!   tmp/          a directory on the disk of the root: it is emptied, and files are renamed out of it
//! ```
//!
//! - Sub-directories are opened for each use, so they cost no descriptors, and one that somebody
//!   removed and made again is simply used. One that was removed is made again when a name is put
//!   into it.
//! - INVARIANT: a sub-directory stays on the disk where it was first found. Else a disk that is
//!   unmounted for a moment would hide whatever was written meanwhile, once it is back.
//! - A handle through which names were changed is kept until they are synced: an error of writeback is
//!   reported to handles that were open when it happened. Nobody syncs `tmp/`.

use std::{
    fs::File,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, atomic::AtomicBool},
};

use rustix::{
    fs::{AtFlags, Dev, Mode, OFlags},
    io::Errno,
};

use super::{sync::Syncs, system};
use crate::fs::Dir;

/// How directories are opened.
pub(super) const DIR_FLAGS: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// The directories.
#[derive(Debug)]
pub(super) struct Dirs {
    pub(super) path: PathBuf,
    pub(super) syncs: Syncs,
    root: OnceLock<Arc<File>>,
    /// Whether the log's lock was taken through the root's handle.
    pub(super) locked: Arc<AtomicBool>,
    /// Serializes probes for pins, which would otherwise mistake each other for a pin.
    pub(super) pin_probe: Mutex<()>,
    /// In the order of [`Dir::ALL`]; that of the root is not used.
    subs: [Sub; Dir::ALL.len()],
}

#[derive(Debug, Default)]
struct Sub {
    /// The disk on which it was first found.
    disk: OnceLock<Dev>,
    /// Its handle, while names in it were changed and not synced.
    changed: Mutex<Option<Arc<File>>>,
}

impl Dirs {
    pub(super) fn new(path: PathBuf) -> Self {
        Self {
            path,
            syncs: Syncs::default(),
            root: OnceLock::new(),
            locked: Arc::default(),
            pin_probe: Mutex::default(),
            subs: Default::default(),
        }
    }

    /// A handle of `dir`.
    pub(super) fn get(&self, dir: Dir) -> io::Result<Arc<File>> {
        if let Some(root) = self.root.get() {
            return if dir == Dir::Root { Ok(Arc::clone(root)) } else { self.sub(root, dir) };
        }
        let fd = rustix::fs::open(&self.path, DIR_FLAGS, Mode::empty())?;
        self.root.get_or_init(|| Arc::new(fd.into()));
        self.get(dir)
    }

    /// A handle of `dir`, to put a name into it.
    pub(super) fn for_change(&self, dir: Dir) -> io::Result<Arc<File>> {
        let fd = match self.get(dir) {
            Err(error) if error.kind() == ErrorKind::NotFound && self.was_here(dir) => {
                tracing::warn!(dir = dir.name(), "removed by somebody, and made again");
                self.make_sub(dir)?;
                // DURABILITY: a name in it can be no more durable than its own.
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

    /// Makes all changes of names in `dir` durable.
    pub(super) fn sync(&self, dir: Dir) -> io::Result<()> {
        let changed = self.changed(dir).take();
        let fd = changed.map_or_else(|| self.get(dir), Ok)?;
        // DURABILITY: on behalf of whoever changed names there.
        self.syncs.dir(&fd)
    }

    /// Makes the sub-directories that are missing; tells whether there were any.
    pub(super) fn make_subs(&self) -> io::Result<bool> {
        let mut made = false;
        for dir in Dir::ALL.into_iter().filter(|dir| *dir != Dir::Root) {
            made |= self.make_sub(dir)?;
            // What stands in the way shows itself here.
            self.get(dir)?;
        }
        let tmp = self.get(Dir::Tmp)?;
        if system::is_apart(&tmp, &*self.get(Dir::Root)?) {
            let what = "tmp/ is a mount of its own, and no file can be renamed from there to the \
                        log's directory: put a plain directory there";
            return Err(io::Error::new(ErrorKind::CrossesDevices, what));
        }
        system::write_in_place(&tmp);
        Ok(made)
    }

    fn make_sub(&self, dir: Dir) -> io::Result<bool> {
        match rustix::fs::mkdirat(self.get(Dir::Root)?, dir.name(), Mode::RWXU) {
            Ok(()) => Ok(true),
            Err(Errno::EXIST) => Ok(false),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Opens a sub-directory that is where it was.
    fn sub(&self, root: &File, dir: Dir) -> io::Result<Arc<File>> {
        let fd = open_sub(root, dir)?;
        let disk = rustix::fs::fstat(&fd)?.st_dev;
        if *self.subs[dir as usize].disk.get_or_init(|| disk) != disk {
            let what = "lies on another disk than before: was one unmounted?";
            return Err(io::Error::other(format!("{}/ {what}", dir.name())));
        }
        Ok(Arc::new(fd))
    }

    /// Whether a sub-directory was found on the disk of the root before.
    fn was_here(&self, dir: Dir) -> bool {
        let disk = self.root.get().and_then(|root| rustix::fs::fstat(root).ok());
        disk.is_some_and(|root| self.subs[dir as usize].disk.get() == Some(&root.st_dev))
    }

    /// Syncs the directory that holds the name of `path`, which must exist; `made` where this process made
    /// it.
    pub(super) fn sync_parent(&self, path: &Path, made: bool) -> io::Result<()> {
        let path = path.canonicalize()?;
        let Some(parent) = path.parent() else {
            return Ok(()); // the root of everything has no name
        };
        let fd = match rustix::fs::open(parent, DIR_FLAGS, Mode::empty()) {
            Err(Errno::ACCESS) if !made => {
                // DURABILITY: left out where it is not allowed: an administrator made the directory for
                // this user, in a place the user cannot read.
                tracing::warn!(path = %parent.display(), "not readable, so not synced");
                return Ok(());
            }
            other => other?,
        };
        match self.syncs.dir(&fd.into()) {
            // DURABILITY: left out where there is no such thing: the parent lies on a file system that
            // syncs no directory (squashfs, proc), and the root is the mount point of another one. Had
            // the root been made there, the same refusal of its own sync would have been an error.
            Err(error) if !made && syncs_no_directory(&error) => Ok(()),
            other => other,
        }
    }

    fn changed(&self, dir: Dir) -> MutexGuard<'_, Option<Arc<File>>> {
        self.subs[dir as usize].changed.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Opens a sub-directory: one that is there, is mounted there, or that a symlink leads to.
fn open_sub(root: &File, dir: Dir) -> io::Result<File> {
    let name = dir.name();
    let follow = if dir == Dir::Tmp { OFlags::NOFOLLOW } else { OFlags::empty() };
    let wrong = match rustix::fs::openat(root, name, DIR_FLAGS | follow, Mode::empty()) {
        // Where nothing has the name, the directory is missing. Else it is that of a symlink.
        Err(Errno::NOENT) if rustix::fs::statat(root, name, AtFlags::SYMLINK_NOFOLLOW).is_ok() => {
            "is a symlink that leads nowhere: is a disk not mounted?"
        }
        Err(Errno::LOOP | Errno::NOTDIR) if dir == Dir::Tmp => {
            "is a symlink or a file: put a plain directory there, which the log will empty"
        }
        Err(Errno::LOOP) => "is a symlink that leads in a circle",
        Err(Errno::NOTDIR) => "is not a directory, nor a symlink to one",
        other => return Ok(other?.into()),
    };
    Err(io::Error::new(ErrorKind::NotADirectory, format!("{name}/ {wrong}")))
}

/// Whether a sync of a directory says that the file system has none.
fn syncs_no_directory(error: &io::Error) -> bool {
    error.kind() == ErrorKind::Unsupported || Errno::from_io_error(error) == Some(Errno::INVAL)
}
