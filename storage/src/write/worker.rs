//! The background worker: runs the tasks that no caller should have to wait for.
//!
//! The worker runs in rounds, and tries each task once per round. The tasks sync ahead, write idle
//! markers, maintain the ballast, preallocate files, write index files, look for
//! removed segments, release memory and reclaim space. One that fails does not stop the others.
//!
//! A blocking write never waits for a round, because it runs the steps that it needs itself.
//! `requests` runs them for `try_write`, which needs the worker only for a pass on a full disk.
//!
//! A round starts when the worker is woken, or at the earliest of these times:
//!
//! | While | The next round is |
//! |---|---|
//! | The log is being written, or reclamation has work left | After [`ROUND_INTERVAL`] |
//! | The last write is more recent than `Options::idle_marker` | When the idle marker is due |
//! | The log is open | At the next audit |
//!
//! Without the first, the worker *rests*, and the next write or sync wakes it. No other event has to:
//! an audit runs every task, so it also retries what has failed or had to wait, such as a deletion
//! during a backup.
//!
//! If `Options::background` is off, there is no worker. A call that depends on a task runs that task
//! itself, and `Log::reclaim` does the tidying. Durability does not depend on any of these tasks.

use std::time::{Duration, Instant};

use crate::{
    core::{reserve::SpaceReserve, wake::WaitEnd},
    cpu::yielding,
    error::{Error, Result},
    maintenance::index_files::IndexWriter,
    write::{Wal, reclaim::Pacer},
};

/// How often the worker audits the files. It looks for segments that another program has removed,
/// frees unused space, and repairs, recreates or grows the ballast files.
const AUDIT_INTERVAL: Duration = Duration::from_secs(1);

/// The longest time between two rounds while the worker does not rest.
const ROUND_INTERVAL: Duration = Duration::from_millis(100);

/// The memory of recent batches is freed once the log has not been written for this long.
const CACHE_IDLE_TIME: Duration = Duration::from_secs(2);

/// The worker's state between rounds.
#[derive(Debug)]
pub(crate) struct Worker {
    /// The number of writes so far, and when the worker first saw that number.
    writes: u64,
    written_at: Instant,
    audited_at: Instant,
    pacer: Pacer,
    /// The simulated time of a log without threads, which must behave deterministically.
    clock: Instant,
}

/// The worker's thread.
pub(crate) fn run(wal: &Wal) {
    yielding::enable();
    let mut worker = Worker::new(Instant::now());
    let mut pause = ROUND_INTERVAL;
    while wal.worker_wake.wait(pause) != WaitEnd::Stopped {
        pause = worker.run_tasks(wal, Instant::now());
    }
    // Before exiting, write the index files of recently sealed segments, so that the next open need
    // not scan those segments. This is safe because the directory stays locked until this thread
    // has exited.
    wal.indexes.finish_rotations();
    wal.report("write index files", wal.indexes.write_pending());
}

impl Worker {
    pub(crate) fn new(now: Instant) -> Self {
        Self { writes: 0, written_at: now, audited_at: now, pacer: Pacer::default(), clock: now }
    }

    /// Advances the simulated time, and returns it.
    pub(crate) fn advance_clock(&mut self, elapsed: Duration) -> Instant {
        self.clock += elapsed;
        self.clock
    }

    /// Runs each task once, and returns the time until the next round. Takes the time from its
    /// caller, so that tests can drive it.
    pub(crate) fn run_tasks(&mut self, wal: &Wal, now: Instant) -> Duration {
        wal.requests.serve(now);
        if wal.health.check_poison().is_err() {
            return Duration::MAX;
        }
        let mut writer = wal.writer();
        let has_writes = self.record_writes(writer.activity.write_count(), now);
        // This precedes the tasks, so that a write or sync which they miss causes another round.
        let may_rest = !has_writes && !self.pacer.has_work;
        writer.activity.is_worker_resting = may_rest;
        drop(writer);
        if !wal.request_thread.is_running() {
            wal.rotation.sync_ahead();
        }
        let until_idle = wal.options.idle_marker.saturating_sub(now - self.written_at);
        if until_idle.is_zero() && !wal.health.is_halted() && wal.writer().needs_idle_marker() {
            wal.report("write an idle marker", wal.write_marker().map(drop));
        }
        wal.indexes.finish_rotations();
        wal.preallocation.run(wal, until_idle.is_zero().then_some(self.writes));
        match self.tidy(wal, now) {
            Err(Error::Poisoned { .. }) => return Duration::MAX,
            result => wal.report("restore the active segment", result),
        }
        wal.report("reclaim space", wal.reclaimer().reclaim_paced(&mut self.pacer, now));
        if !may_rest || self.pacer.has_work {
            return ROUND_INTERVAL.min(wal.options.idle_marker);
        }
        let until_audit = AUDIT_INTERVAL.saturating_sub(now - self.audited_at);
        if until_idle.is_zero() { until_audit } else { until_audit.min(until_idle) }
    }

    /// `Log::reclaim` for a log without a worker. Each call counts as one [`AUDIT_INTERVAL`].
    pub(crate) fn reclaim(&mut self, wal: &Wal) -> Result<()> {
        let now = self.advance_clock(AUDIT_INTERVAL);
        if self.record_writes(wal.write_count(), now) {
            // The simulated time says nothing about the rate of these writes, so the log must not
            // count as quiet in this period.
            self.pacer.period = None;
        }
        self.tidy(wal, now)?;
        wal.reclaimer().reclaim(now)?;
        wal.report("reclaim space", wal.reclaimer().shrink(&mut self.pacer, now));
        Ok(())
    }

    /// Returns whether there were writes since the last call.
    fn record_writes(&mut self, count: u64, now: Instant) -> bool {
        let has_writes = std::mem::replace(&mut self.writes, count) != count;
        if has_writes {
            self.written_at = now;
        }
        has_writes
    }

    /// Checks the files, retries what has failed, and frees unused memory and descriptors.
    ///
    /// # Errors
    /// Those of the check for removed segments. Other failures are only reported.
    fn tidy(&mut self, wal: &Wal, now: Instant) -> Result<()> {
        let mut presence = Ok(());
        let audits = now - self.audited_at >= AUDIT_INTERVAL;
        if audits {
            self.audited_at = now;
            presence = wal.rotation.check_presence();
            if wal.health.check_poison().is_err() {
                return presence;
            }
            if wal.health.is_halted() {
                wal.report("replace the active segment", wal.rotator().resume());
            }
            wal.deleter.shorten_segments();
            wal.report("restock the ballast", wal.with_space(SpaceReserve::audit));
            wal.report("unblock try_write", wal.requests.retry_failures());
            wal.read_shared.neighbors.release_if_unused();
            wal.fs.close_idle();
            if wal.options.has_threads() {
                wal.scrubs.start_if_due(wal);
            }
        }
        if audits || !wal.indexes.has_failed() {
            let written = wal.indexes.or_release(None, IndexWriter::write_pending);
            wal.report("write index files", written);
        }
        let is_idle = now - self.written_at >= CACHE_IDLE_TIME;
        // Without a worker, this call may be the last one before a pause.
        if is_idle || !wal.options.background {
            let released = wal.writer().release_memory(is_idle);
            drop(released);
        }
        wal.rotation.mark_damaged();
        presence
    }
}
