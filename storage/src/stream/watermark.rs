//! Group commit: who waits for what, and one fdatasync for all of them.
//!
//! ```text
//!   wait(7) ─ leads ──▶ fdatasync ──▶ durable = 7 ─▶ calls the first of the next round, then wakes its own
//!   wait(8) ─ first ─ sleeps ─────────────────────────▲ leads ──▶ fdatasync ──▶ durable = 9 …
//!   wait(9) ─ sleeps ──────────────────────────────────────────────────────────▲
//! ```
//!
//! The first waiter syncs in its own thread. Whoever comes meanwhile shares the next sync: they are a round,
//! and one call wakes them. The next leader is called before that, so that the disk never waits for the waking.
//! It waits a moment for those who were just woken, as long as they come back: see [`CommitDelay`].
//!
//! In a crowd each call costs the disk a pause, until the called thread gets a processor. So a thread of the log
//! leads there: it begins the next sync at once, and leaves the waking to the first of each round.
//!
//! Above: the callers. Below: `write`, which knows what a sync covers.
//! INVARIANT: a waiter returns Ok only after the durable watermark reached its ticket.
//! INVARIANT: while anybody waits, somebody leads, or the first of those who wait will in a moment.
//! INVARIANT: callbacks run in the order of their tickets, once each, outside all locks.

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

/// The primitives, so that a model checker can put its own in their place.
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

    /// Sleeps until then, whoever wakes it.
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

    /// The time is over at any instant: loom knows none.
    pub(super) fn pause(_until: std::time::Instant) {
        thread::yield_now();
    }
}

/// So many who wait for one sync are a crowd, and it lasts while no fewer than [`FEW`] do.
const FLUSHER_WAITERS_MIN: usize = if cfg!(loom) { 2 } else { 16 };
const FEW: usize = 2;

/// What the first of a round is called for: to sync for all of it, or to wake the others.
const NOTHING: u8 = 0;
const LEAD: u8 = 1;
const WAKE: u8 = 2;

type Callback = Box<dyn FnOnce(Result<()>) + Send>;

/// The durable watermark and everybody who waits for it to rise.
pub(crate) struct Watermark {
    durable: AtomicU64,
    queue: Mutex<SyncQueue>,
    /// Tells the callback thread that there is work.
    work: Condvar,
    /// Tells the thread that leads in a crowd that there is one.
    commit_delay: Condvar,
    /// There was a crowd, and no such thread.
    needs_flusher: AtomicBool,
}

struct SyncQueue {
    /// Somebody is syncing on behalf of all.
    is_led: bool,
    next: PendingSync,
    /// Whom the next sync waits for.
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

/// The thread that leads in a crowd.
#[derive(Default, PartialEq, Eq)]
enum FlusherState {
    #[default]
    Missing,
    Idle,
    Leads,
}

/// Those who share a sync that has not begun.
#[derive(Default)]
struct PendingSync {
    round: Arc<SyncOutcome>,
    first: Option<Thread>,
    count: usize,
}

/// What those who share a sync see of it.
#[derive(Default)]
struct SyncOutcome {
    /// What its first is called for.
    call: AtomicU8,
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

    /// Whether a sync may begin, and need not wait for anybody.
    fn is_due(&self) -> bool {
        !self.is_led && self.expected.is_complete(self.next.count)
    }

    /// Begins a sync for all who wait.
    fn begin(&mut self) -> RunningSync {
        self.is_led = true;
        self.expected.record_start(self.next.count);
        RunningSync { ours: std::mem::take(&mut self.next), begun: Instant::now() }
    }

    /// The lead is free: the first of those who wait sees to it, if there is one.
    fn free(&mut self, ended: &RunningSync) {
        self.expected.record_end(ended.ours.count, self.next.count, ended.begun.elapsed());
        self.is_led = false;
        self.next.call(LEAD);
    }
}

/// Those whom a sync serves that has begun.
struct RunningSync {
    ours: PendingSync,
    begun: Instant,
}

impl PendingSync {
    /// The caller waits too: returns the round, and whether it is the first there.
    fn join(&mut self) -> (Arc<SyncOutcome>, bool) {
        let is_first = self.first.is_none();
        self.first.get_or_insert_with(thread::current);
        self.count += 1;
        (Arc::clone(&self.round), is_first)
    }

    /// Calls the first, if there is one.
    fn call(&self, what: u8) {
        if let Some(first) = &self.first {
            self.round.call.store(what, Ordering::Release);
            first.unpark();
        }
    }
}

impl SyncOutcome {
    /// What the first is called for: it sleeps until then.
    fn called(&self) -> u8 {
        loop {
            match self.call.load(Ordering::Acquire) {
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
            commit_delay: Condvar::new(),
            needs_flusher: AtomicBool::new(false),
        }
    }

    /// Highest sequence that is durable.
    pub(crate) fn durable(&self) -> u64 {
        self.durable.load(Ordering::Acquire)
    }

    /// Everything up to `seq` is durable. Wakes nobody: whoever leads does that.
    pub(crate) fn advance(&self, seq: u64) {
        // Rises only: a successor repeats the sequence it took over.
        self.durable.fetch_max(seq, Ordering::AcqRel);
    }

    /// Nothing will become durable any more.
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
            let (round, is_first) = queue.next.join();
            let led = if queue.is_due() {
                let led = queue.begin();
                drop(queue);
                self.lead(led, sync)
            } else {
                let is_free = !queue.is_led;
                drop(queue);
                self.share(&round, (is_first, is_free), sync)
            };
            // A sync that failed was for others where this ticket is durable.
            if let Err(e) = led
                && self.durable() < ticket
            {
                return Err(e);
            }
        }
        Ok(())
    }

    /// Waits for the sync of a round. Its first sees to it that somebody leads.
    fn share(
        &self,
        round: &Arc<SyncOutcome>,
        (is_first, is_free): (bool, bool),
        sync: &dyn Fn() -> Result<()>,
    ) -> Result<()> {
        if is_first && !is_free && round.called() == WAKE {
            round.ended.end(Ok(()));
        } else if is_first {
            let mut queue = self.lock();
            let is_next = |queue: &SyncQueue| Arc::ptr_eq(&queue.next.round, round);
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
        let _ = round.ended.outcome();
        Ok(())
    }

    /// Syncs for all who wait, hands the lead on and wakes them.
    fn lead(&self, led: RunningSync, sync: &dyn Fn() -> Result<()>) -> Result<()> {
        let lead = SyncLeader { watermark: self, led };
        let result = sync();
        drop(lead);
        result
    }

    /// In a crowd the helper leads next, else whoever comes.
    fn hand_on(&self, ended: &RunningSync) {
        let mut queue = self.lock();
        if queue.next.count >= FLUSHER_WAITERS_MIN {
            match queue.flusher {
                FlusherState::Idle => {
                    queue.flusher = FlusherState::Leads;
                    drop(queue);
                    return self.commit_delay.notify_one();
                }
                FlusherState::Missing => self.needs_flusher.store(true, Ordering::Relaxed),
                FlusherState::Leads => {}
            }
        }
        queue.free(ended);
    }

    /// Whether anybody waits for a sync that has not begun. Then it will begin soon.
    pub(crate) fn is_awaited(&self) -> bool {
        self.lock().next.count > 0
    }

    /// Whether [`Self::run_flusher`] should run in a thread of its own.
    pub(crate) fn needs_flusher(&self) -> bool {
        self.needs_flusher.load(Ordering::Relaxed)
    }

    /// Leads in each crowd, until the log is closed.
    pub(crate) fn run_flusher(&self, sync: &dyn Fn() -> Result<()>) {
        let mut queue = self.lock();
        queue.flusher = FlusherState::Idle;
        self.needs_flusher.store(false, Ordering::Relaxed);
        loop {
            if queue.flusher == FlusherState::Leads {
                queue.expected.reset();
                let led = queue.begin();
                drop(queue);
                let mut lead = FlusherLeader { watermark: self, led, is_well: None };
                lead.is_well = Some(sync().is_ok());
                drop(lead);
                queue = self.lock();
            } else if queue.closed {
                // A sync that is still running must hand off to a waiter, not to this thread.
                queue.flusher = FlusherState::Missing;
                return;
            } else {
                queue = self
                    .commit_delay
                    .wait(queue)
                    .unwrap_or_else(std::sync::PoisonError::into_inner);
            }
        }
    }

    /// What is known about `ticket`: durable, failed for good, or (None) neither.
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

    /// The log is closed: waiters and callbacks that are not served by now never will be.
    pub(crate) fn close(&self) {
        let mut queue = self.lock();
        queue.closed = true;
        queue.failed.get_or_insert_with(|| "the log was closed".to_owned());
        drop(queue);
        self.work.notify_all();
        self.commit_delay.notify_all();
    }

    fn lock(&self) -> MutexGuard<'_, SyncQueue> {
        self.queue.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }
}

/// The lead of a waiter. Once it is dropped another one leads, whatever became of this one.
struct SyncLeader<'a> {
    watermark: &'a Watermark,
    led: RunningSync,
}

impl Drop for SyncLeader<'_> {
    fn drop(&mut self) {
        self.watermark.hand_on(&self.led);
        self.led.ours.round.ended.end(Ok(()));
        // It may be somebody else, and sleep.
        self.led.ours.call(WAKE);
    }
}

/// The lead of the helper. Once it is dropped, the helper or another one leads.
struct FlusherLeader<'a> {
    watermark: &'a Watermark,
    led: RunningSync,
    /// Whether the sync succeeded; None should it panic.
    is_well: Option<bool>,
}

impl Drop for FlusherLeader<'_> {
    fn drop(&mut self) {
        let mut queue = self.watermark.lock();
        // After an error each of those who wait finds out for itself.
        if self.is_well != Some(true) || queue.next.count < FEW {
            queue.flusher =
                if self.is_well.is_some() { FlusherState::Idle } else { FlusherState::Missing };
            queue.free(&self.led);
        }
        drop(queue);
        self.led.ours.call(WAKE);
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
