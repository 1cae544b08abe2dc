//! The sync thread, which syncs on behalf of callbacks and leads commit groups under contention.
//!
//! It is started on demand, and exits when it is no longer used. For callbacks, it waits in the
//! queue like any other member.
//!
//! When 16 or more threads wait for batches that they have written, each handoff leaves the disk
//! idle until the next leader is scheduled. The sync thread then takes over and starts each sync
//! immediately. Members that bring an entry do not count toward the 16: they need no other lock to
//! return to the queue, so one of them soon arrives and leads.
//!
//! INVARIANT: callbacks run once each, in ticket order, outside all locks.
//! INVARIANT: the thread does not hold the leadership while it runs a callback, so a slow callback
//! never delays a waiting thread.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::PoisonError,
};

use super::{CommitQueue, LeaderRole, MutexGuard, Ordering, SyncFn, THREAD_IDLE_MAX, Watermark};
use crate::error::Result;

type Callback = Box<dyn FnOnce(Result<()>) + Send>;

pub(super) struct QueuedCallback {
    ticket: u64,
    callback: Callback,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum ThreadState {
    /// The thread is not running.
    #[default]
    Missing,
    /// Starting, or serving callbacks.
    Busy,
    /// Asleep, and available to take over.
    Idle,
    /// Leading commit groups because of contention.
    Leading,
}

impl Watermark {
    /// Queues a callback after all callbacks with a lower or equal ticket.
    ///
    /// Returns true if the sync thread is not running. The caller then starts a thread that calls
    /// [`Self::run_thread`], or calls [`Self::cancel_thread`].
    pub(crate) fn notify(&self, ticket: u64, callback: Callback) -> bool {
        let mut queue = self.lock();
        let at = queue.callbacks.partition_point(|queued| queued.ticket <= ticket);
        queue.callbacks.insert(at, QueuedCallback { ticket, callback });
        if queue.thread == ThreadState::Idle {
            queue.thread = ThreadState::Busy;
            drop(queue);
            self.thread_wake.notify_one();
            return false;
        }
        self.claim_thread(&mut queue)
    }

    /// Returns true if contention calls for the sync thread and it is not running. The caller then
    /// proceeds as after [`Self::notify`].
    pub(crate) fn claim_thread_if_contended(&self) -> bool {
        self.needs_thread.load(Ordering::Relaxed) && self.claim_thread(&mut self.lock())
    }

    fn claim_thread(&self, queue: &mut CommitQueue) -> bool {
        let is_missing = queue.thread == ThreadState::Missing;
        if is_missing {
            queue.thread = ThreadState::Busy;
            self.needs_thread.store(false, Ordering::Relaxed);
        }
        is_missing
    }

    /// Records that the sync thread could not be started, or has panicked.
    pub(crate) fn cancel_thread(&self) {
        self.lock().thread = ThreadState::Missing;
    }

    /// The body of the sync thread. Returns once all callbacks have run, and the log is closed or
    /// has not needed the thread for [`THREAD_IDLE_MAX`].
    pub(crate) fn run_thread(&self, sync: SyncFn<'_>) {
        // The panic hook reports a panic. The next callback starts another thread.
        if catch_unwind(AssertUnwindSafe(|| self.serve(sync))).is_err() {
            self.cancel_thread();
        }
    }

    fn serve(&self, sync: SyncFn<'_>) {
        let mut has_timed_out = false;
        loop {
            let mut queue = self.lock();
            if queue.thread == ThreadState::Leading {
                // After an error, the members retry the sync.
                let _ = self.lead(queue, LeaderRole::SyncThread, sync);
            } else if let Some(&QueuedCallback { ticket, .. }) = queue.callbacks.front() {
                // An idle thread could be handed the leadership while it runs the callback.
                debug_assert_ne!(queue.thread, ThreadState::Idle, "serving ticket {ticket}");
                drop(queue);
                self.serve_callback(ticket, sync);
            } else if queue.closed || has_timed_out && queue.thread == ThreadState::Idle {
                // A sync that is still running must hand off to a member, not to this thread.
                queue.thread = ThreadState::Missing;
                return;
            } else {
                queue.thread = ThreadState::Idle;
                let waited = self.thread_wake.wait_timeout(queue, THREAD_IDLE_MAX);
                has_timed_out = waited.unwrap_or_else(PoisonError::into_inner).1.timed_out();
            }
        }
    }

    /// Syncs for the first callback, whose ticket is given, and runs those that are then complete.
    fn serve_callback(&self, ticket: u64, sync: SyncFn<'_>) {
        if let Err(e) = self.wait(ticket, sync) {
            // The error may be temporary, such as a full disk, so the next callback gets another
            // sync. The outcome of this one may also have become known meanwhile.
            let queue = self.lock();
            let is_first = queue.callbacks.front().is_some_and(|first| first.ticket == ticket);
            if is_first && !queue.is_in_callback && self.outcome(ticket).is_none() {
                // The call returns the lock, which is no longer needed.
                drop(self.run_first_callback(queue, Err(e)));
            }
        }
        self.run_callbacks();
    }

    /// Serves the callbacks that are queued now, if the sync thread cannot be started.
    #[cfg(not(loom))]
    pub(crate) fn serve_callbacks(&self, sync: SyncFn<'_>) {
        let tickets: Vec<u64> = self.lock().callbacks.iter().map(|queued| queued.ticket).collect();
        for ticket in tickets {
            self.serve_callback(ticket, sync);
        }
    }

    /// Whether [`Self::close`] was called.
    #[cfg(not(loom))]
    pub(crate) fn is_closed(&self) -> bool {
        self.lock().closed
    }

    /// Runs every callback whose outcome is known. Returns at once if another thread is doing so.
    pub(crate) fn run_callbacks(&self) {
        let mut queue = self.lock();
        while !queue.is_in_callback
            && let Some(first) = queue.callbacks.front()
            && let Some(result) = self.outcome(first.ticket)
        {
            queue = self.run_first_callback(queue, result);
        }
    }

    /// Runs the first callback with the queue unlocked.
    fn run_first_callback<'a>(
        &'a self,
        mut queue: MutexGuard<'a, CommitQueue>,
        result: Result<()>,
    ) -> MutexGuard<'a, CommitQueue> {
        let Some(first) = queue.callbacks.pop_front() else { return queue };
        let QueuedCallback { ticket, callback } = first;
        debug_assert!(!queue.is_in_callback, "the callback of {ticket} overlaps another");
        debug_assert!(
            queue.callbacks.front().is_none_or(|next| ticket <= next.ticket),
            "the callback of {ticket} runs before an earlier one"
        );
        debug_assert!(
            result.is_err() || self.durable() >= ticket,
            "the callback of {ticket} succeeds at the watermark {}",
            self.durable()
        );
        queue.is_in_callback = true;
        drop(queue);
        // The panic hook reports a panic. The callbacks of other Raft groups must still run.
        drop(catch_unwind(AssertUnwindSafe(|| callback(result))));
        let mut queue = self.lock();
        queue.is_in_callback = false;
        queue
    }
}
