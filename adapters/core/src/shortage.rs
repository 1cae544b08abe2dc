//! Decides whether a call that lacks disk space, descriptors, memory or threads is repeated.
//!
//! The log resumes by itself after a shortage, so such a call can wait instead of stopping its node.
//! Raft sends no heartbeats while it waits for the store, and a leader with a full disk is therefore
//! replaced. It cannot shut down either, and the store does not learn that it should. A wait
//! therefore ends at a time limit, or when the application asks for that.

use std::{
    fmt::Display,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    thread,
    time::Duration,
};

use hardlog::LogId;

const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// The waits of one store.
#[derive(Debug)]
pub struct Shortages {
    log: LogId,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    limit: Option<Duration>,
    is_stopped: bool,
    waiting_count: usize,
    /// How many of the waiting calls write to the log.
    writing_count: usize,
    /// The latest error of a waiting call.
    cause: String,
}

/// The attempts of one call.
#[derive(Debug)]
pub struct Wait {
    shortages: Arc<Shortages>,
    /// The sum of the pauses and of the counted attempts, to which the limit applies. The caller's
    /// clock may be simulated.
    paused: Duration,
    is_write: bool,
}

impl Shortages {
    /// A call of the store of `log` waits for `limit`, or forever for `None`.
    #[must_use]
    pub fn new(log: LogId, limit: Option<Duration>) -> Arc<Self> {
        let state = State {
            limit,
            is_stopped: false,
            waiting_count: 0,
            writing_count: 0,
            cause: String::new(),
        };
        Arc::new(Self { log, state: Mutex::new(state) })
    }

    /// Changes the limit, also for the waits in progress.
    pub fn set_limit(&self, limit: Option<Duration>) {
        self.state().limit = limit;
    }

    /// Makes all current and future waits fail.
    pub fn stop(&self) {
        self.state().is_stopped = true;
    }

    /// Whether a call may wait at all.
    pub fn allows_waiting(&self) -> bool {
        let state = self.state();
        !state.is_stopped && state.limit != Some(Duration::ZERO)
    }

    /// The error because of which a call is waiting, if one is.
    pub fn cause(&self) -> Option<String> {
        let state = self.state();
        (state.waiting_count > 0).then(|| state.cause.clone())
    }

    /// Begins the attempts of a call.
    #[must_use]
    pub fn wait(self: &Arc<Self>) -> Wait {
        Wait { shortages: Arc::clone(self), paused: Duration::ZERO, is_write: false }
    }

    /// As [`Self::wait`], for a call that writes or syncs the log.
    #[must_use]
    pub fn write_wait(self: &Arc<Self>) -> Wait {
        Wait { shortages: Arc::clone(self), paused: Duration::ZERO, is_write: true }
    }

    /// As [`Self::cause`], but only while a [write](Self::write_wait) is waiting.
    pub fn write_cause(&self) -> Option<String> {
        let state = self.state();
        (state.writing_count > 0).then(|| state.cause.clone())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Wait {
    /// Returns the pause after the shortage `error`, or `None` if the call must fail with it.
    pub fn pause_after(&mut self, error: &dyn Display) -> Option<Duration> {
        let log = self.shortages.log;
        let waited = self.paused;
        let mut state = self.shortages.state();
        let limit = state.limit;
        if state.is_stopped || limit.is_some_and(|limit| waited >= limit) {
            drop(state);
            if self.is_waiting() {
                tracing::error!(%log, %error, ?waited, "stopped waiting for a shortage to end");
            }
            return None;
        }
        state.cause = error.to_string();
        if !self.is_waiting() {
            state.waiting_count += 1;
            state.writing_count += usize::from(self.is_write);
            drop(state);
            tracing::warn!(
                %log,
                %error,
                ?limit,
                "the log store is waiting for a shortage to end; free disk space, descriptors or \
                 memory, or the call fails at the limit"
            );
        }
        let pause = (self.paused / 2).clamp(PAUSE_MIN, PAUSE_MAX);
        self.paused += pause;
        Some(pause)
    }

    /// Counts a long attempt towards the limit, unless it has only found the shortage.
    pub fn count_attempt(&mut self, duration: Duration) {
        if self.is_waiting() {
            self.paused += duration;
        }
    }

    /// Repeats `call` during a shortage, and sleeps in between.
    ///
    /// # Errors
    /// That of the last attempt.
    pub fn repeat<T, E: Display>(
        mut self,
        mut call: impl FnMut() -> Result<T, E>,
        is_shortage: impl Fn(&E) -> bool,
    ) -> Result<T, E> {
        loop {
            match call() {
                Ok(value) => {
                    self.succeed();
                    return Ok(value);
                }
                Err(error) if is_shortage(&error) => {
                    let Some(pause) = self.pause_after(&error) else { return Err(error) };
                    thread::sleep(pause);
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Records that an attempt has succeeded.
    pub fn succeed(self) {
        if self.is_waiting() {
            let waited = self.paused;
            tracing::info!(log = %self.shortages.log, ?waited, "the shortage has ended; resuming");
        }
    }

    fn is_waiting(&self) -> bool {
        !self.paused.is_zero()
    }
}

impl Drop for Wait {
    fn drop(&mut self) {
        if self.is_waiting() {
            let mut state = self.shortages.state();
            state.waiting_count -= 1;
            state.writing_count -= usize::from(self.is_write);
        }
    }
}
