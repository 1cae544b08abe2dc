//! Adapter for TiKV's raft-engine: protobuf-encoded raft-rs entries in one region.
//!
//! Concurrent committers each write to a separate region, as TiKV does, because a region's entries
//! must be written in index order while group commit orders threads by arrival. This favours
//! raft-engine, since its threads do not have to agree on indexes.

use std::{
    path::Path,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicU64, Ordering},
        mpsc::{RecvTimeoutError, Sender, channel},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use bytes::Bytes;
use raft_engine::{Config, Engine, LogBatch, MessageExt, ReadableSize};
use raft_proto::eraftpb::Entry;

use super::{Result, Store, Sync};

/// The region used by all operations except `commit`.
pub(crate) const REGION: u64 = 1;

/// Tells raft-engine how to read the index of a raft-rs entry.
#[derive(Clone)]
pub(crate) struct Entries;

impl MessageExt for Entries {
    type Entry = Entry;

    fn index(entry: &Entry) -> u64 {
        entry.index
    }
}

struct RaftEngine {
    engine: Arc<Engine>,
    purger: OnceLock<Purger>,
    /// The buffers for an append.
    batch: Mutex<(LogBatch, Vec<Entry>)>,
    /// The next region ID to assign to a committing thread.
    threads: AtomicU64,
}

/// A thread that periodically purges obsolete files, as in TiKV. It ignores the regions that the
/// engine asks to compact, because the workloads do not trim for hardlog on request either.
struct Purger {
    stop: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Purger {
    /// TiKV's purge interval.
    const INTERVAL: Duration = Duration::from_secs(10);

    fn start(engine: Arc<Engine>) -> Self {
        let (stop, stopped) = channel();
        let thread = thread::spawn(move || {
            while stopped.recv_timeout(Self::INTERVAL) == Err(RecvTimeoutError::Timeout) {
                engine.purge_expired_files().expect("purging should succeed");
            }
        });
        Self { stop: Some(stop), thread: Some(thread) }
    }
}

impl Drop for Purger {
    fn drop(&mut self) {
        drop(self.stop.take());
        let ended = self.thread.take().map(JoinHandle::join);
        assert!(!matches!(ended, Some(Err(_))), "the purge thread panicked");
    }
}

thread_local! {
    /// The address of the store that this thread last committed to, its region and its next index.
    static REGION_STATE: std::cell::Cell<(usize, u64, u64)> =
        const { std::cell::Cell::new((0, 0, 0)) };
}

pub(super) fn open(dir: &Path) -> Result<Box<dyn Store>> {
    let engine = Arc::new(open_engine(dir)?);
    let batch = Mutex::new((LogBatch::with_capacity(256), Vec::new()));
    let (purger, threads) = (OnceLock::new(), AtomicU64::new(REGION + 1));
    Ok(Box::new(RaftEngine { engine, purger, batch, threads }))
}

pub(crate) fn config(dir: &Path) -> Result<Config> {
    let dir = dir.to_str().ok_or("the directory path is not valid UTF-8")?.to_owned();
    Ok(Config { dir, ..Config::default() })
}

pub(crate) fn open_engine(dir: &Path) -> Result<Engine> {
    // The default threshold of 10 GiB would never be reached in a benchmark.
    Ok(Engine::open(Config { purge_threshold: ReadableSize::mb(256), ..config(dir)? })?)
}

/// Makes all earlier writes durable. `Engine::sync` of 0.4.2 does nothing, because it writes an
/// empty batch and the engine skips those. This writes the deletion of an unused key instead.
pub(crate) fn sync_all(engine: &Engine) -> Result<()> {
    let mut batch = LogBatch::default();
    batch.delete(REGION, b"unused".to_vec());
    engine.write(&mut batch, true)?;
    Ok(())
}

pub(crate) fn entry(index: u64, payload: &Bytes) -> Entry {
    Entry { index, term: 1, data: payload.clone(), ..Entry::default() }
}

impl Store for RaftEngine {
    fn append(&self, first: u64, payloads: &[Bytes], sync: Sync) -> Result<()> {
        let (batch, entries) =
            &mut *self.batch.lock().map_err(|_| "a benchmark thread panicked")?;
        entries.clear();
        entries.extend((first..).zip(payloads).map(|(index, payload)| entry(index, payload)));
        batch.add_entries::<Entries>(REGION, entries)?;
        self.engine.write(batch, sync == Sync::Yes)?;
        Ok(())
    }

    fn commit(&self, payload: &Bytes) -> Result<()> {
        let store = std::ptr::from_ref(self) as usize;
        let (owner, mut region, mut next) = REGION_STATE.get();
        if owner != store {
            // Benchmark threads live for one trial only, so each new thread gets a new region.
            region = self.threads.fetch_add(1, Ordering::Relaxed);
            next = 1;
        }
        REGION_STATE.set((store, region, next + 1));
        let mut batch = LogBatch::with_capacity(1);
        batch.add_entries::<Entries>(region, &[entry(next, payload)])?;
        self.engine.write(&mut batch, true)?;
        Ok(())
    }

    fn read(&self, index: u64) -> Result<usize> {
        let found = self.engine.get_entry::<Entries>(REGION, index)?;
        Ok(found.ok_or("no such entry")?.data.len())
    }

    fn scan(&self, first: u64, last: u64) -> Result<u64> {
        let (mut sum, mut next, mut read) = (0, first, Vec::new());
        while next <= last {
            read.clear();
            let end = (next + 1024).min(last + 1);
            self.engine.fetch_entries_to::<Entries>(REGION, next, end, None, &mut read)?;
            sum += read.iter().map(|entry| entry.data.len() as u64).sum::<u64>();
            next = end;
        }
        Ok(sum)
    }

    fn trim_prefix(&self, to: u64, sync: Sync) -> Result<()> {
        self.engine.compact_to(REGION, to);
        if sync == Sync::No {
            self.purger.get_or_init(|| Purger::start(Arc::clone(&self.engine)));
            return Ok(());
        }
        sync_all(&self.engine)?;
        self.engine.purge_expired_files()?;
        Ok(())
    }

    /// raft-engine has no explicit truncation. An append at an existing index replaces the tail.
    fn trim_tail(&self, _from: u64) -> Result<()> {
        Ok(())
    }

    fn close(self: Box<Self>) -> Result<()> {
        sync_all(&self.engine)
    }
}
