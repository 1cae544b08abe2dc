//! The macOS-specific calls. `linux` and `bsd` export the same functions.
//!
//! Uses rustix where it has the call, and libc otherwise.

use std::{fs, io, ops::Range, os::fd::AsRawFd};

use rustix::{fs::fstatfs, io::Errno};

pub(super) use super::non_linux::*;

/// Returns whether [`GET_LOCK`] reports every `flock` in this directory. True on local file
/// systems.
pub(super) fn reports_flocks(dir: &fs::File) -> bool {
    let local = u32::try_from(libc::MNT_LOCAL);
    fstatfs(dir).is_ok_and(|stat| local.is_ok_and(|local| stat.f_flags & local != 0))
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

/// Reserves space for the part of a range that is past the end of the file.
#[expect(
    unsafe_code,
    reason = "the safe wrapper truncates longer files and reserves the full length again"
)]
pub(super) fn reserve(file: &fs::File, range: Range<u64>) -> io::Result<()> {
    let missing = range.end.saturating_sub(file.metadata()?.len());
    let missing = libc::off_t::try_from(missing).map_err(|_| Errno::FBIG)?;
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

/// Returns the bytes available to this process on the file system of `dir`.
pub(super) fn free_space(dir: &fs::File) -> io::Result<u64> {
    // Avoid `fstatvfs`, whose 32-bit block count wraps at 16 TiB.
    let stat = fstatfs(dir)?;
    Ok(stat.f_bavail.saturating_mul(stat.f_bsize.into()))
}
