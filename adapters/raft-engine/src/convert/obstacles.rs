//! Finds what would make a conversion fail after its commit, or keep the service from opening the log.
//!
//! raft-engine only needs to add files to its directories. A conversion also moves them, and the log
//! needs subdirectories whose names the application may already use. This module changes nothing, so
//! that a check and a conversion refuse the same directories.

use std::{
    fs,
    io::{self, ErrorKind},
    os::unix::fs::MetadataExt,
    path::Path,
};

use hardlog::{
    fs::{Dir, DiskFs, Fs},
    layout::{Classified, classify},
};
use rustix::{
    fs::{Access, AtFlags, CWD},
    io::Errno,
};

use super::owner::{Owner, ROOT_UID};
use crate::{
    Error, Result,
    directory::{Directories, LOCK, ORIGINAL, check_no_originals, is_data, names},
    volume::is_separate,
};

const STICKY: u32 = 0o1000;
const READ: Access = Access::READ_OK.union(Access::EXEC_OK);
const WRITE: Access = READ.union(Access::WRITE_OK);
/// The permission bits for [`READ`] and [`WRITE`].
const READ_BITS: u32 = 0o5;
const WRITE_BITS: u32 = 0o7;

/// Fails with the first obstacle.
pub(super) fn check(directories: &Directories, owner: &Owner) -> Result<()> {
    let main = &directories.main;
    let refuse = |path: &Path, advice: &str, error: io::Error| {
        let text =
            format!("cannot convert {}: {}: {error}{advice}", main.display(), path.display());
        Error::Io(io::Error::new(error.kind(), text))
    };
    for dir in directories.all() {
        check_no_originals(dir)?;
        let advice = "; run as a user who may write to it, on a writable mount";
        access(dir, WRITE).map_err(|errno| refuse(dir, advice, errno.into()))?;
        let is_moved = |name: &&String| {
            is_data(name.trim_end_matches(".reserved"))
                || *name == ORIGINAL
                || (*name == LOCK && dir == main)
        };
        for path in names(dir)?.iter().filter(is_moved).map(|name| dir.join(name)) {
            check_movable(&path, dir).map_err(|error| refuse(&path, "", error))?;
        }
    }
    owner.check_creator(own_uid()).map_err(|error| refuse(main, "", error))?;
    for subdir in Dir::ALL.into_iter().filter(|dir| *dir != Dir::Root) {
        let advice = "; the log needs a directory of this name, so correct that, or move it away";
        check_subdir(main, subdir, owner)
            .map_err(|error| refuse(&main.join(subdir.name()), advice, error))?;
    }
    for dir in [Dir::Root, Dir::Tmp] {
        let parent = main.join(dir.name());
        let is_log_file = |name: &&String| {
            let kind = classify(dir, name);
            matches!(kind, Classified::Segment(_) | Classified::Index(_) | Classified::Temporary)
        };
        for path in names(&parent)?.iter().filter(is_log_file).map(|name| parent.join(name)) {
            if path.is_dir() {
                let advice = "; the log needs this name for a file, so move it away";
                return Err(refuse(&path, advice, ErrorKind::IsADirectory.into()));
            }
            check_movable(&path, &parent).map_err(|error| refuse(&path, "", error))?;
        }
    }
    Ok(())
}

/// Fails if this process cannot rename or remove `path`, although it may write to its parent `dir`.
fn check_movable(path: &Path, dir: &Path) -> io::Result<()> {
    let found = fs::symlink_metadata(path)?;
    let parent = fs::metadata(dir)?;
    let may_move =
        parent.mode() & STICKY == 0 || [ROOT_UID, found.uid(), parent.uid()].contains(&own_uid());
    let why = match may_move {
        false => {
            "only its owner may move it out of a sticky directory; run as that user or as root"
        }
        true if found.is_symlink() => return Ok(()),
        true if is_separate(path, dir) => "it is a separate mount, which cannot move; unmount it",
        true if access(path, Access::WRITE_OK) == Err(Errno::PERM) => {
            "it is immutable, so it cannot move; clear that attribute"
        }
        true => return Ok(()),
    };
    Err(io::Error::other(why))
}

/// Fails if the application has something with the name of `subdir` that the log cannot use.
fn check_subdir(main: &Path, subdir: Dir, owner: &Owner) -> io::Result<()> {
    let path = main.join(subdir.name());
    if path.symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound) {
        return Ok(());
    }
    // DURABILITY: nothing depends on this sync. It opens the directory by the log's own rules for
    // links, and shows that the conversion will be able to sync it.
    DiskFs::new(main).sync_dir(subdir)?;
    // An open only lists the others.
    let is_written = subdir == Dir::Tmp;
    if is_written && is_separate(&path, main) {
        return Err(io::Error::new(ErrorKind::CrossesDevices, "it is a separate mount"));
    }
    let (wanted, bits) = if is_written { (WRITE, WRITE_BITS) } else { (READ, READ_BITS) };
    access(&path, wanted)?;
    owner.check_mode(&fs::metadata(&path)?, bits, own_uid())
}

fn access(path: &Path, wanted: Access) -> rustix::io::Result<()> {
    rustix::fs::accessat(CWD, path, wanted, AtFlags::EACCESS)
}

fn own_uid() -> u32 {
    rustix::process::geteuid().as_raw()
}
