//! The log's lock on Unix: acquired by the writer and queried by read-only tools.
//!
//! It combines three locks:
//!
//! - A `flock` on the file `LOCK`, which is the authoritative one.
//! - A `flock` on the directory, because operators delete a `LOCK` that they believe is stale, and
//!   a new file of that name would be unlocked. Some file systems, such as NFS, cannot lock
//!   directories.
//! - A [`record`] lock on `LOCK`, which can be queried without acquiring it. Probing with a
//!   try-lock would hold the lock for an instant and could make a starting node fail.
//!
//! INVARIANT: the process that acquired the locks releases them explicitly. A child process
//! neither releases them nor keeps them alive, even if its parent crashes (see `fork`).

use std::{
    fs,
    io::{self, ErrorKind},
    os::unix::fs::FileExt as _,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

// `flock` also excludes a second handle in the same process. The methods are called by path,
// because std has methods with the same names.
use fs2::FileExt as Flock;
use rustix::{fs::OFlags, io::Errno};

use super::{
    descriptor::open_at,
    dirs::Dirs,
    file::{nofollow_error, open, regular},
    fork::Unshared,
    record, system,
};
use crate::fs::{
    Access, Dir, LockState,
    holder::{self, LOCK, UNIDENTIFIED},
    is_shortage,
};

/// Suffix of the text in `LOCK` if the holder also has a record lock. It is trimmed before display.
const RECORDED: &str = " \n";

/// The log's lock, held until dropped.
pub(super) struct DirLock {
    pub(super) root: Arc<Unshared>,
    /// Whether the lock is held through this root handle, on which a second `flock` would succeed.
    taken: Arc<AtomicBool>,
    /// The `LOCK` file, once it is locked.
    pub(super) file: Option<Unshared>,
    /// ID of the process that acquired the lock.
    pub(super) process: u32,
}

impl DirLock {
    /// # Errors
    /// `WouldBlock` if the lock is already held.
    pub(super) fn take(dirs: &Dirs) -> io::Result<Self> {
        let root = Arc::clone(dirs.root()?);
        let taken = Arc::clone(&dirs.locked);
        if taken.swap(true, Ordering::AcqRel) {
            return Err(ErrorKind::WouldBlock.into());
        }
        let mut lock = Self { root, taken, file: None, process: std::process::id() };
        match Flock::try_lock_exclusive(&**lock.root) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Err(error),
            _ => {} // locked, or the file system cannot lock directories
        }
        let file = Unshared::open(|| open_lock(dirs).map(Arc::new))?;
        Flock::try_lock_exclusive(&*file)?;
        let text = describe_self(record::take(&file));
        // DURABILITY: not synced, and errors such as a full disk are ignored. The text is only
        // informational; the kernel enforces the lock.
        let _ = file.set_len(0).and_then(|()| file.write_all_at(text.as_bytes(), 0));
        lock.file = Some(file);
        Ok(lock)
    }
}

impl Drop for DirLock {
    fn drop(&mut self) {
        if std::process::id() != self.process {
            return;
        }
        if let Some(file) = &self.file {
            // Clear the text before unlocking, so that a clean exit leaves no stale holder. The
            // text is only informational, so a failure is harmless.
            let _ = file.set_len(0);
            record::release(file);
            // After a failure, closing the file releases the lock.
            let _ = Flock::unlock(&**file);
        }
        // After a failure, closing the directory releases the lock.
        let _ = Flock::unlock(&**self.root);
        let was_taken = self.taken.swap(false, Ordering::Release);
        debug_assert!(was_taken, "process {} released a lock that it did not hold", self.process);
    }
}

/// Opens `LOCK` for writing if possible. Falls back to reading on a read-only file system, or if
/// the file was restored from a backup without write permission.
fn open_lock(dirs: &Dirs) -> io::Result<fs::File> {
    let root = &dirs.get(Dir::Root)?;
    let open = |access| open_at(root, LOCK, access | OFlags::NOFOLLOW | OFlags::NONBLOCK);
    let existing = || {
        let file = match open(OFlags::RDWR) {
            Err(errno @ (Errno::ROFS | Errno::ACCESS)) => open(OFlags::RDONLY).map_err(|_| errno),
            other => other,
        };
        file.map_err(nofollow_error).and_then(regular)
    };
    let file = match existing() {
        Err(error) if error.kind() == ErrorKind::NotFound => match dirs.create(root, LOCK) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => existing(),
            created => created,
        },
        other => other,
    };
    file.map_err(|error| match is_shortage(&error) {
        true => error,
        false => io::Error::new(error.kind(), format!("{LOCK}: {error}")),
    })
}

/// Returns the holder's description from `LOCK`.
pub(super) fn text(dirs: &Dirs) -> Option<String> {
    read(&open(dirs, Dir::Root, LOCK, Access::Read).ok()?)
}

fn read(file: &fs::File) -> Option<String> {
    holder::read(|buf| file.read_at(buf, 0))
}

/// Returns the state of the lock without acquiring it.
pub(super) fn state(dirs: &Dirs) -> LockState {
    let root = dirs.get(Dir::Root).ok();
    // The lock on the directory remains if an operator has deleted `LOCK`.
    let holder = |name| system::flock_holder(root.as_ref()?, name);
    let flocked = holder(LOCK).or_else(|| holder("."));
    classify(dirs, flocked, root.is_some_and(|root| system::reports_flocks(&root)))
}

/// Implements [`state`]. `flocked` is the `flock` holder according to the kernel's lock table.
/// `is_flock_visible` is true if a record lock query reports every `flock`.
pub(super) fn classify(dirs: &Dirs, flocked: Option<u32>, is_flock_visible: bool) -> LockState {
    let file = open(dirs, Dir::Root, LOCK, Access::Read).ok();
    let text = file.as_ref().and_then(read);
    let recorded = file.as_ref().is_some_and(record::is_taken);
    let trimmed = |text: &str| text.trim().to_owned();
    match (flocked, text) {
        (_, Some(text)) if flocked.is_some() || recorded => LockState::Held(trimmed(&text)),
        (Some(pid), None) => LockState::Held(format!("process {pid}")),
        (None, None) if recorded => LockState::Held(UNIDENTIFIED.to_owned()),
        (None, None) => LockState::Free,
        // The text is written after locking and cleared before unlocking, so reread it to detect
        // a race.
        (_, Some(text)) => match file.as_ref().and_then(read) {
            None => LockState::Free,
            Some(now) if now != text => LockState::Held(trimmed(&now)),
            Some(_) if is_flock_visible || is_recorded_here(&text) => {
                LockState::Stale(trimmed(&text))
            }
            Some(_) => LockState::Unknown(trimmed(&text)),
        },
    }
}

/// Returns whether `text` names a process on this host that took a record lock, which is visible
/// while that process runs. Locks held on another host may be invisible.
fn is_recorded_here(text: &str) -> bool {
    let is_here = |host: &str| host == rustix::system::uname().nodename().to_string_lossy();
    text.ends_with(RECORDED) && holder::parse(text).is_some_and(|holder| is_here(holder.host))
}

/// Returns the description of this process to write to `LOCK`.
pub(super) fn describe_self(recorded: bool) -> String {
    let end = if recorded { RECORDED } else { "\n" };
    holder::describe(&rustix::system::uname().nodename().to_string_lossy()) + end
}
