//! An `fcntl` record lock, which other processes can query without acquiring it.
//!
//! On Linux this is an open file description lock (`F_OFD_SETLK`). Unlike a traditional POSIX lock,
//! it survives the closing of another descriptor of the file. It is visible over NFS and from other
//! containers, which cannot see our processes or lock table. Other systems take no record lock,
//! because a query there also reports the `flock`.

use std::{fs::File, os::fd::AsRawFd};

use super::system::{GET_LOCK, SET_LOCK};

/// Acquires the lock. Returns false if that fails or the platform does not use it.
pub(super) fn take(file: &File) -> bool {
    SET_LOCK.is_some_and(|command| call(file, command, libc::F_WRLCK).is_some())
}

/// Releases the lock, even if a child process still shares the descriptor.
pub(super) fn release(file: &File) {
    SET_LOCK.map(|command| call(file, command, libc::F_UNLCK));
}

/// Returns whether the file is locked through another handle.
pub(super) fn is_taken(file: &File) -> bool {
    call(file, GET_LOCK, libc::F_WRLCK) == Some(true)
}

/// Sets or queries the lock. Returns whether `fcntl` leaves a lock in its argument.
#[expect(unsafe_code, reason = "this call has no safe wrapper; see the SAFETY comments")]
fn call(file: &File, command: libc::c_int, kind: impl TryInto<libc::c_short>) -> Option<bool> {
    // SAFETY: the struct contains only integers, for which zero is valid. A struct literal would
    // have to name fields that differ between platforms.
    let mut lock: libc::flock = unsafe { std::mem::zeroed() };
    // A start and length of zero cover the whole file.
    lock.l_whence = narrow(libc::SEEK_SET)?;
    lock.l_type = narrow(kind)?;
    // SAFETY: the descriptor stays open while `file` is borrowed. `lock` has the type that these
    // commands expect and outlives the call, which does not retain the pointer.
    let result = unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut lock) };
    (result == 0).then_some(lock.l_type != narrow(libc::F_UNLCK)?)
}

/// Converts a libc constant whose type differs between platforms.
fn narrow(number: impl TryInto<libc::c_short>) -> Option<libc::c_short> {
    number.try_into().ok()
}
