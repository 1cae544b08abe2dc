//! The file system under a log: the real one, a simulated one for crash tests, or your own.
//!
//! All file access in the engine goes through the traits [`Fs`] and [`File`], whose methods each
//! state their durability contract. [`DiskFs`] implements them for Unix and Windows. [`sim`] is a
//! deterministic in-memory disk that can lose, tear, reorder and corrupt writes, and fail any call.
//!
//! The engine assumes only that a 512-byte sector is written atomically, and that a failed or torn
//! write affects no other sector. (A failed *writeback* may corrupt a whole [`Fs::block`].) It does
//! not assume that sectors are written in order, that larger writes are atomic, or that a directory
//! entry is durable before its directory is synced.
//!
//! A file is addressed by one of the fixed directories in [`Dir`] and a plain file name, so no path
//! can escape the log's directory.

#[cfg(unix)]
pub mod disk;
mod file;
pub(crate) mod forward;
pub(crate) mod holder;
mod map;
pub(crate) mod overlay;
pub(crate) mod paced;
mod process;
pub(crate) mod reread;
pub(crate) mod sectors;
pub(crate) mod shortage;
#[cfg(feature = "sim")]
pub mod sim;
pub(crate) mod staging;
pub(crate) mod sync_point;
mod uncached;
#[cfg(windows)]
pub(crate) mod windows;

/// The operating system's file system, on Windows.
#[cfg(windows)]
pub mod disk {
    pub use crate::fs::windows::DiskFs;
    pub(crate) use crate::fs::windows::{is_out_of_descriptors, is_out_of_memory, is_unreadable};
}

use std::{
    any::Any,
    fmt, io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError},
    time::Duration,
};

#[cfg(all(unix, feature = "sim"))]
use rustix::io::Errno;

#[doc(inline)]
pub use self::disk::DiskFs;
pub use self::file::File;
pub(crate) use self::{
    holder::format_lock_holder,
    process::Process,
    sectors::read_full,
    shortage::{is_full, is_known_to_lack, is_shortage, lacks_descriptors_or_memory, shows_loss},
    staging::StagingRole,
    sync_point::SyncPoint,
    uncached::Uncached,
};

/// The names of the file in `tmp/` with which a writer tests renames, before and after its rename.
pub(crate) const RENAME_PROBE: [&str; 2] = ["spare-probe", "spare-probe-renamed"];
#[cfg(all(windows, feature = "sim"))]
use self::windows::Errno;

/// The cause and the remedy if [`Fs::is_out_of_inodes`].
pub(crate) const OUT_OF_INODES: &str =
    "the file system has no free inodes (see `df -i`); delete files on it";

/// The unit of atomic writes, in bytes.
pub(crate) const SECTOR: u64 = 512;
/// The smallest unit in which the kernel reads and writes back a file, in bytes.
const PAGE: u64 = 4096;
/// The largest result of [`Fs::block`].
pub(crate) const BLOCK_MAX: u64 = 64 << 10;

/// Width of a segment's number in its file name, so that names sort as numbers do.
pub(crate) const SEGMENT_DIGITS: usize = 20;

/// Returns the number in a segment's file name. It is here, and not with the other names in
/// `layout`, because new files take their owner from a segment.
pub(crate) fn segment_id(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(".wal")?;
    let is_padded = digits.len() == SEGMENT_DIGITS && digits.bytes().all(|b| b.is_ascii_digit());
    if is_padded { digits.parse().ok() } else { None }
}

/// The directories of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Dir {
    /// The log's root directory, with `LOCK`, the segments and the index files.
    Root,
    /// `tmp/`: temporary and preallocated files.
    Tmp,
    /// `snapshots/`.
    Snapshots,
    /// `quarantine/`: damaged files preserved by recovery or repair.
    Quarantine,
}

impl Dir {
    /// All directories, starting with the root.
    pub const ALL: [Self; 4] = [Self::Root, Self::Tmp, Self::Snapshots, Self::Quarantine];
    /// All directories except the root.
    const SUBDIRS: [Self; 3] = [Self::Tmp, Self::Snapshots, Self::Quarantine];

    /// Name relative to the root; empty for the root itself.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Root => "",
            Self::Tmp => "tmp",
            Self::Snapshots => "snapshots",
            Self::Quarantine => "quarantine",
        }
    }

    /// Returns the log's subdirectory that the entry `name` of this directory should be, if any.
    fn subdir(self, name: &str) -> Option<Self> {
        Self::SUBDIRS.into_iter().find(|sub| self == Self::Root && sub.name() == name)
    }
}

/// The type of a directory entry. A symlink is `Other`, except that a symlink to a directory in
/// place of one of the log's subdirectories is a `Directory`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A regular file.
    File,
    /// A directory.
    Directory,
    /// A symlink, device, socket or pipe: never opened.
    Other,
}

/// A directory entry returned by [`Fs::list`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DirEntry {
    /// The file name. Invalid UTF-8 is replaced, so such a name never matches a file of the log.
    pub name: String,
    /// The type of the entry.
    pub kind: Kind,
    /// Length in bytes; 0 for anything but a file.
    pub len: u64,
}

/// The state of a log's lock, determined without acquiring it. The string is the holder's
/// description from `LOCK`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum LockState {
    /// The lock is not held.
    #[default]
    Free,
    /// A running process holds the lock.
    Held(String),
    /// The holder exited without releasing the lock, because it was killed or the machine crashed.
    Stale(String),
    /// The state cannot be determined, for example because the holder is on another host or in
    /// another container.
    Unknown(String),
}

impl LockState {
    /// Returns whether a writer may be modifying the files.
    #[must_use]
    pub const fn may_be_live(&self) -> bool {
        matches!(self, Self::Held(_) | Self::Unknown(_))
    }

    /// Returns whether the lock is known to be held. Only then can a write in progress explain an
    /// incomplete file: a holder that was killed on another host stays `Unknown` forever.
    pub(crate) const fn is_held(&self) -> bool {
        matches!(self, Self::Held(_))
    }
}

/// How [`Fs::open`] opens a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// For reading only.
    Read,
    /// For reading and writing; never creates, never truncates.
    ReadWrite,
}

/// A storage backend for one log directory.
///
/// Changes to directory entries are visible immediately, but *durable* only after [`Fs::sync_dir`]
/// of each directory involved.
#[expect(unused_variables, reason = "the documentation shows the names that the defaults ignore")]
pub trait Fs: Send + Sync + fmt::Debug {
    /// Returns the path of the root directory, for messages.
    fn root(&self) -> &Path;

    /// Returns whether this is a partial view of a log, in which a missing file may exist
    /// elsewhere.
    fn is_part(&self) -> bool {
        false
    }

    /// Creates the root and its subdirectories (mode 0700) if they are missing. Also syncs the
    /// parent of the root, so that the root itself survives a power failure.
    ///
    /// # Errors
    /// Any file system error. Some of the directories may have been created.
    fn make_dirs(&self) -> io::Result<()>;

    /// Lists the entries of `dir` in arbitrary order, without `.` and `..`.
    ///
    /// # Errors
    /// `NotFound` if the directory does not exist.
    fn list(&self, dir: Dir) -> io::Result<Vec<DirEntry>>;

    /// Opens an existing regular file.
    ///
    /// # Errors
    /// `NotFound`, or `InvalidInput` for a symlink, a device or any other non-regular file.
    fn open(&self, dir: Dir, name: &str, access: Access) -> io::Result<Arc<dyn File>>;

    /// Creates an empty file (mode 0600) for reading and writing. The directory entry is not
    /// durable.
    ///
    /// # Errors
    /// `AlreadyExists`, or any file system error.
    fn create(&self, dir: Dir, name: &str) -> io::Result<Arc<dyn File>>;

    /// Atomically renames a file, replacing any file at `to`. The rename is durable only after both
    /// directories are synced. A lack of space, descriptors or memory changes nothing. After any
    /// other error, the file may have either name.
    ///
    /// # Errors
    /// `CrossesDevices` if the directories are on different file systems, as `snapshots/` and
    /// `quarantine/` may be. Any other file system error.
    fn rename(&self, from: (Dir, &str), to: (Dir, &str)) -> io::Result<()>;

    /// Returns the free bytes that a rename needs if the root directory has to grow. The log keeps
    /// that much in reserve for a full disk. 0 by default.
    fn rename_space(&self) -> u64 {
        0
    }

    /// Returns whether a plain copy of a file shares its written blocks, so that overwriting them
    /// needs new ones. The log then keeps more in reserve. False by default.
    fn has_reflinks(&self) -> bool {
        false
    }

    /// Creates a hard link. Use it only for files that are no longer written.
    ///
    /// # Errors
    /// `AlreadyExists`, `Unsupported` if there are no hard links, or any file system error.
    fn link(&self, from: (Dir, &str), to: (Dir, &str)) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Removes a directory entry. Open handles of the file stay valid.
    ///
    /// # Errors
    /// `NotFound`, or any file system error.
    fn unlink(&self, dir: Dir, name: &str) -> io::Result<()>;

    /// Makes all previous changes to the entries of `dir` durable.
    ///
    /// # Errors
    /// Any file system error. It is then unknown which changes are durable.
    fn sync_dir(&self, dir: Dir) -> io::Result<()>;

    /// Checks that a sync flushes the drive's write cache. Called before a log is opened. If `weak`
    /// is set, a file system that cannot do so is accepted, and later syncs are best effort.
    ///
    /// # Errors
    /// `Unsupported` if syncs cannot flush the cache and `weak` is false. Every sync then fails in
    /// the same way.
    fn check_sync(&self, weak: bool) -> io::Result<()> {
        Ok(())
    }

    /// Acquires the directory's exclusive lock and writes the process ID, host and current time to
    /// `LOCK`. The lock is released when the returned guard is dropped or the process dies.
    ///
    /// # Errors
    /// `WouldBlock` if the lock is already held. `Unsupported` if a log cannot be written on this
    /// file system.
    fn lock(&self) -> io::Result<Box<dyn Any + Send + Sync>>;

    /// Returns a description of the lock's holder for display, if one was recorded.
    fn lock_holder(&self) -> Option<String>;

    /// Returns the state of the lock without acquiring it. Intended for read-only tools.
    fn lock_state(&self) -> LockState {
        self.lock_holder().map_or(LockState::Free, LockState::Held)
    }

    /// Asks the writer, which may be another process, not to delete or recycle segments and
    /// snapshots until the returned guard is dropped or this process dies. Any number of pins can
    /// exist at once. A pin changes nothing on disk.
    ///
    /// The writer may still delete files that were obsolete before this call, and it ignores pins
    /// when its disk is full.
    ///
    /// # Errors
    /// `WouldBlock` during a concurrent [`Fs::is_pinned`]; try again. `Unsupported` by default.
    fn pin(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Returns whether any process holds a [pin](Fs::pin), or false if that cannot be determined.
    ///
    /// The writer calls this *after* it has chosen the files to delete. A reader that pins later
    /// sees a log that no longer needs those files, so no lock has to cover the deletion.
    fn is_pinned(&self) -> bool {
        false
    }

    /// Closes [read-only files](File::rest) that have not been used since the previous call. Does
    /// nothing by default.
    fn close_idle(&self) {}

    /// Returns the bytes available to this process on the file system of the root directory. A
    /// result of 0 may also mean that the file system cannot tell.
    ///
    /// # Errors
    /// Any file system error.
    fn free_space(&self) -> io::Result<u64>;

    /// Returns the bytes available to this process on the file system of `dir`.
    ///
    /// # Errors
    /// Any file system error.
    fn free_space_in(&self, dir: Dir) -> io::Result<u64> {
        self.free_space()
    }

    /// Returns whether the file system of the root has no free inodes. No file can be created then,
    /// whatever [`Fs::free_space`] returns. False by default.
    fn is_out_of_inodes(&self) -> bool {
        false
    }

    /// Returns the root's role in an unfinished command of wal-tool. `None` by default.
    #[doc(hidden)]
    fn staging_role(&self) -> Option<StagingRole> {
        None
    }

    /// Returns the size of the unit that a failed writeback may corrupt: the file system block or
    /// the memory page, whichever is larger. A power of two from 4 KiB to 64 KiB.
    fn block(&self) -> u64 {
        4096
    }

    /// Returns 64 random bits. This is the only source of salts and log IDs.
    ///
    /// # Errors
    /// If the system's random number generator fails.
    fn random(&self) -> io::Result<u64>;

    /// Returns the time since the Unix epoch. It is stored in headers for information only.
    fn now(&self) -> Duration;

    /// Sleeps before a failed read is retried. A simulated disk only advances its clock.
    fn wait(&self, pause: Duration) {
        std::thread::sleep(pause);
    }
}

impl dyn Fs + '_ {
    /// Returns the path of `dir`, for messages.
    pub(crate) fn dir_path(&self, dir: Dir) -> PathBuf {
        self.root().join(dir.name())
    }

    /// Returns the path of the file `name` in `dir`, for messages.
    pub(crate) fn file_path(&self, dir: Dir, name: &str) -> PathBuf {
        self.dir_path(dir).join(name)
    }
}

/// Rejects anything but a plain file name. Every backend calls this first.
fn check_name(name: &str) -> io::Result<()> {
    if matches!(name, "" | "." | "..") || name.contains(['/', '\0']) {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a plain file name"));
    }
    Ok(())
}

/// The error with which [`Fs::open`] rejects `what`, such as "a directory".
fn not_regular(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, format!("{what}, not a regular file"))
}

/// Locks a mutex even if a thread has panicked while holding it. Otherwise one panic, such as a
/// failed assertion in a hook of the simulated disk, would cause another in every later drop.
pub fn lock_unpoisoned<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The guard of a lock that was free, even if a thread has panicked while holding it.
pub(crate) fn if_free<G>(attempt: Result<G, TryLockError<G>>) -> Option<G> {
    match attempt {
        Ok(guard) => Some(guard),
        Err(TryLockError::Poisoned(poisoned)) => Some(poisoned.into_inner()),
        Err(TryLockError::WouldBlock) => None,
    }
}

/// Repeats `read` until `buf` is full or a read returns nothing.
///
/// A read may stop short before an unreadable sector, and only the next read reports the error.
/// Treating the short read as the end of the file would mistake corruption for a torn write.
fn read_until_eof(
    buf: &mut [u8],
    offset: u64,
    read: impl Fn(&mut [u8], u64) -> io::Result<usize>,
) -> io::Result<usize> {
    let mut done = 0;
    while let Some(rest) = buf.get_mut(done..).filter(|rest| !rest.is_empty()) {
        match read(rest, offset.saturating_add(done as u64))? {
            0 => break,
            n => done += n,
        }
    }
    debug_assert!(done <= buf.len(), "read {done} bytes into a buffer of {}", buf.len());
    Ok(done)
}

/// Writes all of `buf`, continuing after short writes. Only for temporary files, never for batches.
pub(crate) fn write_full(file: &dyn File, buf: &[u8], offset: u64) -> io::Result<()> {
    let mut done = 0;
    while let Some(rest) = buf.get(done..).filter(|rest| !rest.is_empty()) {
        match file.write_at(rest, offset + done as u64)? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            n => done += n,
        }
    }
    debug_assert_eq!(done, buf.len(), "wrote more than the buffer holds at offset {offset}");
    Ok(())
}

#[cfg(test)]
mod tests;
