//! [`Fs::pin`](crate::fs::Fs::pin) on Windows: a shared lock on a second byte of `LOCK`.
//!
//! The lock needs neither write access nor free space, and Windows releases it when the process
//! dies. The writer probes for pins by taking the exclusive lock and releasing it at once.

use std::{
    fs::File,
    io::{self, ErrorKind},
    path::Path,
};

use super::{
    file::open,
    system::{LockByte, LockMode, try_lock, unlock},
};
use crate::fs::{Access, holder::LOCK};

/// A lock on the pin byte, held until dropped.
pub(super) struct PinGuard(File);

impl Drop for PinGuard {
    fn drop(&mut self) {
        // Closing the file also unlocks it, but only after an unspecified delay.
        let _ = unlock(&self.0, LockByte::Pin);
    }
}

/// Takes a pin. Fails with `WouldBlock` during a probe.
pub(super) fn take(root: &Path) -> io::Result<PinGuard> {
    lock(root, LockMode::Shared)
}

/// Returns whether any process holds a pin, or false if the probe fails.
pub(super) fn is_taken(root: &Path) -> bool {
    lock(root, LockMode::Exclusive).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
}

fn lock(root: &Path, mode: LockMode) -> io::Result<PinGuard> {
    let file = open(&root.join(LOCK), Access::Read)?;
    if try_lock(&file, LockByte::Pin, mode)? {
        Ok(PinGuard(file))
    } else {
        Err(ErrorKind::WouldBlock.into())
    }
}
