//! The synchronization primitives and the clock that group commit uses. The model checks in
//! `tests/loom` compile `watermark` against their own version of this module.

use std::time::Instant;
pub(super) use std::{
    sync::{
        Condvar, Mutex, MutexGuard, OnceLock,
        atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering},
    },
    thread::{self, Thread},
};

pub(super) fn has_passed(deadline: Instant) -> bool {
    Instant::now() >= deadline
}

/// Parks the thread until `deadline`, or until it is unparked and `is_done` holds.
pub(super) fn park_until(deadline: Instant, is_done: impl Fn() -> bool) {
    while !is_done() && !has_passed(deadline) {
        thread::park_timeout(deadline.saturating_duration_since(Instant::now()));
    }
}
