//! Restarts a store with a cold page cache, and reads all of its entries.

use std::{
    fs::{self, File},
    io::Read,
    path::PathBuf,
    time::{Duration, Instant},
};

use super::{
    Kind, Store,
    logs::{Logs, Payloads},
    settings::Settings,
};
use crate::{disk, store::Result};

/// The times of one store in one round. Each way to read follows an open of its own.
#[derive(Clone, Copy, Debug)]
pub struct Restart {
    /// The name of the store.
    pub name: &'static str,
    /// The disk usage before the close.
    pub disk_bytes: u64,
    /// The entries that were read and verified. Turns have a fixed duration, so stores differ here.
    pub entry_count: usize,
    /// The duration of the open.
    pub open: Duration,
    /// The time to read each group in turn, without the verification.
    pub replay: Duration,
    /// The time to read all groups in one call, if the store has one.
    pub single_pass: Option<Duration>,
    /// For such a store, the time to read its segment files without decoding them.
    pub raw_read: Option<Duration>,
}

/// A store after its last turn.
pub(super) struct Closed {
    pub(super) kind: Kind,
    pub(super) dir: PathBuf,
    pub(super) logs: Logs,
    pub(super) disk_bytes: u64,
}

impl Closed {
    pub(super) fn restart(&self, settings: &Settings, payloads: &Payloads) -> Result<Restart> {
        let Self { kind: Kind { name, has_single_pass, .. }, disk_bytes, .. } = *self;
        let (store, open) = self.open(settings)?;
        let (entry_count, replay) = self
            .logs
            .replay(&*store, payloads)
            .map_err(|why| format!("cannot verify {name} after a restart: {why}"))?;
        store.close()?;
        let raw_read = has_single_pass.then(|| self.read_segments()).transpose()?;
        let single_pass = has_single_pass.then(|| self.read_all(settings, entry_count));
        let single_pass = single_pass.transpose()?;
        Ok(Restart { name, disk_bytes, entry_count, open, replay, single_pass, raw_read })
    }

    fn open(&self, settings: &Settings) -> Result<(Box<dyn Store>, Duration)> {
        disk::evict(&self.dir)?;
        let started = Instant::now();
        let store = (self.kind.open)(&self.dir, settings)?;
        Ok((store, started.elapsed()))
    }

    fn read_all(&self, settings: &Settings, entry_count: usize) -> Result<Duration> {
        let (store, _) = self.open(settings)?;
        let started = Instant::now();
        let count = store.replay_all(settings.groups.into())?;
        let took = started.elapsed();
        store.close()?;
        if count != entry_count {
            return Err(format!("the single pass has {count} entries, not {entry_count}").into());
        }
        Ok(took)
    }

    fn read_segments(&self) -> Result<Duration> {
        disk::evict(&self.dir)?;
        let mut buffer = vec![0; 1 << 20];
        let started = Instant::now();
        for found in fs::read_dir(&self.dir)? {
            let path = found?.path();
            if path.extension().is_some_and(|extension| extension == "wal") {
                let mut file = File::open(path)?;
                while file.read(&mut buffer)? > 0 {}
            }
        }
        Ok(started.elapsed())
    }
}
