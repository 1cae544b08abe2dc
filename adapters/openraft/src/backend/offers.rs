//! Hands out the current snapshot, and notices when its file is no longer readable.
//!
//! With openraft 0.10, only the application's transport reads the data. If that fails, openraft asks
//! for the snapshot again, as it does for a follower that is down. A request therefore starts a
//! verification in the background, and a later request learns the result. The state machine then
//! replaces the file from its state in memory.

use std::{
    sync::{Arc, MutexGuard, PoisonError},
    time::Instant,
};

use hardlog::{SnapshotMark, SnapshotReader};

use super::Backend;
use crate::{error::Error, pool::Pool, runner::Mode};

/// The pause after a verification, as a multiple of its duration.
const PAUSE_FACTOR: u32 = 10;

#[derive(Debug, Default)]
pub(super) enum Verification {
    #[default]
    Due,
    Running,
    PausedUntil(Instant),
    Failed(SnapshotMark, hardlog::Error),
}

impl Backend {
    /// Opens the current snapshot for a transfer. Fails once if a verification of it has failed.
    pub(crate) fn offer_snapshot(&self) -> Result<Option<SnapshotReader>, Error> {
        let Some(file) = self.current_snapshot()? else { return Ok(None) };
        let mut state = self.verification();
        match std::mem::replace(&mut *state, Verification::Running) {
            Verification::Failed(mark, error) if mark == file.mark() => {
                *state = Verification::Due;
                return Err(error.into());
            }
            // Without threads, the clock must not influence a run.
            Verification::PausedUntil(end)
                if self.runner.mode == Mode::Threads && Instant::now() < end =>
            {
                *state = Verification::PausedUntil(end);
            }
            Verification::Running => {}
            Verification::Due | Verification::PausedUntil(_) | Verification::Failed(..) => {
                drop(state);
                self.start_verification(file.mark());
            }
        }
        Ok(Some(file))
    }

    fn start_verification(&self, mark: SnapshotMark) {
        // The job must not keep the log locked after the node has dropped it.
        let snapshots = self.snapshots.clone();
        let state = Arc::clone(&self.verification);
        let started = Instant::now();
        let job = move || {
            let result = snapshots.verify(mark.id);
            *state.lock().unwrap_or_else(PoisonError::into_inner) = match result {
                Err(error) if !error.is_shortage() => Verification::Failed(mark, error),
                _ => Verification::PausedUntil(Instant::now() + started.elapsed() * PAUSE_FACTOR),
            };
        };
        if self.runner.spawn(Pool::Snapshot, job).is_err() {
            *self.verification() = Verification::Due;
        }
    }

    fn verification(&self) -> MutexGuard<'_, Verification> {
        self.verification.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
