//! Opens files and directories with descriptors above those of the standard streams.
//!
//! A daemon may close its standard streams, and some of its code may print to them nevertheless.
//! That text must not land in a file of the log. As in SQLite, each closed stream is therefore
//! redirected to `/dev/null`. This happens before the open, because another thread could
//! print before the new descriptor has been moved.

use std::{
    fs::File,
    io::{stderr, stdin, stdout},
    os::fd::{AsFd, AsRawFd, IntoRawFd, RawFd},
};

use rustix::{
    fs::{Mode, OFlags},
    io::{Errno, Result, fcntl_dupfd_cloexec, fcntl_getfd},
    path::Arg,
};

use super::FILE_MODE;

/// The lowest descriptor that is not a standard stream.
const FIRST: RawFd = 3;

/// Like `openat`, but never returns the descriptors 0 to 2. The descriptor is closed on exec, and a
/// new file gets [`FILE_MODE`].
pub(super) fn open_at(dir: impl AsFd, path: impl Arg, flags: OFlags) -> Result<File> {
    occupy_closed_streams();
    let fd = rustix::fs::openat(dir, path, flags | OFlags::CLOEXEC, FILE_MODE)?;
    // There may be no `/dev/null`, or another thread may just have closed a stream.
    Ok(if fd.as_raw_fd() < FIRST { fcntl_dupfd_cloexec(&fd, FIRST)? } else { fd }.into())
}

fn occupy_closed_streams() {
    let streams = [fcntl_getfd(stdin()), fcntl_getfd(stdout()), fcntl_getfd(stderr())];
    for _ in streams.iter().filter(|flags| **flags == Err(Errno::BADF)) {
        // This gets the lowest free descriptor. Child processes inherit it, like any stream.
        if let Ok(null) = rustix::fs::open("/dev/null", OFlags::RDWR, Mode::empty())
            && null.as_raw_fd() < FIRST
        {
            let _stays_open = null.into_raw_fd();
        }
    }
}
