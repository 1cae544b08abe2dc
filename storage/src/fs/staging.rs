//! Recognizes the directories of a wal-tool command that is running or was interrupted.

use std::path::{Path, PathBuf};

/// The directory in which wal-tool builds its output, if the destination exists already.
pub const STAGING_DIR: &str = ".partial";
/// The file that exists until all of that output is in place. For a new destination, both names
/// are appended to the destination's.
pub const STAGING_LOCK: &str = ".partial.lock";

/// Why unfinished output cannot be used, and the next step.
pub const UNFINISHED: &str =
    "it is the output of a command that is running or was interrupted; repeat that command";

/// What a [`STAGING_LOCK`] outside a directory says about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StagingRole {
    /// The command will rename its output to this path.
    Destination,
    /// The directory is that output, or the log of such a backup. It can look like a sound log, and
    /// is deleted when the command is repeated.
    Output,
}

/// Returns the role of `dir`, which may be missing. It does not depend on how the path is written.
pub(super) fn role(dir: &Path) -> Option<StagingRole> {
    let real = dir.canonicalize().unwrap_or_else(|_| dir.components().collect());
    if real.ancestors().take(2).any(is_output) {
        return Some(StagingRole::Output);
    }
    let mut lock = real.into_os_string();
    lock.push(STAGING_LOCK);
    PathBuf::from(lock).exists().then_some(StagingRole::Destination)
}

fn is_output(dir: &Path) -> bool {
    let name = dir.file_name().unwrap_or_default();
    name.as_encoded_bytes().ends_with(STAGING_DIR.as_bytes()) && {
        let mut lock = name.to_owned();
        lock.push(&STAGING_LOCK[STAGING_DIR.len()..]);
        dir.with_file_name(lock).exists()
    }
}
