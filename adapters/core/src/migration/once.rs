//! Migrates at start-up, at most once.
//!
//! Until the old store has its [`Marker`], an operator may go back to it, and any copy may therefore
//! be stale. Afterwards the old store is the stale one.
//!
//! | Log | Old store | Action |
//! |---|---|---|
//! | present | missing or marked | open |
//! | the pending copy | unmarked | discard the log, and continue as if it were missing |
//! | has this store as its [`Origin`] | unmarked | open |
//! | any other | unmarked | if the old store is empty, mark it and open; otherwise fail |
//! | missing | marked | fail |
//! | missing | unmarked, has data | copy, write the pending file, publish, open, and mark |
//! | missing | missing or empty | create with `create_if_missing`, otherwise fail |
//!
//! INVARIANT: the log is returned only once its name and the marker are durable.
//!
//! INVARIANT: an old store with data is marked only by the call that has copied it.

use std::{
    fs,
    path::{Path, PathBuf},
};

use hardlog::{Error, Log, Options, RecoveryReport};

use super::{
    Migration, MigrationError, OldLog, Result, io_error, marker::Marker, origin::Origin, resolve,
    staging_of, sync_parent,
};
use crate::open::open_log;

type Opened = (Log, RecoveryReport);

/// For adapters: the steps of `open_or_migrate`, between which they copy the old store.
#[derive(Debug)]
pub struct MigrateOnce {
    dir: PathBuf,
    options: Options,
    origin: Origin,
    step: Step,
}

#[derive(Debug)]
enum Step {
    /// Nothing is copied.
    Open(Opened, Option<Marker>),
    /// The copy becomes the log.
    Copy(Migration, Marker),
    /// The copy only shows whether the old store is empty, for a log that was not made in its place.
    Inspect(Migration, Marker, Box<Opened>),
}

impl MigrateOnce {
    /// Opens the log in `dir`, or begins to copy `old`.
    ///
    /// # Errors
    /// `AlreadyMigrated`, `Open`, `Io`, and those of [`Migration::begin`].
    pub fn begin(dir: &Path, options: Options, old: impl Into<OldLog>) -> Result<Self> {
        let old = old.into();
        let origin = Origin::of(dir, &old)?;
        let dir = resolve(dir)?;
        let marker = Marker::of(&old)?;
        let step = match open(&dir, &options) {
            Ok(opened) => step_with_log(&dir, &options, marker, &origin, opened)?,
            Err(missing @ Error::NotALog { .. }) => {
                step_without_log(&dir, &options, marker, missing)?
            }
            Err(error) => return Err(MigrationError::Open(error)),
        };
        Ok(Self { dir, options, origin, step })
    }

    /// The migration into which the old store must be copied, if it must.
    pub fn migration(&mut self) -> Option<&mut Migration> {
        match &mut self.step {
            Step::Open(..) => None,
            Step::Copy(migration, _) | Step::Inspect(migration, ..) => Some(migration),
        }
    }

    /// Publishes any copy, marks the old store, and returns the log.
    ///
    /// # Errors
    /// `EmptySource`, `NotMigrated`, `NotSingleLog`, `Open`, `Io`, and those of
    /// [`Migration::finish`].
    pub fn finish(self) -> Result<Opened> {
        let Self { dir, options, origin, step } = self;
        let (opened, marker) = match step {
            Step::Open(opened, marker) => (opened, marker),
            Step::Copy(migration, marker) => {
                publish(migration, &marker)?;
                (open(&dir, &options).map_err(MigrationError::Open)?, Some(marker))
            }
            Step::Inspect(migration, marker, opened) => {
                check_single_log(&migration)?;
                if migration.copied().iter().any(|copied| !copied.is_empty) {
                    return Err(MigrationError::NotMigrated { dir, marker: marker.path });
                }
                marker.create()?;
                (*opened, Some(marker))
            }
        };
        // DURABILITY: an earlier start may have been killed between the rename and its sync. A power
        // cut would then remove a log on which the node has voted.
        sync_parent(&dir)?;
        marker.as_ref().map_or(Ok(()), Marker::confirm)?;
        origin.record(&opened.0)?;
        Ok(opened)
    }
}

fn step_with_log(
    dir: &Path,
    options: &Options,
    marker: Option<Marker>,
    origin: &Origin,
    opened: Opened,
) -> Result<Step> {
    let marker = match marker {
        Some(marker) if !marker.exists()? => marker,
        marked_or_missing => return Ok(Step::Open(opened, marked_or_missing)),
    };
    if !marker.is_pending(&opened.0)? {
        if origin.is_recorded(&opened.0)? {
            return Ok(Step::Open(opened, None));
        }
        let migration = Migration::beside(dir.to_owned(), options.clone())?;
        return Ok(Step::Inspect(migration, marker, Box::new(opened)));
    }
    tracing::info!(dir = %dir.display(), "the last migration did not finish; copying again");
    drop(opened);
    // The new migration empties that directory.
    fs::rename(dir, staging_of(dir)).map_err(io_error("discard the unused copy", dir))?;
    // DURABILITY: the copy must not return after it was emptied, or its pending file replaced.
    sync_parent(dir)?;
    Ok(Step::Copy(Migration::begin(dir, options.clone())?, marker))
}

fn step_without_log(
    dir: &Path,
    options: &Options,
    marker: Option<Marker>,
    missing: Error,
) -> Result<Step> {
    match marker {
        Some(marker) if marker.exists()? => {
            Err(MigrationError::AlreadyMigrated { dir: dir.to_owned(), marker: marker.path })
        }
        Some(marker) => Ok(Step::Copy(Migration::begin(dir, options.clone())?, marker)),
        None if options.creates_if_missing() => {
            warn_of_empty_start(dir);
            // A new log is published like a copy. The leftovers of an interrupted `Log::create`
            // would keep a later start from migrating into the directory.
            let mut migration = Migration::begin(dir, options.clone())?;
            migration.start_log(None)?.finish();
            migration.finish()?;
            Ok(Step::Open(open(dir, options).map_err(MigrationError::Open)?, None))
        }
        None => Err(MigrationError::Open(missing)),
    }
}

fn publish(migration: Migration, marker: &Marker) -> Result<()> {
    check_single_log(&migration)?;
    match migration.check_not_empty() {
        Err(_) if migration.options.creates_if_missing() => warn_of_empty_start(&migration.target),
        checked => checked?,
    }
    marker.set_pending(&migration.groups.default_log()?)?;
    migration.finish()
}

/// A missing or empty old store may be a volume that is not mounted. Later starts ignore it.
fn warn_of_empty_start(dir: &Path) {
    tracing::warn!(
        dir = %dir.display(),
        "found no old data to migrate, so the log starts empty; unless this node is a new member, \
         stop it, check the old store's path and mount, and move this log away before the restart; \
         if the node has reached its peers meanwhile, replace it with a new member"
    );
}

fn check_single_log(migration: &Migration) -> Result<()> {
    migration.check_complete()?;
    let has_group = migration.copied().iter().any(|copied| copied.group.is_some());
    if has_group { Err(MigrationError::NotSingleLog) } else { Ok(()) }
}

fn open(dir: &Path, options: &Options) -> hardlog::Result<Opened> {
    open_log(dir, options.clone().create_if_missing(false))
}
