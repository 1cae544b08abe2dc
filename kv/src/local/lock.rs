//! Prevents two [`LocalCluster`](super::LocalCluster)s from using one directory, by means of the
//! OS's locks on the directory and on the nodes' logs.

use std::{
    fs::{File, OpenOptions, TryLockError},
    io,
    mem::DropGuard,
    path::Path,
    time::{Duration, Instant},
};

use hardlog::{
    fs::{DiskFs, Fs, LockState},
    internal::printable,
};

use super::POLL_PAUSE;

/// How long to wait for orphaned nodes. They exit within five seconds of losing their parent.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(7);

/// The directory lock, released on drop or when the process exits.
pub(super) type Lock = DropGuard<File, fn(File)>;

/// Locks a directory. If the file system cannot lock directories, the locks on the nodes' logs
/// still detect a running cluster.
pub(super) fn take(dir: &Path) -> io::Result<Lock> {
    // Windows cannot lock a directory, so lock a file in it.
    let file = match cfg!(windows) {
        true => OpenOptions::new().create(true).append(true).open(dir.join("cluster.lock"))?,
        false => File::open(dir)?,
    };
    match file.try_lock() {
        Err(TryLockError::WouldBlock) => Err(io::Error::new(
            io::ErrorKind::ResourceBusy,
            format!("{} is in use: a cluster is already running there", printable(dir)),
        )),
        // Closing is not enough: a child process shares the lock between its fork and its exec.
        Ok(()) | Err(TryLockError::Error(_)) => Ok(Lock::new(file, |file| drop(file.unlock()))),
    }
}

/// Waits for an orphaned node of an earlier run to exit and unlock its log.
///
/// # Errors
/// Returns `ResourceBusy` if the log stays locked, for example by a manually started node.
pub(super) fn await_free(node: &Path) -> io::Result<()> {
    let deadline = Instant::now() + ORPHAN_TIMEOUT;
    while node.exists() {
        let LockState::Held(holder) = DiskFs::new(node).lock_state() else { break };
        if Instant::now() > deadline {
            let text =
                format!("{} is in use by {holder}: stop that process first", printable(node));
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, text));
        }
        std::thread::sleep(POLL_PAUSE);
    }
    Ok(())
}
