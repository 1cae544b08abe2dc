//! Deletes the segments and index files that `group::retention` has declared obsolete.
//!
//! | Step | Locks | |
//! |---|---|---|
//! | 1. Wait | | The segment stays in the chain during a hold, and during a backup unless the disk is full |
//! | 2. Detach | Writer, `deleting` | It leaves the chain. Unless the disk is full, the file pool may take its file |
//! | 3. Unlink | `deleting` | Its names are removed. After a failure, the next deletion tries again |
//! | 4. Free | `deleting` | The file is emptied, because another process may have it open (`segment::deleted`) |
//!
//! A reader in this process delays step 4 until it has finished. Before a pass judges a full disk, it
//! waits briefly for that. The caller keeps the writer lock throughout only if there is no background
//! worker, or if a rotation needs the space.

pub(crate) mod old_snapshots;
mod shorten;

use std::{
    io::ErrorKind,
    ops::DerefMut,
    sync::{
        Arc, Mutex, RwLock, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use self::old_snapshots::ALL_GROUPS;
use crate::{
    core::{Core, Writer, registry::oldest_live},
    error::{Error, Result},
    failures::report,
    fs::{Dir, lock_unpoisoned as lock},
    layout::{PoolFile, index_name, segment_name},
    maintenance::{index_files::IndexWriter, leftovers::Leftovers},
    segment::{Segment, deleted::Pace},
    stream::stall::IoSlot,
};

/// A pass on a full disk waits this many times this long for the readers of deleted segments.
const CLOSE_WAITS: u32 = 1000;
const CLOSE_PAUSE: Duration = Duration::from_millis(1);

/// A segment that has left the chain, and may still have a reader.
#[derive(Debug)]
struct Unclosed {
    segment: Weak<Segment>,
    /// Outlives `segment` by the close, which takes long if it frees a large file.
    open: Weak<()>,
    was_awaited: bool,
}

/// Deletes obsolete segments and snapshots, and decides when deletions must wait.
#[derive(Debug)]
pub(crate) struct Deleter {
    core: Arc<Core>,
    indexes: Arc<IndexWriter>,
    leftovers: Arc<Leftovers>,
    /// Shared by the writes that mark an older snapshot, and exclusive while snapshots are deleted.
    late_marks: RwLock<()>,
    /// Deleted or recycled segments that a reader may still have open.
    unclosed: Mutex<Vec<Unclosed>>,
    /// Locked during each deletion. Has the segments that have left the chain but are not deleted.
    deleting: Mutex<Vec<Arc<Segment>>>,
    /// A segment has left the chain, and its space is not free yet.
    is_unlinking: AtomicBool,
    /// The segments before this one were found to have no live entries.
    checked_before: AtomicU64,
    /// Files are not deleted while a clone of this exists.
    holds: Arc<()>,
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
            is_unlinking: AtomicBool::new(false),
            checked_before: AtomicU64::new(0),
            holds: Arc::default(),
        }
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

    pub(crate) fn has_deletable_segment(&self) -> bool {
        let has_obsolete = has_obsolete(&self.core.writer());
        has_obsolete && !self.is_deferred(self.core.is_full())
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
        if self.has_deletable_segment() {
            self.check_ahead();
        }
        let mut len = 0;
        while continues(len)
            && self.has_deletable_segment()
            && let Some(deleted) = self.delete_next(self.core.slow_writer(), Pace::Steps)
        {
            len = deleted;
        }
    }

    /// Deletes all obsolete segments and snapshots now, and frees the unused space of the others.
    pub(crate) fn delete_obsolete(&self) {
        self.delete_segments(|_| true);
        self.delete_snapshots(ALL_GROUPS, || true);
        self.shorten_segments();
    }

    /// Waits until the deleted segments are closed, which frees their space. The scrubber or a read
    /// lets go at once. An iterator may not, so each segment is awaited only once and briefly.
    pub(crate) fn await_closes(&self) {
        let writer = self.core.writer();
        // The file of a recycled segment is deleted only if the pool releases it.
        let is_due =
            |it: &&mut Unclosed| !it.was_awaited && !writer.space.file_pool.has(&it.segment);
        let mut open = Vec::new();
        for unclosed in lock(&self.unclosed).iter_mut().filter(is_due) {
            unclosed.was_awaited = true;
            open.push(Weak::clone(&unclosed.open));
        }
        drop(writer);
        // A deletion during an unfinished rotation has left versions that refer to its segment.
        self.indexes.finish_rotations();
        let is_read = || open.iter().any(|file| file.strong_count() > 0);
        if self.core.options.has_threads() {
            (0..CLOSE_WAITS)
                .take_while(|_| is_read())
                .for_each(|_| std::thread::sleep(CLOSE_PAUSE));
        }
    }

    /// Deletes the files in `tmp/` that still have a reader. An iterator can outlive the log, and the
    /// next open would recycle its file. The caller still holds the directory lock.
    pub(crate) fn delete_spare_files_in_use(&self) {
        let writer = self.core.writer();
        let unclosed = lock(&self.unclosed);
        let has_reader =
            |it: &&Weak<Segment>| it.strong_count() > usize::from(writer.space.file_pool.has(it));
        let in_use = unclosed.iter().map(|it| &it.segment).filter(has_reader);
        let in_use: Vec<_> = in_use.filter_map(Weak::upgrade).collect();
        drop(unclosed);
        drop(writer);
        for segment in in_use {
            // DURABILITY: no sync, because no reader survives a crash.
            if let Err(e) = self.core.fs.unlink(Dir::Tmp, &PoolFile::Trimmed.name(segment.id()))
                && e.kind() != ErrorKind::NotFound
            {
                report(&*self.core.fs, "delete a segment", &e);
                // A CRC may not reveal that the file was overwritten, so its reads must fail.
                segment.verified.reject(0..u64::MAX);
            }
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
        if is_full { self.is_held() } else { self.is_held_or_pinned() }
    }

    pub(crate) fn is_held_or_pinned(&self) -> bool {
        self.is_held() || self.core.fs.is_pinned()
    }

    /// Whether the disk is full, but a segment is being deleted or is about to be. Deletions start
    /// under the writer lock, so a result of false stays valid while the caller holds that lock.
    #[inline(always)]
    pub(crate) fn is_freeing(&self, writer: &Writer) -> bool {
        writer.space.is_full()
            && (has_obsolete(writer) && !self.is_held()
                || self.is_unlinking.load(Ordering::Acquire))
    }

    /// Deletes a segment that its successor has replaced. That needs neither step 1 nor step 2.
    pub(crate) fn delete_replaced(&self, segment: Arc<Segment>) {
        self.unlink_and_free(segment, Pace::AtOnce, &mut lock(&self.deleting));
    }

    /// Whether a segment has left the chain, but could not be deleted.
    pub(crate) fn has_failed(&self) -> bool {
        !lock(&self.deleting).is_empty()
    }

    fn retry_failed(&self, is_full: bool) {
        let mut failed = lock(&self.deleting);
        if !failed.is_empty() && !self.is_deferred(is_full) {
            for segment in std::mem::take(&mut *failed) {
                self.unlink_and_free(segment, Pace::AtOnce, &mut failed);
            }
        }
    }

    /// Deletes all obsolete segments under the writer lock.
    pub(crate) fn delete_all(&self, writer: &mut Writer) {
        let _io = self.core.read_shared.pending_io.begin(IoSlot::Writer);
        self.retry_failed(writer.space.is_full());
        while self.delete_next(&mut *writer, Pace::AtOnce).is_some() {}
    }

    /// Takes the oldest segment through all steps if it is obsolete, and returns its length. Drops
    /// `writer` after step 2.
    fn delete_next(&self, mut writer: impl DerefMut<Target = Writer>, pace: Pace) -> Option<u64> {
        let io = self.core.read_shared.pending_io.begin(IoSlot::Writer);
        let mut failed = lock(&self.deleting);
        if !has_obsolete(&writer) || self.is_deferred(writer.space.is_full()) {
            return None;
        }
        // A failed check has poisoned the log, which reports it.
        self.check_oldest(&writer).ok()?;
        let Writer { stream, retention, tail, .. } = &mut *writer;
        // Space is freed only when a file is closed, so drop the versions that refer to the file.
        self.indexes.discard_before(retention.oldest());
        tail.release_before(retention.oldest());
        let segment = stream.pop_oldest();
        let len = segment.disk_len();
        let is_full = writer.space.is_full();
        let is_recycled =
            !is_full && segment.mark_unlinked().is_ok() && writer.file_pool().recycle(&segment);
        self.is_unlinking.store(true, Ordering::Release);
        drop((io, writer));
        if is_recycled {
            self.record_unlinked(&segment);
        } else {
            // The steps protect the syncs of writers, and a log that is being closed has none.
            let is_urgent = is_full || self.core.worker_wake.is_stopped();
            self.unlink_and_free(segment, if is_urgent { Pace::AtOnce } else { pace }, &mut failed);
        }
        self.is_unlinking.store(false, Ordering::Release);
        Some(len)
    }

    /// Steps 3 and 4.
    fn unlink_and_free(&self, segment: Arc<Segment>, pace: Pace, failed: &mut Vec<Arc<Segment>>) {
        let Core { fs, options, .. } = &*self.core;
        let file = segment.open_to_free(&**fs, options);
        if let Err(e) = self.unlink(&segment) {
            report(&**fs, "delete a segment", &e);
            return failed.push(segment);
        }
        self.record_unlinked(&segment);
        if let Some(Err(e)) = file.map(|file| segment.free(&**fs, options, file, pace)) {
            report(&**fs, "delete a segment", &e);
        }
    }

    fn unlink(&self, segment: &Segment) -> Result<()> {
        assert!(
            segment.sealed().is_some(),
            "segment {} is deleted before it has a durable successor",
            segment.id()
        );
        match segment.mark_unlinked() {
            Err(e) if !e.is_not_found() => return Err(e),
            _ => {}
        }
        match self.core.fs.unlink(Dir::Root, &segment_name(segment.id())) {
            Err(e) if e.kind() != ErrorKind::NotFound => Err(Error::io("delete", &segment.path, e)),
            _ => Ok(()),
        }
    }

    /// Deletes the index file of a segment that has lost its name, and watches for its readers.
    fn record_unlinked(&self, segment: &Arc<Segment>) {
        // DURABILITY: no directory sync: the next open deletes any file that the chain does not
        // include. For the same reason, an error does not matter.
        let _ = self.core.fs.unlink(Dir::Root, &index_name(segment.id()));
        let mut unclosed = lock(&self.unclosed);
        unclosed.retain(|earlier| earlier.open.strong_count() > 0);
        unclosed.push(Unclosed {
            segment: Arc::downgrade(segment),
            open: Arc::downgrade(&segment.closer.open),
            was_awaited: false,
        });
    }

    /// Visits the groups for [`Self::check_oldest`] without the writer lock. The result stays valid,
    /// because no entry moves to a sealed segment.
    fn check_ahead(&self) {
        let writer = self.core.writer();
        let active = writer.stream.active().id();
        if writer.stream.chain()[0].id() < self.checked_before.load(Ordering::Relaxed) {
            return;
        }
        let logs = Arc::clone(writer.groups.logs());
        drop(writer);
        self.checked_before.fetch_max(oldest_live(&logs, active), Ordering::Relaxed);
    }

    /// Checks that the oldest segment is sealed and has no live entries. That visits every group, but
    /// only once for all segments that are dead at the time.
    fn check_oldest(&self, writer: &Writer) -> Result<()> {
        let Writer { stream, groups, .. } = writer;
        let id = stream.chain()[0].id();
        if id >= self.checked_before.load(Ordering::Relaxed) {
            self.checked_before.store(groups.oldest_live(stream.active().id()), Ordering::Relaxed);
        }
        let is_dead = id < self.checked_before.load(Ordering::Relaxed);
        stream.ensure(is_dead && stream.chain()[0].sealed().is_some(), || {
            format!("segment {id} counts as obsolete, but the log still needs it")
        })
    }
}

/// Whether the chain starts with an obsolete segment.
fn has_obsolete(writer: &Writer) -> bool {
    writer.stream.chain()[0].id() < writer.retention.oldest()
}
