//! The macOS-specific calls. `linux` and `bsd` export the same functions.
//!
//! Uses rustix where it has the call, and libc otherwise.

use std::{fs, io, os::fd::AsRawFd};

use rustix::{fs::fstatfs, io::Errno};

use crate::fs::holder::LockHolder;

/// No record lock is needed, because a query for record locks also reports a `flock`.
pub(super) const SET_LOCK: Option<libc::c_int> = None;
/// The `fcntl` command that queries locks.
pub(super) const GET_LOCK: libc::c_int = libc::F_GETLK;

/// Returns whether [`GET_LOCK`] reports every `flock` in this directory. True on local file
/// systems.
pub(super) fn reports_flocks(dir: &fs::File) -> bool {
    let local = u32::try_from(libc::MNT_LOCAL);
    fstatfs(dir).is_ok_and(|stat| local.is_ok_and(|local| stat.f_flags & local != 0))
}

/// Always `None`, because macOS has no lock table to read.
pub(super) fn flock_holder(_root: &fs::File, _name: &str) -> Option<u32> {
    None
}

/// Always `None`, because macOS has no `/proc`.
pub(super) fn is_running(_holder: &LockHolder<'_>) -> Option<bool> {
    None
}

/// Makes the contents and length of a file durable.
pub(super) fn sync(file: &fs::File) -> Result<(), Errno> {
    full_sync(file)
}

/// Makes the entries of a directory durable.
pub(super) fn sync_dir(dir: &fs::File) -> Result<(), Errno> {
    full_sync(dir)
}

/// Checks that the file system supports [`sync`] and [`sync_dir`].
pub(super) fn try_sync(dir: &fs::File) -> Result<(), Errno> {
    full_sync(dir)
}

/// Flushes to stable storage. Maps every error that means "not supported" to `NOTSUP`.
fn full_sync(file: &fs::File) -> Result<(), Errno> {
    // DURABILITY: `F_FULLFSYNC`, because fsync leaves the data in the drive's cache. std's
    // `sync_data` retries on `EINTR`, but the interrupted call may have consumed a write error.
    rustix::fs::fcntl_fullfsync(file).map_err(|errno| match errno {
        Errno::OPNOTSUPP | Errno::NOTTY | Errno::INVAL | Errno::NOSYS => Errno::NOTSUP,
        other => other,
    })
}

/// Reserves space for the first `len` bytes of a file whose current length is `before`.
#[expect(
    unsafe_code,
    reason = "the safe wrapper truncates longer files and reserves the full length again"
)]
pub(super) fn reserve(file: &fs::File, before: u64, len: u64) -> io::Result<()> {
    let missing = libc::off_t::try_from(len.saturating_sub(before)).map_err(|_| Errno::FBIG)?;
    if missing == 0 {
        return Ok(());
    }
    let mut store = libc::fstore_t {
        fst_flags: libc::F_ALLOCATEALL,
        fst_posmode: libc::F_PEOFPOSMODE, // after the allocated space
        fst_offset: 0,
        fst_length: missing,
        fst_bytesalloc: 0,
    };
    // SAFETY: the descriptor stays open while `file` is borrowed. `store` has the type that this
    // command expects and outlives the call, which does not retain the pointer.
    let result = unsafe { libc::fcntl(file.as_raw_fd(), libc::F_PREALLOCATE, &raw mut store) };
    if result == -1 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Does nothing: the next sync does all of the work.
pub(super) fn write_back(_file: &fs::File, _offset: u64, _len: u64) {}

/// Always `None`, so recovery never adopts an existing preallocated file.
pub(super) fn written(_file: &fs::File) -> io::Result<Option<u64>> {
    Ok(None)
}

/// Returns the bytes available to this process on the file system of `dir`.
pub(super) fn free_space(dir: &fs::File) -> io::Result<u64> {
    // Avoid `fstatvfs`, whose 32-bit block count wraps at 16 TiB.
    let stat = fstatfs(dir)?;
    Ok(stat.f_bavail.saturating_mul(stat.f_bsize.into()))
}

/// Returns whether two directories are on different mounts, which rules out renames between them.
pub(super) fn is_cross_mount(from: &fs::File, to: &fs::File) -> bool {
    let disk = |dir| rustix::fs::fstat(dir).map(|stat| stat.st_dev).ok();
    disk(from) != disk(to)
}

/// Does nothing, because no flag to disable copy-on-write is known on macOS.
pub(super) fn disable_copy_on_write(_tmp: &fs::File) {}
