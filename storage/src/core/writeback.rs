//! Decides when to start writeback and to sync ahead of an application that writes without syncs,
//! so that it does not have to wait for the write window.
//!
//! With many groups, one task of the background worker can outlast that window. The request thread
//! therefore does this, and the worker only while that thread is not running.
//!
//! On Linux, starting writeback early lets the disk work while the application fills the write
//! window, so that the next sync has little left to do.

use std::sync::Arc;

use super::{Core, Writer};

/// A rotation syncs this many bytes about as fast as none.
const EARLY_SYNC_LEN_MIN: u64 = 1 << 20;

impl Core {
    /// Wakes the request thread if writeback or a sync is due.
    pub(crate) fn announce_writeback(&self, writer: &Writer) {
        if writer.stream.is_writeback_due() || self.is_sync_due(writer) {
            self.wake(&self.request_thread);
        }
    }

    /// This takes CPU time and may wait for the device's queue, so it runs without the writer lock.
    pub(crate) fn start_writeback(&self) {
        let mut writer = self.writer();
        let Some(range) = writer.stream.take_writeback() else { return };
        let segment = Arc::clone(writer.stream.active());
        drop(writer);
        // DURABILITY: only a hint that shortens the next sync. Nothing relies on it.
        segment.file.write_back(range.start, range.end - range.start);
    }

    /// Whether unsynced batches fill half of the write window or `recent_max`, and the active
    /// segment can still be synced. The limit falls toward the end of the segment, because writes
    /// wait for the sync that seals it.
    pub(crate) fn is_sync_due(&self, writer: &Writer) -> bool {
        let stream = &writer.stream;
        let window = self.options.write_window.min(self.options.unsynced_memory_max());
        let room = stream.segment_len().saturating_sub(stream.offsets().end() + stream.reserve());
        let limit = (window / 2).min(room.min(self.options.recent_max).max(EARLY_SYNC_LEN_MIN));
        stream.offsets().unsynced() > limit && !stream.health.is_halted()
    }
}
