//! Starts writeback and syncs ahead of an application that writes without syncs, so that it does
//! not have to wait for the write window.
//!
//! With many groups, one task of the background worker can outlast that window. The request thread
//! therefore flushes if it is running, and the worker only otherwise.
//!
//! On Linux, starting writeback early lets the disk work while the application fills the write
//! window, so that the next sync has little left to do.

use std::sync::{Arc, atomic::Ordering};

use crate::write::{Wal, Writer};

/// A rotation syncs this many bytes about as fast as none.
const EARLY_SYNC_LEN_MIN: u64 = 2 << 20;

impl Wal {
    /// Whether the request thread flushes, and not the worker.
    pub(super) fn request_thread_flushes(&self) -> bool {
        self.has_request_thread.load(Ordering::Relaxed)
    }

    /// Wakes the request thread if it has something to flush.
    pub(super) fn announce_flush(&self, writer: &Writer) {
        let is_due = writer.stream.is_writeback_due() || self.is_sync_due(writer);
        if is_due && self.request_thread_flushes() {
            self.request_wake.now();
        }
    }

    /// Starts writeback of the accumulated batches, and syncs if that is due.
    pub(super) fn flush(&self) {
        self.start_writeback();
        let is_due = self.is_sync_due(&self.writer());
        if is_due {
            // DURABILITY: for performance only. A write that finds the window full syncs by itself.
            self.report("sync", self.sync());
        }
    }

    /// This takes CPU time and may wait for the device's queue, so it runs without the writer lock.
    fn start_writeback(&self) {
        let mut writer = self.writer();
        let Some(range) = writer.stream.take_writeback() else { return };
        let segment = Arc::clone(writer.stream.active());
        drop(writer);
        // DURABILITY: only a hint that shortens the next sync. Nothing relies on it.
        segment.file.write_back(range.start, range.end - range.start);
    }

    /// Whether unsynced batches fill half of the write window or all of the batch cache, and the active
    /// segment can still be synced. The limit falls toward the end of the segment, because writes
    /// wait for the sync that seals it.
    fn is_sync_due(&self, writer: &Writer) -> bool {
        let stream = &writer.stream;
        let window = self.options.write_window.min(self.options.unsynced_memory_max());
        let room = stream.segment_len().saturating_sub(stream.offsets().end() + stream.reserve());
        let limit = (window / 2).min(room.min(self.options.recent_max).max(EARLY_SYNC_LEN_MIN));
        stream.offsets().unsynced() > limit && !stream.health.is_halted()
    }
}
