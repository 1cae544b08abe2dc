//! Hidden calls with which deterministic tests run the tasks of the background threads.

use std::time::{Duration, Instant};

use super::Log;
use crate::{
    error::Result,
    fs::lock_unpoisoned,
    group::SpaceClass,
    maintenance::scrub::{Scrubber, snapshots},
};

impl Log {
    /// Writes an idle marker now. Returns false if it does not fit. For tests.
    ///
    /// # Errors
    /// `Io`, `Full`.
    #[doc(hidden)]
    pub fn marker_now(&mut self) -> Result<bool> {
        self.wal().write_marker()
    }

    /// Rotates to a new segment now. For tests.
    ///
    /// # Errors
    /// `Io`, `Full`, `Poisoned`.
    #[doc(hidden)]
    pub fn rotate_now(&mut self) -> Result<()> {
        self.wal().rotator().rotate(SpaceClass::Entries)
    }

    /// Rotates as after a failed write, which moves the last batches to the successor. For tests.
    ///
    /// # Errors
    /// `Io`, `Full`, `Poisoned`.
    #[doc(hidden)]
    pub fn rotate_after_failure(&mut self) -> Result<()> {
        let mut rotator = self.wal().rotator();
        self.wal().health.mark_unwritable("a test has failed the segment".to_owned());
        rotator.rotate(SpaceClass::Vote)
    }

    /// Runs one round of the background worker as if `elapsed` had passed since the previous one.
    /// It is meant for logs opened with `Options::manual_worker`.
    #[doc(hidden)]
    pub fn run_worker(&self, elapsed: Duration) {
        let mut worker = lock_unpoisoned(&self.engine.worker);
        let now = worker.advance_clock(elapsed);
        worker.run_tasks(self.wal(), now);
    }

    /// Runs only the steps that `try_write` has requested, as the request thread does.
    #[doc(hidden)]
    pub fn serve_requests(&self) {
        self.wal().requests.serve(Instant::now());
    }

    /// Scrubs all sealed segments and marked snapshots on the calling thread.
    #[doc(hidden)]
    pub fn scrub_now(&self) {
        for segment in self.wal().sealed_segments() {
            Scrubber::new(self.wal()).scrub_and_report(&segment);
        }
        snapshots::scrub_all(self.wal());
    }
}
