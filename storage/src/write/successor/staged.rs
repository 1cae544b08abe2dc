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
//! see `tail`.
//!
//! INVARIANT: until the commit, the active segment and the published versions do not depend on the
//! staged file. An error, a full disk or another rotation only cancels the attempt.
//! INVARIANT: the file's name is created, renamed and deleted only under the writer lock.

mod commit;
mod file;
pub(in crate::write) mod readers;
mod replay;
mod state;
pub(in crate::write) mod steps;
pub(in crate::write) mod tail;

use std::{
    sync::{Arc, MutexGuard},
    time::Duration,
};

use self::{steps::StagedRotation, tail::Tail};
use crate::{
    error::Result,
    group::SpaceClass,
    layout::{SegmentId, segment_name},
    segment::build::BlankFile,
    stream::stall::IoSlot,
    write::{Wait, Wal, Writer, if_free, lock, tasks::Step},
};

/// A write that waits for another thread's step checks again after this time at the latest.
const WAIT_MAX: Duration = Duration::from_millis(10);
/// During bulk writes, the tail may take only the lead divided by this number.
const BULK_LEAD_DIVISOR: u64 = 4;

/// The part of a staged rotation that the writer lock protects.
#[derive(Debug, Default)]
pub(in crate::write) struct Staging {
    /// Exists from the start of a rotation until its commit or cancellation.
    pub(in crate::write) tail: Option<Tail>,
    /// The last segment from which one was started. A second attempt would probably fail too.
    attempted: SegmentId,
    /// The segment that reclamation wants to seal before it is full.
    requested: SegmentId,
}

impl Writer {
    /// Whether a write would outrun the staged rotation, and has to [`Wal::await_step`] first.
    #[inline(always)]
    pub(in crate::write) fn is_ahead_of_staging(&mut self) -> bool {
        if !self.stream.is_in_rotation_lead() && self.staging.tail.is_none() {
            return false;
        }
        let end = self.stream.offsets().end();
        match self.live_tail() {
            Some(tail) => !tail.admits(end),
            // The worker may be busy for longer than the rest of the segment lasts.
            None => self.is_staging_due(),
        }
    }

    /// Whether the active segment can be left with a staged rotation.
    fn can_stage(&self) -> bool {
        self.stream.rotation_lead() > 0
            && self.staging.attempted != self.stream.active().id()
            && self.is_writable()
    }

    fn is_staging_due(&self) -> bool {
        let is_requested = self.staging.requested == self.stream.active().id();
        (is_requested || self.stream.is_in_rotation_lead()) && self.can_stage()
    }

    fn is_writable(&self) -> bool {
        !self.stream.health.is_halted() && !self.space.is_full()
    }

    /// The tail of the staged rotation, unless nothing is left but to cancel it.
    pub(in crate::write) fn live_tail(&mut self) -> Option<&mut Tail> {
        if !self.is_writable() || !self.space.file_pool.staged.exists() {
            // The pool releases the staged file when the disk needs its space.
            return None;
        }
        self.staging.tail.as_mut()
    }

    /// Stops recording the tail, and deletes the staged file.
    pub(in crate::write) fn cancel_staging(&mut self, wal: &Wal) {
        self.staging.tail = None;
        self.space.file_pool.staged.release(&*wal.fs);
    }
}

impl Wal {
    /// Runs one step of the staged rotation, or waits for the thread that is running one.
    ///
    /// # Errors
    /// `WouldBlock` with `Wait::No`.
    #[cold]
    pub(in crate::write) fn await_step(
        &self,
        mut writer: MutexGuard<'_, Writer>,
        wait: Wait,
    ) -> Result<()> {
        if wait == Wait::No {
            return Err(self.request(&mut writer, Step::Staging));
        }
        match if_free(self.stager.try_lock()) {
            Some(mut stager) => {
                drop(writer);
                step(self, &mut stager);
                self.worker_wake.now();
            }
            // The loop checks again, also after a timeout.
            None => drop(self.step_ended.wait_timeout(writer, WAIT_MAX)),
        }
        Ok(())
    }

    /// Runs one step of the staged rotation, if one is due. Returns whether more steps remain.
    pub(crate) fn step_rotation(&self) -> bool {
        step(self, &mut lock(&self.stager))
    }

    /// Asks the worker for a staged rotation. Returns false if the rotation cannot be staged.
    pub(crate) fn request_staging(&self) -> bool {
        let mut writer = self.writer();
        writer.staging.requested = writer.stream.active().id();
        self.worker_wake.now();
        writer.can_stage() || writer.live_tail().is_some()
    }

    /// Rotates to a segment whose State includes all batches so far, in steps if that is possible.
    ///
    /// # Errors
    /// `Io`, `Full`, `Poisoned`.
    pub(in crate::write) fn rotate_in_steps(&self, class: SpaceClass) -> Result<()> {
        // A rotation that has already started has an older State.
        while self.writer().staging.tail.is_some() && self.step_rotation() {}
        let mut writer = self.writer();
        let active = writer.stream.active().id();
        writer.staging.requested = active;
        drop(writer);
        while self.step_rotation() {}
        self.rotator().rotate_if_active(active, class)
    }
}

/// Starts a rotation if one is due, or runs its next step. Returns whether more steps remain.
fn step(wal: &Wal, stager: &mut Option<StagedRotation>) -> bool {
    let result = match stager.take() {
        Some(rotation) => rotation.step(wal),
        None => begin(wal),
    };
    match result {
        Ok(rotation) => *stager = rotation,
        Err(e) => wal.report("prepare the next segment's State", Err(e)),
    }
    // After a panic in a step, the tail exists without a rotation too.
    if stager.is_none() && wal.writer().staging.tail.is_some() {
        wal.slow_writer().cancel_staging(wal);
    }
    wal.step_ended.notify_all();
    stager.is_some()
}

/// Chooses the sealed length and takes a file for the successor, if a rotation is due.
fn begin(wal: &Wal) -> Result<Option<StagedRotation>> {
    if !wal.writer().is_staging_due() {
        return Ok(None);
    }
    let mut writer = wal.slow_writer();
    if !writer.is_staging_due() {
        return Ok(None);
    }
    let old = Arc::clone(writer.stream.active());
    writer.staging.attempted = old.id();
    // The markers in the tail list the writers since this one, which is right in both files.
    if !writer.write_marker()? {
        return Ok(None);
    }
    let _io = wal.read_shared.pending_io.begin(IoSlot::Writer);
    let Writer { space, stream, staging, .. } = &mut *writer;
    space.admit_new_file(stream, SpaceClass::Entries)?;
    // Only rotations use this name. The worker may at any time replace a file with the name of a
    // preallocated one.
    let name = segment_name(old.id() + 1);
    let blank = match space.file_pool.take() {
        Some(blank) => blank.renamed(&*wal.fs, name)?,
        None => BlankFile::create(&*wal.fs, name)?,
    };
    space.file_pool.staged.begin(&blank);
    let end = stream.offsets().end();
    let mut lead = stream.rotation_lead();
    if stream.has_bulk_writes() {
        // Such writers outrun the steps anyway, and a write in the tail costs several ordinary ones.
        lead /= BULK_LEAD_DIVISOR;
    }
    staging.tail = Some(Tail::new(end, lead, space.layout(stream).overhead()));
    StagedRotation::new(wal, &writer, blank).map(Some)
}

#[cfg(test)]
mod tests;
