//! Pins and describes the log from which a copy is made.

use std::{any::Any, io, time::Duration};

use super::{CopiedFile, copy::FileLocation, files_in_copy_order};
use crate::{
    directory::list_files,
    error::Result,
    fs::{Dir, Fs},
    layout::BACKUP_MARKER,
};

/// How often, and at which interval, a backup tries to pin while the writer probes for pins.
const PIN_ATTEMPTS_MAX: usize = 1000;
const PIN_INTERVAL: Duration = Duration::from_millis(5);

/// Describes the files that [`restore`](super::restore) would copy from `from`. If `is_quick`, it
/// reads no segment, index file or snapshot, and gives each the checksum 0.
///
/// # Errors
/// `NotALog`, `Io`.
pub fn describe_files(from: &dyn Fs, is_quick: bool) -> Result<Vec<CopiedFile>> {
    let files = files_in_copy_order(&list_files(from)?).into_iter().flatten();
    let files = files.map(|file| if is_quick { Ok(file) } else { file.at(from).checksum() });
    files.chain(describe_mark(from).transpose()).collect()
}

/// Describes the mark of a copy among the files of `fs`. An earlier release's backup has none there.
pub(super) fn describe_mark(fs: &dyn Fs) -> Result<Option<CopiedFile>> {
    match FileLocation::new(fs, Dir::Root, BACKUP_MARKER).checksum() {
        Err(e) if e.is_not_found() => Ok(None),
        found => found.map(Some),
    }
}

/// [Pins](Fs::pin) a log, and retries while the writer probes for pins.
///
/// # Errors
/// As [`Fs::pin`].
pub fn pin(fs: &dyn Fs) -> io::Result<Box<dyn Any + Send + Sync>> {
    for _ in 1..PIN_ATTEMPTS_MAX {
        match fs.pin() {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => fs.wait(PIN_INTERVAL),
            other => return other,
        }
    }
    fs.pin()
}
