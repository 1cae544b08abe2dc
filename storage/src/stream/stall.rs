//! Tracks the age of I/O that is in progress, so that a stalled disk is visible while it stalls.
//!
//! Readers take no lock, because the stalled thread may hold any of the engine's locks.

use std::{
    mem::DropGuard,
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

/// The start time of a slot that has no operation in progress.
const IDLE: u64 = u64::MAX;

/// The lock that an operation holds. Each lock admits one operation, so each needs one slot.
#[derive(Clone, Copy, Debug)]
pub(crate) enum IoSlot {
    /// Writes, preallocation, rotation and deletion under the writer lock.
    Writer,
    /// An fdatasync under the sync lock.
    Sync,
}

/// Start times of the operations in progress, in nanoseconds since `epoch`.
#[derive(Debug)]
pub(crate) struct PendingIo {
    epoch: Instant,
    started: [AtomicU64; 2],
}

impl PendingIo {
    pub(crate) fn new() -> Self {
        Self { epoch: Instant::now(), started: [IDLE; 2].map(AtomicU64::new) }
    }

    /// Marks an operation until the result is dropped. The caller holds the lock of `slot`.
    pub(crate) fn begin(&self, slot: IoSlot) -> impl Drop {
        let started = &self.started[slot as usize];
        // The start of the enclosing operation, or `IDLE`.
        let outer = started.load(Ordering::Relaxed);
        let now = u64::try_from(self.epoch.elapsed().as_nanos()).unwrap_or(IDLE);
        started.store(outer.min(now), Ordering::Relaxed);
        DropGuard::new(outer, move |outer| started.store(outer, Ordering::Relaxed))
    }

    /// The age of the oldest operation in progress.
    pub(crate) fn oldest(&self) -> Option<Duration> {
        // Read the clock first, so that preemption of this thread cannot inflate the age.
        let now = self.epoch.elapsed();
        let started = self.started.iter().map(|started| started.load(Ordering::Relaxed)).min()?;
        (started != IDLE).then(|| now.saturating_sub(Duration::from_nanos(started)))
    }
}
