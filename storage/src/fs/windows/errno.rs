//! Windows error codes under their Unix names. They let the simulated disk fail like a real one,
//! since the engine relies on the `ErrorKind` that std derives from the code.
//!
//! Used only by [`sim`](crate::fs::sim).

use std::io;

use windows_sys::Win32::{
    Foundation::{
        ERROR_ACCESS_DENIED, ERROR_DIRECTORY_NOT_SUPPORTED, ERROR_DISK_FULL,
        ERROR_DISK_QUOTA_EXCEEDED, ERROR_FILE_EXISTS, ERROR_FILE_NOT_FOUND, ERROR_FILE_TOO_LARGE,
        ERROR_INVALID_PARAMETER, ERROR_IO_DEVICE, ERROR_NOT_SAME_DEVICE, ERROR_TOO_MANY_OPEN_FILES,
        ERROR_WRITE_PROTECT, WIN32_ERROR,
    },
    Networking::WinSock::WSAEWOULDBLOCK,
};

/// A Windows error code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::fs) struct Errno(i32);

impl Errno {
    pub(in crate::fs) const BADF: Self = Self::of(ERROR_ACCESS_DENIED);
    pub(in crate::fs) const DQUOT: Self = Self::of(ERROR_DISK_QUOTA_EXCEEDED);
    pub(in crate::fs) const EXIST: Self = Self::of(ERROR_FILE_EXISTS);
    pub(in crate::fs) const FBIG: Self = Self::of(ERROR_FILE_TOO_LARGE);
    pub(in crate::fs) const INVAL: Self = Self::of(ERROR_INVALID_PARAMETER);
    pub(in crate::fs) const IO: Self = Self::of(ERROR_IO_DEVICE);
    pub(in crate::fs) const ISDIR: Self = Self::of(ERROR_DIRECTORY_NOT_SUPPORTED);
    pub(in crate::fs) const MFILE: Self = Self::of(ERROR_TOO_MANY_OPEN_FILES);
    pub(in crate::fs) const NOENT: Self = Self::of(ERROR_FILE_NOT_FOUND);
    pub(in crate::fs) const NOSPC: Self = Self::of(ERROR_DISK_FULL);
    pub(in crate::fs) const ROFS: Self = Self::of(ERROR_WRITE_PROTECT);
    /// The only code that std maps to `WouldBlock`.
    pub(in crate::fs) const WOULDBLOCK: Self = Self(WSAEWOULDBLOCK);
    pub(in crate::fs) const XDEV: Self = Self::of(ERROR_NOT_SAME_DEVICE);

    const fn of(error: WIN32_ERROR) -> Self {
        Self(error.cast_signed())
    }

    pub(in crate::fs) const fn raw_os_error(self) -> i32 {
        self.0
    }
}

impl From<Errno> for io::Error {
    fn from(errno: Errno) -> Self {
        Self::from_raw_os_error(errno.0)
    }
}
