//! Bounded worker pools for calls that would block an async runtime.
//!
//! All groups of a directory share two pools, so the thread count does not depend on the number of
//! groups, a long snapshot does not delay log writes, and a stalled disk does not affect other
//! disks. Threads start on demand and exit when their queue is empty.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt, io,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    thread,
};

use hardlog::{Log, LogId};

/// Threads per pool.
const THREADS_MAX: usize = 4;

static DIRECTORIES: Mutex<BTreeMap<LogId, Weak<Pools>>> = Mutex::new(BTreeMap::new());

/// Selects one of a directory's pools.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Pool {
    Log,
    Snapshot,
}

/// The pools of one directory.
#[derive(Default)]
pub(crate) struct Pools([Mutex<Queue>; 2]);

type Job = Box<dyn FnOnce() + Send>;

#[derive(Default)]
struct Queue {
    jobs: VecDeque<Job>,
    thread_count: usize,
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

    /// Queues a job. Fails only if the pool has no thread and cannot start one.
    pub(crate) fn submit(self: &Arc<Self>, pool: Pool, job: Job) -> io::Result<()> {
        let mut queue = self.queue(pool);
        if queue.thread_count < THREADS_MAX {
            let pools = Arc::clone(self);
            let builder = thread::Builder::new().name("hardlog-openraft".to_owned());
            match builder.spawn(move || pools.work(pool)) {
                Ok(_) => queue.thread_count += 1,
                Err(error) if queue.thread_count == 0 => return Err(error),
                Err(_) => {}
            }
        }
        queue.jobs.push_back(job);
        Ok(())
    }

    fn work(&self, pool: Pool) {
        loop {
            let mut queue = self.queue(pool);
            let Some(job) = queue.jobs.pop_front() else {
                queue.thread_count -= 1;
                return;
            };
            drop(queue);
            // Jobs run application code. A panic fails its own caller, but not the other groups.
            let _ = catch_unwind(AssertUnwindSafe(job));
        }
    }

    fn queue(&self, pool: Pool) -> MutexGuard<'_, Queue> {
        self.0[pool as usize].lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Pools {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pools").finish_non_exhaustive()
    }
}
