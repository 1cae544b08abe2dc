//! Recognizes the directories of a wal-tool command that is running or was interrupted. Both
//! disk backends use it.

use std::{
    fs::File,
    io::{self, Read},
    path::{Path, PathBuf, absolute},
};

/// The directory in which wal-tool builds its output, if the destination exists already.
pub const STAGING_DIR: &str = ".partial";
/// The file that exists until all of that output is in place. For a new destination, both names
/// are appended to the destination's.
pub const STAGING_LOCK: &str = ".partial.lock";

/// Why unfinished output cannot be used, and the next step.
pub(crate) const UNFINISHED: &str =
    "it is the output of a command that is running or was interrupted; repeat that command";

/// How many bytes of the list in a [`STAGING_LOCK`] are read. It starts with the few directories,
/// and only those can hold a log.
const LIST_LEN_MAX: u64 = 4096;

/// What a [`STAGING_LOCK`] outside a path says about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StagingRole {
    /// The command will rename its output to this path.
    Destination,
    /// The path is part of that output. It can look like a sound log, and is deleted when the
    /// command is repeated.
    Output,
}

/// Returns the role of `path`, which may be missing. It does not depend on how the path is written.
pub(super) fn role(path: &Path) -> Option<StagingRole> {
    let real = resolved(path)?;
    if real.ancestors().any(|part| is_staged(part) || is_listed(part).unwrap_or(false)) {
        return Some(StagingRole::Output);
    }
    let mut lock = real.into_os_string();
    lock.push(STAGING_LOCK);
    PathBuf::from(lock).exists().then_some(StagingRole::Destination)
}

/// Resolves the symlinks in the part of `path` that exists.
fn resolved(path: &Path) -> Option<PathBuf> {
    let path = absolute(path).ok()?;
    path.ancestors().find_map(|existing| {
        let mut real = existing.canonicalize().ok()?;
        real.extend(path.strip_prefix(existing).ok()?);
        Some(real)
    })
}

fn is_staged(path: &Path) -> bool {
    let mut name = path.file_name().unwrap_or_default().to_owned();
    if !name.as_encoded_bytes().ends_with(STAGING_DIR.as_bytes()) {
        return false;
    }
    name.push(&STAGING_LOCK[STAGING_DIR.len()..]);
    path.with_file_name(name).exists()
}

/// Returns whether the lock in the parent of `path` names it among the files that the command was
/// moving there.
fn is_listed(path: &Path) -> io::Result<bool> {
    let lock = path.with_file_name(STAGING_LOCK);
    if !lock.is_file() {
        return Ok(false);
    }
    let list = io::read_to_string(File::open(lock)?.take(LIST_LEN_MAX))?;
    Ok(list.lines().any(|name| path.file_name().is_some_and(|own| own == name)))
}
