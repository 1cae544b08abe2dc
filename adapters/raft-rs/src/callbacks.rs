//! Runs the callbacks of `SharedStorage::save_async`, and repeats a sync that fails for a shortage.
//!
//! The log's sync thread must not pause, so a temporary thread repeats the sync.
//!
//! INVARIANT: callbacks run in the order in which the log reports their writes. While the temporary
//! thread exists, it runs all of them.

use std::{
    collections::VecDeque,
    fmt,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    thread,
};

use hardlog::{Error, Result, Syncer, Ticket};
use hardlog_adapter_core::shortage::Shortages;

type Done = Box<dyn FnOnce(Result<()>) + Send>;
type Delayed = VecDeque<(Ticket, Done)>;

pub(crate) struct Callbacks {
    syncer: Syncer,
    shortages: Arc<Shortages>,
    /// `Some` while the temporary thread exists.
    delayed: Mutex<Option<Delayed>>,
}

impl Callbacks {
    pub(crate) fn new(syncer: Syncer, shortages: Arc<Shortages>) -> Arc<Self> {
        Arc::new(Self { syncer, shortages, delayed: Mutex::default() })
    }

    /// Calls `done` once the write is durable or its sync will not be repeated.
    pub(crate) fn notify(
        self: &Arc<Self>,
        ticket: Ticket,
        done: impl FnOnce(Result<()>) + Send + 'static,
    ) {
        let callbacks = Arc::clone(self);
        self.syncer.notify(ticket, move |result| {
            let mut delayed = callbacks.delayed();
            if delayed.is_none() && callbacks.must_repeat(&result) && callbacks.start_thread() {
                *delayed = Some(Delayed::new());
            }
            if let Some(queue) = &mut *delayed {
                return queue.push_back((ticket, Box::new(done)));
            }
            drop(delayed);
            done(result);
        });
    }

    fn must_repeat(&self, result: &Result<()>) -> bool {
        result.as_ref().is_err_and(Error::is_shortage) && self.shortages.allows_waiting()
    }

    /// Returns whether the thread has started. If not, the callback gets the shortage as its error.
    fn start_thread(self: &Arc<Self>) -> bool {
        let callbacks = Arc::clone(self);
        let builder = thread::Builder::new().name("hardlog-raft-rs".to_owned());
        builder.spawn(move || callbacks.run_delayed()).is_ok()
    }

    fn run_delayed(&self) {
        while let Some((ticket, done)) = self.next_delayed() {
            // DURABILITY: as in `LogStorage::save_async`.
            let sync = || self.syncer.wait(ticket);
            let result = self.shortages.wait().repeat(sync, Error::is_shortage);
            // As on the log's thread, a panic in one callback does not affect the others.
            let _ = catch_unwind(AssertUnwindSafe(|| done(result)));
        }
    }

    /// After `None`, the log's thread runs the callbacks again.
    fn next_delayed(&self) -> Option<(Ticket, Done)> {
        let mut delayed = self.delayed();
        let next = delayed.as_mut()?.pop_front();
        if next.is_none() {
            *delayed = None;
        }
        next
    }

    fn delayed(&self) -> MutexGuard<'_, Option<Delayed>> {
        self.delayed.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Callbacks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Callbacks").finish_non_exhaustive()
    }
}
