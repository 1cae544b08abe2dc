//! Adapter for hardlog.

use std::{
    path::Path,
    sync::{Mutex, PoisonError},
};

use bytes::Bytes;
use hardlog::{Appender, Entry, Log, LogReader, Options, Syncer};

use super::{Kind, Result, Store, Sync};

/// hardlog, with a `Syncer` for single writers and an `Appender` for concurrent commits.
pub const HARDLOG: Kind = Kind { name: "hardlog", open: open_with_appender };
/// hardlog without an `Appender`: each thread appends under a mutex, and then waits for its ticket.
pub const HARDLOG_TICKETS: Kind =
    Kind { name: "hardlog-tickets", open: |dir, options| Ok(Box::new(open(dir, options)?)) };

struct Hardlog {
    log: Mutex<Log>,
    /// The buffer for the entries of an append.
    entries: Mutex<Vec<Entry>>,
    reader: LogReader,
    syncer: Syncer,
    appender: Option<Appender>,
}

fn open_with_appender(dir: &Path, options: &Options) -> Result<Box<dyn Store>> {
    let mut store = open(dir, options)?;
    store.appender = Some(store.with(|log| Ok(log.appender()))?);
    Ok(Box::new(store))
}

fn open(dir: &Path, options: &Options) -> Result<Hardlog> {
    let log = if dir.read_dir()?.next().is_some() {
        Log::open(dir, options.clone())?.0
    } else {
        let mut log = Log::create(dir, options.clone())?;
        // An appender is bound to the current term, which must be that of the appended entries.
        log.save_term(1)?;
        log
    };
    let reader = log.reader();
    let syncer = log.syncer();
    Ok(Hardlog { log: Mutex::new(log), entries: Mutex::default(), reader, syncer, appender: None })
}

impl Hardlog {
    fn with<T>(&self, work: impl FnOnce(&mut Log) -> hardlog::Result<T>) -> Result<T> {
        Ok(work(&mut self.log.lock().unwrap_or_else(PoisonError::into_inner))?)
    }
}

impl Store for Hardlog {
    fn append(&self, first: u64, payloads: &[Bytes], sync: Sync) -> Result<()> {
        let mut entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        entries.clear();
        entries.extend((first..).zip(payloads).map(|(at, bytes)| Entry::new(at, 1, bytes.clone())));
        let ticket = self.with(|log| log.append(&entries))?;
        if sync == Sync::Yes {
            self.syncer.wait(ticket)?;
        }
        Ok(())
    }

    fn commit(&self, payload: &Bytes) -> Result<()> {
        if let Some(appender) = &self.appender {
            appender.commit(payload.clone())?;
            return Ok(());
        }
        let ticket =
            self.with(|log| log.append(&[Entry::new(log.next_log_index(), 1, payload.clone())]))?;
        Ok(self.syncer.wait(ticket)?)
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
        let Self { log, reader, syncer, appender, .. } = *self;
        drop((reader, syncer, appender));
        Ok(log.into_inner().unwrap_or_else(PoisonError::into_inner).close()?)
    }
}
