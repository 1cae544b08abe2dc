//! Counts the forks that have led to this process.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

static FORK_COUNT: AtomicUsize = AtomicUsize::new(0);

/// Returns a number that is higher in the child of every fork after [`watch_forks`].
#[inline(always)]
pub(in crate::fs) fn fork_count() -> usize {
    FORK_COUNT.load(Ordering::Relaxed)
}

/// Registers the fork handler. Concurrent calls may register it twice, which is harmless.
#[expect(unsafe_code, reason = "this call has no safe wrapper; see the SAFETY comment")]
pub(in crate::fs) fn watch_forks() {
    static IS_REGISTERED: AtomicBool = AtomicBool::new(false);
    extern "C" fn in_child() {
        FORK_COUNT.fetch_add(1, Ordering::Relaxed);
    }
    if !IS_REGISTERED.load(Ordering::Acquire) {
        // SAFETY: the handler only updates an atomic, which is async-signal-safe.
        let result = unsafe { libc::pthread_atfork(None, None, Some(in_child)) };
        IS_REGISTERED.store(result == 0, Ordering::Release);
    }
}
