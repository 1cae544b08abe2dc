//! Reserves disk space for a file, by writing zeros if the file system has no call for it.
//!
//! A file that is merely extended is sparse. Another process can then take the space that the log
//! counts on for a full disk.
//!
//! ext4 keeps the blocks of a failed allocation until the file is truncated, so each attempt
//! briefly fills the disk for all other files. An attempt that exceeds all free blocks is therefore
//! skipped. Any other is made, because only the kernel knows the quotas and who may use reserved blocks.

use std::{
    fs, io,
    ops::Range,
    os::unix::fs::{FileExt, MetadataExt},
};

use rustix::io::Errno;

use super::{retry_on_eintr, system};
use crate::fs::is_known_to_lack;

/// The length of one write of zeros.
const FILL_LEN: usize = 64 << 10;

/// See [`File::allocate`](crate::fs::File::allocate).
pub(super) fn allocate_missing(file: &fs::File, len: u64) -> io::Result<()> {
    allocate(file, len, |before| {
        let allocated = allocated_len(file)?;
        if allocated.min(before) >= len {
            return Ok(());
        }
        let requested = len.saturating_sub(allocated);
        if system::free_space_max(file).is_some_and(|max| is_known_to_lack(max, requested)) {
            return Err(Errno::NOSPC.into());
        }
        // XFS needs free space for the whole range, even for the blocks that the file has.
        system::reserve(file, if allocated < before { 0 } else { before }..len)
    })
}

/// Returns the disk space that a file occupies.
pub(super) fn allocated_len(file: &fs::File) -> io::Result<u64> {
    Ok(file.metadata()?.blocks().saturating_mul(512))
}

/// Extends a file to at least `len` bytes. `reserve` allocates the space and receives the old
/// length. If it is unsupported, holes before the old length remain, because filling them could
/// overwrite a concurrent write.
pub(super) fn allocate(
    file: &fs::File,
    len: u64,
    mut reserve: impl FnMut(u64) -> io::Result<()>,
) -> io::Result<()> {
    let before = file.metadata()?.len();
    let reserved = match retry_on_eintr(|| reserve(before)) {
        Ok(()) if before < len => return file.set_len(len),
        Err(error) if cannot_reserve(&error) => extend_with_zeros(file, before..len),
        other => other,
    };
    // Release any space that was reserved past the old end.
    reserved.inspect_err(|_| {
        // If that fails too, the file only stays longer.
        let _ = file.set_len(before);
    })
}

/// Returns whether the error means that preallocation is unsupported: `OPNOTSUPP` on Linux,
/// `NOTSUP` on macOS, `INVAL` on FreeBSD with ZFS.
pub(super) fn cannot_reserve(error: &io::Error) -> bool {
    let none = [Errno::OPNOTSUPP, Errno::NOTSUP, Errno::INVAL, Errno::NOSYS];
    Errno::from_io_error(error).is_some_and(|errno| none.contains(&errno))
}

/// Appends `range`, which starts at the end of the file.
fn extend_with_zeros(file: &fs::File, range: Range<u64>) -> io::Result<()> {
    if range.is_empty() {
        return Ok(());
    }
    // Do not fill the disk only to find that the range is too long.
    let free = system::free_space_max(file).or_else(|| system::free_space(file).ok());
    if free.is_some_and(|free| is_known_to_lack(free, range.end - range.start)) {
        return Err(Errno::NOSPC.into());
    }
    // Set the length first. If it grew with the writes, a crash could leave one that ends within a
    // page and looks like an external truncation.
    file.set_len(range.end)?;
    if system::copy_on_write_name(file).is_some() {
        return Ok(()); // Overwriting the zeros would need new space anyway.
    }
    let zeros = vec![0; FILL_LEN];
    // DURABILITY: no sync. The range reads as zeros whether or not they reach the disk.
    range.clone().step_by(FILL_LEN).try_for_each(|offset| {
        let left = usize::try_from(range.end - offset).unwrap_or(usize::MAX);
        file.write_all_at(&zeros[..left.min(FILL_LEN)], offset)
    })
}
