//! The FreeBSD-specific calls. `linux` and `apple` export the same functions.
//!
//! All calls go through rustix.

use std::{fs, io, ops::Range};

use rustix::{
    fs::{FallocateFlags, fstatfs, fstatvfs},
    io::Errno,
};

pub(super) use super::non_linux::*;

/// Returns whether [`GET_LOCK`] reports every `flock` in this directory. True on local file
/// systems.
pub(super) fn reports_flocks(dir: &fs::File) -> bool {
    fstatfs(dir).is_ok_and(|stat| stat.f_flags & libc::MNT_LOCAL != 0)
}

/// Makes the contents and length of a file durable.
pub(super) fn sync(file: &fs::File) -> Result<(), Errno> {
    // DURABILITY: fsync, because fdatasync does not guarantee the length on FreeBSD. UFS does not
    // flush the drive's cache, which the operator must therefore disable.
    rustix::fs::fsync(file)
}

/// Makes the entries of a directory durable.
pub(super) fn sync_dir(dir: &fs::File) -> Result<(), Errno> {
    // DURABILITY: fsync, as for files.
    rustix::fs::fsync(dir)
}

/// Checks that the file system supports [`sync`] and [`sync_dir`]. Always succeeds.
pub(super) fn try_sync(_dir: &fs::File) -> Result<(), Errno> {
    Ok(())
}

/// Reserves space for a range of a file, and extends it to the end of that range.
pub(super) fn reserve(file: &fs::File, range: Range<u64>) -> io::Result<()> {
    Ok(rustix::fs::fallocate(file, FallocateFlags::empty(), range.start, range.end - range.start)?)
}

/// Returns the bytes available to this process on the file system of `dir`.
pub(super) fn free_space(dir: &fs::File) -> io::Result<u64> {
    let stat = fstatvfs(dir)?;
    Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
}
