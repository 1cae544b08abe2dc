//! The background worker's preallocation: zero-fills ahead of the writer, and prepares or recycles
//! the file for the next segment.

use std::sync::Arc;

use crate::{
    batch::end_mark::untouched_from,
    error::{Error, Result},
    fs::{Dir, SyncPoint},
    group::SpaceClass,
    layout::segment_name,
    segment::{FILL_STEP, build::BlankFile, fill, page_checksums::PageChecksums},
    stream::file_pool::reuse,
    write::{Wal, worker::report},
};

/// With a backlog of at least this many bytes, the worker zero-fills and syncs this much at a time.
/// A sync of batches may have to wait for one such step.
const FILL_LEN: u64 = 256 << 10;
/// From this backlog on, the step is [`FILL_LEN_MAX`], so that the file is complete before a fast
/// writer needs it.
const FAR_AHEAD_LEN: u64 = 8 << 20;
const FILL_LEN_MAX: u64 = 1 << 20;

/// The next zero-fill step for a backlog of `due` bytes, and whether to sync after it. An `idle`
/// log avoids the largest step, so that a writer that resumes is not delayed by it.
const fn fill_amount(due: u64, idle: bool) -> (u64, bool) {
    if due < FILL_LEN {
        (FILL_STEP, false)
    } else if due < FAR_AHEAD_LEN || idle {
        (FILL_LEN, true)
    } else {
        (FILL_LEN_MAX, true)
    }
}

impl Wal {
    /// Runs all preallocation tasks. `partial` is the unfinished file for the next segment. If the
    /// log is idle, `idle_after` is the number of writes so far.
    pub(super) fn preallocate(&self, partial: &mut Option<BlankFile>, idle_after: Option<u64>) {
        if self.writer().full.is_some() {
            if let Some(unused) = partial.take() {
                // DURABILITY: no sync: the next open deletes leftovers in tmp/.
                let _ = self.fs.unlink(Dir::Tmp, &unused.name);
            }
            return;
        }
        if self.writer().stream.halted().is_some() {
            return;
        }
        report("zero-fill the active segment", self.fill_ahead());
        report("recycle a segment", self.recycle_trimmed(partial));
        // The tasks above can take long enough for the writer to resume.
        let is_idle = idle_after == Some(self.writer().tasks.writes());
        report("preallocate the next segment", self.prepare_next_file(partial, is_idle));
        report("checksum a recycled segment", self.checksum_active());
    }

    fn fill_ahead(&self) -> Result<()> {
        loop {
            let (segment, offset, ahead) = {
                let stream = &self.writer().stream;
                (Arc::clone(stream.active()), stream.offsets().end(), stream.zero_fill_len())
            };
            let (size, from) = (self.options.segment_size, segment.preallocated_len());
            if from >= size.min(offset + ahead) || self.wake.is_stopped() {
                return Ok(());
            }
            // Steps grow with the segment, so that fewer syncs have to flush zeros.
            segment.fill_step(size, (ahead / 4).max(FILL_STEP))?;
            // DURABILITY: only a hint that shortens the next sync of batches.
            segment.file.write_back(from, segment.preallocated_len() - from);
        }
    }

    /// Prepares the next file from a trimmed segment, if there is one, to avoid zero-filling.
    fn recycle_trimmed(&self, partial: &mut Option<BlankFile>) -> Result<()> {
        let newest = {
            let writer = self.writer();
            writer.file_pool.wants_sync(writer.stream.active().id())
        };
        if let Some(newest) = newest {
            // DURABILITY: the removal of the old names, before the files are overwritten.
            if self.options.omit_sync != Some(SyncPoint::LostName) {
                self.fs.sync_dir(Dir::Root).map_err(|e| Error::io("sync", self.root(), e))?;
            }
            self.writer().file_pool.synced(newest);
        }
        if self.writer().file_pool.is_ready() || partial.as_ref().is_some_and(|next| next.recycled)
        {
            return Ok(());
        }
        let Some(mut blank) = reuse(&*self.fs, || self.writer().take_recyclable()) else {
            return Ok(());
        };
        if let Some(next) = partial.take() {
            // DURABILITY: no sync: nothing relies on a name in tmp/.
            let _ = self.fs.unlink(Dir::Tmp, &next.name);
        }
        if let Err(e) = blank.read_page_checksums(&*self.fs, |read| self.keep_reading(read)) {
            let _ = self.fs.unlink(Dir::Tmp, &blank.name);
            return Err(e);
        }
        if blank.len >= self.options.segment_size {
            self.writer().file_pool.put(blank);
        } else {
            *partial = Some(blank);
        }
        Ok(())
    }

    /// Computes the checksums of the stale pages after the write offset, if the active segment is a
    /// recycled file that has not been read yet.
    fn checksum_active(&self) -> Result<()> {
        let (segment, end) = {
            let stream = &self.writer().stream;
            (Arc::clone(stream.active()), stream.offsets().end())
        };
        if !segment.header.recycled || segment.page_checksums.get().is_some() {
            return Ok(());
        }
        // The writer continues meanwhile. End marks never cover the pages that it overwrites.
        let from = untouched_from(end);
        let read = segment.file.len();
        let read = read.and_then(|len| {
            PageChecksums::read(&*segment.file, from, len, |read| self.keep_reading(read))
        });
        match read {
            Ok(sums) => {
                sums.and_then(|sums| segment.page_checksums.set(Arc::new(sums)).err());
                Ok(())
            }
            Err(e) => {
                // The next open would fail on the same unreadable page.
                let e = Error::io("read", &segment.path, e);
                tracing::error!(error = %e, "failed to read the active segment; rotating");
                {
                    let mut writer = self.writer();
                    if writer.stream.active().id() != segment.id() {
                        return Ok(());
                    }
                    writer.stream.mark_unwritable(e.to_string());
                }
                self.rotate(SpaceClass::Reclaim)
            }
        }
    }

    /// Runs urgent tasks during a long read. Returns false if the worker should stop.
    fn keep_reading(&self, read: u64) -> bool {
        if read % (4 << 20) < 256 << 10 {
            report("unblock try_write", self.unblock_writers());
            report("zero-fill the active segment", self.fill_ahead());
        }
        !self.wake.is_stopped()
    }

    /// Zero-fills the file for the next rotation in step with the writer. It starts when three
    /// eighths of the active segment are used, and finishes at seven eighths or when the log is
    /// idle. Dirty pages delay the writer's next sync, so each step is small and is written back
    /// immediately.
    fn prepare_next_file(&self, partial: &mut Option<BlankFile>, idle: bool) -> Result<()> {
        let Some(due) = self.next_file_due(idle) else { return Ok(()) };
        let mut next = match partial.take() {
            Some(next) => next,
            None => self.begin_next_file()?,
        };
        let len = self.options.segment_size;
        while next.len < due && !self.wake.is_stopped() {
            let (step, is_late) = fill_amount(due - next.len, idle);
            let to = len.min(next.len + step);
            let filled = fill(&*next.file, next.len, to).and_then(|()| {
                next.file.write_back(next.len, to - next.len);
                // DURABILITY: for performance only: the zeros reach the disk before batches replace
                // them, and a sync of batches waits for at most one step.
                if is_late || to == len { next.file.sync() } else { Ok(()) }
            });
            if let Err(e) = filled {
                let _ = self.fs.unlink(Dir::Tmp, &next.name);
                let path = self.root().join(Dir::Tmp.name()).join(&next.name);
                return Err(Error::io("prepare", path, e));
            }
            next.len = to;
        }
        if next.len >= len {
            self.writer().file_pool.put(next);
        } else {
            *partial = Some(next);
        }
        Ok(())
    }

    /// How much of the next file should be zero-filled by now, or `None` if no work is due.
    fn next_file_due(&self, idle: bool) -> Option<u64> {
        let writer = self.writer();
        let size = self.options.segment_size;
        // A mostly empty segment needs no successor yet.
        let room = size - self.options.reserve();
        let used = writer
            .stream
            .offsets()
            .end()
            .checked_sub(3 * room / 8)
            // Skip zero-filling when syncs are large: it writes every byte twice.
            .filter(|_| {
                !writer.file_pool.is_ready() && (idle || !writer.stream.has_large_syncs())
            })?;
        Some(if idle { size } else { (2 * used * size / room).min(size) })
    }

    /// Creates and allocates the file for the next segment in `tmp/`.
    fn begin_next_file(&self) -> Result<BlankFile> {
        let name = format!("spare-{}", segment_name(self.writer().stream.active().id() + 1));
        // DURABILITY: no directory sync: the next open cleans up leftovers in tmp/.
        let blank = BlankFile::create(&*self.fs, name)?;
        blank.file.allocate(self.options.segment_size).map_err(|e| {
            let _ = self.fs.unlink(Dir::Tmp, &blank.name);
            Error::io("create", self.root().join(Dir::Tmp.name()).join(&blank.name), e)
        })?;
        Ok(blank)
    }
}

#[cfg(test)]
mod tests;
