//! Atomic file copies for backup and repair: write under a temporary name, sync, then rename. An
//! existing file is replaced; to avoid that, check [`FileLocation::exists`] and
//! [`have_same_contents`] first.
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
}

/// Copies a file, skipping all-zero chunks so that the copy stays sparse. If `end` is given, only
/// the bytes before it are copied, followed by zeros that leave a page for the next marker. A
/// segment without room for one looks truncated. The caller must sync the directory.
///
/// # Errors
/// `Full`; `Io`, which is [`FileLocation::changed`] if the file ends before `end`.
pub(crate) fn copy(
    from: FileLocation<'_>,
    to: FileLocation<'_>,
    end: Option<u64>,
) -> Result<CopiedFile> {
    let (file, len) = from.open()?;
    let mut crc = crc32fast::Hasher::new();
    let mut offset = 0;
    let mut chunk = buffer_for(len);
    write_atomically(to, &mut |out| {
        let mut put = |bytes: &[u8], last: bool| -> Result<u64> {
            crc.update(bytes);
            // Write the last chunk even if it is all zeros, to set the file length.
            if last || !is_zero(bytes) {
                write_full(out, bytes, offset).map_err(|e| to.error("copy to", e))?;
            }
            offset += bytes.len() as u64;
            Ok(offset)
        };
        let mut at = 0;
        loop {
            let left = end.map_or(u64::MAX, |end| end.saturating_sub(at));
            let want = usize::try_from(left).unwrap_or(usize::MAX).min(chunk.len());
            let got = from.read(&*file, &mut chunk[..want], at)?;
            at = put(&chunk[..got], got < want || at + got as u64 >= len)?;
            if got < want || want == 0 {
                break;
            }
        }
        if let Some(end) = end {
            if at < end {
                return Err(from.changed("it was shortened"));
            }
            let zeros = usize::try_from(marker_offset(at) + PAGE - at).unwrap_or(0);
            put(&vec![0; zeros], true)?;
        }
        Ok(())
    })?;
    Ok(CopiedFile::new(to.dir, to.name, offset, crc.finalize()))
}

/// Reads a whole file, from the device if possible, and returns its length and checksum.
///
/// # Errors
/// `Io`.
pub(crate) fn checksum(at: FileLocation<'_>) -> Result<CopiedFile> {
    let (file, len) = at.open()?;
    // If this fails, so does the same call in the final verification, which reports it.
    file.bypass_cache();
    let mut crc = crc32fast::Hasher::new();
    let mut chunk = buffer_for(len);
    let mut offset = 0;
    loop {
        let got = at.read(&*file, &mut chunk, offset)?;
        crc.update(&chunk[..got]);
        offset += got as u64;
        if got < chunk.len() {
            return Ok(CopiedFile::new(at.dir, at.name, offset, crc.finalize()));
        }
    }
}

/// A read buffer for a file of `len` bytes. A store of many groups has thousands of small files.
fn buffer_for(len: u64) -> Vec<u8> {
    vec![0; usize::try_from(len.saturating_add(PAGE)).map_or(CHUNK, |len| len.min(CHUNK))]
}

/// Writes a file through `fill`, syncs it and renames it into place. On failure, the temporary file
/// is removed. The caller must sync the directory.
///
/// # Errors
/// `Io`, `Full`, and any error from `fill`.
pub(crate) fn write_atomically(
    at: FileLocation<'_>,
    fill: &mut dyn FnMut(&dyn File) -> Result<()>,
) -> Result<()> {
    let FileLocation { fs, dir, name } = at;
    let wrap = |e| at.error("write", e);
    let (in_dir, unfinished) = unfinished(dir, name);
    debug_assert_ne!((in_dir, &*unfinished), (dir, name), "a partial copy has its final name");
    // DURABILITY: no directory sync, because nothing depends on the temporary name.
    match fs.unlink(in_dir, &unfinished) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(wrap(e)),
        _ => {}
    }
    let file = fs.create(in_dir, &unfinished).map_err(wrap)?;
    let written = fill(&*file).and_then(|()| {
        // DURABILITY: the contents must be durable before the rename.
        file.sync().map_err(wrap)?;
        // A copy is cold data, and a container is charged for its page cache.
        file.evict();
        fs.rename((in_dir, &unfinished), (dir, name)).map_err(wrap)
    });
    if written.is_err() {
        // The first error is reported, and the next attempt removes a leftover.
        let _ = fs.unlink(in_dir, &unfinished);
    }
    written
}

/// Returns whether two files have identical contents.
///
/// # Errors
/// `Io`.
pub(crate) fn have_same_contents(a: FileLocation<'_>, b: FileLocation<'_>) -> Result<bool> {
    let (file, len) = a.open()?;
    let (other, other_len) = b.open()?;
    if len != other_len {
        return Ok(false);
    }
    let mut left = vec![0; CHUNK];
    let mut right = vec![0; CHUNK];
    let mut offset = 0;
    while offset < len {
        let got = a.read(&*file, &mut left, offset)?;
        let there = b.read(&*other, &mut right, offset)?;
        if got == 0 || left[..got] != right[..there] {
            return Ok(false);
        }
        offset += got as u64;
    }
    Ok(true)
}

/// Returns the directory and name for the temporary file. `snapshots/` and `quarantine/` may be on
/// a different file system than `tmp/`, and a rename cannot cross file systems.
fn unfinished(dir: Dir, name: &str) -> (Dir, String) {
    match dir {
        Dir::Snapshots => (dir, unfinished_name(name, 0)),
        Dir::Quarantine => (dir, format!("copy-{name}")),
        Dir::Root | Dir::Tmp => (Dir::Tmp, format!("copy-{name}")),
    }
}
