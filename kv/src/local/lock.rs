//! One cluster at a time in a directory.
//!
//! Above: [`LocalCluster`](super::LocalCluster), which writes nothing before it has this. Below: the
//! system's locks, of the directory and of the nodes' logs.

use std::{
    fs::{File, OpenOptions, TryLockError},
    io,
    path::Path,
    time::{Duration, Instant},
};

use hardlog::fs::{Fs, LockState, disk::DiskFs};

use super::POLL_PAUSE;

/// How long nodes may take to end whose cluster is gone: they stop by themselves, or are ended after
/// five seconds.
const ORPHANS_MAX: Duration = Duration::from_secs(7);

/// The lock; it ends with this, or with the process.
#[derive(Debug)]
pub(super) struct Lock {
    _file: File,
}

/// Takes the lock of a directory. Not every file system locks directories; there the nodes' own
/// locks tell.
pub(super) fn take(dir: &Path) -> io::Result<Lock> {
    // Windows locks no directories, so a file in it stands for it.
    let file = match cfg!(windows) {
        true => OpenOptions::new().create(true).append(true).open(dir.join("cluster.lock"))?,
        false => File::open(dir)?,
    };
    match file.try_lock() {
        Err(TryLockError::WouldBlock) => Err(io::Error::new(
            io::ErrorKind::ResourceBusy,
            format!("{} is in use: a cluster is already running there", dir.display()),
        )),
        Ok(()) | Err(TryLockError::Error(_)) => Ok(Lock { _file: file }),
    }
}

/// Waits for nodes of an earlier run, which end on their own once their cluster is gone.
///
/// # Errors
/// `ResourceBusy` when one does not: somebody started it by hand, or in another way.
pub(super) fn await_free(node: &Path) -> io::Result<()> {
    let deadline = Instant::now() + ORPHANS_MAX;
    while node.exists() {
        let LockState::Held(holder) = DiskFs::new(node).lock_state() else { break };
        if Instant::now() > deadline {
            let text = format!("{} is in use by {holder}: stop that process first", node.display());
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, text));
        }
        std::thread::sleep(POLL_PAUSE);
    }
    Ok(())
}
