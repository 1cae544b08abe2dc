//! Converts a raft-engine directory for `hardlog-raft-engine`, which does the work.

use std::path::Path;

use hardlog::{Options, fs::DiskFs, inspect};
use hardlog_raft_engine::{
    Config, ReadableSize,
    convert::{self, Summary},
};

use crate::{Error, ImportOptions, Result, create_log_dir, publish, with_partial_dir};

/// Copies every region of `from`, with all key-values and entries of any type, into the missing or
/// empty directory `to`, and verifies the copy. `from` is only read.
///
/// # Errors
/// `NotEmpty`, `InSource`, `Conversion`, `Io`. `to` is then unchanged.
pub fn copy_regions(from: &Path, to: &Path, options: &ImportOptions) -> Result<Summary> {
    let sources: Vec<&Path> = [from].into_iter().chain(options.spill_dir.as_deref()).collect();
    with_partial_dir(to, &sources, |partial| {
        create_log_dir(partial, to)?;
        let copied = convert::copy(&config(from, options), partial, partial, &target(to, options));
        let summary = copied.map_err(Error::Conversion)?;
        convert::guard(partial).map_err(Error::Conversion)?;
        publish(partial, to).map(|()| summary)
    })
}

/// Like [`copy_regions`], but replaces raft-engine's files in `dir`, which move to its subdirectory
/// `raft-engine-original`. Returns `None` if an earlier call has done the copying.
///
/// # Errors
/// `NoSource`; `Conversion`, after which the call can be repeated.
pub fn convert_in_place(dir: &Path, options: &ImportOptions) -> Result<Option<Summary>> {
    let summary = convert::in_place(&config(dir, options), &target(dir, options))
        .map_err(Error::Conversion)?;
    match inspect::list_files(&DiskFs::new(dir)) {
        Err(hardlog::Error::NotALog { .. }) => Err(Error::NoSource(dir.to_owned())),
        _ => Ok(summary),
    }
}

/// The configuration with which raft-engine has written `dir`.
pub(crate) fn config(dir: &Path, options: &ImportOptions) -> Config {
    let text = |path: &Path| path.to_string_lossy().into_owned();
    let default = Config::default();
    Config {
        dir: text(dir),
        spill_dir: options.spill_dir.as_deref().map(text),
        target_file_size: options.target_file_size.map_or(default.target_file_size, ReadableSize),
        purge_threshold: options.purge_threshold.map_or(default.purge_threshold, ReadableSize),
        ..default
    }
}

fn target(dir: &Path, options: &ImportOptions) -> Options {
    // raft-engine compresses by default. With encryption, the lengths would reveal something.
    let compresses = options.compression || options.key.is_none();
    config(dir, options).to_options().compression(compresses).keys(options.key.clone())
}
