//! [`Fs::pin`](crate::fs::Fs::pin) on Windows: a shared lock on a second byte of `LOCK`.
//!
//! The lock needs neither write access nor free space, and Windows releases it when the process
//! dies. The writer probes for pins by taking the exclusive lock and releasing it at once.

use std::{
    io::{self, ErrorKind},
    mem::DropGuard,
    path::Path,
};

use super::{
    file::open,
    system::{LockByte, LockMode, try_lock, unlock},
};
use crate::fs::{Access, holder::LOCK};

/// Takes a pin. Fails with `WouldBlock` during a probe.
pub(super) fn take(root: &Path) -> io::Result<impl Drop + use<>> {
    lock(root, LockMode::Shared)
}

/// Returns whether any process holds a pin, or false if the probe fails.
pub(super) fn is_taken(root: &Path) -> bool {
    lock(root, LockMode::Exclusive).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
}

fn lock(root: &Path, mode: LockMode) -> io::Result<impl Drop + use<>> {
    let file = open(&root.join(LOCK), Access::Read)?;
    if try_lock(&file, LockByte::Pin, mode)? {
        // Closing the file also unlocks it, but only after an unspecified delay.
        Ok(DropGuard::new(file, |file| drop(unlock(&file, LockByte::Pin))))
    } else {
        Err(ErrorKind::WouldBlock.into())
    }
}
