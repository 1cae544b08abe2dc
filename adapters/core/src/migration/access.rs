//! Creates the directories and files of a migration, which get their owner from the engine.
//!
//! A migration that runs as root therefore leaves nothing that the service cannot open.

use std::{
    fs,
    io::{self, Write},
    path::Path,
};

/// Replaces the file at the absolute `path` with one that belongs to the owner of the log in
/// `log_dir`. The caller syncs its name.
pub(super) fn write_file(path: &Path, contents: &[u8], log_dir: &Path) -> io::Result<()> {
    // Only a new file may be given away, and not one to which a link leads. If the old one stays,
    // the next call fails.
    let _ = fs::remove_file(path);
    let mut file = fs::File::create_new(path)?;
    // The old store may be on a file system without owners.
    #[cfg(unix)]
    let _ = hardlog::internal::inherit_owner(&file, path, log_dir);
    #[cfg(not(unix))]
    let _ = log_dir;
    file.write_all(contents)?;
    // DURABILITY: each caller says what depends on the contents.
    file.sync_all()
}

/// Creates the private directory `dir` unless it exists, and calls [`inherit_access`].
///
/// # Errors
/// Those of the system.
pub fn create_log_dir(dir: &Path, target: &Path) -> io::Result<()> {
    let mut builder = fs::DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    match builder.create(dir) {
        // The engine creates missing parents, durably.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => inherit_access(dir, target),
    }
}

/// Gives `dir` the owner, group and mode of `target`. If that is missing, `dir` gets the owner of the
/// nearest directory above it. A change is skipped if this process may not make it, or would lose
/// its own access.
///
/// # Errors
/// Those of the system; `InvalidInput` if `dir` is a symbolic link.
#[cfg(unix)]
pub fn inherit_access(dir: &Path, target: &Path) -> io::Result<()> {
    use std::os::unix::fs::{MetadataExt, fchown};

    let file = fs::File::open(dir)?;
    let opened = file.metadata()?;
    let named = fs::symlink_metadata(dir)?;
    // The owner of the parent could have planted a link to a file that it wants to own.
    if !named.is_dir() || (named.dev(), named.ino()) != (opened.dev(), opened.ino()) {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "it is not a directory"));
    }
    let target = std::path::absolute(target)?;
    let Some(model) = target.ancestors().find(|path| path.exists()) else { return Ok(()) };
    // Some file systems have no modes or owners.
    if let Ok(replaced) = target.metadata() {
        let _ = fchown(&file, None, Some(replaced.gid()));
        let _ = file.set_permissions(replaced.permissions());
    }
    let _ = hardlog::internal::inherit_owner(&file, &std::path::absolute(dir)?, model);
    Ok(())
}

/// Does nothing on this system, where a directory inherits the access of its parent.
///
/// # Errors
/// None.
#[cfg(not(unix))]
pub fn inherit_access(_dir: &Path, _target: &Path) -> io::Result<()> {
    Ok(())
}
