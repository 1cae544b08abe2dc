//! [`Fs::pin`](crate::fs::Fs::pin) on Unix: a shared `flock` on the `tmp/` directory.
//!
//! The lock needs neither write access nor free space, and the kernel releases it when the process
//! dies. The root directory and `LOCK` cannot be used, because the writer locks both exclusively.
//! The writer probes for pins by taking the exclusive lock and releasing it at once.

use std::io::{self, ErrorKind};

use fs2::FileExt as Flock;

use super::{dirs::Dirs, fork::Unshared};
use crate::fs::{Dir, lock_unpoisoned};

/// A lock on `tmp/`, held until dropped.
pub(super) struct PinGuard(Unshared);

impl Drop for PinGuard {
    fn drop(&mut self) {
        // Closing is not enough: a child process shares the descriptor until it calls exec. After a
        // failure, the pin only lasts until then.
        let _ = Flock::unlock(&*self.0);
    }
}

fn open(dirs: &Dirs) -> io::Result<Unshared> {
    Unshared::open(|| dirs.get(Dir::Tmp))
}

/// Takes a pin. Fails with `WouldBlock` during a probe.
pub(super) fn take(dirs: &Dirs) -> io::Result<PinGuard> {
    let dir = open(dirs)?;
    Flock::try_lock_shared(&*dir)?;
    Ok(PinGuard(dir))
}

/// Returns whether any process holds a pin, or false if the probe fails.
pub(super) fn is_taken(dirs: &Dirs) -> bool {
    let _probing = lock_unpoisoned(&dirs.pin_probe);
    let Ok(dir) = open(dirs) else { return false };
    // Dropping the guard releases the lock again.
    let probe = Flock::try_lock_exclusive(&*dir).map(|()| drop(PinGuard(dir)));
    probe.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
}
