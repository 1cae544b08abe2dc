//! Gives new files the owner of the log, so that a command run with `sudo` leaves no file that the
//! service cannot open.
//!
//! The owner is that of the newest segment. The directory is a poor guide, because it often belongs
//! to root and is writable through its group. Its owner is used only while there is no segment.

use std::{
    fs::File,
    io::{self, ErrorKind},
    os::unix::fs::{MetadataExt, fchown},
};

use rustix::{fs::AtFlags, io::Errno};

use crate::{
    fs::{Dir, is_full},
    layout::{Classified, classify},
};

const ROOT_UID: u32 = 0;

/// The user and group that a log belongs to.
#[derive(Clone, Copy, Debug)]
pub(super) struct Owner {
    uid: u32,
    gid: u32,
    /// Whether a log exists. Anyone who may write to an empty directory may create a log in it.
    has_log: bool,
}

impl Owner {
    /// Finds the owner of the log in `root`.
    pub(super) fn of(root: &File) -> io::Result<Self> {
        let mut newest = None;
        for entry in rustix::fs::Dir::read_from(root)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if matches!(classify(Dir::Root, &name), Classified::Segment(_)) {
                newest = newest.max(Some(name));
            }
        }
        let stat = |name: String| rustix::fs::statat(root, name, AtFlags::SYMLINK_NOFOLLOW);
        let (stat, has_log) = match newest.map(stat) {
            None | Some(Err(Errno::NOENT)) => (rustix::fs::fstat(root)?, false),
            Some(segment) => (segment?, true),
        };
        Ok(Self { uid: stat.st_uid, gid: stat.st_gid, has_log })
    }

    /// Hands over a file or directory that this process has just created.
    pub(super) fn adopt(self, file: &File) -> io::Result<()> {
        // Root can open the files of any user.
        if self.uid == ROOT_UID {
            return Ok(());
        }
        let creator = file.metadata()?.uid();
        if creator == self.uid {
            return Ok(());
        }
        match fchown(file, Some(self.uid), Some(self.gid)) {
            // DURABILITY: a later fdatasync need not persist the owner.
            Ok(()) => Ok(rustix::fs::fsync(file)?),
            Err(_) if !self.has_log => Ok(()),
            Err(error) if is_full(&error) => Err(error),
            Err(error) => {
                let owner = self.uid;
                let message = format!(
                    "the log belongs to user {owner}, who could not open files created by user \
                     {creator}, and changing their owner failed ({error}); run as user {owner}, or \
                     give the whole log to user {creator} with `chown -R`"
                );
                Err(io::Error::new(ErrorKind::PermissionDenied, message))
            }
        }
    }
}
