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

    /// Creates a file, fills it with zeros to `len` bytes (rounded up to whole MiB) and syncs it.
    ///
    /// # Errors
    /// Returns any I/O error.
    pub fn create(path: &Path, len: u64) -> io::Result<Self> {
        let file = OpenOptions::new().read(true).write(true).create_new(true).open(path)?;
        let zeros = vec![0; STEP];
        let mut at = 0;
        while at < len {
            file.write_all_at(&zeros, at)?;
            at += STEP as u64;
        }
        file.sync_all()?;
        Ok(Self { file, len: at, offset: 0 })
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
}
