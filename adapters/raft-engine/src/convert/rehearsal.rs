//! Tries, before the commit, the operations that a conversion needs after it.
//!
//! raft-engine only needs to add files to its directories. A conversion also moves them, gives its
//! own files away, and uses subdirectories whose names the application may already use. A failure
//! of that after the commit would stop both programs. A check runs the same rehearsal.
//!
//! A move of raft-engine's files cannot be tried as such, because a crash would leave a gap. Its
//! two halves can: the system checks the removal of the old name for `rmdir`, and the new name for
//! a hard link.
//!
//! INVARIANT: raft-engine's files keep their names, contents and owners. Everything new is in a
//! directory with a staged name, or is a temporary file of the log, so a crash needs no recovery.

use std::{
    fs,
    io::{self, ErrorKind},
    path::Path,
};

use hardlog::{
    fs::{Dir, DiskFs, Fs},
    internal::layout::{Classified, classify, segment_name},
};

use super::owner::{Owner, take_back_on_error};
use crate::{
    Error, Result,
    directory::{
        Directories, LOCK, REHEARSAL, Step, check_no_originals, is_data, names,
        remove_emptied_originals, remove_tree, staged_name,
    },
    volume::{is_layered, is_separate},
};

/// Fails with the first operation that does not work. The caller holds the lock.
pub(super) fn rehearse(directories: &Directories, owner: &Owner, step: Step<'_>) -> Result<()> {
    let main = &directories.main;
    let rehearse_in = |dir: &Path| {
        check_no_originals(dir)?;
        remove_emptied_originals(dir, step)?;
        let mut files = names(dir)?;
        files.retain(|name| is_removed(name, dir == main) && !dir.join(name).is_dir());
        files.iter().try_for_each(|name| try_removal(dir, name))?;
        with_given_file(dir, owner, step, |trial, file| {
            // overlayfs would copy each file of a lower layer, and nothing can undo that.
            if !is_layered(dir) {
                let mut moved = files.iter().filter(|name| is_data(name));
                moved.try_for_each(|name| try_link(&dir.join(name), &trial.join(name)))?;
            }
            if dir == main { try_subdirs(main, owner, file) } else { Ok(()) }
        })
    };
    directories.all().try_for_each(rehearse_in).map_err(|error| match error {
        Error::Io(cause) => Error::io("convert", main)(cause),
        other => other,
    })
}

/// Whether a file with this name moves or is removed.
fn is_removed(name: &str, is_in_main: bool) -> bool {
    is_data(name.trim_end_matches(".reserved")) || (is_in_main && name == LOCK)
}

/// Gives a new directory in `dir` and a file in it to `owner`, and calls `work` with their paths.
/// Fails unless this process can then still open and remove both.
pub(super) fn with_given_file(
    dir: &Path,
    owner: &Owner,
    step: Step<'_>,
    work: impl FnOnce(&Path, &Path) -> Result<()>,
) -> Result<()> {
    // DURABILITY: no sync, because nothing reads this directory, and each attempt removes it first.
    let name = staged_name(REHEARSAL);
    let trial = dir.join(&name);
    step()?;
    remove_tree(&trial)?;
    fs::create_dir(&trial).map_err(Error::io("write to", dir))?;
    let attempt = || {
        owner.create_dir(dir, &name, &mut || Ok(()))?;
        let file = trial.join(REHEARSAL);
        DiskFs::new(&trial).create(Dir::Root, REHEARSAL).map_err(Error::io("create", &file))?;
        owner.give(&file)?;
        fs::File::open(&file).map_err(refusal(&file, OWNER_ADVICE))?;
        work(&trial, &file)?;
        step()?;
        fs::remove_dir_all(&trial).map_err(refusal(&trial, OWNER_ADVICE))
    };
    take_back_on_error(&trial, attempt).inspect_err(|_| drop(remove_tree(&trial)))
}

const OWNER_ADVICE: &str = "run as the owner of the data, or as root with all capabilities";

/// Fails if this process may not remove the file `name`. Linux checks that before it notices that
/// `rmdir` is given a file.
fn try_removal(dir: &Path, name: &str) -> Result<()> {
    let path = dir.join(name);
    // Only a real removal would fail for a mount point.
    if !path.is_symlink() && is_separate(&path, dir) {
        return Err(refusal(&path, "unmount it")(io::Error::other("it is a separate mount")));
    }
    let is_refusal =
        |kind| matches!(kind, ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem);
    let advice = format!(
        "{name} must move, which needs write access, no immutable or append-only attribute, and in \
         a sticky directory its owner or root"
    );
    let error = fs::remove_dir(&path).err().filter(|error| is_refusal(error.kind()));
    error.map_or(Ok(()), |error| Err(refusal(dir, &advice)(error)))
}

/// Fails if the file `from` cannot get the name `to`.
fn try_link(from: &Path, to: &Path) -> Result<()> {
    match fs::hard_link(from, to) {
        Err(error) if error.kind() == ErrorKind::CrossesDevices => {
            Err(refusal(from, "give it the project id of its directory")(error))
        }
        // A move may work where a link does not: on some file systems, and for another user's file.
        _ => Ok(()),
    }
}

/// Fails if the application has something with a name of the log that the log cannot use.
fn try_subdirs(main: &Path, owner: &Owner, file: &Path) -> Result<()> {
    let fs = DiskFs::new(main);
    for subdir in Dir::ALL.into_iter().filter(|dir| *dir != Dir::Root) {
        let path = main.join(subdir.name());
        if path.symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound) {
            continue;
        }
        let attempt = || {
            // DURABILITY: nothing depends on this sync, which the conversion repeats.
            fs.sync_dir(subdir)?;
            fs.list(subdir)?;
            // An open only lists the others.
            let is_written = subdir == Dir::Tmp;
            owner.check_access(&path, is_written)?;
            if is_written { try_moves(file, &path) } else { Ok(()) }
        };
        let advice = "the log needs a directory of this name, so correct that, or move it away";
        attempt().map_err(refusal(&path, advice))?;
    }
    for dir in [Dir::Root, Dir::Tmp] {
        let parent = main.join(dir.name());
        let is_log_file = |name: &&String| {
            let kind = classify(dir, name);
            matches!(kind, Classified::Segment(_) | Classified::Index(_) | Classified::Temporary)
        };
        for name in names(&parent)?.iter().filter(is_log_file) {
            let path = parent.join(name);
            if path.is_dir() {
                let advice = "the log needs this name for a file, so move it away";
                return Err(refusal(&path, advice)(ErrorKind::IsADirectory.into()));
            }
            try_removal(&parent, name)?;
        }
    }
    Ok(())
}

/// Moves `file` into the directory `tmp`, and a file that was created there out of it.
fn try_moves(file: &Path, tmp: &Path) -> io::Result<()> {
    // DURABILITY: no sync, because the log removes a file with the name of a segment from there.
    let moved = tmp.join(segment_name(0));
    let attempt = || {
        fs::rename(file, &moved)?;
        fs::remove_file(&moved)?;
        fs::File::create_new(&moved)?;
        fs::rename(&moved, file)
    };
    attempt().inspect_err(|_| drop(fs::remove_file(&moved))).map_err(|error| match error.kind() {
        kind @ ErrorKind::CrossesDevices => {
            io::Error::new(kind, "it is a separate mount, or has another project id")
        }
        _ => error,
    })
}

fn refusal(path: &Path, advice: &str) -> impl FnOnce(io::Error) -> Error {
    move |e| Error::Io(io::Error::new(e.kind(), format!("{}: {e}; {advice}", path.display())))
}

/// For a caller that must work on a full disk, where nothing can be tried.
pub(super) fn unless_disk_full(rehearsed: Result<()>) -> Result<()> {
    rehearsed.or_else(|error| if error.is_disk_full() { Ok(()) } else { Err(error) })
}
