//! The methods of [`Log`] that create, open and close it.

use std::{path::Path, sync::Arc};

use super::{Log, checked, engine::Engine, open_or_create};
use crate::{
    error::Result,
    fs::{Fs, disk::DiskFs},
    open::{self, report::RecoveryReport},
    options::Options,
};

/// # Opening and closing
impl Log {
    /// Durably creates a log. The directory may be missing or empty, or may contain the leftovers
    /// of an interrupted creation.
    ///
    /// # Errors
    /// `Exists` if the directory contains a segment, index, snapshot or quarantined file; `Locked`,
    /// `Io`, `Full`, `Options`.
    pub fn create(dir: impl AsRef<Path>, options: Options) -> Result<Self> {
        Self::create_on(Arc::new(DiskFs::new(dir.as_ref())), options)
    }

    /// Locks the directory, recovers the log and reports what recovery found. Creates a log only if
    /// [`Options::create_if_missing`] is set.
    ///
    /// # Errors
    /// `NotALog`, `Locked`, `NewerFormat`, `Io`, `Full`. After `Corrupt`, `Key` or `Options`,
    /// nothing was changed.
    pub fn open(dir: impl AsRef<Path>, options: Options) -> Result<(Self, RecoveryReport)> {
        Self::open_on(Arc::new(DiskFs::new(dir.as_ref())), options)
    }

    /// Syncs, then writes and syncs a marker that proves the last batch durable, and closes the
    /// handle. Dropping a log does not sync: it only writes a marker for what is already
    /// durable, which takes a new segment if a write has failed.
    ///
    /// # Errors
    /// `Io`, `Full`, `Poisoned`.
    pub fn close(self) -> Result<()> {
        let Self { engine, owner, .. } = self;
        // Appenders fail once the handle's token is dropped.
        drop(owner);
        engine.wal().check_process()?;
        engine.wal().rotation.sync_with_marker(Arc::strong_count(&engine) == 1)?;
        // The directory stays open for its other handles, if it has any.
        Arc::into_inner(engine).map_or(Ok(()), |engine| engine.wal().close())
    }

    /// As [`Log::create`], on any file system.
    ///
    /// # Errors
    /// As [`Log::create`].
    pub fn create_on(fs: Arc<dyn Fs>, options: Options) -> Result<Self> {
        let options = checked(&*fs, options)?;
        Ok(Self::of_new(Engine::start(fs, options, open::create)?).0)
    }

    /// As [`Log::open`], on any file system.
    ///
    /// # Errors
    /// As [`Log::open`].
    pub fn open_on(fs: Arc<dyn Fs>, options: Options) -> Result<(Self, RecoveryReport)> {
        Engine::start(fs, options, |fs, options| open_or_create(fs, options, open::OpenAs::Log))
            .map(Self::of_new)
    }
}
