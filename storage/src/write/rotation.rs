//! Switches to the next segment, the *successor*, which is built in `tmp/` and then renamed.
//!
//! ```text
//!   tmp/8.wal   header ×2 │ State at the seal │ copied tail │ marker │ zeros (segment reserve)
//!        │ sync ─▶ rename to 8.wal ─▶ sync the directory ─▶ ready for writes
//! ```
//!
//! The successor's header records the old segment's *sealed length*. Batches after that point, the
//! *tail*, are copied to the successor. In a normal rotation the tail is empty. After a failed
//! write or sync, and at open, the segment is sealed at the last durable batch that a failed
//! writeback cannot have damaged (see docs/format.md).
//!
//! If the old segment is nearly empty, an open copies all of it and deletes it, so that restarts do
//! not accumulate files. On a full disk, `standby` provides the file.
//!
//! Writes wait for a rotation, which takes at most three syncs unless the standby files grow. If they
//! were buffered instead, a failed rotation would require encoding all of them again. To keep that
//! pause short, a rotation updates only the groups that wrote in the tail. Any other group moves to
//! the new segment on its next write, or when the background worker reaches it.
//!
//! INVARIANT: a failure before the rename, or a rename that had no effect, leaves the old segment
//! unchanged. Once a rename may have taken effect, the old segment is never written again.
//! INVARIANT: after a failed write or sync, the active segment receives no new batch. The log
//! continues in a successor with a copy of all data not proven durable, or it is poisoned.

pub(super) mod create;
mod damage;
mod handover;
pub(crate) mod standby;
mod sync;
mod verify;

use std::sync::{Arc, MutexGuard};

use self::{
    create::{CreatedSegment, Rows, SegmentFactory, SuccessorPlan},
    handover::{GroupHandover, Handover, replay_tail},
};
use crate::{
    batch::Format,
    core::{Core, Writer, lock::SlowWriter},
    error::{Error, Result},
    fs::SyncPoint,
    group::SpaceClass,
    layout::{SegmentId, segment_name},
    maintenance::{
        delete::Deleter,
        index_files::{IndexWriter, UnfinishedRotation},
        presence::{PresenceCheck, is_detached, lost_segment},
    },
    metrics,
    options::Options,
    segment::{Segment, build::BlankFile},
    stream::{offsets::DurablePoint, stall::IoSlot},
};

/// The upper bound of [`replace_max`], whatever the segment reserve.
const REPLACE_MAX: u64 = 96 << 10;

/// The most bytes of batches that an open copies in order to replace the newest segment.
pub(crate) fn replace_max(options: &Options) -> u64 {
    // An empty segment is replaced in any case.
    if options.test_switches.never_carries { 0 } else { options.reserve().min(REPLACE_MAX) }
}

/// Owns the creation of segments, for a full, failed, lost or damaged active one.
#[derive(Debug)]
pub(crate) struct Rotation {
    core: Arc<Core>,
    deleter: Arc<Deleter>,
    pub(super) indexes: Arc<IndexWriter>,
    presence: PresenceCheck,
}

impl Rotation {
    pub(super) fn new(core: Arc<Core>, deleter: Arc<Deleter>, indexes: Arc<IndexWriter>) -> Self {
        Self { core, deleter, indexes, presence: PresenceCheck::default() }
    }

    pub(super) fn core(&self) -> &Core {
        &self.core
    }

    pub(super) fn deleter(&self) -> &Deleter {
        &self.deleter
    }

    /// Waits for a running sync or rotation, and takes the locks for a rotation.
    pub(crate) fn rotator(&self) -> Rotator<'_> {
        Rotator::new(self, self.core.sync_lock())
    }

    /// Looks for segments that another program has removed, and restores the active one.
    ///
    /// # Errors
    /// `Poisoned` if data is lost; `Full` or `Io` if the active segment cannot be restored now.
    pub(crate) fn check_presence(&self) -> Result<()> {
        if self.presence.run(&self.core)? { self.rotator().restore_if_detached() } else { Ok(()) }
    }
}

/// When the unused end of a newly sealed segment is freed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Shorten {
    Now,
    /// By the caller or the worker, without the locks, unless the disk is full.
    Later,
}

/// Creates successors. It holds the sync lock and the writer lock, so nothing else writes or syncs.
pub(crate) struct Rotator<'a> {
    rotation: &'a Rotation,
    core: &'a Core,
    writer: SlowWriter<'a>,
    _sync_guard: MutexGuard<'a, ()>,
    /// The successor's format.
    format: Format,
}

/// A successor that is durable under its final name, but not in use yet.
struct Successor {
    created: CreatedSegment,
    groups: GroupHandover,
    /// The oldest segment that the log needs once the successor is in use.
    oldest: SegmentId,
}

impl<'a> Rotator<'a> {
    fn new(rotation: &'a Rotation, sync_guard: MutexGuard<'a, ()>) -> Self {
        let core = rotation.core();
        let writer = core.slow_writer();
        let format = writer.format();
        Self { rotation, core, format, writer, _sync_guard: sync_guard }
    }

    pub(super) fn writer(&mut self) -> &mut Writer {
        &mut self.writer
    }

    /// Releases all locks but the writer's.
    pub(super) fn into_writer(self) -> MutexGuard<'a, Writer> {
        self.writer.into_writer()
    }

    /// Switches to a new segment, for a write of the given class.
    pub(crate) fn rotate(&mut self, class: SpaceClass) -> Result<()> {
        let _span = tracing::debug_span!("rotate", from = self.active().id()).entered();
        let stream = &mut self.writer.stream;
        stream.health.check_poison()?;
        if stream.health.is_halted() {
            return self.leave_failed_segment(class);
        }
        let started = std::time::Instant::now();
        let old = self.active().id();
        // DURABILITY: the successor's header will record that this whole segment is durable.
        self.sync(SyncPoint::Seal)?;
        if self.active().id() != old {
            return Ok(());
        }
        if self.is_detached() {
            return self.restore();
        }
        let offsets = self.writer.stream.offsets();
        let end = DurablePoint { end: offsets.end(), seq: offsets.seq() };
        self.switch(Handover::sealing(self.active(), end, Vec::new()), class)?;
        metrics::record(metrics::ROTATE_DURATION, started.elapsed());
        Ok(())
    }

    /// Makes all writes durable. If a write or the sync fails, it does so by switching to a new
    /// segment.
    pub(super) fn sync(&mut self, point: SyncPoint) -> Result<()> {
        let stream = &mut self.writer.stream;
        if stream.health.is_halted() || stream.end_syncs().is_err() {
            return self.replace_failed_segment();
        }
        if stream.offsets().is_dirty() {
            // DURABILITY: each caller documents the guarantee that relies on this call.
            if let Err(e) = self.core.sync_file(stream.active(), point) {
                return self.recover_from_failed_sync(&e);
            }
            let covered = stream.offsets().sync_coverage();
            let on_release = |writer: &mut Writer| self.rotation.deleter.schedule_deletion(writer);
            drop(self.core.record_sync(&mut self.writer, covered, on_release)?);
        }
        Ok(())
    }

    /// Rotates if `segment` is still active, so that concurrent callers create only one successor.
    pub(super) fn rotate_if_active(mut self, segment: SegmentId, class: SpaceClass) -> Result<()> {
        if self.active().id() == segment { self.rotate(class) } else { Ok(()) }
    }

    /// Rotates to a segment in the given format, unless the active one has it.
    ///
    /// # Errors
    /// `Full`, `Io`, `Poisoned`. The directory then keeps its format.
    pub(crate) fn upgrade(self, format: Format) -> Result<()> {
        if self.format == format {
            return Ok(());
        }
        Self { format, ..self }.rotate(SpaceClass::Vote)
    }

    /// Creates the segment that commits an open. If `replaces`, it replaces the newest segment, so
    /// that restarts do not accumulate small files.
    pub(crate) fn commit_open(mut self, replaces: bool) -> Result<()> {
        let replacement = replaces.then(|| self.replacement(u64::MAX)).flatten();
        self.switch(replacement.unwrap_or_else(|| self.after_failure()), SpaceClass::Vote)
    }

    /// Switches to a new segment after a failed write or sync, copying the tail from memory.
    fn replace_failed_segment(&mut self) -> Result<()> {
        self.writer.stream.health.check_poison()?;
        self.leave_failed_segment(SpaceClass::Vote)
    }

    /// Replaces the active segment after a failed sync. If a shortage prevents that, the batches
    /// stay in memory for the next attempt. Any other failure poisons the log.
    fn recover_from_failed_sync(&mut self, e: &Error) -> Result<()> {
        tracing::error!(error = %e, segment = self.active().id(), "sync failed");
        metrics::count(metrics::SYNC_FAILURES, 1);
        self.writer.stream.health.mark_unwritable(e.to_string());
        self.replace_failed_segment().inspect_err(|next| {
            if !next.is_shortage() {
                self.writer.stream.poison(format!("{e}; then {next}"));
            }
        })
    }

    /// Switches to a new segment if the active one is unwritable.
    pub(super) fn resume(mut self) -> Result<()> {
        if self.core.health.is_halted() { self.replace_failed_segment() } else { Ok(()) }
    }

    /// Restores the active segment if another program has deleted, replaced or truncated its file.
    fn restore_if_detached(mut self) -> Result<()> {
        self.writer.stream.health.check_poison()?;
        if self.is_detached() { self.restore() } else { Ok(()) }
    }

    fn active(&self) -> &Arc<Segment> {
        self.writer.stream.active()
    }

    fn is_detached(&self) -> bool {
        is_detached(&*self.core.fs, self.active(), self.writer.stream.offsets().durable_end())
    }

    /// Replaces an active segment that has lost its file. Poisons the log unless all of its batches
    /// are in memory and the directory still exists. After other errors, the next write retries.
    fn restore(&mut self) -> Result<()> {
        if let Some(replacement) = self.replacement(u64::MAX) {
            let path = self.active().path.display().to_string();
            tracing::error!(%path, "active segment was lost externally; rewriting it from memory");
            let why = format!("{path} was deleted, replaced or truncated by another program");
            self.writer.stream.health.mark_unwritable(why);
            match self.switch(replacement, SpaceClass::Reclaim) {
                Err(e) if e.is_not_found() => {}
                result => return result,
            }
        }
        Err(self.writer.stream.poison(lost_segment(&*self.core.fs, self.active().id())))
    }

    /// Switches away from an unwritable segment. It can be sealed only if its file still exists.
    fn leave_failed_segment(&mut self, class: SpaceClass) -> Result<()> {
        if self.is_detached() { self.restore() } else { self.switch(self.after_failure(), class) }
    }

    /// A handover that copies every batch which a failed writeback may have damaged.
    fn after_failure(&self) -> Handover {
        self.active().mark_suspect();
        let limit = self.writer.stream.offsets().sealable_end();
        let (sealed_at, tail) = self.writer.tail.since(limit);
        Handover::sealing(self.active(), sealed_at, tail)
    }

    /// A handover that replaces the active segment and copies all of its batches. None if they
    /// exceed `max` bytes or are not all in memory.
    fn replacement(&self, max: u64) -> Option<Handover> {
        let (sealed_at, tail) = self.writer.tail.all(max)?;
        Some(Handover { sealed_at, tail, predecessor: self.active().header.predecessor })
    }

    /// Creates the successor and switches to it.
    fn switch(&mut self, mut handover: Handover, class: SpaceClass) -> Result<()> {
        let core = self.core;
        core.health.check_poison()?;
        debug_assert!(
            !self.writer.space.is_using_standby() || self.replacement(u64::MAX).is_some(),
            "segment {} is a standby file, but some of its batches are not in memory",
            self.active().id()
        );
        let _io = core.read_shared.pending_io.begin(IoSlot::Writer);
        self.delete_if_full();
        let Writer { space, stream, .. } = &mut *self.writer;
        let admitted = space.admit_new_file(stream, class);
        let created = admitted.and_then(|()| self.create_in_free_space(&handover));
        let is_standby = matches!(created, Err(Error::Full { .. }));
        let successor = match created {
            Err(full) if is_standby => self.create_in_standby(&mut handover, class, full)?,
            created => created?,
        };
        let may_shrink = handover.seals(self.active());
        self.adopt(&handover, successor);
        let standby_used = is_standby.then(|| handover.tail_len());
        drop(handover);
        // Do not wait for the worker, because a series of I/O errors could fill the disk first.
        // Reclamation frees the space itself without the locks, since that can take long.
        let shorten = if class == SpaceClass::Reclaim { Shorten::Later } else { Shorten::Now };
        self.settle(shorten, standby_used, may_shrink);
        Ok(())
    }

    /// Restocks the ballast and frees what a switch has left unused. If the successor is a standby
    /// file, `standby_used` is the bytes of batches in it. `may_shrink` allows freeing all of the
    /// old segment after its sealed length.
    fn settle(&mut self, shorten: Shorten, standby_used: Option<u64>, may_shrink: bool) {
        let core = self.core;
        let Writer { space, stream, .. } = &mut *self.writer;
        let is_restocked = space.record_rotation(stream, standby_used);
        if !is_restocked && may_shrink && self.format.can_rewrite() {
            // Return the unused space of the sealed segment to the ballast. Otherwise each rotation
            // of a pass would waste the rest of a standby file.
            let sealed = stream.chain().iter().nth_back(1);
            self.rotation.deleter.shorten(sealed.map(|sealed| (Arc::clone(sealed), 0)));
            // `restock` records a lack of ballast, and is tried again later.
            let _ = space.restock(stream);
        }
        if shorten == Shorten::Now || self.writer.space.is_full() {
            // The two newest sealed segments are those whose unused space has just changed.
            let oversized = self.rotation.deleter.oversized(&self.writer, 2);
            self.rotation.deleter.shorten(oversized);
        }
        if !core.options.background {
            let writer = Some(&mut *self.writer);
            let written = self.rotation.indexes.or_release(writer, IndexWriter::write_pending);
            core.report("write index files", written);
        }
        // No sync may follow, and the tail can be much larger than `Options::recent_max`.
        drop(self.writer.evict());
        core.worker_wake.now();
    }

    /// Creates the successor in a preallocated, recycled or new file.
    fn create_in_free_space(&mut self, handover: &Handover) -> Result<Successor> {
        let blank = self.writer.space.file_pool.take();
        let mut successor = self.create(handover, blank, None);
        // A rename that may have taken effect has poisoned the log, and must not be repeated.
        if matches!(&successor, Err(e) if e.is_not_found())
            && self.core.health.check_poison().is_ok()
        {
            // Another program has deleted the preallocated file.
            successor = self.create(handover, None, None);
        }
        if matches!(successor, Err(Error::Full { .. })) && self.writer.space.file_pool.release_all()
        {
            successor = self.create(handover, None, None);
        }
        successor
    }

    /// Writes the successor; see [`SegmentFactory::create`] for `blank` and `room`.
    fn create(
        &mut self,
        handover: &Handover,
        blank: Option<BlankFile>,
        room: Option<u64>,
    ) -> Result<Successor> {
        let writer = &*self.writer;
        let old = Arc::clone(self.active());
        let id = old.id() + 1;
        // Keep the predecessor even if it has no live entries, because a repair falls back on it.
        // The exception is a successor that replaces the active segment on a full disk. A
        // replacement inherits the same predecessor, so keeping it would prevent its space from
        // ever being freed.
        let needs_space = writer.space.is_full() && !handover.seals(self.active());
        let kept = handover.predecessor.map(|predecessor| predecessor.id);
        let kept = kept.filter(|&id| id >= writer.retention.oldest() && !needs_space);
        let oldest = writer.groups.oldest_live(kept.unwrap_or(id));
        let last = handover.sealed_at.seq + handover.tail.len() as u64;
        self.check_successor(last, oldest)?;
        let groups = GroupHandover::new(writer, handover.sealed_at.seq);
        let rows = Rows {
            at_seal: Box::new(groups.rows_at_seal()),
            newest: Box::new(groups.newest_rows()),
        };
        let plan = SuccessorPlan {
            id,
            format: self.format,
            handover,
            old: Some(&old),
            shared: writer.groups.shared_state(oldest),
            batch_max_min: writer.stream.batch_max_min(),
            segment_len: writer.stream.segment_len(),
            // An open only allocates its segment, because the application may write little or nothing.
            needs_zeros: writer.stream.fills_active(0) && self.active().created_by_process,
        };
        let factory = SegmentFactory::of(self.core);
        let created = factory.create((&plan, rows), blank, room, Some(&mut self.writer))?;
        Ok(Successor { created, groups, oldest })
    }

    /// Checks that a successor whose `last` batch is given holds every batch that it proves
    /// durable, and that the `oldest` segment that it needs is not obsolete.
    fn check_successor(&self, last: u64, oldest: SegmentId) -> Result<()> {
        let Writer { stream, retention, .. } = &*self.writer;
        // A segment from an earlier process may have lost batches to corruption.
        stream
            .ensure(!self.active().created_by_process || last == stream.offsets().seq(), || {
                format!("the successor ends at batch {last}, but the log at {:?}", stream.offsets())
            })?;
        stream.ensure(oldest >= retention.oldest(), || {
            format!("the successor needs the obsolete segment {oldest}")
        })
    }

    /// Switches the writer and the readers to the successor, and deletes the obsolete files.
    fn adopt(&mut self, handover: &Handover, successor: Successor) {
        let Successor { created, groups, oldest } = successor;
        let CreatedSegment { segment, state_end, copied } = created;
        let old = Arc::clone(self.active());
        let end = segment.header.initial_synced_len;
        self.writer.stream.switch_segment(handover.sealed_at, Arc::clone(&segment), end);
        let tail = &mut self.writer.tail;
        tail.restart(DurablePoint { end: state_end, seq: handover.sealed_at.seq });
        // The groups that did not write in the tail leave the old segment later, at their next write
        // or through the background worker.
        replay_tail(&groups, (&segment, &copied), tail, oldest);
        let sealed = handover.seals(&old).then(|| Arc::clone(&old));
        if sealed.is_none() {
            self.retire(&old);
            if self.writer.last_written == old.id() {
                self.writer.last_written = segment.id();
            }
        }
        let versions = groups.users_of(&old);
        drop(groups);
        self.record_switch(UnfinishedRotation { sealed, versions }, oldest);
    }

    /// Records that the new active segment proves all batches durable, and needs the segments from
    /// `oldest` on.
    fn record_switch(&mut self, rotation: UnfinishedRotation, oldest: SegmentId) {
        let core = self.core;
        let writer = &mut *self.writer;
        let segment = Arc::clone(writer.stream.active());
        let last_seq = writer.stream.offsets().seq();
        core.watermark.advance(last_seq);
        // DURABILITY: the directory was synced for the successor's name. Trimmed files are renamed
        // under the writer lock, which has been held since, so that sync has covered them all.
        writer.space.file_pool.synced(segment.id());
        self.rotation.indexes.record_rotation(writer, rotation);
        writer.groups.advance_removed(&segment);
        writer.groups.record_marker(last_seq);
        writer.retention.record_rotation(oldest);
        self.rotation.deleter.schedule_deletion(writer);
        self.delete_if_full();
    }

    /// Deletes the obsolete segments now if the disk is full, because the successor and the ballast
    /// cannot wait for the worker to free space.
    fn delete_if_full(&mut self) {
        if self.writer.space.is_full() {
            self.rotation.deleter.delete_all(&mut self.writer);
        }
    }

    /// Recycles a replaced segment as a standby file, or deletes it.
    fn retire(&mut self, old: &Arc<Segment>) {
        let Writer { stream, space, .. } = &mut *self.writer;
        stream.remove_replaced(old.id());
        // DURABILITY: no directory sync: if the name reappears, the chain skips it and the next
        // open deletes it.
        let is_recycled = old.mark_unlinked().is_ok()
            && space.is_full()
            && space.ballast.recycle(&segment_name(old.id()), old.disk_len(), Some(old));
        if !is_recycled {
            self.rotation.deleter.delete_replaced(Arc::clone(old));
        }
    }
}
