//! Rotates a store with a large State while writes continue: a *staged* rotation.
//!
//! ```text
//!   7.wal       … batch │ marker ┃ batch │ batch │ marker │ batch │      still active
//!                  sealed length ┛ ╰───────────── tail ───────────╯
//!   tmp/8.wal   State at the sealed length │ marker │ the tail again │ marker
//! ```
//!
//! The rotation chooses the sealed length first. Steps of bounded length then write the State at
//! that point, and copy the tail that has grown meanwhile. Only the *commit* holds up writers: it
//! copies the rest of the tail, syncs and renames the file, and publishes a version for each group
//! that wrote in the tail.
//!
//! The successor is the file that a rotation at the sealed length, followed by the same writes,
//! would have produced. The tail therefore lies after its initial synced length, and keeps its
//! markers. Readers need no rule for it.
//!
//! The background worker runs the steps. A write that gets too far ahead of them helps or waits;
//! see `core::staged_tail`.
//!
//! INVARIANT: until the commit, the active segment and the published versions do not depend on the
//! staged file. An error, a full disk or another rotation only cancels the attempt.
//! INVARIANT: the file's name is created, renamed and deleted only under the writer lock.

mod commit;
mod file;
mod readers;
mod replay;
mod state;
mod steps;

use std::{
    sync::{
        Arc, Condvar, Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use self::{readers::TailReaders, steps::StagedRotation};
use super::Rotation;
use crate::{
    core::{Core, Writer, lock::if_free, staged_tail::StagedTail},
    error::Result,
    fs::lock_unpoisoned as lock,
    group::SpaceClass,
    layout::segment_name,
    segment::build::BlankFile,
    stream::stall::IoSlot,
};

/// A write that waits for another thread's step checks again after this time at the latest.
const WAIT_MAX: Duration = Duration::from_millis(10);
/// During bulk writes, the tail may take only the lead divided by this number.
const BULK_LEAD_DIVISOR: u64 = 4;

/// The state of staged rotations, beside the tail that the core records.
#[derive(Debug, Default)]
pub(super) struct Stager {
    /// Locked by the thread that runs a step.
    current: Mutex<Option<StagedRotation>>,
    /// Wakes the writes that wait for a step. They wait with the writer lock.
    step_ended: Condvar,
    /// Locked before the batch cache, and with no other lock but `current`.
    tail_readers: Mutex<TailReaders>,
    /// The last segment from which a rotation was started. A second attempt would probably fail
    /// too. This and the next field are accessed under the writer lock.
    attempted: AtomicU64,
    /// The segment that reclamation wants to seal before it is full.
    requested: AtomicU64,
}

impl Stager {
    /// Whether the active segment can be left with a staged rotation.
    fn can_stage(&self, writer: &Writer) -> bool {
        writer.stream.rotation_lead() > 0
            && self.attempted.load(Ordering::Relaxed) != writer.stream.active().id()
            && writer.allows_upkeep()
    }

    fn is_due(&self, writer: &Writer) -> bool {
        let is_requested = self.requested.load(Ordering::Relaxed) == writer.stream.active().id();
        (is_requested || writer.stream.is_in_rotation_lead()) && self.can_stage(writer)
    }
}

impl Writer {
    /// The tail of the staged rotation, unless nothing is left but to cancel it.
    pub(in crate::write) fn live_tail(&mut self) -> Option<&mut StagedTail> {
        if !self.allows_upkeep() || !self.space.file_pool.staged.exists() {
            // The pool releases the staged file when the disk needs its space.
            return None;
        }
        self.staged_tail.as_mut()
    }

    /// Stops recording the tail, and deletes the staged file.
    pub(super) fn cancel_staging(&mut self, core: &Core) {
        self.staged_tail = None;
        self.space.file_pool.staged.release(&*core.fs);
    }
}

impl Rotation {
    /// Whether a write would outrun the staged rotation, and has to [`Self::await_step`] first.
    #[inline(always)]
    pub(in crate::write) fn is_ahead_of_staging(&self, writer: &mut Writer) -> bool {
        if !writer.stream.is_in_rotation_lead() && writer.staged_tail.is_none() {
            return false;
        }
        let end = writer.stream.offsets().end();
        match writer.live_tail() {
            Some(tail) => !tail.admits(end),
            // The worker may be busy for longer than the rest of the segment lasts.
            None => self.stager.is_due(writer),
        }
    }

    /// Runs one step of the staged rotation, or waits for the thread that is running one.
    #[cold]
    pub(in crate::write) fn await_step(&self, writer: MutexGuard<'_, Writer>) {
        match if_free(self.stager.current.try_lock()) {
            Some(mut current) => {
                drop(writer);
                step(self, &mut current);
                self.core.worker_wake.now();
            }
            // Admission checks again, also after a timeout.
            None => drop(self.stager.step_ended.wait_timeout(writer, WAIT_MAX)),
        }
    }

    /// Runs one step of the staged rotation, if one is due. Returns whether more steps remain.
    pub(crate) fn step_rotation(&self) -> bool {
        step(self, &mut lock(&self.stager.current))
    }

    /// Cancels the staged rotation, and calls `stop` while no step or sync is running.
    pub(in crate::write) fn shut_down(&self, stop: impl FnOnce(&mut Writer)) {
        let mut current = lock(&self.stager.current);
        // Wait for a running sync: if it fails, it creates a segment, and that must not happen
        // after the directory lock is released.
        let _sync_guard = self.core.sync_lock();
        let mut writer = self.core.writer();
        // No step may write to the staged file after the directory is unlocked.
        writer.cancel_staging(&self.core);
        *current = None;
        stop(&mut writer);
    }

    /// Asks the worker for a staged rotation. Returns false if the rotation cannot be staged.
    pub(crate) fn request_staging(&self) -> bool {
        let mut writer = self.core.writer();
        self.stager.requested.store(writer.stream.active().id(), Ordering::Relaxed);
        self.core.worker_wake.now();
        self.stager.can_stage(&writer) || writer.live_tail().is_some()
    }

    /// Rotates to a segment whose State includes all batches so far, in steps if that is possible.
    ///
    /// # Errors
    /// `Io`, `Full`, `Poisoned`.
    pub(in crate::write) fn rotate_in_steps(&self, class: SpaceClass) -> Result<()> {
        // A rotation that has already started has an older State.
        while self.core.writer().staged_tail.is_some() && self.step_rotation() {}
        let writer = self.core.writer();
        let active = writer.stream.active().id();
        self.stager.requested.store(active, Ordering::Relaxed);
        drop(writer);
        while self.step_rotation() {}
        self.rotator().rotate_if_active(active, class)
    }
}

/// Starts a rotation if one is due, or runs its next step. Returns whether more steps remain.
fn step(rotation: &Rotation, current: &mut Option<StagedRotation>) -> bool {
    let core = rotation.core();
    let result = match current.take() {
        Some(staged) => staged.step(rotation),
        None => begin(core, &rotation.stager),
    };
    match result {
        Ok(staged) => *current = staged,
        Err(e) => core.report("prepare the next segment's State", Err(e)),
    }
    // After a panic in a step, the tail exists without a rotation too.
    if current.is_none() && core.writer().staged_tail.is_some() {
        core.slow_writer().cancel_staging(core);
    }
    rotation.stager.step_ended.notify_all();
    current.is_some()
}

/// Chooses the sealed length and takes a file for the successor, if a rotation is due.
fn begin(core: &Core, stager: &Stager) -> Result<Option<StagedRotation>> {
    if !stager.is_due(&core.writer()) {
        return Ok(None);
    }
    let mut writer = core.slow_writer();
    if !stager.is_due(&writer) {
        return Ok(None);
    }
    let old = Arc::clone(writer.stream.active());
    stager.attempted.store(old.id(), Ordering::Relaxed);
    // The markers in the tail list the writers since this one, which is right in both files.
    if !writer.write_marker(false)? {
        return Ok(None);
    }
    let _io = core.read_shared.pending_io.begin(IoSlot::Writer);
    let Writer { space, stream, staged_tail, .. } = &mut *writer;
    space.admit_new_file(stream, SpaceClass::Entries)?;
    // Only rotations use this name. The worker may at any time replace a file with the name of a
    // preallocated one.
    let name = segment_name(old.id() + 1);
    let blank = match space.file_pool.take() {
        Some(blank) => blank.renamed(&*core.fs, name)?,
        None => BlankFile::create(&*core.fs, name)?,
    };
    space.file_pool.staged.begin(&blank);
    let end = stream.offsets().end();
    let mut lead = stream.rotation_lead();
    if stream.has_bulk_writes() {
        // Such writers outrun the steps anyway, and a write in the tail costs several ordinary ones.
        lead /= BULK_LEAD_DIVISOR;
    }
    *staged_tail = Some(StagedTail::new(end, lead, space.layout(stream).overhead()));
    StagedRotation::new(core, &writer, blank).map(Some)
}

#[cfg(test)]
mod tests;
