//! Keeps a command that runs as root from leaving files that the data's owner cannot open.

use std::{io, path::Path};

use hardlog::internal::printable;

/// Checks that this process may create files in or beside `path`.
///
/// # Errors
/// Returns `PermissionDenied` if the process is root and `path` belongs to another user.
#[cfg(unix)]
pub(crate) fn check(path: &Path) -> io::Result<()> {
    use std::os::unix::fs::MetadataExt;

    // Whatever uses the path next reports why it is inaccessible.
    let Ok(metadata) = path.metadata() else { return Ok(()) };
    let owner = metadata.uid();
    if owner == 0 || !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    let why = format!(
        "{} belongs to user {owner}, who could not use files that root creates; run the command as \
         that user, for example with sudo -u '#{owner}'",
        printable(path)
    );
    Err(io::Error::new(io::ErrorKind::PermissionDenied, why))
}

/// On Windows, new files inherit the permissions of their directory.
///
/// # Errors
/// Never fails.
#[cfg(not(unix))]
#[expect(clippy::unnecessary_wraps, reason = "the signature is that of the Unix version")]
pub(crate) fn check(_path: &Path) -> io::Result<()> {
    Ok(())
}
