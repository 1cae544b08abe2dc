//! Appends a batch or a marker to the active segment, and decides when writes wake the worker.

use std::sync::Arc;

use super::{Core, Writer};
use crate::{
    batch::vectored::EncodedBatch,
    error::Result,
    metrics,
    read::batch_cache::{CachedBatch, UndoRecords},
    segment::Segment,
    stream::WrittenBatch,
};

/// While there is space to zero-fill, the worker is woken this many times per segment, but after no
/// fewer and no more written bytes than the limits below.
const FILL_WAKES_PER_SEGMENT: u64 = 16;
const FILL_STRIDE_MIN: u64 = 16 << 10;
const FILL_STRIDE_MAX: u64 = 64 << 10;
/// The worker is woken at least once per this many written bytes.
const STRIDE: u64 = 1 << 20;

/// A batch that has been admitted.
pub(crate) struct NewBatch {
    pub(crate) bytes: EncodedBatch,
    pub(crate) marker: Option<Vec<u8>>,
    /// Whether the marker is a periodic one, which a reader cannot infer from the batch.
    pub(crate) needs_tag: bool,
    /// Whether the disk should start to write it while the caller publishes it.
    pub(crate) starts_writeback: bool,
}

/// A batch that has been written, but not published.
pub(crate) struct Appended {
    pub(crate) seq: u64,
    pub(crate) offset: u64,
    /// What it has displaced from the batch cache. Drop this after releasing the writer lock.
    _evicted: Option<CachedBatch>,
}

impl Core {
    /// Writes a batch of the application or of a rewrite, and keeps it in memory for readers and
    /// for a successor. `undo` gets the active segment, and returns the records that revert the
    /// batch. The caller publishes the groups' new versions before it releases the lock.
    ///
    /// # Errors
    /// `Io`, `Full`: the batch may or may not be in the file, and the segment is now unwritable.
    #[inline(always)]
    pub(crate) fn append(
        &self,
        writer: &mut Writer,
        batch: NewBatch,
        undo: impl FnOnce(&Arc<Segment>) -> UndoRecords,
    ) -> Result<Appended> {
        let NewBatch { bytes, marker, needs_tag, starts_writeback } = batch;
        let len = bytes.len();
        let WrittenBatch { segment, offset, end, seq, bytes } =
            writer.stream.append(bytes, marker, needs_tag)?;
        if starts_writeback {
            writer.stream.write_back_all();
        }
        let undo = undo(writer.stream.active());
        let cached = CachedBatch { segment, offset, end, seq, bytes, undo, counted: 0 };
        let evicted = self.read_shared.cache_batch(cached, &mut writer.stream);
        metrics::batch_written(len);
        Ok(Appended { seq, offset, _evicted: evicted })
    }

    /// Writes a marker with the durable sequence number, without a sync. False if it does not fit.
    pub(crate) fn write_marker(&self) -> Result<bool> {
        // The segment may have to be extended for it.
        self.slow_writer().write_marker(false)
    }
}

impl Writer {
    /// With `is_last`, no batch will follow the marker.
    pub(crate) fn write_marker(&mut self, is_last: bool) -> Result<bool> {
        let seq = self.stream.offsets().seq();
        let marker = self.groups.encode_marker(self.format(), seq, self.retention.oldest(), &[]);
        let is_written = self.stream.marker(marker, is_last)?;
        if is_written {
            self.groups.record_marker(seq);
        }
        Ok(is_written)
    }
}

/// Counts the writes, from which the worker detects an idle log.
#[derive(Debug, Default)]
pub(crate) struct Activity {
    write_count: u64,
    /// The write offset at which a write last woke the worker.
    last_wake: u64,
}

impl Activity {
    pub(crate) const fn write_count(&self) -> u64 {
        self.write_count
    }

    /// Counts a write that ends at offset `at` in a segment of `size` bytes. Returns whether to
    /// wake the worker.
    pub(crate) fn record_write(&mut self, at: u64, size: u64, needs_zeros: bool) -> bool {
        self.write_count += 1;
        let step = if needs_zeros {
            (size / FILL_WAKES_PER_SEGMENT).clamp(FILL_STRIDE_MIN, FILL_STRIDE_MAX)
        } else {
            STRIDE
        };
        // A lower offset means that the log has rotated.
        let due = at.checked_sub(self.last_wake).is_none_or(|written| written >= step);
        if due {
            self.last_wake = at;
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_worker_is_woken_more_often_while_there_is_space_to_zero_fill() {
        let mut activity = Activity::default();
        let mut wakes = |at, needs_zeros| activity.record_write(at, 64 << 20, needs_zeros);
        let at = 2 * STRIDE;
        assert!(wakes(at, true), "far enough for anything");
        assert!(!wakes(at + FILL_STRIDE_MAX - 8, true) && wakes(at + FILL_STRIDE_MAX, true));
        assert!(wakes(8192, true), "another segment");
        assert!(!wakes(8184 + STRIDE, false) && wakes(8192 + STRIDE, false));
    }
}
