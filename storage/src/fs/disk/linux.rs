//! What Linux does for the log in a way of its own. `apple` and `bsd` have the same functions.
//!
//! Above: the other files of [`super`]. Below: libc, through rustix where that has the call.

use std::{fs, io, os::fd::AsRawFd};

use rustix::{
    fs::{
        FallocateFlags, IFlags, OFlags, SeekFrom, fcntl_getfl, fcntl_setfl, fstatfs, fstatvfs,
        ioctl_getflags, ioctl_setflags, seek,
    },
    io::Errno,
};

pub(super) use super::proc::{flock_holder, lives};

/// fcntl's command that takes a record lock for an open file.
pub(super) const SET_LOCK: Option<libc::c_int> = Some(libc::F_OFD_SETLK);
/// fcntl's command that asks about such locks.
pub(super) const GET_LOCK: libc::c_int = libc::F_OFD_GETLK;

/// Whether [`GET_LOCK`] tells of each flock on files of this directory: not here.
pub(super) fn shows_each_flock(_dir: &fs::File) -> bool {
    false
}

/// Makes the bytes and the length of a file durable.
pub(super) fn sync(file: &fs::File) -> Result<(), Errno> {
    // DURABILITY: fdatasync. Not std's `sync_data`, which begins anew when interrupted: the interrupted
    // call may have consumed the report of a failed writeback, and the second would then say Ok about
    // bytes that are lost.
    rustix::fs::fdatasync(file)
}

/// Makes the names in a directory durable.
pub(super) fn sync_dir(dir: &fs::File) -> Result<(), Errno> {
    // DURABILITY: fsync, since a directory's names are its data to some file systems and its metadata
    // to others.
    rustix::fs::fsync(dir)
}

/// Tells whether the other two can work: yes.
pub(super) fn try_sync(_dir: &fs::File) -> Result<(), Errno> {
    Ok(())
}

/// Reserves space for the first `len` bytes of a file that has `_before`.
///
/// The length follows later: where there is too little space, ext4 keeps what it found, and a length
/// that went with it may end within a page, as that of a file which somebody cut.
pub(super) fn reserve(file: &fs::File, _before: u64, len: u64) -> io::Result<()> {
    Ok(rustix::fs::fallocate(file, FallocateFlags::KEEP_SIZE, 0, len)?)
}

/// Begins to write `len` bytes from `offset` out; see [`File::write_back`](crate::fs::File::write_back).
///
/// Of the three flags only the one that begins: those that wait would take the report of a failed
/// writeback, which belongs to the fdatasync that comes later.
#[expect(
    unsafe_code,
    reason = "there is no safe way to this call; the argument stands at the block"
)]
pub(super) fn write_back(file: &fs::File, offset: u64, len: u64) {
    let (Ok(offset), Ok(len)) = (offset.try_into(), len.try_into()) else { return };
    // DURABILITY: none: it empties no cache of the disk and writes no metadata. What it returns is
    // of no use: whatever went wrong is found, and reported, by the fdatasync that counts.
    //
    // SAFETY: no memory is handed over; the handle is open as long as `file` is borrowed.
    let _ = unsafe {
        libc::sync_file_range(file.as_raw_fd(), offset, len, libc::SYNC_FILE_RANGE_WRITE)
    };
}

/// See [`File::written`](crate::fs::File::written). This moves the file's cursor, which nobody uses.
pub(super) fn written(file: &fs::File) -> io::Result<Option<u64>> {
    let end = seek(file, SeekFrom::Hole(0))?;
    match seek(file, SeekFrom::Data(end)) {
        Err(Errno::NXIO) => Ok(Some(end)),
        Err(e) => Err(e.into()),
        Ok(_) => Ok(None),
    }
}

/// See [`File::read_direct`](crate::fs::File::read_direct).
pub(super) fn read_direct(file: &fs::File, buf: &mut [u8], offset: u64) -> io::Result<usize> {
    /// `O_DIRECT` needs memory that is aligned to the block size, which is at most this.
    const ALIGN: usize = 64 << 10;
    let mut memory = vec![0_u8; buf.len() + ALIGN];
    let start = memory.as_ptr().addr().wrapping_neg() % ALIGN;
    let aligned = &mut memory[start..start + buf.len()];
    let flags = fcntl_getfl(file)?;
    let read = fcntl_setfl(file, flags | OFlags::DIRECT)
        .and_then(|()| rustix::io::pread(file, &mut *aligned, offset));
    fcntl_setfl(file, flags)?;
    buf.copy_from_slice(aligned);
    read.map_err(|e| if e == Errno::INVAL { io::ErrorKind::Unsupported.into() } else { e.into() })
}

/// Bytes free for this process on the disk of a directory.
pub(super) fn free_space(dir: &fs::File) -> io::Result<u64> {
    let stat = fstatvfs(dir)?;
    Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
}

/// Whether two directories lie on different mounts, so that no rename leads from one to the other.
pub(super) fn is_apart(from: &fs::File, to: &fs::File) -> bool {
    // `.` can never be renamed. The mounts are compared first, so the refusal tells.
    rustix::fs::renameat(from, ".", to, ".") == Err(Errno::XDEV)
}

/// Where each overwrite takes new space (btrfs), files made in `tmp` from now on are written in place:
/// else a full disk takes no vote. The log's files carry checksums of their own.
pub(super) fn write_in_place(tmp: &fs::File) {
    const BTRFS: u64 = 0x9123_683E;
    if fstatfs(tmp).is_ok_and(|stat| u64::try_from(stat.f_type) == Ok(BTRFS))
        && let Ok(flags) = ioctl_getflags(tmp)
    {
        let _ = ioctl_setflags(tmp, flags | IFlags::NOCOW);
    }
}
