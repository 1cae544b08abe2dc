//! An [`Fs`] wrapper that retries unreadable sectors and then treats them as corrupt.
//!
//! Recovery, repair and backups retry only after a plain read has failed, so a healthy log costs
//! nothing extra.
//!
//! INVARIANT: a lost sector reads as garbage. It looks like neither zeros nor a valid batch.

use std::{
    any::Any,
    collections::{BTreeMap, BTreeSet},
    io,
    ops::Range,
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;

use super::{
    Access, Dir, DirEntry, File, Fs, LockState, PAGE, SECTOR, disk::is_unreadable, lock_unpoisoned,
    read_full,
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

/// Wraps a file system to retry unreadable sectors. See the module documentation.
#[derive(Clone, Debug)]
pub(crate) struct Reread(Arc<RereadShared>);

#[derive(Debug)]
struct RereadShared {
    fs: Arc<dyn Fs>,
    retries: Retries,
    lost: Mutex<BTreeMap<(Dir, String), Arc<LostSectors>>>,
}

/// The retries of one operation, over all of its files.
#[derive(Debug)]
pub(crate) struct Retries {
    pauses_left: AtomicU32,
    /// The file name and the error of the first lost sector.
    first_error: Mutex<Option<(String, io::Error)>>,
}

/// The numbers of the lost sectors of one file.
#[derive(Debug, Default)]
struct LostSectors(Mutex<BTreeSet<u64>>);

impl Reread {
    pub(crate) fn new(fs: Arc<dyn Fs>) -> Self {
        Self(Arc::new(RereadShared { fs, retries: Retries::new(), lost: Mutex::default() }))
    }

    /// Takes the file name and the error of the first lost sector. The error includes the offset.
    pub(crate) fn take_first_error(&self) -> Option<(String, io::Error)> {
        lock_unpoisoned(&self.0.retries.first_error).take()
    }

    /// Stops retrying, so new failures are returned as errors. Sectors that are already lost stay
    /// lost.
    pub(crate) fn stop_retrying(&self) {
        self.0.retries.pauses_left.store(0, Relaxed);
    }
}

impl Retries {
    pub(crate) fn new() -> Self {
        Self { pauses_left: AtomicU32::new(PAUSES_MAX), first_error: Mutex::default() }
    }

    pub(crate) fn has_lost_sectors(&self) -> bool {
        lock_unpoisoned(&self.first_error).is_some()
    }

    /// Reads like [`Reread`], for a caller that only borrows `fs` and reads each range once.
    /// `name` is the name of `file`.
    pub(crate) fn read_full(
        &self,
        fs: &dyn Fs,
        (file, name): (&dyn File, &str),
        buf: &mut [u8],
        offset: u64,
    ) -> io::Result<usize> {
        match read_full(file, buf, offset) {
            Err(e) if is_unreadable(&e) => {}
            read => return read,
        }
        let lost = &LostSectors::default();
        SectorReader { fs, file, name, lost, retries: self }.read(buf, offset)
    }

    /// Pauses before a retry. Returns false, without pausing, if the limit has been reached.
    fn wait(&self, fs: &dyn Fs) -> bool {
        let left =
            self.pauses_left.fetch_update(Relaxed, Relaxed, |left| left.checked_sub(1)).is_ok();
        if left {
            fs.wait(RETRY_PAUSE);
        }
        left
    }
}

impl RereadShared {
    fn lost(&self, dir: Dir, name: &str) -> Arc<LostSectors> {
        Arc::clone(lock_unpoisoned(&self.lost).entry((dir, name.to_owned())).or_default())
    }

    /// Forgets the lost sectors recorded for a name that no longer refers to the same file.
    fn forget(&self, dir: Dir, name: &str) {
        lock_unpoisoned(&self.lost).remove(&(dir, name.to_owned()));
    }
}

impl LostSectors {
    fn insert(&self, range: &Range<u64>) {
        lock_unpoisoned(&self.0).extend(range.start / SECTOR..range.end.div_ceil(SECTOR));
    }

    fn touches(&self, range: &Range<u64>) -> bool {
        let sectors = range.start / SECTOR..range.end.div_ceil(SECTOR);
        !sectors.is_empty() && lock_unpoisoned(&self.0).range(sectors).next().is_some()
    }

    fn is_empty(&self) -> bool {
        lock_unpoisoned(&self.0).is_empty()
    }
}

/// A file that was opened for reading.
#[derive(Debug)]
struct RereadFile {
    file: Arc<dyn File>,
    name: String,
    lost: Arc<LostSectors>,
    shared: Arc<RereadShared>,
}

/// An unreadable range and its error.
struct FailedRead {
    range: Range<u64>,
    source: io::Error,
}

/// A buffer and the file offset of its first byte.
struct ReadBuffer<'a> {
    buf: &'a mut [u8],
    offset: u64,
}

impl ReadBuffer<'_> {
    fn part(&mut self, range: &Range<u64>) -> &mut [u8] {
        let at = |offset: u64| usize::try_from(offset - self.offset).unwrap_or(usize::MAX);
        let from = at(range.start);
        let to = at(range.end);
        &mut self.buf[from..to]
    }
}

/// Reads a range in which some sectors are unreadable.
struct SectorReader<'a> {
    fs: &'a dyn Fs,
    file: &'a dyn File,
    name: &'a str,
    lost: &'a LostSectors,
    retries: &'a Retries,
}

impl SectorReader<'_> {
    /// Fills `buf` up to the end of the file, with garbage for the lost sectors.
    fn read(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let range = offset..offset.saturating_add(buf.len() as u64).min(self.file.len()?);
        if range.is_empty() {
            return Ok(0);
        }
        let mut to = ReadBuffer { buf, offset };
        let mut failed = Vec::new();
        for page in split_aligned(&range, PAGE) {
            failed.extend(self.page(&mut to, page)?);
        }
        let mut attempts = 1;
        while !failed.is_empty() && attempts < FAILURES_MAX && self.retries.wait(self.fs) {
            attempts += 1;
            let again = failed.into_iter().map(|read| self.try_read(&mut to, read.range));
            failed = again.filter_map(Result::transpose).collect::<io::Result<_>>()?;
        }
        if attempts == FAILURES_MAX {
            self.mark_lost(&mut to, failed);
        } else if let Some(error) = first_error(failed) {
            return Err(error);
        }
        Ok(usize::try_from(range.end - range.start).unwrap_or(usize::MAX))
    }

    /// Reads `range`. Returns `Some` if it is unreadable.
    fn try_read(
        &self,
        to: &mut ReadBuffer<'_>,
        range: Range<u64>,
    ) -> io::Result<Option<FailedRead>> {
        match read_full(self.file, to.part(&range), range.start) {
            Err(source) if is_unreadable(&source) => Ok(Some(FailedRead { range, source })),
            read => read.map(|_| None),
        }
    }

    /// Reads the readable sectors of a page and returns the ranges that failed.
    fn page(&self, to: &mut ReadBuffer<'_>, page: Range<u64>) -> io::Result<Vec<FailedRead>> {
        let is_known = self.lost.touches(&page);
        if !is_known && self.try_read(to, page.clone())?.is_none() {
            return Ok(Vec::new());
        }
        let mut failed = Vec::new();
        for (at, sector) in split_aligned(&page, SECTOR).enumerate() {
            if self.lost.touches(&sector) {
                to.part(&sector).fill(LOST);
                continue;
            }
            failed.extend(self.try_read(to, sector)?);
            // A failed read can take seconds. If the first two sectors fail, assume that the kernel
            // reads whole pages and skip the rest.
            if at == 1 && failed.len() == 2 && !is_known {
                return Ok(vec![FailedRead { range: page, ..failed.remove(1) }]);
            }
        }
        Ok(failed)
    }

    fn mark_lost(&self, to: &mut ReadBuffer<'_>, failed: Vec<FailedRead>) {
        let bytes: u64 = failed.iter().map(|read| read.range.end - read.range.start).sum();
        for FailedRead { range, .. } in &failed {
            to.part(range).fill(LOST);
            self.lost.insert(range);
        }
        let Some(error) = first_error(failed) else { return };
        let name = self.name;
        tracing::error!(name, bytes, %error, "read failed three times; treating data as corrupt");
        lock_unpoisoned(&self.retries.first_error).get_or_insert_with(|| (name.to_owned(), error));
    }
}

/// Returns the error of the first failed range, with its offset.
fn first_error(failed: Vec<FailedRead>) -> Option<io::Error> {
    let FailedRead { range, source } = failed.into_iter().next()?;
    Some(io::Error::new(source.kind(), Unreadable { offset: range.start, source }))
}

/// Splits `range` at the multiples of `size`.
fn split_aligned(range: &Range<u64>, size: u64) -> impl Iterator<Item = Range<u64>> + use<> {
    let Range { start, end } = *range;
    let numbers = start / size..end.div_ceil(size);
    numbers.map(move |number| start.max(number * size)..end.min((number + 1) * size))
}

impl File for RereadFile {
    fn bypass_cache(&self) -> bool {
        self.file.bypass_cache()
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let range = offset..offset.saturating_add(buf.len() as u64);
        if !self.lost.touches(&range) {
            match self.file.read_at(buf, offset) {
                Err(e) if is_unreadable(&e) => {}
                read => return read,
            }
        }
        let RereadShared { fs, retries, .. } = &*self.shared;
        SectorReader { fs: &**fs, file: &*self.file, name: &self.name, lost: &self.lost, retries }
            .read(buf, offset)
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<usize> {
        self.file.write_at(buf, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync()
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.file.allocate(len)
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

    fn written(&self) -> io::Result<Option<u64>> {
        self.file.written()
    }

    fn rest(&self, dir: Dir, name: &str) {
        self.file.rest(dir, name);
    }

    fn hold(&self) -> io::Result<()> {
        self.file.hold()
    }
}

impl Fs for Reread {
    fn root(&self) -> &Path {
        self.0.fs.root()
    }

    fn is_part(&self) -> bool {
        self.0.fs.is_part()
    }

    fn make_dirs(&self) -> io::Result<()> {
        self.0.fs.make_dirs()
    }

    fn list(&self, dir: Dir) -> io::Result<Vec<DirEntry>> {
        self.0.fs.list(dir)
    }

    fn open(&self, dir: Dir, name: &str, access: Access) -> io::Result<Arc<dyn File>> {
        let file = self.0.fs.open(dir, name, access)?;
        if access == Access::ReadWrite {
            return Ok(file);
        }
        let lost = self.0.lost(dir, name);
        let shared = Arc::clone(&self.0);
        Ok(Arc::new(RereadFile { file, name: name.to_owned(), lost, shared }))
    }

    fn create(&self, dir: Dir, name: &str) -> io::Result<Arc<dyn File>> {
        self.0.forget(dir, name);
        self.0.fs.create(dir, name)
    }

    fn rename(&self, from: (Dir, &str), to: (Dir, &str)) -> io::Result<()> {
        for (dir, name) in [from, to] {
            self.0.forget(dir, name);
        }
        self.0.fs.rename(from, to)
    }

    fn link(&self, from: (Dir, &str), to: (Dir, &str)) -> io::Result<()> {
        self.0.fs.link(from, to)
    }

    fn unlink(&self, dir: Dir, name: &str) -> io::Result<()> {
        self.0.forget(dir, name);
        self.0.fs.unlink(dir, name)
    }

    fn sync_dir(&self, dir: Dir) -> io::Result<()> {
        self.0.fs.sync_dir(dir)
    }

    fn check_sync(&self, weak: bool) -> io::Result<()> {
        self.0.fs.check_sync(weak)
    }

    fn lock(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
        self.0.fs.lock()
    }

    fn pin(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
        self.0.fs.pin()
    }

    fn is_pinned(&self) -> bool {
        self.0.fs.is_pinned()
    }

    fn lock_holder(&self) -> Option<String> {
        self.0.fs.lock_holder()
    }

    fn lock_state(&self) -> LockState {
        self.0.fs.lock_state()
    }

    fn close_idle(&self) {
        self.0.fs.close_idle();
    }

    fn free_space(&self) -> io::Result<u64> {
        self.0.fs.free_space()
    }

    fn is_out_of_inodes(&self) -> bool {
        self.0.fs.is_out_of_inodes()
    }

    fn free_space_in(&self, dir: Dir) -> io::Result<u64> {
        self.0.fs.free_space_in(dir)
    }

    fn rename_space(&self) -> u64 {
        self.0.fs.rename_space()
    }

    fn block(&self) -> u64 {
        self.0.fs.block()
    }

    fn random(&self) -> io::Result<u64> {
        self.0.fs.random()
    }

    fn now(&self) -> Duration {
        self.0.fs.now()
    }

    fn wait(&self, pause: Duration) {
        self.0.fs.wait(pause);
    }
}

#[cfg(test)]
mod tests;
