//! Checks, converts and reverts a directory for `hardlog-raft-engine`, which does the work.

use std::{io, path::Path};

use hardlog::{Options, fs::DiskFs, inspect};
use hardlog_raft_engine::{
    Config, ReadableSize,
    convert::{self, Forecast, Summary},
};

use crate::{
    Error, ImportOptions, Result, create_log_dir, export::export, publish, with_partial_dir,
};

/// Copies every region of `from`, with all key-values and entries of any type, into the missing or
/// empty directory `to`, and verifies the copy. `from` is only read, so the copy opens only with
/// [`ImportOptions::is_move`].
///
/// # Errors
/// `NotEmpty`, `InSource`, `Conversion`, `Io`. `to` is then unchanged.
pub fn copy_regions(from: &Path, to: &Path, options: &ImportOptions) -> Result<Summary> {
    let sources: Vec<&Path> = [from].into_iter().chain(options.spill_dir.as_deref()).collect();
    with_partial_dir(to, &sources, |partial| {
        create_log_dir(partial, to)?;
        let copied = convert::copy(&config(from, options)?, partial, partial, &target(options));
        let summary = copied.map_err(Error::Conversion)?;
        convert::guard(partial).map_err(Error::Conversion)?;
        publish(partial, to, options).map(|()| summary)
    })
}

/// Like [`copy_regions`], but replaces raft-engine's files in `dir`, which move to its subdirectory
/// `raft-engine-original`. Returns `None` if an earlier call has done the copying.
///
/// # Errors
/// `NoSource`; `Conversion`, after which the call can be repeated.
pub fn convert_in_place(dir: &Path, options: &ImportOptions) -> Result<Option<Summary>> {
    let summary =
        convert::in_place(&config(dir, options)?, &target(options)).map_err(Error::Conversion)?;
    match inspect::list_files(&DiskFs::new(dir)) {
        Err(hardlog::Error::NotALog { .. }) => Err(Error::NoSource(dir.to_owned())),
        _ => Ok(summary),
    }
}

/// Rehearses [`convert_in_place`] without changing any data. Returns `None` if `dir` is already
/// converted.
///
/// # Errors
/// `Conversion` if it would fail for another reason than the space in `dir`.
pub fn check(dir: &Path, options: &ImportOptions) -> Result<Option<Forecast>> {
    convert::check(&config(dir, options)?, &target(options)).map_err(Error::Conversion)
}

/// Replaces the log of `hardlog-raft-engine` in `dir` with files of raft-engine that hold its current
/// entries and key-values. Returns `None` if `dir` already has such files.
///
/// # Errors
/// `Conversion`, for example if the log is damaged or in use, or is encrypted and `options` lacks
/// its key or `plaintext`. The call can be repeated.
pub fn revert(dir: &Path, options: &ImportOptions) -> Result<Option<Summary>> {
    revert_stepwise(dir, options, &mut || Ok(()))
}

/// Like [`revert`], but calls `step` before each change of the directory. For tests.
///
/// # Errors
/// As [`revert`], and those of `step`.
#[doc(hidden)]
pub fn revert_stepwise(
    dir: &Path,
    options: &ImportOptions,
    step: &mut dyn FnMut() -> io::Result<()>,
) -> Result<Option<Summary>> {
    let config = config(dir, options)?;
    // An encrypted log does not open without its key.
    let keys = options.key.iter().chain(&options.source_keys).filter(|_| options.plaintext);
    // Compression would change the mode of a plain log, even if the revert then fails.
    let log_options = config.to_options().compression(false).keys(keys.cloned());
    let lacks_key = |error: &hardlog_raft_engine::Error| {
        log_options.master_keys().is_empty()
            && matches!(hardlog::Error::find_in(error), Some(hardlog::Error::Key { .. }))
    };
    let file_len = config.target_file_size.0;
    match convert::revert::revert(&config, &log_options, &|log, to| export(log, to, file_len), step)
    {
        Err(error) if lacks_key(&error) => {
            Err(Error::Conversion(hardlog_raft_engine::Error::InvalidArgument(format!(
                "cannot revert {}: it is encrypted, but raft-engine's files would not be; to accept \
                 that, pass both --key-file and --plaintext",
                dir.display()
            ))))
        }
        reverted => reverted.map_err(Error::Conversion),
    }
}

/// The configuration with which raft-engine has written `dir`.
pub(crate) fn config(dir: &Path, options: &ImportOptions) -> Result<Config> {
    let text = |path: &Path| {
        let why = "raft-engine takes only paths in UTF-8; rename the directory";
        let source = std::io::Error::new(std::io::ErrorKind::InvalidFilename, why);
        path.to_str().map(str::to_owned).ok_or(Error::Io { path: path.to_owned(), source })
    };
    let spill_dir = options.spill_dir.as_deref().map(text).transpose()?;
    Ok(Config { dir: text(dir)?, spill_dir, ..sizes(options) })
}

fn sizes(options: &ImportOptions) -> Config {
    let default = Config::default();
    Config {
        target_file_size: options.target_file_size.map_or(default.target_file_size, ReadableSize),
        purge_threshold: options.purge_threshold.map_or(default.purge_threshold, ReadableSize),
        ..default
    }
}

fn target(options: &ImportOptions) -> Options {
    // raft-engine compresses by default. With encryption, the lengths would reveal something.
    let compresses = options.compression || options.key.is_none();
    sizes(options).to_options().compression(compresses).keys(options.key.clone())
}
