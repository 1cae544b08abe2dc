//! The Unix backend. Together with `map`, it contains all of the engine's system calls.
//!
//! All calls go through libc, by way of rustix and std, so that fault injectors that interpose on
//! libc see every one.
//!
//! - Platform differences are confined to `linux`, `apple` and `bsd`, which export the same
//!   functions.
//! - Every name is resolved relative to a handle of the root that is opened once (`dirs`), so
//!   renaming or replacing the root's path does not redirect a running log.
//! - Only regular files are opened. The type is checked by name before the open and by handle after
//!   it. New files have mode 0600 and directories 0700. An existing root with wider permissions
//!   causes a warning. New files and directories belong to the log's owner (`owner`).
//! - An idle log holds three descriptors: the directory, `LOCK` and the active segment. The last is
//!   never closed, so a process that has run out of descriptors can still write.
//! - No file gets the descriptor of a closed standard stream (`descriptor`).
//! - A `DiskFs` must not be reused after its directory has been deleted and recreated.
//!
//! This module does not cache, buffer or retry on the caller's behalf, and it installs no signal
//! handlers. Writing past a file size limit (`RLIMIT_FSIZE`) raises `SIGXFSZ`, which by default
//! kills the process like `kill -9`. No durable data is lost. A program that ignores `SIGXFSZ` gets
//! `EFBIG` instead, which is treated as a full disk.
//!
//! # Adding a system
//!
//! Another Unix needs one file in `disk/` with the same functions as `linux.rs`, `apple.rs` and
//! `bsd.rs`, which this module selects. Any other system needs a module like `windows.rs`, and an
//! entry in the list of files that may call the system, in `tests/all/conventions.rs`.
//!
//! Find the call that flushes the drive's cache, for files and for directories. On macOS, `fsync`
//! does not. That call must not be retried after an interruption, because the first call may have
//! consumed the only report of a lost write.
//!
//! `Fs::block` must return the number of bytes that a failed writeback can damage: a file system
//! block or a memory page, whichever is larger.

mod allocate;
#[cfg(target_vendor = "apple")]
mod apple;
#[cfg(not(any(target_os = "linux", target_vendor = "apple")))]
mod bsd;
mod descriptor;
mod direct;
pub(crate) mod dirs;
mod file;
pub(super) mod fork;
#[cfg(target_os = "linux")]
mod linux;
mod lock;
#[cfg(not(target_os = "linux"))]
mod non_linux;
pub(crate) mod owner;
mod pin;
mod probe;
#[cfg(target_os = "linux")]
mod proc;
mod record;
mod sync;

use std::{
    any::Any,
    fs, io,
    io::ErrorKind,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use rustix::{
    fs::{AtFlags, FileType, Mode},
    io::Errno,
};

#[cfg(target_vendor = "apple")]
use self::apple as system;
#[cfg(not(any(target_os = "linux", target_vendor = "apple")))]
use self::bsd as system;
#[cfg(target_os = "linux")]
use self::linux as system;
use self::{
    dirs::Dirs,
    file::{Disk, DiskFile},
    lock::DirLock,
};
use super::{
    Access, BLOCK_MAX, Dir, DirEntry, File, Fs, Kind, LockState, PAGE, check_name,
    format_lock_holder,
};

/// Mode of new files. Owner-only, because entries may be unencrypted. `owner` may widen it.
const FILE_MODE: Mode = Mode::RUSR.union(Mode::WUSR);

/// The free blocks that let most file systems add a directory entry, with the index blocks for it.
const RENAME_BLOCKS: u64 = 8;

/// Returns whether a read error means that the device cannot read the requested sectors.
pub(crate) fn is_unreadable(error: &io::Error) -> bool {
    match Errno::from_io_error(error) {
        Some(Errno::IO) => true,
        // The block layer's codes for a medium error and a failed integrity check. The page cache
        // turns both into `EIO`, but direct I/O returns them unchanged.
        #[cfg(target_os = "linux")]
        Some(Errno::NODATA | Errno::ILSEQ) => true,
        _ => false,
    }
}

/// Converts the error of a rename or a link. `EXDEV` also occurs within one file system.
fn explain_move(errno: Errno) -> io::Error {
    const CAUSES: &str = "the two directories differ in their mount, btrfs subvolume, encryption \
        policy or project quota; make that the same for the log's directory and everything in it";
    let error = io::Error::from(errno);
    if errno == Errno::XDEV {
        io::Error::new(error.kind(), format!("{error}: {CAUSES}"))
    } else {
        error
    }
}

/// Returns whether an error means that no more files can be opened.
pub(crate) fn is_out_of_descriptors(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
}

/// Returns whether an error means that memory is lacking.
pub(crate) fn is_out_of_memory(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::OutOfMemory
}

/// Returns [`Fs::block`] for the file system of `file`.
fn block_of(file: Option<&fs::File>) -> u64 {
    // The unit of writeback is a block or a memory page, whichever is larger. Clamp it, because
    // network file systems report a megabyte.
    let stat = file.and_then(|file| rustix::fs::fstat(file).ok());
    let reported = stat.and_then(|stat| u64::try_from(stat.st_blksize).ok());
    let page = rustix::param::page_size() as u64;
    reported.unwrap_or(PAGE).max(page).clamp(PAGE, BLOCK_MAX).next_power_of_two()
}

/// Calls `call` until it is not interrupted.
fn retry_on_eintr<T>(mut call: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        match call() {
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            other => return other,
        }
    }
}

/// A log's directory on a real disk.
#[derive(Debug)]
pub struct DiskFs {
    disk: Arc<Disk>,
    is_own_output: bool,
}

impl DiskFs {
    /// Creates a backend for the directory `root`, which need not exist yet. Does no I/O.
    #[must_use]
    pub fn new(root: impl Into<PathBuf>) -> Self {
        Self { disk: Arc::new(Disk::new(Dirs::new(root.into()))), is_own_output: false }
    }

    /// Like [`Self::new`], for the command that is building its output in `root`.
    #[doc(hidden)]
    #[must_use]
    pub fn for_own_output(root: impl Into<PathBuf>) -> Self {
        Self { is_own_output: true, ..Self::new(root) }
    }

    fn dirs(&self) -> &Dirs {
        &self.disk.dirs
    }
}

impl Fs for DiskFs {
    fn root(&self) -> &Path {
        &self.dirs().path
    }

    fn make_dirs(&self) -> io::Result<()> {
        let path = &*self.dirs().path;
        let is_missing = |path: &&Path| !path.as_os_str().is_empty() && !path.exists();
        let missing: Vec<&Path> = path.ancestors().take_while(is_missing).collect();
        for path in missing.iter().rev() {
            match fs::DirBuilder::new().mode(0o700).create(path) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                other => other?,
            }
        }
        let root = rustix::fs::fstat(self.dirs().get(Dir::Root)?)?;
        if root.st_mode & 0o077 != 0 {
            let mode = format!("{:o}", root.st_mode & 0o7777);
            tracing::warn!(path = %path.display(), mode, "other users can access the log");
        }
        // DURABILITY: sync the entries of the root and of each new ancestor, bottom up. Sync that
        // of an existing root too, because its creator may have crashed before this point.
        for path in missing.iter().chain(missing.is_empty().then_some(&path)) {
            self.dirs().sync_parent(path, !missing.is_empty())?;
        }
        // DURABILITY: a file is durable only if the entry of its subdirectory is. This comes last,
        // because an open continues if the disk is too full for it.
        if self.dirs().make_subdirs()? { self.sync_dir(Dir::Root) } else { Ok(()) }
    }

    fn list(&self, dir: Dir) -> io::Result<Vec<DirEntry>> {
        let fd = &self.dirs().get(dir)?;
        let mut found = Vec::new();
        for entry in rustix::fs::Dir::read_from(fd)? {
            let entry = entry?;
            let name = entry.file_name();
            if matches!(name.to_bytes(), b"." | b"..") {
                continue;
            }
            let stat = match rustix::fs::statat(fd, name, AtFlags::SYMLINK_NOFOLLOW) {
                Err(Errno::NOENT) => continue, // removed since it was read
                other => other?,
            };
            let name = name.to_string_lossy().into_owned();
            let is_subdir = || dir.subdir(&name).is_some_and(|sub| self.dirs().get(sub).is_ok());
            let kind = match FileType::from_raw_mode(stat.st_mode) {
                FileType::RegularFile => Kind::File,
                FileType::Directory => Kind::Directory,
                FileType::Symlink if is_subdir() => Kind::Directory,
                _ => Kind::Other,
            };
            let len = if kind == Kind::File { u64::try_from(stat.st_size).unwrap_or(0) } else { 0 };
            found.push(DirEntry { name, kind, len });
        }
        Ok(found)
    }

    fn open(&self, dir: Dir, name: &str, access: Access) -> io::Result<Arc<dyn File>> {
        check_name(name)?;
        let file = file::open(self.dirs(), dir, name, access)?;
        Ok(Arc::new(DiskFile::new(&self.disk, file, access)))
    }

    fn create(&self, dir: Dir, name: &str) -> io::Result<Arc<dyn File>> {
        check_name(name)?;
        let file = self.dirs().create(&*self.dirs().for_change(dir)?, name)?;
        Ok(Arc::new(DiskFile::new(&self.disk, file, Access::ReadWrite)))
    }

    fn rename(&self, from: (Dir, &str), to: (Dir, &str)) -> io::Result<()> {
        check_name(from.1)?;
        check_name(to.1)?;
        let old = self.dirs().get(from.0)?;
        let new = self.dirs().for_change(to.0)?;
        rustix::fs::renameat(old, from.1, new, to.1).map_err(explain_move)
    }

    fn rename_space(&self) -> u64 {
        let root = self.dirs().get(Dir::Root);
        root.map_or(0, |root| system::rename_blocks(&root) * block_of(Some(&root)))
    }

    #[cfg(target_os = "linux")]
    fn has_reflinks(&self) -> bool {
        self.dirs().get(Dir::Root).is_ok_and(|root| system::is_xfs(&root))
    }

    fn link(&self, from: (Dir, &str), to: (Dir, &str)) -> io::Result<()> {
        check_name(from.1)?;
        check_name(to.1)?;
        let old = self.dirs().get(from.0)?;
        let new = self.dirs().for_change(to.0)?;
        rustix::fs::linkat(old, from.1, new, to.1, AtFlags::empty()).map_err(explain_move)
    }

    fn unlink(&self, dir: Dir, name: &str) -> io::Result<()> {
        check_name(name)?;
        let dir = &self.dirs().get(dir)?;
        let kind = || {
            let stat = rustix::fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW);
            stat.map(|stat| FileType::from_raw_mode(stat.st_mode))
        };
        match rustix::fs::unlinkat(dir, name, AtFlags::empty()) {
            // Only Linux returns `EISDIR` for a directory.
            Err(Errno::PERM) if kind() == Ok(FileType::Directory) => Err(Errno::ISDIR.into()),
            other => Ok(other?),
        }
    }

    fn check_sync(&self, weak: bool) -> io::Result<()> {
        self.dirs().syncs.allow_weak(weak);
        // A root that does not exist yet is checked by the sync that follows its creation.
        let root = self.dirs().get(Dir::Root).ok();
        root.map_or(Ok(()), |root| self.dirs().syncs.check(&root))
    }

    fn sync_dir(&self, dir: Dir) -> io::Result<()> {
        // DURABILITY: covers the caller's renames, creations and deletions in `dir`.
        self.dirs().sync(dir)
    }

    fn lock(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
        let lock = DirLock::take(self.dirs())?;
        probe::check_file_system(self.dirs())?;
        Ok(Box::new(lock))
    }

    fn pin(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
        Ok(Box::new(pin::take(self.dirs())?))
    }

    fn is_pinned(&self) -> bool {
        pin::is_taken(self.dirs())
    }

    fn lock_holder(&self) -> Option<String> {
        lock::text(self.dirs()).map(|text| format_lock_holder(text.trim()))
    }

    fn lock_state(&self) -> LockState {
        lock::state(self.dirs())
    }

    fn close_idle(&self) {
        self.disk.close_idle();
    }

    fn free_space(&self) -> io::Result<u64> {
        self.free_space_in(Dir::Root)
    }

    fn free_space_in(&self, dir: Dir) -> io::Result<u64> {
        system::free_space(&*self.dirs().get(dir)?)
    }

    fn is_out_of_inodes(&self) -> bool {
        self.dirs().get(Dir::Root).is_ok_and(|root| dirs::is_out_of_inodes(&root))
    }

    fn staging_role(&self) -> Option<super::StagingRole> {
        super::staging::role(self.root()).filter(|_| !self.is_own_output)
    }

    fn block(&self) -> u64 {
        block_of(self.dirs().get(Dir::Root).ok().as_deref())
    }

    fn random(&self) -> io::Result<u64> {
        Ok(getrandom::u64()?)
    }

    fn now(&self) -> Duration {
        SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests;
