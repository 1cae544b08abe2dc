//! [`Fs::pin`](crate::fs::Fs::pin) on Unix: a shared `flock` on the `tmp/` directory.
//!
//! The lock needs neither write access nor free space, and the kernel releases it when the process
//! dies. The root directory and `LOCK` cannot be used, because the writer locks both exclusively.
//! The writer probes for pins by taking the exclusive lock and releasing it at once.

use std::{
    io::{self, ErrorKind},
    mem::DropGuard,
};

use fs2::FileExt as Flock;

use super::{dirs::Dirs, fork::Unshared};
use crate::fs::{Dir, lock_unpoisoned};

/// Holds the lock on `dir` until the result is dropped.
fn guard(dir: Unshared) -> impl Drop {
    // Closing is not enough: a child process shares the descriptor until it calls exec. After a
    // failure, the pin only lasts until then.
    DropGuard::new(dir, |dir| drop(Flock::unlock(&*dir)))
}

/// Takes a pin. Fails with `WouldBlock` during a probe.
pub(super) fn take(dirs: &Dirs) -> io::Result<impl Drop + use<>> {
    let dir = Unshared::open(|| dirs.get(Dir::Tmp))?;
    Flock::try_lock_shared(&*dir)?;
    Ok(guard(dir))
}

/// Returns whether any process holds a pin, or false if the probe fails.
pub(super) fn is_taken(dirs: &Dirs) -> bool {
    let _probing = lock_unpoisoned(&dirs.pin_probe);
    let Ok(dir) = Unshared::open(|| dirs.get(Dir::Tmp)) else { return false };
    // Dropping the guard releases the lock again.
    let probe = Flock::try_lock_exclusive(&*dir).map(|()| drop(guard(dir)));
    probe.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
}
