//! A file system that runs a hook before each call and then forwards the call to another one.
//!
//! The hook can count, delay or fail the call. It runs on the caller's thread and holds no lock.
//!
//! The file system can also omit a sync and report success ([`Skip`]). Negative controls use that
//! to show that each sync of a backup, repair or recovery is needed.

use std::{
    any::Any,
    fmt, io,
    mem::DropGuard,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use hardlog::fs::{Access, Dir, DirEntry, File, Fs, LockState};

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

/// The sync to omit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Skip {
    /// Omit no sync.
    Nothing,
    /// The syncs of each newly created file whose name has this prefix and suffix.
    File(&'static str, &'static str),
    /// The nth sync of this directory, counted from 0.
    Names(Dir, u64),
    /// Every sync of this directory.
    AllNames(Dir),
    /// Every sync.
    All,
}

/// An intercepted call, with the details that some hooks need.
#[derive(Clone, Copy)]
enum Call<'a> {
    /// A file's sync. The name is known only if this handle created the file.
    SyncFile {
        created_as: Option<&'a str>,
    },
    SyncDir(Dir),
    Link,
    Pin,
    Other(CallKind),
}

impl Call<'_> {
    fn kind(self) -> CallKind {
        match self {
            Self::SyncFile { .. } | Self::SyncDir(_) => CallKind::Sync,
            Self::Link => CallKind::Modify,
            Self::Pin => CallKind::Query,
            Self::Other(kind) => kind,
        }
    }
}

/// What happens to a call that its hook does not fail. Only a sync can be omitted.
enum Action {
    Forward,
    Omit,
}

type HookFn = dyn Fn(Call<'_>) -> io::Result<Action> + Send + Sync;

#[derive(Clone)]
struct Hook(Arc<HookFn>);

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
    /// The name under which this handle created its file.
    created_as: Option<String>,
}

impl Intercepted {
    /// Wraps `inner`. If `hook` returns an error, the call fails with it and is not forwarded.
    #[must_use]
    pub fn new(
        inner: impl Fs + 'static,
        hook: impl Fn(CallKind) -> io::Result<()> + Send + Sync + 'static,
    ) -> Self {
        Self::with_hook(inner, move |call| hook(call.kind()).map(|()| Action::Forward))
    }

    /// Wraps `inner` in a file system that omits the sync `skip` and has no hard links, so that
    /// files must be copied and synced.
    #[must_use]
    pub fn skipping(inner: impl Fs + 'static, skip: Skip) -> Self {
        let dir_syncs = AtomicU64::new(0);
        Self::with_hook(inner, move |call| {
            let is_omitted = match (call, skip) {
                (Call::Link, _) => return Err(io::ErrorKind::Unsupported.into()),
                (Call::SyncFile { created_as: Some(name) }, Skip::File(prefix, suffix)) => {
                    name.starts_with(prefix) && name.ends_with(suffix)
                }
                (Call::SyncDir(dir), Skip::Names(of, nth)) if dir == of => {
                    dir_syncs.fetch_add(1, Ordering::Relaxed) == nth
                }
                (Call::SyncDir(dir), Skip::AllNames(of)) => dir == of,
                (_, Skip::All) => true,
                _ => false,
            };
            Ok(if is_omitted { Action::Omit } else { Action::Forward })
        })
    }

    /// Wraps `inner` in a file system without pins, so that the writer does not notice a backup.
    #[must_use]
    pub fn without_pins(inner: impl Fs + 'static) -> Self {
        Self::with_hook(inner, |call| match call {
            Call::Pin => Err(io::ErrorKind::Unsupported.into()),
            _ => Ok(Action::Forward),
        })
    }

    fn with_hook(
        inner: impl Fs + 'static,
        hook: impl Fn(Call<'_>) -> io::Result<Action> + Send + Sync + 'static,
    ) -> Self {
        Self { inner: Arc::new(inner), hook: Hook(Arc::new(hook)), created_as: None }
    }

    fn wrap(&self, inner: Arc<dyn File>, created_as: Option<&str>) -> Arc<dyn File> {
        let created_as = created_as.map(str::to_owned);
        Arc::new(Intercepted { inner, hook: self.hook.clone(), created_as })
    }
}

impl<T: ?Sized> Intercepted<T> {
    fn pass(&self, kind: CallKind) -> io::Result<&T> {
        (self.hook.0)(Call::Other(kind)).map(|_| &*self.inner)
    }

    /// Runs the hook for a query that cannot fail.
    fn query(&self) -> &T {
        self.pass(CallKind::Query).unwrap_or(&self.inner)
    }
}

impl Fs for Intercepted {
    fn root(&self) -> &Path {
        self.inner.root()
    }

    fn make_dirs(&self) -> io::Result<()> {
        self.pass(CallKind::Modify)?.make_dirs()
    }

    fn list(&self, dir: Dir) -> io::Result<Vec<DirEntry>> {
        self.pass(CallKind::Query)?.list(dir)
    }

    fn open(&self, dir: Dir, name: &str, access: Access) -> io::Result<Arc<dyn File>> {
        self.pass(CallKind::Query)?.open(dir, name, access).map(|file| self.wrap(file, None))
    }

    fn create(&self, dir: Dir, name: &str) -> io::Result<Arc<dyn File>> {
        self.pass(CallKind::Modify)?.create(dir, name).map(|file| self.wrap(file, Some(name)))
    }

    fn rename(&self, from: (Dir, &str), to: (Dir, &str)) -> io::Result<()> {
        self.pass(CallKind::Modify)?.rename(from, to)
    }

    fn link(&self, from: (Dir, &str), to: (Dir, &str)) -> io::Result<()> {
        (self.hook.0)(Call::Link)?;
        self.inner.link(from, to)
    }

    fn unlink(&self, dir: Dir, name: &str) -> io::Result<()> {
        self.pass(CallKind::Modify)?.unlink(dir, name)
    }

    fn sync_dir(&self, dir: Dir) -> io::Result<()> {
        // DURABILITY: forwards the caller's sync, unless a negative control omits it.
        match (self.hook.0)(Call::SyncDir(dir))? {
            Action::Forward => self.inner.sync_dir(dir),
            Action::Omit => Ok(()),
        }
    }

    fn check_sync(&self, weak: bool) -> io::Result<()> {
        self.inner.check_sync(weak)
    }

    fn lock(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
        let inner = self.pass(CallKind::Query)?.lock()?;
        let hook = self.hook.clone();
        Ok(Box::new(DropGuard::new(inner, move |_held| {
            let _ = hook.0(Call::Other(CallKind::Unlock));
        })))
    }

    fn lock_holder(&self) -> Option<String> {
        self.query().lock_holder()
    }

    fn lock_state(&self) -> LockState {
        self.query().lock_state()
    }

    fn pin(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
        (self.hook.0)(Call::Pin)?;
        self.inner.pin()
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

    fn has_reflinks(&self) -> bool {
        self.inner.has_reflinks()
    }

    fn rename_space(&self) -> u64 {
        self.inner.rename_space()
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

    fn read_sectors(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.pass(CallKind::Read)?.read_sectors(buf, offset)
    }

    fn wait(&self, pause: Duration) {
        self.inner.wait(pause);
    }

    fn bypass_cache(&self) -> bool {
        self.inner.bypass_cache()
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<usize> {
        self.pass(CallKind::Write)?.write_at(buf, offset)
    }

    fn sync(&self) -> io::Result<()> {
        // DURABILITY: forwards the caller's sync, unless a negative control omits it.
        match (self.hook.0)(Call::SyncFile { created_as: self.created_as.as_deref() })? {
            Action::Forward => self.inner.sync(),
            Action::Omit => Ok(()),
        }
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

    fn is_deleted(&self) -> io::Result<bool> {
        self.pass(CallKind::Query)?.is_deleted()
    }

    fn inode(&self) -> io::Result<Option<(u64, u64)>> {
        self.pass(CallKind::Query)?.inode()
    }

    fn rest(&self, dir: Dir, name: &str) {
        self.query().rest(dir, name);
    }

    fn hold(&self) -> io::Result<()> {
        self.inner.hold()
    }
}
