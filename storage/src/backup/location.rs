//! Recognizes the backups that wal-tool writes, for every program that reads them.
//!
//! ```text
//!   BACKUP/manifest.json    name, length and CRC-32 of every file
//!   BACKUP/log/             the files, in their original layout
//! ```
//!
//! An operator may name either `BACKUP` or `BACKUP/log`. These paths lie around a log's directory,
//! so no [`Fs`](crate::fs::Fs) can resolve them.

use std::path::{Path, PathBuf};

pub use crate::layout::{BACKUP_FILES as FILES, BACKUP_MANIFEST as MANIFEST};
use crate::{
    fs::{Dir, DiskFs, Fs, StagingRole, staging},
    layout::{Classified, STAGING_LOCK, classify},
};

/// Why a path for which [`is_unfinished`] holds cannot be used, and the next step.
pub const UNFINISHED: &str = staging::UNFINISHED;

/// Returns whether `dir` is a backup, and not a log with foreign files of the same names.
#[must_use]
pub fn is_backup(dir: &Path) -> bool {
    dir.join(MANIFEST).is_file() && dir.join(FILES).is_dir() && !has_segment(dir)
}

/// Returns whether `path` is output that a command of wal-tool has not finished, or has not yet
/// moved into place completely. It can look like a sound log or backup, or like a damaged one.
#[must_use]
pub fn is_unfinished(path: &Path) -> bool {
    DiskFs::new(path).staging_role() == Some(StagingRole::Output)
        || path.join(STAGING_LOCK).exists()
}

/// Returns whether `dir` holds a segment, and so is a log. It reads only names.
#[must_use]
pub fn has_segment(dir: &Path) -> bool {
    let is_segment = |name: &str| matches!(classify(Dir::Root, name), Classified::Segment(_));
    let mut found = dir.read_dir().into_iter().flatten().flatten();
    found.any(|entry| is_segment(&entry.file_name().to_string_lossy()))
}

/// Returns the backup whose files are in `path`, if there is one, and otherwise `path`.
#[must_use]
pub fn backup_dir(path: &Path) -> PathBuf {
    let parent = match path.parent() {
        Some(parent) if path.ends_with(FILES) && parent != Path::new("") => parent.to_owned(),
        _ => path.join(".."),
    };
    let real = |path: &Path| path.canonicalize().ok();
    let is_its_log = is_backup(&parent) && real(&parent.join(FILES)) == real(path);
    if is_its_log && !is_backup(path) { parent } else { path.to_owned() }
}
