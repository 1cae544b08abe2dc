//! Tells the output of a killed command from that of a running one, and from other programs' files.
//!
//! The file `NAME.partial.lock` exists, and is locked, from before `NAME.partial` is created until
//! the output is in place. If it is unlocked, its command was killed, and the next one cleans up.
//! Before files are moved into an existing directory, the claim lists their names.
//!
//! INVARIANT: a clean-up deletes only the staged output and the listed files, and those only if the
//! directory has no others. The engine refuses to open either. An open by an earlier release adds
//! `LOCK` to the listed files, so they are then kept.

use std::{
    ffi::OsString,
    fs::{self, File, TryLockError},
    io::{self, Read, Write},
    path::{Path, PathBuf},
};

use hardlog::internal::layout::{STAGING_DIR, STAGING_LOCK};

use super::{LOST_AND_FOUND, parent, sync_dir};
use crate::base::{
    exit::Failure,
    interrupt::{CleanupGuard, OnInterrupt},
};

/// The longest list of names that is read, in bytes.
const LIST_LEN_MAX: u64 = 64 << 20;

/// The exclusive use of a staging path. Dropping it leaves that path to the operator.
#[derive(Debug)]
pub(super) struct Claim {
    path: PathBuf,
    file: File,
    is_released: bool,
    _cleanup: CleanupGuard,
}

impl Claim {
    /// Claims `partial`, which must not exist. `in_use` makes the failure if it does.
    pub(super) fn take(
        partial: &Path,
        in_use: fn(String) -> Failure,
        on_interrupt: OnInterrupt,
    ) -> Result<Self, Failure> {
        let path = claim_path(partial);
        let exists = |path: &Path| {
            in_use(format!(
                "{} already exists: another command is running or was interrupted; if none is \
                 running, remove it",
                path.display()
            ))
        };
        if fs::symlink_metadata(partial).is_ok() {
            return Err(exists(partial));
        }
        let created = CleanupGuard::create_with(&path, on_interrupt, || File::create_new(&path));
        let (cleanup, file) = created.map_err(|e| match e.kind() {
            io::ErrorKind::AlreadyExists => exists(&path),
            io::ErrorKind::NotFound if !parent(&path).exists() => Failure::Io(format!(
                "create the output: the directory {} does not exist; create it first",
                parent(&path).display()
            )),
            _ => Failure::Io(format!("create {}: {e}", path.display())),
        })?;
        // The service must be able to read the list, whatever the operator's umask. Some file
        // systems have no permissions.
        #[cfg(unix)]
        drop(file.set_permissions(std::os::unix::fs::PermissionsExt::from_mode(0o644)));
        // If the file system has no locks, nothing is ever cleaned up, which is safe.
        if lock(&file, &path).is_ok_and(|is_ours| !is_ours) {
            return Err(exists(&path));
        }
        Ok(Self { path, file, is_released: false, _cleanup: cleanup })
    }

    /// Lists the files that are about to be moved into the claim's directory.
    pub(super) fn list(&mut self, names: &[&OsString]) -> io::Result<()> {
        let lines: String = names.iter().map(|name| format!("{}\n", name.display())).collect();
        self.file.write_all(lines.as_bytes())?;
        // DURABILITY: the list must be complete whenever one of its files has been moved.
        self.file.sync_all()?;
        // DURABILITY: the claim keeps the engine from opening the directory until all have been.
        sync_dir(parent(&self.path))
    }

    /// Leaves the claim's file as a killed command does, so that the next one cleans up.
    pub(super) const fn abandon(&mut self) {
        self.is_released = true;
    }

    /// Ends the claim, after the output has been moved into place.
    pub(super) fn release(&mut self) -> io::Result<()> {
        self.is_released = true;
        fs::remove_file(&self.path)?;
        // DURABILITY: a claim that reappeared would keep the engine from opening the log. This also
        // persists a rename in the same directory.
        sync_dir(parent(&self.path))
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        if !self.is_released {
            // Ignore errors: the next command removes a leftover claim.
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Removes what a killed command has left of its output at `partial`. Does nothing if that command
/// is still running, if there was none, or if the directory has been used since.
pub(super) fn clean_up(partial: &Path) -> Result<(), Failure> {
    let path = claim_path(partial);
    if !fs::symlink_metadata(&path).is_ok_and(|found| found.is_file()) {
        return Ok(());
    }
    let failed = |e| Failure::Io(format!("remove the leftover {}: {e}", partial.display()));
    // A lock on NFS needs write access, but the claim may be another user's.
    let file = File::options().read(true).write(true).open(&path);
    let file = file.or_else(|_| File::open(&path)).map_err(failed)?;
    if !lock(&file, &path).unwrap_or(false) {
        return Ok(());
    }
    let dir = parent(&path);
    let Some(moved) = moved_files(&file, dir).map_err(failed)? else { return Ok(()) };
    moved.iter().try_for_each(|path| remove(path)).map_err(failed)?;
    remove(partial).map_err(failed)?;
    // DURABILITY: without the claim, files that reappeared could pass for a complete log.
    sync_dir(dir).map_err(failed)?;
    remove(&path).map_err(failed)
}

/// Returns the files in `dir` that `claim` lists, or `None` if `dir` has others too.
fn moved_files(claim: &File, dir: &Path) -> io::Result<Option<Vec<PathBuf>>> {
    let list = io::read_to_string(claim.take(LIST_LEN_MAX))?;
    let mut moved = Vec::new();
    if list.is_empty() {
        return Ok(Some(moved));
    }
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        let is_used = dir.join(&name).join("LOCK").exists();
        if !is_used && list.lines().any(|listed| name == listed) {
            moved.push(dir.join(name));
        } else if ![STAGING_DIR, STAGING_LOCK, LOST_AND_FOUND].iter().any(|own| name == *own) {
            return Ok(None);
        }
    }
    Ok(Some(moved))
}

/// Locks the claim at `path`. Returns `false` if another command holds it, or has just removed it.
fn lock(file: &File, path: &Path) -> io::Result<bool> {
    match file.try_lock() {
        Err(TryLockError::WouldBlock) => return Ok(false),
        other => other?,
    }
    #[cfg(unix)]
    if std::os::unix::fs::MetadataExt::nlink(&file.metadata()?) == 0 {
        return Ok(false);
    }
    path.try_exists()
}

/// Removes a file or a directory, if it exists. Follows no symlink.
fn remove(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Ok(found) if found.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(e) => Err(e),
    }
}

fn claim_path(partial: &Path) -> PathBuf {
    partial.with_added_extension("lock")
}
