//! Syncs the active segment and handles the result. `stream::watermark` decides which thread syncs.
//!
//! INVARIANT: batches are synced outside the writer lock, except when a segment is sealed.

use crate::{
    error::{Error, Result},
    fs::SyncPoint,
    metrics,
    read::batch_cache::CachedBatch,
    segment::Segment,
    stream::{Unwritable, offsets::SyncCoverage, stall::IoSlot},
    write::{SyncGuard, Wal, Writer},
};

impl Wal {
    /// Makes everything written so far durable.
    ///
    /// # Errors
    /// `Poisoned`, `Io`, `Full`: the unsynced writes may or may not survive.
    pub(crate) fn sync(&self) -> Result<()> {
        let sync_guard = self.sync_lock();
        let (segment, covered) = {
            let mut writer = self.writer();
            writer.stream.check_poison()?;
            match writer.stream.begin_sync() {
                Ok(Some(begun)) => begun,
                Ok(None) => return Ok(()),
                Err(Unwritable) => return self.replace_failed_segment(&sync_guard, &mut writer),
            }
        };
        let started = std::time::Instant::now();
        // DURABILITY: every acknowledged batch relies on this fdatasync. Its coverage was captured
        // above and includes only completed writes.
        let result = self.sync_file(&segment, SyncPoint::Batches);
        metrics::fsync(started.elapsed());
        let mut writer = self.writer();
        let evicted = match result {
            Ok(()) => self.synced(&mut writer, covered),
            Err(e) => return self.sync_failed(&sync_guard, &mut writer, &e),
        };
        // If there are waiters, the next sync starts immediately and flushes the buffer.
        if !self.watermark.is_awaited()
            && let Err(e) = writer.stream.end_syncs()
        {
            // This sync succeeded. The buffered batches are copied to a successor, now or by the
            // next sync.
            tracing::warn!(error = %e, "failed to write buffered batches; rotating");
            let _ = self.replace_failed_segment(&sync_guard, &mut writer);
        }
        drop(writer);
        drop(evicted);
        Ok(())
    }

    /// Records a successful sync. Returns the batches evicted from the cache, which the caller
    /// drops after releasing the lock.
    pub(crate) fn synced(&self, writer: &mut Writer, covered: SyncCoverage) -> Vec<CachedBatch> {
        writer.stream.synced(covered);
        let evicted = self.read_shared.evict(writer.stream.offsets().stable_end());
        self.watermark.advance(covered.seq);
        if writer
            .retention
            .prove(writer.stream.offsets().synced_marker_seq(), writer.stream.chain())
        {
            self.delete_obsolete(writer);
        }
        evicted
    }

    /// Replaces the active segment after a failed sync, or poisons the log if that fails too.
    pub(crate) fn sync_failed(
        &self,
        sync_guard: &SyncGuard<'_>,
        writer: &mut Writer,
        e: &Error,
    ) -> Result<()> {
        tracing::error!(error = %e, segment = writer.stream.active().id(), "sync failed");
        metrics::sync_failed();
        writer.stream.mark_unwritable(e.to_string());
        if let Err(next) = self.replace_failed_segment(sync_guard, writer) {
            self.poison(writer, format!("{e}; then {next}"));
            return Err(next);
        }
        Ok(())
    }

    pub(crate) fn poison(&self, writer: &mut Writer, why: String) {
        tracing::error!(why, "the log is poisoned and rejects writes until it is reopened");
        self.watermark.fail(&why);
        writer.stream.poison(why);
    }

    /// Calls fdatasync, unless a crash test omits this sync point.
    pub(crate) fn sync_file(&self, segment: &Segment, point: SyncPoint) -> Result<()> {
        if self.options.omit_sync == Some(point) {
            return Ok(());
        }
        let _io = self.read_shared.pending_io.begin(IoSlot::Sync);
        // DURABILITY: each caller documents the guarantee that relies on this call.
        segment.file.sync().map_err(|e| Error::io("sync", &segment.path, e))
    }

    /// Writes a marker with the durable sequence number, without a sync. False if it does not fit.
    pub(crate) fn marker(&self, writer: &mut Writer) -> Result<bool> {
        if !writer.groups.is_multi_group() {
            return writer.stream.marker(self.group0.version().hard_state_ops()?);
        }
        let seq = writer.stream.offsets().seq();
        let written = writer.stream.marker(writer.groups.marker(seq, &[]))?;
        if written {
            writer.groups.record_marker(seq);
        }
        Ok(written)
    }
}
