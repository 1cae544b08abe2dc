//! Rounds: many threads each bring one item, one of them writes for all, and all are woken at once.
//!
//! ```text
//!   a alone ─ leads ─▶ write(a) ─────────────╮
//!   b, c, d come meanwhile, and wait         ▼ nobody leads
//!   a again: all whom the round expects ─ leads ─▶ write(b, c, d, a) ─▶ one call wakes b, c and d
//! ```
//!
//! Whoever comes while nobody writes leads the round at once, with all that waits: a thread that runs
//! already, since on busy cores the disk would be idle until another one was woken. The first of a round
//! stands by, and leads it if nobody else does.
//!
//! Those who were just woken often come back at once. If the next round began without them, the threads
//! would split into two halves that wait for each other's writes. So a round expects them for a little
//! while, as long as that pays: see [`CommitDelay`].
//!
//! Above: `log::appender`, which says what a write is. Below: memory, at most one full round and the one
//! that is written.
//! INVARIANT: each round is written once, and one at a time. Everybody in it is told the same outcome,
//! also where its leader panics.

use std::time::{Duration, Instant};

use prim::{Arc, Condvar, Mutex, MutexGuard, OnceLock, is_over, wait_until};

use crate::error::{Error, Result};

/// The primitives, so that a model checker can put its own in their place.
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

    /// The time is over at any instant: loom knows none.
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

    /// What the standard one promises of `set` and `wait`.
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

/// What many threads have written together. `T` is what each brings, `V` what a written round is told.
pub(crate) struct WriteQueue<T, V> {
    /// Most that a round holds, unless its first item alone is more.
    max: u64,
    queue: Mutex<QueueState<T, V>>,
    /// Wakes those who stand by when a round has ended.
    turn: Condvar,
    /// Wakes those who found the next round full.
    room: Condvar,
}

struct QueueState<T, V> {
    /// A round is being written.
    is_led: bool,
    /// What waits for the next one, in order.
    items: Vec<T>,
    size: u64,
    next: Arc<WriteGroup<V>>,
    /// How many stand by, and how many wait for room.
    standing_by: usize,
    outside: usize,
    crowd: CommitDelay,
}

impl<T, V> QueueState<T, V> {
    /// Whether the next round need not wait for anybody.
    fn is_due(&self) -> bool {
        !self.is_led && self.crowd.is_complete(self.items.len())
    }

    fn is_next(&self, round: &Arc<WriteGroup<V>>) -> bool {
        Arc::ptr_eq(&self.next, round)
    }
}

/// A round, as those in it see it.
pub(crate) struct WriteGroup<V>(OnceLock<Result<V>>);

impl<V> Default for WriteGroup<V> {
    fn default() -> Self {
        Self(OnceLock::new())
    }
}

impl<V> WriteGroup<V> {
    /// Ends it, and wakes all who wait for that. Only once.
    pub(crate) fn end(&self, outcome: Result<V>) {
        let _ = self.0.set(outcome);
    }

    /// Blocks until the round has ended.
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
            outside: 0,
            crowd: CommitDelay::new(),
        };
        Self { max, queue: Mutex::new(queue), turn: Condvar::new(), room: Condvar::new() }
    }

    /// Brings an item of `size` to the next round, and writes that round if it is due. Returns the round,
    /// and the item's place in it.
    pub(crate) fn join(
        &self,
        (item, size): (T, u64),
        write: impl FnOnce(Vec<T>) -> Result<V>,
    ) -> (Arc<WriteGroup<V>>, usize) {
        let mut queue = self.lock();
        while !queue.items.is_empty() && queue.size + size > self.max {
            queue.outside += 1;
            queue = wait(&self.room, queue);
            queue.outside -= 1;
        }
        let place = queue.items.len();
        queue.items.push(item);
        queue.size += size;
        let round = Arc::clone(&queue.next);
        let mut leads = queue.is_due();
        if !leads && place == 0 {
            queue = self.stand_by(queue, &round);
            leads = queue.is_next(&round);
        }
        if leads {
            let (items, lead) = self.begin(queue);
            lead.end(write(items));
        }
        (round, place)
    }

    /// Waits until somebody else leads `round`, or the caller has to.
    fn stand_by<'a>(
        &'a self,
        mut queue: MutexGuard<'a, QueueState<T, V>>,
        round: &Arc<WriteGroup<V>>,
    ) -> MutexGuard<'a, QueueState<T, V>> {
        queue.standing_by += 1;
        while queue.is_next(round) && queue.is_led {
            queue = wait(&self.turn, queue);
        }
        if queue.is_next(round) && !queue.is_due() {
            let until = queue.crowd.until;
            let is_taken = |queue: &QueueState<T, V>| !queue.is_next(round);
            queue = wait_until((&self.queue, &self.turn), queue, until, is_taken);
        }
        queue.standing_by -= 1;
        queue
    }

    /// Closes the next round for those who come, and begins it.
    fn begin(
        &self,
        mut queue: MutexGuard<'_, QueueState<T, V>>,
    ) -> (Vec<T>, GroupLeader<'_, T, V>) {
        queue.is_led = true;
        queue.size = 0;
        // The next round is about as large.
        let room = Vec::with_capacity(queue.items.len());
        let items = std::mem::replace(&mut queue.items, room);
        let round = std::mem::take(&mut queue.next);
        queue.crowd.record_start(items.len());
        let outside = queue.outside > 0;
        drop(queue);
        if outside {
            self.room.notify_all();
        }
        let (size, begun) = (items.len(), Instant::now());
        (items, GroupLeader { rounds: self, round, size, begun, outcome: None })
    }

    /// How many items wait for the next round.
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

/// The lead of a round. Once it is dropped the round has ended, whatever became of its leader.
struct GroupLeader<'a, T, V> {
    rounds: &'a WriteQueue<T, V>,
    round: Arc<WriteGroup<V>>,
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
        let mut queue = self.rounds.lock();
        queue.is_led = false;
        let waiting = queue.items.len();
        queue.crowd.record_end(self.size, waiting, self.begun.elapsed());
        let standing_by = queue.standing_by > 0;
        drop(queue);
        // First, so that the disk never waits for the waking of the others.
        if standing_by {
            self.rounds.turn.notify_all();
        }
        let panicked = || Err(Error::Poisoned { why: "the thread that wrote panicked".to_owned() });
        self.round.end(self.outcome.take().unwrap_or_else(panicked));
    }
}

/// Whom the next round expects: those of the last one, who were just woken, and those who waited when it
/// ended.
///
/// They are expected for a quarter of the last write at most. Where the threads do something else between two
/// commits that is in vain, and becomes rare.
pub(super) struct CommitDelay {
    expected: usize,
    pub(super) until: Instant,
    /// How many of them waited already.
    waited: usize,
    /// Rounds in a row for which too few came, and rounds since the last one that expected anybody.
    in_vain: u32,
    since: u32,
}

impl CommitDelay {
    /// No thread sleeps for much less, whatever it asks for.
    const LEAST: Duration = Duration::from_micros(50);
    /// One round in 64 still tries.
    const IN_VAIN_MAX: u32 = 6;

    pub(super) fn new() -> Self {
        Self { expected: 0, until: Instant::now(), waited: 0, in_vain: 0, since: 0 }
    }

    /// Whether a round of `size` need not wait for anybody.
    pub(super) fn is_complete(&self, size: usize) -> bool {
        size >= self.expected || is_over(self.until)
    }

    /// The next round waits for nobody.
    pub(super) const fn reset(&mut self) {
        self.expected = 0;
    }

    /// A round of `size` has ended and `took` so long; `waiting` came meanwhile.
    pub(super) fn record_end(&mut self, size: usize, waiting: usize, took: Duration) {
        self.since += 1;
        if self.since < 1 << self.in_vain {
            self.expected = 0;
            return;
        }
        (self.since, self.expected, self.waited) = (0, size + waiting, waiting);
        self.until = Instant::now() + (took / 4).max(Self::LEAST);
    }

    /// The next round begins with `size`.
    pub(super) fn record_start(&mut self, size: usize) {
        if self.expected > 0 {
            let enough = (size - self.waited) * 2 >= self.expected - self.waited;
            self.in_vain = if enough { 0 } else { (self.in_vain + 1).min(Self::IN_VAIN_MAX) };
        }
    }
}

impl<T, V> std::fmt::Debug for WriteQueue<T, V> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Rounds").field("waiting", &self.waiting()).finish_non_exhaustive()
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn a_round_that_expects_others_in_vain_soon_does_so_rarely() {
        let mut crowd = CommitDelay::new();
        let mut expects = |back: usize| {
            let round = |_: &u32| {
                crowd.record_end(4, 4, Duration::from_millis(8));
                let expects = crowd.expected > 0;
                crowd.record_start(4 + back);
                expects
            };
            (0..640).filter(round).count()
        };
        assert_eq!(expects(4), 640, "they come back each time");
        assert!(expects(1) < 20);
        assert!(expects(2) > 570, "half of them are enough");
    }

    #[test]
    fn a_thread_alone_waits_for_nobody() {
        let rounds = WriteQueue::new(1);
        for n in 0..10 {
            let (round, place) = rounds.join((n, 1), |items| Ok(items[0]));
            assert!(matches!(round.outcome(), Ok(told) if (*told, place) == (n, 0)));
            assert_eq!(rounds.lock().crowd.expected, 1);
        }
    }
}
