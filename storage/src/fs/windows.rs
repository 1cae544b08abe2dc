//! The file system of Windows: the counterpart of `disk`, which serves Unix.
//!
//! Above: everything, through the traits of [`super`]. Below: `file`, `lock` and `system`, and std.
//!
//! - Files are found by path. The root is made absolute once, and whoever has the log's lock holds its
//!   directories too, so that none of them can be renamed or removed meanwhile.
//! - Only regular files are ever opened. A link is refused; `snapshots/` and `quarantine/` may be links
//!   to a directory (a junction, a mounted disk), `tmp/`, which is emptied, may not.
//! - Other programs (virus scanners, backups) hold files for moments, and a held file cannot be renamed
//!   or removed. Both are tried again for a while. A sync is never repeated.
//! - Files and directories inherit the rights of the folder in which they are made.
//!
//! What it does not do: cache, buffer, or close files that rest. A process may have millions of handles.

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
    sync::{Arc, Mutex, PoisonError},
    thread,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use windows_sys::Win32::{
    Foundation::{
        ERROR_ACCESS_DENIED, ERROR_CRC, ERROR_DEVICE_HARDWARE_ERROR, ERROR_IO_DEVICE,
        ERROR_SECTOR_NOT_FOUND, ERROR_SHARING_VIOLATION,
    },
    Storage::FileSystem::FILE_FLAG_BACKUP_SEMANTICS,
};

#[cfg(feature = "sim")]
pub(super) use self::errno::Errno;
use self::{file::DiskFile, lock::Lock};
use super::{Access, Dir, File, Found, Fs, Kind, LockState, check_name, holder_for_people};

/// How long a rename waits for other programs: without it the log cannot go on.
const RENAME_PATIENCE: Duration = Duration::from_secs(10);
/// How long a removal waits: what cannot be removed is left over until the next open.
const UNLINK_PATIENCE: Duration = Duration::from_secs(2);
/// Longest pause between two tries.
const PAUSE_MAX: Duration = Duration::from_millis(50);
/// A wait as long as this is told.
const WAIT_TOLD: Duration = Duration::from_millis(100);

/// Whether an error of a read says that the disk cannot give these bytes, and nothing else.
pub(crate) fn is_unreadable(error: &io::Error) -> bool {
    let known = [ERROR_CRC, ERROR_DEVICE_HARDWARE_ERROR, ERROR_IO_DEVICE, ERROR_SECTOR_NOT_FOUND]
        .map(u32::cast_signed);
    error.raw_os_error().is_some_and(|code| known.contains(&code))
}

/// A log's directory on a real disk.
#[derive(Debug)]
pub struct DiskFs {
    /// As it was given, for messages.
    given: PathBuf,
    /// The same, whatever the working directory is later.
    root: PathBuf,
    /// Serializes probes for pins, which would otherwise mistake each other for a pin.
    pin_probe: Mutex<()>,
}

impl DiskFs {
    /// A file system rooted at `root`, which need not exist yet. Touches nothing.
    #[must_use]
    pub fn new(root: impl Into<PathBuf>) -> Self {
        let given = root.into();
        // Only an empty path has no absolute one; each call says so then.
        let root = absolute(&given).unwrap_or_default();
        Self { given, root, pin_probe: Mutex::default() }
    }

    /// The path of a directory that may be used.
    fn dir(&self, dir: Dir) -> io::Result<PathBuf> {
        if dir == Dir::Root {
            return Ok(self.root.clone());
        }
        let path = self.root.join(dir.name());
        let found = fs::symlink_metadata(&path)?;
        let wrong = match fs::metadata(&path) {
            _ if found.is_dir() => return Ok(path),
            _ if dir == Dir::Tmp => {
                "is a link or a file: put a plain directory there, which the log will empty"
            }
            Ok(behind) if behind.is_dir() => return Ok(path),
            Err(_) if found.is_symlink() => "is a link that leads nowhere: is a disk not mounted?",
            _ => "is not a directory, nor a link to one",
        };
        Err(io::Error::new(ErrorKind::NotADirectory, format!("{}/ {wrong}", dir.name())))
    }

    /// The path of a file, by a name that leads nowhere else.
    fn path(&self, dir: Dir, name: &str) -> io::Result<PathBuf> {
        check_name(name)?;
        // A stream of a file, a pattern, and what Windows cuts off at the end of a name.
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
        let missing: Vec<&Path> = self.root.ancestors().take_while(|path| !path.exists()).collect();
        for path in missing.iter().rev() {
            make_dir(path)?;
        }
        let mut made = false;
        for dir in Dir::ALL.into_iter().filter(|dir| *dir != Dir::Root) {
            made |= make_dir(&self.root.join(dir.name()))?;
            // What stands in the way shows itself here.
            self.dir(dir)?;
        }
        if made {
            // DURABILITY: the sub-directories' names; a file in one of them can be no more durable.
            self.sync_dir(Dir::Root)?;
        }
        // DURABILITY: the names of the root and of each ancestor made here, from the bottom up. The
        // root's own also when it was found: whoever made it may have been cut off before this line.
        for path in missing.iter().copied().chain(missing.is_empty().then_some(&*self.root)) {
            sync_parent(path, !missing.is_empty())?;
        }
        Ok(())
    }

    fn list(&self, dir: Dir) -> io::Result<Vec<Found>> {
        let mut found = Vec::new();
        for entry in fs::read_dir(self.dir(dir)?)? {
            let entry = entry?;
            // The length that a directory tells of an open file may be an old one.
            let data = match fs::symlink_metadata(entry.path()) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue, // removed since
                other => other?,
            };
            let name = entry.file_name().to_string_lossy().into_owned();
            let is_sub = |sub: &Dir| dir == Dir::Root && *sub != Dir::Root && sub.name() == name;
            let kind = if data.is_file() {
                Kind::File
            } else if data.is_dir()
                || Dir::ALL.into_iter().find(is_sub).is_some_and(|sub| self.dir(sub).is_ok())
            {
                Kind::Directory
            } else {
                Kind::Other
            };
            let len = if kind == Kind::File { data.len() } else { 0 };
            found.push(Found { name, kind, len });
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
        let (from, to) = (self.path(from.0, from.1)?, self.path(to.0, to.1)?);
        patiently(&from, RENAME_PATIENCE, || {
            fs::symlink_metadata(&from)?;
            no_directory(&to)?;
            fs::rename(&from, &to)
        })
    }

    fn link(&self, from: (Dir, &str), to: (Dir, &str)) -> io::Result<()> {
        fs::hard_link(self.path(from.0, from.1)?, self.path(to.0, to.1)?)
    }

    fn unlink(&self, dir: Dir, name: &str) -> io::Result<()> {
        let path = self.path(dir, name)?;
        patiently(&path, UNLINK_PATIENCE, || {
            no_directory(&path)?;
            fs::remove_file(&path)
        })
    }

    fn sync_dir(&self, dir: Dir) -> io::Result<()> {
        // DURABILITY: FlushFileBuffers on the directory, on behalf of whoever renamed, made or removed
        // there.
        open_dir(&self.dir(dir)?)?.sync_all()
    }

    fn lock(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
        let dirs = Dir::ALL.into_iter().filter_map(|dir| self.dir(dir).ok());
        Ok(Box::new(Lock::take(&self.root, dirs)?))
    }

    fn pin(&self) -> io::Result<Box<dyn Any + Send + Sync>> {
        Ok(Box::new(pin::take(&self.root)?))
    }

    fn is_pinned(&self) -> bool {
        let _probing = self.pin_probe.lock().unwrap_or_else(PoisonError::into_inner);
        pin::is_taken(&self.root)
    }

    fn lock_holder(&self) -> Option<String> {
        lock::text(&self.root).map(|text| holder_for_people(&text))
    }

    fn lock_state(&self) -> LockState {
        lock::state(&self.root)
    }

    fn free_space(&self) -> io::Result<u64> {
        self.free_space_in(Dir::Root)
    }

    fn free_space_in(&self, dir: Dir) -> io::Result<u64> {
        system::free_space(&self.dir(dir)?)
    }

    fn random(&self) -> io::Result<u64> {
        Ok(getrandom::u64()?)
    }

    fn now(&self) -> Duration {
        SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
    }
}

/// Makes a directory; tells whether it was missing.
fn make_dir(path: &Path) -> io::Result<bool> {
    match fs::create_dir(path) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
        Err(error) => Err(error),
    }
}

/// Refuses a directory where a file is to be removed or replaced: Windows would say "access denied".
fn no_directory(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Ok(found) if found.is_dir() => Err(ErrorKind::IsADirectory.into()),
        _ => Ok(()),
    }
}

/// Opens a directory so that it can be synced, for which Windows wants the right to write.
fn open_dir(path: &Path) -> io::Result<fs::File> {
    fs::OpenOptions::new().write(true).custom_flags(FILE_FLAG_BACKUP_SEMANTICS).open(path)
}

/// Syncs the directory that holds the name of `path`, which must exist; `made` where this process made
/// it.
fn sync_parent(path: &Path, made: bool) -> io::Result<()> {
    // A link leads to the directory whose name counts. Some drives of memory cannot tell.
    let path = fs::canonicalize(path).unwrap_or_else(|_| path.to_path_buf());
    let Some(parent) = path.parent() else { return Ok(()) }; // the root of a drive has no name
    match open_dir(parent) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied && !made => {
            // DURABILITY: left out where it is not allowed: an administrator made the directory for
            // this user, in a place where the user cannot write.
            tracing::warn!(path = %parent.display(), "not writable, so not synced");
            Ok(())
        }
        // DURABILITY: the name of `path`.
        other => other?.sync_all(),
    }
}

/// Makes a call on `path` again while another program holds the file, up to `patience`.
fn patiently(
    path: &Path,
    patience: Duration,
    mut call: impl FnMut() -> io::Result<()>,
) -> io::Result<()> {
    let (start, mut pause) = (Instant::now(), Duration::from_millis(1));
    loop {
        let result = call();
        let waited = start.elapsed();
        if !result.as_ref().is_err_and(is_held) || waited >= patience {
            if waited >= WAIT_TOLD {
                let (path, ms) = (path.display(), waited.as_millis());
                tracing::warn!(%path, ms, "another program held the file: a virus scanner?");
            }
            return result;
        }
        thread::sleep(pause);
        pause = (2 * pause).min(PAUSE_MAX);
    }
}

/// Whether an error may mean that another program holds the file. Windows has no number of its own for
/// a target of a rename that is held.
fn is_held(error: &io::Error) -> bool {
    [ERROR_SHARING_VIOLATION, ERROR_ACCESS_DENIED]
        .into_iter()
        .any(|held| error.raw_os_error() == i32::try_from(held).ok())
}

#[cfg(test)]
mod tests;
