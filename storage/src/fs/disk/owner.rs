//! Gives new files the owner of the log, so that a command run with `sudo` leaves no file that the
//! service cannot open.
//!
//! The owner is that of the newest segment. The directory is a poor guide, because it often belongs
//! to root and is writable through its group. Its owner is used only while there is no segment.
//!
//! A process that may not change the owner is refused, unless the log is *shared* with a group: its
//! directory is set-group-id, and that group can read and write the newest segment. Kubernetes
//! prepares a volume like this for `fsGroup`, so that the user of a pod can change. New files are
//! then shared in the same way.

use std::{
    fs::{File, Permissions},
    io::{self, ErrorKind},
    os::unix::fs::{MetadataExt, PermissionsExt, fchown},
};

use rustix::{
    fs::{Access, AtFlags, Mode},
    io::Errno,
};

use crate::fs::is_shortage;

const ROOT_UID: u32 = 0;
/// The permission bits of a file's owner.
const OWNER_BITS: u32 = 0o700;

/// The user and group that a log belongs to.
#[derive(Clone, Copy, Debug)]
pub(super) struct Owner {
    uid: u32,
    gid: u32,
    /// Whether a log exists. Anyone who may write to an empty directory may create a log in it.
    has_log: bool,
    /// Whether the log is shared with the group `gid`.
    is_shared: bool,
}

impl Owner {
    /// Finds the owner of the log in `root`.
    pub(super) fn of(root: &File) -> io::Result<Self> {
        let newest = newest_segment(root)?;
        let dir = rustix::fs::fstat(root)?;
        let stat = |name: String| rustix::fs::statat(root, name, AtFlags::SYMLINK_NOFOLLOW);
        let (stat, has_log) = match newest.map(stat) {
            None | Some(Err(Errno::NOENT)) => (dir, false),
            Some(segment) => (segment?, true),
        };
        let is_shared = Mode::from_raw_mode(dir.st_mode).contains(Mode::SGID)
            && dir.st_gid == stat.st_gid
            && Mode::from_raw_mode(stat.st_mode).contains(Mode::RGRP | Mode::WGRP);
        Ok(Self { uid: stat.st_uid, gid: stat.st_gid, has_log, is_shared })
    }

    /// Hands over a file or directory that this process has just created as `name` in `dir`.
    pub(super) fn adopt(self, dir: &File, name: &str, file: &File) -> io::Result<()> {
        // Root can open the files of any user.
        if self.uid == ROOT_UID {
            return Ok(());
        }
        let creator = file.metadata()?.uid();
        if creator == self.uid {
            return Ok(());
        }
        let handed_over = match self.change_owner(dir, name, file) {
            Err(_) if self.has_log && self.is_shared => self.share(file),
            other => other,
        };
        match handed_over {
            // DURABILITY: a later fdatasync need not persist the owner or the mode.
            Ok(()) => Ok(rustix::fs::fsync(file)?),
            Err(_) if !self.has_log => Ok(()),
            Err(error) if is_shortage(&error) => Err(error),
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

    /// Changes the owner, unless this process could then no longer open the file. Root in a
    /// container may have the capability to change owners, but not the one to ignore permissions.
    fn change_owner(self, dir: &File, name: &str, file: &File) -> io::Result<()> {
        let before = file.metadata()?;
        fchown(file, Some(self.uid), Some(self.gid))?;
        let access = Access::READ_OK | Access::WRITE_OK;
        if rustix::fs::accessat(dir, name, access, AtFlags::EACCESS) == Err(Errno::ACCESS) {
            fchown(file, Some(before.uid()), Some(before.gid()))?;
            return Err(Errno::ACCESS.into());
        }
        Ok(())
    }

    /// Gives the log's group the same access to the file as its creator has.
    fn share(self, file: &File) -> io::Result<()> {
        fchown(file, None, Some(self.gid))?;
        let mode = file.metadata()?.mode();
        file.set_permissions(Permissions::from_mode(mode | ((mode & OWNER_BITS) >> 3)))
    }
}

/// Returns the name of the newest segment in `root`.
pub(super) fn newest_segment(root: &File) -> io::Result<Option<String>> {
    let mut newest = None;
    for entry in rustix::fs::Dir::read_from(root)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        // The names of segments are numbers of equal length.
        let number = name.strip_suffix(".wal");
        if number.is_some_and(|number| number.parse::<u64>().is_ok()) {
            newest = newest.max(Some(name));
        }
    }
    Ok(newest)
}
