//! The FreeBSD-specific calls. `linux` and `apple` export the same functions.
//!
//! All calls go through rustix.

use std::{fs, io};

use rustix::{
    fs::{FallocateFlags, fstatfs, fstatvfs},
    io::Errno,
};

use crate::fs::holder::LockHolder;

/// No record lock is needed, because a query for record locks also reports a `flock`.
pub(super) const SET_LOCK: Option<libc::c_int> = None;
/// The `fcntl` command that queries locks.
pub(super) const GET_LOCK: libc::c_int = libc::F_GETLK;

/// Returns whether [`GET_LOCK`] reports every `flock` in this directory. True on local file
/// systems.
pub(super) fn reports_flocks(dir: &fs::File) -> bool {
    fstatfs(dir).is_ok_and(|stat| stat.f_flags & libc::MNT_LOCAL != 0)
}

/// Always `None`, because FreeBSD has no lock table to read.
pub(super) fn flock_holder(_root: &fs::File, _name: &str) -> Option<u32> {
    None
}

/// Always `None`, because `/proc` may not be mounted.
pub(super) fn is_running(_holder: &LockHolder<'_>) -> Option<bool> {
    None
}

/// Makes the contents and length of a file durable.
pub(super) fn sync(file: &fs::File) -> Result<(), Errno> {
    // DURABILITY: fsync, because fdatasync does not guarantee the length on FreeBSD.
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

/// Reserves space for the first `len` bytes of a file, and extends it to that length.
pub(super) fn reserve(file: &fs::File, _before: u64, len: u64) -> io::Result<()> {
    Ok(rustix::fs::fallocate(file, FallocateFlags::empty(), 0, len)?)
}

/// Does nothing: the next sync does all of the work.
pub(super) fn write_back(_file: &fs::File, _offset: u64, _len: u64) {}

/// Always `None`, so recovery never adopts an existing preallocated file.
pub(super) fn written(_file: &fs::File) -> io::Result<Option<u64>> {
    Ok(None)
}

/// Returns the bytes available to this process on the file system of `dir`.
pub(super) fn free_space(dir: &fs::File) -> io::Result<u64> {
    let stat = fstatvfs(dir)?;
    Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
}

/// Returns whether two directories are on different mounts, which rules out renames between them.
pub(super) fn is_cross_mount(from: &fs::File, to: &fs::File) -> bool {
    let disk = |dir| rustix::fs::fstat(dir).map(|stat| stat.st_dev).ok();
    disk(from) != disk(to)
}

/// Does nothing, because no flag to disable copy-on-write is known on FreeBSD.
pub(super) fn disable_copy_on_write(_tmp: &fs::File) {}
