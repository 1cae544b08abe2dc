//! Marks a directory as a copy, which lacks every vote that its source casts afterwards.
//!
//! INVARIANT: whatever creates a log from the data of another calls [`mark_as_copy`] before the log
//! can be opened, unless it retires the source.
//!
//! The first open by an application turns the mark into the log's own record of a lost vote. A
//! backup cannot write that record itself, because it copies segments as they are, without a key.

use std::io::{self, ErrorKind};

use crate::{
    error::{Error, Result},
    fs::{Access, Dir, Fs, write_full},
    layout::{BACKUP_MARKER, BACKUP_MARKER_TEXT},
};

/// Where the mark lies. Either one counts. Earlier releases know only the one in `tmp/`, which
/// programs that copy a directory may skip.
const DIRS: [Dir; 2] = [Dir::Root, Dir::Tmp];

/// Durably marks `fs`, so that its next open records a lost vote.
///
/// # Errors
/// `Io`, `Full`.
pub fn mark_as_copy(fs: &dyn Fs) -> Result<()> {
    for dir in DIRS {
        let created = match fs.create(dir, BACKUP_MARKER) {
            Ok(file) if dir == Dir::Root => {
                // DURABILITY: a manifest records the checksum of the text.
                write_full(&*file, BACKUP_MARKER_TEXT, 0).and_then(|()| file.sync())
            }
            Err(e) if e.kind() != ErrorKind::AlreadyExists => Err(e),
            _ => Ok(()),
        };
        created.map_err(|e| Error::io("create", fs.file_path(dir, BACKUP_MARKER), e))?;
        // DURABILITY: no crash may leave the copy without its mark.
        fs.sync_names(dir)?;
    }
    Ok(())
}

/// Returns whether the directory is marked as a copy, without listing it.
pub(crate) fn is_backup_copy(fs: &dyn Fs) -> Result<bool> {
    for dir in DIRS {
        match fs.open(dir, BACKUP_MARKER, Access::Read) {
            Ok(_) => return Ok(true),
            Err(e) if is_absent(&e) => {}
            Err(e) => return Err(Error::io("look for", fs.file_path(dir, BACKUP_MARKER), e)),
        }
    }
    Ok(false)
}

/// Durably removes the mark of a copy. Either the log has recorded its lost vote, or its source has
/// not run since it was copied, and never will.
///
/// # Errors
/// `Io`.
pub fn unmark_copy(fs: &dyn Fs) -> Result<()> {
    for dir in DIRS {
        match fs.unlink(dir, BACKUP_MARKER) {
            Err(e) if !is_absent(&e) => {
                return Err(Error::io("remove", fs.file_path(dir, BACKUP_MARKER), e));
            }
            // DURABILITY: a mark that reappeared would undo the acknowledgement of the loss. One
            // that is absent may just have been removed by a process that was killed.
            _ => fs.sync_names(dir)?,
        }
    }
    Ok(())
}

fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}
