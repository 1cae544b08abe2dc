//! Presents a chosen set of files as the root of a log directory, so that an assessment can read the
//! directory as it once was, or as it is about to be. Nothing can be written through it.

use std::{
    any::Any,
    collections::BTreeMap,
    io::{self, ErrorKind},
    path::Path,
    sync::Arc,
    time::Duration,
};

use crate::fs::{
    Access, Dir, DirEntry, File, Fs, Kind,
    forward::{forward, read_only},
};

/// The directory and the name under which each file of an overlay's root is stored.
pub(crate) type RootFiles = BTreeMap<String, (Dir, String)>;

/// A read-only view of `fs` in which the root consists of `files`.
#[derive(Debug)]
pub(crate) struct Overlay<'a> {
    pub(crate) fs: &'a dyn Fs,
    pub(crate) files: &'a RootFiles,
}

impl Fs for Overlay<'_> {
    fn list(&self, dir: Dir) -> io::Result<Vec<DirEntry>> {
        let entry = |name: &String| {
            let len = self.open(dir, name, Access::Read)?.len()?;
            Ok(DirEntry { name: name.clone(), kind: Kind::File, len })
        };
        if dir == Dir::Root { self.files.keys().map(entry).collect() } else { self.fs.list(dir) }
    }

    fn open(&self, dir: Dir, name: &str, access: Access) -> io::Result<Arc<dyn File>> {
        if access != Access::Read {
            return Err(ErrorKind::ReadOnlyFilesystem.into());
        }
        if dir != Dir::Root {
            return self.fs.open(dir, name, access);
        }
        let (dir, name) = self.files.get(name).ok_or(ErrorKind::NotFound)?;
        self.fs.open(*dir, name, access)
    }

    fn lock_holder(&self) -> Option<String> {
        None
    }

    read_only!(Fs);
    forward! { fs: root, free_space, random, now }
}
