//! The log's lock on Windows: acquired by the writer and queried by read-only tools.
//!
//! The system calls are in [`system`], and [`holder`](crate::fs::holder) parses the holder's text.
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
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use windows_sys::Win32::Storage::FileSystem::{
    FILE_FLAG_BACKUP_SEMANTICS, FILE_FLAG_OPEN_REPARSE_POINT, FILE_SHARE_READ, FILE_SHARE_WRITE,
};

use super::{
    file::{open, regular},
    system::{LockByte, Share, try_lock, unlock},
};
use crate::fs::{Access, LockState, holder};

/// Name of the lock file.
pub(super) const LOCK: &str = "LOCK";
/// Maximum number of bytes read from `LOCK`.
pub(super) const HOLDER_LEN_MAX: usize = 256;
/// How long to retry if another process holds the lock.
const PATIENCE: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(10);
/// Share mode that lets other processes read and write, but not delete or rename.
const KEPT: u32 = FILE_SHARE_READ | FILE_SHARE_WRITE;

/// The log's lock, held until dropped.
pub(super) struct Lock {
    file: fs::File,
    _dirs: Vec<fs::File>,
}

impl Lock {
    /// Acquires the lock in `root` and keeps the log's directories `dirs` open.
    ///
    /// # Errors
    /// `WouldBlock` if the lock is already held.
    pub(super) fn take(root: &Path, dirs: impl Iterator<Item = PathBuf>) -> io::Result<Self> {
        let file = open_lock(&root.join(LOCK))
            .map_err(|error| io::Error::new(error.kind(), format!("{LOCK}: {error}")))?;
        let start = Instant::now();
        while !try_lock(&file, LockByte::Writer, Share::Nobody)? {
            if start.elapsed() >= PATIENCE || read(&file).is_some_and(|text| is_own(&text)) {
                return Err(ErrorKind::WouldBlock.into());
            }
            thread::sleep(PAUSE);
        }
        // DURABILITY: not synced, and errors such as a full disk are ignored. The text is only
        // informational; Windows enforces the lock.
        let _ = file.set_len(0).and_then(|()| file.seek_write(self_portrait().as_bytes(), 0));
        let kept = |path| {
            let mut options = fs::OpenOptions::new();
            options.read(true).share_mode(KEPT).custom_flags(FILE_FLAG_BACKUP_SEMANTICS);
            options.open(path).ok()
        };
        Ok(Self { file, _dirs: dirs.filter_map(kept).collect() })
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        // Clear the text before unlocking, so that a clean exit leaves no stale holder.
        let _ = self.file.set_len(0);
        // Closing the file also unlocks it, but only after an unspecified delay.
        let _ = unlock(&self.file, LockByte::Writer);
    }
}

/// Opens `LOCK` for writing if possible. Falls back to reading on a read-only file system, or if
/// the file was restored from a backup without write permission.
fn open_lock(path: &Path) -> io::Result<fs::File> {
    let with = |writes: bool| {
        let mut options = fs::OpenOptions::new();
        options.read(true).write(writes).create(writes).share_mode(KEPT);
        options.custom_flags(FILE_FLAG_OPEN_REPARSE_POINT).open(path)
    };
    match with(true) {
        Err(error) => match error.kind() {
            ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => {
                // Gives a more specific error if it is not a regular file.
                open(path, Access::Read)?;
                with(false).map_err(|_| error)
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
    let mut text = vec![0; HOLDER_LEN_MAX];
    let len = file.seek_read(&mut text, 0).ok()?;
    let text = String::from_utf8_lossy(text.get(..len)?).trim().to_owned();
    (!text.is_empty()).then_some(text)
}

/// Returns the state of the lock.
pub(super) fn state(root: &Path) -> LockState {
    let file = match open(&root.join(LOCK), Access::Read) {
        Err(error) if error.kind() == ErrorKind::NotFound => return LockState::Free,
        Err(error) => return LockState::Unknown(format!("{LOCK} cannot be read: {error}")),
        Ok(file) => file,
    };
    match try_lock(&file, LockByte::Writer, Share::Lookers) {
        Ok(true) => {
            // No writer can acquire the lock now, and a clean release clears the text first.
            let text = read(&file);
            let _ = unlock(&file, LockByte::Writer);
            text.map_or(LockState::Free, LockState::Stale)
        }
        Ok(false) => {
            LockState::Held(read(&file).unwrap_or_else(|| "an unidentified process".to_owned()))
        }
        Err(error) => LockState::Unknown(read(&file).unwrap_or_else(|| format!("{LOCK}: {error}"))),
    }
}

/// Returns whether the text describes this process, in which case waiting is pointless.
fn is_own(text: &str) -> bool {
    holder::portrait(text).is_some_and(|who| who.pid == process::id() && who.host == host())
}

fn host() -> String {
    // Windows sets it for each process.
    env::var("COMPUTERNAME").unwrap_or_else(|_| "an unnamed host".to_owned())
}

/// Returns the description of this process to write to `LOCK`.
pub(super) fn self_portrait() -> String {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let (pid, host) = (process::id(), host());
    format!("process {pid} on {host}, since {since} (seconds after 1970, UTC)\n")
}
