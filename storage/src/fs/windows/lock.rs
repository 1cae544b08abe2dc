//! The log's lock on Windows: acquired by the writer and queried by read-only tools.
//!
//! The system calls are in [`system`], and [`holder`] parses the holder's text.
//!
//! The lock covers one byte of `LOCK`, far past the text that describes the holder, because other
//! processes cannot read locked bytes. A query briefly takes a shared lock on that byte, so
//! acquisition retries for a moment. The retries are also needed after a process is killed, because
//! Windows releases its locks after an unspecified delay.
//!
//! INVARIANT: while the lock is held, neither `LOCK` nor a directory of the log can be renamed or
//! removed, because the holder has them open without `FILE_SHARE_DELETE`.

use std::{
    env, fs, io,
    io::ErrorKind,
    os::windows::fs::{FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
    process, thread,
    time::{Duration, Instant},
};

use windows_sys::Win32::Storage::FileSystem::{
    FILE_FLAG_BACKUP_SEMANTICS, FILE_FLAG_OPEN_REPARSE_POINT, FILE_SHARE_READ, FILE_SHARE_WRITE,
};

use super::{
    file::{open, regular},
    system::{LockByte, LockMode, try_lock, unlock},
};
use crate::fs::{
    Access, LockState,
    holder::{self, LOCK, UNIDENTIFIED},
};

/// How long to retry if another process holds the lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(10);
/// Share mode that lets other processes read and write, but not delete or rename.
const SHARE_NO_DELETE: u32 = FILE_SHARE_READ | FILE_SHARE_WRITE;

/// The log's lock, held until dropped.
pub(super) struct DirLock {
    file: fs::File,
    _dirs: Vec<fs::File>,
}

impl DirLock {
    /// Acquires the lock in `root` and keeps the log's directories `dirs` open.
    ///
    /// # Errors
    /// `WouldBlock` if the lock is already held.
    pub(super) fn take(root: &Path, dirs: impl Iterator<Item = PathBuf>) -> io::Result<Self> {
        let file = open_lock(&root.join(LOCK))
            .map_err(|error| io::Error::new(error.kind(), format!("{LOCK}: {error}")))?;
        let start = Instant::now();
        while !try_lock(&file, LockByte::Writer, LockMode::Exclusive)? {
            if start.elapsed() >= LOCK_TIMEOUT || read(&file).is_some_and(|text| is_own(&text)) {
                return Err(ErrorKind::WouldBlock.into());
            }
            thread::sleep(PAUSE);
        }
        // DURABILITY: not synced, and errors such as a full disk are ignored. The text is only
        // informational; Windows enforces the lock.
        let _ = file.set_len(0).and_then(|()| file.seek_write(describe_self().as_bytes(), 0));
        let keep_open = |path| {
            let mut options = fs::OpenOptions::new();
            options.read(true).share_mode(SHARE_NO_DELETE).custom_flags(FILE_FLAG_BACKUP_SEMANTICS);
            options.open(path).ok()
        };
        Ok(Self { file, _dirs: dirs.filter_map(keep_open).collect() })
    }
}

impl Drop for DirLock {
    fn drop(&mut self) {
        // Clear the text before unlocking, so that a clean exit leaves no stale holder. The text is
        // only informational, so a failure is harmless.
        let _ = self.file.set_len(0);
        // Closing the file also unlocks it, but only after an unspecified delay.
        let _ = unlock(&self.file, LockByte::Writer);
    }
}

/// Opens `LOCK` for writing if possible. Falls back to reading on a read-only file system, or if
/// the file was restored from a backup without write permission.
fn open_lock(path: &Path) -> io::Result<fs::File> {
    let try_open = |writes: bool| {
        let mut options = fs::OpenOptions::new();
        options.read(true).write(writes).create(writes).share_mode(SHARE_NO_DELETE);
        options.custom_flags(FILE_FLAG_OPEN_REPARSE_POINT).open(path)
    };
    match try_open(true) {
        Err(error) => match error.kind() {
            ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => {
                // Gives a more specific error if it is not a regular file.
                open(path, Access::Read)?;
                try_open(false).map_err(|_| error)
            }
            _ => Err(error),
        },
        other => other,
    }
    .and_then(regular)
}

/// Returns the holder's description from `LOCK`.
pub(super) fn text(root: &Path) -> Option<String> {
    read(&open(&root.join(LOCK), Access::Read).ok()?)
}

fn read(file: &fs::File) -> Option<String> {
    holder::read(|buf| file.seek_read(buf, 0)).map(|text| text.trim().to_owned())
}

/// Returns the state of the lock.
pub(super) fn state(root: &Path) -> LockState {
    let file = match open(&root.join(LOCK), Access::Read) {
        Err(error) if error.kind() == ErrorKind::NotFound => return LockState::Free,
        Err(error) => return LockState::Unknown(format!("{LOCK} cannot be read: {error}")),
        Ok(file) => file,
    };
    match try_lock(&file, LockByte::Writer, LockMode::Shared) {
        Ok(true) => {
            // No writer can acquire the lock now, and a clean release clears the text first.
            let text = read(&file);
            // After a failure, closing the file releases the lock.
            let _ = unlock(&file, LockByte::Writer);
            text.map_or(LockState::Free, LockState::Stale)
        }
        Ok(false) => LockState::Held(read(&file).unwrap_or_else(|| UNIDENTIFIED.to_owned())),
        Err(error) => LockState::Unknown(read(&file).unwrap_or_else(|| format!("{LOCK}: {error}"))),
    }
}

/// Returns whether the text describes this process, in which case waiting is pointless.
fn is_own(text: &str) -> bool {
    holder::parse(text).is_some_and(|holder| holder.pid == process::id() && holder.host == host())
}

fn host() -> String {
    // Windows sets it for each process.
    env::var("COMPUTERNAME").unwrap_or_else(|_| "an unnamed host".to_owned())
}

/// Returns the description of this process to write to `LOCK`.
pub(super) fn describe_self() -> String {
    holder::describe(&host()) + "\n"
}
