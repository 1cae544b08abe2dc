//! Migrates at start-up, at most once.
//!
//! Until the old store has its [`Marker`], an operator may go back to it, and any copy may therefore
//! be stale. Afterwards the old store should be the stale one. But an old release ignores the marker,
//! so every start compares the store with the log, for as long as the store exists.
//!
//! | Log | Old store | Action |
//! |---|---|---|
//! | present | missing, or only markers are left | open |
//! | the pending copy | unmarked | discard the log, and continue as if it were missing |
//! | present | marked, or the log's [`Origin`] | open if the old store is empty, or is as its [`Record`] says; otherwise fail |
//! | any other | unmarked | if the old store is empty, mark it and open; otherwise fail |
//! | missing | marked | fail |
//! | missing | unmarked, has data | copy, write the pending file, publish, open, and mark |
//! | missing | missing or empty | create with `create_if_missing`, otherwise fail |
//!
//! INVARIANT: the log is returned only once its name and the marker are durable.
//!
//! INVARIANT: an old store with data is marked only by the call that has copied it, or has
//! found it unchanged.

use std::{
    any::Any,
    fs, panic,
    path::{Path, PathBuf},
};

use hardlog::{Error, Log, Options, RecoveryReport};

use super::{
    Migration, MigrationError, OldLog, Purpose, Result, io_error,
    marker::{Mark, Marker},
    origin::{ORIGIN_FILE, Origin},
    record::{RECORD_FILE, Record, StoreState},
    resolve, staging_of, sync_parent,
    unrecorded::{self, Relation},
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
    /// The old store is only compared with what the log has replaced.
    Compare(Box<Comparison>),
}

#[derive(Debug)]
struct Comparison {
    migration: Migration,
    marker: Marker,
    mark: Mark,
    record: Option<Record>,
    opened: Opened,
}

impl MigrateOnce {
    /// Opens the log in `dir`, or begins to copy `old`.
    ///
    /// # Errors
    /// `AlreadyMigrated`, `OldStoreInLog`, `Open`, `Io`, and those of [`Migration::begin`].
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
            Step::Compare(comparison) => Some(&mut comparison.migration),
        }
    }

    /// For an adapter whose encoding of a vote can change: `recode` converts the vote that was
    /// recorded at the migration to the encoding in which the old store's is reported now.
    pub fn recode_vote(&mut self, recode: fn(&[u8]) -> Option<Vec<u8>>) {
        if let Step::Compare(comparison) = &mut self.step
            && let Some(record) = &mut comparison.record
        {
            record.recode_vote(&comparison.opened.0, recode);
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

    /// As [`Self::finish`], given the result of the copy. For a log without a record of its old
    /// store, `has_later_vote` compares the copy with the log, if the vote is not in the hard state.
    ///
    /// # Errors
    /// Those of [`Self::finish`]; `OldStoreAhead`; `NotCompared`; that of the copy.
    pub fn finish_after(
        self,
        copied: Result<()>,
        has_later_vote: fn(&Log, &Log) -> bool,
    ) -> Result<Opened> {
        let Self { dir, options, origin, step } = self;
        let (opened, marker) = match step {
            Step::Open(opened, marker) => (opened, marker),
            Step::Copy(migration, marker) => {
                copied?;
                publish(migration, Some(&marker))?;
                (open(&dir, &options).map_err(MigrationError::Open)?, Some(marker))
            }
            Step::Inspect(migration, marker, opened) => {
                copied?;
                check_single_log(&migration)?;
                if migration.check_not_empty().is_ok() {
                    return Err(MigrationError::NotMigrated { dir, marker: marker.path });
                }
                marker.create(&dir, &opened.0)?;
                (*opened, Some(marker))
            }
            Step::Compare(comparison) => comparison.finish(copied, has_later_vote)?,
        };
        // DURABILITY: an earlier start may have been killed between the rename and its sync. A power
        // cut would then remove a log on which the node has voted.
        sync_parent(&dir)?;
        marker.as_ref().map_or(Ok(()), Marker::confirm)?;
        origin.record(&dir, &opened.0)?;
        Ok(opened)
    }
}

impl Comparison {
    /// Returns the log, and the marker if the old store has one now.
    fn finish(
        mut self,
        copied: Result<()>,
        has_later_vote: fn(&Log, &Log) -> bool,
    ) -> Result<(Opened, Option<Marker>)> {
        if let Err(error) = copied {
            // The error itself shows nothing: a damaged store also reports missing files or keys.
            // Even a member that never had a store has one after a rollback.
            if self.mark != Mark::Vouched
                && !self.marker.is_in_empty_directory(&self.migration.target)
            {
                return Err(self.not_compared(error));
            }
            tracing::warn!(
                dir = %self.migration.target.display(),
                %error,
                "cannot read an old store, and opens the log because none is known to be in use; if \
                 the node has run on one since this log was created, stop it and replace it with a \
                 new member"
            );
            return Ok((self.opened, (self.mark != Mark::Missing).then_some(self.marker)));
        }
        check_single_log(&self.migration)?;
        match self.relation(has_later_vote)? {
            Relation::Diverged => Err(MigrationError::OldStoreAhead {
                dir: self.migration.target,
                marker: self.marker.path,
            }),
            Relation::Compacted(index) if self.mark != Mark::Vouched => {
                Err(self.not_compared(format!(
                    "entry {index}, the old store's last, is compacted, and the log has no record \
                     of that store"
                )))
            }
            Relation::Continued | Relation::Compacted(_) => Ok(self.accept()),
        }
    }

    /// Records that the log continues the store. A node must be able to start on a full disk, so a
    /// failure is left to the next start.
    fn accept(mut self) -> (Opened, Option<Marker>) {
        // The copy may hold the space that the files need.
        self.migration.staged = None;
        let log = &self.opened.0;
        // A store that seems unused may be on a volume that is not mounted.
        let state = self.migration.source.filter(|it| self.record.is_none() && !it.is_unused());
        if let Some(Err(error)) = state.map(|it| Record::write(&self.migration.target, log, &it)) {
            tracing::warn!(%error, "cannot record the old store's state; the next start retries");
        }
        let is_marked =
            self.mark != Mark::Missing || self.marker.create(&self.migration.target, log).is_ok();
        (self.opened, is_marked.then_some(self.marker))
    }

    fn relation(&mut self, has_later_vote: fn(&Log, &Log) -> bool) -> Result<Relation> {
        let log = &self.opened.0;
        if let (Some(record), Some(state)) = (&self.record, &self.migration.source) {
            // Many stores are created empty when they are opened after their deletion.
            let is_unchanged = state.is_unused() || record.covers(log, state);
            return Ok(if is_unchanged { Relation::Continued } else { Relation::Diverged });
        }
        if self.migration.check_not_empty().is_err() {
            return Ok(Relation::Continued);
        }
        let old = self.migration.staged()?.groups.default_log()?;
        if self.mark.describes(&old) {
            return Ok(Relation::Continued);
        }
        if has_later_vote(&old, log) {
            return Ok(Relation::Diverged);
        }
        Ok(unrecorded::relation(&old, log))
    }

    fn not_compared(self, cause: impl Into<super::BoxError>) -> MigrationError {
        MigrationError::NotCompared {
            dir: self.migration.target,
            marker: self.marker.path,
            source: cause.into(),
        }
    }
}

fn step_with_log(
    dir: &Path,
    options: &Options,
    marker: Option<Marker>,
    origin: &Origin,
    opened: Opened,
) -> Result<Step> {
    let Some(marker) = marker else { return Ok(Step::Open(opened, None)) };
    check_no_store_in_log(dir, &marker, &opened.1)?;
    let mark = marker.read()?;
    let is_marked = mark != Mark::Missing;
    if is_marked && marker.is_in_empty_directory(dir) {
        return Ok(Step::Open(opened, Some(marker)));
    }
    if is_marked || !marker.is_pending(&opened.0)? {
        let migration = |purpose| Migration::new(dir.to_owned(), options.clone(), purpose);
        if !is_marked && !origin.is_recorded(&opened.0)? {
            return Ok(Step::Inspect(migration(Purpose::CompareCopy), marker, Box::new(opened)));
        }
        let record = Record::read(dir)?;
        let purpose = if record.is_some() { Purpose::CompareState } else { Purpose::CompareCopy };
        let migration = migration(purpose);
        return Ok(Step::Compare(Box::new(Comparison { migration, marker, mark, record, opened })));
    }
    tracing::info!(dir = %dir.display(), "the last migration did not finish; copying again");
    drop(opened);
    // The new migration empties that directory.
    fs::rename(dir, staging_of(dir)).map_err(io_error("discard the unused copy", dir))?;
    // DURABILITY: the copy must not return after it was emptied, or its pending file replaced.
    sync_parent(dir)?;
    Ok(Step::Copy(Migration::begin(dir, options.clone())?, marker))
}

/// If the log has taken over the old store's path, an old release creates a new store there, which
/// no comparison would see. Other files that an application keeps beside the log are allowed.
fn check_no_store_in_log(dir: &Path, marker: &Marker, report: &RecoveryReport) -> Result<()> {
    // The old store may be another log, and any directory may have files of the system.
    let is_unrelated = |name: &str| {
        name.starts_with('.') || [ORIGIN_FILE, RECORD_FILE, "lost+found"].contains(&name)
    };
    let has_namesake = |name: &str| {
        let namesake = marker.path.with_file_name(name);
        namesake.parent() != Some(dir) && namesake.exists()
    };
    match report.foreign.iter().find(|name| !is_unrelated(name) && has_namesake(name)) {
        Some(name) => {
            Err(MigrationError::OldStoreInLog { dir: dir.to_owned(), name: name.clone() })
        }
        None => Ok(()),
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
            // A new log is published like a copy. The leftovers of an interrupted `Log::create`
            // would keep a later start from migrating into the directory.
            publish(Migration::begin(dir, options.clone())?, None)?;
            Ok(Step::Open(open(dir, options).map_err(MigrationError::Open)?, None))
        }
        None => Err(MigrationError::Open(missing)),
    }
}

/// `marker` is `None` if there is no old store.
fn publish(mut migration: Migration, marker: Option<&Marker>) -> Result<()> {
    check_single_log(&migration)?;
    if migration.started_count == 0 {
        migration.source = Some(StoreState::default());
        migration.start_log(None)?.finish();
    }
    match migration.check_not_empty() {
        Err(_) if migration.options.creates_if_missing() => warn_of_empty_start(&migration.target),
        checked => checked?,
    }
    let source = migration.source.take();
    let staged = migration.staged()?;
    let log = staged.groups.default_log()?;
    source.map_or(Ok(()), |state| Record::write(&staged.staging.0, &log, &state))?;
    marker.map_or(Ok(()), |marker| marker.set_pending(&staged.staging.0, &log))?;
    drop(log);
    // The marker retires the old store before the log is returned.
    migration.publish(|_| Ok(()))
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

/// A function that succeeds without a copy has found no old store, which equals an empty one.
fn check_single_log(migration: &Migration) -> Result<()> {
    if migration.started_count > 0 {
        migration.check_complete()?;
    }
    let has_group = migration.copied().iter().any(|copied| copied.group.is_some());
    if has_group { Err(MigrationError::NotSingleLog) } else { Ok(()) }
}

fn open(dir: &Path, options: &Options) -> hardlog::Result<Opened> {
    open_log(dir, options.clone().create_if_missing(false))
}
