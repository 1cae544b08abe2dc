//! Atomic file copies for backup and repair: write under a temporary name, sync, then rename. An
//! existing file is replaced; to avoid that, check [`FileLocation::exists`] and
//! [`FileLocation::has_same_contents`] first.
//!
//! INVARIANT: a file gets its final name only after its contents are durable, so the name never
//! refers to a partial copy. The name itself is durable once the caller syncs the directory.

use std::{io, path::PathBuf, sync::Arc};

use super::CopiedFile;
use crate::{
    batch::{PAGE, is_zero, marker_offset},
    error::{Error, Result},
    fs::{Access, Dir, File, Fs, read_full, write_full},
    inspect::hex::read_front,
    layout::unfinished_name,
};

/// The maximum size of the copy buffer.
const CHUNK: usize = 1 << 20;

/// A file in a log directory or a backup.
#[derive(Clone, Copy)]
pub(crate) struct FileLocation<'a> {
    pub(crate) fs: &'a dyn Fs,
    pub(crate) dir: Dir,
    pub(crate) name: &'a str,
}

impl<'a> FileLocation<'a> {
    pub(crate) const fn new(fs: &'a dyn Fs, dir: Dir, name: &'a str) -> Self {
        Self { fs, dir, name }
    }

    /// Wraps an error of the operation `op` on this file.
    pub(crate) fn error(self, op: &'static str, source: io::Error) -> Error {
        Error::io(op, self.path(), source)
    }

    /// Returns the full path, for messages.
    pub(crate) fn path(self) -> PathBuf {
        self.fs.file_path(self.dir, self.name)
    }

    /// Returns the error for a file that the writer has changed under a backup. Its kind is that of
    /// a deleted file, because both make the backup start over.
    pub(super) fn changed(self, how: &str) -> Error {
        self.error("copy", io::Error::new(io::ErrorKind::NotFound, how))
    }

    /// Opens the file for reading, and returns it with its length.
    pub(super) fn open(self) -> Result<(Arc<dyn File>, u64)> {
        let file =
            self.fs.open(self.dir, self.name, Access::Read).map_err(|e| self.error("open", e))?;
        let len = file.len().map_err(|e| self.error("stat", e))?;
        Ok((file, len))
    }

    /// Returns whether the file exists.
    pub(crate) fn exists(self) -> Result<bool> {
        match self.open() {
            Err(e) if e.is_not_found() => Ok(false),
            other => other.map(|_| true),
        }
    }

    /// Fills `buf` from `file`, which was opened here. The read is short only at the end of the
    /// file.
    pub(super) fn read(self, file: &dyn File, buf: &mut [u8], offset: u64) -> Result<usize> {
        read_full(file, buf, offset).map_err(|e| self.error("read", e))
    }

    /// Reads the headers of a segment, or as many bytes from the start of another file.
    pub(super) fn read_prefix(self, file: &dyn File) -> Result<Vec<u8>> {
        read_front(file).map_err(|e| self.error("read", e))
    }

    /// Deletes the file if it exists. The caller decides whether to sync the directory.
    pub(crate) fn unlink_if_present(self) -> io::Result<()> {
        match self.fs.unlink(self.dir, self.name) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
            other => other,
        }
    }

    /// Copies the file, skipping all-zero chunks so that the copy stays sparse. If `end` is given,
    /// only the bytes before it are copied, followed by zeros that leave a page for the next
    /// marker. A segment without room for one looks truncated. The caller must sync the directory.
    ///
    /// # Errors
    /// `Full`; `Io`, which is [`Self::changed`] if the file ends before `end`.
    pub(crate) fn copy_to(self, to: Self, end: Option<u64>) -> Result<CopiedFile> {
        let (file, len) = self.open()?;
        let mut crc = crc32fast::Hasher::new();
        let mut offset = 0;
        let mut chunk = buffer_for(len);
        to.write_atomically(|out| {
            let mut put = |bytes: &[u8], at: u64, last: bool| -> Result<u64> {
                crc.update(bytes);
                // Write the last chunk even if it is all zeros, to set the file length.
                if last || !is_zero(bytes) {
                    write_full(out, bytes, at).map_err(|e| to.error("copy to", e))?;
                }
                Ok(at + bytes.len() as u64)
            };
            loop {
                let left = end.map_or(u64::MAX, |end| end.saturating_sub(offset));
                let want = usize::try_from(left).unwrap_or(usize::MAX).min(chunk.len());
                let got = self.read(&*file, &mut chunk[..want], offset)?;
                offset = put(&chunk[..got], offset, got < want || offset + got as u64 >= len)?;
                if got < want || want == 0 {
                    break;
                }
            }
            if let Some(end) = end {
                if offset < end {
                    return Err(self.changed("it was shortened"));
                }
                let zeros = usize::try_from(marker_offset(offset) + PAGE - offset).unwrap_or(0);
                offset = put(&vec![0; zeros], offset, true)?;
            }
            Ok(())
        })?;
        Ok(CopiedFile::new(to.dir, to.name, offset, crc.finalize()))
    }

    /// Like [`Self::copy_to`], but copies into the same place in `fs`, and reads the copy back.
    pub(super) fn copy_checked(self, fs: &'a dyn Fs, end: Option<u64>) -> Result<CopiedFile> {
        let to = Self { fs, ..self };
        let copied = self.copy_to(to, end)?;
        if to.checksum()? != copied {
            let why = "the file differs from what was just written to it; check the target disk";
            return Err(to.error("read back", io::Error::other(why)));
        }
        Ok(copied)
    }

    /// Reads the whole file, from the device if possible, and returns its length and checksum.
    ///
    /// # Errors
    /// `Io`.
    pub(super) fn checksum(self) -> Result<CopiedFile> {
        let (file, len) = self.open()?;
        // If this fails, so does the same call in the final verification, which reports it.
        file.bypass_cache();
        let mut crc = crc32fast::Hasher::new();
        let mut chunk = buffer_for(len);
        let mut offset = 0;
        loop {
            let got = self.read(&*file, &mut chunk, offset)?;
            crc.update(&chunk[..got]);
            offset += got as u64;
            if got < chunk.len() {
                return Ok(CopiedFile::new(self.dir, self.name, offset, crc.finalize()));
            }
        }
    }

    /// Writes the file through `fill`, syncs it and renames it into place. On failure, the
    /// temporary file is removed. The caller must sync the directory.
    ///
    /// # Errors
    /// `Io`, `Full`, and any error from `fill`.
    pub(crate) fn write_atomically(self, fill: impl FnOnce(&dyn File) -> Result<()>) -> Result<()> {
        let Self { fs, dir, name } = self;
        let wrap = |e| self.error("write", e);
        // `snapshots/` and `quarantine/` may be on a different file system than `tmp/`, and a
        // rename cannot cross file systems.
        let (in_dir, unfinished) = match dir {
            Dir::Snapshots => (dir, unfinished_name(name, 0)),
            Dir::Quarantine => (dir, format!("copy-{name}")),
            Dir::Root | Dir::Tmp => (Dir::Tmp, format!("copy-{name}")),
        };
        debug_assert_ne!((in_dir, &*unfinished), (dir, name), "a partial copy has its final name");
        // DURABILITY: no directory sync, because nothing depends on the temporary name.
        FileLocation::new(fs, in_dir, &unfinished).unlink_if_present().map_err(wrap)?;
        let file = fs.create(in_dir, &unfinished).map_err(wrap)?;
        let written = fill(&*file).and_then(|()| {
            // DURABILITY: the contents must be durable before the rename.
            file.sync().map_err(wrap)?;
            // A copy is cold data, and a container is charged for its page cache.
            file.evict();
            fs.rename((in_dir, &unfinished), (dir, name)).map_err(wrap)
        });
        // The first error is reported, and the next attempt removes a leftover.
        written.inspect_err(|_| drop(fs.unlink(in_dir, &unfinished)))
    }

    /// Returns whether two files have identical contents.
    ///
    /// # Errors
    /// `Io`.
    pub(crate) fn has_same_contents(self, other: Self) -> Result<bool> {
        let (file, len) = self.open()?;
        let (other_file, other_len) = other.open()?;
        if len != other_len {
            return Ok(false);
        }
        let mut left = vec![0; CHUNK];
        let mut right = vec![0; CHUNK];
        for offset in (0..len).step_by(CHUNK) {
            let got = self.read(&*file, &mut left, offset)?;
            let there = other.read(&*other_file, &mut right, offset)?;
            if got == 0 || left[..got] != right[..there] {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// A read buffer for a file of `len` bytes. A store of many groups has thousands of small files.
fn buffer_for(len: u64) -> Vec<u8> {
    vec![0; usize::try_from(len.saturating_add(PAGE)).map_or(CHUNK, |len| len.min(CHUNK))]
}
