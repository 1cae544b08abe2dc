//! Bounded worker pools for calls that would block an async runtime.
//!
//! All groups of a directory share three pools, so the thread count does not depend on the number
//! of groups, a long snapshot or a cold read does not delay log writes, and a stalled disk does not
//! affect other disks. Threads start on demand and exit when they have been idle for a while. The
//! last thread for writes stays, so that a process which has run out of threads can still write.
//!
//! On a fast disk, waking a thread takes a noticeable part of a commit. A writer with nothing else
//! to do therefore syncs by itself, and a job that is not urgent waits for a timeout.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt, io,
    mem::DropGuard,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, Weak},
    thread,
    time::{Duration, Instant},
};

use hardlog::{Log, LogId};

/// Threads per pool.
const THREADS_MAX: usize = 4;
/// The time for which a thread waits for another job.
const IDLE_TIME: Duration = Duration::from_secs(5);

static DIRECTORIES: Mutex<BTreeMap<LogId, Weak<Pools>>> = Mutex::new(BTreeMap::new());

/// Selects one of a directory's pools.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pool {
    Write,
    Read,
    Snapshot,
}

/// The pools of one directory. Once it is dropped, their threads finish the queued jobs and exit.
#[derive(Default)]
pub(crate) struct Pools([Arc<Queue>; 3]);

type Job = Box<dyn FnOnce() + Send>;

#[derive(Default)]
pub(crate) struct Queue {
    state: Mutex<QueueState>,
    wake: Condvar,
}

#[derive(Default)]
struct QueueState {
    jobs: VecDeque<Job>,
    /// Jobs with the times at which they are due, in that order.
    delayed: VecDeque<(Instant, Job)>,
    thread_count: usize,
    idle_count: usize,
    /// Whether a job from [`Pools::sync_next`] is queued or running.
    is_syncing: bool,
    is_closed: bool,
}

/// A place in the queue of a pool that has a thread.
pub(crate) struct Slot<'a> {
    state: MutexGuard<'a, QueueState>,
    wake: &'a Condvar,
}

impl Pools {
    pub(crate) fn of(log: &Log) -> Arc<Self> {
        let id = log.directory_id();
        let mut directories = DIRECTORIES.lock().unwrap_or_else(PoisonError::into_inner);
        directories.get(&id).and_then(Weak::upgrade).unwrap_or_else(|| {
            let pools = Arc::default();
            directories.retain(|_, pools| pools.strong_count() > 0);
            directories.insert(id, Arc::downgrade(&pools));
            pools
        })
    }

    /// Makes room for a job. Fails only if the pool has no thread and cannot start one.
    pub(crate) fn reserve(&self, pool: Pool) -> io::Result<Slot<'_>> {
        let queue = &self.0[pool as usize];
        let mut state = queue.lock();
        if state.idle_count <= state.jobs.len() && state.thread_count < THREADS_MAX {
            let own = Arc::clone(queue);
            let builder = thread::Builder::new().name("hardlog-openraft".to_owned());
            match builder.spawn(move || own.work(pool)) {
                Ok(_) => state.thread_count += 1,
                Err(error) if state.thread_count == 0 => return Err(error),
                Err(_) => {}
            }
        }
        Ok(Slot { state, wake: &queue.wake })
    }

    /// Lets the calling worker of [`Pool::Write`] run `sync` directly after its current job. Returns
    /// false if other jobs are waiting, or if another worker is syncing.
    pub(crate) fn sync_next(&self, sync: impl FnOnce(SyncTurn) + Send + 'static) -> bool {
        let queue = &self.0[Pool::Write as usize];
        let mut state = queue.lock();
        if state.is_syncing || !state.jobs.is_empty() {
            return false;
        }
        state.is_syncing = true;
        let turn = SyncTurn::new(Arc::clone(queue), |queue| queue.lock().is_syncing = false);
        state.jobs.push_back(Box::new(move || sync(turn)));
        true
    }
}

/// Lets another worker sync when it is dropped, even after a panic.
pub(crate) type SyncTurn = DropGuard<Arc<Queue>, fn(Arc<Queue>)>;

impl Slot<'_> {
    pub(crate) fn submit(mut self, job: impl FnOnce() + Send + 'static) {
        self.state.jobs.push_back(Box::new(job));
        let has_idle_thread = self.state.idle_count > 0;
        drop(self.state);
        if has_idle_thread {
            self.wake.notify_one();
        }
    }

    /// Like [`Self::submit`], but the job starts after `delay`. It is dropped if the pools are.
    pub(crate) fn submit_later(mut self, delay: Duration, job: impl FnOnce() + Send + 'static) {
        let due = Instant::now() + delay;
        let position = self.state.delayed.partition_point(|(other, _)| *other <= due);
        self.state.delayed.insert(position, (due, Box::new(job)));
        let changes_timeout = position == 0;
        drop(self.state);
        if changes_timeout {
            self.wake.notify_one();
        }
    }
}

impl Queue {
    fn work(&self, pool: Pool) {
        while let Some(job) = self.next_job(pool) {
            // Jobs run application code. A panic fails its own caller, but not the other groups.
            let _ = catch_unwind(AssertUnwindSafe(job));
        }
    }

    /// Waits for a job. `None` means that the calling thread has left the pool.
    fn next_job(&self, pool: Pool) -> Option<Job> {
        let mut state = self.lock();
        let mut has_timed_out = false;
        loop {
            let first_due = state.delayed.front().map(|(due, _)| *due);
            let delay = first_due.map(|due| due.saturating_duration_since(Instant::now()));
            if delay == Some(Duration::ZERO) {
                // It joins the other jobs, so that a busy pool cannot postpone it forever.
                let due = state.delayed.pop_front().map(|(_, job)| job);
                state.jobs.extend(due);
            }
            if let Some(job) = state.jobs.pop_front() {
                return Some(job);
            }
            let is_last_writer = pool == Pool::Write && state.thread_count == 1;
            if state.is_closed || (has_timed_out && delay.is_none() && !is_last_writer) {
                state.thread_count -= 1;
                return None;
            }
            state.idle_count += 1;
            let woken = self.wake.wait_timeout(state, delay.unwrap_or(IDLE_TIME));
            let (guard, timeout) = woken.unwrap_or_else(PoisonError::into_inner);
            state = guard;
            state.idle_count -= 1;
            has_timed_out = timeout.timed_out() && delay.is_none();
        }
    }

    fn lock(&self) -> MutexGuard<'_, QueueState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Pools {
    fn drop(&mut self) {
        for queue in &self.0 {
            queue.lock().is_closed = true;
            queue.wake.notify_all();
        }
    }
}

impl fmt::Debug for Pools {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pools").finish_non_exhaustive()
    }
}
