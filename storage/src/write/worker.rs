//! The background worker: runs the tasks that no caller should have to wait for.
//!
//! Without `Options::background`, the calls that need a task run it. Durability depends on none of
//! them. The tasks are independent, so that a failing one cannot keep space from being reclaimed.

use std::{
    sync::Weak,
    time::{Duration, Instant},
};

use crate::{
    error::Result,
    segment::build::BlankFile,
    write::{Wal, reclaim::Pacer},
};

/// How often the ballast files are checked.
const AUDIT_INTERVAL: Duration = Duration::from_secs(1);

/// The worker's state between rounds.
#[derive(Debug)]
pub(crate) struct WorkerState {
    /// The number of writes so far, and when the worker first saw that number.
    writes: u64,
    written_at: Instant,
    audited_at: Instant,
    /// A partly zero-filled file for the next segment.
    next_file: Option<BlankFile>,
    pacer: Pacer,
}

impl WorkerState {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            writes: 0,
            written_at: now,
            audited_at: now,
            next_file: None,
            pacer: Pacer::default(),
        }
    }
}

/// The worker's thread.
pub(crate) fn run(wal: &Weak<Wal>) {
    let mut state = WorkerState::new(Instant::now());
    while let Some(wal) = wal.upgrade()
        && wal.wake.wait(wal.options.idle_marker.min(Duration::from_millis(100)))
    {
        wal.run_tasks(&mut state, Instant::now());
    }
    // Otherwise the next open would have to scan these segments. The directory is still locked.
    if let Some(wal) = wal.upgrade() {
        wal.finish_rotations();
        wal.write_pending_indexes();
    }
}

/// Logs a failed task. The next round retries it.
pub(super) fn report(task: &str, result: Result<()>) {
    if let Err(e) = result {
        tracing::debug!(task, error = %e, "a background task failed; retrying later");
    }
}

impl Wal {
    /// Runs each task once. Reads no clock, so that tests can drive it.
    pub(crate) fn run_tasks(&self, state: &mut WorkerState, now: Instant) {
        report("unblock try_write", self.unblock_writers());
        {
            let writer = self.writer();
            if writer.stream.check_poison().is_err() {
                return;
            }
            if writer.tasks.writes() != state.writes {
                (state.writes, state.written_at) = (writer.tasks.writes(), now);
            }
        }
        let is_idle = now - state.written_at >= self.options.idle_marker;
        report("sync or write an idle marker", self.sync_or_mark(is_idle));
        self.finish_rotations();
        if now - state.audited_at >= AUDIT_INTERVAL {
            state.audited_at = now;
            report("restock the ballast", self.audit_ballast());
        }
        self.preallocate(&mut state.next_file, is_idle.then_some(state.writes));
        self.write_pending_indexes();
        self.mark_damaged();
        report("reclaim space", self.reclaim_in_background(&mut state.pacer, now));
    }

    /// Runs the sync or rotation that `try_write` could not wait for.
    pub(super) fn unblock_writers(&self) -> Result<()> {
        let (sync, rotate) = self.writer().tasks.take_due();
        if sync {
            self.sync()?;
        }
        for (segment, need) in rotate {
            if let Err(e) = self.rotate_if_active(segment, need) {
                self.writer().tasks.rotation_errors.insert(need, e);
            }
        }
        Ok(())
    }

    /// Syncs if the write window is half full, or else writes a marker if the log is idle.
    fn sync_or_mark(&self, is_idle: bool) -> Result<()> {
        let mut writer = self.writer();
        let offsets = writer.stream.offsets();
        if writer.stream.halted().is_some() {
            Ok(())
        } else if offsets.unsynced() > self.options.write_window / 2 {
            drop(writer);
            self.sync()
        } else if is_idle && offsets.durable() > offsets.marker_seq() {
            self.marker(&mut writer)?;
            drop(writer);
            self.check_name()
        } else {
            Ok(())
        }
    }

    fn audit_ballast(&self) -> Result<()> {
        let mut writer = self.writer();
        writer.file_pool.ballast.audit();
        if writer.full.is_some() {
            self.resume_if_room(&mut writer);
            return Ok(());
        }
        self.restock(&mut writer)
    }

    /// Moves all groups to the active segment after rotations, and queues the index files. With
    /// many groups this is too slow to do during the rotation.
    pub(super) fn finish_rotations(&self) {
        /// Groups that are moved while the writer lock is held once.
        const STEP: usize = 64;
        let rotations = std::mem::take(&mut self.writer().tasks.rotations);
        if rotations.is_empty() {
            return;
        }
        let mut from = Some(0);
        while let Some(number) = from {
            from = self.writer().advance_groups(number, STEP);
        }
        drop(self.read_shared.recent().take_versions());
        for rotation in rotations {
            let sealed = rotation.into_pending_index();
            self.writer().tasks.unindexed.extend(sealed);
        }
    }
}
