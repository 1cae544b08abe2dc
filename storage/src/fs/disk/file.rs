//! Open files on Unix, with a small descriptor cache for read-only files.
//!
//! ```text
//!   open, create ─▶ held ──rest──▶ cached ──evicted──▶ closed ──read──▶ cached …
//!                    ▲                                   │
//!                    ╰────────── hold, or a write ───────╯
//! ```
//!
//! A *held* file stays open. A *cached* file is open too, but may be closed to save descriptors.
//! Platform-specific calls are in `system`, and memory mapping is in [`map`].
//!
//! - Only files marked with [`File::rest`] are ever closed, so a log with a thousand segments needs
//!   no more descriptors than one with ten. Files being written stay open, because a writeback
//!   error is reported only to handles that were open at the time.
//! - INVARIANT: a reopened file is the same file that was closed. It has the same inode or, since
//!   some FUSE file systems renumber inodes, the same length and modification time.
//! - Each write or sync is one system call. Reads, writes and allocations are retried if they are
//!   interrupted before doing anything. Nothing else is retried.

use std::{
    collections::VecDeque,
    fs::{self, Metadata},
    io::{self, ErrorKind, IoSlice},
    ops::Deref,
    os::unix::fs::{FileExt, MetadataExt},
    sync::{
        Arc, Mutex, PoisonError, RwLock, RwLockReadGuard, Weak,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use bytes::Bytes;
use rustix::{
    fs::{AtFlags, FileType, OFlags},
    io::Errno,
};

use super::{
    allocate::{allocate_missing, allocated_len},
    block_of,
    descriptor::open_at,
    direct::{DirectReads, read_unaligned},
    dirs::Dirs,
    is_out_of_descriptors, retry_on_eintr, system,
};
use crate::fs::{Access, Dir, File, lock_unpoisoned, map, not_regular, read_until_eof};

/// Capacity of a log's descriptor cache. Random reads over 2 GiB of segments never reopen a file.
/// The cache drains when the log is not read.
pub(super) const OPEN_MAX: usize = 32;

/// The directories of a log and its descriptor cache, oldest file first.
#[derive(Debug)]
pub(super) struct Disk {
    pub(super) dirs: Dirs,
    open: Mutex<VecDeque<Weak<Handle>>>,
}

impl Disk {
    pub(super) fn new(dirs: Dirs) -> Self {
        Self { dirs, open: Mutex::default() }
    }

    /// Closes the cached files that have not been used since the previous call.
    pub(super) fn close_idle(&self) {
        self.retain(|handle| !handle.close_if_unused());
    }

    /// Adds a file to the cache and evicts others if it is over capacity.
    fn opened(&self, handle: &Arc<Handle>) {
        lock_unpoisoned(&self.open).push_back(Arc::downgrade(handle));
        // Second-chance eviction: the first pass skips recently used files.
        for _ in 0..2 {
            let mut over = lock_unpoisoned(&self.open).len().saturating_sub(OPEN_MAX);
            self.retain(|handle| {
                let closed = over > 0 && handle.close_if_unused();
                over -= usize::from(closed);
                !closed
            });
        }
    }

    fn retain(&self, mut keep: impl FnMut(&Handle) -> bool) {
        lock_unpoisoned(&self.open)
            .retain(|handle| handle.upgrade().is_some_and(|handle| keep(&handle)));
    }

    /// Reopens an evicted file and checks its identity.
    fn reopen(&self, info: &ReopenInfo, access: Access) -> io::Result<fs::File> {
        let ReopenInfo { dir, name, identity } = info;
        let file = match open(&self.dirs, *dir, name, access) {
            Err(error) if is_out_of_descriptors(&error) => {
                self.retain(|handle| !handle.close());
                open(&self.dirs, *dir, name, access)?
            }
            other => other?,
        };
        let replaced = || {
            let message = format!("{name}: the file was replaced after it was opened");
            io::Error::new(io::ErrorKind::NotFound, message)
        };
        is_same_file(&file.metadata()?, identity).then_some(file).ok_or_else(replaced)
    }
}

/// An open file.
#[derive(Debug)]
pub(super) struct DiskFile {
    disk: Arc<Disk>,
    handle: Arc<Handle>,
    maps: map::Maps,
    /// The block size for reads that bypass the page cache, or 0 if reads use it.
    direct_block: AtomicUsize,
}

/// Lock order: `reopen_info`, then `file`. Readers lock `reopen_info` only if the file is closed.
#[derive(Debug)]
struct Handle {
    access: Access,
    /// `None` while the file is evicted.
    file: RwLock<Option<fs::File>>,
    /// Where to reopen the file. Set only after [`File::rest`].
    reopen_info: Mutex<Option<ReopenInfo>>,
    /// Whether the file was used since the last eviction pass.
    used: AtomicBool,
}

#[derive(Debug)]
struct ReopenInfo {
    dir: Dir,
    name: String,
    /// The file's attributes before it was closed.
    identity: Metadata,
}

/// Returns the device and inode numbers.
fn inode_of(file: &Metadata) -> (u64, u64) {
    (file.dev(), file.ino())
}

/// Returns whether two files have the same inode, or the same length and modification time.
fn is_same_file(a: &Metadata, b: &Metadata) -> bool {
    let contents = |file: &Metadata| (file.len(), file.mtime(), file.mtime_nsec());
    inode_of(a) == inode_of(b) || contents(a) == contents(b)
}

/// A guard that keeps the file open.
struct OpenGuard<'a>(RwLockReadGuard<'a, Option<fs::File>>);

impl Deref for OpenGuard<'_> {
    type Target = fs::File;

    fn deref(&self) -> &fs::File {
        self.0.as_ref().expect("checked when the guard was created")
    }
}

impl Handle {
    fn file(&self) -> RwLockReadGuard<'_, Option<fs::File>> {
        self.file.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Like [`Self::close`], but also fails if the file was used since the last such attempt.
    fn close_if_unused(&self) -> bool {
        !self.used.swap(false, Ordering::Relaxed) && self.close()
    }

    /// Tries to evict the file, which fails if it is in use. Returns whether the handle can be
    /// removed from the cache.
    fn close(&self) -> bool {
        let (Ok(reopen_info), Ok(mut file)) = (self.reopen_info.try_lock(), self.file.try_write())
        else {
            return false;
        };
        if reopen_info.is_some() {
            *file = None;
        }
        true
    }
}

impl DiskFile {
    pub(super) fn new(disk: &Arc<Disk>, file: fs::File, access: Access) -> Self {
        let file = RwLock::new(Some(file));
        let reopen_info = Mutex::default();
        let handle = Arc::new(Handle { access, file, reopen_info, used: AtomicBool::new(false) });
        let maps = map::Maps::default();
        Self { disk: Arc::clone(disk), handle, maps, direct_block: AtomicUsize::new(0) }
    }

    fn open(&self) -> io::Result<OpenGuard<'_>> {
        loop {
            // Load first, to avoid writing to a cache line that all readers share.
            if !self.handle.used.load(Ordering::Relaxed) {
                self.handle.used.store(true, Ordering::Relaxed);
            }
            let file = self.handle.file();
            if file.is_some() {
                return Ok(OpenGuard(file));
            }
            drop(file);
            if self.reopen(lock_unpoisoned(&self.handle.reopen_info).as_ref())? {
                self.disk.opened(&self.handle);
            }
        }
    }

    /// Like [`Self::open`], and keeps the file open afterwards, to see any writeback error.
    fn open_for_write(&self) -> io::Result<OpenGuard<'_>> {
        self.hold()?;
        self.open()
    }

    /// Reopens the file if it is closed, and returns true in that case. The caller holds the
    /// `reopen_info` lock.
    fn reopen(&self, info: Option<&ReopenInfo>) -> io::Result<bool> {
        let is_closed = || self.handle.file().is_none();
        debug_assert!(info.is_some() || !is_closed(), "a held file was closed: {:?}", self.handle);
        let Some(info) = info.filter(|_| is_closed()) else { return Ok(false) };
        let file = self.disk.reopen(info, self.handle.access)?;
        *self.handle.file.write().unwrap_or_else(PoisonError::into_inner) = Some(file);
        Ok(true)
    }
}

impl File for DiskFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let block = self.direct_block.load(Ordering::Relaxed);
        if block > 0 {
            return read_unaligned(buf, offset, block, |blocks, at| self.read_direct(blocks, at));
        }
        let file = self.open()?;
        let len =
            read_until_eof(buf, offset, |rest, at| retry_on_eintr(|| file.read_at(rest, at)))?;
        // The writer empties the segments that it deletes, which must not look like damage.
        let is_emptied = |stat: rustix::fs::Stat| stat.st_nlink == 0 && stat.st_size == 0;
        if len == 0 && rustix::fs::fstat(&*file).is_ok_and(is_emptied) {
            return Err(io::Error::new(ErrorKind::NotFound, "the file has been deleted"));
        }
        Ok(len)
    }

    #[cfg(target_os = "linux")]
    fn read_ahead(&self, offset: u64, len: u64) {
        if let Ok(file) = self.open() {
            system::read_ahead(&file, offset, len);
        }
    }

    #[cfg(target_os = "linux")]
    fn evict(&self) {
        if let Ok(file) = self.open() {
            system::evict(&file);
        }
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<usize> {
        let file = self.open_for_write()?;
        retry_on_eintr(|| file.write_at(buf, offset))
    }

    fn write_pieces_at(&self, pieces: &[IoSlice<'_>], offset: u64) -> io::Result<usize> {
        let file = self.open_for_write()?;
        retry_on_eintr(|| Ok(rustix::io::pwritev(&*file, pieces, offset)?))
    }

    fn sync(&self) -> io::Result<()> {
        // DURABILITY: covers the caller's writes to this file.
        self.disk.dirs.syncs.file(&*self.open()?)
    }

    fn write_back(&self, offset: u64, len: u64) {
        if let Some(file) = &*self.handle.file() {
            system::write_back(file, offset, len);
        }
    }

    fn write_back_and_wait(&self, offset: u64, len: u64) -> io::Result<()> {
        system::write_back_and_wait(&*self.open()?, offset, len)
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.open()?.metadata()?.len())
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        if len == 0 {
            return Ok(());
        }
        if self.handle.access == Access::Read {
            return Err(Errno::BADF.into()); // macOS may skip the call that would fail
        }
        allocate_missing(&*self.open_for_write()?, len)
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.open_for_write()?.set_len(len)
    }

    fn allocated(&self) -> io::Result<u64> {
        allocated_len(&*self.open()?)
    }

    #[cfg(target_os = "linux")]
    fn read_direct(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        loop {
            drop(self.open()?);
            // Exclude all other calls, because the descriptor is briefly switched to direct I/O.
            let file = self.handle.file.write().unwrap_or_else(PoisonError::into_inner);
            if let Some(file) = &*file {
                return retry_on_eintr(|| system::read_direct(file, buf, offset));
            }
        }
    }

    #[cfg(target_os = "linux")]
    fn read_sectors(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let sector = system::sector_len(&*self.open()?).ok_or(ErrorKind::Unsupported)?;
        read_unaligned(buf, offset, sector, |sectors, at| self.read_direct(sectors, at))
    }

    fn bypass_cache(&self) -> bool {
        if self.direct_block.load(Ordering::Relaxed) > 0 {
            return true;
        }
        let Ok(file) = self.open() else { return false };
        let block = match system::direct_reads(&file) {
            DirectReads::Possible => usize::try_from(block_of(Some(&file))).expect("64 KiB fit"),
            DirectReads::Unnecessary => return true,
            DirectReads::Impossible => return false,
        };
        drop(file);
        // Any other error is one that the caller's reads should see.
        let first_block = self.read_direct(&mut vec![0; block], 0);
        if first_block.is_err_and(|error| error.kind() == ErrorKind::Unsupported) {
            return false;
        }
        self.direct_block.store(block, Ordering::Relaxed);
        true
    }

    fn map(&self) -> io::Result<Option<Bytes>> {
        map::map(&*self.open()?, self.inode()?, &self.maps)
    }

    fn is_sole(&self) -> io::Result<bool> {
        Ok(self.maps.is_empty() && rustix::fs::fstat(&*self.open()?)?.st_nlink == 1)
    }

    fn is_deleted(&self) -> io::Result<bool> {
        let file = self.open()?;
        let metadata = file.metadata()?;
        // The shared lock of a mapping shows one in another process, which has closed the log.
        let is_unmapped = || {
            !map::exists(Some(inode_of(&metadata)))
                && fs2::FileExt::try_lock_exclusive(&*file).is_ok()
        };
        Ok(metadata.nlink() == 0 && is_unmapped())
    }

    fn inode(&self) -> io::Result<Option<(u64, u64)>> {
        Ok(Some(inode_of(&self.open()?.metadata()?)))
    }

    fn rest(&self, dir: Dir, name: &str) {
        let mut reopen_info = lock_unpoisoned(&self.handle.reopen_info);
        // An earlier call may have recorded how to reopen the file.
        if reopen_info.is_none() {
            let Some(Ok(identity)) = self.handle.file().as_ref().map(fs::File::metadata) else {
                return;
            };
            *reopen_info = Some(ReopenInfo { dir, name: name.to_owned(), identity });
            drop(reopen_info);
            self.disk.opened(&self.handle);
        }
    }

    fn hold(&self) -> io::Result<()> {
        let mut reopen_info = lock_unpoisoned(&self.handle.reopen_info);
        self.reopen(reopen_info.as_ref())?;
        *reopen_info = None;
        Ok(())
    }
}

/// Opens an existing regular file.
pub(super) fn open(dirs: &Dirs, dir: Dir, name: &str, access: Access) -> io::Result<fs::File> {
    let dir = &dirs.get(dir)?;
    // Check the type first, because opening a device or pipe can have side effects. Check it again
    // on the handle, because the file may be replaced in between.
    let stat = rustix::fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)?;
    only_regular(FileType::from_raw_mode(stat.st_mode))?;
    let mode = match access {
        Access::Read => OFlags::RDONLY,
        Access::ReadWrite => OFlags::RDWR,
    };
    let flags = mode | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY;
    regular(open_at(dir, name, flags).map_err(nofollow_error)?)
}

/// Converts an error from an open with `O_NOFOLLOW` to the error that `Fs::open` documents.
pub(super) fn nofollow_error(errno: Errno) -> io::Error {
    match errno {
        Errno::LOOP | Errno::MLINK => not_regular("a symlink"), // FreeBSD returns MLINK
        Errno::ISDIR => not_regular("a directory"),
        Errno::NXIO | Errno::NODEV => not_regular("a socket, pipe or device"),
        other => other.into(),
    }
}

/// Fails unless `file` is a regular file.
pub(super) fn regular(file: fs::File) -> io::Result<fs::File> {
    only_regular(FileType::from_raw_mode(rustix::fs::fstat(&file)?.st_mode))?;
    Ok(file)
}

fn only_regular(kind: FileType) -> io::Result<()> {
    match kind {
        FileType::RegularFile => Ok(()),
        FileType::Symlink => Err(not_regular("a symlink")),
        FileType::Directory => Err(not_regular("a directory")),
        _ => Err(not_regular("a socket, pipe or device")),
    }
}
