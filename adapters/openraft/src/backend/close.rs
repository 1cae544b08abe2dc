//! Keeps the log open, and closes it.
//!
//! `Raft::shutdown` does not wait for the state machine task or for snapshot builders, and each of
//! them holds an [`OpenLog`]. The log is therefore closed when the last of those is dropped.
//!
//! A worker releases the log, because that waits for the disk. Unless the disk is slow or frozen,
//! the log is released when that drop returns.
//!
//! INVARIANT: the log is released before any `close` returns. A write whose caller was cancelled
//! either ends before the release, or never starts.

use std::{
    mem,
    ops::Deref,
    sync::{Arc, Mutex, MutexGuard, Weak, mpsc},
    time::Duration,
};

use futures_channel::oneshot;
use hardlog::{Log, internal::Client};
use hardlog_adapter_core::{open::prepare_log, release::PendingRelease};

use super::{Backend, lock};
use crate::{
    error::Error,
    pool::Pool,
    runner::{Mode, Timer},
};

/// How long the last drop waits for the release, so that the application can use the log or its
/// group again without a `close`. It blocks a thread of the runtime meanwhile.
const DROP_WAIT_MAX: Duration = Duration::from_millis(200);

/// A reference to the backend that keeps its log open.
#[derive(Clone, Debug)]
pub(crate) struct OpenLog(Arc<Owner>);

#[derive(Debug)]
struct Owner {
    backend: Arc<Backend>,
    /// `None` only during `drop`.
    log: Option<Arc<Mutex<Log>>>,
    /// The reference that all closers share.
    kept: Mutex<Weak<Mutex<Option<OpenLog>>>>,
}

/// Keeps the log open until any closer of this log is closed.
#[derive(Clone, Debug)]
pub(crate) struct Closer {
    pub(crate) backend: Arc<Backend>,
    kept: Arc<Mutex<Option<OpenLog>>>,
}

#[derive(Debug, Default)]
pub(super) enum Closing {
    #[default]
    Open,
    /// Dropping the senders wakes the callers of `close`.
    Requested(Vec<oneshot::Sender<()>>),
    Done(Result<(), Error>),
}

impl OpenLog {
    pub(crate) fn new(mut log: Log, mode: Mode, timer: Timer) -> Self {
        prepare_log(&mut log, Client::Openraft);
        let backend = Arc::new(Backend::new(&log, mode, timer));
        let log = Arc::new(Mutex::new(log));
        *lock(&backend.log) = Some(Arc::clone(&log));
        Self(Arc::new(Owner { backend, log: Some(log), kept: Mutex::default() }))
    }

    /// Locks the log for the application. Blocks while a write runs.
    pub(crate) fn lock(&self) -> MutexGuard<'_, Log> {
        let mut log = lock(self.0.log.as_ref().expect("taken only during drop"));
        // openraft's next write repeats this, and reports an error.
        let _ = self.write_unwritten(&mut log);
        log
    }

    pub(crate) fn closer(&self) -> Closer {
        let mut shared = lock(&self.0.kept);
        let kept = shared.upgrade().unwrap_or_else(|| Arc::new(Mutex::new(Some(self.clone()))));
        *shared = Arc::downgrade(&kept);
        Closer { backend: Arc::clone(self), kept }
    }
}

impl Deref for OpenLog {
    type Target = Arc<Backend>;

    fn deref(&self) -> &Arc<Backend> {
        &self.0.backend
    }
}

impl Closer {
    /// Waits until all other references are gone and the log is closed.
    pub(crate) async fn close(&self) -> Result<(), Error> {
        self.close_with(None).await
    }

    /// As [`Self::close`], and gives up the caller's own reference too.
    pub(crate) async fn close_with(&self, own: Option<OpenLog>) -> Result<(), Error> {
        self.backend.runner.shortages.stop();
        let (sender, closed) = oneshot::channel();
        match &mut *lock(&self.backend.closing) {
            closing @ Closing::Open => *closing = Closing::Requested(vec![sender]),
            Closing::Requested(waiting) => waiting.push(sender),
            Closing::Done(_) => drop(sender),
        }
        let kept = lock(&self.kept).take();
        drop((kept, own));
        let _ = closed.await;
        match &mut *lock(&self.backend.closing) {
            Closing::Done(Ok(())) => Ok(()),
            // The error cannot be cloned, so only the first caller gets it.
            Closing::Done(failed) => mem::replace(failed, Err(Error::Closed)),
            Closing::Open | Closing::Requested(_) => Err(Error::Closed),
        }
    }

    /// Whether a close was requested.
    #[cfg(any(feature = "v0_9", feature = "v0_10"))]
    pub(crate) fn is_closing(&self) -> bool {
        self.backend.is_closing()
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        drop(self.log.take());
        let is_awaited = self.backend.is_closing();
        let release = if is_awaited { Backend::close_log } else { Backend::drop_log };
        let backend = Arc::clone(&self.backend);
        let pending = PendingRelease::announce();
        let (running, ended) = mpsc::channel::<()>();
        let job = move || {
            release(&backend);
            drop((pending, running));
        };
        if self.backend.runner.spawn(Pool::Write, job).is_err() {
            // Blocking this thread is better than leaving the log locked.
            release(&self.backend);
        } else if !is_awaited {
            // The groups of a stalled directory share one wait, however many are dropped.
            let stalled_for = self.backend.state().oldest_pending_io().unwrap_or_default();
            let _ = ended.recv_timeout(DROP_WAIT_MAX.saturating_sub(stalled_for));
        }
    }
}

impl Backend {
    fn is_closing(&self) -> bool {
        !matches!(*lock(&self.closing), Closing::Open)
    }

    fn drop_log(self: &Arc<Self>) {
        // DURABILITY: no sync. No unsynced write has been reported as durable.
        drop(self.take_log());
    }

    fn close_log(self: &Arc<Self>) {
        // DURABILITY: syncs all writes, so that the next open finds a clean end.
        let result = self.take_log().map_or(Ok(()), Log::close).map_err(Error::Log);
        let waiting = mem::replace(&mut *lock(&self.closing), Closing::Done(result));
        drop(waiting);
    }

    /// Waits for a write in progress, and makes all later ones fail.
    fn take_log(self: &Arc<Self>) -> Option<Log> {
        let mut locked = lock(&self.log);
        let shared = locked.take()?;
        let log = Arc::into_inner(shared).expect("the owner has dropped its reference");
        let mut log = log.into_inner().unwrap_or_else(std::sync::PoisonError::into_inner);
        // If this fails, the queue's own job reports that, and the node relearns the committed id.
        let _ = self.flush_queue(&mut log);
        Some(log)
    }
}
