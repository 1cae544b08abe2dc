//! The fork handlers: they count the forks that have led to this process, and keep a child from
//! sharing its parent's locks.
//!
//! A lock belongs to an open file description, and lasts while any process has a descriptor of it.
//! A child that never calls exec would therefore keep the log of a crashed parent locked. It cannot
//! unlock its copy, which would release the parent's lock, and it cannot close it, because a handle
//! still owns that number. The child instead points the descriptor at a new description.

use std::{
    cell::RefCell,
    fs::File,
    io,
    ops::Deref,
    os::fd::{AsRawFd, RawFd},
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use crate::fs::lock_unpoisoned;

static FORK_COUNT: AtomicUsize = AtomicUsize::new(0);
static REGISTRY: Mutex<Registry> = Mutex::new(Registry { descriptors: Vec::new(), child_count: 0 });

thread_local! {
    /// Held by a thread while it forks, so that the child gets a consistent copy.
    static FORKING: RefCell<Option<MutexGuard<'static, Registry>>> = const { RefCell::new(None) };
}

struct Registry {
    /// The descriptors of all [`Unshared`] files.
    descriptors: Vec<RawFd>,
    /// The number of forks that this process has started.
    child_count: u64,
}

/// An open file or directory whose locks no forked child keeps. In a child, a directory is still
/// usable, but a file is not.
#[derive(Debug)]
pub(super) struct Unshared(Arc<File>);

impl Unshared {
    /// Calls `open` until no fork has come between that call and the registration of its result.
    pub(super) fn open(open: impl Fn() -> io::Result<Arc<File>>) -> io::Result<Self> {
        watch_forks();
        loop {
            let child_count = lock_unpoisoned(&REGISTRY).child_count;
            // This may wait for the disk, which must not block a fork.
            let file = open()?;
            let mut registry = lock_unpoisoned(&REGISTRY);
            if registry.child_count == child_count {
                registry.descriptors.push(file.as_raw_fd());
                return Ok(Self(file));
            }
        }
    }

    /// Returns another handle of the same descriptor.
    pub(super) fn handle(&self) -> Arc<File> {
        Arc::clone(&self.0)
    }
}

impl Deref for Unshared {
    type Target = File;

    fn deref(&self) -> &File {
        &self.0
    }
}

impl Drop for Unshared {
    fn drop(&mut self) {
        lock_unpoisoned(&REGISTRY).descriptors.retain(|&fd| fd != self.0.as_raw_fd());
    }
}

/// Returns a number that is higher in the child of every fork after [`watch_forks`].
#[inline(always)]
pub(in crate::fs) fn fork_count() -> usize {
    FORK_COUNT.load(Ordering::Relaxed)
}

/// Registers the fork handlers. Concurrent calls may register them twice, which is harmless.
#[expect(unsafe_code, reason = "this call has no safe wrapper; see the SAFETY comment")]
pub(in crate::fs) fn watch_forks() {
    static IS_REGISTERED: AtomicBool = AtomicBool::new(false);
    if !IS_REGISTERED.load(Ordering::Acquire) {
        // SAFETY: the handler in the child allocates nothing. It only updates atomics, releases a
        // mutex that its thread holds, and makes async-signal-safe calls.
        let result =
            unsafe { libc::pthread_atfork(Some(before_fork), Some(in_parent), Some(in_child)) };
        IS_REGISTERED.store(result == 0, Ordering::Release);
    }
}

extern "C" fn before_fork() {
    // This fails only in a thread that is exiting, whose child then shares the locks.
    let _ = FORKING.try_with(|held| {
        held.borrow_mut().get_or_insert_with(|| lock_unpoisoned(&REGISTRY)).child_count += 1;
    });
}

extern "C" fn in_parent() {
    // If this fails, so did `before_fork`, and no lock is held.
    drop(FORKING.try_with(RefCell::take));
}

extern "C" fn in_child() {
    FORK_COUNT.fetch_add(1, Ordering::Relaxed);
    if let Ok(Some(mut registry)) = FORKING.try_with(RefCell::take) {
        // The list is emptied, because a daemon may close these descriptors and then fork again.
        registry.descriptors.drain(..).for_each(detach);
    }
}

/// Points `fd` at a new description: of the same directory, or of `/` if it is a file. Does nothing
/// if that cannot be opened.
#[expect(unsafe_code, reason = "the descriptor belongs to another handle; see the SAFETY comment")]
fn detach(fd: RawFd) {
    let flags = libc::O_RDONLY | libc::O_DIRECTORY | libc::O_CLOEXEC;
    // SAFETY: the paths are valid C strings. `fd` is open while it is registered, and stays open
    // for its owner. The child has only one thread, so nothing uses it meanwhile.
    unsafe {
        let mut new = libc::openat(fd, c".".as_ptr(), flags);
        if new < 0 && io::Error::last_os_error().raw_os_error() == Some(libc::ENOTDIR) {
            new = libc::open(c"/".as_ptr(), flags);
        }
        if new >= 0 {
            libc::dup2(new, fd);
            libc::fcntl(fd, libc::F_SETFD, libc::FD_CLOEXEC);
            libc::close(new);
        }
    }
}
