//! The Linux-specific calls. `apple` and `bsd` export the same functions.
//!
//! Uses rustix where it has the call, and libc otherwise.
//!
//! Linux caches files in folios of up to 2 MiB. ext4, and XFS since Linux 6.6, write back only the
//! modified blocks of a folio, but older XFS writes all of it. If read-ahead placed the end of the
//! log in a large folio, a failed writeback there can damage more than a block.

use std::{fs, io, num::NonZeroU64, ops::Range, os::fd::AsRawFd};

use rustix::{
    fs::{
        Advice, AtFlags, FallocateFlags, IFlags, OFlags, StatxFlags, fadvise, fallocate,
        fcntl_getfl, fcntl_setfl, fstatfs, fstatvfs, ioctl_getflags, ioctl_setflags, statx,
    },
    io::Errno,
};

pub(super) use super::proc::flock_holder;
use super::{allocate::cannot_reserve, direct::DirectReads};

/// File system types, as `statfs` reports them.
const BCACHEFS: u32 = 0xCA45_1A4E;
const BTRFS: u32 = 0x9123_683E;
const EXT4: u32 = 0xEF53;
const F2FS: u32 = 0xF2F5_2010;
const TMPFS: u32 = 0x0102_1994;
const XFS: u32 = 0x5846_5342;
const ZFS: u32 = 0x2FC1_2FC1;

/// Linux shortens a request for read-ahead to the larger of the device's request size and its
/// read-ahead size. That is 256 KiB on many network volumes, and at least half as much by default.
const READ_AHEAD_LEN: u64 = 256 << 10;
/// Without a working `sync_file_range`, a file is synced at every multiple of this length.
const FALLBACK_SYNC_LEN: u64 = 1 << 20;

/// The extended attribute that holds a file's access control list.
const ACL_ATTRIBUTE: &str = "system.posix_acl_access";
/// The kernel's limit for the value of an extended attribute.
const ATTRIBUTE_LEN_MAX: usize = 64 << 10;

/// The `fcntl` command that sets an open file description lock.
pub(super) const SET_LOCK: Option<libc::c_int> = Some(libc::F_OFD_SETLK);
/// The `fcntl` command that queries such locks.
pub(super) const GET_LOCK: libc::c_int = libc::F_OFD_GETLK;

/// Returns whether [`GET_LOCK`] reports every `flock` in this directory. Never true on Linux.
pub(super) fn reports_flocks(_dir: &fs::File) -> bool {
    false
}

/// Returns the encoded access control list of a file, if it has one.
pub(super) fn acl(file: &fs::File) -> io::Result<Option<Vec<u8>>> {
    let mut acl = vec![0; ATTRIBUTE_LEN_MAX];
    match rustix::fs::fgetxattr(file, ACL_ATTRIBUTE, &mut acl[..]) {
        Err(Errno::NODATA | Errno::OPNOTSUPP | Errno::NOSYS) => Ok(None),
        len => Ok(Some(acl[..len?].to_vec())),
    }
}

/// Replaces or removes the access control list of a file.
pub(super) fn set_acl(file: &fs::File, acl: Option<&[u8]>) -> io::Result<()> {
    let flags = rustix::fs::XattrFlags::empty();
    Ok(match acl {
        Some(acl) => rustix::fs::fsetxattr(file, ACL_ATTRIBUTE, acl, flags),
        None => rustix::fs::fremovexattr(file, ACL_ATTRIBUTE),
    }?)
}

/// Runs `create` with a umask of 0 if that is possible without changing it for other threads.
#[expect(unsafe_code, reason = "this call has no safe wrapper; see the SAFETY comment")]
pub(super) fn without_umask<T: Send>(create: impl Fn() -> T + Sync) -> T {
    let with_own_umask = || {
        // SAFETY: no pointers are passed. The call only gives this thread, which is about to end,
        // its own umask and working directory.
        if unsafe { libc::unshare(libc::CLONE_FS) } == 0 {
            rustix::process::umask(rustix::fs::Mode::empty());
        }
        create()
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, with_own_umask);
        thread.ok().and_then(|thread| thread.join().ok()).unwrap_or_else(&create)
    })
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

/// The unit in which a file on btrfs is allocated. Further on in the file, the extents get longer.
const BTRFS_EXTENT_MIN: u64 = 64 << 10;

/// Reserves space for a range of a file, if possible without changing its length.
///
/// The caller sets the length afterwards. If space runs out, ext4 keeps a partial allocation, and a
/// length that grew with it could end within a page and look like an external truncation.
pub(super) fn reserve(file: &fs::File, range: Range<u64>) -> io::Result<()> {
    // btrfs frees only whole extents, so shortening a file that was allocated at once frees nothing.
    // A range that is unlikely to fit stays whole, because its pieces would briefly fill the disk.
    let fits = || free_space(file).is_ok_and(|free| free >= range.end - range.start);
    if file_system_type(file) != Some(BTRFS) || !fits() {
        return reserve_at_once(file, range);
    }
    let mut start = range.start;
    while start < range.end {
        let len = (start / 64).max(1).next_multiple_of(BTRFS_EXTENT_MIN);
        let end = range.end.min((start + len) / BTRFS_EXTENT_MIN * BTRFS_EXTENT_MIN);
        reserve_at_once(file, start..end)?;
        start = end;
    }
    Ok(())
}

fn reserve_at_once(file: &fs::File, range: Range<u64>) -> io::Result<()> {
    let len = range.end - range.start;
    let with_flags = |flags| fallocate(file, flags, range.start, len).map_err(io::Error::from);
    match with_flags(FallocateFlags::KEEP_SIZE) {
        // Some sandboxes and FUSE file systems support the call only without flags.
        Err(error) if cannot_reserve(&error) => with_flags(FallocateFlags::empty()),
        other => other,
    }
}

/// See [`File::read_ahead`](crate::fs::File::read_ahead).
pub(super) fn read_ahead(file: &fs::File, offset: u64, len: u64) {
    for range in read_ahead_requests(offset..offset.saturating_add(len)) {
        // No length would mean the rest of the file.
        if let Some(len) = NonZeroU64::new(range.end - range.start) {
            // This is only a hint, and the read reports any error.
            let _ = fadvise(file, range.start, Some(len), Advice::WillNeed);
        }
    }
}

/// See [`File::evict`](crate::fs::File::evict).
pub(super) fn evict(file: &fs::File) {
    // After a failure, the pages only stay cached.
    let _ = fadvise(file, 0, None, Advice::DontNeed);
}

/// Splits a range into requests that load all of it, even if the kernel shortens each to half of
/// [`READ_AHEAD_LEN`]. A request for pages that are already being loaded starts no I/O.
fn read_ahead_requests(range: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let halves = (range.start / (READ_AHEAD_LEN / 2)..).map(|half| half * (READ_AHEAD_LEN / 2));
    halves.take_while(move |start| *start < range.end).map(move |start| {
        start.max(range.start)..range.end.min((start + 1).next_multiple_of(READ_AHEAD_LEN))
    })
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
    if writes_back_ranges(file_system_type(file))
        && sync_range(file, offset, len, libc::SYNC_FILE_RANGE_WRITE).is_ok()
    {
        return sync_range(file, offset, len, libc::SYNC_FILE_RANGE_WAIT_AFTER);
    }
    if offset / FALLBACK_SYNC_LEN == offset.saturating_add(len) / FALLBACK_SYNC_LEN {
        return Ok(());
    }
    // DURABILITY: for pacing only. A sync costs more than a writeback, so it covers several steps.
    Ok(sync(file)?)
}

/// Whether `sync_file_range` is known to work on this type of file system. On a stacked one, such
/// as overlayfs, it succeeds and does nothing, because the dirty pages belong to the file below.
const fn writes_back_ranges(file_system: Option<u32>) -> bool {
    matches!(file_system, Some(BTRFS | EXT4 | F2FS | TMPFS | XFS))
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

/// See [`File::read_direct`](crate::fs::File::read_direct).
pub(super) fn read_direct(file: &fs::File, buf: &mut [u8], offset: u64) -> io::Result<usize> {
    /// `O_DIRECT` needs memory that is aligned to the block size, which is at most this.
    const ALIGN: usize = 64 << 10;
    let mut memory = Vec::<u8>::with_capacity(buf.len() + ALIGN);
    let start = memory.as_ptr().addr().wrapping_neg() % ALIGN;
    let aligned = &mut memory.spare_capacity_mut()[start..start + buf.len()];
    let flags = fcntl_getfl(file)?;
    let read = fcntl_setfl(file, flags | OFlags::DIRECT)
        .and_then(|()| rustix::io::pread(file, aligned, offset));
    fcntl_setfl(file, flags)?;
    let (read, _) = read.map_err(|e| match e {
        Errno::INVAL => io::ErrorKind::Unsupported.into(),
        e => io::Error::from(e),
    })?;
    let (filled, rest) = buf.split_at_mut(read.len());
    filled.copy_from_slice(read);
    rest.fill(0);
    Ok(read.len())
}

/// Returns whether [`read_direct`] can reach the storage of `file`.
pub(super) fn direct_reads(file: &fs::File) -> DirectReads {
    // ext4 with `data=journal` accepts `O_DIRECT` and ignores it. Since Linux 6.1 it says so here.
    let is_ignored = || direct_alignment(file) == Some(0);
    match file_system_type(file) {
        Some(TMPFS) => DirectReads::Unnecessary,
        // ZFS may serve even direct reads from its own cache.
        Some(ZFS) => DirectReads::Impossible,
        _ if is_ignored() => DirectReads::Impossible,
        _ => DirectReads::Possible,
    }
}

/// Returns the smallest unit in which [`read_direct`] reaches the storage of `file`, if it does.
pub(super) fn sector_len(file: &fs::File) -> Option<usize> {
    if direct_reads(file) != DirectReads::Possible {
        return None;
    }
    // A smaller read than a file system supports may silently go through the page cache.
    let len = direct_alignment(file).map_or_else(|| super::block_of(Some(file)), u64::from);
    usize::try_from(len).ok()
}

/// Returns the alignment that direct I/O needs, or 0 if there is none, if the kernel reports it.
fn direct_alignment(file: &fs::File) -> Option<u32> {
    let stat = statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN).ok()?;
    (stat.stx_mask & StatxFlags::DIOALIGN.bits() != 0).then_some(stat.stx_dio_offset_align)
}

/// Returns the name of the file system of `file`, if overwriting a block may need new space there.
/// That is the case on btrfs despite [`disable_copy_on_write`], once a snapshot shares the block.
pub(super) fn copy_on_write_name(file: &fs::File) -> Option<&'static str> {
    match file_system_type(file)? {
        BCACHEFS => Some("bcachefs"),
        BTRFS => Some("btrfs"),
        ZFS => Some("ZFS"),
        _ => None,
    }
}

fn file_system_type(file: &fs::File) -> Option<u32> {
    // The field's width and sign depend on the architecture.
    let kind = i128::from(fstatfs(file).ok()?.f_type);
    u32::try_from(kind & i128::from(u32::MAX)).ok()
}

pub(super) fn is_xfs(file: &fs::File) -> bool {
    file_system_type(file) == Some(XFS)
}

/// Returns the bytes that are known to be available to this process on the file system of `dir`.
pub(super) fn free_space(dir: &fs::File) -> io::Result<u64> {
    Ok(fstatvfs(dir).map(|stat| stat.f_bavail.saturating_mul(stat.f_frsize))?)
}

/// Returns the most that an allocation by any process can get, if there is such a limit. XFS and
/// btrfs may free the blocks of deleted files only when an allocation needs them.
pub(super) fn free_space_max(file: &fs::File) -> Option<u64> {
    let kind = file_system_type(file).filter(|kind| matches!(*kind, EXT4 | TMPFS))?;
    let stat = fstatvfs(file).ok()?;
    // ext4 keeps 2% of its blocks, or at most 4096, for its own metadata.
    let kept = if kind == EXT4 { (stat.f_blocks / 50).min(4096) } else { 0 };
    Some(stat.f_bfree.saturating_sub(kept).max(stat.f_bavail).saturating_mul(stat.f_frsize))
}

/// Returns the free blocks that a rename needs if the directory `dir` has to grow.
pub(super) fn rename_blocks(dir: &fs::File) -> u64 {
    match file_system_type(dir) {
        // XFS allocates only if it can reserve the worst case for all trees that a rename changes.
        Some(XFS) => 256,
        // The blocks of a file are of no use to a directory there.
        Some(BTRFS | TMPFS) => 0,
        _ => super::RENAME_BLOCKS,
    }
}

/// Returns whether two directories are on different mounts, which rules out renames between them.
pub(super) fn is_cross_mount(from: &fs::File, to: &fs::File) -> bool {
    // Renaming `.` always fails, but the kernel compares the mounts first.
    rustix::fs::renameat(from, ".", to, ".") == Err(Errno::XDEV)
}

/// On btrfs, disables copy-on-write for new files in `dir`. Otherwise every overwrite needs new
/// space, so a vote or an allocated snapshot could not be written on a full disk. This also disables
/// btrfs compression and checksums, but the log has its own.
pub(super) fn disable_copy_on_write(dir: &fs::File) {
    /// `FS_NOCOMP_FL`.
    const NO_COMPRESSION: IFlags = IFlags::from_bits_retain(0x400);
    if file_system_type(dir) == Some(BTRFS)
        && let Ok(flags) = ioctl_getflags(dir)
        && !flags.contains(IFlags::NOCOW)
    {
        // btrfs refuses the flag while the directory has either setting of compression.
        let flags = flags.difference(IFlags::COMPRESSED | NO_COMPRESSION);
        // After a failure, the log works as on any other copy-on-write file system.
        let _ =
            ioctl_setflags(dir, flags).and_then(|()| ioctl_setflags(dir, flags | IFlags::NOCOW));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_ahead_loads_a_range_whatever_the_kernel_cuts_a_request_to() {
        for range in [0..512 << 10, 256 << 10..(512 << 10) + 100, 5000..300_000, 7..7] {
            for limit in [128 << 10, 256 << 10, 1 << 20] {
                let mut loaded = range.start;
                let mut io_count = 0;
                for request in read_ahead_requests(range.clone()) {
                    assert!(request.start <= loaded, "{range:?} has a hole at {loaded}");
                    let end = request.end.min(request.start + limit);
                    io_count += u64::from(end > loaded);
                    loaded = loaded.max(end);
                }
                assert_eq!(loaded, range.end);
                assert!(io_count <= (range.end - range.start).div_ceil(limit.min(256 << 10)));
            }
        }
    }

    #[test]
    fn writeback_of_ranges_is_not_trusted_on_stacked_or_unknown_file_systems() {
        const OVERLAYFS: u32 = 0x794C_7630;
        const FUSE: u32 = 0x6573_5546;
        assert!(
            ![Some(OVERLAYFS), Some(FUSE), Some(ZFS), None].into_iter().any(writes_back_ranges)
        );
        assert!([Some(EXT4), Some(XFS)].into_iter().all(writes_back_ranges));
    }
}
