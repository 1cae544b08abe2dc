//! Gives new files the group access that an operator has given the log, for example for backups.
//!
//! A new file gets the group, the group's permission bits and the access control list of a segment.
//! The directory is a poor guide, because it is often created with mode 0755 for a private log.
//! The segment is read for each new file, so a grant or a revocation needs no restart. The
//! permission bits of other users are never copied.

use std::{
    fs::{File, Permissions},
    io,
    os::unix::fs::{MetadataExt, PermissionsExt, fchown},
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

use rustix::fs::{AtFlags, Mode, OFlags};

use super::{owner::newest_segment, system};
use crate::fs::{is_shortage, lock_unpoisoned};

/// The permission bits of a file's group. With an access control list, they limit its entries.
const GROUP_BITS: u32 = 0o070;

/// The access to a file that goes beyond its owner's.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct GroupAccess {
    gid: u32,
    bits: u32,
    acl: Option<Vec<u8>>,
}

/// Copies the group access of one log to its new files.
#[derive(Debug, Default)]
pub(super) struct GroupAccessSource {
    /// The segment to copy from. The directory is listed again only once that is gone.
    segment: Mutex<Option<String>>,
    has_warned: AtomicBool,
}

impl GroupAccessSource {
    /// Returns the access for a new file, or `None` if the log in `root` is private.
    pub(super) fn for_file(&self, root: &File) -> io::Result<Option<GroupAccess>> {
        let mut segment = lock_unpoisoned(&self.segment);
        loop {
            if let Some(name) = &*segment {
                match GroupAccess::of_segment(root, name) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    Err(error) => return self.stay_private(error).map(|()| None),
                    Ok(access) => return Ok(access),
                }
            }
            let newest = newest_segment(root)?;
            if newest.is_none() || newest == *segment {
                return Ok(None);
            }
            *segment = newest;
        }
    }

    /// Returns the access for a new subdirectory: that of `root`, unless the log is private.
    pub(super) fn for_subdir(&self, root: &File) -> io::Result<Option<GroupAccess>> {
        self.for_file(root)?.map(|_| GroupAccess::of(root)).transpose()
    }

    /// Gives `access` to a file or directory that this process has just created.
    pub(super) fn grant(&self, access: Option<GroupAccess>, file: &File) -> io::Result<()> {
        let Some(access) = access else { return Ok(()) };
        match access.apply(file) {
            // DURABILITY: a later fdatasync need not persist the mode. A segment that lost it would
            // make all later files private.
            Ok(true) => Ok(rustix::fs::fsync(file)?),
            Ok(false) => Ok(()),
            Err(error) => self.stay_private(error),
        }
    }

    /// The log works without the group access, so only a shortage is an error.
    fn stay_private(&self, error: io::Error) -> io::Result<()> {
        if is_shortage(&error) {
            return Err(error);
        }
        if !self.has_warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                %error,
                "cannot give a new file the group access of the log's segments, so it stays \
                 private; add this user to their group, or make the log's directories set-group-id"
            );
        }
        Ok(())
    }
}

impl GroupAccess {
    fn of_segment(root: &File, name: &str) -> io::Result<Option<Self>> {
        let stat = rustix::fs::statat(root, name, AtFlags::SYMLINK_NOFOLLOW)?;
        if !Mode::from_raw_mode(stat.st_mode).intersects(Mode::RWXG) {
            return Ok(None);
        }
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let segment = rustix::fs::openat(root, name, flags, Mode::empty())?;
        Self::of(&segment.into()).map(Some)
    }

    fn of(file: &File) -> io::Result<Self> {
        let metadata = file.metadata()?;
        let bits = metadata.mode() & GROUP_BITS;
        Ok(Self { gid: metadata.gid(), bits, acl: system::acl(file)? })
    }

    /// Returns whether the file had another access.
    fn apply(&self, file: &File) -> io::Result<bool> {
        let before = Self::of(file)?;
        if before == *self {
            return Ok(false);
        }
        let mode = file.metadata()?.mode();
        // INVARIANT: the bits are set last, so that they never apply to other users than intended.
        if before.gid != self.gid {
            fchown(file, None, Some(self.gid))?;
        }
        if before.acl != self.acl {
            system::set_acl(file, self.acl.as_deref())?;
        }
        file.set_permissions(Permissions::from_mode(mode & !GROUP_BITS | self.bits))?;
        Ok(true)
    }
}
