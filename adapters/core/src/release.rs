//! Lets an open wait for a log that another thread of this process is about to release.
//!
//! The release of a log waits for its disk, so a store that is dropped on an async runtime leaves
//! it to a worker. The application cannot await that worker, and may open the log again at once.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    thread,
    time::Duration,
};

use hardlog::{Error, Result};

const PAUSE: Duration = Duration::from_millis(10);

/// It covers all directories, because an open learns the id of its log only once it has the lock.
static PENDING_COUNT: AtomicUsize = AtomicUsize::new(0);

/// Announces that a log will be released. Drop it after the log.
#[derive(Debug)]
pub struct PendingRelease(());

impl PendingRelease {
    /// From now on, [`open_after_release`] does not give up on a locked directory.
    #[must_use]
    pub fn announce() -> Self {
        PENDING_COUNT.fetch_add(1, Ordering::SeqCst);
        Self(())
    }
}

impl Drop for PendingRelease {
    fn drop(&mut self) {
        PENDING_COUNT.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Calls `open`, and repeats it while the directory is locked and a release is pending.
///
/// # Errors
/// That of the last attempt.
pub fn open_after_release<T>(mut open: impl FnMut() -> Result<T>) -> Result<T> {
    loop {
        // The count is read first, because a release may end just after the attempt has failed.
        let is_pending = PENDING_COUNT.load(Ordering::SeqCst) > 0;
        match open() {
            Err(Error::Locked { .. }) if is_pending => thread::sleep(PAUSE),
            result => return result,
        }
    }
}

#[cfg(test)]
mod tests {
    use hardlog::{Log, Options};

    use super::*;

    #[test]
    fn an_open_waits_for_a_pending_release_but_not_for_a_log_in_use() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("log");
        let open = || Log::open(&dir, Options::new());
        let log = Log::create(&dir, Options::new()).unwrap();
        assert!(matches!(open_after_release(open), Err(Error::Locked { .. })));

        let mut releasing = Some((log, PendingRelease::announce()));
        let release_after_attempt = || {
            let opened = open();
            drop(releasing.take());
            opened
        };
        open_after_release(release_after_attempt).unwrap();
    }
}
