//! Reserves disk space for a file, by writing zeros if the file system has no call for it.
//!
//! A file that is merely extended is sparse. Another process can then take the space that the log
//! counts on for a full disk.

use std::{fs, io, ops::Range, os::unix::fs::FileExt};

use rustix::io::Errno;

use super::{retry_on_eintr, system};

/// The length of one write of zeros.
const FILL_LEN: usize = 64 << 10;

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
    // Do not fill the disk only to find that the range is too long. A file system that cannot tell
    // its free space reports 0.
    if system::free_space(file).is_ok_and(|free| 0 < free && free < range.end - range.start) {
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
