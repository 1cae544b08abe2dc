//! Presents a single segment file, under any name, as a log directory that contains only that
//! segment. This allows inspecting a file rescued from a disk or attached to a bug report.
//!
//! The wrapped [`Fs`] is the directory that holds the file. No other file in it is opened, and
//! nothing is written.

use std::{
    any::Any,
    io::{self, ErrorKind},
    path::Path,
    sync::Arc,
    time::Duration,
};

use super::hex::{read_front, second_copy};
use crate::{
    error::{Error, Result},
    fs::{
        Access, Dir, DirEntry, File, Fs, Kind, LockState,
        forward::{forward, read_only},
    },
    layout::{Classified, classify, segment_name},
    segment::header::{SEGMENT_MAGIC, SegmentHeader},
};

/// A read-only file system that exposes a single segment file as a log directory.
#[derive(Debug)]
pub struct SingleSegmentFs<F> {
    inner: F,
    /// The file's name in `inner`.
    name: String,
    /// The canonical segment name under which the file is exposed.
    called: String,
}

impl<F: Fs> SingleSegmentFs<F> {
    /// Wraps the file `name` in the root of `inner`. The segment id is taken from the header or, if
    /// that is unreadable, from the file name. If both fail, it is 1.
    ///
    /// # Errors
    /// `NotALog` if neither the name nor the contents identify a segment; `Io` if the file cannot
    /// be opened or read, or is not a regular file.
    pub fn new(inner: F, name: &str) -> Result<Self> {
        let path = inner.root().join(name);
        let file =
            inner.open(Dir::Root, name, Access::Read).map_err(|e| Error::io("open", &path, e))?;
        let front = read_front(&*file).map_err(|e| Error::io("read", &path, e))?;
        let has_magic = |copy: &[u8]| copy.starts_with(&SEGMENT_MAGIC);
        let id = match (SegmentHeader::decode(&front), classify(Dir::Root, name)) {
            (Ok(header), _) => header.id,
            (Err(_), Classified::Segment(id)) => id,
            // With the right magic, this is a segment whose header is corrupt or of a newer format.
            (Err(_), _) if has_magic(&front) || has_magic(second_copy(&front)) => 1,
            (Err(_), _) => return Err(Error::NotALog { path }),
        };
        Ok(Self { inner, name: name.to_owned(), called: segment_name(id) })
    }
}

impl<F: Fs> Fs for SingleSegmentFs<F> {
    fn is_part(&self) -> bool {
        true
    }

    fn list(&self, dir: Dir) -> io::Result<Vec<DirEntry>> {
        if dir != Dir::Root {
            return Err(ErrorKind::NotFound.into());
        }
        let len = self.inner.open(Dir::Root, &self.name, Access::Read)?.len()?;
        Ok(vec![DirEntry { name: self.called.clone(), kind: Kind::File, len }])
    }

    fn open(&self, dir: Dir, name: &str, access: Access) -> io::Result<Arc<dyn File>> {
        if dir != Dir::Root || name != self.called {
            return Err(ErrorKind::NotFound.into());
        }
        match access {
            Access::Read => self.inner.open(Dir::Root, &self.name, Access::Read),
            Access::ReadWrite => Err(ErrorKind::ReadOnlyFilesystem.into()),
        }
    }

    fn lock_holder(&self) -> Option<String> {
        None
    }

    read_only!(Fs);
    // If the file is in a log directory, a running process may be writing to it.
    forward! { inner.lock_state() -> LockState }
    forward! { inner: root, free_space, random, now }
}
