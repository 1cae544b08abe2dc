//! The Windows backend, the counterpart of `disk` on Unix.
//!
//! It is built on std and the `file`, `lock` and `system` modules.
//!
//! - Files are addressed by path. The root is made absolute once. The lock holder keeps the
//!   directories open, so that they cannot be renamed or removed.
//! - Only regular files are opened, and links are rejected. `snapshots/` and `quarantine/` may be
//!   links to a directory (a junction or a mounted volume). `tmp/` may not, because it is emptied.
//! - Virus scanners and backup tools briefly hold files open, which blocks renames and deletions.
//!   Both are retried for a while. A sync is never retried.
//! - Deleting an open file frees its name at once only since Windows 10 1903. On earlier versions,
//!   the name stays until the last handle is closed, and can be neither opened nor created.
//! - Files and directories inherit the permissions of their parent.
//!
//! This module does not cache or buffer. It also never closes idle files, because a process may
//! have millions of handles.

#[cfg(feature = "sim")]
mod errno;
mod file;
mod lock;
mod pin;
mod system;

use std::{
    any::Any,
    fs, io,
    io::ErrorKind,
    os::windows::fs::OpenOptionsExt,
    path::{Path, PathBuf, absolute},
    sync::{Arc, Mutex},
    thread,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use windows_sys::Win32::{
    Foundation::{
        ERROR_ACCESS_DENIED, ERROR_CRC, ERROR_DEVICE_HARDWARE_ERROR, ERROR_IO_DEVICE,
        ERROR_NO_SYSTEM_RESOURCES, ERROR_SECTOR_NOT_FOUND, ERROR_SHARING_VIOLATION,
        ERROR_TOO_MANY_OPEN_FILES, ERROR_WORKING_SET_QUOTA, GENERIC_WRITE,
    },
    Storage::FileSystem::{FILE_APPEND_DATA, FILE_FLAG_BACKUP_SEMANTICS},
};

#[cfg(feature = "sim")]
pub(super) use self::errno::Errno;
use self::{file::DiskFile, lock::DirLock};
use super::{
    Access, Dir, DirEntry, File, Fs, Kind, LockState, check_name, format_lock_holder,
    lock_unpoisoned,
};

/// How long a rename is retried. The log cannot continue without it.
const RENAME_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a deletion is retried. If it fails, the file remains until the next open.
const UNLINK_TIMEOUT: Duration = Duration::from_secs(2);
/// Longest pause between two attempts.
const PAUSE_MAX: Duration = Duration::from_millis(50);
/// Waits of at least this duration are logged.
const LOGGED_WAIT_MIN: Duration = Duration::from_millis(100);

/// Returns whether a read error means that the device cannot read the requested sectors.
pub(crate) fn is_unreadable(error: &io::Error) -> bool {
    let codes = [ERROR_CRC, ERROR_DEVICE_HARDWARE_ERROR, ERROR_IO_DEVICE, ERROR_SECTOR_NOT_FOUND];
    system::has_code(error, &codes)
}

/// Returns whether an error means that no more files can be opened.
pub(crate) fn is_out_of_descriptors(error: &io::Error) -> bool {
    system::has_code(error, &[ERROR_TOO_MANY_OPEN_FILES])
}

/// Returns whether an error means that memory is lacking.
pub(crate) fn is_out_of_memory(error: &io::Error) -> bool {
    // The kernel could not allocate or lock the memory for a request. std has no kind for these.
    let codes = [ERROR_NO_SYSTEM_RESOURCES, ERROR_WORKING_SET_QUOTA];
    error.kind() == ErrorKind::OutOfMemory || system::has_code(error, &codes)
}

/// A log's directory on a real disk.
#[derive(Debug)]
pub struct DiskFs {
    /// The path as given, for messages.
    given: PathBuf,
    /// The absolute path, which is independent of later changes to the working directory.
    absolute_root: PathBuf,
    /// Serializes probes for pins, which would otherwise mistake each other for a pin.
    pin_probe: Mutex<()>,
    is_own_output: bool,
}

impl DiskFs {
    /// Creates a backend for the directory `root`, which need not exist yet. Does no I/O.
    #[must_use]
    pub fn new(root: impl Into<PathBuf>) -> Self {
        let given = root.into();
        // Only an empty path cannot be made absolute. Every later call then fails.
        let absolute_root = absolute(&given).unwrap_or_default();
        Self { given, absolute_root, pin_probe: Mutex::default(), is_own_output: false }
    }

    /// Like [`Self::new`], for the command that is building its output in `root`.
    #[doc(hidden)]
    #[must_use]
    pub fn for_own_output(root: impl Into<PathBuf>) -> Self {
        Self { is_own_output: true, ..Self::new(root) }
    }

    /// Returns the path of a directory, after checking its type.
    fn dir(&self, dir: Dir) -> io::Result<PathBuf> {
        if dir == Dir::Root {
            return Ok(self.absolute_root.clone());
        }
        let path = self.absolute_root.join(dir.name());
        let found = fs::symlink_metadata(&path)?;
        let wrong = match fs::metadata(&path) {
            _ if found.is_dir() => return Ok(path),
            _ if dir == Dir::Tmp => "is a link or a file: replace it with a plain directory",
            Ok(target) if target.is_dir() => return Ok(path),
            Err(_) if found.is_symlink() => "is a dangling link: check that its disk is mounted",
            _ => "is neither a directory nor a link to one",
        };
        Err(io::Error::new(ErrorKind::NotADirectory, format!("{}/ {wrong}", dir.name())))
    }

    /// Returns the path of a file, after checking that `name` is a plain file name.
    fn path(&self, dir: Dir, name: &str) -> io::Result<PathBuf> {
        check_name(name)?;
        // Reject alternate data streams, wildcards and trailing characters that Windows strips.
        if name.contains(['\\', ':', '*', '?', '"', '<', '>', '|']) || name.ends_with(['.', ' ']) {
            return Err(io::Error::new(ErrorKind::InvalidInput, "not a plain file name"));
        }
        Ok(self.dir(dir)?.join(name))
    }
}

impl Fs for DiskFs {
    fn root(&self) -> &Path {
        &self.given
    }

    fn make_dirs(&self) -> io::Result<()> {
        let root = &*self.absolute_root;
        let missing: Vec<&Path> = root.ancestors().take_while(|path| !path.exists()).collect();
        for path in missing.iter().rev() {
            make_dir(path)?;
        }
        let mut created = false;
        for dir in Dir::SUBDIRS {
            created |= make_dir(&root.join(dir.name()))?;
            // Fails if something other than a directory has this name.
            self.dir(dir)?;
        }
        if created {
            // DURABILITY: a file is durable only if the entry of its subdirectory is.
            self.sync_dir(Dir::Root)?;
        }
        // DURABILITY: sync the entries of the root and of each new ancestor, bottom up. Sync that
        // of an existing root too, because its creator may have crashed before this point.
        for path in missing.iter().chain(missing.is_empty().then_some(&root)) {
            sync_parent(path, !missing.is_empty())?;
        }
        Ok(())
    }

    fn list(&self, dir: Dir) -> io::Result<Vec<DirEntry>> {
        let mut found = Vec::new();
        for entry in fs::read_dir(self.dir(dir)?)? {
            let entry = entry?;
            // The length in the directory entry of an open file may be stale.
            let data = match fs::symlink_metadata(entry.path()) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue, // removed since
                other => other?,
            };
            let name = entry.file_name().to_string_lossy().into_owned();
            let kind = if data.is_file() {
                Kind::File
            } else if data.is_dir() || dir.subdir(&name).is_some_and(|sub| self.dir(sub).is_ok()) {
                Kind::Directory
            } else {
                Kind::Other
            };
            let len = if kind == Kind::File { data.len() } else { 0 };
            found.push(DirEntry { name, kind, len });
        }
        Ok(found)
    }

    fn open(&self, dir: Dir, name: &str, access: Access) -> io::Result<Arc<dyn File>> {
        let file = file::open(&self.path(dir, name)?, access)?;
        Ok(Arc::new(DiskFile::new(file, access)))
    }

    fn create(&self, dir: Dir, name: &str) -> io::Result<Arc<dyn File>> {
        let path = self.path(dir, name)?;
        let file = fs::OpenOptions::new().read(true).write(true).create_new(true).open(path)?;
        Ok(Arc::new(DiskFile::new(file, Access::ReadWrite)))
    }

    fn rename(&self, from: (Dir, &str), to: (Dir, &str)) -> io::Result<()> {
        let from = self.path(from.0, from.1)?;
        let to = self.path(to.0, to.1)?;
        retry_while_held(&from, RENAME_TIMEOUT, || {
            fs::symlink_metadata(&from)?;
            reject_directory(&to)?;
            fs::rename(&from, &to)
        })
    }

    fn link(&self, from: (Dir, &str), to: (Dir, &str)) -> io::Result<()> {
        fs::hard_link(self.path(from.0, from.1)?, self.path(to.0, to.1)?)
    }

    fn unlink(&self, dir: Dir, name: &str) -> io::Result<()> {
        let path = self.path(dir, name)?;
        retry_while_held(&path, UNLINK_TIMEOUT, || {
            reject_directory(&path)?;
            fs::remove_file(&path)
        })
    }

    fn sync_dir(&self, dir: Dir) -> io::Result<()> {
        // DURABILITY: `FlushFileBuffers` on the directory covers the caller's renames, creations
        // and deletions in it.
        open_dir(&self.dir(dir)?)?.sync_all()
    }

    fn lock(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
        let dirs = Dir::ALL.into_iter().filter_map(|dir| self.dir(dir).ok());
        Ok(Box::new(DirLock::take(&self.absolute_root, dirs)?))
    }

    fn pin(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
        Ok(Box::new(pin::take(&self.absolute_root)?))
    }

    fn is_pinned(&self) -> bool {
        let _probing = lock_unpoisoned(&self.pin_probe);
        pin::is_taken(&self.absolute_root)
    }

    fn lock_holder(&self) -> Option<String> {
        lock::text(&self.absolute_root).map(|text| format_lock_holder(&text))
    }

    fn lock_state(&self) -> LockState {
        lock::state(&self.absolute_root)
    }

    fn free_space(&self) -> io::Result<u64> {
        self.free_space_in(Dir::Root)
    }

    fn free_space_in(&self, dir: Dir) -> io::Result<u64> {
        system::free_space(&self.dir(dir)?)
    }

    fn staging_role(&self) -> Option<super::StagingRole> {
        super::staging::role(&self.absolute_root).filter(|_| !self.is_own_output)
    }

    fn random(&self) -> io::Result<u64> {
        Ok(getrandom::u64()?)
    }

    fn now(&self) -> Duration {
        SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
    }
}

/// Creates a directory and returns whether it was missing.
fn make_dir(path: &Path) -> io::Result<bool> {
    match fs::create_dir(path) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
        Err(error) => Err(error),
    }
}

/// Fails with `IsADirectory` if `path` is a directory. Windows would report "access denied".
fn reject_directory(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Ok(found) if found.is_dir() => Err(ErrorKind::IsADirectory.into()),
        _ => Ok(()),
    }
}

/// Opens a directory for syncing, which requires the right to add a file or a subdirectory to it.
/// By default, ordinary users have only the second right in `C:\`.
fn open_dir(path: &Path) -> io::Result<fs::File> {
    let open = |access| {
        let mut options = fs::OpenOptions::new();
        options.write(true).access_mode(access).custom_flags(FILE_FLAG_BACKUP_SEMANTICS).open(path)
    };
    match open(GENERIC_WRITE) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => open(FILE_APPEND_DATA),
        other => other,
    }
}

/// Renames a file or directory outside a log. Retries while another program, such as a virus
/// scanner, holds it open.
///
/// # Errors
/// Any file system error.
pub fn rename(from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
    retry_while_held(from.as_ref(), RENAME_TIMEOUT, || fs::rename(&from, &to))
}

/// Syncs the parent directory of `path`, which must exist. `created` is true if this process
/// created `path`.
fn sync_parent(path: &Path, created: bool) -> io::Result<()> {
    // Resolve links to find the real parent. Some RAM disks do not support that.
    let path = fs::canonicalize(path).unwrap_or_else(|_| path.to_path_buf());
    let Some(parent) = path.parent() else { return Ok(()) }; // a drive's root has no parent
    match open_dir(parent) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied && !created => {
            // DURABILITY: skipped for lack of permission. An administrator created the log
            // directory inside one that this user cannot write.
            tracing::warn!(path = %parent.display(), "parent is not writable; sync skipped");
            Ok(())
        }
        // DURABILITY: persists the directory entry of `path`.
        other => other?.sync_all(),
    }
}

/// Retries `call` for up to `timeout` while another program holds `path` open.
fn retry_while_held(
    path: &Path,
    timeout: Duration,
    mut call: impl FnMut() -> io::Result<()>,
) -> io::Result<()> {
    let start = Instant::now();
    let mut pause = Duration::from_millis(1);
    loop {
        let result = call();
        let waited = start.elapsed();
        if !result.as_ref().is_err_and(is_held) || waited >= timeout {
            if waited >= LOGGED_WAIT_MIN {
                let path = path.display();
                let ms = waited.as_millis();
                tracing::warn!(%path, ms, "file was held open, possibly by a virus scanner");
            }
            return result;
        }
        thread::sleep(pause);
        pause = (2 * pause).min(PAUSE_MAX);
    }
}

/// Returns whether an error may mean that another program holds the file open. Windows has no
/// distinct code for a rename whose target is open.
fn is_held(error: &io::Error) -> bool {
    system::has_code(error, &[ERROR_SHARING_VIOLATION, ERROR_ACCESS_DENIED])
}

#[cfg(test)]
mod tests;
