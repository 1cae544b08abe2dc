//! The background worker: runs the tasks that no caller should have to wait for.
//!
//! The worker runs in rounds, and tries each task once per round. The tasks sync ahead, write idle
//! markers, maintain the ballast, preallocate files, write index files, look for
//! removed segments, release memory and reclaim space. One that fails does not stop the others.
//!
//! A blocking write never waits for a round, because it runs the steps that it needs itself.
//! `requests` runs them for `try_write`, which needs the worker only for a pass on a full disk.
//!
//! If `Options::background` is off, there is no worker, and a call that depends on a task runs that
//! task itself. Durability does not depend on any of these tasks.

use std::time::{Duration, Instant};

use crate::{
    core::reserve::SpaceReserve,
    cpu::yielding,
    error::{Error, Result},
    maintenance::index_files::IndexWriter,
    write::{Wal, reclaim::Pacer},
};

/// How often the worker audits the files. It looks for segments that another program has removed,
/// frees unused space, and repairs, recreates or grows the ballast files.
const AUDIT_INTERVAL: Duration = Duration::from_secs(1);

/// The longest time that the worker sleeps between two rounds of its tasks.
const SLEEP_MAX: Duration = Duration::from_millis(100);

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
}

/// The worker's thread.
pub(crate) fn run(wal: &Wal) {
    yielding::enable();
    let mut worker = Worker::new(Instant::now());
    while wal.worker_wake.wait(wal.options.idle_marker.min(SLEEP_MAX)) {
        worker.run_tasks(wal, Instant::now());
    }
    // Before exiting, write the index files of recently sealed segments, so that the next open need
    // not scan those segments. This is safe because the directory stays locked until this thread
    // has exited.
    wal.indexes.finish_rotations();
    wal.report("write index files", wal.indexes.write_pending());
}

impl Worker {
    pub(crate) fn new(now: Instant) -> Self {
        Self { writes: 0, written_at: now, audited_at: now, pacer: Pacer::default() }
    }

    /// Runs each task once. Reads no clock, so that tests can drive it.
    pub(crate) fn run_tasks(&mut self, wal: &Wal, now: Instant) {
        wal.requests.serve(now);
        if wal.health.check_poison().is_err() {
            return;
        }
        let writes = wal.write_count();
        if writes != self.writes {
            self.writes = writes;
            self.written_at = now;
        }
        if wal.writeback_wake.get().is_none() {
            wal.rotation.sync_ahead();
        }
        let is_idle = now - self.written_at >= wal.options.idle_marker;
        if is_idle {
            wal.report("write an idle marker", write_idle_marker(wal));
        }
        wal.indexes.finish_rotations();
        let audits = now - self.audited_at >= AUDIT_INTERVAL;
        if audits {
            self.audited_at = now;
            match wal.rotation.check_presence() {
                Err(Error::Poisoned { .. }) => return,
                result => wal.report("restore the active segment", result),
            }
            if wal.health.is_halted() {
                wal.report("replace the active segment", wal.rotator().resume());
            }
            wal.deleter.shorten_segments();
            wal.report("restock the ballast", wal.with_space(SpaceReserve::audit));
            wal.report("unblock try_write", wal.requests.retry_failures());
            wal.read_shared.neighbors.release_if_unused();
        }
        wal.preallocation.run(is_idle.then_some(self.writes));
        if audits || !wal.indexes.has_failed() {
            wal.report(
                "write index files",
                wal.indexes.or_release(None, IndexWriter::write_pending),
            );
        }
        if now - self.written_at >= CACHE_IDLE_TIME {
            let released = wal.writer().release_memory();
            drop(released);
        }
        wal.rotation.mark_damaged();
        wal.report("reclaim space", wal.reclaimer().reclaim_paced(&mut self.pacer, now));
    }
}

/// Writes a marker if the log has durable batches that no marker records.
fn write_idle_marker(wal: &Wal) -> Result<()> {
    let writer = wal.writer();
    let offsets = writer.stream.offsets();
    // A halted segment cannot be written.
    if writer.stream.health.is_halted() || offsets.durable() <= offsets.marker_seq() {
        return Ok(());
    }
    drop(writer);
    wal.write_marker().map(drop)
}
