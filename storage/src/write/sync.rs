//! One fdatasync for all that was written before it began, and what follows from it.
//!
//! Above: whoever waits (`stream::watermark`). Below: `stream`.
//! INVARIANT: no fdatasync of batches happens with the writer locked, but for the one that ends a segment.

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
    /// `Poisoned` and what the disk says; what was written is then unknown.
    pub(crate) fn sync(&self) -> Result<()> {
        let lane = self.sync_lock();
        let (segment, covered) = {
            let mut writer = self.writer();
            writer.stream.check_poison()?;
            match writer.stream.begin_sync() {
                Ok(Some(begun)) => begun,
                Ok(None) => return Ok(()),
                Err(Unwritable) => return self.replace_failed_segment(&lane, &mut writer),
            }
        };
        let started = std::time::Instant::now();
        // DURABILITY: the fdatasync on which every acknowledged batch rests. What it covers was
        // read above, from writes that had returned.
        let result = self.sync_file(&segment, SyncPoint::Batches);
        metrics::fsync(started.elapsed());
        let mut writer = self.writer();
        let gone = match result {
            Ok(()) => self.synced(&mut writer, covered),
            Err(e) => return self.sync_failed(&lane, &mut writer, &e),
        };
        // Else the next sync begins at once, and writes what was kept back.
        if !self.watermark.is_awaited()
            && let Err(e) = writer.stream.end_syncs()
        {
            // What this sync was asked for is durable; what was kept back goes on in a successor, now
            // or when it is to be synced.
            tracing::warn!(error = %e, "what was gathered could not be written");
            let _ = self.replace_failed_segment(&lane, &mut writer);
        }
        drop(writer);
        drop(gone);
        Ok(())
    }

    /// Records what a sync covered. Returns what is no longer kept in memory, for the caller to drop
    /// where nobody waits for it.
    pub(crate) fn synced(&self, writer: &mut Writer, covered: SyncCoverage) -> Vec<CachedBatch> {
        writer.stream.synced(covered);
        let gone = self.read_shared.evict(writer.stream.offsets().stable_end());
        self.watermark.advance(covered.seq);
        if writer
            .retention
            .prove(writer.stream.offsets().synced_marker_seq(), writer.stream.chain())
        {
            self.delete_obsolete(writer);
        }
        gone
    }

    /// A failed sync ends the file; the log goes on in a successor or stops.
    pub(crate) fn sync_failed(
        &self,
        lane: &SyncGuard<'_>,
        writer: &mut Writer,
        e: &Error,
    ) -> Result<()> {
        tracing::error!(error = %e, segment = writer.stream.active().id(), "sync failed");
        metrics::sync_failed();
        writer.stream.mark_unwritable(e.to_string());
        if let Err(next) = self.replace_failed_segment(lane, writer) {
            self.poison(writer, format!("{e}; then {next}"));
            return Err(next);
        }
        Ok(())
    }

    pub(crate) fn poison(&self, writer: &mut Writer, why: String) {
        tracing::error!(why, "the log stops until it is opened again");
        self.watermark.fail(&why);
        writer.stream.poison(why);
    }

    /// fdatasync, unless a campaign leaves this one out to see that somebody notices.
    pub(crate) fn sync_file(&self, segment: &Segment, point: SyncPoint) -> Result<()> {
        if self.options.omit_sync == Some(point) {
            return Ok(());
        }
        let _io = self.read_shared.pending_io.begin(IoSlot::Sync);
        // DURABILITY: each caller says which promise rests on this call.
        segment.file.sync().map_err(|e| Error::io("sync", &segment.path, e))
    }

    /// Writes a marker that states what is durable by now. Not synced. False where none fits.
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
