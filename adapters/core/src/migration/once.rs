//! Migrates at start-up, at most once.
//!
//! Until the old store has its [`Marker`], an operator may go back to it, and any copy may therefore
//! be stale. Afterwards the old store is the stale one.
//!
//! | Log | Old store | Action |
//! |---|---|---|
//! | present | missing or marked | open |
//! | the pending copy | unmarked | discard the log, and continue as if it were missing |
//! | has this store as its [`Origin`] | unmarked | fail if the old store is ahead, or was marked and is unreadable; otherwise open |
//! | any other | unmarked | if the old store is empty, mark it and open; otherwise fail |
//! | missing | marked | fail |
//! | missing | unmarked, has data | copy, write the pending file, publish, open, and mark |
//! | missing | missing or empty | create with `create_if_missing`, otherwise fail |
//!
//! INVARIANT: the log is returned only once its name and the marker are durable.
//!
//! INVARIANT: an old store with data is marked only by the call that has copied it, or has
//! found that the log which replaced it is not behind.

use std::{
    any::Any,
    fs, panic,
    path::{Path, PathBuf},
};

use hardlog::{Error, Index, Log, Options, RecoveryReport};

use super::{
    Migration, MigrationError, OldLog, Result, io_error, marker::Marker, origin::Origin, resolve,
    staging_of, sync_parent,
};
use crate::open::open_log;

/// How stores and operating systems report a missing store, and a full disk.
const MISSING: &[&str] = &["no such file", "not found", "does not exist", "cannot find"];
const FULL: &[&str] = &["no space left", "not enough space", "quota exceeded", "disk is full"];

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
    /// The copy only shows whether the old store is ahead of the log that has replaced it.
    Compare(Migration, Marker, Box<Opened>),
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
            Step::Copy(migration, _)
            | Step::Inspect(migration, ..)
            | Step::Compare(migration, ..) => Some(migration),
        }
    }

    /// Returns the result of a copy that has panicked. An application may unwrap what an old store
    /// must have, but a comparison also runs on members that never had one.
    ///
    /// # Panics
    /// Resumes the panic of any other copy.
    #[must_use]
    pub fn error_of_panic(&self, payload: Box<dyn Any + Send>) -> MigrationError {
        match self.step {
            Step::Compare(..) => MigrationError::from_source("the function that reads it panicked"),
            _ => panic::resume_unwind(payload),
        }
    }

    /// Publishes any copy, marks the old store, and returns the log.
    ///
    /// # Errors
    /// `EmptySource`, `NotMigrated`, `NotSingleLog`, `Open`, `Io`, and those of
    /// [`Migration::finish`].
    pub fn finish(self) -> Result<Opened> {
        self.finish_after(Ok(()), |_, _| false)
    }

    /// As [`Self::finish`], given the result of the copy. `has_later_state` compares the copy with the
    /// log, for an adapter whose vote and commit index are not in the hard state.
    ///
    /// # Errors
    /// Those of [`Self::finish`]; `OldStoreAhead`; `NotCompared`; that of the copy.
    pub fn finish_after(
        self,
        copied: Result<()>,
        has_later_state: fn(&Log, &Log) -> bool,
    ) -> Result<Opened> {
        let Self { dir, options, origin, step } = self;
        if let Step::Compare(migration, marker, opened) = &step {
            // Even a partial copy may show this.
            let is_later = match migration.groups.default_log() {
                Ok(old) => is_ahead(&old, &opened.0) || has_later_state(&old, &opened.0),
                Err(_) if copied.is_err() => false,
                Err(error) => return Err(error.into()),
            };
            if is_later {
                return Err(MigrationError::OldStoreAhead { dir, marker: marker.path.clone() });
            }
        }
        let step = match (step, copied) {
            (Step::Compare(migration, marker, opened), Err(error)) => {
                let is_deleted = migration.started_count == 0 && mentions(&error, MISSING);
                let has_no_store = is_deleted || !origin.was_marked(&opened.0)?;
                skip_comparison(&dir, marker, error, has_no_store)?;
                Step::Open(*opened, None)
            }
            (step, copied) => copied.map(|()| step)?,
        };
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
            Step::Compare(migration, marker, opened) => {
                check_single_log(&migration)?;
                // This marker only saves the next start a comparison, so the disk may be full.
                (*opened, marker.create().is_ok().then_some(marker))
            }
        };
        // DURABILITY: an earlier start may have been killed between the rename and its sync. A power
        // cut would then remove a log on which the node has voted.
        sync_parent(&dir)?;
        marker.as_ref().map_or(Ok(()), Marker::confirm)?;
        origin.record(&opened.0, marker.is_some())?;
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
        let migration = Migration::beside(dir.to_owned(), options.clone());
        if !origin.is_recorded(&opened.0)? {
            return Ok(Step::Inspect(migration?, marker, Box::new(opened)));
        }
        return Ok(match migration {
            Ok(migration) => Step::Compare(migration, marker, Box::new(opened)),
            Err(error) => {
                skip_comparison(dir, marker, error, !origin.was_marked(&opened.0)?)?;
                Step::Open(opened, None)
            }
        });
    }
    tracing::info!(dir = %dir.display(), "the last migration did not finish; copying again");
    drop(opened);
    // The new migration empties that directory.
    fs::rename(dir, staging_of(dir)).map_err(io_error("discard the unused copy", dir))?;
    // DURABILITY: the copy must not return after it was emptied, or its pending file replaced.
    sync_parent(dir)?;
    Ok(Step::Copy(Migration::begin(dir, options.clone())?, marker))
}

/// A node must start on a full disk, and if only its state machine has files at the old path.
/// Any other error may hide a store that is ahead.
fn skip_comparison(
    dir: &Path,
    marker: Marker,
    error: MigrationError,
    has_no_store: bool,
) -> Result<()> {
    let is_full =
        matches!(error, MigrationError::Target(Error::Full { .. })) || mentions(&error, FULL);
    if !is_full && !has_no_store {
        let source = Box::new(error);
        return Err(MigrationError::NotCompared {
            dir: dir.to_owned(),
            marker: marker.path,
            source,
        });
    }
    tracing::warn!(
        dir = %dir.display(),
        %error,
        "cannot compare the log with the unmarked old store, and opens the log; if the node has run \
         on the old store since its migration, stop it and replace it with a new member"
    );
    Ok(())
}

/// The error of an old store may be only a text.
fn mentions(error: &MigrationError, phrases: &[&str]) -> bool {
    let text = error.to_string().to_lowercase();
    phrases.iter().any(|phrase| text.contains(phrase))
}

/// Whether `old` has a term, a vote or an entry that `log` should have, and lacks.
fn is_ahead(old: &Log, log: &Log) -> bool {
    let [old_state, state] = [old, log].map(Log::hard_state);
    let has_other_vote = old_state.vote.is_some() && old_state.vote != state.vote;
    if old_state.term > state.term || old_state.term == state.term && has_other_vote {
        return true;
    }
    if old_state.commit > 0 && lacks_entry(old, log, old_state.commit) {
        return true;
    }
    let Some(old_last) = old.last_id() else { return false };
    // A later leader may have overwritten the uncommitted entries.
    log.last_id().is_none_or(|last| {
        old_last.term > last.term
            || old_last.term == last.term && lacks_entry(old, log, old_last.index)
    })
}

/// For adapters: whether `log` ends before the entry of `old` at `index`, or has another one there.
#[must_use]
pub fn lacks_entry(old: &Log, log: &Log, index: Index) -> bool {
    match (old.at(index), log.at(index)) {
        (Ok(old_entry), Ok(entry)) => old_entry != entry,
        _ => index >= log.next_log_index(),
    }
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
