//! Runs a store's I/O on a worker thread, and repeats it during a shortage.
//!
//! INVARIANT: an async function of this crate reaches a file, or a lock that is held during I/O,
//! only through [`Runner`].
//!
//! A call pauses on the async runtime's timer or in a pool's queue, and not on a worker. The workers
//! therefore remain available to the votes and purges of other groups, which can free a full disk.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use futures_channel::oneshot;
use hardlog::Log;
use hardlog_adapter_core::shortage::{Shortages, Wait};

use crate::{
    error::Error,
    pool::{Pool, Pools, SyncTurn},
};

/// How long a call waits for a shortage to end, unless the application sets another limit. A
/// shutdown then ends within the 90 seconds that systemd allows by default.
pub const DEFAULT_SHORTAGE_LIMIT: Duration = Duration::from_secs(60);

/// Starts a timer of openraft's runtime. The receiver fails if the runtime has shut down.
pub(crate) type Timer = fn(Duration) -> oneshot::Receiver<()>;

/// Which threads do the work of a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// Workers write and read. One of them or the log's own thread syncs.
    Threads,
    /// The caller writes and reads. The log has no threads, so the application syncs.
    Manual,
    /// The caller writes, reads and syncs.
    Inline,
}

impl Mode {
    /// The mode of a store that does not sync by itself.
    pub(crate) fn of(log: &Log) -> Self {
        if log.has_threads() { Self::Threads } else { Self::Manual }
    }
}

#[derive(Debug)]
pub(crate) struct Runner {
    pub(crate) mode: Mode,
    pub(crate) shortages: Arc<Shortages>,
    pools: Arc<Pools>,
    timer: Timer,
}

/// An attempt that has failed.
struct Failure<F> {
    error: Error,
    /// Kept only after a shortage, because it may hold the log open.
    work: Option<F>,
    duration: Duration,
}

impl Runner {
    pub(crate) fn new(log: &Log, mode: Mode, timer: Timer) -> Arc<Self> {
        // A store without threads may be called outside any runtime, where no timer works.
        let limit = if mode == Mode::Threads { DEFAULT_SHORTAGE_LIMIT } else { Duration::ZERO };
        let shortages = Shortages::new(log.log_id(), Some(limit));
        Arc::new(Self { mode, shortages, pools: Pools::of(log), timer })
    }

    /// Runs `work`, and repeats it while it fails for a shortage.
    pub(crate) async fn run<T, F>(&self, pool: Pool, mut work: F) -> Result<T, Error>
    where
        T: Send + 'static,
        F: FnMut() -> Result<T, Error> + Send + 'static,
    {
        // A read of the log holds up openraft as a write does.
        let mut wait = if pool == Pool::Snapshot {
            self.shortages.wait()
        } else {
            self.shortages.write_wait()
        };
        loop {
            let failure = match self.attempt(pool, work).await {
                Ok(value) => {
                    wait.succeed();
                    return Ok(value);
                }
                Err(failure) => failure,
            };
            let Some(again) = failure.work else { return Err(failure.error) };
            work = again;
            // A large snapshot must not keep filling the space that the log could use.
            let is_throttled = pool == Pool::Snapshot && self.mode == Mode::Threads;
            let pause_min = if is_throttled { failure.duration } else { Duration::ZERO };
            wait.count_attempt(pause_min);
            self.pause(&mut wait, failure.error, pause_min).await?;
        }
    }

    /// Runs work that cannot be repeated.
    pub(crate) async fn run_once<T: Send + 'static>(
        &self,
        pool: Pool,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        let mut work = Some(work);
        self.run(pool, move || work.take().map(|work| work()).ok_or(Error::Closed)).await
    }

    /// Starts `job` without waiting for it.
    pub(crate) fn spawn(
        &self,
        pool: Pool,
        job: impl FnOnce() + Send + 'static,
    ) -> Result<(), Error> {
        match self.mode {
            Mode::Threads => self.pools.reserve(pool).map_err(Error::Thread)?.submit(job),
            Mode::Manual | Mode::Inline => job(),
        }
        Ok(())
    }

    /// Like [`Self::spawn`], for a write that a worker starts after `delay`.
    pub(crate) fn spawn_later(
        &self,
        delay: Duration,
        job: impl FnOnce() + Send + 'static,
    ) -> Result<(), Error> {
        match self.mode {
            Mode::Threads => {
                self.pools.reserve(Pool::Write).map_err(Error::Thread)?.submit_later(delay, job);
            }
            Mode::Manual | Mode::Inline => job(),
        }
        Ok(())
    }

    /// Runs `retry` after a pause, for a write whose caller has returned. Returns false if the write
    /// must fail with `error` instead.
    pub(crate) fn retry_later(
        &self,
        mut wait: Wait,
        error: &Error,
        retry: impl FnOnce(Wait) + Send + 'static,
    ) -> bool {
        if !error.is_shortage() {
            return false;
        }
        let Some(pause) = wait.pause_after(error) else { return false };
        if self.mode != Mode::Threads {
            std::thread::sleep(pause);
        }
        self.spawn_later(pause, move || retry(wait)).is_ok()
    }

    /// Returns early if the runtime shuts down.
    pub(crate) async fn sleep(&self, duration: Duration) {
        let _ = (self.timer)(duration).await;
    }

    /// See [`Pools::sync_next`]. Returns false without workers.
    pub(crate) fn sync_next(&self, sync: impl FnOnce(SyncTurn) + Send + 'static) -> bool {
        self.mode == Mode::Threads && self.pools.sync_next(sync)
    }

    /// Pauses for at least `pause_min` after `error`, or returns it if the call must fail.
    pub(crate) async fn pause(
        &self,
        wait: &mut Wait,
        error: Error,
        mut pause_min: Duration,
    ) -> Result<(), Error> {
        if !error.is_shortage() {
            return Err(error);
        }
        loop {
            let Some(pause) = wait.pause_after(&error) else { return Err(error) };
            if (self.timer)(pause).await.is_err() {
                return Err(error);
            }
            pause_min = pause_min.saturating_sub(pause);
            if pause_min.is_zero() {
                return Ok(());
            }
        }
    }

    async fn attempt<T, F>(&self, pool: Pool, work: F) -> Result<T, Failure<F>>
    where
        T: Send + 'static,
        F: FnMut() -> Result<T, Error> + Send + 'static,
    {
        if self.mode != Mode::Threads {
            return call(work);
        }
        let (sender, result) = oneshot::channel();
        match self.pools.reserve(pool) {
            // The send fails only if the caller was cancelled.
            Ok(slot) => slot.submit(move || drop(sender.send(call(work)))),
            Err(error) => {
                let error = Error::Thread(error);
                return Err(Failure { error, work: Some(work), duration: Duration::ZERO });
            }
        }
        let panicked = Failure { error: Error::Panicked, work: None, duration: Duration::ZERO };
        result.await.unwrap_or(Err(panicked))
    }
}

/// Drops `work` before the caller wakes, which may then close and reopen the log.
fn call<T, F: FnMut() -> Result<T, Error>>(mut work: F) -> Result<T, Failure<F>> {
    let started = Instant::now();
    work().map_err(|error| {
        let work = error.is_shortage().then_some(work);
        Failure { error, work, duration: started.elapsed() }
    })
}
