//! Raw file I/O without the log, used as the baseline for ratios.

use std::{
    fs::{File, OpenOptions},
    io,
    os::unix::fs::FileExt,
    path::Path,
};

/// The size of each write when zero-filling a file.
const STEP: usize = 1 << 20;
/// The size of a preallocated file. It equals the default segment size.
const LEN: u64 = 64 << 20;
/// How much a file with a time limit is zero-filled between syncs.
const SYNC_STEP: u64 = 4 << 20;

/// A file for baseline writes. Unless it is created with [`RawFile::growing`], all its blocks are
/// written and synced before the first measurement.
#[derive(Debug)]
pub struct RawFile {
    file: File,
    len: u64,
    offset: u64,
}

impl RawFile {
    /// Creates a zero-filled, segment-sized file in `dir`.
    ///
    /// # Panics
    /// Panics if the file cannot be created.
    #[must_use]
    pub fn prepared(dir: &Path) -> Self {
        Self::create(&dir.join("raw"), LEN).expect("creating the baseline file should succeed")
    }

    /// Like [`RawFile::prepared`], but leaves the file shorter once `is_late` returns true.
    ///
    /// # Errors
    /// Returns any I/O error.
    pub fn prepared_until(dir: &Path, is_late: &dyn Fn() -> bool) -> io::Result<Self> {
        let mut raw = Self::create(&dir.join("raw"), SYNC_STEP)?;
        while raw.len < LEN && !is_late() {
            raw.zero_fill(raw.len + SYNC_STEP)?;
        }
        Ok(raw)
    }

    /// Creates a file, fills it with zeros to `len` bytes (rounded up to whole MiB) and syncs it.
    ///
    /// # Errors
    /// Returns any I/O error.
    pub fn create(path: &Path, len: u64) -> io::Result<Self> {
        let file = OpenOptions::new().read(true).write(true).create_new(true).open(path)?;
        let mut raw = Self { file, len: 0, offset: 0 };
        raw.zero_fill(len)?;
        Ok(raw)
    }

    /// Extends the file with zeros to at least `len` bytes, and syncs it.
    fn zero_fill(&mut self, len: u64) -> io::Result<()> {
        let zeros = vec![0; STEP];
        while self.len < len {
            self.file.write_all_at(&zeros, self.len)?;
            self.len += STEP as u64;
        }
        self.file.sync_all()
    }

    /// Returns the offset at which writes wrap around.
    #[must_use]
    pub fn size(&self) -> usize {
        usize::try_from(self.len).unwrap_or(usize::MAX)
    }

    /// Creates an empty file that grows with each write, so that writes must allocate new blocks.
    ///
    /// # Errors
    /// Returns any I/O error.
    pub fn growing(path: &Path) -> io::Result<Self> {
        Ok(Self { file: File::create_new(path)?, len: u64::MAX, offset: 0 })
    }

    /// Writes `bytes` after the previous write. A preallocated file wraps around to offset 0 when
    /// it is full, so that every write overwrites existing blocks.
    ///
    /// # Errors
    /// Returns any I/O error.
    pub fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.offset + bytes.len() as u64 > self.len {
            self.offset = 0;
        }
        self.file.write_all_at(bytes, self.offset)?;
        self.offset += bytes.len() as u64;
        Ok(())
    }

    /// Appends `bytes` and syncs.
    ///
    /// # Errors
    /// Returns any I/O error.
    pub fn commit(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.append(bytes)?;
        self.sync()
    }

    /// Calls `fdatasync`.
    ///
    /// # Errors
    /// Returns any I/O error.
    pub fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_preallocated_file_wraps_around_instead_of_growing() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("raw");
        let mut file = RawFile::create(&path, 1).unwrap();
        for _ in 0..3 {
            file.append(&vec![7; STEP - 1]).unwrap();
        }
        file.sync().unwrap();
        assert_eq!(std::fs::metadata(&path).unwrap().len(), STEP as u64);
    }

    #[test]
    fn a_file_that_is_prepared_too_late_is_short_but_holds_the_largest_write() {
        let dir = tempfile::tempdir().unwrap();
        let file = RawFile::prepared_until(dir.path(), &|| true).unwrap();
        assert_eq!(file.size() as u64, SYNC_STEP);
        assert!(crate::shape::BYTES_MAX <= file.size());
    }
}
