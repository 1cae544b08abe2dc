//! The ordered stream of batches across a chain of segments: write offsets, syncs and free space.
//!
//! This module knows nothing about terms or indexes; `group` interprets the batches, and neither
//! module refers to the other. `write` holds the locks and creates the files.
//!
//! Each write ends with a *trailer*, which the next write overwrites: a zeroed batch header and, in
//! a recycled file, an end mark. Zeros follow to the end of the page, unless that was never written.
//!
//! INVARIANT: after a failed write or sync, the active segment receives no new batch.

pub(crate) mod ballast;
pub(crate) mod buffer;
pub(crate) mod file_pool;
pub(crate) mod health;
pub(crate) mod offsets;
mod primitives;
mod room;
pub(crate) mod stall;
pub(crate) mod watermark;
pub(crate) mod zeros;

use std::{ops::Range, sync::Arc};

pub(crate) use self::room::{Growth, Room, WriteLen};
use self::{
    buffer::WriteBuffer,
    health::Health,
    offsets::{DurablePoint, SyncCoverage, WriteOffsets},
    stall::{IoSlot, PendingIo},
};
use crate::{
    batch::{
        BATCH_HEADER_LEN, HeaderParams, LARGE_BATCH_LEN, PAGE, complete_header,
        end_mark::{EndMark, MARKER_TAG, tag_offset, untouched_from},
        marker_offset, pad_to_block,
        vectored::EncodedBatch,
    },
    error::{Error, Result},
    layout::SegmentId,
    options::Options,
    segment::{FILL_STEP, Segment, length::SPARE_LEN, recent::ActiveSegment},
    space::sizing::Sizing,
};

/// Writeback is started early whenever this many bytes have accumulated.
const WRITEBACK_LEN: u64 = 2 << 20;

/// From this length, the disk starts to write a batch while it is copied to the ring.
const OVERLAP_LEN_MIN: usize = 128 << 10;

/// Until it has timed its syncs, the log assumes those of a network volume.
const VOLUME_SYNC_MICROS: u64 = 1000;

/// The chain of segments and the writer's position in it.
#[derive(Debug)]
pub(crate) struct Stream {
    pub(crate) options: Options,
    /// All segment files, oldest first, the active one last.
    chain: Vec<Arc<Segment>>,
    offsets: WriteOffsets,
    /// The end of what the active segment held when it was renamed.
    initial_end: u64,
    pub(crate) sizing: Sizing,
    pub(crate) health: Arc<Health>,
    /// The unsynced bytes at which writes wait: `Options::write_window`, or 0 after
    /// [`Self::require_sync`].
    write_window: u64,
    pub(crate) growth: Growth,
    /// The length at which a segment is full during a pass on a full disk; otherwise 0.
    pub(crate) long_segment_len: u64,
    /// Set only within [`Self::with_lengthening`].
    is_lengthening: bool,
    /// The offset up to which the rewrite pool could move new entries, if the format has one.
    pub(crate) covered_end: u64,
    /// An fdatasync is running outside the writer lock, or is about to. Batches are buffered.
    syncing: bool,
    buffer: WriteBuffer,
    /// A moving average of the bytes that a sync covers.
    mean_sync_len: u64,
    /// The duration of a fast sync; see [`Self::record_sync_time`].
    fast_sync_micros: u64,
    /// The zeros that the background worker has started to write since the last sync began.
    claimed_zeros: u64,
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

/// A batch that has been admitted.
pub(crate) struct NewBatch<'a> {
    pub(crate) bytes: &'a mut EncodedBatch,
    pub(crate) marker: Option<Vec<u8>>,
    /// Whether the marker is a periodic one, which a reader cannot infer from the batch.
    pub(crate) needs_tag: bool,
    /// Whether it takes so long to publish that the disk should start to write it meanwhile.
    pub(crate) is_wide: bool,
}

/// When a marker is written without a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Occasion {
    Running,
    /// No batch will follow the marker.
    Close,
    /// The marker must fit without a sync of the file's length.
    Drop,
}

impl Stream {
    /// Creates a stream positioned at `offsets` in the last segment of the non-empty `chain`.
    pub(crate) fn new(options: &Options, chain: Vec<Arc<Segment>>, offsets: WriteOffsets) -> Self {
        let data_len = |segment: &Arc<Segment>| {
            Some(segment.sealed()?.len.saturating_sub(segment.header.initial_synced_len))
        };
        let sealed_len = chain.iter().filter_map(data_len).fold(0, u64::saturating_add);
        Self {
            options: options.clone(),
            sizing: Sizing::new(options.segment_size, sealed_len),
            initial_end: chain.last().map_or(0, |active| active.header.initial_synced_len),
            chain,
            writeback_end: offsets.end(),
            offsets,
            health: Arc::default(),
            write_window: options.write_window,
            growth: Growth::Ahead,
            long_segment_len: 0,
            is_lengthening: false,
            covered_end: u64::MAX,
            syncing: false,
            buffer: WriteBuffer::default(),
            mean_sync_len: 0,
            fast_sync_micros: VOLUME_SYNC_MICROS,
            claimed_zeros: 0,
            was_sync_shared: false,
            batch_max_min: 0,
            pending_io: Arc::new(PendingIo::new()),
        }
    }

    pub(crate) const fn offsets(&self) -> &WriteOffsets {
        &self.offsets
    }

    /// The end of what the active segment held when it was renamed, including any copied tail.
    pub(crate) const fn initial_end(&self) -> u64 {
        self.initial_end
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

    /// Makes the next write wait for a sync, as if the write window were full.
    pub(crate) const fn require_sync(&mut self) {
        self.write_window = 0;
    }

    /// Whether anything was written to the active segment after it was created.
    pub(crate) fn has_writes(&self) -> bool {
        self.written_len() > 0
    }

    /// The end of a write, including its trailer, whose last batch or marker ends at `end`.
    fn written_to(&self, end: u64) -> u64 {
        if self.active().header.recycled {
            untouched_from(end)
        } else {
            end + BATCH_HEADER_LEN as u64
        }
    }

    /// Writes a batch, its optional marker and the trailer in one call. Returns the range of the
    /// batch in the file.
    ///
    /// # Errors
    /// `Io`: the batch may or may not be in the file, and the segment is now unwritable.
    #[inline(always)]
    pub(crate) fn append(&mut self, batch: NewBatch<'_>) -> Result<Range<u64>> {
        let NewBatch { bytes, marker, needs_tag, is_wide } = batch;
        let offset = self.offsets.end();
        let seq = self.offsets.seq() + 1;
        let digest = bytes.with_slices(&[], |slices| self.active().header.digest(slices));
        complete_header(bytes.prefix_mut(), self.header_params(offset, seq, digest));
        let len = bytes.len();
        let limit = self.active().header.batch_max;
        debug_assert!(len as u64 <= limit, "a batch of {len} bytes exceeds the limit of {limit}");
        let end = offset + len as u64;
        let mut last = end;
        if let Some(mut marker) = marker {
            let at = marker_offset(end);
            // Pad, so that no later write touches the block that holds the hard state.
            pad_to_block(&mut marker, at, self.offsets.block());
            self.stamp_marker(&mut marker, at, seq);
            if needs_tag && tag_offset(end).is_some() {
                bytes.fill_to(len + BATCH_HEADER_LEN);
                bytes.extend(&[MARKER_TAG]);
            }
            bytes.fill_to(usize::try_from(at - offset).expect("within a segment"));
            bytes.extend(&marker);
            last = at + marker.len() as u64;
        }
        // An early writeback includes a partly filled page. If another batch dirties that again, the
        // sync has to wait for the writeback before it can start its own, which takes twice as long.
        let starts_writeback = (is_wide || len >= OVERLAP_LEN_MIN) && self.expects_sole_batch();
        self.write_or_buffer(bytes, offset, last, seq)?;
        self.offsets.record_batch(end);
        if last > end {
            self.offsets.record_marker(last);
        }
        if starts_writeback {
            self.write_back_all();
        } else if !self.options.background
            && let Some(range) = self.take_writeback()
        {
            self.write_back(range);
        }
        bytes.with_slices(&[], |slices| self.active().push_recent(slices, offset..last));
        Ok(offset..end)
    }

    /// What completes the header of a batch at `offset` in the active segment.
    #[inline(always)]
    fn header_params(&self, offset: u64, seq: u64, digest: u64) -> HeaderParams {
        let (salt, durable) = (self.active().header.salt, self.offsets.durable());
        HeaderParams { salt, offset, seq, durable, marker: false, digest }
    }

    fn stamp_marker(&self, marker: &mut [u8], offset: u64, seq: u64) {
        let params = self.header_params(offset, seq, self.active().header.digest(&[marker]));
        complete_header(marker, HeaderParams { marker: true, ..params });
    }

    /// Whether the next batch will probably have a sync to itself.
    fn expects_sole_batch(&self) -> bool {
        self.offsets.unsynced() == 0 && !self.was_sync_shared
    }

    /// Starts writeback of all writes since the last sync or writeback, including the trailer.
    fn write_back_all(&mut self) {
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
    /// has accumulated for the next sync. `core::writeback` does that if there is a worker.
    pub(crate) fn take_writeback(&mut self) -> Option<Range<u64>> {
        let end = self.offsets.end();
        self.is_writeback_due().then(|| std::mem::replace(&mut self.writeback_end, end)..end)
    }

    /// Whether [`Self::take_writeback`] would return a range.
    pub(crate) const fn is_writeback_due(&self) -> bool {
        self.offsets.end() - self.writeback_end >= WRITEBACK_LEN
    }

    /// Writes an encoded marker, stamped with the current durable sequence number, without syncing.
    /// Returns false if it does not fit.
    ///
    /// # Errors
    /// `Io`: the segment is now unwritable.
    pub(crate) fn marker(&mut self, mut marker: Vec<u8>, occasion: Occasion) -> Result<bool> {
        if self.health.is_halted() {
            return Ok(false);
        }
        let offset = marker_offset(self.offsets.end());
        let seq = self.offsets.seq();
        self.stamp_marker(&mut marker, offset, seq);
        let end = offset + marker.len() as u64;
        let need = self.written_to(end) + SPARE_LEN;
        if occasion == Occasion::Drop && need > self.active().synced_len() {
            return Ok(false);
        }
        let size = self.segment_len();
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
        self.sync_len_for(need)?;
        // The padding must show that the marker's page was written: it gets a tag, and loses the
        // last end mark. Without later batches, that is not worth touching another page.
        let is_last = occasion == Occasion::Close
            || occasion == Occasion::Drop && self.offsets.durable() == seq;
        let has_tag = !is_last && tag_offset(self.offsets.end()).is_some();
        let writes_padding = has_tag || self.active().header.recycled;
        let start = if writes_padding { self.offsets.end() } else { offset };
        let mut bytes = vec![0; usize::try_from(offset - start).expect("within a segment")];
        if has_tag {
            bytes[BATCH_HEADER_LEN] = MARKER_TAG;
        }
        bytes.extend(marker);
        // DURABILITY: no sync here: the marker only adds evidence about what is durable already.
        let mut bytes = bytes.into();
        self.write_or_buffer(&mut bytes, start, end, seq)?;
        bytes.with_slices(&[], |slices| self.active().push_recent(slices, start..end));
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
        let syncing = self.syncing || self.options.test_switches.gather_always;
        debug_assert!(
            syncing || self.buffer.is_empty(),
            "no sync will flush the batches buffered from {:?}",
            self.buffer.start()
        );
        self.offsets.mark_dirty(offset);
        let segment = self.active();
        bytes.fill_to(bytes.len() + BATCH_HEADER_LEN);
        if segment.header.recycled {
            let mark = EndMark { seq }.encode(segment.header.salt, end + BATCH_HEADER_LEN as u64);
            bytes.extend(&mark);
        }
        let keep = syncing && !self.options.write_through && self.buffer.accepts(bytes.len());
        let padded_len = self.padded_len(bytes.len(), offset);
        // Pad small writes in the write buffer, because the batch's own allocation has no room.
        let needs_buffer = padded_len > bytes.len() || !self.buffer.is_empty();
        if keep || bytes.len() < LARGE_BATCH_LEN && needs_buffer {
            self.buffer.add(bytes.as_contiguous(), offset..end);
            return if keep { Ok(()) } else { self.flush() };
        }
        bytes.fill_to(padded_len);
        let segment = self.chain.last().expect("a chain has a last segment");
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
        let segment = self.chain.last().expect("a chain has a last segment");
        let padded_len = self.buffer.start().map_or(0, |at| self.padded_len(self.buffer.len(), at));
        let written = self.buffer.flush(|bytes, Range { start, .. }| {
            bytes.resize(padded_len, 0);
            let _io = self.pending_io.begin(IoSlot::Writer);
            segment.write(&[bytes], start)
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
        self.claimed_zeros = 0;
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
        self.active().record_end(by.end, by.seq);
        self.write_window = self.options.write_window;
        let proven = self.offsets.synced_marker_seq();
        self.ensure(proven <= by.seq, || format!("batch {proven} counts as proven after {by:?}"))
    }

    /// Seals the active segment and switches to `next`, which is durable under its final name up to
    /// `end`. It contains all batches after `sealed_at`.
    pub(crate) fn switch_segment(&mut self, sealed_at: DurablePoint, next: Arc<Segment>, end: u64) {
        // Its ring is freed with this, unless a version needs it for longer.
        let old = ActiveSegment::new(Arc::clone(self.active()));
        debug_assert!(next.id() > old.id(), "segment {} cannot follow {}", next.id(), old.id());
        // The successor already has the buffered batches, from the ring.
        self.buffer.clear();
        self.sizing.record_rotation(self.written_len());
        old.seal(sealed_at.end, sealed_at.seq);
        old.pass_recent_to(&next);
        self.offsets = WriteOffsets::new(self.offsets.block(), self.offsets.seq(), end);
        self.writeback_end = self.offsets.end();
        self.write_window = self.options.write_window;
        self.initial_end = end;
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

    /// The length of a write of `len` bytes at `offset`. The first write to a page with earlier
    /// contents is padded to its end: otherwise the kernel would read an uncached page first, and
    /// zeros must follow an end mark.
    #[inline(always)]
    fn padded_len(&self, len: usize, offset: u64) -> usize {
        let (segment, end) = (self.active(), offset + len as u64);
        if end <= offset.next_multiple_of(PAGE) || !segment.header.recycled && !self.fills_active(0)
        {
            return len;
        }
        // Zero-filling can stop within a page of a new file.
        let padded = end.next_multiple_of(PAGE).min(segment.preallocated_len()).max(end);
        usize::try_from(padded - offset).expect("within a segment")
    }
}
