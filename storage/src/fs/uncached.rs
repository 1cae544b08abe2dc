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

use super::{Access, Dir, DirEntry, File, Fs, LockState, forward::forward};

/// Wraps `fs` so that every file opened with [`Access::Read`] [bypasses the page
/// cache](File::bypass_cache), if it can. A full verification and a repair do this themselves.
#[must_use]
pub(crate) fn uncached(fs: Arc<dyn Fs>) -> Arc<dyn Fs> {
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

    forward! {
        fs:
        fn root(&self) -> &Path;
        fn is_part(&self) -> bool;
        fn make_dirs(&self) -> io::Result<()>;
        fn list(&self, dir: Dir) -> io::Result<Vec<DirEntry>>;
        fn create(&self, dir: Dir, name: &str) -> io::Result<Arc<dyn File>>;
        fn rename(&self, from: (Dir, &str), to: (Dir, &str)) -> io::Result<()>;
        fn link(&self, from: (Dir, &str), to: (Dir, &str)) -> io::Result<()>;
        fn unlink(&self, dir: Dir, name: &str) -> io::Result<()>;
        fn sync_dir(&self, dir: Dir) -> io::Result<()>;
        fn check_sync(&self, weak: bool) -> io::Result<()>;
        fn lock(&self) -> io::Result<Box<dyn Any + Send + Sync>>;
        fn lock_holder(&self) -> Option<String>;
        fn lock_state(&self) -> LockState;
        fn pin(&self) -> io::Result<Box<dyn Any + Send + Sync>>;
        fn is_pinned(&self) -> bool;
        fn close_idle(&self);
        fn free_space(&self) -> io::Result<u64>;
        fn is_out_of_inodes(&self) -> bool;
        fn free_space_in(&self, dir: Dir) -> io::Result<u64>;
        fn rename_space(&self) -> u64;
        fn has_reflinks(&self) -> bool;
        fn block(&self) -> u64;
        fn random(&self) -> io::Result<u64>;
        fn now(&self) -> Duration;
        fn wait(&self, pause: Duration);
    }
}
