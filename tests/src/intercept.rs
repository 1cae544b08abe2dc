//! A file system that runs a hook before each call and then forwards the call to another one.
//!
//! The hook can count, delay or fail the call. It runs on the caller's thread and holds no lock.

use std::{any::Any, fmt, io, path::Path, sync::Arc, time::Duration};

use bytes::Bytes;
use hardlog::fs::{Access, Dir, File, Found, Fs, LockState};

/// The kind of an intercepted call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallKind {
    /// Reads from a file.
    Read,
    /// Writes to a file.
    Write,
    /// Syncs a file or a directory.
    Sync,
    /// Creates, renames, links, deletes or resizes a file.
    Modify,
    /// Any other system call. It changes nothing in the directory.
    Query,
    /// The directory lock is about to be released.
    Unlock,
}

#[derive(Clone)]
struct Hook(Arc<dyn Fn(CallKind) -> io::Result<()> + Send + Sync>);

impl fmt::Debug for Hook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Hook")
    }
}

/// A file system or a file whose calls pass through a hook.
#[derive(Clone, Debug)]
pub struct Intercepted<T: ?Sized = dyn Fs> {
    inner: Arc<T>,
    hook: Hook,
}

impl Intercepted {
    /// Wraps `inner`. If `hook` returns an error, the call fails with it and is not forwarded.
    #[must_use]
    pub fn new(
        inner: impl Fs + 'static,
        hook: impl Fn(CallKind) -> io::Result<()> + Send + Sync + 'static,
    ) -> Self {
        Self { inner: Arc::new(inner), hook: Hook(Arc::new(hook)) }
    }

    fn wrap(&self, inner: Arc<dyn File>) -> Arc<dyn File> {
        Arc::new(Intercepted { inner, hook: self.hook.clone() })
    }
}

impl<T: ?Sized> Intercepted<T> {
    fn pass(&self, kind: CallKind) -> io::Result<&T> {
        (self.hook.0)(kind).map(|()| &*self.inner)
    }

    /// Runs the hook for a query that cannot fail.
    fn query(&self) -> &T {
        self.pass(CallKind::Query).unwrap_or(&self.inner)
    }
}

struct LockGuard {
    _inner: Box<dyn Any + Send + Sync>,
    hook: Hook,
}

impl Drop for LockGuard {
    fn drop(&mut self) {
        let _ = (self.hook.0)(CallKind::Unlock);
    }
}

impl Fs for Intercepted {
    fn root(&self) -> &Path {
        self.inner.root()
    }

    fn make_dirs(&self) -> io::Result<()> {
        self.pass(CallKind::Modify)?.make_dirs()
    }

    fn list(&self, dir: Dir) -> io::Result<Vec<Found>> {
        self.pass(CallKind::Query)?.list(dir)
    }

    fn open(&self, dir: Dir, name: &str, access: Access) -> io::Result<Arc<dyn File>> {
        self.pass(CallKind::Query)?.open(dir, name, access).map(|file| self.wrap(file))
    }

    fn create(&self, dir: Dir, name: &str) -> io::Result<Arc<dyn File>> {
        self.pass(CallKind::Modify)?.create(dir, name).map(|file| self.wrap(file))
    }

    fn rename(&self, from: (Dir, &str), to: (Dir, &str)) -> io::Result<()> {
        self.pass(CallKind::Modify)?.rename(from, to)
    }

    fn link(&self, from: (Dir, &str), to: (Dir, &str)) -> io::Result<()> {
        self.pass(CallKind::Modify)?.link(from, to)
    }

    fn unlink(&self, dir: Dir, name: &str) -> io::Result<()> {
        self.pass(CallKind::Modify)?.unlink(dir, name)
    }

    fn sync_dir(&self, dir: Dir) -> io::Result<()> {
        // DURABILITY: forwards the caller's sync.
        self.pass(CallKind::Sync)?.sync_dir(dir)
    }

    fn check_sync(&self, weak: bool) -> io::Result<()> {
        self.inner.check_sync(weak)
    }

    fn lock(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
        let inner = self.pass(CallKind::Query)?.lock()?;
        Ok(Box::new(LockGuard { _inner: inner, hook: self.hook.clone() }))
    }

    fn lock_holder(&self) -> Option<String> {
        self.query().lock_holder()
    }

    fn lock_state(&self) -> LockState {
        self.query().lock_state()
    }

    fn pin(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
        self.pass(CallKind::Query)?.pin()
    }

    fn is_pinned(&self) -> bool {
        self.query().is_pinned()
    }

    fn close_idle(&self) {
        self.inner.close_idle();
    }

    fn free_space(&self) -> io::Result<u64> {
        self.pass(CallKind::Query)?.free_space()
    }

    fn free_space_in(&self, dir: Dir) -> io::Result<u64> {
        self.pass(CallKind::Query)?.free_space_in(dir)
    }

    fn block(&self) -> u64 {
        self.inner.block()
    }

    fn random(&self) -> io::Result<u64> {
        self.pass(CallKind::Query)?.random()
    }

    fn now(&self) -> Duration {
        self.inner.now()
    }

    fn wait(&self, pause: Duration) {
        self.inner.wait(pause);
    }
}

impl File for Intercepted<dyn File> {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.pass(CallKind::Read)?.read_at(buf, offset)
    }

    fn read_direct(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.pass(CallKind::Read)?.read_direct(buf, offset)
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<usize> {
        self.pass(CallKind::Write)?.write_at(buf, offset)
    }

    fn sync(&self) -> io::Result<()> {
        // DURABILITY: forwards the caller's sync.
        self.pass(CallKind::Sync)?.sync()
    }

    fn write_back(&self, offset: u64, len: u64) {
        self.query().write_back(offset, len);
    }

    fn len(&self) -> io::Result<u64> {
        self.pass(CallKind::Query)?.len()
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.pass(CallKind::Modify)?.allocate(len)
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.pass(CallKind::Modify)?.truncate(len)
    }

    fn allocated(&self) -> io::Result<u64> {
        self.pass(CallKind::Query)?.allocated()
    }

    fn map(&self) -> io::Result<Option<Bytes>> {
        self.pass(CallKind::Query)?.map()
    }

    fn written(&self) -> io::Result<Option<u64>> {
        self.inner.written()
    }

    fn is_sole(&self) -> io::Result<bool> {
        self.pass(CallKind::Query)?.is_sole()
    }

    fn rest(&self, dir: Dir, name: &str) {
        self.query().rest(dir, name);
    }

    fn hold(&self) -> io::Result<()> {
        self.inner.hold()
    }
}
