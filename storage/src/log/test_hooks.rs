//! Hidden calls with which deterministic tests run the tasks of the background threads.

use std::{
    sync::PoisonError,
    time::{Duration, Instant},
};

use super::Log;
use crate::write::{scrub::Scrubber, worker::Worker};

/// The background worker's state and its simulated clock.
#[derive(Debug)]
pub(super) struct ManualWorker {
    state: Worker,
    now: Instant,
}

impl Log {
    /// Runs one round of the background worker as if `elapsed` had passed since the previous one.
    /// It is meant for logs opened with `Options::manual_worker`.
    #[doc(hidden)]
    pub fn run_worker(&self, elapsed: Duration) {
        let mut worker = self.engine.manual_worker.lock().unwrap_or_else(PoisonError::into_inner);
        let ManualWorker { state, now } = worker.get_or_insert_with(|| {
            let now = Instant::now();
            ManualWorker { state: Worker::new(now), now }
        });
        *now += elapsed;
        state.run_tasks(self.wal(), *now);
    }

    /// Scrubs all sealed segments on the calling thread.
    #[doc(hidden)]
    pub fn scrub_now(&self) {
        for segment in self.wal().sealed_segments() {
            Scrubber::new(self.wal()).scrub_and_report(&segment);
        }
    }
}
