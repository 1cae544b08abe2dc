//! The background worker's preallocation: zero-fills ahead of the writer, and prepares or recycles
//! the file for the next segment.
//!
//! The *backlog* is the part of the next file that should be zero-filled by now but is not.

use std::sync::Arc;

use crate::{
    batch::end_mark::untouched_from,
    error::{Error, Result},
    fs::{Dir, Fs, SyncPoint},
    group::SpaceClass,
    layout::segment_name,
    segment::{FILL_STEP, build::BlankFile, fill, page_checksums::PageChecksums},
    stream::file_pool::reuse,
    write::{Wal, Writer, tasks::report},
};

/// With a backlog of at least this many bytes, the worker zero-fills and syncs this much at a time.
/// A sync of batches may have to wait for one such step.
const FILL_LEN: u64 = 256 << 10;
/// From this backlog on, the step is [`FILL_LEN_MAX`], so that the file is complete before a fast
/// writer needs it.
const LARGE_BACKLOG: u64 = 8 << 20;
const FILL_LEN_MAX: u64 = 1 << 20;

/// The next zero-fill step for a backlog of this many bytes, and whether to sync after it. An
/// `idle` log avoids the largest step, so that a writer that resumes is not delayed by it.
const fn fill_amount(backlog: u64, idle: bool) -> (u64, bool) {
    if backlog < FILL_LEN {
        (FILL_STEP, false)
    } else if backlog < LARGE_BACKLOG || idle {
        (FILL_LEN, true)
    } else {
        (FILL_LEN_MAX, true)
    }
}

/// Prepares disk space before the writer needs it. It does its I/O without the writer lock.
#[derive(Debug, Default)]
pub(super) struct Preallocator {
    /// A partly zero-filled file for the next segment. Complete files are in the file pool.
    partial: Option<BlankFile>,
}

impl Preallocator {
    /// Runs all preallocation tasks. If the log is idle, `idle_after` is the number of writes so
    /// far, from which this call detects that writes have resumed.
    pub(super) fn run(&mut self, wal: &Wal, idle_after: Option<u64>) {
        if wal.writer().space.is_full() {
            return self.discard(&*wal.fs);
        }
        if wal.writer().stream.halted().is_some() {
            return;
        }
        report("zero-fill the active segment", fill_ahead(wal));
        report("recycle a segment", self.recycle_trimmed(wal));
        // The tasks above can take long enough for the writer to resume.
        let is_idle = idle_after == Some(wal.writer().tasks.writes());
        report("preallocate the next segment", self.prepare_next_file(wal, is_idle));
        report("checksum a recycled segment", checksum_active(wal));
    }

    /// Prepares the next file from a trimmed segment, if there is one, to avoid zero-filling.
    fn recycle_trimmed(&mut self, wal: &Wal) -> Result<()> {
        let newest = {
            let Writer { space, stream, .. } = &mut *wal.writer();
            space.file_pool().wants_sync(stream.active().id())
        };
        if let Some(newest) = newest {
            // DURABILITY: the removal of the old names, before the files are overwritten.
            if wal.options.omit_sync != Some(SyncPoint::LostName) {
                wal.fs.sync_dir(Dir::Root).map_err(|e| Error::io("sync", wal.fs.root(), e))?;
            }
            wal.writer().space.file_pool().synced(newest);
        }
        let is_recycling = self.partial.as_ref().is_some_and(|partial| partial.recycled);
        if is_recycling || wal.writer().space.file_pool().is_ready() {
            return Ok(());
        }
        let next = || {
            let Writer { space, stream, .. } = &mut *wal.writer();
            space.file_pool().take_recyclable(stream.active().id())
        };
        let Some(blank) = reuse(&*wal.fs, next) else { return Ok(()) };
        self.discard(&*wal.fs);
        let read = self
            .partial
            .insert(blank)
            .read_page_checksums(&*wal.fs, |read| keep_reading(wal, read));
        self.finish_or_discard(wal, read)
    }

    /// Zero-fills the file for the next rotation at the pace of the writer. It starts when three
    /// eighths of the active segment are used, and finishes at seven eighths or when the log is
    /// idle. Dirty pages delay the writer's next sync, so each step is small and is written back
    /// immediately.
    fn prepare_next_file(&mut self, wal: &Wal, idle: bool) -> Result<()> {
        let Some(target) = next_file_due(wal, idle) else { return Ok(()) };
        let (len, mut result) = (wal.options.segment_size, Ok(()));
        let next = match &mut self.partial {
            Some(next) => next,
            None => {
                let name = format!("spare-{}", segment_name(wal.writer().stream.active().id() + 1));
                // DURABILITY: no directory sync: the next open cleans up leftovers in tmp/.
                let next = self.partial.insert(BlankFile::create(&*wal.fs, name)?);
                result = next.file.allocate(len);
                next
            }
        };
        while result.is_ok() && next.len < target && !wal.worker_wake.is_stopped() {
            let (step, needs_sync) = fill_amount(target - next.len, idle);
            let to = len.min(next.len + step);
            result = fill(&*next.file, next.len, to).and_then(|()| {
                next.file.write_back(next.len, to - next.len);
                // DURABILITY: for performance only: the zeros reach the disk before batches replace
                // them, and a sync of batches waits for at most one step.
                if needs_sync || to == len { next.file.sync() } else { Ok(()) }
            });
            next.len = to;
        }
        let path = || wal.fs.root().join(Dir::Tmp.name()).join(&next.name);
        let result = result.map_err(|e| Error::io("prepare", path(), e));
        self.finish_or_discard(wal, result)
    }

    /// Deletes the partial file if work on it failed, and adds it to the pool if it is complete.
    fn finish_or_discard(&mut self, wal: &Wal, result: Result<()>) -> Result<()> {
        result.inspect_err(|_| self.discard(&*wal.fs))?;
        if let Some(complete) = self.partial.take_if(|file| file.len >= wal.options.segment_size) {
            wal.writer().space.file_pool().put(complete);
        }
        Ok(())
    }

    fn discard(&mut self, fs: &dyn Fs) {
        if let Some(partial) = self.partial.take() {
            // DURABILITY: no sync: the next open deletes leftovers in tmp/.
            let _ = fs.unlink(Dir::Tmp, &partial.name);
        }
    }
}

/// How much of the next file should be zero-filled by now, or `None` if there is nothing to do.
fn next_file_due(wal: &Wal, idle: bool) -> Option<u64> {
    let Writer { space, stream, .. } = &mut *wal.writer();
    // Skip zero-filling if each sync flushes many bytes: it writes every byte twice.
    if space.file_pool().is_ready() || !idle && stream.has_large_syncs() {
        return None;
    }
    let size = wal.options.segment_size;
    let room = size - wal.options.reserve();
    // A mostly empty segment needs no successor yet.
    let used = stream.offsets().end().checked_sub(3 * room / 8)?;
    Some(if idle { size } else { (2 * used * size / room).min(size) })
}

/// Zero-fills the active segment ahead of the writer.
fn fill_ahead(wal: &Wal) -> Result<()> {
    loop {
        let mut writer = wal.writer();
        let (segment, ahead) = (Arc::clone(writer.stream.active()), writer.stream.zero_fill_len());
        let (size, from) = (wal.options.segment_size, segment.preallocated_len());
        if from >= size.min(writer.stream.offsets().end() + ahead) || wal.worker_wake.is_stopped() {
            return Ok(());
        }
        writer.space.set_filling(true);
        drop(writer);
        // Steps grow with the segment, so that fewer syncs have to flush zeros.
        let filled = segment.fill_step(size, (ahead / 4).max(FILL_STEP));
        wal.writer().space.set_filling(false);
        filled?;
        // DURABILITY: only a hint that shortens the next sync of batches.
        segment.file.write_back(from, segment.preallocated_len() - from);
    }
}

/// Computes the checksums of the stale pages after the write offset, if the active segment is a
/// recycled file that has not been read yet.
fn checksum_active(wal: &Wal) -> Result<()> {
    let (segment, end) = {
        let stream = &wal.writer().stream;
        (Arc::clone(stream.active()), stream.offsets().end())
    };
    if !segment.header.recycled || segment.page_checksums.get().is_some() {
        return Ok(());
    }
    // The writer continues meanwhile. No end mark includes the checksum of a page that the writer
    // has overwritten, so a stale value for such a page is harmless.
    let (file, from) = (&*segment.file, untouched_from(end));
    let read = |len| PageChecksums::read(file, from, len, |read| keep_reading(wal, read));
    match file.len().and_then(read) {
        Ok(sums) => {
            sums.and_then(|sums| segment.page_checksums.set(Arc::new(sums)).err());
            Ok(())
        }
        Err(e) => {
            // The next open would fail on the same unreadable page.
            let e = Error::io("read", &segment.path, e);
            tracing::error!(error = %e, "failed to read the active segment; rotating");
            let mut writer = wal.writer();
            if writer.stream.active().id() == segment.id() {
                writer.stream.mark_unwritable(e.to_string());
            }
            drop(writer);
            wal.rotator().rotate_if_active(segment.id(), SpaceClass::Reclaim)
        }
    }
}

/// Runs urgent tasks during a long read. Returns false if the worker should stop.
fn keep_reading(wal: &Wal, read: u64) -> bool {
    if read % (4 << 20) < 256 << 10 {
        report("unblock try_write", wal.make_requested_room());
        report("zero-fill the active segment", fill_ahead(wal));
    }
    !wal.worker_wake.is_stopped()
}

#[cfg(test)]
mod tests;
