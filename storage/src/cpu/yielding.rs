//! Lets the background worker offer its core to other threads during long computations.
//!
//! A thread that wakes on a busy core, such as one whose sync has ended, can wait for the rest of a
//! scheduler slice. That takes milliseconds, and the worker's visits to many groups fill many slices.

use std::{
    cell::Cell,
    time::{Duration, Instant},
};

/// The worker runs for at least this long between two yields.
const RUN_MIN: Duration = Duration::from_micros(150);
/// More than glibc serves from its caches of small blocks.
const LARGE_ALLOCATION: usize = 4096;

thread_local! {
    /// When this thread yields next, or `None` if it never does.
    static DUE: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Turns [`yield_if_due`] on for the current thread. The application's threads never yield.
pub(crate) fn enable() {
    DUE.set(Some(Instant::now()));
}

/// Yields the core if this is the background worker, and it has run for long enough.
pub(crate) fn yield_if_due() {
    let Some(due) = DUE.get() else { return };
    let now = Instant::now();
    if now < due {
        return;
    }
    // glibc merges freed small blocks at the next large allocation, under a lock that writers need
    // too. For the index of 100,000 groups, doing that all at once takes 20 to 35 ms.
    // TUNING: without this, their p99 in `benches/performance DIR readys` is about a third higher.
    drop(std::hint::black_box(Vec::<u8>::with_capacity(LARGE_ALLOCATION)));
    std::thread::yield_now();
    // The worker then runs for as long as it has waited, so that busy cores cannot starve it.
    let waited = now.elapsed();
    DUE.set(Some(now + waited + waited.max(RUN_MIN)));
}
