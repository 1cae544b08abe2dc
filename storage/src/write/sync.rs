//! Syncs the active segment and handles the result. `stream::watermark` decides which thread syncs.
//!
//! INVARIANT: batches are synced outside the writer lock, except by a [`Rotator`].

use crate::{
    error::{Error, Result},
    fs::SyncPoint,
    metrics,
    read::batch_cache::{CachedBatch, UndoRecords},
    segment::Segment,
    stream::{Unwritable, offsets::SyncCoverage, stall::IoSlot},
    write::{Wal, Writer, successor::Rotator},
};

impl Wal {
    /// Makes everything written so far durable.
    ///
    /// # Errors
    /// `Poisoned`, `Io`, `Full`: the unsynced writes may or may not survive.
    pub(crate) fn sync(&self) -> Result<()> {
        let sync_guard = self.sync_lock();
        let begun = {
            let mut writer = self.writer();
            writer.stream.health.check_poison()?;
            if writer.groups.has_unmarked_creations() {
                // DURABILITY: this sync covers the marker. If that cannot be written, the creations
                // are durable like entries, in one copy, until the next marker or State.
                let _ = writer.write_marker();
            }
            writer.stream.begin_sync()
        };
        let (segment, covered) = match begun {
            Ok(Some(begun)) => begun,
            Ok(None) => return Ok(()),
            Err(Unwritable) => return Rotator::new(self, sync_guard).replace_failed_segment(),
        };
        let started = std::time::Instant::now();
        // DURABILITY: every acknowledged batch relies on this fdatasync. Its coverage was captured
        // above and includes only completed writes.
        let result = self.sync_file(&segment, SyncPoint::Batches);
        let took = started.elapsed();
        metrics::fsync(took);
        if let Err(e) = result {
            return Rotator::new(self, sync_guard).recover_from_failed_sync(&e);
        }
        let mut writer = self.writer();
        writer.stream.record_sync_time(took);
        let evicted = self.synced(&mut writer, covered)?;
        // If there are waiters, the next sync starts immediately and flushes the buffer.
        if !self.watermark.is_awaited()
            && let Err(e) = writer.stream.end_syncs()
        {
            // This sync succeeded. The buffered batches are copied to a successor, now or by the
            // next sync.
            tracing::warn!(error = %e, "failed to write buffered batches; rotating");
            drop(writer);
            // After a failure, the segment stays unwritable, and that sync reports the error.
            let _ = Rotator::new(self, sync_guard).replace_failed_segment();
            return Ok(());
        }
        drop(writer);
        drop(evicted);
        Ok(())
    }

    /// The sync with which a handle is closed. It also checks that the segments still exist, and
    /// then writes and syncs a marker that proves the last batch durable. Other threads may write
    /// meanwhile.
    pub(crate) fn sync_with_marker(&self) -> Result<()> {
        self.mark_damaged();
        self.sync()?;
        self.check_presence()?;
        self.rotator().write_proof()?;
        // DURABILITY: the marker, so that damage to the last batch is not taken for a torn write.
        self.sync()
    }

    /// Closes the directory, after [`Self::sync_with_marker`]. Whatever the worker or another handle
    /// has written since then is proven durable too, and nothing is written afterwards.
    pub(crate) fn close(&self) -> Result<()> {
        self.worker_wake.stop();
        let reclaimer = self.reclaimer();
        let closed = self.rotator().close();
        drop(reclaimer);
        self.shut_down();
        self.delete_obsolete();
        closed
    }

    /// Writes a marker with the durable sequence number, without a sync. False if it does not fit.
    pub(crate) fn write_marker(&self) -> Result<bool> {
        // The segment may have to be extended for it.
        self.slow_writer().write_marker()
    }

    /// Records a successful sync. Returns what the cache has evicted, which the caller
    /// drops after releasing the lock.
    pub(super) fn synced(
        &self,
        writer: &mut Writer,
        covered: SyncCoverage,
    ) -> Result<(Vec<CachedBatch>, Vec<UndoRecords>)> {
        writer.stream.synced(covered)?;
        let evicted = self.read_shared.evict_after_sync(writer.stream.offsets().stable_end());
        self.watermark.advance(covered.seq);
        let proven = writer.stream.offsets().synced_marker_seq();
        if writer.retention.prove(proven) {
            self.schedule_deletion(writer);
        }
        Ok(evicted)
    }

    /// Calls fdatasync, unless a crash test omits this sync point.
    pub(super) fn sync_file(&self, segment: &Segment, point: SyncPoint) -> Result<()> {
        debug_assert!(self.sync_lock.try_lock().is_err(), "{point:?} runs without the sync lock");
        if self.options.omitted_sync.is(point) {
            return Ok(());
        }
        let _io = self.read_shared.pending_io.begin(IoSlot::Sync);
        // DURABILITY: each caller documents the guarantee that relies on this call.
        segment.file.sync().map_err(|e| Error::io("sync", &segment.path, e))
    }
}

impl Writer {
    pub(super) fn write_marker(&mut self) -> Result<bool> {
        let seq = self.stream.offsets().seq();
        let marker = self.groups.encode_marker(self.format(), seq, self.retention.oldest(), &[]);
        let copy = self.staging.tail.is_some().then(|| marker.clone());
        let is_written = self.stream.marker(marker)?;
        if is_written {
            if let Some(tail) = &mut self.staging.tail {
                tail.record(None, copy);
            }
            self.groups.record_marker(seq);
        }
        Ok(is_written)
    }
}
