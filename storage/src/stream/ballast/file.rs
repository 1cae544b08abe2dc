//! One ballast file. It stays open, so its space remains reserved even if its name is deleted.
//!
//! DURABILITY: only [`BallastFile::sync`] makes a length durable. Space that a power cut takes from
//! a ballast file is free afterwards, and the next open reserves it again.

use std::{
    io,
    sync::{Arc, Weak},
};

use crate::{
    batch::{PAGE, is_zero},
    failures::report,
    fs::{Access, Dir, File, Fs, lacks_descriptors_or_memory, read_full, write_full},
    segment::{Segment, build::BlankFile, fill, header::BATCHES_OFFSET},
};

/// The name of a replacement until it is complete.
const SCRATCH: &str = crate::layout::BALLAST_SCRATCH;

#[derive(Debug)]
pub(super) struct BallastFile {
    fs: Arc<dyn Fs>,
    name: &'static str,
    /// INVARIANT: the file had one hard link when it was opened. A link that appears later
    /// therefore belongs to a hard-linked copy of the directory. There it is a ballast file, which
    /// an open discards, and not a segment, so overwriting the file is safe.
    file: Option<Arc<dyn File>>,
    len: u64,
    /// Space was allocated for the file since its last sync.
    has_grown: bool,
    /// The file exists, but a shortage has kept it from being opened.
    awaits_adoption: bool,
    /// Set if the file was a segment. Its readers must finish before it is overwritten.
    former_segment: Option<Weak<Segment>>,
    /// False once the file system has turned out not to report link counts.
    counts_links: bool,
    /// False once written zeros have turned out to occupy no space, as they do with compression.
    stores_zeros: bool,
}

impl BallastFile {
    pub(super) fn new(fs: &Arc<dyn Fs>, name: &'static str) -> Self {
        Self {
            fs: Arc::clone(fs),
            name,
            file: None,
            len: 0,
            has_grown: false,
            awaits_adoption: false,
            former_segment: None,
            counts_links: true,
            stores_zeros: true,
        }
    }

    /// The reserved bytes; 0 if there is no file.
    pub(super) fn len(&self) -> u64 {
        debug_assert!(self.len == 0 || self.file.is_some(), "space without a file: {self:?}");
        self.len
    }

    /// Takes over the existing file of this name. In a shortage, it keeps its space and is opened
    /// by a later [`Self::grow`].
    pub(super) fn adopt(&mut self) -> io::Result<()> {
        let opened = self.open_existing();
        self.awaits_adoption = opened.as_ref().is_err_and(lacks_descriptors_or_memory);
        if self.awaits_adoption { Ok(()) } else { opened }
    }

    fn open_existing(&mut self) -> io::Result<()> {
        debug_assert_eq!(self.len, 0, "{} is adopted while it is open", self.name);
        let file = self.fs.open(Dir::Tmp, self.name, Access::ReadWrite)?;
        let len = file.len()?;
        // After a power cut during a rename, another hard link to the file may be the newest
        // segment.
        if !file.is_sole()? || !len.is_multiple_of(PAGE) {
            return Err(io::Error::other("the file is linked elsewhere or truncated"));
        }
        if file.allocated()? < len {
            self.fill_holes(&*file, len)?;
        }
        self.file = Some(file);
        self.len = len;
        Ok(())
    }

    /// Takes over the file of a replaced segment.
    pub(super) fn recycle(&mut self, name: &str, segment: Option<&Arc<Segment>>) -> io::Result<()> {
        self.former_segment = Some(segment.map_or_else(Weak::new, Arc::downgrade));
        let renamed = self.fs.rename((Dir::Root, name), (Dir::Tmp, self.name));
        renamed.and_then(|()| self.adopt()).inspect_err(|_| self.delete())
    }

    /// Creates or extends the file so that it has at least `len` bytes.
    pub(super) fn grow(&mut self, len: u64) -> io::Result<()> {
        if self.awaits_adoption {
            match self.open_existing() {
                Err(e) if lacks_descriptors_or_memory(&e) => return Err(e),
                _ => self.awaits_adoption = false,
            }
        }
        if len <= self.len {
            return Ok(());
        }
        // The next open would discard a file of any other length.
        debug_assert!(len.is_multiple_of(PAGE), "{} grows to {len} bytes", self.name);
        if let Some(file) = &self.file {
            file.allocate(len)?;
        } else {
            self.delete();
            let file = self.fs.create(Dir::Tmp, self.name)?;
            file.allocate(len).inspect_err(|_| self.delete())?;
            self.file = Some(file);
        }
        self.len = len;
        self.has_grown = true;
        Ok(())
    }

    /// Syncs the file if it has grown, and returns whether it had. A failure is not retried.
    pub(super) fn sync(&mut self) -> io::Result<bool> {
        let has_grown = std::mem::take(&mut self.has_grown);
        let Some(file) = self.file.as_ref().filter(|_| has_grown) else { return Ok(false) };
        // DURABILITY: the length and the blocks, so that a power cut does not free them.
        file.sync().map(|()| true)
    }

    /// Extends an existing file as close to `len` bytes as the free space allows.
    pub(super) fn grow_toward(&mut self, len: u64) {
        let mut pages = len.saturating_sub(self.len) / PAGE;
        while pages > 0 && (1..len).contains(&self.len) {
            if self.grow(len.min(self.len + pages * PAGE)).is_err() {
                pages /= 2;
            }
        }
    }

    /// Frees everything after `len`.
    pub(super) fn shrink(&mut self, len: u64) {
        let Some(file) = self.file.clone().filter(|_| len < self.len) else { return };
        debug_assert!(len.is_multiple_of(PAGE), "{} shrinks to {len} bytes", self.name);
        if len > 0 && !self.is_read() && self.disown().and_then(|()| file.truncate(len)).is_ok() {
            self.len = len;
        } else {
            self.recreate(len);
        }
    }

    fn is_read(&self) -> bool {
        self.former_segment.as_ref().is_some_and(|old| old.strong_count() > 0)
    }

    /// Makes a former segment without readers safe to change. Its headers are zeroed first, so that
    /// another process that has the file open can detect the reuse.
    fn disown(&mut self) -> io::Result<()> {
        if let Some(file) = self.file.as_deref().filter(|_| self.former_segment.is_some()) {
            // DURABILITY: the removal of the segment's name, before its contents are changed.
            self.fs.sync_dir(Dir::Root)?;
            fill(file, 0, BATCHES_OFFSET)?;
            self.former_segment = None;
        }
        Ok(())
    }

    fn recreate(&mut self, len: u64) {
        self.delete();
        if let Err(e) = self.grow(len) {
            tracing::warn!(name = self.name, error = %e, "failed to recreate a ballast file");
        }
    }

    fn delete(&mut self) {
        self.file = None;
        self.len = 0;
        self.awaits_adoption = false;
        self.former_segment = None;
        // The file may be missing. One that stays only takes space.
        let _ = self.fs.unlink(Dir::Tmp, self.name);
    }

    /// Hands the file over, filled with zeros. None if it is missing, unusable or still being read.
    pub(super) fn take(&mut self) -> Option<BlankFile> {
        if self.len == 0 || self.is_read() {
            return None;
        }
        let cleared = self.clear().or_else(|e| {
            if lacks_descriptors_or_memory(&e) {
                return Err(e);
            }
            tracing::warn!(name = self.name, error = %e, "recreating an unusable ballast file");
            self.recreate(self.len);
            self.clear()
        });
        cleared.ok()?;
        let file = self.file.take()?;
        let len = std::mem::take(&mut self.len);
        Some(BlankFile { name: self.name.to_owned(), file, len, recycled: false })
    }

    /// Checks that the name still refers to the open file, and fills the file with zeros.
    fn clear(&mut self) -> io::Result<()> {
        self.disown()?;
        let file = self.file.as_deref().ok_or(io::ErrorKind::NotFound)?;
        let token = self.fs.random()?.to_le_bytes();
        let mut found = [0; 8];
        write_full(file, &token, 0)?;
        read_full(&*self.fs.open(Dir::Tmp, self.name, Access::Read)?, &mut found, 0)?;
        if found != token || file.len()? > self.len {
            return Err(io::Error::other("another program replaced the file"));
        }
        fill(file, 0, self.len)
    }

    /// See [`Ballast::audit`](super::Ballast::audit).
    pub(super) fn audit(&mut self) {
        if let Err(e) = self.repair() {
            report(&*self.fs, "repair a ballast file", &e);
        }
    }

    fn repair(&mut self) -> io::Result<()> {
        let Some(file) = self.file.clone() else { return Ok(()) };
        let is_sole = file.is_sole()?;
        let has_name = match self.fs.open(Dir::Tmp, self.name, Access::Read) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => false,
            named => named?.is_sole()? == is_sole,
        };
        if !has_name {
            self.recreate(self.len);
        } else if !is_sole && self.counts_links {
            // The next open would discard a linked file. Keep it until a replacement exists.
            let mut new = Self::new(&self.fs, SCRATCH);
            new.grow(self.len)?;
            let renamed = self.fs.rename((Dir::Tmp, SCRATCH), (Dir::Tmp, self.name));
            renamed.inspect_err(|_| new.delete())?;
            self.file = new.file;
            self.has_grown = true;
            self.former_segment = None;
            self.counts_links = self.file.as_ref().map_or(Ok(true), |file| file.is_sole())?;
        } else if file.allocated()?.min(file.len()?) < self.len {
            self.fill_holes(&*file, self.len)?;
        }
        Ok(())
    }

    /// Reserves the first `len` bytes of a sparse file, without changing its contents.
    fn fill_holes(&mut self, file: &dyn File, len: u64) -> io::Result<()> {
        file.allocate(len)?;
        self.has_grown |= self.stores_zeros;
        // Without preallocation, `allocate` reserves only the space by which the file grows.
        if !self.stores_zeros || file.allocated()? >= len {
            return Ok(());
        }
        let mut page = vec![0; usize::try_from(PAGE).expect("a page fits in memory")];
        for offset in (0..len).step_by(page.len()) {
            let read = read_full(file, &mut page, offset)?;
            if is_zero(&page[..read]) {
                write_full(file, &page[..read], offset)?;
            }
        }
        self.stores_zeros = file.allocated()? >= len;
        Ok(())
    }
}

#[cfg(test)]
mod tests;
