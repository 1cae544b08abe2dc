//! Gives a directory that will be renamed to a target the owner that a log there would have.
//!
//! The engine gives a new log's files the owner of their directory. A migration that runs as root
//! therefore leaves a log that the service can open.

use std::{fs, io, path::Path};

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
/// nearest directory above it. A change that this process may not make is skipped.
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
    let Some(model) = target.ancestors().find_map(|path| path.metadata().ok()) else {
        return Ok(());
    };
    let exists = target.exists();
    // Some file systems have no modes or owners.
    if exists {
        let _ = file.set_permissions(model.permissions());
    }
    if exists || model.uid() != opened.uid() {
        let _ = fchown(&file, Some(model.uid()), Some(model.gid()));
    }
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
