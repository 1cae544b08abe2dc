//! Open files on Windows.
//!
//! Above: [`super`]. Below: [`system`], [`map`], std.
//!
//! All calls on one handle wait for each other, also a read for a sync that takes the disk ten
//! milliseconds. So a file that is written has up to three handles: for writes, for reads, for syncs.
//! Those that are not needed are never opened.

use std::{
    fs, io,
    io::ErrorKind,
    os::windows::fs::{FileExt, MetadataExt, OpenOptionsExt},
    path::Path,
    sync::{
        Arc, OnceLock,
        atomic::{Ordering, fence},
    },
};

use bytes::Bytes;
use windows_sys::Win32::{
    Foundation::{GENERIC_READ, GENERIC_WRITE},
    Storage::FileSystem::{FILE_ATTRIBUTE_REPARSE_POINT, FILE_FLAG_OPEN_REPARSE_POINT},
};

use super::system;
use crate::fs::{Access, File, map};

/// An open file.
#[derive(Debug)]
pub(super) struct DiskFile {
    access: Access,
    /// The handle that it was opened with: for writes, if it may write, else for reads.
    first: fs::File,
    /// None where there is no second one to be had: the file lost its name before it was first read.
    reads: OnceLock<Option<fs::File>>,
    syncs: OnceLock<fs::File>,
    maps: map::Maps,
}

impl DiskFile {
    pub(super) fn new(first: fs::File, access: Access) -> Self {
        let maps = map::Maps::default();
        Self { access, first, reads: OnceLock::new(), syncs: OnceLock::new(), maps }
    }

    fn writer(&self) -> io::Result<&fs::File> {
        match self.access {
            Access::Read => Err(ErrorKind::PermissionDenied.into()),
            Access::ReadWrite => Ok(&self.first),
        }
    }

    fn reader(&self) -> &fs::File {
        let second = || match self.access {
            Access::Read => None,
            Access::ReadWrite => system::open_again(&self.first, GENERIC_READ).ok(),
        };
        self.reads.get_or_init(second).as_ref().unwrap_or(&self.first)
    }

    fn syncer(&self) -> io::Result<&fs::File> {
        if let Some(file) = self.syncs.get() {
            return Ok(file);
        }
        match system::open_again(&self.first, GENERIC_WRITE) {
            Ok(file) => Ok(self.syncs.get_or_init(|| file)),
            Err(_) if self.access == Access::ReadWrite => Ok(&self.first),
            Err(error) => Err(error),
        }
    }
}

impl File for DiskFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let file = self.reader();
        // A read may stop short in front of a sector that cannot be read. Asked again, the system says
        // so; a caller that took the short read for the end of the file would take damage for a torn
        // tail.
        let mut done = 0;
        while let Some(rest) = buf.get_mut(done..).filter(|rest| !rest.is_empty()) {
            match file.seek_read(rest, offset.saturating_add(done as u64))? {
                0 => break,
                len => done += len,
            }
        }
        Ok(done)
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<usize> {
        self.writer()?.seek_write(buf, offset)
    }

    fn sync(&self) -> io::Result<()> {
        // DURABILITY: FlushFileBuffers, which writes all that the system keeps of the file, through
        // whichever handle it came, with its length, and empties the disk's own cache. Never repeated.
        self.syncer()?.sync_all()
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.reader().metadata()?.len())
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        if len == 0 {
            return Ok(());
        }
        // The length reserves the space. What was never written reads as zeros.
        let file = self.writer()?;
        if file.metadata()?.len() < len { file.set_len(len) } else { Ok(()) }
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.writer()?.set_len(len)
    }

    fn map(&self) -> io::Result<Option<Bytes>> {
        map::map(self.reader(), &self.maps).map(Some)
    }

    fn is_sole(&self) -> io::Result<bool> {
        let unmapped = Arc::strong_count(&self.maps) == 1;
        // Whoever read through a map did so before it was counted out.
        fence(Ordering::Acquire);
        Ok(unmapped && system::links(&self.first)? == 1)
    }
}

/// Opens an existing regular file.
pub(super) fn open(path: &Path, access: Access) -> io::Result<fs::File> {
    // Looked at first because a directory cannot be opened like this; looked at again below because the
    // name may stand for something else by then.
    let found = fs::symlink_metadata(path)?;
    only_regular(found.file_type())?;
    // A file may be a reparse point and no link, for example one whose equal blocks are shared: what it
    // holds is read through it.
    let plain = found.file_attributes() & FILE_ATTRIBUTE_REPARSE_POINT == 0;
    let flags = if plain { FILE_FLAG_OPEN_REPARSE_POINT } else { 0 };
    let mut options = fs::OpenOptions::new();
    options.read(true).write(access == Access::ReadWrite).custom_flags(flags);
    regular(options.open(path)?)
}

/// Refuses a handle of anything but a regular file.
pub(super) fn regular(file: fs::File) -> io::Result<fs::File> {
    only_regular(file.metadata()?.file_type())?;
    Ok(file)
}

fn only_regular(kind: fs::FileType) -> io::Result<()> {
    let what = match kind {
        kind if kind.is_file() => return Ok(()),
        kind if kind.is_dir() => "a directory",
        _ => "a link",
    };
    Err(io::Error::new(ErrorKind::InvalidInput, format!("{what}, not a regular file")))
}
