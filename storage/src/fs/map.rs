//! Memory-maps immutable files.
//!
//! [`super::disk`] maps only sealed segments and snapshot files, and only after this process has
//! read every byte with positioned reads. An unreadable sector has then already surfaced as an
//! error instead of a signal.
//!
//! A page that becomes unreadable later, or an external truncation of the file, still kills the
//! process with `SIGBUS`. Files are therefore mapped only with `ReadMode::Mapped`.
//!
//! All logs of a process share one budget, so that they leave address space for the application.

use std::{
    fs::File,
    io,
    mem::DropGuard,
    sync::{
        Arc, Mutex,
        atomic::{Ordering, fence},
    },
};

use bytes::Bytes;
use memmap2::Mmap;

use super::lock_unpoisoned;

/// The most mappings in the process: a quarter of Linux's default limit.
const COUNT_MAX: usize = 16_384;

/// The device and inode numbers of a file, if the system has them.
pub(super) type Inode = Option<(u64, u64)>;

/// The file and the length of each mapping in the process.
static MAPPED: Mutex<Vec<(Inode, u64)>> = Mutex::new(Vec::new());

/// The part of the process's budget that one mapping uses.
type Reservation = DropGuard<(Inode, u64), fn((Inode, u64))>;

/// Returns `None` unless all mappings together stay within `len_max` bytes and [`COUNT_MAX`].
fn reserve(inode: Inode, len: u64, len_max: u64) -> Option<Reservation> {
    let mut all = lock_unpoisoned(&MAPPED);
    let total: u64 = all.iter().map(|(_, len)| len).sum();
    if all.len() >= COUNT_MAX || total.saturating_add(len) > len_max {
        return None;
    }
    all.push((inode, len));
    Some(Reservation::new((inode, len), |own| {
        let mut all = lock_unpoisoned(&MAPPED);
        let at = all.iter().position(|other| *other == own).expect("it was pushed above");
        all.swap_remove(at);
    }))
}

/// Returns whether the process has a mapping of a file, through any handle and any open of its log.
#[cfg(unix)]
pub(super) fn exists(inode: Inode) -> bool {
    lock_unpoisoned(&MAPPED).iter().any(|(other, _)| *other == inode)
}

/// A quarter of the address space that the process may use.
fn mapped_len_max() -> u64 {
    #[cfg(unix)]
    if let Some(limit) = rustix::process::getrlimit(rustix::process::Resource::As).current {
        return limit / 4;
    }
    u64::MAX
}

/// Shared by a file handle and its mappings. The reference count shows whether a mapping remains.
#[derive(Clone, Debug, Default)]
pub(super) struct Maps(Arc<()>);

impl Maps {
    /// Returns whether no mapping remains.
    pub(super) fn is_empty(&self) -> bool {
        let is_empty = Arc::strong_count(&self.0) == 1;
        // Orders all reads through a dropped mapping before the caller's writes.
        fence(Ordering::Acquire);
        is_empty
    }
}

/// A mapping and its reference. The field order ensures that it is unmapped before the count drops.
struct Mapped {
    map: Mmap,
    _counted: Maps,
    _reservation: Reservation,
}

impl AsRef<[u8]> for Mapped {
    fn as_ref(&self) -> &[u8] {
        &self.map
    }
}

/// Maps all of `file` for reading, or returns `None` if that would exceed the process's budget.
///
/// The mapping stays alive, and counted in `maps`, as long as any clone or slice of the returned
/// bytes exists, even after the file is unlinked.
///
/// # Errors
/// Any `mmap` error, such as lack of memory or an unsupported file system.
#[expect(unsafe_code, reason = "mmap has no safe wrapper; see the SAFETY comment")]
pub(super) fn map(file: &File, inode: Inode, maps: &Maps) -> io::Result<Option<Bytes>> {
    let Some(reservation) = reserve(inode, file.metadata()?.len(), mapped_len_max()) else {
        return Ok(None);
    };
    // See `File::is_deleted`. On Linux, the lock lasts as long as the mapping, except on overlayfs.
    #[cfg(unix)]
    let _ = fs2::FileExt::try_lock_shared(file);
    // SAFETY: `Mmap` is unsound if bytes that are read through it change or are truncated away.
    // The engine maps only files that it has sealed or renamed into place, and unlinking leaves the
    // mapped inode intact. It shortens a segment only beyond the sealed length, where no reader
    // looks. It overwrites or empties a file only if it holds the only handle and no mapping of that
    // remains. A later open never overwrites the file, and does not empty one that `exists` knows.
    // Another process is kept from that by the lock above, or else only by its read mode (see
    // `stream::file_pool` and `segment::deleted`). The directory lock excludes other writers.
    let map = unsafe { Mmap::map(file) }?;
    let mapped = Mapped { map, _counted: Maps::clone(maps), _reservation: reservation };
    Ok(Some(Bytes::from_owner(mapped)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mappings_share_a_budget_and_return_their_part() {
        // Far more than the other tests of this process map.
        const LEN: u64 = 1 << 50;
        let reserve = || reserve(None, LEN, 5 * LEN / 2);
        let (first, second) = (reserve(), reserve());
        assert!(first.is_some() && second.is_some() && reserve().is_none());
        drop(first);
        assert!(reserve().is_some());
    }
}
