//! Polls for what a test has no event for.

use std::{
    thread,
    time::{Duration, Instant},
};

/// Repeats `attempt` until it returns a value, or returns `None` once `limit` has passed.
pub fn poll<T>(limit: Duration, mut attempt: impl FnMut() -> Option<T>) -> Option<T> {
    let started = Instant::now();
    loop {
        match attempt() {
            None if started.elapsed() < limit => thread::sleep(Duration::from_millis(5)),
            outcome => return outcome,
        }
    }
}

/// Returns whether `condition` comes to hold within `limit`.
#[must_use]
pub fn holds_within(limit: Duration, mut condition: impl FnMut() -> bool) -> bool {
    poll(limit, || condition().then_some(())).is_some()
}
