//! Reserves disk space for a file, by writing zeros if the file system has no call for it.
//!
//! A file that is merely extended is sparse. Another process can then take the space that the log
//! counts on for a full disk.
//!
//! ext4 keeps the blocks of a failed allocation until the file is truncated, so each attempt
//! briefly fills the disk for all other files. [`Allocator`] therefore skips an attempt that exceeds
//! all free blocks, and does not repeat a failed one at once.

use std::{
    fs, io,
    ops::Range,
    os::unix::fs::{FileExt, MetadataExt},
    sync::Mutex,
    time::{Duration, Instant},
};

use rustix::io::Errno;

use super::{retry_on_eintr, system};
use crate::fs::{is_full, is_known_to_lack, lock_unpoisoned};

/// The length of one write of zeros.
const FILL_LEN: usize = 64 << 10;

/// How long an allocation is not repeated after it has exhausted a limit that the free space does
/// not show, such as a quota.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Allocates the files of one log.
#[derive(Debug, Default)]
pub(super) struct Allocator {
    last_failure: Mutex<Option<PartialAllocation>>,
}

/// An allocation that failed after it had taken blocks.
#[derive(Clone, Copy, Debug)]
struct PartialAllocation {
    at: Instant,
    errno: Errno,
    requested: u64,
    /// The free space that was reported before it.
    free: u64,
    /// The bytes that it got.
    taken: u64,
}

impl PartialAllocation {
    /// Whether an allocation would fail in the same way, now that `free` bytes are reported.
    fn predicts(&self, requested: u64, free: u64) -> bool {
        let is_short = free.max(self.taken + free.saturating_sub(self.free)) < requested;
        // Under a quota, other users' files can hide that this user has freed space, so any change
        // counts. Root can allocate while no space is reported, which hides how much it has freed.
        requested >= self.requested && self.free > 0 && (free == self.free || is_short)
    }
}

impl Allocator {
    /// See [`File::allocate`](crate::fs::File::allocate).
    pub(super) fn allocate(&self, file: &fs::File, len: u64) -> io::Result<()> {
        allocate(file, len, |before| {
            let allocated = allocated_len(file)?;
            if allocated.min(before) >= len {
                return Ok(());
            }
            // XFS needs free space for the whole range, even for the blocks that the file has.
            let start = if allocated < before { 0 } else { before };
            let requested = len.saturating_sub(allocated);
            // This is only a forecast. The reservation reports the real error.
            let free = system::free_space(file).unwrap_or(0);
            self.check_room(file, requested, free)?;
            system::reserve(file, start..len).inspect_err(|error| {
                // btrfs reports the space of deleted files as free only after another attempt.
                if let Some(errno) = Errno::from_io_error(error).filter(|_| is_full(error))
                    && system::copy_on_write_name(file).is_none()
                    && let Ok(taken @ 1..) =
                        allocated_len(file).map(|it| it.saturating_sub(allocated))
                {
                    let failure =
                        PartialAllocation { at: Instant::now(), errno, requested, free, taken };
                    *lock_unpoisoned(&self.last_failure) = Some(failure);
                }
            })
        })
    }

    fn check_room(&self, file: &fs::File, requested: u64, free: u64) -> Result<(), Errno> {
        if system::free_space_max(file).is_some_and(|max| is_known_to_lack(max, requested)) {
            return Err(Errno::NOSPC);
        }
        let recent = lock_unpoisoned(&self.last_failure).filter(|it| it.at.elapsed() < RETRY_PAUSE);
        let repeated = recent.filter(|last| last.predicts(requested, free));
        repeated.map_or(Ok(()), |last| Err(last.errno))
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_allocation_is_repeated_once_it_may_fit() {
        let (at, errno) = (Instant::now(), Errno::NOSPC);
        let failure = PartialAllocation { at, errno, requested: 100, free: 60, taken: 60 };
        assert!(failure.predicts(100, 60) && failure.predicts(100, 99));
        assert!(!failure.predicts(100, 100) && !failure.predicts(99, 60));
        // Root gets more than is reported.
        let of_root = PartialAllocation { free: 10, ..failure };
        assert!(of_root.predicts(100, 49) && !of_root.predicts(100, 50));
        assert!(!PartialAllocation { free: 0, ..failure }.predicts(100, 1));
        // A quota allows less.
        let in_quota = PartialAllocation { free: 900, ..failure };
        assert!(in_quota.predicts(100, 900) && !in_quota.predicts(100, 899));
    }
}
