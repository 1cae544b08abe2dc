//! The platform functions that are the same on macOS and FreeBSD. `apple` and `bsd` re-export them.

use std::{fs, io};

use super::direct::DirectReads;

/// No record lock is needed, because a query for record locks also reports a `flock`.
pub(super) const SET_LOCK: Option<libc::c_int> = None;
/// The `fcntl` command that queries locks.
pub(super) const GET_LOCK: libc::c_int = libc::F_GETLK;

/// Always `None`, because there is no lock table to read.
pub(super) fn flock_holder(_root: &fs::File, _name: &str) -> Option<u32> {
    None
}

/// Does nothing: the next sync does all of the work.
pub(super) fn write_back(_file: &fs::File, _offset: u64, _len: u64) {}

/// Does nothing, like [`write_back`].
pub(super) fn write_back_and_wait(_file: &fs::File, _offset: u64, _len: u64) -> io::Result<()> {
    Ok(())
}

/// Returns whether two directories are on different mounts, which rules out renames between them.
pub(super) fn is_cross_mount(from: &fs::File, to: &fs::File) -> bool {
    let device = |dir| rustix::fs::fstat(dir).map(|stat| stat.st_dev).ok();
    device(from) != device(to)
}

/// Does nothing, because no flag to disable copy-on-write is known on these systems.
pub(super) fn disable_copy_on_write(_tmp: &fs::File) {}

/// Always `Impossible`, because no call is known to skip pages that are already cached.
pub(super) fn direct_reads(_file: &fs::File) -> DirectReads {
    DirectReads::Impossible
}

/// Returns the name of the file system of `file`, if overwriting a block needs new space there.
pub(super) fn copy_on_write_name(file: &fs::File) -> Option<&'static str> {
    let name = rustix::fs::fstatfs(file).ok()?.f_fstypename.map(|c| c.to_le_bytes()[0]);
    name.starts_with(b"zfs\0").then_some("ZFS")
}

/// Returns the free blocks that a rename needs if a directory has to grow.
pub(super) const fn rename_blocks(_dir: &fs::File) -> u64 {
    super::RENAME_BLOCKS
}

/// Always `None`, because these systems may free space when an allocation needs it.
pub(super) const fn free_space_max(_file: &fs::File) -> Option<u64> {
    None
}

/// Always `None`, because access control lists are not copied on these systems.
pub(super) fn acl(_file: &fs::File) -> io::Result<Option<Vec<u8>>> {
    Ok(None)
}

/// Does nothing, because [`acl`] finds none.
pub(super) fn set_acl(_file: &fs::File, _acl: Option<&[u8]>) -> io::Result<()> {
    Ok(())
}

/// Runs `create`. The umask applies, because all threads share it.
pub(super) fn without_umask<T: Send>(create: impl Fn() -> T + Sync) -> T {
    create()
}
