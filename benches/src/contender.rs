//! A store under test, in one of the two states that the benchmarks measure: *growing* (never
//! trimmed) and *steady* (trimmed as fast as it is written, so that its size stays constant).

use std::{
    fmt, fs,
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering},
    thread,
    time::Duration,
};

use bytes::Bytes;
use hardlog::Options;

use crate::{
    measure::Plan,
    shape::Shape,
    store::{Kind, Result, Store, Sync},
};

/// The payload bytes written to a store before it is considered to be in steady state.
const WARM_UP_BYTES: usize = 256 << 20;
/// The payload bytes between trims of a steady store, and the amount that a trim retains. This is
/// the file size of most of the stores.
pub const TRIM_INTERVAL: u64 = 64 << 20;
/// The batch used to fill a store. Each one is synced.
const FILL_BATCH: Shape = Shape { count: 1, len: 64 << 10 };
/// The idle time after filling, in which a store can finish its background work.
const PAUSE: Duration = Duration::from_secs(1);

/// An open store and the ends of its log.
pub struct Contender {
    store: Box<dyn Store>,
    dir: PathBuf,
    /// The payload bytes between trims, if the store is trimmed.
    trim_interval: Option<u64>,
    written: AtomicU64,
    /// The next index. It lags behind while concurrent commits are in progress.
    next: AtomicU64,
    /// The first index that the last trim retained, and the one that the next trim will retain.
    first: AtomicU64,
    next_first: AtomicU64,
}

impl Contender {
    /// Creates an empty store in `dir`, which is trimmed after every `trim_interval` payload bytes.
    ///
    /// # Errors
    /// Returns any error from the store.
    pub fn create(
        kind: &Kind,
        dir: &Path,
        options: &Options,
        trim_interval: Option<u64>,
    ) -> Result<Self> {
        fs::create_dir_all(dir)?;
        Ok(Self {
            store: (kind.open)(dir, options)?,
            dir: dir.to_owned(),
            trim_interval,
            written: 0.into(),
            next: 1.into(),
            first: 1.into(),
            next_first: 1.into(),
        })
    }

    /// Creates a growing store in a subdirectory of `dir`. If the plan has a prefill, the store is
    /// filled, closed and reopened.
    ///
    /// # Errors
    /// Returns any error from the store.
    pub fn growing(plan: &Plan, kind: &Kind, dir: &Path) -> Result<Self> {
        let new = Self::create(kind, &dir.join(kind.name), &plan.options, None)?;
        if plan.prefill_bytes == 0 {
            return Ok(new);
        }
        new.fill(plan, plan.prefill_bytes)?;
        new.store.close()?;
        Ok(Self { store: (kind.open)(&new.dir, &plan.options)?, ..new })
    }

    /// Creates a store in steady state in a subdirectory of `dir`.
    ///
    /// # Errors
    /// Returns any error from the store.
    pub fn steady(plan: &Plan, kind: &Kind, dir: &Path) -> Result<Self> {
        let new = Self::create(kind, &dir.join(kind.name), &plan.options, Some(TRIM_INTERVAL))?;
        new.fill(plan, WARM_UP_BYTES)?;
        Ok(new)
    }

    /// Appends `bytes`, or less if the plan's time runs out, and then pauses.
    fn fill(&self, plan: &Plan, bytes: usize) -> Result<()> {
        let payloads = FILL_BATCH.payloads();
        let is_late = plan.limit.setup_timer();
        for _ in (0..bytes / FILL_BATCH.bytes()).take_while(|_| !is_late()) {
            self.append(&payloads, Sync::Yes)?;
        }
        thread::sleep(PAUSE);
        Ok(())
    }

    /// Appends `payloads` at the end of the log, from one thread. A trim that is due counts towards
    /// the append's latency, and becomes durable with it.
    ///
    /// # Errors
    /// Returns any error from the store.
    pub fn append(&self, payloads: &[Bytes], sync: Sync) -> Result<()> {
        self.trim_if_due(payloads)?;
        let first = self.next.fetch_add(payloads.len() as u64, Ordering::Relaxed);
        self.store.append(first, payloads, sync)
    }

    /// Like [`Contender::append`] with one synced entry, from any number of threads.
    ///
    /// # Errors
    /// Returns any error from the store.
    pub fn commit(&self, payload: &Bytes) -> Result<()> {
        self.trim_if_due(std::slice::from_ref(payload))?;
        self.store.commit(payload)?;
        self.next.fetch_add(1, Ordering::Release);
        Ok(())
    }

    fn trim_if_due(&self, payloads: &[Bytes]) -> Result<()> {
        let Some(interval) = self.trim_interval else { return Ok(()) };
        let len = payloads.iter().map(|payload| payload.len() as u64).sum();
        let before = self.written.fetch_add(len, Ordering::Relaxed);
        if (before + len) / interval == before / interval {
            return Ok(());
        }
        let first = self.next_first.swap(self.next.load(Ordering::Acquire), Ordering::AcqRel);
        self.first.store(first, Ordering::Relaxed);
        self.store.trim_prefix(first, Sync::No)
    }

    /// Makes the last trim durable, and reclaims its space now.
    ///
    /// # Errors
    /// Returns any error from the store.
    pub fn reclaim(&self) -> Result<()> {
        self.store.trim_prefix(self.first.load(Ordering::Relaxed), Sync::Yes)
    }

    /// Returns the store's directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Closes the store cleanly.
    ///
    /// # Errors
    /// Returns any error from the store.
    pub fn close(self) -> Result<()> {
        self.store.close()
    }
}

impl fmt::Debug for Contender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Contender").field("dir", &self.dir).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{HARDLOG, HARDLOG_TICKETS};

    #[test]
    fn a_steady_store_retains_one_to_two_intervals_however_it_is_written() {
        let payload = Bytes::from_static(&[7; 100]);
        for kind in [HARDLOG, HARDLOG_TICKETS] {
            let dir = tempfile::tempdir().unwrap();
            let options = Options::new().segment_size(256 << 10).background(false);
            let log = Contender::create(&kind, dir.path(), &options, Some(1000)).unwrap();
            for _ in 0..17 {
                log.append(std::slice::from_ref(&payload), Sync::No).unwrap();
                log.commit(&payload).unwrap();
            }
            let live: Vec<_> = (1..50).filter(|&index| log.store.read(index).is_ok()).collect();
            assert_eq!(live, (20..=34).collect::<Vec<_>>());
        }
    }
}
