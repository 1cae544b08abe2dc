//! The ballast: files in `tmp/` that occupy disk space, so that the log can recover from a full
//! disk.
//!
//! - Two **standby files** become segments when no file can be allocated. They hold votes, trims
//!   and group removals, never new entries. When such a segment is full or the process restarts,
//!   its batches are copied to the other standby file without their markers, and its own file
//!   becomes a standby file again. No block is freed on the way, so another process cannot take the
//!   space.
//! - With groups, the **rewrite pool** is shrunk step by step to make room for the live entries of
//!   old segments, and grows back as those segments are deleted. Its last part, which a single log
//!   has too, is freed only during a rename for which the directory has to grow.
//!
//! To *restock* the ballast is to create or grow these files until they have their target sizes. To
//! *audit* it is to check the files for changes by other programs and repair them. In this module,
//! "the pool" is the rewrite pool and not the `FilePool`.
//!
//! `write::full` decides which write may use the space.

mod file;

use std::{io, sync::Arc};

use self::file::BallastFile;
use crate::{
    batch::PAGE,
    directory::{BALLAST as NAMES, lacks_space},
    error::{Error, Result},
    failures::report,
    fs::{Access, Dir, Fs},
    options::Options,
    segment::{Segment, build::BlankFile, header::BATCHES_OFFSET},
};

/// The smallest standby file, in bytes and in file system blocks.
const LEN_MIN: u64 = 64 << 10;
const BLOCKS_MIN: u64 = 10;
/// Blocks that a new segment needs for one trim and the marker that proves it durable.
pub(crate) const TRIM_BLOCKS: u64 = 3;
/// A standby file holds the State of all groups once, and five times as much in batches.
const STATE_FACTOR: u64 = 6;
/// The ballast grows at most this many times as much as one standby file. There are two of them, and
/// the pool's margin includes another one and a few copies of State.
const GROWTH_FACTOR: u64 = 4;

/// The ballast files. In the methods, `state_len` is the size of the next segment's State and its
/// marker.
#[derive(Debug)]
pub(crate) struct Ballast {
    fs: Arc<dyn Fs>,
    standby: [BallastFile; 2],
    /// The length of both standby files, also while one of them is the active segment.
    standby_len: u64,
    /// The length of a standby file if State is small.
    base_len: u64,
    pool: BallastFile,
    /// Bytes that were taken from the pool and have not been returned.
    pool_debt: u64,
    /// The part of the pool that is kept for renames.
    rename_len: u64,
}

impl Ballast {
    /// The files are created by restocking, or adopted with [`Self::claim`].
    pub(crate) fn new(fs: &Arc<dyn Fs>, options: &Options) -> Self {
        let base_len = options.reserve().max(LEN_MIN).max(BLOCKS_MIN * fs.block());
        let base_len = base_len.next_multiple_of(PAGE);
        let [first, second, pool] = NAMES.map(|name| BallastFile::new(fs, name));
        let rename_len = fs.rename_space().next_multiple_of(PAGE);
        let fs = Arc::clone(fs);
        let standby = [first, second];
        Self { fs, standby, standby_len: base_len, base_len, pool, pool_debt: 0, rename_len }
    }

    /// Whether a closed directory has both standby files. If not, one may be the newest segment.
    pub(crate) fn is_standby_complete_in(fs: &dyn Fs) -> bool {
        NAMES[..2].iter().all(|name| {
            let file = fs.open(Dir::Tmp, name, Access::Read);
            file.and_then(|file| Ok(file.is_sole()? && file.len()? >= LEN_MIN)).unwrap_or(false)
        })
    }

    /// Adopts a file in `tmp/`. Returns false if it is not usable ballast.
    pub(crate) fn claim(&mut self, name: &str, len: u64) -> bool {
        let Some(at) = NAMES.iter().position(|known| *known == name) else { return false };
        let Some(file) = self.standby.get_mut(at) else { return self.pool.adopt().is_ok() };
        if len < LEN_MIN || file.adopt().is_err() {
            return false;
        }
        let lens = self.standby.iter().map(BallastFile::len).filter(|len| *len > 0);
        self.standby_len = lens.min().unwrap_or(self.base_len);
        true
    }

    pub(crate) const fn standby_len(&self) -> u64 {
        self.standby_len
    }

    /// The number of standby files that are available.
    pub(crate) fn standby_count(&self) -> usize {
        self.standby.iter().filter(|file| file.len() > 0).count()
    }

    /// An upper bound for the headers, State and first marker of a segment.
    pub(crate) fn segment_overhead(&self, state_len: u64) -> u64 {
        BATCHES_OFFSET + state_len + state_len / 64 + PAGE + self.fs.block()
    }

    /// The most bytes of batches that can be copied to a standby file, leaving room for the
    /// headers, State and one trim.
    pub(crate) fn batch_capacity(&self, state_len: u64) -> u64 {
        let fixed = self.segment_overhead(state_len) + TRIM_BLOCKS * self.fs.block();
        self.standby_len.saturating_sub(fixed)
    }

    fn standby_target(&self, state_len: u64) -> u64 {
        let len = self.base_len / 8 * 7 + STATE_FACTOR * state_len;
        len.max(self.base_len).next_multiple_of(PAGE)
    }

    /// The target with a margin, because groups are added one at a time.
    fn resized_len(&self, state_len: u64) -> u64 {
        (self.standby_target(state_len) + state_len / 8).next_multiple_of(PAGE)
    }

    /// Creates missing standby files and resizes both for `state_len`.
    ///
    /// # Errors
    /// `Full`. Other failures are only logged, because they must not stop writes.
    pub(crate) fn restock_standby(&mut self, state_len: u64) -> Result<()> {
        // A standby file is of no use if it cannot be renamed.
        self.pool.grow_toward(self.rename_len);
        let restocked = self.resize_standby(state_len);
        self.fail_only_if_full(restocked)
    }

    /// Whether the standby files are too short for `state_len`.
    pub(crate) fn is_standby_short(&self, state_len: u64) -> bool {
        self.standby_len < self.standby_target(state_len)
    }

    /// Fails with `Full` unless `kept` bytes stay free after the ballast has grown for `state_len`.
    pub(crate) fn check_room_to_grow(&self, state_len: u64, kept: u64) -> Result<()> {
        let growth = self.resized_len(state_len).saturating_sub(self.standby_len);
        if lacks_space(&*self.fs, GROWTH_FACTOR * growth + kept) {
            return self.fail_only_if_full(Err(io::ErrorKind::StorageFull.into()));
        }
        Ok(())
    }

    /// Like [`Self::restock_standby`], but keeps the length of the files.
    pub(crate) fn recreate_standby(&mut self, state_len: u64) -> Result<()> {
        self.pool.grow_toward(self.rename_len);
        let created = self.create_missing_standby(state_len);
        self.fail_only_if_full(created)
    }

    fn create_missing_standby(&mut self, state_len: u64) -> io::Result<()> {
        // This opens the files that a shortage has kept from being adopted.
        self.standby.iter_mut().chain([&mut self.pool]).try_for_each(|file| file.grow(0))?;
        let target = self.standby_target(state_len);
        if self.standby_count() == 0 {
            // Start with a small size, because the disk may be nearly full, and two small files are
            // more useful than one large file.
            let least = (self.base_len + state_len - state_len % PAGE).min(target);
            self.standby_len = self.standby_len.max(least);
        }
        self.standby.iter_mut().try_for_each(|file| file.grow(self.standby_len))
    }

    fn resize_standby(&mut self, state_len: u64) -> io::Result<()> {
        self.create_missing_standby(state_len)?;
        let target = self.standby_target(state_len);
        let before = self.standby_len;
        if before < target || before > 2 * target {
            let len = self.resized_len(state_len);
            let grown = self.standby.iter_mut().try_for_each(|file| file.grow(len));
            self.standby_len = if grown.is_ok() { len } else { before };
            for file in &mut self.standby {
                file.shrink(self.standby_len);
            }
            grown?;
        }
        Ok(())
    }

    /// Grows the pool to `target` bytes, or else as far back to its earlier length as possible.
    ///
    /// # Errors
    /// As [`Self::restock_standby`].
    pub(crate) fn restock_pool(&mut self, target: u64) -> Result<()> {
        let grown = self.pool.grow(target);
        if grown.is_ok() {
            self.pool_debt = 0;
        } else if self.pool_debt > 0 {
            let free = self.fs.free_space().unwrap_or(0);
            let repaid = self.pool_debt.min(free) / PAGE * PAGE;
            if self.pool.grow(self.pool.len() + repaid).is_ok() {
                self.pool_debt -= repaid;
            }
        }
        self.fail_only_if_full(grown)
    }

    pub(crate) fn pool_len(&self) -> u64 {
        self.pool.len()
    }

    /// Grows the pool towards `len` bytes, as far as the free space allows.
    pub(crate) fn grow_pool_toward(&mut self, len: u64) {
        // A crash can leave the pool empty, and only a file that has some length grows in steps.
        let _ = self.pool.grow(PAGE);
        self.pool.grow_toward(len.next_multiple_of(PAGE));
    }

    /// Frees the part of the pool that exceeds `target`.
    pub(crate) fn shrink_pool(&mut self, target: u64) {
        self.pool.shrink(target);
    }

    /// Frees a part of the pool. Returns false if only the space for renames is left.
    pub(crate) fn draw_from_pool(&mut self) -> bool {
        let before = self.pool.len();
        self.pool.shrink(before.saturating_sub(self.base_len).max(self.rename_len));
        self.pool_debt += before - self.pool.len();
        before > self.rename_len
    }

    pub(crate) const fn rename_len(&self) -> u64 {
        self.rename_len
    }

    /// Frees the space for renames, calls `rename`, and takes back what that has not used. Returns
    /// `None` if there is no such space.
    pub(crate) fn with_rename_space<T>(&mut self, rename: impl FnOnce() -> T) -> Option<T> {
        let before = self.pool.len();
        // The file stays, because creating it again could need more space than it frees.
        let len = before.saturating_sub(self.rename_len).max(PAGE);
        if len >= before {
            return None;
        }
        self.pool.shrink(len);
        let result = rename();
        self.pool.grow_toward(before);
        Some(result)
    }

    /// Adds `len` bytes that were freed elsewhere to the pool's debt, so that the next restocking
    /// tries to grow the pool by that much even if its target does not fit.
    pub(crate) const fn owe_pool(&mut self, len: u64) {
        self.pool_debt += len;
    }

    /// A zero-filled standby file for the next segment.
    pub(crate) fn take_standby(&mut self) -> Option<BlankFile> {
        let blank = self.standby.iter_mut().find_map(BallastFile::take)?;
        debug_assert!(
            blank.len >= self.standby_len,
            "a standby file has {} bytes instead of {}",
            blank.len,
            self.standby_len
        );
        Some(blank)
    }

    /// Turns the replaced segment file `name` into the missing standby file.
    /// `segment` is its handle, if it has one. Returns false if the caller should delete the file.
    pub(crate) fn recycle(&mut self, name: &str, len: u64, segment: Option<&Arc<Segment>>) -> bool {
        if len < LEN_MIN.max(self.standby_len / 2) || self.standby_count() > 0 {
            return false;
        }
        let is_recycled = self.standby[0].recycle(name, segment).is_ok();
        if self.standby[0].len() > 0 {
            let limit = if segment.is_some() { self.standby_len } else { u64::MAX };
            self.standby_len = self.standby[0].len().min(limit);
        }
        is_recycled
    }

    /// Repairs files that another program has deleted, replaced, linked, truncated or made sparse.
    pub(crate) fn audit(&mut self) {
        self.standby.iter_mut().chain([&mut self.pool]).for_each(BallastFile::audit);
    }

    /// Returns the error if it means that the disk is full, and only logs any other.
    fn fail_only_if_full(&self, result: io::Result<()>) -> Result<()> {
        let Err(e) = result else { return Ok(()) };
        // Freeing space would not lift a limit on the size of one file.
        let is_file_limit = e.kind() == io::ErrorKind::FileTooLarge;
        let e = Error::io("reserve space in", self.fs.root().join(Dir::Tmp.name()), e);
        if matches!(e, Error::Full { .. }) && !is_file_limit {
            return Err(e);
        }
        report(&*self.fs, "restock the ballast", &e);
        Ok(())
    }
}
