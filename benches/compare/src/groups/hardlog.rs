//! Multi-group adapter for hardlog: one directory, with one `Log` per group.

use std::{
    ops::Range,
    path::Path,
    sync::{Mutex, MutexGuard, PoisonError},
};

use bytes::Bytes;
use hardlog::{Entry, Groups, Log, Options};
use hardlog_benches::stats::Samples;

use super::store::Store;
use crate::store::{Result, Sync};

struct Hardlog {
    groups: Groups,
    logs: Vec<Mutex<Log>>,
}

pub(super) fn open(dir: &Path, groups: u64) -> Result<Box<dyn Store>> {
    let (store, logs) = if dir.read_dir()?.next().is_some() {
        let (store, _) = Groups::open(dir, Options::new())?;
        let logs = (0..groups).map(|group| store.get(group)).collect::<Result<Vec<_>, _>>()?;
        (store, logs)
    } else {
        let store = Groups::create(dir, Options::new())?;
        let logs = store.add_all(0..groups)?;
        (store, logs)
    };
    Ok(Box::new(Hardlog { groups: store, logs: logs.into_iter().map(Mutex::new).collect() }))
}

/// Measures segment rotation, which blocks all groups while it writes each group's metadata to the
/// new segment.
///
/// # Errors
/// Returns any error from the store.
pub(super) fn rotations(dir: &Path, groups: u64, count: usize) -> Result<Samples> {
    let store = Groups::create(dir, Options::new())?;
    let mut logs = store.add_all(0..groups)?;
    let mut samples = Samples::default();
    for round in 1..=count as u64 {
        let mut ticket = None;
        for log in &mut logs {
            ticket = Some(log.append(&[Entry::new(round, 1, "x")])?);
        }
        if let Some((log, ticket)) = logs.first_mut().zip(ticket) {
            log.syncer().wait(ticket)?;
            samples.time(|| log.rotate_now())?;
        }
    }
    drop(logs);
    store.close()?;
    Ok(samples)
}

impl Hardlog {
    fn log(&self, group: u64) -> Result<MutexGuard<'_, Log>> {
        let log = &self.logs[usize::try_from(group)?];
        Ok(log.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl Store for Hardlog {
    fn append(&self, group: u64, first: u64, payloads: &[Bytes], sync: Sync) -> Result<()> {
        let entries =
            (first..).zip(payloads).map(|(at, payload)| Entry::new(at, 1, payload.clone()));
        let mut log = self.log(group)?;
        let ticket = log.append(&entries.collect::<Vec<_>>())?;
        if sync == Sync::Yes {
            log.syncer().wait(ticket)?;
        }
        Ok(())
    }

    fn trim(&self, group: u64, to: u64) -> Result<()> {
        self.log(group)?.trim_prefix(to)?;
        Ok(())
    }

    /// hardlog reclaims space automatically.
    fn purge(&self) -> Result<()> {
        Ok(())
    }

    fn read(&self, group: u64, index: u64) -> Result<usize> {
        Ok(self.log(group)?.at(index)?.payload.len())
    }

    fn entries(&self, group: u64, range: Range<u64>, max_bytes: u64) -> Result<Vec<Bytes>> {
        self.log(group)?.entries(range, max_bytes).map(|entry| Ok(entry?.payload)).collect()
    }

    fn close(self: Box<Self>) -> Result<()> {
        drop(self.logs);
        Ok(self.groups.close()?)
    }
}
