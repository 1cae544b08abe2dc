//! Migrates at start-up, at most once.
//!
//! Once a node has run on the new log, the old store is stale. A *marker* file records that. It lies
//! with the old store, so it is present whenever that could be copied again.
//!
//! | Log | Marker | Old store | Action |
//! |---|---|---|---|
//! | present | any | present | mark, and open |
//! | present | any | missing | open |
//! | missing | present | any | fail |
//! | missing | missing | has data | copy, mark, and open |
//! | missing | missing | missing or empty | create with `create_if_missing`, otherwise fail |
//!
//! INVARIANT: the log is returned only once its name and the marker are durable.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use hardlog::{Error, Log, Options, RecoveryReport};

use super::{Migration, MigrationError, Result, io_error, sync_parent};
use crate::open::open_log;

/// The marker's name inside a directory, and the suffix of its name beside a file.
const MARKER: &str = "migrated-to-hardlog";

/// For adapters: the steps of `open_or_migrate`, between which they copy the old store.
#[derive(Debug)]
pub struct MigrateOnce {
    dir: PathBuf,
    options: Options,
    old: PathBuf,
    opened: Option<(Log, RecoveryReport)>,
    migration: Option<Migration>,
}

impl MigrateOnce {
    /// Opens the log in `dir`, or begins a migration from the file or directory `old`.
    ///
    /// # Errors
    /// `AlreadyMigrated`, `Open`, and those of [`Migration::begin`].
    pub fn begin(dir: &Path, options: Options, old: &Path) -> Result<Self> {
        let dir = std::path::absolute(dir).map_err(io_error("resolve", dir))?;
        let old = std::path::absolute(old).map_err(io_error("resolve", old))?;
        let mut once = Self { dir, options, old, opened: None, migration: None };
        let missing = match once.open() {
            Ok(opened) => return Ok(Self { opened: Some(opened), ..once }),
            Err(missing @ Error::NotALog { .. }) => missing,
            Err(error) => return Err(MigrationError::Open(error)),
        };
        let marker = once.marker()?;
        if let Some(marker) = &marker
            && marker.try_exists().map_err(io_error("look for", marker))?
        {
            return Err(MigrationError::AlreadyMigrated { dir: once.dir, marker: marker.clone() });
        }
        if marker.is_none() && !once.options.creates_if_missing() {
            return Err(MigrationError::Open(missing));
        }
        let mut migration = Migration::begin(&once.dir, once.options.clone())?;
        if marker.is_some() {
            return Ok(Self { migration: Some(migration), ..once });
        }
        // A new log is published in the same way. The leftovers of an interrupted `Log::create`
        // would keep a later start from migrating into the directory.
        migration.start_log(None)?.finish();
        migration.finish()?;
        once.opened = Some(once.open().map_err(MigrationError::Open)?);
        Ok(once)
    }

    /// The migration into which the old store must be copied, if it must.
    pub fn migration(&mut self) -> Option<&mut Migration> {
        self.migration.as_mut()
    }

    /// Publishes any copy, marks the old store, and returns the log.
    ///
    /// # Errors
    /// `EmptySource`, `Open`, `Io`, and those of [`Migration::finish`].
    pub fn finish(mut self) -> Result<(Log, RecoveryReport)> {
        if let Some(migration) = self.migration.take() {
            if !self.options.creates_if_missing() {
                migration.check_not_empty()?;
            }
            migration.finish()?;
        }
        let opened = self.opened.take().map_or_else(|| self.open(), Ok);
        let opened = opened.map_err(MigrationError::Open)?;
        // DURABILITY: an earlier start may have been killed between the rename and its sync. A power
        // cut would then remove a log on which the node has voted.
        sync_parent(&fs::canonicalize(&self.dir).map_err(io_error("resolve", &self.dir))?)?;
        if let Some(marker) = self.marker()? {
            if !marker.try_exists().map_err(io_error("look for", &marker))? {
                // DURABILITY: the file is empty, and only its name matters.
                fs::File::create(&marker).map_err(io_error("create", &marker))?;
            }
            // DURABILITY: the node may vote from now on. This too is repeated at every start.
            sync_parent(&marker)?;
        }
        Ok(opened)
    }

    fn open(&self) -> hardlog::Result<(Log, RecoveryReport)> {
        open_log(&self.dir, self.options.clone().create_if_missing(false))
    }

    /// The path of the marker, or `None` if there is no old store.
    fn marker(&self) -> Result<Option<PathBuf>> {
        let old = match fs::canonicalize(&self.old) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            resolved => resolved.map_err(io_error("resolve", &self.old))?,
        };
        if old.is_dir() {
            return Ok(Some(old.join(MARKER)));
        }
        let mut name = old.into_os_string();
        name.push(format!(".{MARKER}"));
        Ok(Some(name.into()))
    }
}
