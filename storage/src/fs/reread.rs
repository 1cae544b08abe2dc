//! An [`Fs`] wrapper that retries unreadable sectors and then treats them as corrupt.
//!
//! An open, a verification, a backup and a repair all see a bad sector through this wrapper, so they
//! assess the same bytes. `sectors` narrows a failed read to those that are bad. An open uses the
//! wrapper only after a plain read has failed, so a healthy log costs nothing extra.
//!
//! INVARIANT: a lost sector reads as garbage. It looks like neither zeros nor a valid batch, and
//! [`File::lost_ranges`] tells it from a torn write.

use std::{
    any::Any,
    collections::{BTreeMap, BTreeSet},
    fmt, io,
    ops::{Deref, Range},
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;

use super::{
    Access, Dir, DirEntry, File, Fs, LockState, SECTOR,
    disk::is_unreadable,
    forward::forward,
    lock_unpoisoned, read_full,
    sectors::{FailedRead, failure_of, part_of, ranges_between, read_around},
};

/// Number of failed reads after which a sector is considered lost.
pub(crate) const FAILURES_MAX: u32 = 3;
/// Pause between those reads.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Limit on the total number of pauses. If that many reads fail, the whole disk is failing and not
/// just a few sectors, so the error is returned.
const PAUSES_MAX: u32 = 60;
/// The fill byte for lost sectors.
const LOST: u8 = 0xb5;

/// A read error and the offset at which it occurred.
#[derive(Debug, thiserror::Error)]
#[error("the sector at offset {offset:#x} cannot be read: {source}")]
struct Unreadable {
    offset: u64,
    source: io::Error,
}

/// Wraps a file system to retry unreadable sectors. See the module documentation. `P` is a reference
/// or a pointer to the wrapped file system.
#[derive(Clone, Debug)]
pub(crate) struct Reread<P> {
    fs: P,
    retries: Arc<Retries>,
}

/// The retries of one operation, over all of its files.
#[derive(Debug, Default)]
struct Retries {
    pause_count: AtomicU32,
    has_given_up: AtomicBool,
    /// The file name and the error of the first lost sector.
    first_error: Mutex<Option<(String, io::Error)>>,
    lost: Mutex<BTreeMap<(Dir, String), Arc<LostSectors>>>,
}

/// The numbers of the lost sectors of one file.
#[derive(Debug, Default)]
struct LostSectors(Mutex<BTreeSet<u64>>);

impl<P> Reread<P> {
    pub(crate) fn new(fs: P) -> Self {
        Self { fs, retries: Arc::default() }
    }

    /// Takes the file name and the error of the first lost sector. The error includes the offset.
    pub(crate) fn take_first_error(&self) -> Option<(String, io::Error)> {
        lock_unpoisoned(&self.retries.first_error).take()
    }

    /// Returns the directory, the file name and the byte range of each run of lost sectors.
    pub(crate) fn lost_ranges(&self) -> Vec<(Dir, String, Range<u64>)> {
        let mut all = Vec::new();
        for ((dir, name), lost) in &*lock_unpoisoned(&self.retries.lost) {
            let ranges = lost.ranges_in(&(0..u64::MAX));
            all.extend(ranges.into_iter().map(|range| (*dir, name.clone(), range)));
        }
        all
    }

    /// Returns whether a read has failed with a media error, because too many others had before.
    pub(crate) fn has_given_up(&self) -> bool {
        self.retries.has_given_up.load(Relaxed)
    }

    /// Stops retrying, so new failures are returned as errors. Sectors that are already lost stay
    /// lost.
    pub(crate) fn stop_retrying(&self) {
        self.retries.pause_count.store(PAUSES_MAX, Relaxed);
    }
}

impl Retries {
    /// Records that `error` is returned to the caller.
    fn give_up(&self, error: io::Error) -> io::Error {
        self.has_given_up.fetch_or(is_unreadable(&error), Relaxed);
        error
    }

    /// Forgets the lost sectors recorded for a name that no longer refers to the same file.
    fn forget(&self, dir: Dir, name: &str) {
        lock_unpoisoned(&self.lost).remove(&(dir, name.to_owned()));
    }
}

impl LostSectors {
    fn is_empty(&self) -> bool {
        lock_unpoisoned(&self.0).is_empty()
    }

    /// Returns the lost parts of `range`, in order.
    fn ranges_in(&self, range: &Range<u64>) -> Vec<Range<u64>> {
        let mut ranges: Vec<Range<u64>> = Vec::new();
        let sectors = range.start / SECTOR..range.end.div_ceil(SECTOR);
        for sector in lock_unpoisoned(&self.0).range(sectors) {
            let start = range.start.max(sector * SECTOR);
            let end = range.end.min((sector + 1) * SECTOR);
            match ranges.last_mut() {
                Some(last) if last.end == start => last.end = end,
                _ => ranges.push(start..end),
            }
        }
        ranges
    }
}

/// A file that was opened for reading.
#[derive(Debug)]
struct RereadFile {
    file: Arc<dyn File>,
    name: String,
    lost: Arc<LostSectors>,
    retries: Arc<Retries>,
}

impl RereadFile {
    /// Fills `buf` up to the end of the file, with garbage for the lost sectors.
    fn read_with_garbage(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let range = offset..offset.saturating_add(buf.len() as u64).min(self.file.len()?);
        if range.is_empty() {
            return Ok(0);
        }
        let mut failed = Vec::new();
        for part in ranges_between(range.clone(), &self.lost.ranges_in(&range)) {
            failed.extend(read_around(&*self.file, part_of(buf, offset, &part), part.start)?);
        }
        for _ in 1..FAILURES_MAX {
            if failed.is_empty() {
                break;
            }
            if self.retries.pause_count.fetch_add(1, Relaxed) >= PAUSES_MAX {
                return Err(self.retries.give_up(failed.swap_remove(0).source));
            }
            self.file.wait(RETRY_PAUSE);
            for FailedRead { range, .. } in std::mem::take(&mut failed) {
                // This tries the page cache too, which may hold the last good copy.
                let read = read_full(&*self.file, part_of(buf, offset, &range), range.start);
                failed.extend(failure_of(read, range)?);
            }
        }
        self.mark_lost(failed);
        for lost in self.lost.ranges_in(&range) {
            part_of(buf, offset, &lost).fill(LOST);
        }
        Ok(part_of(buf, offset, &range).len())
    }

    fn mark_lost(&self, failed: Vec<FailedRead>) {
        let bytes: u64 = failed.iter().map(|read| read.range.end - read.range.start).sum();
        for FailedRead { range, .. } in &failed {
            lock_unpoisoned(&self.lost.0).extend(range.start / SECTOR..range.end.div_ceil(SECTOR));
        }
        let Some(FailedRead { range, source }) = failed.into_iter().next() else { return };
        let offset = range.start - range.start % SECTOR;
        let error = io::Error::new(source.kind(), Unreadable { offset, source });
        let name = &self.name;
        tracing::error!(name, bytes, %error, "read failed three times; treating data as corrupt");
        lock_unpoisoned(&self.retries.first_error).get_or_insert_with(|| (name.clone(), error));
    }
}

impl File for RereadFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let range = offset..offset.saturating_add(buf.len() as u64);
        if self.lost.ranges_in(&range).is_empty() {
            let may_retry = || self.retries.pause_count.load(Relaxed) < PAUSES_MAX;
            match read_full(&*self.file, buf, offset) {
                Err(e) if is_unreadable(&e) && may_retry() => {}
                read => return read.map_err(|e| self.retries.give_up(e)),
            }
        }
        self.read_with_garbage(buf, offset)
    }

    fn lost_ranges(&self) -> Vec<Range<u64>> {
        // The wrapped file may be one of these too.
        let mut ranges = self.file.lost_ranges();
        ranges.extend(self.lost.ranges_in(&(0..u64::MAX)));
        ranges.sort_by_key(|range| range.start);
        ranges
    }

    /// Returns `None` if a sector is lost, because reading it through a mapping would raise
    /// `SIGBUS`.
    fn map(&self) -> io::Result<Option<Bytes>> {
        if self.lost.is_empty() { self.file.map() } else { Ok(None) }
    }

    /// Returns false if a sector is lost, so that the file is never recycled.
    fn is_sole(&self) -> io::Result<bool> {
        if self.lost.is_empty() { self.file.is_sole() } else { Ok(false) }
    }

    forward! { file: write_at, sync, len, allocate }
    forward!(file.bypass_cache() -> bool);
    forward!(file.wait(pause: Duration));
    forward!(file.read_ahead(offset: u64, len: u64));
    forward!(file.allocated() -> io::Result<u64>);
    forward!(file.inode() -> io::Result<Option<(u64, u64)>>);
    forward!(file.rest(dir: Dir, name: &str));
    forward!(file.hold() -> io::Result<()>);
}

impl<P: Deref<Target: Fs> + Send + Sync + fmt::Debug> Fs for Reread<P> {
    fn open(&self, dir: Dir, name: &str, access: Access) -> io::Result<Arc<dyn File>> {
        let file = self.fs.open(dir, name, access)?;
        if access == Access::ReadWrite {
            return Ok(file);
        }
        let key = (dir, name.to_owned());
        let lost = Arc::clone(lock_unpoisoned(&self.retries.lost).entry(key).or_default());
        let retries = Arc::clone(&self.retries);
        Ok(Arc::new(RereadFile { file, name: name.to_owned(), lost, retries }))
    }

    fn create(&self, dir: Dir, name: &str) -> io::Result<Arc<dyn File>> {
        self.retries.forget(dir, name);
        self.fs.create(dir, name)
    }

    fn rename(&self, from: (Dir, &str), to: (Dir, &str)) -> io::Result<()> {
        self.retries.forget(from.0, from.1);
        self.retries.forget(to.0, to.1);
        self.fs.rename(from, to)
    }

    fn unlink(&self, dir: Dir, name: &str) -> io::Result<()> {
        self.retries.forget(dir, name);
        self.fs.unlink(dir, name)
    }

    forward! { fs: directory }
    forward!(fs.link(from: (Dir, &str), to: (Dir, &str)) -> io::Result<()>);
}

#[cfg(test)]
mod tests;
