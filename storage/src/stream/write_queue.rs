//! Group commit for writes: each thread adds one item, and one leader writes the whole group.
//!
//! ```text
//!   a arrives alone ─ leads ─▶ write(a) ─────╮
//!   b, c and d arrive and wait               ▼ no leader
//!   a returns and completes the group ─ leads ─▶ write(b, c, d, a) ─▶ wakes b, c and d at once
//! ```
//!
//! A thread that arrives when a group is due leads it immediately. That thread is already running,
//! whereas waking another one on busy cores would leave the disk idle. The group's first thread
//! stands by and leads if no other thread does.
//!
//! Woken threads often return right away. If the next group started without them, the threads would
//! split into two halves that wait for each other's writes. So a group waits briefly for them, as
//! long as that pays off; see [`CommitDelay`].
//!
//! `log::appender` supplies the write. The queue holds at most one full group in addition to the
//! one being written.
//!
//! INVARIANT: groups are written one at a time, once each. All members get the same outcome, even
//! if the leader panics.

use std::time::{Duration, Instant};

use prim::{Arc, Condvar, Mutex, MutexGuard, OnceLock, is_over, wait_until};

use crate::error::{Error, Result};

/// Synchronization primitives, which loom replaces in model checks.
#[cfg(not(loom))]
mod prim {
    pub(super) use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock};
    use std::{sync::PoisonError, time::Instant};

    /// Waits for `is_due`, but not beyond `until`.
    pub(super) fn wait_until<'a, Q>(
        (_, changed): (&'a Mutex<Q>, &Condvar),
        queue: MutexGuard<'a, Q>,
        until: Instant,
        is_due: impl Fn(&Q) -> bool,
    ) -> MutexGuard<'a, Q> {
        let most = until.saturating_duration_since(Instant::now());
        let waited = changed.wait_timeout_while(queue, most, |queue| !is_due(queue));
        waited.unwrap_or_else(PoisonError::into_inner).0
    }

    pub(super) fn is_over(until: Instant) -> bool {
        Instant::now() >= until
    }
}
#[cfg(loom)]
mod prim {
    pub(super) use loom::sync::{Arc, Condvar, Mutex, MutexGuard};

    /// loom has no clock, so the wait may end at any point.
    pub(super) fn wait_until<'a, Q>(
        (mutex, _): (&'a Mutex<Q>, &Condvar),
        queue: MutexGuard<'a, Q>,
        _until: std::time::Instant,
        _is_due: impl Fn(&Q) -> bool,
    ) -> MutexGuard<'a, Q> {
        drop(queue);
        loom::thread::yield_now();
        mutex.lock().unwrap()
    }

    pub(super) fn is_over(_until: std::time::Instant) -> bool {
        false
    }

    /// A model of the standard `OnceLock`'s `set` and `wait`.
    pub(super) struct OnceLock<T> {
        value: std::sync::OnceLock<T>,
        is_set: Mutex<bool>,
        changed: Condvar,
    }

    impl<T> OnceLock<T> {
        pub(super) fn new() -> Self {
            let (is_set, changed) = (Mutex::new(false), Condvar::new());
            Self { value: std::sync::OnceLock::new(), is_set, changed }
        }

        pub(super) fn set(&self, value: T) -> Result<(), T> {
            self.value.set(value)?;
            *self.is_set.lock().unwrap() = true;
            self.changed.notify_all();
            Ok(())
        }

        pub(super) fn wait(&self) -> &T {
            let mut is_set = self.is_set.lock().unwrap();
            while !*is_set {
                is_set = self.changed.wait(is_set).unwrap();
            }
            self.value.get().unwrap()
        }
    }
}

/// Collects items of type `T` into write groups. `V` is the result of writing a group.
pub(crate) struct WriteQueue<T, V> {
    /// The size limit of a group. A single item may exceed it.
    max: u64,
    queue: Mutex<QueueState<T, V>>,
    /// Wakes the threads on standby when a write ends.
    turn: Condvar,
    /// Wakes the threads that found the next group full.
    room: Condvar,
}

struct QueueState<T, V> {
    /// A group is being written.
    is_led: bool,
    /// The items of the next group, in order.
    items: Vec<T>,
    size: u64,
    next: Arc<WriteGroup<V>>,
    /// The number of threads on standby, and the number that found the next group full.
    standing_by: usize,
    blocked: usize,
    delay: CommitDelay,
}

impl<T, V> QueueState<T, V> {
    /// Whether the next group can be written without delay.
    fn is_due(&self) -> bool {
        !self.is_led && self.delay.is_complete(self.items.len())
    }

    fn is_next(&self, group: &Arc<WriteGroup<V>>) -> bool {
        Arc::ptr_eq(&self.next, group)
    }
}

/// The outcome that the members of a write group share.
pub(crate) struct WriteGroup<V>(OnceLock<Result<V>>);

impl<V> Default for WriteGroup<V> {
    fn default() -> Self {
        Self(OnceLock::new())
    }
}

impl<V> WriteGroup<V> {
    /// Sets the outcome and wakes all members. Later calls have no effect.
    pub(crate) fn end(&self, outcome: Result<V>) {
        let _ = self.0.set(outcome);
    }

    /// Blocks until the outcome is set.
    pub(crate) fn outcome(&self) -> &Result<V> {
        self.0.wait()
    }
}

impl<T, V> WriteQueue<T, V> {
    pub(crate) fn new(max: u64) -> Self {
        let queue = QueueState {
            is_led: false,
            items: Vec::new(),
            size: 0,
            next: Arc::default(),
            standing_by: 0,
            blocked: 0,
            delay: CommitDelay::new(),
        };
        Self { max, queue: Mutex::new(queue), turn: Condvar::new(), room: Condvar::new() }
    }

    /// Adds an item to the next group, and writes the group if it is due. Returns the group and the
    /// item's position in it.
    pub(crate) fn join(
        &self,
        (item, size): (T, u64),
        write: impl FnOnce(Vec<T>) -> Result<V>,
    ) -> (Arc<WriteGroup<V>>, usize) {
        let mut queue = self.lock();
        while !queue.items.is_empty() && queue.size + size > self.max {
            queue.blocked += 1;
            queue = wait(&self.room, queue);
            queue.blocked -= 1;
        }
        let position = queue.items.len();
        queue.items.push(item);
        queue.size += size;
        let group = Arc::clone(&queue.next);
        let mut leads = queue.is_due();
        if !leads && position == 0 {
            queue = self.stand_by(queue, &group);
            leads = queue.is_next(&group);
        }
        if leads {
            let (items, lead) = self.begin(queue);
            lead.end(write(items));
        }
        (group, position)
    }

    /// Waits until another thread leads `group`, or the caller has to.
    fn stand_by<'a>(
        &'a self,
        mut queue: MutexGuard<'a, QueueState<T, V>>,
        group: &Arc<WriteGroup<V>>,
    ) -> MutexGuard<'a, QueueState<T, V>> {
        queue.standing_by += 1;
        while queue.is_next(group) && queue.is_led {
            queue = wait(&self.turn, queue);
        }
        if queue.is_next(group) && !queue.is_due() {
            let until = queue.delay.until;
            let is_taken = |queue: &QueueState<T, V>| !queue.is_next(group);
            queue = wait_until((&self.queue, &self.turn), queue, until, is_taken);
        }
        queue.standing_by -= 1;
        queue
    }

    /// Closes the next group to new items and makes the caller its leader.
    fn begin(
        &self,
        mut queue: MutexGuard<'_, QueueState<T, V>>,
    ) -> (Vec<T>, GroupLeader<'_, T, V>) {
        queue.is_led = true;
        queue.size = 0;
        // The next group is likely to be about as large.
        let room = Vec::with_capacity(queue.items.len());
        let items = std::mem::replace(&mut queue.items, room);
        let group = std::mem::take(&mut queue.next);
        queue.delay.record_start(items.len());
        let blocked = queue.blocked > 0;
        drop(queue);
        if blocked {
            self.room.notify_all();
        }
        let (size, begun) = (items.len(), Instant::now());
        (items, GroupLeader { write_queue: self, group, size, begun, outcome: None })
    }

    /// The number of items in the next group.
    pub(crate) fn waiting(&self) -> usize {
        self.lock().items.len()
    }

    fn lock(&self) -> MutexGuard<'_, QueueState<T, V>> {
        self.queue.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }
}

fn wait<'a, Q>(changed: &Condvar, queue: MutexGuard<'a, Q>) -> MutexGuard<'a, Q> {
    changed.wait(queue).unwrap_or_else(std::sync::PoisonError::into_inner)
}

/// Leadership of a group. Dropping it completes the group, even after a panic.
struct GroupLeader<'a, T, V> {
    write_queue: &'a WriteQueue<T, V>,
    group: Arc<WriteGroup<V>>,
    size: usize,
    begun: Instant,
    outcome: Option<Result<V>>,
}

impl<T, V> GroupLeader<'_, T, V> {
    fn end(mut self, outcome: Result<V>) {
        self.outcome = Some(outcome);
    }
}

impl<T, V> Drop for GroupLeader<'_, T, V> {
    fn drop(&mut self) {
        let mut queue = self.write_queue.lock();
        queue.is_led = false;
        let waiting = queue.items.len();
        queue.delay.record_end(self.size, waiting, self.begun.elapsed());
        let standing_by = queue.standing_by > 0;
        drop(queue);
        // Hand off first, so that the disk does not idle while the members are woken.
        if standing_by {
            self.write_queue.turn.notify_all();
        }
        let panicked = || Err(Error::Poisoned { why: "the writing thread panicked".to_owned() });
        self.group.end(self.outcome.take().unwrap_or_else(panicked));
    }
}

/// Delays a group until the expected threads have joined: the members of the previous group, and
/// those that were already waiting when it ended.
///
/// The delay is at most a quarter of the previous write's duration, or [`Self::LEAST`] if that is
/// longer. It backs off exponentially if the threads do not return in time.
pub(super) struct CommitDelay {
    expected: usize,
    pub(super) until: Instant,
    /// How many of the expected threads were already waiting.
    waited: usize,
    /// Consecutive delays that too few threads joined, and groups since the last delay.
    misses: u32,
    since: u32,
}

impl CommitDelay {
    /// The shortest delay. The operating system does not sleep for much less anyway.
    const LEAST: Duration = Duration::from_micros(50);
    /// Limits the backoff, so that one group in 64 is still delayed.
    const MISSES_MAX: u32 = 6;

    pub(super) fn new() -> Self {
        Self { expected: 0, until: Instant::now(), waited: 0, misses: 0, since: 0 }
    }

    /// Whether a group of `size` need not wait any longer.
    pub(super) fn is_complete(&self, size: usize) -> bool {
        size >= self.expected || is_over(self.until)
    }

    /// Cancels the delay of the next group.
    pub(super) const fn reset(&mut self) {
        self.expected = 0;
    }

    /// Records that a group of `size` ended after `took`, with `waiting` threads in the next one.
    pub(super) fn record_end(&mut self, size: usize, waiting: usize, took: Duration) {
        self.since += 1;
        if self.since < 1 << self.misses {
            self.expected = 0;
            return;
        }
        (self.since, self.expected, self.waited) = (0, size + waiting, waiting);
        self.until = Instant::now() + (took / 4).max(Self::LEAST);
    }

    /// Records that the next group starts with `size` members.
    pub(super) fn record_start(&mut self, size: usize) {
        if self.expected > 0 {
            let enough = (size - self.waited) * 2 >= self.expected - self.waited;
            self.misses = if enough { 0 } else { (self.misses + 1).min(Self::MISSES_MAX) };
        }
    }
}

impl<T, V> std::fmt::Debug for WriteQueue<T, V> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WriteQueue").field("waiting", &self.waiting()).finish_non_exhaustive()
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn the_commit_delay_backs_off_if_threads_do_not_return() {
        let mut delay = CommitDelay::new();
        let mut expects = |back: usize| {
            let group = |_: &u32| {
                delay.record_end(4, 4, Duration::from_millis(8));
                let expects = delay.expected > 0;
                delay.record_start(4 + back);
                expects
            };
            (0..640).filter(group).count()
        };
        assert_eq!(expects(4), 640, "they come back each time");
        assert!(expects(1) < 20);
        assert!(expects(2) > 570, "half of them are enough");
    }

    #[test]
    fn a_single_thread_is_never_delayed() {
        let write_queue = WriteQueue::new(1);
        for n in 0..10 {
            let (group, position) = write_queue.join((n, 1), |items| Ok(items[0]));
            assert!(matches!(group.outcome(), Ok(value) if (*value, position) == (n, 0)));
            assert_eq!(write_queue.lock().delay.expected, 1);
        }
    }
}
