//! Decides who owns the files that a conversion or a revert creates.
//!
//! They belong to the user of the newest data file, because the service has written that. The
//! directory is a poor guide, because it often belongs to root. As in the log, files are *shared* with
//! a group if the directory is set-group-id and that group can write the data file. Kubernetes
//! prepares a volume like this for `fsGroup`, so that the user of a pod can change.

use std::{
    fs::{self, File, Permissions},
    io::{self, ErrorKind},
    os::unix::fs::{MetadataExt, PermissionsExt, fchown},
    path::{Path, PathBuf},
};

use hardlog::{
    fs::Dir,
    internal::layout::{Classified, classify},
};
use rustix::process::geteuid;

use crate::{
    Error, Result,
    directory::{Directories, Step, create_dir, names},
};

const ROOT_UID: u32 = 0;
const SET_GROUP_ID: u32 = 0o2000;
const USER_BITS: u32 = 0o700;
const GROUP_READ_WRITE: u32 = 0o060;

/// The process that changes a directory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Caller {
    /// It will use the files itself, so it may keep those that it cannot give away.
    Service,
    /// It leaves the files to the service.
    Tool,
}

pub(super) struct Owner {
    uid: u32,
    gid: u32,
    permissions: Permissions,
    /// The group of the directory, of which the service is probably a member too.
    dir_gid: u32,
    is_shared: bool,
    caller: Caller,
}

impl Owner {
    /// The owner of the data file `model` in the directory `dir`.
    pub(super) fn of(model: &Path, dir: &Path, caller: Caller) -> Result<Self> {
        let file = fs::metadata(model).map_err(Error::io("read", model))?;
        let dir = fs::metadata(dir).map_err(Error::io("read", dir))?;
        let is_shared = dir.mode() & SET_GROUP_ID != 0
            && file.gid() == dir.gid()
            && file.mode() & GROUP_READ_WRITE == GROUP_READ_WRITE;
        Ok(Self {
            uid: file.uid(),
            gid: file.gid(),
            permissions: file.permissions(),
            dir_gid: dir.gid(),
            is_shared,
            caller,
        })
    }

    /// The owner of raft-engine's files.
    pub(super) fn of_source(directories: &Directories, caller: Caller) -> Result<Self> {
        let files = directories.data_files()?;
        let newest = files.iter().max_by_key(|path| path.file_name());
        Self::of(newest.unwrap_or(&directories.main), &directories.main, caller)
    }

    /// Whether the service may lack access that a process of the user `uid` has.
    fn is_other_than(&self, uid: u32) -> bool {
        self.caller == Caller::Tool && ![uid, ROOT_UID].contains(&self.uid)
    }

    /// Fails if the mode of the directory `path`, which this process can use, excludes the service.
    /// That cannot be tried for another user.
    pub(super) fn check_access(&self, path: &Path, is_written: bool) -> io::Result<()> {
        let dir = fs::metadata(path)?;
        let bits = if is_written { 0o7 } else { 0o5 };
        let shift = match (dir.uid(), dir.gid()) {
            (uid, _) if uid == self.uid => 6,
            (_, gid) if [self.gid, self.dir_gid].contains(&gid) => 3,
            _ => 0,
        };
        if !self.is_other_than(geteuid().as_raw()) || (dir.mode() >> shift) & bits == bits {
            return Ok(());
        }
        let why = format!("user {}, who owns the data, lacks access to it", self.uid);
        Err(io::Error::new(ErrorKind::PermissionDenied, why))
    }

    fn refusal(&self) -> io::Error {
        let why = format!(
            "the data belongs to user {}, to whom this process cannot give new files; run it as \
             that user, or as root with the capability to change owners",
            self.uid
        );
        io::Error::new(ErrorKind::PermissionDenied, why)
    }

    /// Creates a subdirectory, unless it exists. Returns its path.
    pub(super) fn create_dir(&self, dir: &Path, name: &str, step: Step<'_>) -> Result<PathBuf> {
        let new = create_dir(dir, name, step)?;
        self.give(&new).map(|()| new)
    }

    /// Gives away the new log in `root`. Its later files inherit that from its segments.
    pub(super) fn give_log(&self, root: &Path) -> Result<()> {
        for dir in [Dir::Root, Dir::Tmp] {
            let path = root.join(dir.name());
            for name in names(&path)?.iter().filter(|it| classify(dir, it) != Classified::Foreign) {
                self.give(&path.join(name))?;
            }
        }
        Ok(())
    }

    /// Lets the service use a file or a directory that this process has created.
    pub(super) fn give(&self, path: &Path) -> Result<()> {
        open_new(path).and_then(|file| self.apply(&file)).map_err(Error::io("hand over", path))
    }

    /// Like [`Self::give`], but also copies the mode and the group of the data file.
    pub(super) fn give_like_model(&self, path: &Path) -> Result<()> {
        let give = |file: File| {
            // Some file systems have no modes or groups.
            let _ = file.set_permissions(self.permissions.clone());
            let _ = fchown(&file, None, Some(self.gid));
            self.apply(&file)
        };
        open_new(path).and_then(give).map_err(Error::io("hand over", path))
    }

    fn apply(&self, file: &File) -> io::Result<()> {
        let before = file.metadata()?;
        let shared_mode = before.mode() | ((before.mode() & USER_BITS) >> 3);
        if self.is_shared && (before.gid(), before.mode()) != (self.dir_gid, shared_mode) {
            fchown(file, None, Some(self.dir_gid))?;
            file.set_permissions(Permissions::from_mode(shared_mode))?;
        }
        // Root can use the files of any user.
        if ![before.uid(), ROOT_UID].contains(&self.uid)
            && fchown(file, Some(self.uid), None).is_err()
            && self.is_other_than(before.uid())
            && !self.is_shared
        {
            return Err(self.refusal());
        }
        let after = file.metadata()?;
        if (before.uid(), before.gid(), before.mode()) == (after.uid(), after.gid(), after.mode()) {
            return Ok(());
        }
        // DURABILITY: a power cut after the commit must not return the file to its creator.
        file.sync_all()
    }
}

/// Runs `work`, which gives away the new directory `dir`. After an error, returns that to this
/// process, which might otherwise be unable to remove it.
pub(super) fn take_back_on_error(dir: &Path, work: impl FnOnce() -> Result<()>) -> Result<()> {
    let dir = open_new(dir).map_err(Error::io("open", dir))?;
    work().inspect_err(|_| drop(fchown(&dir, Some(geteuid().as_raw()), None)))
}

/// Opens what this process has created as `path`.
fn open_new(path: &Path) -> io::Result<File> {
    let file = File::open(path)?;
    let opened = file.metadata()?;
    let named = fs::symlink_metadata(path)?;
    // The owner of the directory could have planted a link to a file that it wants to own.
    let has_one_name = opened.is_dir() || opened.nlink() == 1;
    if has_one_name && (named.dev(), named.ino()) == (opened.dev(), opened.ino()) {
        return Ok(file);
    }
    Err(io::Error::new(ErrorKind::InvalidInput, "it is a link; remove it"))
}
