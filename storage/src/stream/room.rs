//! Decides whether a write fits in the active segment, and extends that segment's file.
//!
//! ```text
//!   │ written │ zero-filled │ allocated │ not allocated yet │
//!             ╰ write offset            ╰ `Sizing::file_len` ╰ `Sizing::segment_len`
//! ```

use std::{io::ErrorKind, time::Duration};

use super::{Stream, stall::IoSlot};
use crate::{
    batch::{PAGE, marker_offset, padded_end},
    error::{Error, Result},
    options::{reserve_after, reserve_of},
    segment::{FILL_STEP, length::SPARE_LEN},
    space::{SEGMENT_LEN_LIMIT, sizing::GROWTH_MIN},
};

/// The most by which a file grows beyond what the rewrite pool covers. On a full disk, entries could
/// not use that space.
const UNCOVERED_STEP_MAX: u64 = 8 << 20;
/// Without a background worker, a write that finds no prepared space zero-fills this much plus a
/// quarter of the bytes written to the segment.
const FILL_LEN_MIN: u64 = 256 << 10;
/// From this many bytes per sync, nothing is zero-filled. A network volume transfers about as much
/// during one round trip, so writing every byte twice would cost more than it saves.
const LARGE_SYNC_LEN: u64 = 96 << 10;
/// With many groups, that limit follows the disk: it is what a network volume transfers in the time
/// of a fast sync, but at least this.
const LARGE_SYNC_LEN_MIN: u64 = 16 << 10;
const VOLUME_BYTES_PER_MICROSECOND: u64 = 100;
/// A sync is fast if about this many others are slower.
const FAST_SYNC_ODDS: u64 = 32;
/// For a write, a segment is new while its batches total at most that write's length divided by this
/// number. A write that does not fit extends a new segment, because a successor would be no better.
const NEW_SEGMENT_DIVISOR: u64 = 4;

/// Whether a batch can be written now, or what must happen first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Room {
    /// The batch can be written to the active segment now.
    Here,
    /// After a sync, because the write window is full or unsynced batches take too much memory.
    AfterSync,
    /// After the running reclamation pass on a full disk has ended.
    AfterReclaim,
    /// After more of the active segment, or of the rewrite pool, is preallocated.
    AfterExtension(Extension),
    /// After a rotation, because the active segment cannot take the batch.
    InSuccessor,
}

/// Space that a write needs in the active segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Extension {
    end: u64,
    /// The length that must be durable before the write.
    synced_len: u64,
    /// How much to zero-fill at a time, or `None` if the space only has to be allocated.
    zero_step: Option<u64>,
}

/// How the active segment's file is extended when a write reaches its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Growth {
    /// Ahead of the writer; see [`Sizing::file_len`](crate::space::sizing::Sizing::file_len).
    Ahead,
    /// Only as far as the write requires, because the disk is full.
    AsNeeded,
    /// Not at all, because it is a standby file and must keep the same length as the other one.
    Fixed,
}

/// The lengths of a batch and of the marker that is written with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WriteLen {
    pub(crate) batch: usize,
    pub(crate) marker: Option<usize>,
    /// The room that the write must leave for others, which have waited for it.
    pub(crate) reserved: u64,
}

impl WriteLen {
    pub(crate) const fn new(batch: usize, marker: Option<usize>) -> Self {
        Self { batch, marker, reserved: 0 }
    }

    /// The length of the batch and of the room that it must leave.
    pub(crate) const fn with_reserved(self) -> u64 {
        self.batch as u64 + self.reserved
    }
}

impl Stream {
    /// The length at which a segment is full.
    pub(crate) const fn segment_len(&self) -> u64 {
        self.sizing.segment_len
    }

    /// The segment reserve of a segment of that length.
    pub(crate) fn reserve(&self) -> u64 {
        reserve_of(self.segment_len())
    }

    /// The bytes that must stay free after a batch of entries with this length.
    #[inline(always)]
    pub(crate) fn reserve_after(&self, len: WriteLen) -> u64 {
        reserve_after(self.end_of(len), self.segment_len())
    }

    /// The bytes of batches and markers that the log had when it was opened, or has written since.
    pub(crate) fn position(&self) -> u64 {
        self.sizing.position(self.written_len())
    }

    /// The length that the active segment's file would get if it had to grow now.
    pub(crate) fn next_file_len(&self) -> u64 {
        let end = self.offsets.end() + self.reserve();
        self.sizing.file_len(end, self.written_len()).min(self.segment_len())
    }

    /// Whether the log has written enough to allocate whole segments, and to recycle their files.
    pub(crate) fn is_large(&self) -> bool {
        self.next_file_len() == self.segment_len() && !self.sizing.is_yielding()
    }

    /// Makes the files grow like those of a new log again.
    pub(crate) fn restart_growth(&mut self) {
        self.sizing.restart(self.written_len());
    }

    /// The length of the active segment's file once it has room up to `end`.
    pub(crate) fn file_len_for(&self, end: u64) -> u64 {
        let len = self.active().disk_len();
        if len >= end {
            return len;
        }
        let usable = self.covered_end.max((end + UNCOVERED_STEP_MAX).next_multiple_of(PAGE));
        self.sizing.file_len(end, self.written_len()).min(usable)
    }

    /// The bytes that were written to the active segment after it was created.
    pub(super) fn written_len(&self) -> u64 {
        self.offsets.end().saturating_sub(self.active().header.initial_synced_len)
    }

    /// The offset up to which the next write changes the file, if it has this length.
    #[inline(always)]
    fn end_of(&self, len: WriteLen) -> u64 {
        let end = self.offsets.end() + len.with_reserved();
        let marked = |len| padded_end(marker_offset(end), len as u64, self.offsets.block());
        self.written_to(len.marker.map_or(end, marked))
    }

    /// The length that the file needs for that write, if `keep_free` bytes must follow it.
    #[inline(always)]
    fn needed_for(&self, len: WriteLen, keep_free: u64) -> u64 {
        self.end_of(len) + keep_free.max(SPARE_LEN)
    }

    /// Whether all of the active segment is ready for writes.
    pub(crate) fn is_preallocated(&self) -> bool {
        self.active().preallocated_len() >= self.segment_len()
    }

    /// Whether syncs are currently so large that the next file is not zero-filled.
    pub(crate) fn has_large_syncs(&self) -> bool {
        self.sync_len(0) >= self.large_sync_len()
    }

    /// Whether the active segment is zero-filled, after `more` bytes are written.
    pub(crate) fn fills_active(&self, more: u64) -> bool {
        let mut limit = self.large_sync_len();
        if self.options.large_segment_size > self.options.segment_size {
            // The application prefers a high rate. The long steps in this segment raise it even on a
            // fast disk, where the many short ones in the next file lower it.
            limit = LARGE_SYNC_LEN.min(self.segment_len() / 16);
        }
        self.sync_len(more) < limit
    }

    /// The bytes that a sync is expected to cover, after `more` are written.
    fn sync_len(&self, more: u64) -> u64 {
        self.mean_sync_len.max(self.offsets.unsynced() + more)
    }

    pub(super) fn large_sync_len(&self) -> u64 {
        let mut len = LARGE_SYNC_LEN;
        // A store of many groups grows for long before it recycles a file, and its worker has more
        // urgent work than zeros that save a fast disk little.
        if self.segment_len() > self.options.segment_size {
            let transferred = self.fast_sync_micros.saturating_mul(VOLUME_BYTES_PER_MICROSECOND);
            len = transferred.clamp(LARGE_SYNC_LEN_MIN, LARGE_SYNC_LEN);
        }
        len.min(self.segment_len() / 16)
    }

    /// Records how long a sync took. A log without threads ignores it, to stay deterministic.
    pub(crate) fn record_sync_time(&mut self, time: Duration) {
        if self.options.has_threads() {
            let micros = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
            // A low quantile, because a sync can have nothing left to write, or wait for other work.
            let usual = self.fast_sync_micros;
            self.fast_sync_micros =
                if micros < usual { usual.saturating_sub(FAST_SYNC_ODDS) } else { usual + 1 };
        }
    }

    /// How much a write zero-fills if it finds no prepared space. It starts small, because the next
    /// sync has to flush the zeros too.
    fn zero_fill_len(&self) -> u64 {
        if self.options.background { FILL_STEP } else { FILL_LEN_MIN + self.written_len() / 4 }
    }

    /// Like [`Self::check_room`], but extends the segment if the write needs that.
    ///
    /// # Errors
    /// `Full` or `Io`; nothing was written.
    pub(crate) fn room(&mut self, len: WriteLen, keep_free: u64) -> Result<Room> {
        match self.check_room(len, keep_free) {
            Room::AfterExtension(Extension { end, synced_len, zero_step }) => {
                self.extend(end, zero_step)?;
                self.sync_len_for(synced_len).map(|()| Room::Here)
            }
            room => Ok(room),
        }
    }

    /// Allocates the space for a write and the shortest step of growth after it.
    ///
    /// # Errors
    /// `Full` or `Io`.
    pub(crate) fn allocate_step(&self, len: WriteLen, keep_free: u64) -> Result<()> {
        let _io = self.pending_io.begin(IoSlot::Writer);
        self.active().reserve(self.step_end(self.needed_for(len, keep_free)), 0)
    }

    fn step_end(&self, needed: u64) -> u64 {
        (needed + GROWTH_MIN).next_multiple_of(PAGE).min(self.segment_len())
    }

    /// The bytes by which the active segment's file must grow for a write and for
    /// [`Self::allocate_step`], or `None` if the write needs a successor.
    pub(crate) fn growth_for(&self, len: WriteLen, keep_free: u64) -> Option<u64> {
        let needed = self.needed_for(len, keep_free);
        let ends_segment = needed > self.active().preallocated_len().max(self.len_max())
            && !self.grows_for(len.with_reserved());
        let growth = self.step_end(needed).max(needed).saturating_sub(self.active().disk_len());
        (!ends_segment && !self.health.is_halted()).then_some(growth)
    }

    /// The length beyond which only a new segment is extended.
    fn len_max(&self) -> u64 {
        self.segment_len().max(self.long_segment_len)
    }

    /// The write offset up to which the active segment is new for a write.
    fn new_until(&self, len: u64) -> u64 {
        self.active().header.initial_synced_len + len / NEW_SEGMENT_DIVISOR
    }

    /// Whether the active segment grows beyond its usual length for a write of `len` bytes.
    pub(crate) fn grows_for(&self, len: u64) -> bool {
        self.is_lengthening || self.offsets.end() <= self.new_until(len)
    }

    /// Calls `claim` as if the active segment were new, unless it has already doubled its usual length
    /// more than `doublings` times, or a write of `len` bytes would take it beyond any length.
    pub(crate) fn with_lengthening<T>(
        &mut self,
        len: WriteLen,
        doublings: u32,
        claim: impl FnOnce(&mut Self) -> T,
    ) -> T {
        let at = self.offsets.end().checked_shr(doublings).unwrap_or(0);
        self.is_lengthening =
            at <= self.len_max() && self.end_of(len) + self.reserve_after(len) <= SEGMENT_LEN_LIMIT;
        let result = claim(self);
        self.is_lengthening = false;
        result
    }

    /// Calls `check` as if the write window had no limit.
    pub(crate) fn without_window<T>(&mut self, check: impl FnOnce(&mut Self) -> T) -> T {
        let window = std::mem::replace(&mut self.write_window, u64::MAX);
        let result = check(self);
        self.write_window = window;
        result
    }

    /// The preallocated bytes after the write offset.
    pub(crate) fn unused_len(&self) -> u64 {
        self.active().disk_len().saturating_sub(self.offsets.end())
    }

    /// Extends the segment if that needs no I/O, because its file is allocated and either needs no
    /// zero-filling or `may_skip_zeros`. The caller ensures that no other thread is extending it.
    pub(crate) fn extend_without_io(&self, extension: Extension, may_skip_zeros: bool) -> bool {
        let Extension { end, synced_len, zero_step } = extension;
        (may_skip_zeros || zero_step.is_none())
            && self.active().synced_len() >= synced_len
            && self.active().disk_len() >= end.next_multiple_of(PAGE)
            && self.extend(end, None).is_ok()
    }

    /// Whether a write fits in the active segment and leaves `keep_free` bytes after it.
    #[inline(always)]
    pub(crate) fn check_room(&mut self, len: WriteLen, keep_free: u64) -> Room {
        let WriteLen { batch, marker, .. } = len;
        if self.health.is_halted() {
            return Room::InSuccessor;
        }
        // A write can exceed the segment's batch limit: a rewritten entry may date from a higher
        // limit, and a marker may name many groups. It then needs a segment with a higher limit.
        let longest =
            marker.map_or(0, |len| len as u64 + self.offsets.block() + PAGE).max(batch as u64);
        if longest > self.active().header.batch_max {
            self.batch_max_min = self.batch_max_min.max(longest);
            return Room::InSuccessor;
        }
        let at = self.offsets.end();
        let end = self.end_of(len);
        let unsynced = self.offsets.unsynced();
        // The write's own length does not count, or smaller writes could keep it out forever.
        if unsynced > 0 && unsynced >= self.write_window {
            return Room::AfterSync;
        }
        let mut needed = self.needed_for(len, keep_free);
        let synced_len = end + SPARE_LEN;
        if needed > self.active().preallocated_len() {
            if needed > self.len_max() {
                if !self.grows_for(len.with_reserved()) {
                    return Room::InSuccessor;
                }
                if self.growth == Growth::Ahead {
                    // Leave room for the batches that may be written before the caller retries.
                    needed += self.new_until(len.with_reserved()).saturating_sub(at);
                }
            }
            let zero_step = self.fills_active(end - at).then(|| self.zero_fill_len());
            return Room::AfterExtension(Extension { end: needed, synced_len, zero_step });
        }
        if synced_len > self.active().synced_len() {
            return Room::AfterExtension(Extension { end: 0, synced_len, zero_step: None });
        }
        Room::Here
    }

    /// Makes the active segment's length durable, unless at least `len` bytes of it are. Usually a
    /// sync of batches has done that, because the file grows before its reserve is used.
    ///
    /// # Errors
    /// `Full` or `Io`: the segment is now unwritable.
    pub(super) fn sync_len_for(&self, len: u64) -> Result<()> {
        let segment = self.active();
        if len <= segment.synced_len() {
            return Ok(());
        }
        let _io = self.pending_io.begin(IoSlot::Writer);
        // DURABILITY: recovery takes a file that ends inside a write for a truncated one, so no
        // crash may leave such a length. This acknowledges no batch.
        segment.sync().inspect_err(|e| self.health.mark_unwritable(e.to_string()))
    }

    /// Prepares the active segment up to `end`, zero-filling it in steps of `zero_step` if given.
    pub(super) fn extend(&self, end: u64, zero_step: Option<u64>) -> Result<()> {
        // Keep the length a whole number of pages, so that recovery can take any other length as
        // evidence that the file was truncated.
        let segment = self.active();
        let end = end.next_multiple_of(PAGE);
        if end <= segment.preallocated_len() {
            return Ok(());
        }
        let len = match self.growth {
            Growth::Ahead => self.file_len_for(end),
            Growth::AsNeeded => end,
            Growth::Fixed => {
                return Err(Error::io("extend", &segment.path, ErrorKind::StorageFull.into()));
            }
        };
        let _io = self.pending_io.begin(IoSlot::Writer);
        while segment.preallocated_len() < end {
            match zero_step {
                Some(step) => segment.fill_step(len, step)?,
                None => segment.reserve(len, end)?,
            }
        }
        Ok(())
    }
}
