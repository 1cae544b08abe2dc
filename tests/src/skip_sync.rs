//! A file system wrapper that silently omits one sync.
//!
//! Negative controls use it to show that each sync of a backup, repair or recovery is needed,
//! because the engine has no option to omit those. The omitted sync returns `Ok`, and all other
//! calls are passed to the simulated disk.

use std::{
    any::Any,
    io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use hardlog::fs::{Access, Dir, File, Found, Fs, LockState, sim::SimFs};

/// The sync to omit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Skip {
    /// Omit no sync.
    Nothing,
    /// The syncs of each newly created file whose name has this prefix and suffix.
    File(&'static str, &'static str),
    /// The nth sync of this directory, counted from 0.
    Names(Dir, u64),
}

/// A simulated disk that omits a sync.
#[derive(Debug)]
pub struct SyncSkippingFs {
    disk: SimFs,
    skip: Skip,
    /// Whether hard links are supported.
    links: bool,
    /// How often the directory in [`Skip::Names`] has been synced.
    synced: AtomicU64,
}

impl SyncSkippingFs {
    /// Wraps `disk`, without support for hard links.
    #[must_use]
    pub fn new(disk: &SimFs, skip: Skip) -> Self {
        Self { disk: disk.clone(), skip, links: false, synced: AtomicU64::new(0) }
    }

    /// Wraps `disk`, with support for hard links.
    #[must_use]
    pub fn with_links(disk: &SimFs, skip: Skip) -> Self {
        Self { links: true, ..Self::new(disk, skip) }
    }

    fn wrapped(&self, name: &str, file: Arc<dyn File>) -> Arc<dyn File> {
        let skipped = matches!(self.skip, Skip::File(begin, end)
            if name.starts_with(begin) && name.ends_with(end));
        if skipped { Arc::new(Unsynced(file)) } else { file }
    }
}

impl Fs for SyncSkippingFs {
    fn root(&self) -> &Path {
        self.disk.root()
    }

    fn make_dirs(&self) -> io::Result<()> {
        self.disk.make_dirs()
    }

    fn list(&self, dir: Dir) -> io::Result<Vec<Found>> {
        self.disk.list(dir)
    }

    fn open(&self, dir: Dir, name: &str, access: Access) -> io::Result<Arc<dyn File>> {
        self.disk.open(dir, name, access)
    }

    fn create(&self, dir: Dir, name: &str) -> io::Result<Arc<dyn File>> {
        self.disk.create(dir, name).map(|file| self.wrapped(name, file))
    }

    fn rename(&self, from: (Dir, &str), to: (Dir, &str)) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn link(&self, from: (Dir, &str), to: (Dir, &str)) -> io::Result<()> {
        if self.links { self.disk.link(from, to) } else { Err(io::ErrorKind::Unsupported.into()) }
    }

    fn unlink(&self, dir: Dir, name: &str) -> io::Result<()> {
        self.disk.unlink(dir, name)
    }

    fn sync_dir(&self, dir: Dir) -> io::Result<()> {
        match self.skip {
            Skip::Names(of, nth)
                if of == dir && self.synced.fetch_add(1, Ordering::Relaxed) == nth =>
            {
                Ok(())
            }
            _ => self.disk.sync_dir(dir),
        }
    }

    fn lock(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
        self.disk.lock()
    }

    fn lock_holder(&self) -> Option<String> {
        self.disk.lock_holder()
    }

    fn lock_state(&self) -> LockState {
        self.disk.lock_state()
    }

    fn free_space(&self) -> io::Result<u64> {
        self.disk.free_space()
    }

    fn random(&self) -> io::Result<u64> {
        self.disk.random()
    }

    fn now(&self) -> Duration {
        self.disk.now()
    }
}

/// A file whose sync does nothing.
#[derive(Debug)]
struct Unsynced(Arc<dyn File>);

impl File for Unsynced {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.0.read_at(buf, offset)
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<usize> {
        self.0.write_at(buf, offset)
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn write_back(&self, offset: u64, len: u64) {
        self.0.write_back(offset, len);
    }

    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.0.allocate(len)
    }

    fn map(&self) -> io::Result<Option<Bytes>> {
        self.0.map()
    }
}
