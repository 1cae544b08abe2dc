//! An interruptible sleep, which signals new work or shutdown to a background thread.

use std::{
    sync::{Condvar, Mutex, PoisonError},
    time::Duration,
};

use crate::fs::lock_unpoisoned as lock;

/// Wakes or stops a sleeping thread.
#[derive(Debug, Default)]
pub(crate) struct Wake {
    state: Mutex<WakeState>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct WakeState {
    is_woken: bool,
    stopped: bool,
}

impl Wake {
    /// Wakes the thread. If it is not sleeping, its next wait returns immediately.
    pub(crate) fn now(&self) {
        lock(&self.state).is_woken = true;
        self.changed.notify_all();
    }

    pub(crate) fn stop(&self) {
        lock(&self.state).stopped = true;
        self.changed.notify_all();
    }

    /// Whether the next wait will return immediately, because of a call to [`Self::now`].
    pub(crate) fn is_woken(&self) -> bool {
        lock(&self.state).is_woken
    }

    pub(crate) fn is_stopped(&self) -> bool {
        lock(&self.state).stopped
    }

    /// Sleeps until woken, for at most `pause`. Returns false once stopped.
    pub(crate) fn wait(&self, pause: Duration) -> bool {
        let state = lock(&self.state);
        let idle = |state: &mut WakeState| !state.is_woken && !state.stopped;
        let (mut state, _) = self
            .changed
            .wait_timeout_while(state, pause, idle)
            .unwrap_or_else(PoisonError::into_inner);
        state.is_woken = false;
        !state.stopped
    }
}
