//! Replaces a log with files of raft-engine, which `hardlog-import` writes.
//!
//! A revert runs the end of a conversion (see `directory`) backwards. If the originals still equal
//! the log, it skips the first stage and puts them back, which needs no space for a copy.
//!
//! ```text
//!  stage      the new files are written to raft-engine-staged/, verified and synced
//!             that directory becomes raft-engine-original/
//!  uninstall  LOCK becomes a directory
//!             the log ──▶ converting/log/
//!             the guards get their staged names
//!             raft-engine-original/* ──▶ the directory itself
//!  commit     the marker becomes a directory
//!  finish     converting/, LOCK and the marker are removed
//! ```
//!
//! INVARIANT: before the commit, the directory is in a state of a conversion, so the next open or
//! revert puts the log back, also in an earlier release. From the commit on, they finish the revert
//! instead, and an earlier release fails before it moves anything. raft-engine fails until the log
//! is gone.

mod current;
mod held;
mod log;

use std::{fs, io, path::Path};

use hardlog::{
    Options,
    fs::Dir,
    internal::layout::{Classified, RAFT_ENGINE_GUARD, RAFT_ENGINE_MARKER, classify},
};

use self::current::{check_forgotten_spill, current_originals};
pub use self::log::StoppedLog;
use super::{
    copy::Summary,
    error::SourceError,
    owner::{Caller, Owner},
    rehearsal::{unless_disk_full, with_given_file},
    source, space,
};
use crate::{
    Config, Error, Result,
    directory::{
        Directories, LOCK, ORIGINAL, STAGED_REVERT, STAGING, Step, VERIFIED, is_data, names,
        remove_tree, rename, replace_with_dir, staged_name, sync, sync_file,
    },
    originals::{Originals, new_list, read_list, write_list},
};

/// Writes all data of a log into a directory in raft-engine's format, and verifies it.
pub type Export<'a> = &'a dyn Fn(&StoppedLog, &Path) -> Result<Summary>;

/// Reverts the directories of `config`, and calls `step` before each change of them. Returns `None`
/// if they already hold raft-engine's files. After a crash or an error, call it again.
///
/// # Errors
/// `Corruption` if the log is damaged; `Other` if it is missing or in use; `Io`; those of `export`
/// and `step`.
pub fn revert(
    config: &Config,
    options: &Options,
    export: Export<'_>,
    step: &mut dyn FnMut() -> io::Result<()>,
) -> Result<Option<Summary>> {
    let given = Directories::of(config)?;
    let is_spill_forgotten = given.is_spill_forgotten()?;
    let directories =
        if is_spill_forgotten { Directories::only(&given.main) } else { given.clone() };
    let dir = &directories.main;
    let refuse = |why| Err(Error::other(format!("cannot revert {}: {why}", dir.display())));
    directories.resume(step)?;
    if directories.find_unconverted()?.is_some() && !dir.join(RAFT_ENGINE_MARKER).exists() {
        warn_of_leftovers(&directories);
        return discard_conversion(&directories).map(|()| None);
    }
    if !directories.has_log()? {
        return refuse("it holds no log; check the path and the mount");
    }
    for spill in directories.all().skip(1) {
        if !spill.join(RAFT_ENGINE_GUARD).is_dir() || spill.join(RAFT_ENGINE_MARKER).exists() {
            return refuse(
                "the node has not run with that spill-dir; check its path and its mount",
            );
        }
        let list = read_list(spill)?;
        if list.is_some() && list != read_list(dir)? {
            return refuse(
                "raft-engine-original in that spill-dir is from another conversion; check the \
                 path, or move that subdirectory away",
            );
        }
    }
    let _span = tracing::info_span!("revert", dir = %dir.display()).entered();
    // Both locks of the log are held to the end, because a write after the copy would be lost.
    // Neither creates a file, which a full disk could refuse.
    let _file_lock = source::lock(dir).map_err(|error| match error {
        SourceError::InUse(_) => Error::locked(format!("cannot revert the log: {error}")),
        _ => Error::other(format!("cannot lock {error}")),
    })?;
    let _lock = directories.lock()?;
    // Another revert may have been interrupted meanwhile.
    directories.resume_locked(step)?;
    directories.remove_leftovers()?;
    let log = StoppedLog::open(dir, options)?;
    let owner = owner_of(&log)?;
    unless_disk_full(with_given_file(dir, &owner, &mut || Ok(()), |_, _| Ok(())))?;
    let summary = match current_originals(&directories, &log)? {
        Some(summary) => {
            drop(log);
            summary
        }
        None if is_spill_forgotten => {
            return refuse(
                "it was converted without that spill-dir, and the original files no longer equal \
                 the log; check the path, or replace the node",
            );
        }
        None => renew_originals(&directories, log, options, export, step)?,
    };
    if is_spill_forgotten {
        check_forgotten_spill(&given)?;
    }
    // A later conversion takes a spill-dir without this file for one that is not mounted.
    for lock in directories.all().skip(1).map(|dir| dir.join(LOCK)).filter(|it| !it.exists()) {
        fs::File::create_new(&lock).map_err(Error::io("create", &lock))?;
        owner.give_like_model(&lock)?;
    }
    uninstall(&directories, &owner, step)?;
    // This is the commit.
    replace_with_dir(dir, RAFT_ENGINE_MARKER, step)?;
    directories.finish_revert(step).map(|()| Some(summary))
}

fn owner_of(log: &StoppedLog) -> Result<Owner> {
    Owner::of(&log.newest_segment()?, log.engine.path().as_ref(), Caller::Tool)
}

/// Names what a revert without the `spill-dir` has left there. Nothing shows any more whose it is.
fn warn_of_leftovers(directories: &Directories) {
    for spill in directories.all().skip(1) {
        for path in [RAFT_ENGINE_GUARD, ORIGINAL].map(|name| spill.join(name)) {
            if path.is_dir() {
                tracing::warn!(
                    "{} is left from a conversion; delete it if this is the right spill-dir and \
                     the node lacks no data",
                    path.display()
                );
            }
        }
    }
}

/// Removes the partial copy of a conversion that was killed before its commit.
fn discard_conversion(directories: &Directories) -> Result<()> {
    let _lock = directories.lock()?;
    if directories.is_committed() || directories.has_log()? {
        let dir = directories.main.display();
        return Err(Error::locked(format!("cannot revert {dir}: its node is starting; stop it")));
    }
    super::discard(directories)
}

/// Replaces the originals with a copy of the log. On a full disk, tries again in the space of the
/// stale originals and the log's reserve.
fn renew_originals(
    directories: &Directories,
    log: StoppedLog,
    options: &Options,
    export: Export<'_>,
    step: Step<'_>,
) -> Result<Summary> {
    let dir = &directories.main;
    let attempt = |log: &StoppedLog, step: Step<'_>| {
        let staged = stage(directories, log, export, step);
        // A partial copy is useless, and may be the reason why the disk is full.
        staged.inspect_err(|_| drop(remove_tree(&dir.join(STAGED_REVERT))))
    };
    match attempt(&log, step) {
        Err(error) if error.is_disk_full() => {}
        Err(error) => return Err(error),
        Ok(summary) => {
            drop(log);
            return replace_originals(directories, step).map(|()| summary);
        }
    }
    // This reads every entry, so the originals of a damaged log stay.
    let needed_len = log.exported_len()? + space::install_len(directories)?;
    drop(log);
    let originals = Originals::of(directories);
    originals.delete_verified(step)?;
    delete_reserve(dir, step)?;
    let staged = StoppedLog::open_without_space(dir, options).and_then(|log| attempt(&log, step));
    let error = match staged {
        Ok(summary) => return replace_originals(directories, step).map(|()| summary),
        Err(error) => error,
    };
    let shortage = space::shortage(space::free_len(dir), needed_len);
    // This restores the reserve before another program takes its space. So would the next open.
    drop(StoppedLog::open(dir, options));
    if !error.is_disk_full() {
        return Err(error);
    }
    Err(space::disk_full(format!(
        "cannot revert {}: {shortage} with the log's reserve; the log still has all data; add \
         space, or move the directory to a larger volume and revert it there{}",
        dir.display(),
        originals.advice()
    )))
}

/// Builds raft-engine's files beside the log.
fn stage(
    directories: &Directories,
    log: &StoppedLog,
    export: Export<'_>,
    step: Step<'_>,
) -> Result<Summary> {
    let dir = &directories.main;
    let owner = owner_of(log)?;
    let staged = owner.create_dir(dir, STAGED_REVERT, step)?;
    // This keeps the space for the later steps while the copy is written.
    space::pad(&staged, space::install_len(directories)?)?;
    let summary = export(log, &staged)?;
    let (files, others): (Vec<_>, _) = names(&staged)?.into_iter().partition(|it| is_data(it));
    for path in others.iter().map(|name| staged.join(name)) {
        fs::remove_file(&path).map_err(Error::io("remove", &path))?;
    }
    for path in files.iter().map(|name| staged.join(name)) {
        step()?;
        owner.give_like_model(&path)?;
        // DURABILITY: these files become the only copy. `write_list` syncs their names.
        sync_file(&path)?;
    }
    write_list(&staged, &new_list(dir, &files)?)?;
    owner.give(&staged.join(VERIFIED)).map(|()| summary)
}

/// Deletes the ballast and the spare files of the closed log, which an open creates again.
fn delete_reserve(dir: &Path, step: Step<'_>) -> Result<()> {
    let tmp = dir.join(Dir::Tmp.name());
    for name in names(&tmp)?.iter().filter(|it| classify(Dir::Tmp, it) == Classified::Temporary) {
        let path = tmp.join(name);
        step()?;
        fs::remove_file(&path).map_err(Error::io("remove", &path))?;
    }
    // DURABILITY: raft-engine would never delete a file that a crash brings back.
    sync(&tmp)
}

/// Makes the staged files the originals. Earlier ones that must stay get a numbered directory.
fn replace_originals(directories: &Directories, step: Step<'_>) -> Result<()> {
    Originals::of(directories).delete_verified(step)?;
    for dir in directories.all() {
        let original = dir.join(ORIGINAL);
        if original.is_symlink() || !names(&original)?.is_empty() {
            let mut numbered = (1u64..).map(|number| dir.join(format!("{ORIGINAL}-{number}")));
            let kept =
                numbered.find(|it| it.symlink_metadata().is_err()).expect("most numbers are free");
            rename(&original, &kept, step)?;
            let kept = kept.display();
            tracing::warn!(%kept, "keeping old files of raft-engine, which are not in use");
        }
        // DURABILITY: the new list must never apply to the earlier files.
        sync(dir)?;
    }
    let dir = &directories.main;
    rename(&dir.join(STAGED_REVERT), &dir.join(ORIGINAL), step)?;
    // DURABILITY: files return to that directory if the revert is undone.
    sync(dir)
}

/// Reverses `Directories::install`.
fn uninstall(directories: &Directories, owner: &Owner, step: Step<'_>) -> Result<()> {
    let dir = &directories.main;
    delete_reserve(dir, step)?;
    // A restored backup lacks the guard.
    directories.guard()?;
    owner.give(&space::pad(dir, space::padding_len(directories)?)?)?;
    replace_with_dir(dir, LOCK, step)?;
    let log = directories.create_staging(|dir, name| owner.create_dir(dir, name, step))?;
    // DURABILITY: nothing may start on a part of the log, and its files must not move into a
    // directory that a crash can undo. The record of a `spill-dir` must precede any change there.
    sync(&dir.join(STAGING))?;
    sync(dir)?;
    let is_log = |name: &str| {
        matches!(classify(Dir::Root, name), Classified::Segment(_) | Classified::Index(_))
    };
    move_files(dir, &log, is_log, step)?;
    for dir in directories.all() {
        rename(&dir.join(RAFT_ENGINE_GUARD), &dir.join(staged_name(RAFT_ENGINE_GUARD)), step)?;
        // DURABILITY: raft-engine's first file takes that name.
        sync(dir)?;
        if dir.join(ORIGINAL).exists() {
            move_files(&dir.join(ORIGINAL), dir, is_data, step)?;
        }
    }
    Ok(())
}

fn move_files(from: &Path, to: &Path, selects: fn(&str) -> bool, step: Step<'_>) -> Result<()> {
    for name in names(from)?.iter().filter(|name| selects(name)) {
        rename(&from.join(name), &to.join(name), step)?;
    }
    // DURABILITY: at the commit, the files must be in their new place, and only there.
    sync(to)?;
    sync(from)
}
