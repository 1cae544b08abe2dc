//! Writes the index files of sealed segments.

use std::{
    io,
    sync::{Arc, Mutex},
};

use crate::{
    core::{Core, Writer, registry::GroupVersions},
    cpu::yielding::yield_if_due,
    error::{Error, Result},
    failures::report,
    fs::{Dir, is_full, lock_unpoisoned as lock, paced::write_in_steps},
    group::index::{
        file::{IndexContents, SegmentIdentity},
        load::read_with_identity,
    },
    layout::{SegmentId, index_name},
    segment::Segment,
};

/// Queues and writes index files.
#[derive(Debug)]
pub(crate) struct IndexWriter {
    core: Arc<Core>,
    /// Held by [`Self::finish_rotations`], so that no call returns before the files are queued.
    finishing: Mutex<()>,
    queue: Mutex<Queue>,
    /// Held while a file is written, so that the record of its damage flag stays accurate.
    writing: Mutex<()>,
}

/// The index files that have yet to be written.
#[derive(Debug, Default)]
struct Queue {
    /// Changed only under the writer lock, so that none is newer than the active segment.
    rotations: Vec<UnfinishedRotation>,
    pending: Vec<PendingIndex>,
    /// The segments before this one are being deleted.
    oldest: SegmentId,
    /// The last attempt has failed, and no file was queued since.
    has_failed: bool,
    /// A file has found no space since [`IndexWriter::or_release`] last looked.
    lacks_space: bool,
}

/// A sealed segment, and the index of each group that wrote to it, starting with group 0.
#[derive(Debug)]
struct PendingIndex {
    segment: Arc<Segment>,
    contents: IndexContents,
}

/// The outcome of a rotation, from which the old segment's index can be computed later.
#[derive(Debug)]
pub(crate) struct UnfinishedRotation {
    /// The sealed segment, or `None` if the successor replaced it.
    pub(crate) sealed: Option<Arc<Segment>>,
    /// The versions at the sealed length of group 0, and of all groups that refer to the old segment.
    pub(crate) versions: GroupVersions,
}

impl UnfinishedRotation {
    /// Advances the groups to the `active` segment, and queues the sealed segment's index file.
    fn finish(self, active: &Segment, indexes: &IndexWriter) {
        // A group that stays idle then keeps no file open, and needs no further visit.
        let active = &Arc::new(active.detached());
        let mut pending = self.sealed.map(|segment| {
            let contents = IndexContents::new(segment.header.format, self.versions.len());
            PendingIndex { segment, contents }
        });
        for (log, version) in self.versions {
            yield_if_due();
            if let Some(PendingIndex { segment, contents }) = &mut pending {
                let index = version.sealed_index(segment);
                if log.number == 0 || !index.is_empty() {
                    contents.add(log.number, index);
                }
            }
            // Without this reference, the version can usually be advanced in place.
            drop(version);
            log.advance_to(active);
        }
        if let Some(PendingIndex { segment, contents }) = pending {
            indexes.enqueue(segment, contents);
        }
    }
}

impl IndexWriter {
    pub(crate) fn new(core: Arc<Core>) -> Self {
        Self {
            core,
            finishing: Mutex::default(),
            queue: Mutex::default(),
            writing: Mutex::default(),
        }
    }

    /// Records a rotation, and finishes it unless that can be left to the worker.
    pub(crate) fn record_rotation(&self, writer: &Writer, rotation: UnfinishedRotation) {
        lock(&self.queue).rotations.push(rotation);
        // With one group this is cheap, and on a full disk the old files must be closed right away.
        if writer.groups.count() == 1 || !self.core.options.background || writer.space.is_full() {
            let rotations = std::mem::take(&mut lock(&self.queue).rotations);
            for rotation in rotations {
                rotation.finish(writer.stream.active(), self);
            }
        }
    }

    /// Stops the worker at its next [`Self::finish_rotations`], until the result is dropped.
    #[cfg(test)]
    pub(crate) fn pause(&self) -> impl Sized {
        lock(&self.finishing)
    }

    /// After rotations, advances each group to the new active segment and queues the index files.
    /// With many groups this is too slow to do during the rotation, or under the writer lock.
    pub(crate) fn finish_rotations(&self) {
        let _finishing = lock(&self.finishing);
        let writer = self.core.writer();
        let rotations = std::mem::take(&mut lock(&self.queue).rotations);
        if rotations.is_empty() {
            return;
        }
        let active = Arc::clone(writer.stream.active());
        drop(writer);
        for rotation in rotations {
            rotation.finish(&active, self);
        }
    }

    /// Queues the index file of a sealed segment.
    pub(crate) fn enqueue(&self, segment: Arc<Segment>, contents: IndexContents) {
        let mut queue = lock(&self.queue);
        queue.pending.push(PendingIndex { segment, contents });
        queue.has_failed = false;
    }

    /// Whether another attempt to write the queued files should wait.
    pub(crate) fn has_failed(&self) -> bool {
        lock(&self.queue).has_failed
    }

    /// Forgets the segments before `oldest`, which are about to be deleted.
    pub(crate) fn discard_before(&self, oldest: SegmentId) {
        self.core.read_shared.damaged_segments.discard_before(oldest);
        let mut queue = lock(&self.queue);
        queue.oldest = queue.oldest.max(oldest);
        queue.pending.retain(|pending| pending.segment.id() >= oldest);
    }

    /// Runs `write`, and once more after deleting the files for future segments if that helps. The
    /// caller passes the `writer` if it holds that lock.
    pub(crate) fn or_release(
        &self,
        writer: Option<&mut Writer>,
        write: fn(&Self) -> Result<()>,
    ) -> Result<()> {
        let result = write(self);
        let release = |writer: &mut Writer| {
            writer.stream.health.check_poison().is_ok() && writer.space.file_pool.release_all()
        };
        let lacks_space = std::mem::take(&mut lock(&self.queue).lacks_space);
        let is_released =
            lacks_space && writer.map_or_else(|| release(&mut self.core.slow_writer()), release);
        if is_released { write(self) } else { result }
    }

    /// Writes the queued index files. A file that cannot be written stays queued, because a scan
    /// cannot replace it once its segment is damaged. After a failure, only the files of damaged
    /// segments are still attempted in this call.
    ///
    /// # Errors
    /// `Full` or `Io`, for a damaged segment.
    pub(crate) fn write_pending(&self) -> Result<()> {
        let _writing = lock(&self.writing);
        let queue = std::mem::take(&mut lock(&self.queue).pending);
        let mut result = Ok(());
        let mut skipped = Vec::new();
        let mut failed = Vec::new();
        for pending in queue {
            let PendingIndex { segment, contents } = &pending;
            if !failed.is_empty() && !self.core.read_shared.damaged_segments.contains(segment.id())
            {
                skipped.push(pending);
                continue;
            }
            let encode = |identity: &_| Ok(Some(contents.encode(identity)));
            match self.update(segment, encode) {
                Ok(true) => continue,
                Ok(false) => {}
                Err(e) => result = Err(e),
            }
            failed.push(pending);
        }
        // Check under the lock, so that the queue does not keep a deleted file open.
        let Queue { pending, oldest, has_failed, .. } = &mut *lock(&self.queue);
        *has_failed = !failed.is_empty();
        let remaining = skipped.into_iter().chain(failed);
        pending.extend(remaining.filter(|pending| pending.segment.id() >= *oldest));
        result
    }

    /// Sets the damage flag in the index files of segments with faulty entries. The flag stays after
    /// a refill, and is cleared once an open can scan the segment and read all of its live entries.
    ///
    /// # Errors
    /// As [`Self::write_pending`].
    pub(crate) fn update_flags(&self) -> Result<()> {
        let outdated = self.core.read_shared.damaged_segments.outdated_flags();
        if outdated.is_empty() {
            return Ok(());
        }
        let mut result = Ok(());
        for segment in self.core.sealed_segments() {
            if outdated.binary_search(&segment.id()).is_ok() {
                let _writing = lock(&self.writing);
                let encode =
                    |identity: &_| read_with_identity(&*self.core.fs, segment.id(), identity);
                result = result.and(self.update(&segment, encode).map(drop));
            }
        }
        result
    }

    /// Writes the index file that `encode` returns for the segment's current identity. After a
    /// failure, an outdated damage flag stays outdated, so that `update_flags` tries again. Returns
    /// false if the write failed and the segment is not damaged.
    fn update(
        &self,
        segment: &Segment,
        encode: impl FnOnce(&SegmentIdentity) -> Result<Option<Vec<u8>>>,
    ) -> Result<bool> {
        debug_assert!(
            self.writing.try_lock().is_err(),
            "an index file is written without the lock"
        );
        let Some(sealed) = segment.sealed() else { return Ok(true) };
        let damaged = &self.core.read_shared.damaged_segments;
        let is_damaged = damaged.contains(segment.id());
        let identity = SegmentIdentity::new(&segment.header, sealed.len, sealed.last_seq);
        let identity = if is_damaged { identity.damaged() } else { identity };
        let Some(bytes) = encode(&identity)? else { return Ok(true) };
        let mut written = self.write(segment, &bytes);
        if is_damaged {
            // DURABILITY: otherwise a power cut could restore the index file without the flag. If a
            // flag returns instead, the next open only reads the segment again.
            written = written.and_then(|()| self.core.fs.sync_dir(Dir::Root));
        }
        match written {
            Ok(()) => damaged.set_flagged(segment.id(), is_damaged),
            Err(e) if is_damaged => {
                let path = self.core.fs.file_path(Dir::Root, &index_name(segment.id()));
                return Err(Error::io("record damage in", path, e));
            }
            Err(ref e) => report(&*self.core.fs, "write index files", e),
        }
        Ok(written.is_ok())
    }

    fn write(&self, segment: &Segment, bytes: &[u8]) -> io::Result<()> {
        let name = index_name(segment.id());
        // There is rarely a leftover. If one stays, the creation fails.
        let _ = self.core.fs.unlink(Dir::Tmp, &name);
        let written = self.core.fs.create(Dir::Tmp, &name).and_then(|file| {
            if self.has_failed() {
                // If the disk is still nearly full, fail before anything is written.
                file.allocate(bytes.len() as u64)?;
            }
            write_in_steps(&*file, bytes, 0)?;
            // DURABILITY: a damaged segment may not be scannable. For any other, a torn or missing
            // index is rebuilt, and the sync only saves the next open that scan.
            file.sync()?;
            self.core.fs.rename((Dir::Tmp, &name), (Dir::Root, &name))
        });
        if let Err(e) = &written {
            lock(&self.queue).lacks_space |= is_full(e);
            // The first error is reported, and the next attempt removes a leftover.
            let _ = self.core.fs.unlink(Dir::Tmp, &name);
        } else if segment.is_unlinked() {
            // The segment was deleted before its index file existed. If the file stays, the next
            // open deletes it.
            let _ = self.core.fs.unlink(Dir::Root, &name);
        }
        written
    }
}
