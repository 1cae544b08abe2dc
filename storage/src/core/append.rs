//! Appends a batch or a marker to the active segment, and decides when writes wake the worker.

use super::{Core, Writer, tail::TailBatch};
use crate::{
    error::Result,
    metrics,
    stream::{NewBatch, Occasion},
};

/// While there is space to zero-fill, the worker is woken this many times per segment, but after no
/// fewer and no more written bytes than the limits below.
const FILL_WAKES_PER_SEGMENT: u64 = 16;
const FILL_STRIDE_MIN: u64 = 16 << 10;
const FILL_STRIDE_MAX: u64 = 64 << 10;
/// The worker is woken at least once per this many written bytes.
const STRIDE: u64 = 1 << 20;

impl Core {
    /// Writes a marker with the durable sequence number, without a sync. False if it does not fit.
    pub(crate) fn write_marker(&self) -> Result<bool> {
        // The segment may have to be extended for it.
        self.slow_writer().write_marker(Occasion::Running)
    }
}

impl Writer {
    /// Writes a batch of the application or of a rewrite, and keeps it in memory for readers and for
    /// a successor. Before it releases the lock, the caller updates each of the batch's groups, and
    /// adds the record that reverts that to the tail.
    ///
    /// # Errors
    /// `Io`, `Full`: the batch may or may not be in the file, and the segment is now unwritable.
    #[inline(always)]
    pub(crate) fn append(&mut self, batch: NewBatch<'_>) -> Result<TailBatch> {
        let len = batch.bytes.len();
        let std::ops::Range { start: offset, end } = self.stream.append(batch)?;
        let appended = TailBatch { offset, end, seq: self.stream.offsets().seq() };
        self.tail.push(appended);
        if self.tail.memory_use() > self.stream.options.unsynced_memory_max() {
            self.stream.require_sync();
        }
        metrics::count(metrics::BATCHES, 1);
        metrics::count(metrics::WRITTEN_BYTES, len as u64);
        Ok(appended)
    }

    /// Whether the log has durable batches that no marker records.
    pub(crate) fn needs_idle_marker(&self) -> bool {
        self.stream.offsets().durable() > self.stream.offsets().marker_seq()
    }

    pub(crate) fn write_marker(&mut self, occasion: Occasion) -> Result<bool> {
        let seq = self.stream.offsets().seq();
        let marker = self.groups.encode_marker(self.format(), seq, self.retention.oldest(), &[]);
        let is_written = self.stream.marker(marker, occasion)?;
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
    /// The worker may sleep until its next audit, so the next write or sync has to wake it.
    pub(crate) is_worker_resting: bool,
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
        std::mem::take(&mut self.is_worker_resting) || due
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
