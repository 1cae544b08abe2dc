//! The Linux-specific calls. `apple` and `bsd` export the same functions.
//!
//! Uses rustix where it has the call, and libc otherwise.

use std::{fs, io, os::fd::AsRawFd};

use rustix::{
    fs::{
        FallocateFlags, IFlags, OFlags, SeekFrom, fcntl_getfl, fcntl_setfl, fstatfs, fstatvfs,
        ioctl_getflags, ioctl_setflags, seek,
    },
    io::Errno,
};

pub(super) use super::proc::{flock_holder, is_running};

/// The `fcntl` command that sets an open file description lock.
pub(super) const SET_LOCK: Option<libc::c_int> = Some(libc::F_OFD_SETLK);
/// The `fcntl` command that queries such locks.
pub(super) const GET_LOCK: libc::c_int = libc::F_OFD_GETLK;

/// Returns whether [`GET_LOCK`] reports every `flock` in this directory. Never true on Linux.
pub(super) fn reports_flocks(_dir: &fs::File) -> bool {
    false
}

/// Makes the contents and length of a file durable.
pub(super) fn sync(file: &fs::File) -> Result<(), Errno> {
    // DURABILITY: fdatasync. std's `sync_data` retries on `EINTR`, but the interrupted call may
    // have consumed a writeback error, and the retry would then report success for lost data.
    rustix::fs::fdatasync(file)
}

/// Makes the entries of a directory durable.
pub(super) fn sync_dir(dir: &fs::File) -> Result<(), Errno> {
    // DURABILITY: fsync, because some file systems treat directory entries as data and others as
    // metadata.
    rustix::fs::fsync(dir)
}

/// Checks that the file system supports [`sync`] and [`sync_dir`]. Always succeeds.
pub(super) fn try_sync(_dir: &fs::File) -> Result<(), Errno> {
    Ok(())
}

/// Reserves space for the first `len` bytes of a file without changing its length.
///
/// The caller sets the length afterwards. If space runs out, ext4 keeps a partial allocation, and a
/// length that grew with it could end within a page and look like an external truncation.
pub(super) fn reserve(file: &fs::File, _before: u64, len: u64) -> io::Result<()> {
    Ok(rustix::fs::fallocate(file, FallocateFlags::KEEP_SIZE, 0, len)?)
}

/// Starts writeback of a range; see [`File::write_back`](crate::fs::File::write_back).
///
/// Uses only `SYNC_FILE_RANGE_WRITE`. The flags that wait would consume a writeback error that the
/// next fdatasync must report.
pub(super) fn write_back(file: &fs::File, offset: u64, len: u64) {
    // The next fdatasync reports any failure.
    let _ = sync_range(file, offset, len, libc::SYNC_FILE_RANGE_WRITE);
}

/// See [`File::write_back_and_wait`](crate::fs::File::write_back_and_wait).
pub(super) fn write_back_and_wait(file: &fs::File, offset: u64, len: u64) -> io::Result<()> {
    // Some kernels and sandboxes reject the call. Starting writeback consumes no writeback error,
    // so its failure can be ignored, whereas a failure of the wait cannot.
    if sync_range(file, offset, len, libc::SYNC_FILE_RANGE_WRITE).is_err() {
        return Ok(());
    }
    sync_range(file, offset, len, libc::SYNC_FILE_RANGE_WAIT_AFTER)
}

#[expect(unsafe_code, reason = "this call has no safe wrapper; see the SAFETY comment")]
fn sync_range(file: &fs::File, offset: u64, len: u64, flags: libc::c_uint) -> io::Result<()> {
    let (Ok(offset), Ok(len)) = (offset.try_into(), len.try_into()) else {
        return Err(Errno::INVAL.into());
    };
    // DURABILITY: none. This neither flushes the drive's cache nor writes metadata.
    //
    // SAFETY: no pointers are passed, and the descriptor stays open while `file` is borrowed.
    let result = unsafe { libc::sync_file_range(file.as_raw_fd(), offset, len, flags) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// See [`File::written`](crate::fs::File::written). Moves the file cursor, which is otherwise
/// unused.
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

/// Returns the bytes available to this process on the file system of `dir`.
pub(super) fn free_space(dir: &fs::File) -> io::Result<u64> {
    let stat = fstatvfs(dir)?;
    Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
}

/// Returns whether two directories are on different mounts, which rules out renames between them.
pub(super) fn is_cross_mount(from: &fs::File, to: &fs::File) -> bool {
    // Renaming `.` always fails, but the kernel compares the mounts first.
    rustix::fs::renameat(from, ".", to, ".") == Err(Errno::XDEV)
}

/// On btrfs, disables copy-on-write for new files in `tmp`. Otherwise every overwrite needs new
/// space, and a vote could not be saved on a full disk. This also disables btrfs checksums, but the
/// log has its own.
pub(super) fn disable_copy_on_write(tmp: &fs::File) {
    const BTRFS: u64 = 0x9123_683E;
    if fstatfs(tmp).is_ok_and(|stat| u64::try_from(stat.f_type) == Ok(BTRFS))
        && let Ok(flags) = ioctl_getflags(tmp)
    {
        let _ = ioctl_setflags(tmp, flags | IFlags::NOCOW);
    }
}
