//! The background worker's preallocation: zero-fills ahead of the writer, and prepares or recycles
//! the file for the next segment.
//!
//! The first sync of a block that is only allocated must also record that the block is in use. With
//! a journal, that takes two or three round trips instead of one. Space is therefore zero-filled
//! before it is written, unless syncs are so large that bandwidth matters more than round trips
//! (`Stream::has_large_syncs` and `Stream::fills_active`).
//!
//! `stream::zeros` limits the zeros per sync to one step. The active segment gets whole steps,
//! because zeros there cost a sync the journal's round trips whatever their length. It needs them only
//! if no file was ready for it, as in a new log. The next file is filled at the pace of the writer. If
//! it is not complete in time, it serves a later segment.
//!
//! A step is 128 KiB to 1 MiB, more for slower or larger syncs. With very many groups on a fast
//! disk, zero-filling can stop from syncs of 16 KiB, unless `Options::large_segment_size` is set.

use std::sync::{Arc, Mutex};

use crate::{
    core::{Core, Writer},
    error::{Error, Result},
    fs::{Dir, SyncPoint, lock_unpoisoned as lock, paced::IO_STEP},
    layout::{SegmentId, preallocated_name},
    segment::{FILL_STEP, build::BlankFile, deleted::Pace, fill},
    space::disk::DiskState,
    stream::{
        file_pool::reuse,
        zeros::{FILL_RATE_MAX, ZERO_STEP_MAX},
    },
};

/// Work on the next file starts when this many eighths of the active segment's room are used. A
/// smaller log thus has no second file, and a trim may still provide one that needs no zeros.
const FILL_START_EIGHTHS: u64 = 3;
/// The next file should be complete when this many sixteenths of the room are used.
const FILL_DEADLINE_SIXTEENTHS: u64 = 15;

/// Prepares disk space before the writer needs it. It does its I/O without the writer lock.
#[derive(Debug, Default)]
pub(super) struct Preallocation {
    /// Locked while a thread works on the file for the next segment.
    preallocator: Mutex<Preallocator>,
}

impl Preallocation {
    /// See [`Preallocator::run`].
    pub(super) fn run(&self, core: &Core, idle_after: Option<u64>) {
        lock(&self.preallocator).run(core, idle_after);
    }

    /// Frees the space of a partial file, which the worker may have allocated just now.
    pub(super) fn release(&self, core: &Core) {
        let _preallocator = lock(&self.preallocator);
        // An appender can outlive the directory lock, and its write then fails too.
        let _ = core.snapshots.permit().run(|| Ok(release_partial(core)));
    }

    /// Stops the worker at its next [`Self::run`], until the result is dropped.
    #[cfg(test)]
    pub(super) fn pause(&self) -> impl Sized {
        lock(&self.preallocator)
    }
}

/// The progress on the file for the next segment.
#[derive(Debug, Default)]
struct Preallocator {
    /// How much of `FilePool::partial` should be zero-filled by now.
    due_len: u64,
    /// The active segment and its write offset when `due_len` was last updated.
    position: (SegmentId, u64),
    /// The number of writes after which an idle log has tried to complete the next file.
    completed_after: Option<u64>,
}

impl Preallocator {
    /// Runs all preallocation tasks. If the log is idle, `idle_after` is the number of writes so
    /// far, from which this call detects that writes have resumed.
    fn run(&mut self, core: &Core, idle_after: Option<u64>) {
        if core.is_full() {
            release_partial(core);
            return;
        }
        if core.health.is_halted() {
            return;
        }
        zero_fill_active(core);
        core.report("recycle a segment", recycle_trimmed(core));
        delete_excess(core);
        // The tasks above can take long enough for the writer to resume.
        let is_idle = idle_after == Some(core.write_count());
        // A segment that many groups have lengthened is too costly to keep for writes that may not come.
        let is_idle = is_idle && core.segment_len() == core.options.segment_size;
        // An idle log makes one attempt. If that fails, or the ballast takes the file's space, more
        // attempts would only write zeros without end.
        let is_idle =
            is_idle && std::mem::replace(&mut self.completed_after, idle_after) != idle_after;
        core.report("preallocate the next segment", self.prepare_next_file(core, is_idle));
    }

    /// Zero-fills the file for the next rotation as far as it is due. A sync of batches waits for
    /// the device's queue, so only one short piece is in it at a time.
    fn prepare_next_file(&mut self, core: &Core, idle: bool) -> Result<()> {
        let Some(target) = self.advance_due_len(core, idle) else { return Ok(()) };
        let len = core.segment_len();
        // A long segment's file is allocated as the zeros reach it, in steps of the usual length.
        let allocated_for = |end: u64| end.next_multiple_of(core.options.segment_size).min(len);
        let mut result = Ok(());
        let mut next = match partial(core) {
            Some(next) => next,
            None => {
                let name = preallocated_name(core.writer().stream.active().id() + 1);
                // DURABILITY: no directory sync: the next open cleans up leftovers in tmp/.
                let next = BlankFile::create(&*core.fs, name)?;
                core.writer().space.file_pool.partial = Some(next.clone());
                result = next.file.allocate(allocated_for(1));
                next
            }
        };
        let writes = core.write_count();
        let may_continue = || !core.worker_wake.is_stopped() && partial(core).is_some();
        while result.is_ok() && next.len < target.min(len) && may_continue() {
            let Some(piece_len) = claim_piece(core, idle.then_some(writes)) else { break };
            let from = next.len;
            let to = len.min(from + piece_len);
            if allocated_for(to) > allocated_for(from.max(1)) {
                result = next.file.allocate(allocated_for(to));
            }
            result = result.and_then(|()| fill(&*next.file, from, to)).and_then(|()| {
                if idle || to == len {
                    // DURABILITY: for performance only: the blocks are recorded as written before
                    // batches replace the zeros, and a resumed writer finds at most one step.
                    return next.file.sync();
                }
                // DURABILITY: no sync, because nothing depends on the zeros. Each sync would commit
                // the journal, which can hold up the writer.
                next.file.write_back_and_wait(from, to - from)
            });
            next.len = to;
            if to < target {
                zero_fill_active(core);
            }
        }
        if let Err(e) = result {
            let error = Error::io("prepare", core.fs.file_path(Dir::Tmp, &next.name), e);
            // The failure of a file that the pool has released meanwhile does not matter.
            return if release_partial(core) { Err(error) } else { Ok(()) };
        }
        let Writer { space, stream, .. } = &mut *core.writer();
        match space.file_pool.partial.take() {
            Some(_) if next.len >= stream.segment_len() => space.file_pool.ready.push(next),
            partial => space.file_pool.partial = partial.and(Some(next)),
        }
        Ok(())
    }

    /// How much of the next file should be zero-filled by now, or `None` if there is nothing to do.
    ///
    /// The zeros that are missing are spread over the writes between three eighths and fifteen
    /// sixteenths of the active segment, so a late start raises the pace. If the log is idle, the
    /// whole file is due at once from three eighths.
    fn advance_due_len(&mut self, core: &Core, idle: bool) -> Option<u64> {
        let Writer { space, stream, .. } = &mut *core.writer();
        let active = stream.active().id();
        let end = stream.offsets().end();
        let (last_active, last_end) = std::mem::replace(&mut self.position, (active, end));
        // If zeros were due, their file is complete or released. Another one starts from nothing.
        let was_due = self.due_len >= IO_STEP.min(stream.segment_len());
        if (was_due || active != last_active) && space.file_pool.partial.is_none() {
            self.due_len = 0;
        }
        // Skip zero-filling if each sync flushes many bytes: it writes every byte twice. A pause is
        // no exception, because an application that writes in bursts has one in every segment.
        if space.file_pool.is_ready() || stream.has_large_syncs() {
            return None;
        }
        if space.disk() != DiskState::Available || !stream.is_large() {
            // The ballast has the first claim on free space, and a small log needs no second file.
            self.due_len = 0;
            return None;
        }
        let size = stream.segment_len();
        let room = size - stream.reserve();
        self.due_len = self.due_len.min(size);
        let start = room / 8 * FILL_START_EIGHTHS;
        let deadline = room / 16 * FILL_DEADLINE_SIXTEENTHS;
        let from = if active == last_active { last_end.max(start) } else { start };
        if idle && end >= start {
            return Some(size);
        }
        if end > from {
            let written = end - from;
            let share =
                (size - self.due_len) * written / deadline.saturating_sub(from).max(written);
            self.due_len += share.min(FILL_RATE_MAX * written).min(ZERO_STEP_MAX);
        }
        // Round down, or the first step would complete the file of a small segment far too early.
        let due = if self.due_len >= size { size } else { self.due_len / IO_STEP * IO_STEP };
        (due > 0).then_some(due)
    }
}

/// Prepares the next file from a trimmed segment, if there is one, to avoid zero-filling.
fn recycle_trimmed(core: &Core) -> Result<()> {
    let newest = core.writer().space.file_pool.wants_sync();
    if let Some(newest) = newest {
        // DURABILITY: the removal of the old names, before the files are overwritten.
        if !core.options.test_switches.omitted_sync.is(SyncPoint::LostName) {
            core.fs.sync_names(Dir::Root)?;
        }
        core.writer().space.file_pool.synced(newest);
    }
    let next = || {
        let pool = &mut core.writer().space.file_pool;
        if pool.has_recycled_partial() || pool.is_ready() { None } else { pool.take_recyclable() }
    };
    let Some(blank) = reuse(&*core.fs, next) else { return Ok(()) };
    let mut writer = core.writer();
    // Nothing is zero-filled while syncs are large, so a short file is ready as it is.
    if blank.len >= writer.stream.segment_len() || writer.stream.has_large_syncs() {
        writer.space.file_pool.ready.push(blank);
    } else if let Some(previous) = writer.space.file_pool.partial.replace(blank) {
        drop(writer);
        // DURABILITY: no sync: the next open deletes leftovers in tmp/.
        let _ = core.fs.unlink(Dir::Tmp, &previous.name);
    }
    Ok(())
}

/// Enforces `Options::reuse_files`. The pool accepts trimmed files without counting the partial
/// file. A new one stays while there is room for it, so that a log whose trims come late in each
/// segment continues it instead of starting another.
fn delete_excess(core: &Core) {
    let mut writer = core.writer();
    let pool = &mut writer.space.file_pool;
    let excess = pool.take_excess();
    let is_displaced = !pool.has_recycled_partial() && pool.is_ready() && !pool.has_room();
    drop(writer);
    if is_displaced {
        release_partial(core);
    }
    for file in excess {
        file.delete(&*core.fs, &core.options, Pace::Steps);
    }
}

/// Returns the partial file, unless there is none or it was deleted to free space.
fn partial(core: &Core) -> Option<BlankFile> {
    core.writer().space.file_pool.partial.clone()
}

/// Deletes the partial file. Returns false, without taking the lock for slow I/O, if there is none.
fn release_partial(core: &Core) -> bool {
    partial(core).is_some() && core.slow_writer().space.file_pool.release_partial()
}

/// How many zeros may be written to the next file now, if any. A log that was idle after
/// `idle_after` writes gets whole steps until writes resume.
fn claim_piece(core: &Core, idle_after: Option<u64>) -> Option<u64> {
    let Writer { stream, activity, .. } = &mut *core.writer();
    match idle_after {
        Some(writes) => (activity.write_count() == writes).then(|| stream.zero_step()),
        None => stream.claim_zeros(IO_STEP).then_some(IO_STEP),
    }
}

/// Zero-fills one step of the active segment, if few zeros are left for the writer.
fn fill_active(core: &Core) -> Result<()> {
    let mut writer = core.writer();
    if !writer.allows_upkeep() {
        return Ok(());
    }
    let Writer { stream, space, .. } = &mut *writer;
    let segment = Arc::clone(stream.active());
    let from = segment.preallocated_len();
    let end = stream.offsets().end();
    let due = stream.segment_len().min(end + stream.reserve() + stream.zero_lead());
    let step = stream.zero_step();
    if from >= due || !stream.fills_active(0) || !stream.claim_zeros(step) {
        return Ok(());
    }
    let size = stream.file_len_for(due);
    space.is_filling = true;
    drop(writer);
    let filled = (0..step.min(size.saturating_sub(from)).div_ceil(FILL_STEP))
        .take_while(|_| !core.worker_wake.is_stopped())
        .try_for_each(|_| {
            segment.fill_step(size, FILL_STEP - segment.preallocated_len() % FILL_STEP)
        });
    core.writer().space.is_filling = false;
    filled?;
    // DURABILITY: only a hint that shortens the next sync of batches. The range is empty if the
    // segment has been sealed and shortened meanwhile.
    segment.file.write_back(from, segment.preallocated_len().saturating_sub(from));
    Ok(())
}

/// Keeps the active segment's zeros ahead of the writer during a long task.
fn zero_fill_active(core: &Core) {
    core.report("zero-fill the active segment", fill_active(core));
}

#[cfg(test)]
mod tests;
