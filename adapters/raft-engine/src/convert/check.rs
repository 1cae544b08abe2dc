//! Rehearses a conversion and estimates its space, without changing any data.

use hardlog::Options;

use super::{
    copy::Summary,
    error::SourceError,
    gap::Gap,
    owner::{Caller, Owner},
    rehearsal::{rehearse, unless_disk_full},
    source::Source,
    space,
};
use crate::{Config, Error, Result, directory::Directories, volume::volume_of};

/// The result of [`check`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Forecast {
    /// What the conversion will copy.
    pub summary: Summary,
    /// The files that it will ignore.
    pub gap: Option<Gap>,
    /// A generous estimate of the free bytes that it needs: the new log with its reserve, less the
    /// obsolete files that it can delete first.
    pub needed_len: u64,
    /// The free bytes that it takes if there is room to keep the files without live data. This is
    /// at least `needed_len`.
    pub taken_len: u64,
    /// The free bytes on the directory's volume, if that reports a size.
    pub free_len: Option<u64>,
    /// A number that is equal for the directories that share their free space.
    pub volume: Option<u64>,
}

/// Reads all that [`in_place`](super::in_place) would copy, and tries its moves and changes of
/// owner in a temporary subdirectory. Returns `None` if the directory is already converted.
///
/// # Errors
/// Those for which a conversion would refuse the files or the directories; `Other` if there are none, or a conversion
/// or a revert is unfinished; `Io` if the `spill-dir` is full.
pub fn check(config: &Config, options: &Options) -> Result<Option<Forecast>> {
    let directories = Directories::of(config)?;
    let dir = &directories.main;
    if directories.is_committed() || directories.is_reverted() {
        return Err(Error::other(format!(
            "cannot check {}: a conversion or a revert is unfinished; run {} or {}",
            dir.display(),
            directories.suggest("hardlog-import --in-place"),
            directories.suggest("hardlog-import --revert")
        )));
    }
    if directories.find_unconverted()?.is_none() && directories.has_log()? {
        return Ok(None);
    }
    let sources = directories.sources()?;
    let _lock = directories.lock()?;
    let source = Source::read(&sources).map_err(SourceError::into_error)?;
    let owner = Owner::of_source(&directories, Caller::Tool)?;
    unless_disk_full(rehearse(&directories, &owner, &mut || Ok(())))?;
    let volume = volume_of(dir);
    space::check_spill(&directories, &source)?;
    let log_len = space::needed_len(&source, config, options)?;
    Ok(Some(Forecast {
        summary: Summary::of(&source),
        needed_len: log_len.saturating_sub(space::len_on_volume(source.obsolete(), dir)),
        taken_len: log_len.saturating_sub(space::len_on_volume(source.spare.iter(), dir)),
        gap: source.gap,
        free_len: space::free_len(dir),
        volume,
    }))
}
