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
/// `P` is a reference or a pointer to the wrapped file system.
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

    forward! { fs: directory, rename, unlink }
    forward!(fs.create(dir: Dir, name: &str) -> io::Result<Arc<dyn File>>);
    forward!(fs.link(from: (Dir, &str), to: (Dir, &str)) -> io::Result<()>);
}
