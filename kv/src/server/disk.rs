//! Watches the free space of the log's file system, so that monitoring can name a full disk as the
//! reason why the node is not ready.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use super::Server;

/// The interval at which the free space is sampled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

impl Server {
    /// Treats the disk as full while the file system of `dir` has less than `free_bytes_min` left.
    /// This affects only the reason that monitoring gives. Call it after the `with_` methods.
    ///
    /// # Errors
    /// Fails if the thread that samples the free space cannot be started.
    pub fn watch_disk(&self, dir: PathBuf, free_bytes_min: u64) -> io::Result<()> {
        let shared = Arc::downgrade(&self.shared);
        let watch = move || {
            loop {
                let is_full = is_full(&dir, free_bytes_min);
                let Some(shared) = shared.upgrade() else { return };
                shared.disk_full.store(is_full, Ordering::Relaxed);
                drop(shared);
                std::thread::sleep(POLL_INTERVAL);
            }
        };
        // Use a dedicated thread, because a stalled file system can block the call.
        std::thread::Builder::new().name("disk-space".into()).spawn(watch).map(drop)
    }
}

#[cfg(unix)]
fn is_full(dir: &Path, free_bytes_min: u64) -> bool {
    rustix::fs::statvfs(dir).is_ok_and(|stats| {
        // A file system without a limit on inodes reports a total of 0.
        let lacks_inodes = stats.f_files > 0 && stats.f_favail == 0;
        lacks_inodes || stats.f_bavail.saturating_mul(stats.f_frsize) < free_bytes_min
    })
}

#[cfg(not(unix))]
fn is_full(_dir: &Path, _free_bytes_min: u64) -> bool {
    false
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_full_below_the_required_free_space() {
        let dir = tempfile::tempdir().unwrap();
        assert!(is_full(dir.path(), u64::MAX));
        assert!(!is_full(dir.path(), 1));
        assert!(!is_full(&dir.path().join("missing"), u64::MAX));
    }
}
