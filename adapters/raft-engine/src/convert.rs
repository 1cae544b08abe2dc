//! Converts the files of raft-engine 0.4, with all entries and key-values, whatever their types.
//!
//! The files are read twice: once to find the live data, and once to copy it. The copy is closed,
//! reopened and compared with what was read before it replaces anything.

mod copy;
mod error;
#[expect(clippy::big_endian_bytes, reason = "the byte order of raft-engine")]
mod file;
mod gap;
mod items;
mod progress;
mod replay;
#[doc(hidden)]
pub mod source;
mod tail;

use std::{
    fs::{self, File, OpenOptions},
    io, mem,
    path::Path,
};

use hardlog::Options;
use hardlog_adapter_core::migration::access::create_log_dir;

use self::{copy::copy_source, source::Source};
pub use self::{
    copy::{Summary, copy},
    error::SourceError,
};
use crate::{
    Config, Error, Result,
    directory::{Directories, LOCK, ORIGINAL, STAGED_LOG, STAGING, Step, names, remove_tree, sync},
};

/// Converts raft-engine's files in the directories of `config` into a log in `config.dir`, which is
/// created with `options`. The files that raft-engine needs move to the subdirectory
/// `raft-engine-original`, and the others are deleted.
///
/// Returns `None` if there was nothing to copy. After a crash or an error, call it again.
///
/// # Errors
/// As [`copy()`]; `Other` if the directory also holds a log, or the files of an earlier conversion.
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
    let directories = Directories::of(config)?;
    directories.resume(step)?;
    if directories.find_unconverted()?.is_none() {
        return Ok(None);
    }
    let _lock = directories.lock()?;
    // Another process may have converted the directory meanwhile.
    if directories.is_committed() {
        return directories.install(step).map(|()| None);
    }
    if directories.find_unconverted()?.is_none() {
        return Ok(None);
    }
    let sources = directories.sources()?;
    sources.iter().try_for_each(|dir| prepare(dir))?;
    let dir = &directories.main;
    let _span = tracing::info_span!("convert", dir = %dir.display()).entered();
    let mut source = Source::open(&sources, config).map_err(SourceError::into_error)?;
    // DURABILITY: a killed raft-engine may have left the batches that make a file obsolete only in
    // the page cache. They and the names of their files must be durable before it is deleted.
    source.paths().try_for_each(sync_file)?;
    sources.iter().try_for_each(|dir| sync(dir))?;
    let mut staged = stage(dir, &source, options, step);
    if staged.as_ref().is_err_and(Error::is_disk_full) && !source.obsolete.is_empty() {
        delete_obsolete(&mut source, step)?;
        // Entries that both queues had must now be read from the rewrite queue.
        source = Source::open(&sources, config).map_err(SourceError::into_error)?;
        staged = stage(dir, &source, options, step);
    }
    let summary = staged?;
    delete_obsolete(&mut source, step)?;
    let lock = dir.join(LOCK);
    step()?;
    fs::remove_file(&lock).map_err(Error::io("remove", &lock))?;
    step()?;
    // This is the commit. It fails if raft-engine has started since the line above.
    fs::create_dir(&lock).map_err(Error::io("create", &lock))?;
    directories.install(step)?;
    let original = dir.join(ORIGINAL);
    tracing::warn!(?summary, original = %original.display(), "converted; the original is kept");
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

/// Checks that raft-engine's files can be kept in `dir`, and creates the file that locks it out.
fn prepare(dir: &Path) -> Result<()> {
    let original = dir.join(ORIGINAL);
    if !names(&original)?.is_empty() {
        return Err(Error::other(format!(
            "cannot convert {}: {} holds the files of an earlier conversion; move them away",
            dir.display(),
            original.display()
        )));
    }
    let lock = dir.join(LOCK);
    OpenOptions::new().create(true).append(true).open(&lock).map_err(Error::io("create", &lock))?;
    Ok(())
}

fn sync_file(path: &Path) -> Result<()> {
    // DURABILITY: the caller says what depends on the contents.
    File::open(path).and_then(|file| file.sync_all()).map_err(Error::io("sync", path))
}

fn delete_obsolete(source: &mut Source, step: Step<'_>) -> Result<()> {
    for file in mem::take(&mut source.obsolete) {
        step()?;
        fs::remove_file(&file).map_err(Error::io("remove", &file))?;
        // DURABILITY: a crash must not keep a later deletion without this one, and so leave a gap.
        file.parent().map_or(Ok(()), sync)?;
    }
    Ok(())
}

/// Builds and verifies the new log in the staging directory.
fn stage(dir: &Path, source: &Source, options: &Options, step: Step<'_>) -> Result<Summary> {
    let staging = dir.join(STAGING);
    let log = staging.join(STAGED_LOG);
    step()?;
    remove_tree(&staging)?;
    for new in [&staging, &log] {
        step()?;
        create_log_dir(new, dir).map_err(Error::io("create", new))?;
    }
    step()?;
    // A partial copy is useless, and may be the reason why the disk is full.
    let summary =
        copy_source(source, &log, options).inspect_err(|_| drop(remove_tree(&staging)))?;
    // DURABILITY: the commit must not outlast the copy. The log has synced its own directory and
    // the staging directory.
    sync(dir)?;
    Ok(summary)
}
