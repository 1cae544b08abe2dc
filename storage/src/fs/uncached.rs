//! An [`Fs`] wrapper whose read-only files are read from the device.
//!
//! A sector can go bad while its page is cached, and the page may stay cached until the next
//! reboot. A check that reads it learns nothing about the disk. The page is not evicted, because it
//! may be the last good copy.

use std::{
    any::Any,
    fmt, io,
    ops::Deref,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use super::{Access, Dir, DirEntry, File, Fs, LockState};

/// Wraps `fs` so that every file opened with [`Access::Read`] [bypasses the page
/// cache](File::bypass_cache), if it can. A full verification and a repair do this themselves.
#[must_use]
pub fn uncached(fs: Arc<dyn Fs>) -> Arc<dyn Fs> {
    Arc::new(Uncached::new(fs))
}

/// See [`uncached()`]. `P` is a reference or a pointer to the wrapped file system.
#[derive(Debug)]
pub(crate) struct Uncached<P> {
    fs: P,
    has_used_cache: AtomicBool,
}

impl<P> Uncached<P> {
    pub(crate) const fn new(fs: P) -> Self {
        Self { fs, has_used_cache: AtomicBool::new(false) }
    }

    /// Returns whether any file could not bypass the page cache.
    pub(crate) fn has_used_cache(&self) -> bool {
        self.has_used_cache.load(Relaxed)
    }
}

impl<P: Deref<Target: Fs> + Send + Sync + fmt::Debug> Fs for Uncached<P> {
    fn open(&self, dir: Dir, name: &str, access: Access) -> io::Result<Arc<dyn File>> {
        let file = self.fs.open(dir, name, access)?;
        if access == Access::Read && !file.bypass_cache() {
            self.has_used_cache.store(true, Relaxed);
        }
        Ok(file)
    }

    fn root(&self) -> &Path {
        self.fs.root()
    }

    fn is_part(&self) -> bool {
        self.fs.is_part()
    }

    fn make_dirs(&self) -> io::Result<()> {
        self.fs.make_dirs()
    }

    fn list(&self, dir: Dir) -> io::Result<Vec<DirEntry>> {
        self.fs.list(dir)
    }

    fn create(&self, dir: Dir, name: &str) -> io::Result<Arc<dyn File>> {
        self.fs.create(dir, name)
    }

    fn rename(&self, from: (Dir, &str), to: (Dir, &str)) -> io::Result<()> {
        self.fs.rename(from, to)
    }

    fn link(&self, from: (Dir, &str), to: (Dir, &str)) -> io::Result<()> {
        self.fs.link(from, to)
    }

    fn unlink(&self, dir: Dir, name: &str) -> io::Result<()> {
        self.fs.unlink(dir, name)
    }

    fn sync_dir(&self, dir: Dir) -> io::Result<()> {
        // DURABILITY: forwards the caller's sync.
        self.fs.sync_dir(dir)
    }

    fn check_sync(&self, weak: bool) -> io::Result<()> {
        self.fs.check_sync(weak)
    }

    fn lock(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
        self.fs.lock()
    }

    fn lock_holder(&self) -> Option<String> {
        self.fs.lock_holder()
    }

    fn lock_state(&self) -> LockState {
        self.fs.lock_state()
    }

    fn pin(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
        self.fs.pin()
    }

    fn is_pinned(&self) -> bool {
        self.fs.is_pinned()
    }

    fn close_idle(&self) {
        self.fs.close_idle();
    }

    fn free_space(&self) -> io::Result<u64> {
        self.fs.free_space()
    }

    fn is_out_of_inodes(&self) -> bool {
        self.fs.is_out_of_inodes()
    }

    fn free_space_in(&self, dir: Dir) -> io::Result<u64> {
        self.fs.free_space_in(dir)
    }

    fn rename_space(&self) -> u64 {
        self.fs.rename_space()
    }

    fn block(&self) -> u64 {
        self.fs.block()
    }

    fn random(&self) -> io::Result<u64> {
        self.fs.random()
    }

    fn now(&self) -> Duration {
        self.fs.now()
    }

    fn wait(&self, pause: Duration) {
        self.fs.wait(pause);
    }
}
