//! Converts the files of raft-engine 0.4, with all entries and key-values, whatever their types.
//!
//! The files are read twice: once to find the live data, and once to copy it. The copy is closed,
//! reopened and compared with what was read before it replaces anything.

mod check;
mod copy;
mod error;
#[expect(clippy::big_endian_bytes, reason = "the byte order of raft-engine")]
mod file;
mod gap;
mod items;
#[cfg(not(unix))]
mod non_unix;
#[cfg(unix)]
mod owner;
mod progress;
mod rehearsal;
mod replay;
#[doc(hidden)]
pub mod revert;
#[doc(hidden)]
pub mod source;
mod space;
mod tail;

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use hardlog::{
    Options,
    fs::{Dir, DiskFs, Fs},
    internal::{
        layout::{RAFT_ENGINE_GUARD, RAFT_ENGINE_MARKER},
        mark_as_copy,
    },
};

#[cfg(not(unix))]
use self::non_unix as owner;
pub use self::{
    check::{Forecast, check},
    copy::Summary,
    error::SourceError,
    gap::Gap,
};
use self::{
    copy::copy_source,
    owner::{Caller, Owner},
    source::Source,
};
use crate::{
    Config, Error, Result,
    directory::{
        Directories, LOCK, ORIGINAL, STAGING, Step, VERIFIED, remove_tree, replace_with_dir,
        staged_name, sync, sync_file,
    },
    originals::{new_list, write_list},
};

/// Copies raft-engine's files in the directories of `config` into a new log in the empty directory
/// `to`, and verifies it. Those directories are only read, and can still vote, so the copy opens only
/// after [`Engine::resolve`](crate::Engine::resolve) has accepted that. `_scratch` is not used.
///
/// # Errors
/// `Corruption` if the files are damaged or incomplete, or the copy differs; `Other` if raft-engine
/// is running, or an entry is too large; `Io`. `to` must then be deleted.
pub fn copy(config: &Config, _scratch: &Path, to: &Path, options: &Options) -> Result<Summary> {
    let source = Source::open(&Directories::of(config)?.sources()?, config)
        .map_err(SourceError::into_error)?;
    Directories::only(to).prepare_new()?;
    let free_len = space::free_len(to);
    match copy_source(&source, to, options) {
        Err(error) if error.is_disk_full() => {
            Err(space::explain(&source, config, options, free_len))
        }
        Err(error) => Err(error),
        Ok(summary) => mark_as_copy(&DiskFs::new(to)).map(|_| summary).map_err(Error::from_log),
    }
}

/// Converts raft-engine's files in the directories of `config` into a log in `config.dir`, which is
/// created with `options`. The files move to the subdirectory `raft-engine-original`. Spare ones
/// are deleted, and so are those without live data if the copy needs their space. The log gets the
/// owner of the newest file.
///
/// Returns `None` if there was nothing to copy. After a crash or an error, call it again.
///
/// # Errors
/// As [`copy()`]; `Other` if the directory also holds a log, or the files of an earlier conversion.
/// `Io` if that owner could not open the log, or the files cannot move.
pub fn in_place(config: &Config, options: &Options) -> Result<Option<Summary>> {
    in_place_stepwise(config, options, &mut || Ok(()))
}

/// Like [`in_place`], but calls `step` before each change of the directory. For tests.
///
/// # Errors
/// As [`in_place`], and those of `step`.
#[doc(hidden)]
pub fn in_place_stepwise(
    config: &Config,
    options: &Options,
    step: &mut dyn FnMut() -> io::Result<()>,
) -> Result<Option<Summary>> {
    convert(config, options, Caller::Tool, step)
}

/// Like [`in_place`], in the process that will use the log.
pub(crate) fn at_open(config: &Config, options: &Options) -> Result<()> {
    convert(config, options, Caller::Service, &mut || Ok(())).map(drop)
}

fn convert(
    config: &Config,
    options: &Options,
    caller: Caller,
    step: Step<'_>,
) -> Result<Option<Summary>> {
    let directories = Directories::of(config)?;
    directories.resume(step)?;
    if directories.find_unconverted()?.is_none() {
        return Ok(None);
    }
    let _lock = directories.lock()?;
    // Another process may have converted the directory meanwhile.
    directories.resume_locked(step)?;
    if directories.find_unconverted()?.is_none() {
        return Ok(None);
    }
    let sources = directories.sources()?;
    let owner = Owner::of_source(&directories, caller)?;
    sources.iter().try_for_each(|dir| create_lock(dir, &owner))?;
    let dir = &directories.main;
    let _span = tracing::info_span!("convert", dir = %dir.display()).entered();
    let mut source = Source::open(&sources, config).map_err(SourceError::into_error)?;
    // DURABILITY: a killed raft-engine may have left the batches that make a file obsolete only in
    // the page cache. They and the names of their files must be durable before it is deleted.
    source.paths().try_for_each(sync_file)?;
    sources.iter().try_for_each(|dir| sync(dir))?;
    let mut staged = stage(&directories, &source, &owner, options, step);
    let is_full = staged.as_ref().is_err_and(Error::is_disk_full);
    if is_full && source.obsolete().next().is_some() {
        if let Some(last) = source.dead.last() {
            tracing::warn!(
                last = %last.display(),
                "deleting raft-engine's oldest files to free space; they hold no live data, but if \
                 an older file or a spill-dir was left out, replace the node"
            );
        }
        delete(source.obsolete(), step)?;
        // Entries that both queues had must now be read from the rewrite queue.
        source = Source::read(&sources).map_err(SourceError::into_error)?;
        staged = stage(&directories, &source, &owner, options, step);
    }
    if staged.as_ref().is_err_and(Error::is_disk_full) {
        space::check_spill(&directories, &source)?;
        return Err(space::explain(&source, config, options, space::free_len(dir)));
    }
    let summary = staged?;
    delete(source.spare.iter(), step)?;
    // This is the commit.
    replace_with_dir(dir, LOCK, step)?;
    directories.install(step)?;
    let original = dir.join(ORIGINAL);
    tracing::warn!(?summary, original = %original.display(), "converted; the original files are kept until a write needs their space, and \
         {} is the way back", directories.suggest("hardlog-import --revert"));
    Ok(Some(summary))
}

/// Prepares `dir`, to which [`copy()`] has written, as an open would: raft-engine then fails there,
/// and an application that looks for a `.raftlog` file finds one.
///
/// # Errors
/// `Io`.
pub fn guard(dir: &Path) -> Result<()> {
    Directories::only(dir).guard()
}

/// Creates the file that locks raft-engine out of `dir`.
fn create_lock(dir: &Path, owner: &Owner) -> Result<()> {
    let lock = dir.join(LOCK);
    if !lock.exists() {
        DiskFs::new(dir).create(Dir::Root, LOCK).map_err(Error::io("create", &lock))?;
        // raft-engine could not open one of root.
        owner.give(&lock).inspect_err(|_| drop(remove_tree(&lock)))?;
    }
    Ok(())
}

fn delete<'a>(files: impl Iterator<Item = &'a PathBuf>, step: Step<'_>) -> Result<()> {
    for file in files {
        step()?;
        fs::remove_file(file).map_err(Error::io("remove", file))?;
        // DURABILITY: a crash must not keep a later deletion without this one, and so leave a gap.
        file.parent().map_or(Ok(()), sync)?;
    }
    Ok(())
}

/// Builds and verifies the new log in the staging directory.
fn stage(
    directories: &Directories,
    source: &Source,
    owner: &Owner,
    options: &Options,
    step: Step<'_>,
) -> Result<Summary> {
    step()?;
    discard(directories)?;
    rehearsal::rehearse(directories, owner, step)?;
    let mut build = || {
        let log = directories.create_staging(|dir, name| owner.create_dir(dir, name, step))?;
        secure_install(directories, source, owner, step)?;
        step()?;
        let summary = copy_source(source, &log, options)?;
        owner.give_log(&log).map(|()| summary)
    };
    // A partial copy is useless, and may be the reason why the disk is full.
    let summary = build().inspect_err(|_| drop(discard(directories)))?;
    // DURABILITY: the commit must not outlast anything that is staged. The log has synced its own
    // directory and the staging directory.
    directories.all().try_for_each(sync)?;
    Ok(summary)
}

/// Creates everything that the commit and the later steps need space for.
fn secure_install(
    directories: &Directories,
    source: &Source,
    owner: &Owner,
    step: Step<'_>,
) -> Result<()> {
    let main = &directories.main;
    let list = new_list(main, &source.verified_names())?;
    let padding_len = space::padding_len(directories)?;
    for dir in directories.all() {
        let original = owner.create_dir(dir, &staged_name(ORIGINAL), step)?;
        write_list(&original, &list)?;
        owner.give(&original.join(VERIFIED))?;
        owner.create_dir(dir, &staged_name(RAFT_ENGINE_GUARD), step)?;
        owner.give(&space::pad(dir, padding_len)?)?;
    }
    space::copy_up(directories)?;
    owner.create_dir(main, &staged_name(LOCK), step)?;
    let marker = staged_name(RAFT_ENGINE_MARKER);
    let created = DiskFs::new(main).create(Dir::Root, &marker);
    let marker = main.join(marker);
    created.map_err(Error::io("create", &marker))?;
    owner.give(&marker)
}

/// Removes what [`stage`] has built.
fn discard(directories: &Directories) -> Result<()> {
    // DURABILITY: no sync, because nothing reads it without a commit.
    remove_tree(&directories.main.join(STAGING))?;
    directories.remove_staged()
}
