//! The time that each thread has spent in [`Engine::write`](crate::Engine::write).

use std::{cell::RefCell, ops::AddAssign, time::Duration};

/// The total durations of the phases of one thread's writes.
#[derive(Clone, Debug, Default)]
pub struct PerfContext {
    /// Creating regions, waiting for their other writers, and translating batches for the log.
    pub log_populating_duration: Duration,
    /// Always zero.
    pub write_wait_duration: Duration,
    /// Writing to the log, including any rotation, and making the batches visible.
    pub log_write_duration: Duration,
    /// Always zero.
    pub log_rotate_duration: Duration,
    /// Waiting for syncs.
    pub log_sync_duration: Duration,
    /// Always zero.
    pub apply_duration: Duration,
}

impl AddAssign<&PerfContext> for PerfContext {
    fn add_assign(&mut self, other: &Self) {
        self.log_populating_duration += other.log_populating_duration;
        self.write_wait_duration += other.write_wait_duration;
        self.log_write_duration += other.log_write_duration;
        self.log_rotate_duration += other.log_rotate_duration;
        self.log_sync_duration += other.log_sync_duration;
        self.apply_duration += other.apply_duration;
    }
}

thread_local! {
    static CURRENT: RefCell<PerfContext> = RefCell::default();
}

/// Returns the totals of this thread.
#[must_use]
pub fn get_perf_context() -> PerfContext {
    CURRENT.with_borrow(PerfContext::clone)
}

/// Returns the totals of this thread, and resets them to zero.
pub fn take_perf_context() -> PerfContext {
    CURRENT.take()
}

/// Replaces the totals of this thread.
pub fn set_perf_context(perf_context: PerfContext) {
    CURRENT.set(perf_context);
}

/// Adds to the totals of this thread.
pub(crate) fn record(add: impl FnOnce(&mut PerfContext)) {
    CURRENT.with_borrow_mut(add);
}
