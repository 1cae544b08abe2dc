//! Deletes the segments and index files that `group::retention` has declared obsolete.
//!
//! A segment is deleted in two steps, which hold the lock `deleting` from start to end:
//!
//! 1. [`Deleter::detach`], under the writer lock, checks that the oldest segment may be deleted, and
//!    takes it out of the chain. Unless the disk is full, the file pool may take its file.
//! 2. [`Deleter::delete`] removes its names, and empties the file because another process may have it
//!    open (`segment::deleted`). If the name stays, the next deletion tries again.
//!
//! The second step is slow, so the caller keeps the writer lock for it only if there is no background
//! worker, or if a rotation needs the space. A reader in this process delays the emptying (`readers`).
//!
//! INVARIANT: no obsolete segment is deleted during a hold, or during a backup unless the disk is full.

pub(crate) mod old_snapshots;
mod readers;
mod shorten;

use std::sync::{
    Arc, Mutex, MutexGuard, RwLock,
    atomic::{AtomicBool, Ordering},
};

use self::{old_snapshots::ALL_GROUPS, readers::Unclosed};
use crate::{
    core::{Core, Writer, registry::oldest_live},
    error::{Error, Result},
    failures::report,
    fs::{Dir, lock_unpoisoned as lock},
    layout::{SegmentId, index_name, segment_name},
    maintenance::{index_files::IndexWriter, leftovers::Leftovers},
    segment::{Segment, deleted::Pace},
    stream::stall::IoSlot,
};

/// Deletes obsolete segments and snapshots, and decides when deletions must wait.
#[derive(Debug)]
pub(crate) struct Deleter {
    core: Arc<Core>,
    indexes: Arc<IndexWriter>,
    leftovers: Arc<Leftovers>,
    /// Shared by the writes that mark an older snapshot, and exclusive while snapshots are deleted.
    late_marks: RwLock<()>,
    unclosed: Mutex<Vec<Unclosed>>,
    deleting: Mutex<Deletions>,
    /// Whether a [`Detached`] segment exists. Admission reads this, and must not wait for `deleting`.
    has_detached: AtomicBool,
    /// Files are not deleted while a clone of this exists.
    holds: Arc<()>,
}

#[derive(Debug, Default)]
struct Deletions {
    /// The segments that have left the chain, but still have their names.
    failed: Vec<Arc<Segment>>,
    /// The segments before this one were found to have no live entries. That stays true, because no
    /// entry moves to a sealed segment.
    dead_before: SegmentId,
}

/// A segment between the two steps.
struct Detached<'a> {
    segment: Arc<Segment>,
    is_recycled: bool,
    is_full: bool,
    deletions: MutexGuard<'a, Deletions>,
}

impl Deleter {
    pub(crate) fn new(
        core: Arc<Core>,
        indexes: Arc<IndexWriter>,
        leftovers: Arc<Leftovers>,
    ) -> Self {
        Self {
            core,
            indexes,
            leftovers,
            late_marks: RwLock::default(),
            unclosed: Mutex::default(),
            deleting: Mutex::default(),
            has_detached: AtomicBool::new(false),
            holds: Arc::default(),
        }
    }

    /// Waits for a running deletion, and defers all others until the result is dropped.
    pub(crate) fn hold(&self) -> Arc<()> {
        let _deleting = lock(&self.deleting);
        Arc::clone(&self.holds)
    }

    pub(crate) fn is_held(&self) -> bool {
        Arc::strong_count(&self.holds) > 1
    }

    /// Whether obsolete files must be kept for now. A backup's pin is ignored on a full disk, but a
    /// hold (`Groups::hold`) is not.
    pub(crate) fn is_deferred(&self, is_full: bool) -> bool {
        self.is_held() || !is_full && self.core.fs.is_pinned()
    }

    pub(crate) fn is_held_or_pinned(&self) -> bool {
        self.is_deferred(false)
    }

    pub(crate) fn has_deletable_segment(&self) -> bool {
        let has_obsolete = has_obsolete(&self.core.writer());
        has_obsolete && !self.is_deferred(self.core.is_full())
    }

    /// Whether the disk is full, but a segment is being deleted or is about to be. Deletions start
    /// under the writer lock, so a result of false stays valid while the caller holds that lock.
    #[inline(always)]
    pub(crate) fn is_freeing(&self, writer: &Writer) -> bool {
        writer.space.is_full()
            && (has_obsolete(writer) && !self.is_held()
                || self.has_detached.load(Ordering::Acquire))
    }

    /// Whether a segment has left the chain, but could not be deleted.
    pub(crate) fn has_failed(&self) -> bool {
        !lock(&self.deleting).failed.is_empty()
    }

    /// Has the background worker delete the files that have become obsolete, or deletes them if
    /// there is no worker.
    pub(crate) fn schedule_deletion(&self, writer: &mut Writer) {
        if self.core.options.background {
            return self.core.worker_wake.now();
        }
        self.delete_all(writer);
        self.delete_snapshots_locked(writer);
    }

    /// Deletes all obsolete segments under the writer lock.
    pub(crate) fn delete_all(&self, writer: &mut Writer) {
        let _io = self.core.read_shared.pending_io.begin(IoSlot::Writer);
        self.retry_failed(writer.space.is_full());
        while let Some(detached) = self.detach(writer) {
            self.delete(detached, Pace::AtOnce);
        }
    }

    /// Deletes obsolete segments without holding the writer lock. `continues` is called with 0, and
    /// then with the length of each deleted segment, until it returns false.
    pub(crate) fn delete_segments(&self, mut continues: impl FnMut(u64) -> bool) {
        // The versions of an unfinished rotation would keep the deleted files open.
        self.indexes.finish_rotations();
        self.retry_failed(self.core.is_full());
        if !self.leftovers.is_empty() {
            // DURABILITY: an open may delete segments only once its own segment is durable.
            let is_committed = self.core.writer().stream.active().created_by_process;
            self.leftovers.delete(is_committed && !self.is_deferred(self.core.is_full()));
        }
        let mut len = 0;
        while continues(len) && self.has_deletable_segment() {
            self.find_dead_segments();
            // The writer lock is released at the end of this statement.
            let Some(detached) = self.detach(&mut self.core.slow_writer()) else { break };
            len = detached.segment.disk_len();
            self.delete(detached, Pace::Steps);
        }
    }

    /// Deletes all obsolete segments and snapshots now, and frees the unused space of the others.
    pub(crate) fn delete_obsolete(&self) {
        self.delete_segments(|_| true);
        self.delete_snapshots(ALL_GROUPS, || true);
        self.shorten_segments();
    }

    /// Deletes a segment that its successor has replaced, and that has therefore left the chain.
    pub(crate) fn delete_replaced(&self, segment: Arc<Segment>) {
        self.unlink_and_free(segment, Pace::AtOnce, &mut lock(&self.deleting));
    }

    fn retry_failed(&self, is_full: bool) {
        let mut deletions = lock(&self.deleting);
        if !deletions.failed.is_empty() && !self.is_deferred(is_full) {
            for segment in std::mem::take(&mut deletions.failed) {
                self.unlink_and_free(segment, Pace::AtOnce, &mut deletions);
            }
        }
    }

    /// Spares [`Self::detach`] the visit of every group under the writer lock.
    fn find_dead_segments(&self) {
        let dead_before = lock(&self.deleting).dead_before;
        let writer = self.core.writer();
        if writer.stream.chain()[0].id() >= dead_before {
            let active = writer.stream.active().id();
            let logs = Arc::clone(writer.groups.logs());
            drop(writer);
            let oldest_live = oldest_live(&logs, active);
            lock(&self.deleting).dead_before = oldest_live;
        }
    }

    /// The first step. Returns `None` unless the oldest segment may be deleted now.
    fn detach(&self, writer: &mut Writer) -> Option<Detached<'_>> {
        let _io = self.core.read_shared.pending_io.begin(IoSlot::Writer);
        let mut deletions = lock(&self.deleting);
        let is_full = writer.space.is_full();
        if !has_obsolete(writer) || self.is_deferred(is_full) {
            return None;
        }
        let Writer { stream, groups, retention, tail, .. } = &mut *writer;
        let id = stream.chain()[0].id();
        if id >= deletions.dead_before {
            deletions.dead_before = groups.oldest_live(stream.active().id());
        }
        let is_dead = id < deletions.dead_before && stream.chain()[0].sealed().is_some();
        let why = || format!("segment {id} counts as obsolete, but the log still needs it");
        // A failed check has poisoned the log, which reports it.
        stream.ensure(is_dead, why).ok()?;
        // Space is freed only when a file is closed, so drop the versions that refer to the file.
        self.indexes.discard_before(retention.oldest());
        tail.release_before(retention.oldest());
        let segment = stream.pop_oldest();
        let is_recycled =
            !is_full && segment.mark_unlinked().is_ok() && writer.file_pool().recycle(&segment);
        self.has_detached.store(true, Ordering::Release);
        Some(Detached { segment, is_recycled, is_full, deletions })
    }

    /// The second step.
    fn delete(&self, detached: Detached<'_>, pace: Pace) {
        let Detached { segment, is_recycled, is_full, mut deletions } = detached;
        if is_recycled {
            self.record_unlinked(&segment);
            // The pool can reuse the file only once it has the last reference.
            drop(segment);
        } else {
            // The pace protects the syncs of writers, which need the space or have stopped.
            let is_urgent = is_full || self.core.worker_wake.is_stopped();
            let pace = if is_urgent { Pace::AtOnce } else { pace };
            self.unlink_and_free(segment, pace, &mut deletions);
        }
        self.has_detached.store(false, Ordering::Release);
    }

    fn unlink_and_free(&self, segment: Arc<Segment>, pace: Pace, deletions: &mut Deletions) {
        let Core { fs, options, .. } = &*self.core;
        let file = segment.open_to_free(&**fs, options);
        if let Err(e) = self.unlink(&segment) {
            report(&**fs, "delete a segment", &e);
            return deletions.failed.push(segment);
        }
        self.record_unlinked(&segment);
        if let Some(Err(e)) = file.map(|file| segment.free(&**fs, options, file, pace)) {
            report(&**fs, "delete a segment", &e);
        }
    }

    /// Removes the name of a segment. One that is already missing is no error.
    fn unlink(&self, segment: &Segment) -> Result<()> {
        let id = segment.id();
        assert!(segment.sealed().is_some(), "segment {id} is deleted without a durable successor");
        let unless_missing = |e: Error| if e.is_not_found() { Ok(()) } else { Err(e) };
        segment.mark_unlinked().or_else(unless_missing)?;
        let unlinked = self.core.fs.unlink(Dir::Root, &segment_name(id));
        unlinked.or_else(|e| unless_missing(Error::io("delete", &segment.path, e)))
    }

    /// Deletes the index file of a segment that has lost its name, and watches for its readers.
    fn record_unlinked(&self, segment: &Arc<Segment>) {
        // DURABILITY: no directory sync: the next open deletes any file that the chain does not
        // include. For the same reason, an error does not matter.
        let _ = self.core.fs.unlink(Dir::Root, &index_name(segment.id()));
        self.watch_readers(segment);
    }
}

/// Whether the chain starts with an obsolete segment.
fn has_obsolete(writer: &Writer) -> bool {
    writer.stream.chain()[0].id() < writer.retention.oldest()
}
