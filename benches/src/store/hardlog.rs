//! Adapter for hardlog.

use std::{
    path::Path,
    sync::{Mutex, PoisonError},
};

use bytes::Bytes;
use hardlog::{Appender, Entry, Log, LogReader, Options, Syncer};

use super::{Kind, Result, Store, Sync};

/// hardlog, with a `Syncer` for single writers and an `Appender` for concurrent commits.
pub const HARDLOG: Kind = Kind { name: "hardlog", buffers: true, open };

struct Hardlog {
    log: Mutex<Log>,
    reader: LogReader,
    syncer: Syncer,
    appender: Appender,
}

fn open(dir: &Path, options: &Options) -> Result<Box<dyn Store>> {
    let log = if dir.read_dir()?.next().is_some() {
        Log::open(dir, options.clone())?.0
    } else {
        Log::create(dir, options.clone())?
    };
    let reader = log.reader();
    let syncer = log.syncer();
    let appender = log.appender();
    Ok(Box::new(Hardlog { log: Mutex::new(log), reader, syncer, appender }))
}

impl Hardlog {
    fn with<T>(&self, work: impl FnOnce(&mut Log) -> hardlog::Result<T>) -> Result<T> {
        Ok(work(&mut self.log.lock().unwrap_or_else(PoisonError::into_inner))?)
    }
}

impl Store for Hardlog {
    fn append(&self, first: u64, payloads: &[Bytes], sync: Sync) -> Result<()> {
        let entries: Vec<_> =
            (first..).zip(payloads).map(|(i, payload)| Entry::new(i, 1, payload.clone())).collect();
        let ticket = self.with(|log| log.append(&entries))?;
        if sync == Sync::Yes {
            self.syncer.wait(ticket)?;
        }
        Ok(())
    }

    fn commit(&self, payload: &Bytes) -> Result<()> {
        self.appender.commit(payload.clone())?;
        Ok(())
    }

    fn read(&self, index: u64) -> Result<usize> {
        Ok(self.reader.at(index)?.payload.len())
    }

    fn scan(&self, first: u64, last: u64) -> Result<u64> {
        let mut sum = 0;
        for entry in self.reader.entries(first..last + 1, u64::MAX) {
            sum += entry?.payload.len() as u64;
        }
        Ok(sum)
    }

    fn trim_prefix(&self, to: u64, sync: Sync) -> Result<()> {
        self.with(|log| {
            log.trim_prefix(to)?;
            if sync == Sync::No {
                return Ok(());
            }
            log.sync()?;
            log.reclaim()
        })
    }

    fn trim_tail(&self, from: u64) -> Result<()> {
        self.with(|log| log.trim_tail(from)).map(drop)
    }

    fn close(self: Box<Self>) -> Result<()> {
        let Self { log, reader, syncer, appender } = *self;
        drop((reader, syncer, appender));
        Ok(log.into_inner().unwrap_or_else(PoisonError::into_inner).close()?)
    }
}
