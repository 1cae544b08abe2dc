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
//!   has too, is freed only during a rename for which the directory has to grow, or to replace
//!   a standby file whose blocks a reflink copy shares. Such a copy shares no unwritten blocks.
//!
//! To *restock* the ballast is to create or grow these files until they have their target sizes. To
//! *audit* it is to check the files for changes by other programs and repair them. In this module,
//! "the pool" is the rewrite pool and not the `FilePool`.
//!
//! `space::reserve` decides their sizes, and which write may use them.
//!
//! The log uses the blocks that the file system reserves for its user. On a file system without
//! preallocation, such as ext3, it reserves space by writing zeros. It does so for up to a whole
//! segment at once, which delays the write or sync that follows.

mod file;

use std::{io, sync::Arc};

use self::file::BallastFile;
use crate::{
    batch::PAGE,
    directory::BALLAST as NAMES,
    error::{Error, Result},
    failures::report,
    fs::{Access, Dir, Fs},
    segment::{Segment, build::BlankFile},
    space::reserve::{STANDBY_LEN_MIN as LEN_MIN, reflink_len},
};

/// The ballast files.
#[derive(Debug)]
pub(crate) struct Ballast {
    fs: Arc<dyn Fs>,
    standby: [BallastFile; 2],
    /// The length of both standby files, also while one of them is the active segment.
    pub(crate) standby_len: u64,
    /// The length of a standby file if State is small, and of a step by which the pool shrinks.
    pub(crate) base_len: u64,
    pool: BallastFile,
    /// The part of the pool that is kept for renames and reflink copies.
    pub(crate) rename_len: u64,
}

impl Ballast {
    /// The files are created by restocking, or adopted with [`Self::claim`].
    pub(crate) fn new(fs: &Arc<dyn Fs>, base_len: u64) -> Self {
        let [first, second, pool] = NAMES.map(|name| BallastFile::new(fs, name));
        let for_copies = if fs.has_reflinks() { reflink_len(base_len) } else { 0 };
        let rename_len = (fs.rename_space() + for_copies).next_multiple_of(PAGE);
        let standby = [first, second];
        Self { fs: Arc::clone(fs), standby, standby_len: base_len, base_len, pool, rename_len }
    }

    /// The length of the standby files in a closed directory, if it has both. If not, one may be the
    /// newest segment.
    pub(crate) fn standby_len_in(fs: &dyn Fs) -> Option<u64> {
        // A file that cannot be examined counts as missing, which is the cautious answer.
        let len_of = |name| {
            let file = fs.open(Dir::Tmp, name, Access::Read).ok()?;
            file.len().ok().filter(|len| *len >= LEN_MIN && file.is_sole().unwrap_or(false))
        };
        Some(len_of(NAMES[0])?.min(len_of(NAMES[1])?))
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

    /// The number of standby files that are available.
    pub(crate) fn standby_count(&self) -> usize {
        self.standby.iter().filter(|file| file.len() > 0).count()
    }

    /// Creates the missing standby files. If both are missing, they get at least `len_min` bytes.
    ///
    /// # Errors
    /// `Full`. Other failures are only logged, because they must not stop writes.
    pub(crate) fn create_standby(&mut self, len_min: u64) -> Result<()> {
        // A standby file is of no use if it cannot be renamed.
        self.pool.grow_toward(self.rename_len);
        // This opens the files that a shortage has kept from being adopted.
        let opened = self.standby.iter_mut().chain([&mut self.pool]).try_for_each(|it| it.grow(0));
        let created = opened.and_then(|()| {
            if self.standby_count() == 0 {
                self.standby_len = self.standby_len.max(len_min);
            }
            self.standby.iter_mut().try_for_each(|file| file.grow(self.standby_len))
        });
        self.fail_only_if_full(created)
    }

    /// Gives both standby files `len` bytes, or else leaves them at their common length.
    ///
    /// # Errors
    /// As [`Self::create_standby`].
    pub(crate) fn resize_standby(&mut self, len: u64) -> Result<()> {
        let grown = self.standby.iter_mut().try_for_each(|file| file.grow(len));
        if grown.is_ok() {
            self.standby_len = len;
        }
        for file in &mut self.standby {
            file.shrink(self.standby_len);
        }
        self.fail_only_if_full(grown)
    }

    /// Makes the space of new or longer standby files durable. Otherwise another program could take
    /// it after a power cut, and the log would open read-only. A failure is only logged.
    ///
    /// DURABILITY: the pool is not synced, because it grows with the log while writers wait. An open
    /// and its votes do not depend on that growth.
    pub(crate) fn sync_standby(&mut self) {
        let has_grown = self.standby.iter_mut().try_fold(false, |any, it| Ok(it.sync()? || any));
        self.sync_names(has_grown);
    }

    /// Like [`Self::sync_standby`], for the space that a pass has moved to the pool.
    pub(crate) fn sync_pool(&mut self) {
        // DURABILITY: no power cut brings back the deleted segments that had this space.
        let has_grown = self.pool.sync();
        self.sync_names(has_grown);
    }

    fn sync_names(&self, has_grown: io::Result<bool>) {
        // DURABILITY: the names of new files.
        let synced = has_grown.and_then(|it| if it { self.fs.sync_dir(Dir::Tmp) } else { Ok(()) });
        if let Err(e) = synced {
            report(&*self.fs, "restock the ballast", &e);
        }
    }

    pub(crate) fn pool_len(&self) -> u64 {
        self.pool.len()
    }

    /// Grows the pool to `len` bytes, or not at all.
    ///
    /// # Errors
    /// As [`Self::create_standby`].
    pub(crate) fn grow_pool(&mut self, len: u64) -> Result<()> {
        let grown = self.pool.grow(len);
        self.fail_only_if_full(grown)
    }

    /// Grows the pool toward `len` bytes, as far as the free space allows.
    pub(crate) fn grow_pool_toward(&mut self, len: u64) {
        if self.pool.len() < len && self.pool.grow(self.pool.len() + PAGE).is_ok() {
            self.pool.grow_toward(len.next_multiple_of(PAGE));
        }
    }

    /// Frees the part of the pool that exceeds `target`.
    pub(crate) fn shrink_pool(&mut self, target: u64) {
        self.pool.shrink(target);
    }

    /// Frees up to `len` bytes of the pool, but not the space for renames. Returns how many.
    pub(crate) fn draw_from_pool(&mut self, len: u64) -> u64 {
        let before = self.pool.len();
        self.pool.shrink(before.saturating_sub(len).max(self.rename_len));
        before - self.pool.len()
    }

    /// Shrinks the pool until `allocate` succeeds, and takes back the rest before another process
    /// does. Returns whether it has succeeded.
    pub(crate) fn pay_from_pool(&mut self, mut allocate: impl FnMut(&mut Self) -> bool) -> bool {
        let before = self.pool.len();
        let mut is_paid = allocate(self);
        while !is_paid && self.draw_from_pool(self.base_len) > 0 {
            is_paid = allocate(self);
        }
        self.grow_pool_toward(before);
        is_paid
    }

    /// Frees the space for renames, runs `call`, and takes back what that has not used. Returns
    /// `None` if there is no such space.
    pub(crate) fn with_rename_space<T>(&mut self, call: impl FnOnce(&mut Self) -> T) -> Option<T> {
        let before = self.pool.len();
        // The file stays, because creating it again could need more space than it frees.
        let len = before.saturating_sub(self.rename_len).max(PAGE);
        if len >= before {
            return None;
        }
        self.pool.shrink(len);
        let result = call(self);
        self.pool.grow_toward(before);
        Some(result)
    }

    /// Like [`Self::take_standby`], but first lengthens the file to `len` bytes with space from the
    /// pool. Both standby files must be available.
    pub(crate) fn take_long_standby(&mut self, len: u64) -> Option<BlankFile> {
        let is_grown = len <= self.standby[0].len() + self.pool.len()
            && self.pay_from_pool(|ballast| ballast.standby[0].grow(len).is_ok());
        if is_grown { self.standby[0].take() } else { None }
    }

    /// A zero-filled standby file for the next segment.
    pub(crate) fn take_standby(&mut self) -> Option<BlankFile> {
        let len = self.standby_len;
        let had_file = self.standby_count() > 0;
        let blank = self.standby.iter_mut().find_map(BallastFile::take).or_else(|| {
            // On a full disk, a file with shared blocks can be neither cleared nor created again.
            let grow = |it: &mut Self| it.standby[0].grow(len).is_ok();
            let is_replaced = had_file
                && self.standby_count() == 0
                && self.pay_from_pool(|it| it.with_rename_space(grow).unwrap_or(false));
            is_replaced.then(|| self.standby[0].take())?
        })?;
        debug_assert!(blank.len >= len, "a standby file has {} bytes instead of {len}", blank.len);
        Some(blank)
    }

    /// Turns the replaced segment file `name` into the missing standby file.
    /// `segment` is its handle, if it has one. Returns false if the caller should delete the file.
    pub(crate) fn recycle(&mut self, name: &str, len: u64, segment: Option<&Arc<Segment>>) -> bool {
        // Beside another standby file, only an open recycles. A reader could otherwise keep one of
        // the two unusable while the ballast counts as complete.
        let is_only = self.standby_count() == 0;
        let fits = match is_only {
            true => len >= LEN_MIN.max(self.standby_len / 2),
            false => len >= self.standby_len && segment.is_none_or(|it| !it.created_by_process),
        };
        let missing = self.standby.iter_mut().find(|file| file.len() == 0);
        let Some(file) = missing.filter(|_| fits) else { return false };
        let is_recycled = file.recycle(name, segment).is_ok();
        if is_only && file.len() > 0 {
            let limit = if segment.is_some() { self.standby_len } else { u64::MAX };
            self.standby_len = file.len().min(limit);
        }
        is_recycled
    }

    /// Repairs files that another program has deleted, replaced, linked, truncated or made sparse.
    pub(crate) fn audit(&mut self) {
        self.standby.iter_mut().chain([&mut self.pool]).for_each(BallastFile::audit);
        self.sync_standby();
    }

    /// Returns the error if it means that the disk is full, and only logs any other.
    fn fail_only_if_full(&self, result: io::Result<()>) -> Result<()> {
        let Err(e) = result else { return Ok(()) };
        // Freeing space would not lift a limit on the size of one file.
        let is_file_limit = e.kind() == io::ErrorKind::FileTooLarge;
        let e = Error::io("reserve space in", self.fs.dir_path(Dir::Tmp), e);
        if matches!(e, Error::Full { .. }) && !is_file_limit {
            return Err(e);
        }
        report(&*self.fs, "restock the ballast", &e);
        Ok(())
    }
}
