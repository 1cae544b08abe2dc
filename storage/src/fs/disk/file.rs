//! Open files on a real disk. One that rests gives up its descriptor between reads.
//!
//! ```text
//!   open, create ─▶ held ──rest──▶ open, one of a few ──others are read──▶ closed ──read──▶ open …
//!                    ▲                                                        │
//!                    └────────────── hold, or a write ────────────────────────┘
//! ```
//!
//! Above: [`super`]. Below: libc, [`map`], the system's own file.
//!
//! - Only files that their owner put to [rest](File::rest) are ever closed, so a log of a thousand
//!   segments needs no more descriptors than one of ten. What is being written is held: the error of a
//!   failed writeback is told to handles that were open when it happened.
//! - INVARIANT: a file that is opened again is the one that was closed: the same inode, or, where the
//!   file system numbers files anew (some in user space do), the same length and time.
//! - One write, sync or allocation of the trait is one system call. Reads, writes and allocations are
//!   repeated when interrupted before they did anything; nothing else is ever repeated.

use std::{
    collections::VecDeque,
    fs,
    io::{self, ErrorKind, IoSlice},
    ops::Deref,
    os::{
        fd::OwnedFd,
        unix::fs::{FileExt, MetadataExt},
    },
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, Weak,
        atomic::{AtomicBool, Ordering, fence},
    },
};

use bytes::Bytes;
use rustix::{
    fs::{AtFlags, FileType, Mode, OFlags, Stat},
    io::Errno,
};

use super::{dirs::Dirs, system};
use crate::fs::{Access, Dir, File, map};

/// Files at rest that one log keeps open while they are read: who jumps about in 2 GiB of segments opens
/// none twice. A log that nobody reads keeps none.
pub(super) const OPEN_MAX: usize = 32;

/// The directories of a log, and which of its resting files are open, oldest first.
#[derive(Debug)]
pub(super) struct Disk {
    pub(super) dirs: Dirs,
    open: Mutex<VecDeque<Weak<Handle>>>,
}

impl Disk {
    pub(super) fn new(dirs: Dirs) -> Self {
        Self { dirs, open: Mutex::default() }
    }

    /// Closes resting files that nobody used since the last call.
    pub(super) fn close_idle(&self) {
        self.keep(|handle| !handle.close(false));
    }

    /// A resting file was opened: another one may have to be closed.
    fn opened(&self, handle: &Arc<Handle>) {
        self.lock().push_back(Arc::downgrade(handle));
        // Those in use are passed over once.
        for _ in 0..2 {
            let mut over = self.lock().len().saturating_sub(OPEN_MAX);
            self.keep(|handle| {
                let closed = over > 0 && handle.close(false);
                over -= usize::from(closed);
                !closed
            });
        }
    }

    fn keep(&self, mut stays: impl FnMut(&Handle) -> bool) {
        self.lock().retain(|handle| handle.upgrade().is_some_and(|handle| stays(&handle)));
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<Weak<Handle>>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Opens the file that was closed.
    fn reopen(&self, home: &Home, access: Access) -> io::Result<fs::File> {
        let file = match open(&self.dirs, home.dir, &home.name, access) {
            Err(error) if is_out_of_descriptors(&error) => {
                self.keep(|handle| !handle.close(true));
                open(&self.dirs, home.dir, &home.name, access)?
            }
            other => other?,
        };
        if Identity::of(&rustix::fs::fstat(&file)?).is(&home.identity) {
            return Ok(file);
        }
        let what = "another file has its name since it was opened";
        Err(io::Error::other(format!("{}: {what}", home.name)))
    }
}

/// An open file.
#[derive(Debug)]
pub(super) struct DiskFile {
    disk: Arc<Disk>,
    handle: Arc<Handle>,
    maps: map::Maps,
}

/// Lock order: `home`, then `file`. Nobody who reads waits for `home`, unless the file is closed.
#[derive(Debug)]
struct Handle {
    access: Access,
    /// None only where the file rests.
    file: RwLock<Option<fs::File>>,
    /// Where the file is found again, while it rests.
    home: Mutex<Option<Home>>,
    /// Since somebody looked.
    used: AtomicBool,
}

#[derive(Debug)]
struct Home {
    dir: Dir,
    name: String,
    identity: Identity,
}

/// What tells one file from another.
#[derive(Debug, PartialEq, Eq)]
struct Identity {
    inode: (i128, i128),
    len_and_time: (i128, i128, i128),
}

impl Identity {
    fn of(stat: &Stat) -> Self {
        let time = (i128::from(stat.st_mtime), i128::from(stat.st_mtime_nsec));
        Self {
            inode: (i128::from(stat.st_dev), i128::from(stat.st_ino)),
            len_and_time: (i128::from(stat.st_size), time.0, time.1),
        }
    }

    fn is(&self, other: &Self) -> bool {
        self.inode == other.inode || self.len_and_time == other.len_and_time
    }
}

/// A file that stays open as long as this lives.
struct Opened<'a>(RwLockReadGuard<'a, Option<fs::File>>);

impl Deref for Opened<'_> {
    type Target = fs::File;

    fn deref(&self) -> &fs::File {
        self.0.as_ref().expect("looked at when this was made")
    }
}

impl Handle {
    fn file(&self) -> RwLockReadGuard<'_, Option<fs::File>> {
        self.file.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn home(&self) -> MutexGuard<'_, Option<Home>> {
        self.home.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Closes the file if it rests and nobody is at it; unless `even_used`, also only if nobody was since
    /// the last look. False where it stays open and may be closed later.
    fn close(&self, even_used: bool) -> bool {
        if self.used.swap(false, Ordering::Relaxed) && !even_used {
            return false;
        }
        let (Ok(home), Ok(mut file)) = (self.home.try_lock(), self.file.try_write()) else {
            return false;
        };
        if home.is_some() {
            *file = None;
        }
        true
    }
}

impl DiskFile {
    pub(super) fn new(disk: &Arc<Disk>, file: fs::File, access: Access) -> Self {
        let (file, home) = (RwLock::new(Some(file)), Mutex::default());
        let handle = Arc::new(Handle { access, file, home, used: AtomicBool::new(false) });
        Self { disk: Arc::clone(disk), handle, maps: map::Maps::default() }
    }

    fn open(&self) -> io::Result<Opened<'_>> {
        loop {
            // Looked at first: a line of the cache that all readers share is better not written.
            if !self.handle.used.load(Ordering::Relaxed) {
                self.handle.used.store(true, Ordering::Relaxed);
            }
            let file = self.handle.file();
            if file.is_some() {
                return Ok(Opened(file));
            }
            drop(file);
            if self.reopen(self.handle.home().as_ref())? {
                self.disk.opened(&self.handle);
            }
        }
    }

    /// Opens the file again if it is closed; tells whether it was. The caller has locked `home`.
    fn reopen(&self, home: Option<&Home>) -> io::Result<bool> {
        let Some(home) = home.filter(|_| self.handle.file().is_none()) else { return Ok(false) };
        let file = self.disk.reopen(home, self.handle.access)?;
        *self.handle.file.write().unwrap_or_else(PoisonError::into_inner) = Some(file);
        Ok(true)
    }
}

impl File for DiskFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let file = self.open()?;
        // The system may stop short in front of a sector it cannot read. Asked again, it says so; a
        // caller that took the short read for the end of the file would take damage for a torn tail.
        let mut done = 0;
        while let Some(rest) = buf.get_mut(done..).filter(|rest| !rest.is_empty()) {
            match uninterrupted(|| file.read_at(rest, offset.saturating_add(done as u64)))? {
                0 => break,
                len => done += len,
            }
        }
        Ok(done)
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<usize> {
        self.hold()?;
        let file = self.open()?;
        uninterrupted(|| file.write_at(buf, offset))
    }

    fn write_pieces_at(&self, pieces: &[IoSlice<'_>], offset: u64) -> io::Result<usize> {
        self.hold()?;
        let file = self.open()?;
        uninterrupted(|| Ok(rustix::io::pwritev(&*file, pieces, offset)?))
    }

    fn sync(&self) -> io::Result<()> {
        // DURABILITY: one sync, on behalf of whoever wrote.
        self.disk.dirs.syncs.file(&*self.open()?)
    }

    fn write_back(&self, offset: u64, len: u64) {
        if let Some(file) = &*self.handle.file() {
            system::write_back(file, offset, len);
        }
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.open()?.metadata()?.len())
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        if len == 0 {
            return Ok(());
        }
        if self.handle.access == Access::Read {
            return Err(Errno::BADF.into()); // macOS is not asked where nothing is missing
        }
        self.hold()?;
        let file = self.open()?;
        allocate(&file, len, |before| system::reserve(&file, before, len))
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.hold()?;
        self.open()?.set_len(len)
    }

    fn allocated(&self) -> io::Result<u64> {
        Ok(self.open()?.metadata()?.blocks().saturating_mul(512))
    }

    #[cfg(target_os = "linux")]
    fn read_direct(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let file = self.open()?;
        uninterrupted(|| system::read_direct(&file, buf, offset))
    }

    fn map(&self) -> io::Result<Option<Bytes>> {
        map::map(&*self.open()?, &self.maps).map(Some)
    }

    fn is_sole(&self) -> io::Result<bool> {
        let unmapped = Arc::strong_count(&self.maps) == 1;
        // Whoever read through a map did so before it was counted out.
        fence(Ordering::Acquire);
        Ok(unmapped && rustix::fs::fstat(&*self.open()?)?.st_nlink == 1)
    }

    fn written(&self) -> io::Result<Option<u64>> {
        system::written(&*self.open()?)
    }

    fn rest(&self, dir: Dir, name: &str) {
        {
            let mut home = self.handle.home();
            let known = self.handle.file().as_ref().and_then(|file| rustix::fs::fstat(file).ok());
            let Some(stat) = known.filter(|_| home.is_none()) else { return };
            *home = Some(Home { dir, name: name.to_owned(), identity: Identity::of(&stat) });
        }
        self.disk.opened(&self.handle);
    }

    fn hold(&self) -> io::Result<()> {
        let mut home = self.handle.home();
        self.reopen(home.as_ref())?;
        *home = None;
        Ok(())
    }
}

/// Opens an existing regular file.
pub(super) fn open(dirs: &Dirs, dir: Dir, name: &str, access: Access) -> io::Result<fs::File> {
    let dir = &dirs.get(dir)?;
    // Looked at first because to open a device or a pipe can itself do something; looked at again
    // below because the name may stand for something else by then.
    let stat = rustix::fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)?;
    only_regular(FileType::from_raw_mode(stat.st_mode))?;
    let mode = match access {
        Access::Read => OFlags::RDONLY,
        Access::ReadWrite => OFlags::RDWR,
    };
    let flags = mode | OFlags::NOFOLLOW | OFlags::CLOEXEC | OFlags::NONBLOCK | OFlags::NOCTTY;
    regular(rustix::fs::openat(dir, name, flags, Mode::empty()).map_err(not_followed)?)
}

/// Repeats a call that was interrupted before it did anything.
pub(super) fn uninterrupted<T>(mut call: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        match call() {
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            other => return other,
        }
    }
}

/// Makes a file at least `len` bytes long, by `reserve`, which is given the length before.
pub(super) fn allocate(
    file: &fs::File,
    len: u64,
    mut reserve: impl FnMut(u64) -> io::Result<()>,
) -> io::Result<()> {
    let before = file.metadata()?.len();
    match uninterrupted(|| reserve(before)) {
        Err(error) if !cannot_reserve(&error) => {
            // Gives back what was reserved beyond the end.
            let _ = file.set_len(before);
            Err(error)
        }
        // Where the file system reserves nothing, a hole of the right length will do, and a full disk
        // then shows at the write.
        _ if before < len => file.set_len(len),
        _ => Ok(()),
    }
}

/// Whether the file system reserves no space at all, rather than having none: `OPNOTSUPP` on Linux,
/// `NOTSUP` on macOS, `INVAL` on FreeBSD with ZFS.
fn cannot_reserve(error: &io::Error) -> bool {
    let none = [Errno::OPNOTSUPP, Errno::NOTSUP, Errno::INVAL, Errno::NOSYS];
    Errno::from_io_error(error).is_some_and(|errno| none.contains(&errno))
}

fn is_out_of_descriptors(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
}

/// What an open with O_NOFOLLOW says about a symlink, made the trait's error.
pub(super) fn not_followed(errno: Errno) -> io::Error {
    match errno {
        Errno::LOOP | Errno::MLINK => irregular("a symlink"), // the second on FreeBSD
        Errno::ISDIR => irregular("a directory"),
        Errno::NXIO | Errno::NODEV => irregular("a socket, pipe or device"),
        other => other.into(),
    }
}

/// Refuses a handle of anything but a regular file.
pub(super) fn regular(fd: OwnedFd) -> io::Result<fs::File> {
    only_regular(FileType::from_raw_mode(rustix::fs::fstat(&fd)?.st_mode))?;
    Ok(fd.into())
}

fn only_regular(kind: FileType) -> io::Result<()> {
    match kind {
        FileType::RegularFile => Ok(()),
        FileType::Symlink => Err(irregular("a symlink")),
        FileType::Directory => Err(irregular("a directory")),
        _ => Err(irregular("a socket, pipe or device")),
    }
}

fn irregular(what: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidInput, format!("{what}, not a regular file"))
}
