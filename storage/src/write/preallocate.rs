//! The background worker's preallocation: zero-fills ahead of the writer, and prepares or recycles
//! the file for the next segment.
//!
//! Small writes are slower in space that is allocated but has never been written, so that space is
//! zero-filled unless syncs are large. A sync of batches also waits for the zeros that were written
//! since the previous one. The zeros are therefore spread as evenly as possible over the writes.

use std::sync::Arc;

use crate::{
    batch::end_mark::untouched_from,
    error::{Error, Result},
    fs::{Dir, Fs, SyncPoint},
    group::SpaceClass,
    layout::{PoolFile, SegmentId},
    segment::{FILL_STEP, build::BlankFile, fill, page_checksums::PageChecksums},
    stream::{Stream, file_pool::reuse},
    write::{
        Wal, Writer,
        tasks::{FILL_RATE, PACED_STEP, URGENT_INTERVAL},
    },
};

/// The limit on the pace for the next file. If that file is not complete in time, the next segment
/// is zero-filled while it is active, and the file serves a later one.
const FILL_RATE_MAX: u64 = 4;
/// If the worker has this many bytes or more to zero-fill at once, it syncs after each such step. A
/// sync of batches may have to wait for one of them.
const SYNCED_STEP: u64 = 256 << 10;

/// Work on the next file starts when the active segment has used its room divided by this number.
const FILL_START_DIVISOR: u64 = 8;
/// The next file should be complete when this many sixteenths of the room are used.
const FILL_DEADLINE_SIXTEENTHS: u64 = 15;
/// An idle log completes the next file at once if this many eighths of the room are used.
const IDLE_FILL_EIGHTHS: u64 = 3;

/// Prepares disk space before the writer needs it. It does its I/O without the writer lock.
#[derive(Debug, Default)]
pub(super) struct Preallocator {
    active: ActiveFill,
    /// A partly zero-filled file for the next segment. Complete files are in the file pool.
    partial: Option<BlankFile>,
    /// How much of that file should be zero-filled by now.
    due_len: u64,
    /// The active segment and its write offset when `due_len` was last updated.
    position: (SegmentId, u64),
}

impl Preallocator {
    /// Runs all preallocation tasks. If the log is idle, `idle_after` is the number of writes so
    /// far, from which this call detects that writes have resumed.
    pub(super) fn run(&mut self, wal: &Wal, idle_after: Option<u64>) {
        if wal.writer().space.is_full() {
            return self.discard(&*wal.fs);
        }
        if wal.health.is_halted() {
            return;
        }
        wal.report("zero-fill the active segment", self.active.run(wal));
        wal.report("recycle a segment", self.recycle_trimmed(wal));
        self.delete_excess(wal);
        // The tasks above can take long enough for the writer to resume.
        let is_idle = idle_after == Some(wal.writer().tasks.writes());
        wal.report("preallocate the next segment", self.prepare_next_file(wal, is_idle));
        wal.report("checksum a recycled segment", checksum_active(wal, &mut self.active));
    }

    /// Prepares the next file from a trimmed segment, if there is one, to avoid zero-filling.
    fn recycle_trimmed(&mut self, wal: &Wal) -> Result<()> {
        let newest = {
            let Writer { space, stream, .. } = &mut *wal.writer();
            space.file_pool().wants_sync(stream.active().id())
        };
        if let Some(newest) = newest {
            // DURABILITY: the removal of the old names, before the files are overwritten.
            if !wal.options.omitted_sync.is(SyncPoint::LostName) {
                wal.fs.sync_dir(Dir::Root).map_err(|e| Error::io("sync", wal.fs.root(), e))?;
            }
            wal.writer().space.file_pool().synced(newest);
        }
        // Complete a partial file first, if zero-filling continues and the pool has room for it.
        // The pool is then one file ahead of the trims, wherever in a segment they happen.
        let is_filling = {
            let Writer { space, stream, .. } = &mut *wal.writer();
            !stream.has_large_syncs() && space.file_pool().has_room()
        };
        let keeps_partial = self.partial.as_ref().is_some_and(|file| file.recycled || is_filling);
        if keeps_partial || wal.writer().space.file_pool().is_ready() {
            return Ok(());
        }
        let next = || {
            let Writer { space, stream, .. } = &mut *wal.writer();
            space.file_pool().take_recyclable(stream.active().id())
        };
        let Some(blank) = reuse(&*wal.fs, next) else { return Ok(()) };
        self.discard(&*wal.fs);
        let blank = self.partial.insert(blank);
        let read = blank.read_page_checksums(&*wal.fs, keep_reading(wal, &mut self.active));
        self.finish_or_discard(wal, read)?;
        // Nothing is zero-filled while syncs are large, so a short file is ready as it is.
        let Writer { space, stream, .. } = &mut *wal.writer();
        if let Some(short) = self.partial.take_if(|_| stream.has_large_syncs()) {
            space.file_pool().put(short);
        }
        Ok(())
    }

    /// Enforces `Options::reuse_files`. The pool accepts trimmed files without knowing of the
    /// partial file. A new partial file needs no room: [`Self::recycle_trimmed`] replaces it.
    fn delete_excess(&self, wal: &Wal) {
        let preparing = usize::from(self.partial.as_ref().is_some_and(|file| file.recycled));
        let excess = wal.writer().space.file_pool().take_excess(preparing);
        for file in excess {
            file.delete(&*wal.fs);
        }
    }

    /// Zero-fills the file for the next rotation as far as it is due. Dirty pages delay the
    /// writer's next sync, so each step is small and is written back immediately.
    fn prepare_next_file(&mut self, wal: &Wal, idle: bool) -> Result<()> {
        let Some(target) = self.advance_due_len(wal, idle) else { return Ok(()) };
        let len = wal.options.segment_size;
        let mut result = Ok(());
        let next = match &mut self.partial {
            Some(next) => next,
            None => {
                let name = PoolFile::Preallocated.name(wal.writer().stream.active().id() + 1);
                // DURABILITY: no directory sync: the next open cleans up leftovers in tmp/.
                let next = self.partial.insert(BlankFile::create(&*wal.fs, name)?);
                result = next.file.allocate(len);
                next
            }
        };
        while result.is_ok() && next.len < target && !wal.worker_wake.is_stopped() {
            let needs_sync = target - next.len >= SYNCED_STEP;
            let to = len.min(next.len + if needs_sync { SYNCED_STEP } else { PACED_STEP });
            result = fill(&*next.file, next.len, to).and_then(|()| {
                next.file.write_back(next.len, to - next.len);
                // DURABILITY: for performance only: the zeros reach the disk before batches replace
                // them, and a sync of batches waits for at most one step.
                if needs_sync || to == len { next.file.sync() } else { Ok(()) }
            });
            next.len = to;
            // A whole file takes hundreds of syncs, and `try_write` must not wait for all of them.
            if needs_sync && to < len {
                wal.report("unblock try_write", wal.make_requested_room());
            }
        }
        let path = || wal.fs.root().join(Dir::Tmp.name()).join(&next.name);
        let result = result.map_err(|e| Error::io("prepare", path(), e));
        self.finish_or_discard(wal, result)
    }

    /// How much of the next file should be zero-filled by now, or `None` if there is nothing to do.
    ///
    /// The zeros that are missing are spread over the writes between an eighth and fifteen
    /// sixteenths of the active segment. They wait for those of that segment, and a late start
    /// raises the pace. If the log is idle, the whole file is due at once from three eighths.
    fn advance_due_len(&mut self, wal: &Wal, idle: bool) -> Option<u64> {
        let Writer { space, stream, .. } = &mut *wal.writer();
        let active = stream.active().id();
        let end = stream.offsets().end();
        let (last_active, last_end) = std::mem::replace(&mut self.position, (active, end));
        if active != last_active && self.partial.is_none() {
            self.due_len = 0;
        }
        // Skip zero-filling if each sync flushes many bytes: it writes every byte twice.
        if space.file_pool().is_ready() || !idle && stream.has_large_syncs() {
            return None;
        }
        let size = wal.options.segment_size;
        let room = size - wal.options.reserve();
        let start = room / FILL_START_DIVISOR;
        let deadline = room / 16 * FILL_DEADLINE_SIXTEENTHS;
        let from = if active == last_active { last_end.max(start) } else { start };
        if idle && end >= room / 8 * IDLE_FILL_EIGHTHS {
            self.due_len = size;
        } else if end > from && stream.active().preallocated_len() >= size {
            let written = end - from;
            let share =
                (size - self.due_len) * written / deadline.saturating_sub(from).max(written);
            self.due_len += share.min(FILL_RATE_MAX * written);
        }
        // Round down, or the first step would complete the file of a small segment far too early.
        let due = whole_steps(self.due_len, size);
        (due > 0).then_some(due)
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

/// Paces the zero-filling of the active segment, if its file was not prepared in advance.
#[derive(Debug, Default)]
struct ActiveFill {
    segment: SegmentId,
    /// The write offset when `due_len` was last updated.
    end: u64,
    /// How much of the segment should be zero-filled by now.
    due_len: u64,
}

impl ActiveFill {
    fn run(&mut self, wal: &Wal) -> Result<()> {
        let size = wal.options.segment_size;
        loop {
            let mut writer = wal.writer();
            let due = whole_steps(self.advance(&writer.stream, wal.options.reserve()), size);
            let segment = Arc::clone(writer.stream.active());
            let from = segment.preallocated_len();
            if from >= due || writer.space.is_full() || wal.worker_wake.is_stopped() {
                return Ok(());
            }
            writer.space.set_filling(true);
            drop(writer);
            let filled = segment.fill_step(size, PACED_STEP - from % PACED_STEP);
            wal.writer().space.set_filling(false);
            filled?;
            // DURABILITY: only a hint that shortens the next sync of batches. The range is empty if
            // the segment has been sealed and shortened meanwhile.
            segment.file.write_back(from, segment.preallocated_len().saturating_sub(from));
        }
    }

    /// Returns how much of the active segment should be zero-filled, after the latest writes.
    fn advance(&mut self, stream: &Stream, reserve: u64) -> u64 {
        let end = stream.offsets().end();
        if self.segment != stream.active().id() || stream.has_large_syncs() {
            *self = Self { segment: stream.active().id(), end, due_len: 0 };
        }
        if !stream.has_large_syncs() {
            let paced = self.due_len + FILL_RATE * (end - self.end);
            self.due_len = paced.max(end + reserve + FILL_STEP);
            self.end = end;
        }
        self.due_len
    }
}

/// Rounds `len` down to whole steps, unless it reaches the end of a file of `size` bytes.
const fn whole_steps(len: u64, size: u64) -> u64 {
    if len >= size { size } else { len / PACED_STEP * PACED_STEP }
}

/// Computes the checksums of the stale pages after the write offset, if the active segment is a
/// recycled file that has not been read yet.
fn checksum_active(wal: &Wal, active: &mut ActiveFill) -> Result<()> {
    let (segment, end) = {
        let stream = &wal.writer().stream;
        (Arc::clone(stream.active()), stream.offsets().end())
    };
    if !segment.header.recycled || segment.page_checksums.get().is_some() {
        return Ok(());
    }
    // The writer continues meanwhile. No end mark includes the checksum of a page that the writer
    // has overwritten, so a stale value for such a page is harmless.
    let file = &*segment.file;
    let from = untouched_from(end);
    let read = |len| PageChecksums::read(file, from, len, keep_reading(wal, active));
    match file.len().and_then(read) {
        Ok(sums) => {
            sums.and_then(|sums| segment.page_checksums.set(Arc::new(sums)).err());
            Ok(())
        }
        Err(e) => {
            // The next open would fail on the same unreadable page.
            let e = Error::io("read", &segment.path, e);
            tracing::error!(error = %e, "failed to read the active segment; rotating");
            let writer = wal.writer();
            if writer.stream.active().id() == segment.id() {
                writer.stream.health.mark_unwritable(e.to_string());
            }
            drop(writer);
            wal.rotator().rotate_if_active(segment.id(), SpaceClass::Vote)
        }
    }
}

/// Returns the callback of a long read, which gets the offset that the read has reached. It runs
/// the urgent tasks, and returns false if the worker should stop.
fn keep_reading(wal: &Wal, active: &mut ActiveFill) -> impl FnMut(u64) -> bool {
    let mut due_at = 0;
    move |offset| {
        if offset >= due_at {
            due_at = offset + URGENT_INTERVAL;
            wal.report("unblock try_write", wal.make_requested_room());
            wal.report("zero-fill the active segment", active.run(wal));
        }
        !wal.worker_wake.is_stopped()
    }
}

#[cfg(test)]
mod tests;
