//! Group commit for syncs: the durable watermark, and the threads and callbacks that wait for it.
//!
//! ```text
//!   wait(7) ─ leads ──▶ fdatasync ──▶ durable = 7 ─▶ hands off, then wakes its own group
//!   wait(8) ─ first waiter, sleeps ───────────────────▲ leads ──▶ fdatasync ──▶ durable = 9 …
//!   wait(9) ─ sleeps ──────────────────────────────────────────────────────────▲
//! ```
//!
//! The first waiter becomes the leader and syncs on its own thread. Threads that arrive meanwhile
//! form a group that shares the next sync. The leader hands off before it wakes its own group, so
//! that the disk does not idle during the wakeups. The next leader briefly waits for the woken
//! threads to return, if they have done so recently; see [`CommitDelay`].
//!
//! With 16 or more waiters, a handoff leaves the disk idle until the next leader is scheduled. A
//! dedicated flusher thread then leads: it starts each sync immediately, and the first waiter of
//! each group wakes the others.
//!
//! INVARIANT: a waiter returns Ok only after the durable watermark has reached its ticket.
//! INVARIANT: while there are waiters, there is a leader, or the first waiter is about to lead.
//! INVARIANT: callbacks run once each, in ticket order, outside all locks.

use std::{
    collections::VecDeque,
    panic::{AssertUnwindSafe, catch_unwind},
    time::Instant,
};

use prim::{
    Arc, AtomicBool, AtomicU8, AtomicU64, Condvar, Mutex, MutexGuard, Ordering, Thread, pause,
    thread,
};

use crate::{
    error::{Error, Result},
    stream::write_queue::{CommitDelay, WriteGroup},
};

/// Synchronization primitives, which loom replaces in model checks.
#[cfg(not(loom))]
mod prim {
    use std::time::Instant;
    pub(super) use std::{
        sync::{
            Arc, Condvar, Mutex, MutexGuard,
            atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering},
        },
        thread::{self, Thread},
    };

    /// Sleeps until `until`, ignoring wakeups.
    pub(super) fn pause(until: Instant) {
        while let Some(left) = until.checked_duration_since(Instant::now()).filter(|l| !l.is_zero())
        {
            thread::park_timeout(left);
        }
    }
}
#[cfg(loom)]
mod prim {
    pub(super) use loom::{
        sync::{
            Arc, Condvar, Mutex, MutexGuard,
            atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering},
        },
        thread::{self, Thread},
    };

    /// loom has no clock, so the pause may end at any point.
    pub(super) fn pause(_until: std::time::Instant) {
        thread::yield_now();
    }
}

/// The flusher takes over at this many waiters, and leads while there are at least
/// [`FLUSHER_KEEP_MIN`].
const FLUSHER_WAITERS_MIN: usize = if cfg!(loom) { 2 } else { 16 };
const FLUSHER_KEEP_MIN: usize = 2;

/// Signals to a group's first waiter: none yet, lead the sync, or wake the other waiters.
const NOTHING: u8 = 0;
const LEAD: u8 = 1;
const WAKE: u8 = 2;

type Callback = Box<dyn FnOnce(Result<()>) + Send>;

/// The durable watermark and its waiters.
pub(crate) struct Watermark {
    durable: AtomicU64,
    queue: Mutex<SyncQueue>,
    /// Wakes the callback thread.
    work: Condvar,
    /// Wakes the flusher.
    flusher_wake: Condvar,
    /// There were enough waiters for a flusher, but none is running.
    needs_flusher: AtomicBool,
}

struct SyncQueue {
    /// A leader is running a sync.
    is_led: bool,
    next: PendingSync,
    /// The waiters that the next sync is delayed for.
    expected: CommitDelay,
    flusher: FlusherState,
    callbacks: VecDeque<(u64, Callback)>,
    /// A callback thread was requested and has not exited.
    has_callback_thread: bool,
    /// A thread is running a callback, so no other thread may start the next one.
    is_in_callback: bool,
    failed: Option<String>,
    closed: bool,
}

/// The state of the flusher thread.
#[derive(Default, PartialEq, Eq)]
enum FlusherState {
    #[default]
    Missing,
    Idle,
    Leads,
}

/// The group of waiters for a sync that has not started.
#[derive(Default)]
struct PendingSync {
    group: Arc<SyncOutcome>,
    first: Option<Thread>,
    count: usize,
}

/// The state that the waiters of one sync share.
#[derive(Default)]
struct SyncOutcome {
    /// The signal to the first waiter.
    signal: AtomicU8,
    ended: WriteGroup<()>,
}

impl SyncQueue {
    fn new() -> Self {
        Self {
            is_led: false,
            next: PendingSync::default(),
            expected: CommitDelay::new(),
            flusher: FlusherState::default(),
            callbacks: VecDeque::new(),
            has_callback_thread: false,
            is_in_callback: false,
            failed: None,
            closed: false,
        }
    }

    /// Whether the next sync can start without delay.
    fn is_due(&self) -> bool {
        !self.is_led && self.expected.is_complete(self.next.count)
    }

    /// Starts a sync for all current waiters.
    fn begin(&mut self) -> RunningSync {
        self.is_led = true;
        self.expected.record_start(self.next.count);
        RunningSync { waiters: std::mem::take(&mut self.next), begun: Instant::now() }
    }

    /// Gives up leadership and signals the next group's first waiter, if there is one.
    fn free(&mut self, ended: &RunningSync) {
        self.expected.record_end(ended.waiters.count, self.next.count, ended.begun.elapsed());
        self.is_led = false;
        self.next.signal(LEAD);
    }
}

/// The waiters and start time of a running sync.
struct RunningSync {
    waiters: PendingSync,
    begun: Instant,
}

impl PendingSync {
    /// Adds the calling thread. Returns the shared state and whether it is the first waiter.
    fn join(&mut self) -> (Arc<SyncOutcome>, bool) {
        let is_first = self.first.is_none();
        self.first.get_or_insert_with(thread::current);
        self.count += 1;
        (Arc::clone(&self.group), is_first)
    }

    /// Signals the first waiter, if there is one.
    fn signal(&self, what: u8) {
        if let Some(first) = &self.first {
            self.group.signal.store(what, Ordering::Release);
            first.unpark();
        }
    }
}

impl SyncOutcome {
    /// Blocks the first waiter until it is signaled, and returns the signal.
    fn wait_for_signal(&self) -> u8 {
        loop {
            match self.signal.load(Ordering::Acquire) {
                NOTHING => thread::park(),
                what => return what,
            }
        }
    }
}

impl Watermark {
    pub(crate) fn new(durable: u64) -> Self {
        Self {
            durable: AtomicU64::new(durable),
            queue: Mutex::new(SyncQueue::new()),
            work: Condvar::new(),
            flusher_wake: Condvar::new(),
            needs_flusher: AtomicBool::new(false),
        }
    }

    /// Highest sequence that is durable.
    pub(crate) fn durable(&self) -> u64 {
        self.durable.load(Ordering::Acquire)
    }

    /// Advances the watermark to `seq`. The leader wakes the waiters.
    pub(crate) fn advance(&self, seq: u64) {
        // A successor may report a sequence number that is already durable.
        self.durable.fetch_max(seq, Ordering::AcqRel);
    }

    /// Records that no further write will become durable.
    pub(crate) fn fail(&self, why: &str) {
        self.lock().failed.get_or_insert_with(|| why.to_owned());
    }

    /// Blocks until `ticket` is durable; `sync` makes everything written so far durable.
    pub(crate) fn wait(&self, ticket: u64, sync: &dyn Fn() -> Result<()>) -> Result<()> {
        while self.durable() < ticket {
            let mut queue = self.lock();
            if let Some(result) = self.outcome(&queue, ticket) {
                return result;
            }
            let (group, is_first) = queue.next.join();
            let led = if queue.is_due() {
                let led = queue.begin();
                drop(queue);
                self.lead(led, sync)
            } else {
                let is_free = !queue.is_led;
                drop(queue);
                self.wait_for_group(&group, (is_first, is_free), sync)
            };
            // A failure is irrelevant if this ticket became durable anyway.
            if let Err(e) = led
                && self.durable() < ticket
            {
                return Err(e);
            }
        }
        Ok(())
    }

    /// Waits for a group's sync. The first waiter leads it unless another thread does.
    fn wait_for_group(
        &self,
        group: &Arc<SyncOutcome>,
        (is_first, is_free): (bool, bool),
        sync: &dyn Fn() -> Result<()>,
    ) -> Result<()> {
        if is_first && !is_free && group.wait_for_signal() == WAKE {
            group.ended.end(Ok(()));
        } else if is_first {
            let mut queue = self.lock();
            let is_next = |queue: &SyncQueue| Arc::ptr_eq(&queue.next.group, group);
            if is_next(&queue) && !queue.is_due() {
                let until = queue.expected.until;
                drop(queue);
                pause(until);
                queue = self.lock();
            }
            if is_next(&queue) {
                let led = queue.begin();
                drop(queue);
                return self.lead(led, sync);
            }
        }
        let _ = group.ended.outcome();
        Ok(())
    }

    /// Runs a sync, hands off leadership and wakes the group.
    fn lead(&self, led: RunningSync, sync: &dyn Fn() -> Result<()>) -> Result<()> {
        let lead = SyncLeader { watermark: self, led };
        let result = sync();
        drop(lead);
        result
    }

    /// Hands leadership to the flusher if there are many waiters, and otherwise to a waiter.
    fn hand_off(&self, ended: &RunningSync) {
        let mut queue = self.lock();
        if queue.next.count >= FLUSHER_WAITERS_MIN {
            match queue.flusher {
                FlusherState::Idle => {
                    queue.flusher = FlusherState::Leads;
                    drop(queue);
                    return self.flusher_wake.notify_one();
                }
                FlusherState::Missing => self.needs_flusher.store(true, Ordering::Relaxed),
                FlusherState::Leads => {}
            }
        }
        queue.free(ended);
    }

    /// Whether a thread is waiting for the next sync, which will therefore start soon.
    pub(crate) fn is_awaited(&self) -> bool {
        self.lock().next.count > 0
    }

    /// Whether a thread should be started for [`Self::run_flusher`].
    pub(crate) fn needs_flusher(&self) -> bool {
        self.needs_flusher.load(Ordering::Relaxed)
    }

    /// The flusher thread: leads whenever there are many waiters, until the log is closed.
    pub(crate) fn run_flusher(&self, sync: &dyn Fn() -> Result<()>) {
        let mut queue = self.lock();
        queue.flusher = FlusherState::Idle;
        self.needs_flusher.store(false, Ordering::Relaxed);
        loop {
            if queue.flusher == FlusherState::Leads {
                queue.expected.reset();
                let led = queue.begin();
                drop(queue);
                let mut lead = FlusherLeader { watermark: self, led, succeeded: None };
                lead.succeeded = Some(sync().is_ok());
                drop(lead);
                queue = self.lock();
            } else if queue.closed {
                // A sync that is still running must hand off to a waiter, not to this thread.
                queue.flusher = FlusherState::Missing;
                return;
            } else {
                queue = self
                    .flusher_wake
                    .wait(queue)
                    .unwrap_or_else(std::sync::PoisonError::into_inner);
            }
        }
    }

    /// The result for `ticket`, or `None` if it is still pending.
    fn outcome(&self, queue: &SyncQueue, ticket: u64) -> Option<Result<()>> {
        if self.durable() >= ticket {
            return Some(Ok(()));
        }
        queue.failed.as_ref().map(|why| Err(Error::Poisoned { why: why.clone() }))
    }

    /// Queues a callback after all callbacks with a lower or equal ticket.
    ///
    /// Returns true if no callback thread is running. The caller then starts one that runs
    /// [`Self::run_callback_thread`], or calls [`Self::cancel_callback_thread`].
    pub(crate) fn notify(&self, ticket: u64, callback: Callback) -> bool {
        let mut queue = self.lock();
        let at = queue.callbacks.partition_point(|(other, _)| *other <= ticket);
        queue.callbacks.insert(at, (ticket, callback));
        let needs_thread = !std::mem::replace(&mut queue.has_callback_thread, true);
        drop(queue);
        self.work.notify_all();
        needs_thread
    }

    /// Records that the callback thread could not be started.
    #[cfg(not(loom))]
    pub(crate) fn cancel_callback_thread(&self) {
        self.lock().has_callback_thread = false;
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
            && let Some(&(ticket, _)) = queue.callbacks.front()
            && let Some(result) = self.outcome(&queue, ticket)
        {
            queue = self.run_first_callback(queue, result);
        }
    }

    /// Runs the first callback with the queue unlocked.
    fn run_first_callback<'a>(
        &'a self,
        mut queue: MutexGuard<'a, SyncQueue>,
        result: Result<()>,
    ) -> MutexGuard<'a, SyncQueue> {
        let Some((_, callback)) = queue.callbacks.pop_front() else { return queue };
        queue.is_in_callback = true;
        drop(queue);
        // The panic hook reports a panic. The callbacks of other groups must still run.
        drop(catch_unwind(AssertUnwindSafe(|| callback(result))));
        let mut queue = self.lock();
        queue.is_in_callback = false;
        queue
    }

    /// The callback thread: syncs whenever a callback is waiting. Exits once the log is closed and
    /// the queue is empty.
    pub(crate) fn run_callback_thread(&self, sync: &dyn Fn() -> Result<()>) {
        loop {
            let mut queue = self.lock();
            let Some(&(ticket, _)) = queue.callbacks.front() else {
                if queue.closed {
                    queue.has_callback_thread = false;
                    return;
                }
                drop(self.work.wait(queue).unwrap_or_else(std::sync::PoisonError::into_inner));
                continue;
            };
            drop(queue);
            if let Err(e) = self.wait(ticket, sync) {
                // The error may be temporary, such as a full disk, so the next callback retries.
                self.fail_first_callback(ticket, e);
            }
            self.run_callbacks();
        }
    }

    /// Passes a sync error to the first callback, unless its outcome has become known meanwhile.
    fn fail_first_callback(&self, ticket: u64, error: Error) {
        let queue = self.lock();
        let is_first = queue.callbacks.front().is_some_and(|(front, _)| *front == ticket);
        if is_first && !queue.is_in_callback && self.outcome(&queue, ticket).is_none() {
            drop(self.run_first_callback(queue, Err(error)));
        }
    }

    /// Closes the queue. Waiters and callbacks whose tickets are not durable fail.
    pub(crate) fn close(&self) {
        let mut queue = self.lock();
        queue.closed = true;
        queue.failed.get_or_insert_with(|| "the log was closed".to_owned());
        drop(queue);
        self.work.notify_all();
        self.flusher_wake.notify_all();
    }

    fn lock(&self) -> MutexGuard<'_, SyncQueue> {
        self.queue.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }
}

/// A waiter's leadership. Dropping it hands off, even after a panic.
struct SyncLeader<'a> {
    watermark: &'a Watermark,
    led: RunningSync,
}

impl Drop for SyncLeader<'_> {
    fn drop(&mut self) {
        self.watermark.hand_off(&self.led);
        self.led.waiters.group.ended.end(Ok(()));
        // The first waiter may be another thread, which is still parked.
        self.led.waiters.signal(WAKE);
    }
}

/// The flusher's leadership for one sync. Dropping it keeps the lead or hands it to a waiter.
struct FlusherLeader<'a> {
    watermark: &'a Watermark,
    led: RunningSync,
    /// Whether the sync succeeded; `None` if it panicked.
    succeeded: Option<bool>,
}

impl Drop for FlusherLeader<'_> {
    fn drop(&mut self) {
        let mut queue = self.watermark.lock();
        // After an error, the waiters retry the sync themselves to get their own result.
        if self.succeeded != Some(true) || queue.next.count < FLUSHER_KEEP_MIN {
            queue.flusher =
                if self.succeeded.is_some() { FlusherState::Idle } else { FlusherState::Missing };
            queue.free(&self.led);
        }
        drop(queue);
        self.led.waiters.signal(WAKE);
    }
}

impl std::fmt::Debug for Watermark {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watermark").field("durable", &self.durable()).finish_non_exhaustive()
    }
}

#[cfg(test)]
#[cfg(not(loom))]
mod tests;
