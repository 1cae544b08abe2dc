//! The log's lock on Windows: taken by whoever opens the log, and told to those who only look.
//!
//! Above: [`super`]. Below: [`system`], [`holder`](crate::fs::holder), std.
//!
//! One byte of the file `LOCK` is locked, far behind the text that names the holder: others cannot read
//! what is locked. Those who only look share that byte for an instant, in which nobody can take it. So
//! whoever takes it tries for a moment, which a process that was killed needs as well: Windows does not
//! say when its locks go.
//! INVARIANT: neither `LOCK` nor a directory of the log can be renamed or removed while the lock is held:
//! the holder has handles of them that do not allow it.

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

/// The file whose lock is the log's lock.
pub(super) const LOCK: &str = "LOCK";
/// More than this of `LOCK` is never read.
pub(super) const HOLDER_LEN_MAX: usize = 256;
/// How long a lock that another process has is tried for.
const PATIENCE: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(10);
/// Others may read and write, and not remove or rename.
const KEPT: u32 = FILE_SHARE_READ | FILE_SHARE_WRITE;

/// The log's lock, held until dropped.
pub(super) struct Lock {
    file: fs::File,
    _dirs: Vec<fs::File>,
}

impl Lock {
    /// Takes the lock in `root`, and holds `dirs`, the directories of the log.
    ///
    /// # Errors
    /// `WouldBlock` where somebody has it.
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
        // DURABILITY: not synced, and a failure (a full disk) is no matter: the text is for people,
        // the lock is the system's.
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
        // Still locked here; so that nobody is told of a holder that has gone in peace.
        let _ = self.file.set_len(0);
        // Closed files are unlocked too, but later.
        let _ = unlock(&self.file, LockByte::Writer);
    }
}

/// Opens `LOCK`: for writing if possible; for reading on a read-only disk, and where a backup brought the
/// file back read-only.
fn open_lock(path: &Path) -> io::Result<fs::File> {
    let with = |writes: bool| {
        let mut options = fs::OpenOptions::new();
        options.read(true).write(writes).create(writes).share_mode(KEPT);
        options.custom_flags(FILE_FLAG_OPEN_REPARSE_POINT).open(path)
    };
    match with(true) {
        Err(error) => match error.kind() {
            ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => {
                // Says what it is, if it is no file.
                open(path, Access::Read)?;
                with(false).map_err(|_| error)
            }
            _ => Err(error),
        },
        other => other,
    }
    .and_then(regular)
}

/// What the holder wrote into `LOCK`.
pub(super) fn text(root: &Path) -> Option<String> {
    read(&open(&root.join(LOCK), Access::Read).ok()?)
}

fn read(file: &fs::File) -> Option<String> {
    let mut text = vec![0; HOLDER_LEN_MAX];
    let len = file.seek_read(&mut text, 0).ok()?;
    let text = String::from_utf8_lossy(text.get(..len)?).trim().to_owned();
    (!text.is_empty()).then_some(text)
}

/// Whether somebody holds the lock.
pub(super) fn state(root: &Path) -> LockState {
    let file = match open(&root.join(LOCK), Access::Read) {
        Err(error) if error.kind() == ErrorKind::NotFound => return LockState::Free,
        Err(error) => return LockState::Unknown(format!("{LOCK} cannot be read: {error}")),
        Ok(file) => file,
    };
    match try_lock(&file, LockByte::Writer, Share::Lookers) {
        Ok(true) => {
            // Nobody can take it now, and whoever let go of it in peace removed the text before.
            let text = read(&file);
            let _ = unlock(&file, LockByte::Writer);
            text.map_or(LockState::Free, LockState::Stale)
        }
        Ok(false) => {
            LockState::Held(read(&file).unwrap_or_else(|| "a process that left no name".to_owned()))
        }
        Err(error) => LockState::Unknown(read(&file).unwrap_or_else(|| format!("{LOCK}: {error}"))),
    }
}

/// Whether the text names this very process, which will not end while it waits for itself.
fn is_own(text: &str) -> bool {
    holder::portrait(text).is_some_and(|who| who.pid == process::id() && who.host == host())
}

fn host() -> String {
    // Windows sets it for each process.
    env::var("COMPUTERNAME").unwrap_or_else(|_| "an unnamed host".to_owned())
}

/// What `LOCK` says about its holder.
pub(super) fn self_portrait() -> String {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let (pid, host) = (process::id(), host());
    format!("process {pid} on {host}, since {since} (seconds after 1970, UTC)\n")
}
