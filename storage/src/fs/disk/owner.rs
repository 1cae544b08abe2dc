//! Decides the owner, the group and the group's access of each new file and subdirectory.
//!
//! All three come from one segment, which is read again for each new file. A command run with `sudo`
//! therefore leaves no file that the service cannot open, and a grant or a revocation, for example
//! for backups, needs no restart. The permission bits of other users are never copied.
//!
//! The log's directory is a poor guide, because it often belongs to root, or has mode 0755 for a
//! private log. It supplies the owner only while there is no segment, and the group access of a new
//! subdirectory only if the segment has some.
//!
//! A process that may not change the owner is refused, unless the log is *shared* with a group: its
//! directory is set-group-id, and that group can read and write the segment. Kubernetes prepares a
//! volume like this for `fsGroup`, so that the user of a pod can change. New files are then shared
//! in the same way.

use std::{
    fs::{File, Permissions},
    io::{self, ErrorKind},
    os::unix::fs::{MetadataExt, PermissionsExt, fchown},
    path::Path,
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

use rustix::{
    fs::{Access, AtFlags, Mode, OFlags},
    io::Errno,
    path::Arg,
};

use super::{descriptor::open_at, system};
use crate::fs::{is_shortage, lock_unpoisoned, segment_id};

const ROOT_UID: u32 = 0;
/// The permission bits of a file's owner.
const OWNER_BITS: u32 = 0o700;
/// The permission bits of a file's group. With an access control list, they limit its entries.
const GROUP_BITS: u32 = 0o070;
const READ_WRITE: u32 = 0o6;

/// Linux encodes an access control list as a version, followed by entries. Each has a tag and
/// permissions of 16 bits and an id of 32 bits, all little-endian.
const ACL_HEADER_LEN: usize = 4;
const ACL_ENTRY_LEN: usize = 8;
/// The tag of the entry for the file's own group, `ACL_GROUP_OBJ`.
const ACL_GROUP_TAG: [u8; 2] = 4_u16.to_le_bytes();

/// Treats `new`, which this process has just created at the absolute `path`, like a new file or
/// subdirectory of the log in `root`. That directory need not hold a log yet.
///
/// # Errors
/// `PermissionDenied` if the log's owner cannot open `new`, or any file system error.
pub fn inherit_owner(new: &File, path: &Path, root: &Path) -> io::Result<()> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(ErrorKind::InvalidInput.into());
    };
    let source = OwnershipSource::default();
    let root = File::open(root)?;
    let is_dir = new.metadata()?.is_dir();
    let wanted = if is_dir { source.for_subdir(&root)? } else { source.for_file(&root)? };
    source.apply(&wanted, &File::open(parent)?, name, new)
}

/// What a new file or directory gets.
#[derive(Clone, Debug)]
pub(super) struct Ownership {
    uid: u32,
    gid: u32,
    /// `None` if the log is private.
    access: Option<GroupAccess>,
    other_users: OtherUsers,
}

/// The access to a file that goes beyond its owner's.
#[derive(Clone, Debug, PartialEq, Eq)]
struct GroupAccess {
    bits: u32,
    acl: Option<Vec<u8>>,
}

/// What happens to the new file of a process that cannot give it to the log's owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OtherUsers {
    /// Anyone who may write to an empty directory may create a log in it.
    Keep,
    Share,
    Refuse,
}

/// Finds and applies the [`Ownership`] of one log.
#[derive(Debug, Default)]
pub(super) struct OwnershipSource {
    /// The segment to copy from, and what it had when it was last read. The directory is listed
    /// again only once that segment is gone.
    segment: Mutex<Option<(String, Ownership)>>,
    has_warned: AtomicBool,
}

impl OwnershipSource {
    /// Returns the ownership for a new file of the log in `root`.
    pub(super) fn for_file(&self, root: &File) -> io::Result<Ownership> {
        let mut known = lock_unpoisoned(&self.segment);
        let mut candidate = known.as_ref().map(|(name, _)| name.clone());
        loop {
            if let Some(name) = &candidate {
                match self.of_segment(root, name) {
                    Err(error) if error.kind() == ErrorKind::NotFound => {}
                    found => return Ok(known.insert((name.clone(), found?)).1.clone()),
                }
            }
            let newest = newest_segment(root)?;
            if newest.is_none() || newest == candidate {
                break;
            }
            candidate = newest;
        }
        // A repair may have moved the only segment away.
        if let Some((_, last)) = &*known {
            return Ok(last.clone());
        }
        let dir = root.metadata()?;
        let other_users = OtherUsers::Keep;
        Ok(Ownership { uid: dir.uid(), gid: dir.gid(), access: None, other_users })
    }

    /// Returns the ownership for a new subdirectory of `root`.
    pub(super) fn for_subdir(&self, root: &File) -> io::Result<Ownership> {
        let of_files = self.for_file(root)?;
        if of_files.access.is_none() {
            return Ok(of_files);
        }
        let access = Some(GroupAccess::of(root)?);
        Ok(Ownership { gid: root.metadata()?.gid(), access, ..of_files })
    }

    fn of_segment(&self, root: &File, name: &str) -> io::Result<Ownership> {
        let stat = rustix::fs::statat(root, name, AtFlags::SYMLINK_NOFOLLOW)?;
        let mode = Mode::from_raw_mode(stat.st_mode);
        let other_users = OtherUsers::Refuse;
        let mut found = Ownership { uid: stat.st_uid, gid: stat.st_gid, access: None, other_users };
        if !mode.intersects(Mode::RWXG) {
            return Ok(found);
        }
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK;
        let segment = open_at(root, name, flags).map_err(io::Error::from);
        match segment.and_then(|segment| GroupAccess::of(&segment)) {
            Ok(access) => found.access = Some(access),
            Err(error) if error.kind() == ErrorKind::NotFound => return Err(error),
            Err(error) => self.stay_private(error)?,
        }
        if found.access.as_ref().is_some_and(GroupAccess::lets_group_write)
            && inherited_group(root)? == Some(found.gid)
        {
            found.other_users = OtherUsers::Share;
        }
        Ok(found)
    }

    /// Gives `wanted` to a file or directory that this process has just created as `name` in `dir`.
    pub(super) fn apply(
        &self,
        wanted: &Ownership,
        dir: &File,
        name: impl Arg,
        file: &File,
    ) -> io::Result<()> {
        // The owner changes last, because this process may be unable to change anything afterwards.
        let is_granted = wanted.grant(file).or_else(|e| self.stay_private(e).map(|()| false))?;
        let is_handed_over = wanted.hand_over(dir, name, file)?;
        if is_granted || is_handed_over {
            // DURABILITY: a later fdatasync need not persist the owner or the mode. A segment that
            // lost them would pass that on to all later files.
            rustix::fs::fsync(file)?;
        }
        Ok(())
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

impl Ownership {
    /// Creates the subdirectory `name`, with its final mode if it inherits the right group.
    ///
    /// It then inherits the set-group-id bit too. A change of its mode by a user outside the group
    /// would clear that bit, and the files in it would get another group.
    pub(super) fn make_dir(&self, root: &File, name: &str) -> Result<(), Errno> {
        let parent = Mode::from_raw_mode(rustix::fs::fstat(root)?.st_mode);
        match &self.access {
            // With a list, the bits alone would admit the wrong users.
            Some(GroupAccess { acl: None, .. }) if parent.contains(Mode::SGID) => {
                let mode = Mode::RWXU | (parent & Mode::RWXG);
                system::without_umask(|| rustix::fs::mkdirat(root, name, mode))
            }
            _ => rustix::fs::mkdirat(root, name, Mode::RWXU),
        }
    }

    /// Sets the group and its access, unless the log is private. Returns whether they were others.
    fn grant(&self, file: &File) -> io::Result<bool> {
        let Some(access) = &self.access else { return Ok(false) };
        let metadata = file.metadata()?;
        let before = GroupAccess::of(file)?;
        // INVARIANT: the bits are set last, so that they never apply to other users than intended.
        if metadata.gid() != self.gid {
            fchown(file, None, Some(self.gid))?;
        }
        if before.acl != access.acl {
            system::set_acl(file, access.acl.as_deref())?;
        }
        if before != *access {
            let mode = metadata.mode() & !GROUP_BITS | access.bits;
            file.set_permissions(Permissions::from_mode(mode))?;
        }
        Ok(metadata.gid() != self.gid || before != *access)
    }

    /// Lets the log's owner open the new file `name` in `dir`. Returns whether that took a change.
    pub(super) fn hand_over(&self, dir: &File, name: impl Arg, file: &File) -> io::Result<bool> {
        let creator = file.metadata()?.uid();
        // Root can open the files of any user.
        if [ROOT_UID, creator].contains(&self.uid) {
            return Ok(false);
        }
        let handed_over = match (self.change_owner(dir, name, file), self.other_users) {
            (Err(_), OtherUsers::Keep) => return Ok(false),
            (Err(_), OtherUsers::Share) => self.share(file),
            (result, _) => result,
        };
        match handed_over {
            Ok(()) => Ok(true),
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
    fn change_owner(&self, dir: &File, name: impl Arg, file: &File) -> io::Result<()> {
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
    fn share(&self, file: &File) -> io::Result<()> {
        fchown(file, None, Some(self.gid))?;
        let mode = file.metadata()?.mode();
        file.set_permissions(Permissions::from_mode(mode | ((mode & OWNER_BITS) >> 3)))
    }
}

impl GroupAccess {
    fn of(file: &File) -> io::Result<Self> {
        Ok(Self { bits: file.metadata()?.mode() & GROUP_BITS, acl: system::acl(file)? })
    }

    /// Returns whether the file's own group can read and write it.
    fn lets_group_write(&self) -> bool {
        let mut permissions = self.bits >> 3;
        if let Some(acl) = &self.acl {
            let mut entries = acl.get(ACL_HEADER_LEN..).unwrap_or_default().chunks(ACL_ENTRY_LEN);
            let entry = entries.find_map(|entry| entry.strip_prefix(&ACL_GROUP_TAG)?.first());
            permissions &= entry.map_or(0, |bits| u32::from(*bits));
        }
        permissions & READ_WRITE == READ_WRITE
    }
}

/// Returns the group that new files in `dir` get, if the directory is set-group-id.
fn inherited_group(dir: &File) -> io::Result<Option<u32>> {
    let stat = rustix::fs::fstat(dir)?;
    Ok(Mode::from_raw_mode(stat.st_mode).contains(Mode::SGID).then_some(stat.st_gid))
}

/// Returns the name of the newest segment in `root`.
fn newest_segment(root: &File) -> io::Result<Option<String>> {
    let mut newest = None;
    for entry in rustix::fs::Dir::read_from(root)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        // The names of segments are numbers of equal length.
        if segment_id(&name).is_some() {
            newest = newest.max(Some(name));
        }
    }
    Ok(newest)
}
