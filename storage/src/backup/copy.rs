//! Files that are copied or written anew: under another name first, then synced, then renamed.
//!
//! Above: `backup`, `repair`. Below: `fs`. Memory is one buffer.
//! INVARIANT: a file has its name only once its bytes are durable, so a name never stands for half a
//! copy. The name itself is durable when the caller has synced the directory.
//! What has the name already is replaced: whoever minds asks [`exists`] and [`have_same_contents`] first.

use std::{io, path::PathBuf, sync::Arc};

use crate::{
    batch::is_zero,
    error::{Error, Result},
    fs::{Access, Dir, File, Fs, read_full, write_full},
    layout::unfinished_name,
};

/// Bytes copied at once.
const CHUNK: usize = 1 << 20;
const PAGE: u64 = 4096;

/// A file: where, in which directory, and its name.
pub(crate) type FileLocation<'a> = (&'a dyn Fs, Dir, &'a str);

/// Where a file is, for messages.
pub(crate) fn path((fs, dir, name): FileLocation<'_>) -> PathBuf {
    fs.root().join(dir.name()).join(name)
}

/// A file to be read, and its length.
///
/// # Errors
/// `Io`.
pub(crate) fn open(at: FileLocation<'_>) -> Result<(Arc<dyn File>, u64)> {
    let (fs, dir, name) = at;
    let file = fs.open(dir, name, Access::Read).map_err(|e| Error::io("open", path(at), e))?;
    let len = file.len().map_err(|e| Error::io("stat", path(at), e))?;
    Ok((file, len))
}

/// What was copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CopyResult {
    pub(crate) len: u64,
    pub(crate) crc: u32,
}

/// Copies a file; what lies beyond `end`, where one is given, as zeros to the end of
/// the page and one page more. Holes stay holes. The name is not durable yet.
///
/// # Errors
/// `Io`, `Full`.
pub(crate) fn copy(
    from: FileLocation<'_>,
    to: FileLocation<'_>,
    end: Option<u64>,
) -> Result<CopyResult> {
    let (file, len) = open(from)?;
    let (mut crc, mut offset) = (crc32fast::Hasher::new(), 0);
    let mut chunk = buffer_for(len);
    write_atomically(to, &mut |out| {
        let mut put = |bytes: &[u8], last: bool| -> Result<u64> {
            crc.update(bytes);
            // The end is written also where it is zeros, so that the file gets its length.
            if last || !is_zero(bytes) {
                write_full(out, bytes, offset).map_err(|e| Error::io("copy to", path(to), e))?;
            }
            offset += bytes.len() as u64;
            Ok(offset)
        };
        let mut at = 0;
        loop {
            let left = end.map_or(u64::MAX, |end| end.saturating_sub(at));
            let want = usize::try_from(left).unwrap_or(usize::MAX).min(chunk.len());
            let got = read_full(&*file, &mut chunk[..want], at)
                .map_err(|e| Error::io("read", path(from), e))?;
            at = put(&chunk[..got], got < want || at + got as u64 >= len)?;
            if got < want || want == 0 {
                break;
            }
        }
        if end.is_some() {
            let zeros = usize::try_from(at.next_multiple_of(PAGE) + PAGE - at).unwrap_or(0);
            put(&vec![0; zeros], true)?;
        }
        Ok(())
    })?;
    Ok(CopyResult { len: offset, crc: crc.finalize() })
}

/// Reads a whole file and returns its length and checksum.
///
/// # Errors
/// `Io`.
pub(crate) fn checksum(at: FileLocation<'_>) -> Result<CopyResult> {
    let (file, len) = open(at)?;
    let (mut crc, mut chunk, mut offset) = (crc32fast::Hasher::new(), buffer_for(len), 0);
    loop {
        let got =
            read_full(&*file, &mut chunk, offset).map_err(|e| Error::io("read", path(at), e))?;
        crc.update(&chunk[..got]);
        offset += got as u64;
        if got < chunk.len() {
            return Ok(CopyResult { len: offset, crc: crc.finalize() });
        }
    }
}

/// A read buffer for a file of `len` bytes. A store of many groups has thousands of small files.
fn buffer_for(len: u64) -> Vec<u8> {
    vec![0; usize::try_from(len.saturating_add(PAGE)).map_or(CHUNK, |len| len.min(CHUNK))]
}

/// Writes a file. The name is not durable yet. Where that fails, nothing is left of it.
///
/// # Errors
/// `Io`, `Full`, and those of `fill`.
pub(crate) fn write_atomically(
    at: FileLocation<'_>,
    fill: &mut dyn FnMut(&dyn File) -> Result<()>,
) -> Result<()> {
    let (fs, dir, name) = at;
    let wrap = |e| Error::io("write", path(at), e);
    let (in_dir, unfinished) = unfinished(dir, name);
    // DURABILITY: none needed: nobody relies on the name of an unfinished file.
    match fs.unlink(in_dir, &unfinished) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(wrap(e)),
        _ => {}
    }
    let file = fs.create(in_dir, &unfinished).map_err(wrap)?;
    let written = fill(&*file).and_then(|()| {
        // DURABILITY: the bytes, before the file gets its name.
        file.sync().map_err(wrap)?;
        fs.rename((in_dir, &unfinished), (dir, name)).map_err(wrap)
    });
    if written.is_err() {
        let _ = fs.unlink(in_dir, &unfinished);
    }
    written
}

/// Whether the name is taken.
///
/// # Errors
/// `Io`.
pub(crate) fn exists(at: FileLocation<'_>) -> Result<bool> {
    match open(at) {
        Err(e) if e.is_not_found() => Ok(false),
        other => other.map(|_| true),
    }
}

/// Whether two files hold the same bytes.
///
/// # Errors
/// `Io`.
pub(crate) fn have_same_contents(a: FileLocation<'_>, b: FileLocation<'_>) -> Result<bool> {
    let ((file, len), (other, other_len)) = (open(a)?, open(b)?);
    if len != other_len {
        return Ok(false);
    }
    let read = |at, file: &dyn File, chunk: &mut [u8], offset| {
        read_full(file, chunk, offset).map_err(|e| Error::io("read", path(at), e))
    };
    let (mut left, mut right) = (vec![0; CHUNK], vec![0; CHUNK]);
    let mut offset = 0;
    while offset < len {
        let got = read(a, &*file, &mut left, offset)?;
        let there = read(b, &*other, &mut right, offset)?;
        if got == 0 || left[..got] != right[..there] {
            return Ok(false);
        }
        offset += got as u64;
    }
    Ok(true)
}

/// Where a file is made and what it is called until then. `snapshots/` and `quarantine/` may lie on
/// another disk than `tmp/`, and no file can be renamed from one disk to another.
fn unfinished(dir: Dir, name: &str) -> (Dir, String) {
    match dir {
        Dir::Snapshots => (dir, unfinished_name(name, 0)),
        Dir::Quarantine => (dir, format!("copy-{name}")),
        Dir::Root | Dir::Tmp => (Dir::Tmp, format!("copy-{name}")),
    }
}
