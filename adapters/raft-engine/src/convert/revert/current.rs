//! Decides whether a revert can put the original files back.

use std::path::{Path, PathBuf};

use super::StoppedLog;
use crate::{
    Engine, Error, Result,
    convert::{copy::Summary, error::SourceError, gap::Gap, source::Source},
    directory::{Directories, ORIGINAL, VERIFIED, has_originals, is_data, names, sync_file},
    originals::read_list,
};

/// Describes the originals, if every entry and key-value in them equals the log's.
///
/// # Errors
/// Those of reading the log; `Io`. Damaged originals are merely not current.
pub(super) fn current_originals(
    directories: &Directories,
    log: &StoppedLog,
) -> Result<Option<Summary>> {
    let Some(source) = read(directories)? else { return Ok(None) };
    let engine = &log.engine;
    let regions = engine.raft_groups();
    // Earlier releases, which wrote no list, deleted dead files after the copy. Like a purge, that
    // can drop a region without entries or keys.
    let has_list = read_list(&directories.main)?.is_some();
    if has_list && !source.regions().eq(regions.iter().copied()) {
        return Ok(None);
    }
    for region in source.regions().chain(regions) {
        if !has_same_state(&source, engine, region)? {
            return Ok(None);
        }
    }
    let mut is_equal = true;
    log.for_each_entry("comparing the original files", |region, index, bytes| {
        is_equal = is_equal && source.entry(region, index).is_ok_and(|entry| entry == bytes);
        Ok(())
    })?;
    if !is_equal {
        return Ok(None);
    }
    // DURABILITY: they become the only copy, and an operator may just have restored them.
    source.paths().try_for_each(sync_file)?;
    tracing::info!("the original files are still current, and will be put back");
    Ok(Some(Summary::of(&source)))
}

/// Fails if the originals no longer join the files of a `spill-dir` that their conversion left out.
pub(super) fn check_forgotten_spill(directories: &Directories) -> Result<()> {
    let original = directories.main.join(ORIGINAL);
    let all: Vec<_> = [original.as_path()].into_iter().chain(directories.all().skip(1)).collect();
    let gap_in =
        |dirs: &[&Path]| Source::read(dirs).map(|it| it.gap).map_err(SourceError::into_error);
    let Some(gap) = gap_in(&all)?.filter(Gap::may_hide_data) else { return Ok(()) };
    // A conversion that has seen a gap has deleted none of these files.
    if gap_in(&[&original])?.is_some() {
        return Ok(());
    }
    Err(Error::other(format!(
        "cannot revert {}: it was converted without that spill-dir, and raft-engine would ignore \
         the data of regions {:?} before a gap in the file numbers; check the path, or replace the \
         node; only if that gap is older than the conversion, revert without --spill-dir",
        directories.main.display(),
        gap.regions
    )))
}

/// Reads the originals, if they are as one conversion has left them.
fn read(directories: &Directories) -> Result<Option<Source>> {
    let list = read_list(&directories.main)?;
    let mut kept = Vec::new();
    for dir in directories.all() {
        if !has_originals(dir)? {
            continue;
        }
        let original = dir.join(ORIGINAL);
        let has_others = names(&original)?.iter().any(|name| name != VERIFIED && !is_data(name));
        if has_others || original.is_symlink() || read_list(dir)? != list {
            return Ok(None);
        }
        kept.push(original);
    }
    Ok(Source::read(&kept.iter().map(PathBuf::as_path).collect::<Vec<_>>()).ok())
}

/// Compares the index range and the key-values of a region.
fn has_same_state(source: &Source, engine: &Engine, region: u64) -> Result<bool> {
    let indexes = source.indexes(region);
    let mut is_equal = engine.first_index(region) == indexes.clone().min()
        && engine.last_index(region) == indexes.max();
    let mut values = source.values(region);
    engine.scan_raw_messages(region, None, None, false, |key, value| {
        is_equal &= values.next() == Some((key, value));
        is_equal
    })?;
    Ok(is_equal && values.next().is_none())
}
