//! Signals work or shutdown to a background thread, and starts the threads that run only on demand.

use std::{
    fmt, io,
    sync::{Arc, Condvar, Mutex, OnceLock, PoisonError},
    thread::{self, JoinHandle},
    time::Duration,
};

use crate::{fs::lock_unpoisoned as lock, stream::watermark::THREAD_IDLE_MAX};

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

    /// Sleeps until woken or stopped, for at most `pause`.
    pub(crate) fn wait(&self, pause: Duration) -> WaitEnd {
        let idle = |state: &mut WakeState| !state.is_woken && !state.stopped;
        let waited = self.changed.wait_timeout_while(lock(&self.state), pause, idle);
        let (mut state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        match std::mem::take(&mut state.is_woken) {
            _ if state.stopped => WaitEnd::Stopped,
            true => WaitEnd::Woken,
            false => WaitEnd::TimedOut,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WaitEnd {
    Woken,
    TimedOut,
    Stopped,
}

/// A thread that runs a task whenever it is woken, and exits after [`THREAD_IDLE_MAX`] without work.
///
/// INVARIANT: a wake-up and the decision to exit both hold `handle`, so a wake-up either reaches
/// the running thread or starts another one.
#[derive(Default)]
pub(crate) struct OnDemandThread {
    pub(crate) wake: Wake,
    /// The name of the thread, and its task. Unset in a log without threads.
    task: OnceLock<(&'static str, Task)>,
    handle: Mutex<Option<JoinHandle<()>>>,
}

type Task = Box<dyn Fn() + Send + Sync>;

impl OnDemandThread {
    /// Sets the task. The thread keeps `owner` alive only while it runs that task.
    pub(crate) fn assign<T: Send + Sync + 'static>(
        &self,
        name: &'static str,
        owner: &Arc<T>,
        task: fn(&T),
    ) {
        let owner = Arc::downgrade(owner);
        let task = move || owner.upgrade().iter().for_each(|owner| task(owner));
        self.task.get_or_init(|| (name, Box::new(task)));
    }

    /// Has the task run once more, and starts the thread if it has exited or panicked.
    ///
    /// # Errors
    /// If the thread cannot be started. The next call tries again.
    pub(crate) fn run(self: &Arc<Self>) -> io::Result<()> {
        let mut handle = lock(&self.handle);
        self.wake.now();
        if let Some(&(name, _)) = self.task.get()
            && handle.as_ref().is_none_or(JoinHandle::is_finished)
            && !self.wake.is_stopped()
        {
            let this = Arc::clone(self);
            *handle = Some(thread::Builder::new().name(name.into()).spawn(move || this.serve())?);
        }
        Ok(())
    }

    pub(crate) fn is_running(&self) -> bool {
        lock(&self.handle).as_ref().is_some_and(|handle| !handle.is_finished())
    }

    /// Waits for the thread to exit, after [`Wake::stop`].
    pub(crate) fn join(&self) {
        let handle = lock(&self.handle).take();
        // The panic hook has already reported a panic, and durability does not depend on the task.
        let _ = handle.map(JoinHandle::join);
    }

    fn serve(&self) {
        let (_, task) = self.task.get().expect("only a thread with a task is started");
        loop {
            match self.wake.wait(THREAD_IDLE_MAX) {
                WaitEnd::Woken => task(),
                WaitEnd::Stopped => return,
                WaitEnd::TimedOut => {
                    let mut handle = lock(&self.handle);
                    if !self.wake.is_woken() {
                        return *handle = None;
                    }
                }
            }
        }
    }
}

impl fmt::Debug for OnDemandThread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.wake.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering::SeqCst};

    use super::*;

    #[test]
    fn a_thread_whose_task_has_panicked_is_started_again_until_it_is_stopped() {
        let holds =
            |it: &dyn Fn() -> bool| hardlog_effort::holds_within(Duration::from_mins(1), it);
        let thread = Arc::<OnDemandThread>::default();
        let runs = Arc::new(AtomicU32::new(0));
        thread.assign("panics", &runs, |runs| {
            runs.fetch_add(1, SeqCst);
            std::panic::resume_unwind(Box::new(()));
        });
        for count in 1..=2 {
            thread.run().unwrap();
            assert!(holds(&|| runs.load(SeqCst) == count && !thread.is_running()));
        }
        thread.wake.stop();
        thread.run().unwrap();
        thread.join();
        assert_eq!(runs.load(SeqCst), 2);
    }
}
