//! A disk with sectors that cannot be read: it asks for them again, and then gives them up.
//!
//! Above: an open and a repair, once plain reading has failed, so a healthy log is never read through this.
//! Below: any other [`Fs`].
//! INVARIANT: what is given up looks like damage: neither like zeros nor like a batch.

use std::{
    any::Any,
    collections::{BTreeMap, BTreeSet},
    io::{self, IoSlice},
    ops::Range,
    path::Path,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;

use super::{Access, Dir, File, Found, Fs, LockState, disk::is_unreadable, read_full};

/// So many failures to read a sector are damage.
pub(crate) const FAILURES: u32 = 3;
/// And so far apart are they.
pub(crate) const APART: Duration = Duration::from_secs(1);
/// So often a log waits for its disk. One that gives nothing at all is not damaged in places.
const WAITS: u32 = 60;
const SECTOR: u64 = 512;
/// As a rule the system reads so much at once, and fails in all of it.
const PAGE: u64 = 4096;
/// What stands for each byte of a sector that is given up.
const LOST: u8 = 0xb5;

/// What the system said, and of which bytes.
#[derive(Debug, thiserror::Error)]
#[error("the sector at offset {offset:#x} cannot be read: {source}")]
struct Unreadable {
    offset: u64,
    source: io::Error,
}

/// See the top of this file.
#[derive(Clone, Debug)]
pub(crate) struct Reread(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    fs: Arc<dyn Fs>,
    waits: AtomicU32,
    /// The file of the first sector that was given up, and the error that names it.
    first: Mutex<Option<(String, io::Error)>>,
    lost: Mutex<BTreeMap<(Dir, String), Arc<Lost>>>,
}

/// The sectors of a file that were given up, by number.
#[derive(Debug, Default)]
struct Lost(Mutex<BTreeSet<u64>>);

impl Reread {
    pub(crate) fn new(fs: Arc<dyn Fs>) -> Self {
        let (waits, first, lost) = (AtomicU32::new(WAITS), Mutex::default(), Mutex::default());
        Self(Arc::new(Shared { fs, waits, first, lost }))
    }

    /// The first sector that was given up: the name of its file, and an error that names the offset.
    pub(crate) fn given_up(&self) -> Option<(String, io::Error)> {
        self.0.first.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// From now on nothing more is waited for or given up. What was given up stays so.
    pub(crate) fn settle(&self) {
        self.0.waits.store(0, Relaxed);
    }
}

impl Shared {
    /// Waits before a sector is asked for again. False where that was done often enough.
    fn wait(&self) -> bool {
        let left = self.waits.fetch_update(Relaxed, Relaxed, |left| left.checked_sub(1)).is_ok();
        if left {
            self.fs.wait(APART);
        }
        left
    }

    fn lost(&self, dir: Dir, name: &str) -> Arc<Lost> {
        let mut files = self.lost.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(files.entry((dir, name.to_owned())).or_default())
    }

    /// Another file has the name now.
    fn forget(&self, dir: Dir, name: &str) {
        let mut files = self.lost.lock().unwrap_or_else(PoisonError::into_inner);
        files.remove(&(dir, name.to_owned()));
    }
}

impl Lost {
    fn sectors(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn touches(&self, range: &Range<u64>) -> bool {
        let sectors = range.start / SECTOR..range.end.div_ceil(SECTOR);
        !sectors.is_empty() && self.sectors().range(sectors).next().is_some()
    }

    fn is_empty(&self) -> bool {
        self.sectors().is_empty()
    }
}

#[derive(Debug)]
struct RereadFile {
    file: Arc<dyn File>,
    name: String,
    lost: Arc<Lost>,
    shared: Arc<Shared>,
}

/// Bytes that could not be read, and what the system said.
type Failed = (Range<u64>, io::Error);

/// A buffer, and the offset in the file that its first byte has.
struct Target<'a>(&'a mut [u8], u64);

impl Target<'_> {
    fn part(&mut self, range: &Range<u64>) -> &mut [u8] {
        let at = |offset: u64| usize::try_from(offset - self.1).unwrap_or(usize::MAX);
        let (from, to) = (at(range.start), at(range.end));
        &mut self.0[from..to]
    }
}

impl RereadFile {
    /// Reads `range`; Some where the disk cannot.
    fn ask(&self, to: &mut Target<'_>, range: Range<u64>) -> io::Result<Option<Failed>> {
        match read_full(&*self.file, to.part(&range), range.start) {
            Err(e) if is_unreadable(&e) => Ok(Some((range, e))),
            read => read.map(|_| None),
        }
    }

    /// Reads what can be read of a page, and returns the rest.
    fn page(&self, to: &mut Target<'_>, page: Range<u64>) -> io::Result<Vec<Failed>> {
        let is_known = self.lost.touches(&page);
        if !is_known && self.ask(to, page.clone())?.is_none() {
            return Ok(Vec::new());
        }
        let mut failed = Vec::new();
        for (at, sector) in pieces(&page, SECTOR).enumerate() {
            if self.lost.touches(&sector) {
                to.part(&sector).fill(LOST);
                continue;
            }
            failed.extend(self.ask(to, sector)?);
            // Each question may take seconds, and the system seems to ask for whole pages.
            if at == 1 && failed.len() == 2 && !is_known {
                return Ok(failed.pop().map(|(_, e)| (page, e)).into_iter().collect());
            }
        }
        Ok(failed)
    }

    fn give_up(&self, to: &mut Target<'_>, failed: Vec<Failed>) {
        let bytes: u64 = failed.iter().map(|(range, _)| range.end - range.start).sum();
        for (range, _) in &failed {
            to.part(range).fill(LOST);
            self.lost.sectors().extend(range.start / SECTOR..range.end.div_ceil(SECTOR));
        }
        let Some(error) = named(failed) else { return };
        let name = &self.name;
        tracing::error!(name, bytes, %error, "the disk failed three times: this counts as damage");
        let mut first = self.shared.first.lock().unwrap_or_else(PoisonError::into_inner);
        first.get_or_insert_with(|| (name.clone(), error));
    }
}

/// The error of the first sector, which it names.
fn named(failed: Vec<Failed>) -> Option<io::Error> {
    let (sector, source) = failed.into_iter().next()?;
    Some(io::Error::new(source.kind(), Unreadable { offset: sector.start, source }))
}

/// The parts of `whole` that lie between multiples of `size`.
fn pieces(whole: &Range<u64>, size: u64) -> impl Iterator<Item = Range<u64>> + use<> {
    let Range { start, end } = *whole;
    let numbers = start / size..end.div_ceil(size);
    numbers.map(move |number| start.max(number * size)..end.min((number + 1) * size))
}

impl File for RereadFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut range = offset..offset.saturating_add(buf.len() as u64);
        if !self.lost.touches(&range) {
            match self.file.read_at(buf, offset) {
                Err(e) if is_unreadable(&e) => {}
                read => return read,
            }
        }
        range.end = range.end.min(self.file.len()?);
        if range.is_empty() {
            return Ok(0);
        }
        let (mut to, mut failed) = (Target(buf, offset), Vec::new());
        for page in pieces(&range, PAGE) {
            failed.extend(self.page(&mut to, page)?);
        }
        let mut asked = 1;
        while !failed.is_empty() && asked < FAILURES && self.shared.wait() {
            asked += 1;
            let again = failed.into_iter().map(|(range, _)| self.ask(&mut to, range));
            failed = again.filter_map(Result::transpose).collect::<io::Result<_>>()?;
        }
        if asked == FAILURES {
            self.give_up(&mut to, failed);
        } else if let Some(error) = named(failed) {
            return Err(error);
        }
        Ok(usize::try_from(range.end - range.start).unwrap_or(usize::MAX))
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<usize> {
        self.file.write_at(buf, offset)
    }

    fn write_pieces_at(&self, pieces: &[IoSlice<'_>], offset: u64) -> io::Result<usize> {
        self.file.write_pieces_at(pieces, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync()
    }

    fn write_back(&self, offset: u64, len: u64) {
        self.file.write_back(offset, len);
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.file.allocate(len)
    }

    /// None where a sector was given up: who reads it from a map is killed.
    fn map(&self) -> io::Result<Option<Bytes>> {
        if self.lost.is_empty() { self.file.map() } else { Ok(None) }
    }

    /// No where a sector was given up: nobody should write to such a place again.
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

    fn list(&self, dir: Dir) -> io::Result<Vec<Found>> {
        self.0.fs.list(dir)
    }

    fn open(&self, dir: Dir, name: &str, access: Access) -> io::Result<Arc<dyn File>> {
        let file = self.0.fs.open(dir, name, access)?;
        if access == Access::ReadWrite {
            return Ok(file);
        }
        let (lost, shared) = (self.0.lost(dir, name), Arc::clone(&self.0));
        Ok(Arc::new(RereadFile { file, name: name.to_owned(), lost, shared }))
    }

    fn create(&self, dir: Dir, name: &str) -> io::Result<Arc<dyn File>> {
        self.0.forget(dir, name);
        self.0.fs.create(dir, name)
    }

    fn rename(&self, from: (Dir, &str), to: (Dir, &str)) -> io::Result<()> {
        [from, to].into_iter().for_each(|(dir, name)| self.0.forget(dir, name));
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

    fn free_space_in(&self, dir: Dir) -> io::Result<u64> {
        self.0.fs.free_space_in(dir)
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
