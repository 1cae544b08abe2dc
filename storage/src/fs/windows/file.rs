//! Open files on Windows.
//!
//! Built on std, [`system`] and [`map`].
//!
//! Windows serializes the calls on one handle, so a read could wait ten milliseconds for a sync. A
//! writable file therefore has up to three handles: for writes, reads and syncs. The last two are
//! opened on first use.

use std::{
    fs, io,
    io::ErrorKind,
    os::windows::fs::{FileExt, MetadataExt, OpenOptionsExt},
    path::Path,
    sync::OnceLock,
};

use bytes::Bytes;
use windows_sys::Win32::{
    Foundation::{GENERIC_READ, GENERIC_WRITE},
    Storage::FileSystem::{FILE_ATTRIBUTE_REPARSE_POINT, FILE_FLAG_OPEN_REPARSE_POINT},
};

use super::system;
use crate::fs::{Access, File, map, not_regular, read_until_eof};

/// An open file.
#[derive(Debug)]
pub(super) struct DiskFile {
    access: Access,
    /// The original handle. Used for writes if the file is writable, and otherwise for reads.
    first: fs::File,
    /// Holds `None` if there is no second handle, for example because the file was already
    /// unlinked.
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
        read_until_eof(buf, offset, |rest, at| file.seek_read(rest, at))
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<usize> {
        self.writer()?.seek_write(buf, offset)
    }

    fn sync(&self) -> io::Result<()> {
        // DURABILITY: `FlushFileBuffers` writes the file's length and its cached data from all
        // handles, and flushes the drive's cache. It is never retried.
        self.syncer()?.sync_all()
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.reader().metadata()?.len())
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        if len == 0 {
            return Ok(());
        }
        // Setting the length reserves the space. Unwritten ranges read as zeros.
        let file = self.writer()?;
        if file.metadata()?.len() < len { file.set_len(len) } else { Ok(()) }
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.writer()?.set_len(len)
    }

    fn map(&self) -> io::Result<Option<Bytes>> {
        map::map(self.reader(), None, &self.maps)
    }

    fn is_sole(&self) -> io::Result<bool> {
        Ok(self.maps.is_empty() && system::links(&self.first)? == 1)
    }
}

/// Opens an existing regular file.
pub(super) fn open(path: &Path, access: Access) -> io::Result<fs::File> {
    // Check the type first, because a directory cannot be opened this way. Check it again on the
    // handle, because the file may be replaced in between.
    let found = fs::symlink_metadata(path)?;
    only_regular(found.file_type())?;
    // Some reparse points, such as deduplicated files, are not links and must be followed.
    let plain = found.file_attributes() & FILE_ATTRIBUTE_REPARSE_POINT == 0;
    let flags = if plain { FILE_FLAG_OPEN_REPARSE_POINT } else { 0 };
    let mut options = fs::OpenOptions::new();
    options.read(true).write(access == Access::ReadWrite).custom_flags(flags);
    regular(options.open(path)?)
}

/// Fails unless `file` is a regular file.
pub(super) fn regular(file: fs::File) -> io::Result<fs::File> {
    only_regular(file.metadata()?.file_type())?;
    Ok(file)
}

fn only_regular(kind: fs::FileType) -> io::Result<()> {
    if kind.is_file() {
        return Ok(());
    }
    Err(not_regular(if kind.is_dir() { "a directory" } else { "a link" }))
}
