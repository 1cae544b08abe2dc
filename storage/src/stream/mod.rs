//! The ordered stream of batches across a chain of segments: write offsets, syncs and free space.
//!
//! This module knows nothing about terms or indexes; `group` interprets the batches, and neither
//! module refers to the other. `write` holds the locks and creates the files.
//!
//! Each write ends with a *trailer*, which the next write overwrites: a zeroed batch header and, in
//! a recycled file, an end mark.
//!
//! INVARIANT: after a failed write or sync, the active segment is never written again.

pub(crate) mod ballast;
pub(crate) mod buffer;
pub(crate) mod file_pool;
pub(crate) mod health;
pub(crate) mod offsets;
mod primitives;
pub(crate) mod stall;
pub(crate) mod watermark;

use std::{io::ErrorKind, ops::Range, sync::Arc};

use self::{
    buffer::WriteBuffer,
    health::Health,
    offsets::{SyncCoverage, WriteOffsets},
    stall::{IoSlot, PendingIo},
};
use crate::{
    batch::{
        BATCH_HEADER_LEN, HeaderParams, LARGE_BATCH_LEN, PAGE, complete_header,
        end_mark::{EndMark, untouched_from},
        marker_offset, pad_to_block, padded_end,
        vectored::{CachedBytes, EncodedBatch},
    },
    error::{Error, Result},
    layout::SegmentId,
    options::Options,
    segment::{FILL_STEP, Segment},
};

/// Without a background worker, a write that finds no prepared space zero-fills this much plus a
/// quarter of the bytes written to the segment.
const FILL_LEN_MIN: u64 = 256 << 10;
/// From this many bytes per sync, nothing is zero-filled. A network volume transfers about as much
/// during one round trip, so writing every byte twice would cost more than it saves.
const LARGE_SYNC_LEN: u64 = 96 << 10;
/// Writeback is started early whenever this many bytes have accumulated.
const WRITEBACK_LEN: u64 = 2 << 20;
/// For a write, a segment is new while its batches total at most that write's length divided by this
/// number. A write that does not fit extends a new segment, because a successor would be no better.
const NEW_SEGMENT_DIVISOR: u64 = 4;

/// The chain of segments and the writer's position in it.
#[derive(Debug)]
pub(crate) struct Stream {
    options: Options,
    /// All segment files, oldest first, the active one last.
    chain: Vec<Arc<Segment>>,
    offsets: WriteOffsets,
    pub(crate) health: Arc<Health>,
    /// The unsynced bytes at which writes wait: `Options::write_window`, or 0 after
    /// [`Self::require_sync`].
    write_window: u64,
    pub(crate) growth: Growth,
    /// An fdatasync is running outside the writer lock, or is about to. Batches are buffered.
    syncing: bool,
    buffer: WriteBuffer,
    /// A moving average of the bytes that a sync covers.
    mean_sync_len: u64,
    /// The last sync covered several batches.
    was_sync_shared: bool,
    /// Writeback has been started up to this offset.
    writeback_end: u64,
    /// A lower bound for `batch_max` in the headers of future segments. It is raised when a batch
    /// exceeds the active segment's limit.
    batch_max_min: u64,
    pub(crate) pending_io: Arc<PendingIo>,
}

/// The active segment cannot be written, and contains batches that are not durable.
pub(crate) struct Unwritable;

/// Whether a batch can be written now, or what must happen first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Room {
    /// The batch can be written to the active segment now.
    Here,
    /// After a sync, because the write window is full or unsynced batches fill the batch cache.
    AfterSync,
    /// After the running reclamation pass on a full disk has ended.
    AfterReclaim,
    /// After more of the active segment is preallocated.
    AfterExtension(Extension),
    /// After a rotation, because the active segment cannot take the batch.
    InSuccessor,
}

/// Space that a write needs in the active segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Extension {
    end: u64,
    /// How much to zero-fill at a time, or `None` if the space only has to be allocated.
    zero_step: Option<u64>,
}

/// How the active segment's file is extended when a write reaches its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Growth {
    /// To the full segment size at once.
    WholeSegment,
    /// Only as far as the write requires, because the disk is full.
    AsNeeded,
    /// Not at all, because it is a standby file and must keep the same length as the other one.
    Fixed,
}

/// The lengths of a batch and of the marker that is written with it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WriteLen {
    pub(crate) batch: usize,
    pub(crate) marker: Option<usize>,
}

/// A batch and its location in a segment.
#[derive(Clone, Debug)]
pub(crate) struct WrittenBatch {
    pub(crate) segment: SegmentId,
    pub(crate) offset: u64,
    pub(crate) end: u64,
    pub(crate) seq: u64,
    /// The whole batch, padding included.
    pub(crate) bytes: CachedBytes,
}

impl Stream {
    /// Creates a stream positioned at `offsets` in the last segment of the non-empty `chain`.
    pub(crate) fn new(options: &Options, chain: Vec<Arc<Segment>>, offsets: WriteOffsets) -> Self {
        Self {
            options: options.clone(),
            chain,
            writeback_end: offsets.end(),
            offsets,
            health: Arc::default(),
            write_window: options.write_window,
            growth: Growth::WholeSegment,
            syncing: false,
            buffer: WriteBuffer::default(),
            mean_sync_len: 0,
            was_sync_shared: false,
            batch_max_min: 0,
            pending_io: Arc::new(PendingIo::new()),
        }
    }

    pub(crate) const fn offsets(&self) -> &WriteOffsets {
        &self.offsets
    }

    pub(crate) const fn batch_max_min(&self) -> u64 {
        self.batch_max_min
    }

    /// All segments, oldest first, the active one last.
    pub(crate) fn chain(&self) -> &[Arc<Segment>] {
        &self.chain
    }

    /// The segment that receives writes.
    pub(crate) fn active(&self) -> &Arc<Segment> {
        self.chain.last().expect("a chain has a last segment")
    }

    /// Stops all writes until the log is reopened, and returns the error that they get.
    #[cold]
    pub(crate) fn poison(&self, why: String) -> Error {
        tracing::error!(why, "the log is poisoned and rejects writes until it is reopened");
        self.health.poison(why)
    }

    /// Checks an invariant that guards a deletion or a proof of durability, in release builds too.
    ///
    /// # Errors
    /// `Poisoned` unless it `holds`. The caller must then not take the step. A debug build panics.
    #[inline(always)]
    pub(crate) fn ensure(&self, holds: bool, violation: impl FnOnce() -> String) -> Result<()> {
        if holds {
            return Ok(());
        }
        let error = self.poison(format!("{}; report this bug", violation()));
        debug_assert!(holds, "{error}");
        Err(error)
    }

    /// A moving average of the bytes that a sync covers.
    pub(crate) const fn mean_sync_len(&self) -> u64 {
        self.mean_sync_len
    }

    /// Whether all of the active segment is ready for writes.
    pub(crate) fn is_preallocated(&self) -> bool {
        self.active().preallocated_len() >= self.options.segment_size
    }

    /// Whether syncs are currently so large that zero-filling is skipped.
    pub(crate) fn has_large_syncs(&self) -> bool {
        self.would_have_large_syncs(0)
    }

    /// Like [`Self::has_large_syncs`], after writing `more` bytes.
    fn would_have_large_syncs(&self, more: u64) -> bool {
        self.mean_sync_len.max(self.offsets.unsynced() + more) >= self.large_sync_len()
    }

    fn large_sync_len(&self) -> u64 {
        LARGE_SYNC_LEN.min(self.options.segment_size / 16)
    }

    /// How much a write zero-fills if it finds no prepared space. It starts small, because the next
    /// sync has to flush the zeros too.
    fn zero_fill_len(&self) -> u64 {
        if self.options.background {
            return FILL_STEP;
        }
        let written = self.offsets.end().saturating_sub(self.active().header.initial_synced_len);
        FILL_LEN_MIN + written / 4
    }

    /// Like [`Self::check_room`], but extends the segment if the write needs that.
    ///
    /// # Errors
    /// `Full` or `Io`; nothing was written.
    pub(crate) fn room(&mut self, len: WriteLen, keep_free: u64) -> Result<Room> {
        match self.check_room(len, keep_free) {
            Room::AfterExtension(Extension { end, zero_step }) => {
                self.extend(end, zero_step).map(|()| Room::Here)
            }
            room => Ok(room),
        }
    }

    /// Extends the segment if that needs no I/O, because its file is allocated and either needs no
    /// zero-filling or `may_skip_zeros`. The caller ensures that no other thread is extending it.
    pub(crate) fn extend_without_io(&self, extension: Extension, may_skip_zeros: bool) -> bool {
        let Extension { end, zero_step } = extension;
        let len = end.next_multiple_of(PAGE).max(self.options.segment_size);
        (may_skip_zeros || zero_step.is_none())
            && self.active().disk_len() >= len
            && self.extend(end, None).is_ok()
    }

    /// Whether a write fits in the active segment and leaves `keep_free` bytes after it.
    #[inline(always)]
    pub(crate) fn check_room(&mut self, len: WriteLen, keep_free: u64) -> Room {
        let WriteLen { batch, marker } = len;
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
        let end = at + batch as u64;
        let marked = |len| padded_end(marker_offset(end), len as u64, self.offsets.block());
        let end = self.written_to(marker.map_or(end, marked));
        let unsynced = self.offsets.unsynced();
        // The write's own length does not count, or smaller writes could keep it out forever.
        if unsynced > 0 && unsynced >= self.write_window {
            return Room::AfterSync;
        }
        let mut needed = end + keep_free;
        if needed > self.active().preallocated_len() {
            if needed > self.options.segment_size {
                let new_until =
                    self.active().header.initial_synced_len + batch as u64 / NEW_SEGMENT_DIVISOR;
                if at > new_until {
                    return Room::InSuccessor;
                }
                if self.growth == Growth::WholeSegment {
                    // Leave room for the batches that may be written before the caller retries.
                    needed += new_until - at;
                }
            }
            let zero_step = (!self.would_have_large_syncs(end - at)).then(|| self.zero_fill_len());
            return Room::AfterExtension(Extension { end: needed, zero_step });
        }
        Room::Here
    }

    /// Makes the next write wait for a sync, as if the write window were full.
    pub(crate) const fn require_sync(&mut self) {
        self.write_window = 0;
    }

    /// Whether anything was written to the active segment after it was created.
    pub(crate) fn has_writes(&self) -> bool {
        self.offsets.end() > self.active().header.initial_synced_len
    }

    /// Prepares the active segment up to `end`, zero-filling it in steps of `zero_step` if given.
    fn extend(&self, end: u64, zero_step: Option<u64>) -> Result<()> {
        // Keep the length a whole number of pages, so that recovery can take any other length as
        // evidence that the file was truncated.
        let segment = self.active();
        let end = end.next_multiple_of(PAGE);
        let len = match self.growth {
            Growth::WholeSegment => end.max(self.options.segment_size),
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

    /// The end of a write, including its trailer, whose last batch or marker ends at `end`.
    fn written_to(&self, end: u64) -> u64 {
        if self.active().header.recycled {
            untouched_from(end)
        } else {
            end + BATCH_HEADER_LEN as u64
        }
    }

    /// Writes a batch, its optional marker and the trailer in one call.
    ///
    /// # Errors
    /// `Io`: the batch may or may not be in the file, and the segment is now unwritable.
    #[inline(always)]
    pub(crate) fn append(
        &mut self,
        mut bytes: EncodedBatch,
        marker: Option<Vec<u8>>,
    ) -> Result<WrittenBatch> {
        let segment = self.active().id();
        let salt = self.active().header.salt;
        let offset = self.offsets.end();
        let seq = self.offsets.seq() + 1;
        let durable = self.offsets.durable();
        complete_header(
            bytes.prefix_mut(),
            HeaderParams { salt, offset, seq, durable, marker: false },
        );
        let len = bytes.len();
        let limit = self.active().header.batch_max;
        debug_assert!(len as u64 <= limit, "a batch of {len} bytes exceeds the limit of {limit}");
        let end = offset + len as u64;
        let mut last = end;
        let mut marked = None;
        if let Some(mut marker) = marker {
            let at = marker_offset(end);
            // Pad, so that no later write touches the block that holds the hard state.
            pad_to_block(&mut marker, at, self.offsets.block());
            complete_header(
                &mut marker,
                HeaderParams { salt, offset: at, seq, durable, marker: true },
            );
            bytes.fill_to(usize::try_from(at - offset).expect("within a segment"));
            bytes.extend(&marker);
            last = at + marker.len() as u64;
            marked = Some(last);
        }
        self.write_or_buffer(&mut bytes, offset, last, seq)?;
        self.offsets.record_batch(end);
        if let Some(end) = marked {
            self.offsets.record_marker(end);
        }
        if !self.options.background
            && let Some(range) = self.take_writeback()
        {
            self.write_back(range);
        }
        Ok(WrittenBatch { segment, offset, end, seq, bytes: bytes.into_cached(len) })
    }

    /// Whether the next batch will probably have a sync to itself.
    pub(crate) fn expects_sole_batch(&self) -> bool {
        self.offsets.unsynced() == 0 && !self.was_sync_shared
    }

    /// Starts writeback of all writes since the last sync or writeback, including the trailer.
    pub(crate) fn write_back_all(&mut self) {
        let end = self.offsets.end();
        let start = std::mem::replace(&mut self.writeback_end, end);
        self.write_back(start..self.written_to(end));
    }

    fn write_back(&self, range: Range<u64>) {
        let _io = self.pending_io.begin(IoSlot::Writer);
        // DURABILITY: only a hint that shortens the next sync. Nothing relies on it.
        self.active().file.write_back(range.start, range.end - range.start);
    }

    /// The range of the active segment whose writeback the caller should start, if a lot of data
    /// has accumulated for the next sync. The background worker does that if there is one.
    pub(crate) fn take_writeback(&mut self) -> Option<Range<u64>> {
        let end = self.offsets.end();
        let is_due = end - self.writeback_end >= WRITEBACK_LEN;
        is_due.then(|| std::mem::replace(&mut self.writeback_end, end)..end)
    }

    /// Writes an encoded marker, stamped with the current durable sequence number, without syncing.
    /// Returns false if it does not fit.
    ///
    /// # Errors
    /// `Io`: the segment is now unwritable.
    pub(crate) fn marker(&mut self, mut marker: Vec<u8>) -> Result<bool> {
        if self.health.is_halted() {
            return Ok(false);
        }
        let offset = marker_offset(self.offsets.end());
        let salt = self.active().header.salt;
        let seq = self.offsets.seq();
        let durable = self.offsets.durable();
        complete_header(&mut marker, HeaderParams { salt, offset, seq, durable, marker: true });
        let end = offset + marker.len() as u64;
        let need = self.written_to(end);
        let size = self.options.segment_size;
        // Without a background worker, the space may not be preallocated yet.
        if self.active().preallocated_len() < need
            && need <= size
            && let Err(e) = self.extend(need, Some(FILL_STEP))
        {
            tracing::debug!(error = %e, "failed to extend the segment for a marker");
        }
        if need > self.active().preallocated_len() {
            return Ok(false);
        }
        // DURABILITY: no sync here: the marker only adds evidence about what is durable already.
        self.write_or_buffer(&mut marker.into(), offset, end, seq)?;
        self.offsets.record_marker(end);
        Ok(true)
    }

    /// Appends the trailer and writes `bytes`, or buffers them while a sync is running. `end` and
    /// `seq` describe the last batch or marker.
    fn write_or_buffer(
        &mut self,
        bytes: &mut EncodedBatch,
        offset: u64,
        end: u64,
        seq: u64,
    ) -> Result<()> {
        debug_assert!(!self.health.is_halted(), "batch {seq} is written with {:?}", self.health);
        let syncing = self.syncing || self.options.gather_always;
        debug_assert!(
            syncing || self.buffer.is_empty(),
            "no sync will flush the batches buffered from {:?}",
            self.buffer.start()
        );
        self.offsets.mark_dirty(offset);
        let segment = self.active();
        let recycled = segment.header.recycled;
        bytes.fill_to(bytes.len() + BATCH_HEADER_LEN);
        if recycled {
            let mark = EndMark { seq, tail_checksum: segment.tail_checksum(untouched_from(end)) };
            let mark = mark.encode(segment.header.salt, end + BATCH_HEADER_LEN as u64);
            bytes.extend(&mark);
        }
        let keep = syncing && self.buffer.accepts(bytes.len());
        // Pad small writes in the write buffer, because the batch's own allocation is cached.
        if keep || bytes.len() < LARGE_BATCH_LEN && (recycled || !self.buffer.is_empty()) {
            self.buffer.add(bytes.as_contiguous(), offset);
            return if keep { Ok(()) } else { self.flush() };
        }
        let segment = Arc::clone(segment);
        bytes.fill_to(written_len(&segment, bytes.len(), offset));
        let before = self.buffer.up_to(offset);
        let written = bytes.with_slices(before, |all| {
            let _io = self.pending_io.begin(IoSlot::Writer);
            segment.write(all, offset - before.len() as u64)
        });
        self.buffer.clear();
        written.inspect_err(|e| self.health.mark_unwritable(e.to_string()))
    }

    /// Writes the buffered batches, or discards them if the stream is halted.
    ///
    /// # Errors
    /// `Io`: the segment is now unwritable.
    pub(crate) fn flush(&mut self) -> Result<()> {
        if self.health.is_halted() {
            self.buffer.clear();
        }
        let segment = Arc::clone(self.active());
        let written = self.buffer.flush(|bytes, at| {
            bytes.resize(written_len(&segment, bytes.len(), at), 0);
            let _io = self.pending_io.begin(IoSlot::Writer);
            segment.write(&[bytes], at)
        });
        written.inspect_err(|e| self.health.mark_unwritable(e.to_string()))
    }

    /// Prepares a sync of the active segment, which the caller runs after releasing the writer
    /// lock. Returns `None` if there is nothing to sync.
    pub(crate) fn begin_sync(
        &mut self,
    ) -> Result<Option<(Arc<Segment>, SyncCoverage)>, Unwritable> {
        if self.health.is_halted() {
            let is_durable = self.offsets.durable() == self.offsets.seq();
            return if is_durable { Ok(None) } else { Err(Unwritable) };
        }
        if !self.offsets.is_dirty() {
            self.syncing = false;
            return Ok(None);
        }
        self.flush().map_err(|_| Unwritable)?;
        // The limit lets the average recover quickly from one very large sync.
        let len = self.offsets.unsynced().min(8 * self.large_sync_len());
        self.mean_sync_len = (7 * self.mean_sync_len + len) / 8;
        self.was_sync_shared = self.offsets.seq() - self.offsets.durable() > 1;
        self.writeback_end = self.offsets.end();
        self.syncing = true;
        Ok(Some((Arc::clone(self.active()), self.offsets.sync_coverage())))
    }

    /// Stops buffering and flushes the buffer. Called after a sync if no other one is about to run.
    ///
    /// # Errors
    /// As [`Self::flush`].
    pub(crate) fn end_syncs(&mut self) -> Result<()> {
        self.syncing = false;
        self.flush()
    }

    /// Records a successful sync.
    pub(crate) fn synced(&mut self, by: SyncCoverage) -> Result<()> {
        let buffered = self.buffer.start();
        self.ensure(buffered.is_none_or(|start| start >= by.end), || {
            format!("{by:?} includes batches that are still buffered from {buffered:?}")
        })?;
        self.offsets.record_sync(by);
        self.write_window = self.options.write_window;
        let proven = self.offsets.synced_marker_seq();
        self.ensure(proven <= by.seq, || format!("batch {proven} counts as proven after {by:?}"))
    }

    /// Seals the active segment and switches to `next`, which is durable under its final name.
    /// `last_seq` is the last batch within `sealed_len`, and `next` contains all later ones.
    pub(crate) fn switch_segment(&mut self, sealed_len: u64, last_seq: u64, next: Arc<Segment>) {
        let old = self.active().id();
        debug_assert!(next.id() > old, "segment {} cannot follow segment {old}", next.id());
        // The successor already has the buffered batches, from the batch cache.
        self.buffer.clear();
        self.active().seal(sealed_len, last_seq);
        self.offsets = WriteOffsets::new(
            self.offsets.block(),
            self.offsets.seq(),
            next.header.initial_synced_len,
        );
        self.writeback_end = self.offsets.end();
        self.write_window = self.options.write_window;
        self.chain.push(next);
        self.health.mark_writable();
        self.syncing = false;
    }

    /// Removes and returns the oldest segment, which must be sealed.
    pub(crate) fn pop_oldest(&mut self) -> Arc<Segment> {
        let oldest = self.chain.remove(0);
        debug_assert!(oldest.sealed().is_some(), "segment {} is still active", oldest.id());
        oldest
    }

    /// Removes a segment that its successor has replaced.
    pub(crate) fn remove_replaced(&mut self, replaced: SegmentId) {
        self.chain.retain(|segment| segment.id() != replaced);
    }
}

/// The length of a write of `len` bytes at `offset`. In a recycled file it is padded to a page
/// boundary: otherwise the kernel would read the page first, and zeros must follow an end mark.
fn written_len(segment: &Segment, len: usize, offset: u64) -> usize {
    if !segment.header.recycled {
        return len;
    }
    let end = (offset + len as u64).next_multiple_of(PAGE);
    usize::try_from(end - offset).expect("within a segment")
}
