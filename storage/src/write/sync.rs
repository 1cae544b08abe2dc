//! One fdatasync for all that was written before it began, and what follows from it.
//!
//! Above: whoever waits (`stream::watermark`). Below: `stream`.
//! INVARIANT: no fdatasync of batches happens with the writer locked, but for the one that ends a segment.

use crate::{
    error::{Error, Result},
    fs::SyncPoint,
    metrics,
    read::recent::Kept,
    segment::Segment,
    stream::{Spent, reach::Covered, stall::IoSlot},
    write::{Lane, Wal, Writer},
};

impl Wal {
    /// Makes everything written so far durable.
    ///
    /// # Errors
    /// `Poisoned` and what the disk says; what was written is then unknown.
    pub(crate) fn sync(&self) -> Result<()> {
        let lane = self.lane();
        let (segment, covered) = {
            let mut writer = self.writer();
            writer.stream.check_poison()?;
            match writer.stream.begin_sync() {
                Ok(Some(begun)) => begun,
                Ok(None) => return Ok(()),
                Err(Spent) => return self.go_on(&lane, &mut writer),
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
            let _ = self.go_on(&lane, &mut writer);
        }
        drop(writer);
        drop(gone);
        Ok(())
    }

    /// Records what a sync covered. Returns what is no longer kept in memory, for the caller to drop
    /// where nobody waits for it.
    pub(crate) fn synced(&self, writer: &mut Writer, covered: Covered) -> Vec<Kept> {
        writer.stream.synced(covered);
        let gone = self.memory.evict(writer.stream.reach().safe());
        self.watermark.advance(covered.seq);
        if writer.retention.prove(writer.stream.reach().stated(), writer.stream.chain()) {
            self.delete_obsolete(writer);
        }
        gone
    }

    /// A failed sync ends the file; the log goes on in a successor or stops.
    pub(crate) fn sync_failed(
        &self,
        lane: &Lane<'_>,
        writer: &mut Writer,
        e: &Error,
    ) -> Result<()> {
        tracing::error!(error = %e, segment = writer.stream.active().id(), "sync failed");
        metrics::sync_failed();
        writer.stream.spend(e.to_string());
        if let Err(next) = self.go_on(lane, writer) {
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
        let _io = self.memory.pending_io.begin(IoSlot::Sync);
        // DURABILITY: each caller says which promise rests on this call.
        segment.file.sync().map_err(|e| Error::io("sync", &segment.path, e))
    }

    /// Writes a marker that states what is durable by now. Not synced. False where none fits.
    pub(crate) fn marker(&self, writer: &mut Writer) -> Result<bool> {
        if !writer.members.are_many() {
            return writer.stream.marker(self.published.version().promises()?);
        }
        let seq = writer.stream.reach().seq();
        let written = writer.stream.marker(writer.members.marker(seq, &[]))?;
        if written {
            writer.members.marked(seq);
        }
        Ok(written)
    }
}
