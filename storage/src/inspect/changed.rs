//! Tells the writer's deletions apart from damage, for readers of a log that is in use.
//!
//! A reader works from the report of a verification. If a file in that report has lost its name
//! since, the writer has reclaimed it, and may have emptied or recycled it, even while the reader has
//! it open. What a read finds there is neither damage nor the whole log.

use std::io::{self, ErrorKind};

use crate::{
    error::{Error, Result},
    fs::{Access, Dir, Fs},
    inspect::report::{Role, VerifyReport},
    layout::{SegmentId, segment_name},
};

impl VerifyReport {
    /// Checks that the segments and marked snapshots of this report still exist in `fs`. Call it
    /// before treating data that a later read could not find as damaged.
    ///
    /// # Errors
    /// `Io` if one of them has been deleted.
    pub fn check_unchanged(&self, fs: &dyn Fs) -> Result<()> {
        for segment in self.segments.iter().filter(|segment| segment.role != Role::Leftover) {
            check_exists(fs, Dir::Root, &segment_name(segment.id))?;
        }
        let mut marked = self.snapshots.iter().filter(|snapshot| snapshot.marked);
        marked.try_for_each(|snapshot| check_exists(fs, Dir::Snapshots, &snapshot.name))
    }
}

/// Returns whether a segment that was listed earlier has been deleted.
pub(super) fn is_deleted(fs: &dyn Fs, id: SegmentId) -> bool {
    check_exists(fs, Dir::Root, &segment_name(id)).is_err()
}

/// Fails if a file that was listed earlier has been deleted.
pub(super) fn check_exists(fs: &dyn Fs, dir: Dir, name: &str) -> Result<()> {
    if !fs.open(dir, name, Access::Read).is_err_and(|e| e.kind() == ErrorKind::NotFound) {
        return Ok(());
    }
    let why = "the log changed while it was read, so the output may be incomplete; try again, or \
               read a backup";
    Err(Error::io("read", fs.file_path(dir, name), io::Error::other(why)))
}
