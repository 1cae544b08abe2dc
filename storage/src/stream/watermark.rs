//! Group commit: the durable watermark, and the queue of threads that wait for the next sync.
//!
//! ```text
//!   wait(7)   ─ leads ─▶ fdatasync ─▶ durable = 7 ─▶ hands off, then wakes the members
//!   wait(8)   ─ first member, sleeps ─────────────────▲ leads ─▶ write(a, b) ─▶ fdatasync …
//!   commit(a) ─ sleeps ─────────────────────────────────────────────────────────────────────▲
//!   commit(b) ─ sleeps ─────────────────────────────────────────────────────────────────────▲
//! ```
//!
//! Threads that arrive during a sync form the next *commit group*, which shares one sync and is
//! unrelated to Raft groups. A member either waits for a batch that it has already written
//! ([`Watermark::wait`]), or brings an entry ([`Watermark::commit`]). The commit group's *leader*
//! writes those entries (`write_group`) and syncs once, on its own thread. It hands off leadership
//! before it wakes the members, so that the disk does not idle during the wakeups.
//!
//! A commit group is *due*, or ready to start, when no sync is running and the `commit_delay` is
//! over. A thread that arrives when the commit group is due leads it immediately. That thread is
//! already running, whereas waking another one on busy cores would leave the disk idle. The first
//! member stands by and leads if no other thread does. Under contention, the `sync_thread` leads
//! instead of the members.
//!
//! INVARIANT: a member returns Ok only after the durable watermark has reached its batch.
//! INVARIANT: while there are members, there is a leader, or the first member is about to lead.
//! INVARIANT: commit groups are led one at a time, once each. All members wake even if the leader
//! panics.
//! INVARIANT: a leader's write and sync never wait in this queue, and neither does a thread that
//! holds a lock which they need.

mod commit_delay;
mod sync_thread;
mod write_group;

use std::{
    collections::VecDeque,
    sync::{Arc, PoisonError},
    time::{Duration, Instant},
};

pub(crate) use self::write_group::{EntryWriter, WrittenEntries};
use self::{
    commit_delay::CommitDelay,
    sync_thread::{QueuedCallback, ThreadState},
    write_group::{WriteGroups, WriteResults},
};
use super::health::{CLOSED, Health};
use super::primitives::{
    AtomicBool, AtomicU8, AtomicU64, Condvar, Mutex, MutexGuard, OnceLock, Ordering, Thread,
    has_passed, park_until, thread,
};
use crate::{
    envelope::Content,
    error::{Error, Result},
};

/// The sync thread takes over when this many threads wait for written batches, and leads while
/// there are at least [`TAKEOVER_KEEP_MIN`].
const TAKEOVER_MIN: usize = if cfg!(loom) { 2 } else { 16 };
const TAKEOVER_KEEP_MIN: usize = 2;

/// A thread that is started on demand exits after this long without work.
pub(crate) const THREAD_IDLE_MAX: Duration = Duration::from_secs(2);

/// Signals to a commit group's first member: none yet, lead the group, or wake the other members.
const NO_SIGNAL: u8 = 0;
const LEAD: u8 = 1;
const WAKE: u8 = 2;

/// Makes everything written so far durable, and advances the watermark.
type SyncFn<'a> = &'a dyn Fn() -> Result<()>;

/// The durable watermark and the threads and callbacks that wait for it.
pub(crate) struct Watermark {
    durable: AtomicU64,
    health: Arc<Health>,
    queue: Mutex<CommitQueue>,
    /// Wakes the sync thread.
    thread_wake: Condvar,
    /// The sync thread would have taken over, but it is not running.
    needs_thread: AtomicBool,
}

#[derive(Default)]
struct CommitQueue {
    /// A commit group is being written and synced.
    is_led: bool,
    next: CommitGroup,
    delay: CommitDelay,
    thread: ThreadState,
    /// In ticket order.
    callbacks: VecDeque<QueuedCallback>,
    /// A thread is running a callback, so no other thread may start the next one.
    is_in_callback: bool,
    closed: bool,
}

/// The threads that share one sync.
#[derive(Default)]
struct CommitGroup {
    progress: Arc<GroupProgress>,
    first: Option<Thread>,
    size: usize,
    /// The members that have written their batch themselves.
    ticket_waiters: usize,
    /// The entries of the other members.
    writes: WriteGroups,
}

/// The state that the members of a commit group read without the queue's lock.
#[derive(Default)]
struct GroupProgress {
    /// The signal to the first member.
    signal: AtomicU8,
    /// Set before `ended`.
    written: std::sync::OnceLock<WriteResults>,
    /// Setting this wakes all members with one system call.
    ended: OnceLock<()>,
}

impl Watermark {
    pub(crate) fn new(durable: u64, health: Arc<Health>) -> Self {
        Self {
            durable: AtomicU64::new(durable),
            health,
            queue: Mutex::default(),
            thread_wake: Condvar::new(),
            needs_thread: AtomicBool::new(false),
        }
    }

    /// The highest sequence number that is durable.
    pub(crate) fn durable(&self) -> u64 {
        self.durable.load(Ordering::Acquire)
    }

    /// Advances the watermark to `seq`. The leader wakes the waiting threads.
    pub(crate) fn advance(&self, seq: u64) {
        // A rotation may report the sequence number that is already durable.
        let before = self.durable.fetch_max(seq, Ordering::AcqRel);
        debug_assert!(before <= seq, "the watermark would go back from {before} to {seq}");
    }

    /// Blocks until `ticket` is durable. Only the leader gets the error of a failed sync; the other
    /// members retry, because the cause may be temporary.
    pub(crate) fn wait(&self, ticket: u64, sync: SyncFn<'_>) -> Result<()> {
        while self.durable() < ticket {
            let mut queue = self.lock();
            if let Some(result) = self.outcome(ticket) {
                return result;
            }
            queue.next.ticket_waiters += 1;
            let progress = Arc::clone(&queue.next.progress);
            let led = self.join(queue, &progress, sync);
            self.unless_durable(ticket, led)?;
        }
        Ok(())
    }

    /// Has the next leader pass `entry` to `writer`, and blocks until it is durable. Returns its
    /// index. The error of a failed write is shared by all entries of that write.
    pub(crate) fn commit(
        &self,
        writer: &Arc<impl EntryWriter>,
        entry: Content,
        sync: SyncFn<'_>,
    ) -> Result<u64, Arc<Error>> {
        let mut queue = self.lock();
        let position = queue.next.writes.add(writer, entry);
        let progress = Arc::clone(&queue.next.progress);
        let led = self.join(queue, &progress, sync);
        let results = progress.written.get().expect("the commit group has ended");
        let WrittenEntries { seq, first_index } = position.result_in(results)?;
        self.unless_durable(seq, led)?;
        self.wait(seq, sync)?;
        debug_assert!(
            self.durable() >= seq,
            "batch {seq} is past the watermark {}",
            self.durable()
        );
        Ok(first_index)
    }

    /// Whether a sync is about to start that gains from keeping batches buffered. A sync for a
    /// single write group gains nothing, because it takes one write call in any case.
    pub(crate) fn is_awaited(&self) -> bool {
        let queue = self.lock();
        queue.next.ticket_waiters > 0 || queue.next.writes.len() > 1
    }

    /// Closes the queue. Waiters and callbacks whose tickets are not durable fail.
    pub(crate) fn close(&self) {
        self.health.poison(CLOSED.to_owned());
        self.lock().closed = true;
        self.thread_wake.notify_one();
    }

    /// Adds the calling thread to the next commit group, whose state is `progress`, and blocks
    /// until that group has ended. Returns the result of the sync if this thread led it, and
    /// otherwise Ok.
    fn join<'a>(
        &'a self,
        mut queue: MutexGuard<'a, CommitQueue>,
        progress: &Arc<GroupProgress>,
        sync: SyncFn<'_>,
    ) -> Result<()> {
        queue.next.size += 1;
        queue.next.first.get_or_insert_with(thread::current);
        if queue.is_due() {
            return self.lead(queue, LeaderRole::Member, sync);
        }
        if queue.next.size > 1 {
            drop(queue);
        } else if let Some(queue) = self.stand_by(queue, progress) {
            return self.lead(queue, LeaderRole::Member, sync);
        }
        progress.ended.wait();
        Ok(())
    }

    /// Blocks a commit group's first member until the group is due, and returns the locked queue.
    /// Returns `None` if another thread has become its leader.
    fn stand_by<'a>(
        &'a self,
        mut queue: MutexGuard<'a, CommitQueue>,
        progress: &Arc<GroupProgress>,
    ) -> Option<MutexGuard<'a, CommitQueue>> {
        let signal = || progress.signal.load(Ordering::Acquire);
        let is_next = |queue: &CommitQueue| Arc::ptr_eq(&queue.next.progress, progress);
        if queue.is_led {
            drop(queue);
            while signal() == NO_SIGNAL {
                thread::park();
            }
            if signal() == WAKE {
                progress.wake_members();
                return None;
            }
            queue = self.lock();
        }
        if is_next(&queue) && !queue.is_due() {
            let deadline = queue.delay.deadline.unwrap_or_else(Instant::now);
            drop(queue);
            park_until(deadline, || signal() == WAKE);
            queue = self.lock();
        }
        is_next(&queue).then_some(queue)
    }

    /// Writes and syncs the next commit group, then hands off leadership and wakes the members.
    fn lead(
        &self,
        mut queue: MutexGuard<'_, CommitQueue>,
        role: LeaderRole,
        sync: SyncFn<'_>,
    ) -> Result<()> {
        // The sync thread inherits the leadership, whereas a member takes it when it is vacant.
        debug_assert_eq!(queue.is_led, role == LeaderRole::SyncThread, "{role:?} may not lead");
        debug_assert!(queue.next.first.is_some(), "{role:?} leads an empty commit group");
        debug_assert!(queue.next.progress.written.get().is_none(), "{role:?} leads a group again");
        queue.is_led = true;
        let group = std::mem::take(&mut queue.next);
        queue.delay.record_start(group.size);
        drop(queue);
        let begun = Instant::now();
        let written = WriteResults::default();
        let mut leader = Leader { watermark: self, role, group, begun, written, is_synced: false };
        leader.group.writes.write(&mut leader.written);
        let result = sync();
        leader.is_synced = result.is_ok();
        result
    }

    /// Drops the error of a sync if `ticket` became durable anyway.
    fn unless_durable(&self, ticket: u64, synced: Result<()>) -> Result<()> {
        synced.or_else(|e| if self.durable() < ticket { Err(e) } else { Ok(()) })
    }

    /// The result for `ticket`, or `None` if it is still pending.
    fn outcome(&self, ticket: u64) -> Option<Result<()>> {
        // In this order, a ticket that became durable before the log was poisoned never fails.
        let poisoned = self.health.check_poison().err();
        if self.durable() >= ticket {
            return Some(Ok(()));
        }
        poisoned.map(Err)
    }

    fn lock(&self) -> MutexGuard<'_, CommitQueue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl std::fmt::Debug for Watermark {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watermark").field("durable", &self.durable()).finish_non_exhaustive()
    }
}

impl CommitQueue {
    /// Whether the next commit group can start now.
    fn is_due(&self) -> bool {
        !self.is_led && self.delay.is_over(self.next.size)
    }
}

impl GroupProgress {
    fn wake_members(&self) {
        // Both the leader and the first member may get here.
        let _ = self.ended.set(());
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeaderRole {
    Member,
    SyncThread,
}

/// The leadership of one commit group. Dropping it ends the group, even after a panic.
struct Leader<'a> {
    watermark: &'a Watermark,
    role: LeaderRole,
    group: CommitGroup,
    begun: Instant,
    written: WriteResults,
    is_synced: bool,
}

impl Leader<'_> {
    /// Passes leadership to the sync thread under contention, and otherwise to the next commit
    /// group.
    fn hand_off(&self) {
        let mut queue = self.watermark.lock();
        debug_assert!(queue.is_led, "{:?} hands off a leadership that it has lost", self.role);
        debug_assert_eq!(
            queue.next.first.is_some(),
            queue.next.size > 0,
            "a commit group of {} threads must have a first member to lead it",
            queue.next.size
        );
        let waiters = queue.next.ticket_waiters;
        match (self.role, queue.thread) {
            // The sync thread keeps the leadership while contention lasts. It gives it up to run
            // callbacks, or after an error, so that the members retry the sync and get their own
            // result.
            (LeaderRole::SyncThread, _)
                if waiters >= TAKEOVER_KEEP_MIN && self.is_synced && queue.callbacks.is_empty() =>
            {
                return;
            }
            (LeaderRole::SyncThread, _) => queue.thread = ThreadState::Busy,
            (LeaderRole::Member, ThreadState::Idle) if waiters >= TAKEOVER_MIN => {
                queue.thread = ThreadState::Leading;
                drop(queue);
                return self.watermark.thread_wake.notify_one();
            }
            (LeaderRole::Member, ThreadState::Missing) if waiters >= TAKEOVER_MIN => {
                self.watermark.needs_thread.store(true, Ordering::Relaxed);
            }
            (LeaderRole::Member, _) => {}
        }
        let waiting = queue.next.size;
        queue.delay.record_end(self.group.size, waiting, self.begun.elapsed());
        queue.is_led = false;
        // Store the signal under the lock, so that it cannot overwrite a later `WAKE`. Unpark the
        // thread afterwards, so that it does not block on the lock at once.
        let Some(first) = queue.next.first.clone() else { return };
        queue.next.progress.signal.store(LEAD, Ordering::Release);
        drop(queue);
        first.unpark();
    }
}

impl Drop for Leader<'_> {
    fn drop(&mut self) {
        self.group.progress.written.get_or_init(|| std::mem::take(&mut self.written));
        self.hand_off();
        // The sync thread leaves waking the members to the first member, in order to start the next
        // sync sooner.
        if self.role == LeaderRole::Member {
            self.group.progress.wake_members();
        }
        if let Some(first) = &self.group.first {
            self.group.progress.signal.store(WAKE, Ordering::Release);
            first.unpark();
        }
    }
}

#[cfg(test)]
#[cfg(not(loom))]
mod tests;
