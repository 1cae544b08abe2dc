//! Makes batches durable, in a successor if the active segment fails.

use super::{Rotation, Rotator};
use crate::{
    core::{Writer, sync::SyncOutcome},
    error::Result,
    fs::SyncPoint,
    group::SpaceClass,
    stream::{Occasion, health::CLOSED},
};

impl Rotation {
    /// Makes everything written so far durable.
    ///
    /// # Errors
    /// `Poisoned`, `Io`, `Full`: the unsynced writes may or may not survive.
    pub(in crate::write) fn sync(&self) -> Result<()> {
        // The lock is kept after a failure, because a second sync of that file could report success.
        let sync_guard = self.core.sync_lock();
        let on_release = |writer: &mut Writer| self.deleter.schedule_deletion(writer);
        match self.core.sync_active(&sync_guard, on_release)? {
            SyncOutcome::Durable => Ok(()),
            SyncOutcome::DurableButUnwritable => {
                // After a failure, the segment stays unwritable, and the next sync reports it.
                let _ = Rotator::new(self, sync_guard).replace_failed_segment();
                Ok(())
            }
            SyncOutcome::Unwritable => Rotator::new(self, sync_guard).replace_failed_segment(),
            SyncOutcome::Failed(e) => Rotator::new(self, sync_guard).recover_from_failed_sync(&e),
        }
    }

    /// Starts writeback of the accumulated batches, and syncs before the write window is full.
    pub(in crate::write) fn sync_ahead(&self) {
        self.core.start_writeback();
        let is_due = self.core.is_sync_due(&self.core.writer());
        if is_due {
            // DURABILITY: for performance only. A write that finds the window full syncs by itself.
            self.core.report("sync", self.sync());
        }
    }

    /// The sync with which a handle is closed. It also checks that the segments still exist, and
    /// then writes and syncs a marker that proves the last batch durable. Other threads may write
    /// meanwhile. With `is_last`, the directory is closed next.
    pub(crate) fn sync_with_marker(&self, is_last: bool) -> Result<()> {
        self.mark_damaged();
        self.sync()?;
        self.check_presence()?;
        self.rotator().write_proof(if is_last { Occasion::Close } else { Occasion::Running })?;
        // DURABILITY: the marker, so that damage to the last batch is not taken for a torn write.
        self.sync()
    }
}

impl Rotator<'_> {
    /// Records the durable sequence number in a marker, which the caller syncs, unless a synced one
    /// covers all batches. A successor serves as the proof if the active segment takes no marker.
    fn write_proof(&mut self, occasion: Occasion) -> Result<()> {
        if self.writer.stream.health.is_halted() {
            // The segment may end in a torn write, even if all of its batches are proven.
            return self.replace_failed_segment();
        }
        let offsets = self.writer.stream.offsets();
        let is_proven = offsets.synced_marker_seq() >= offsets.seq();
        // On a full disk, the missing proof is not worth a standby file.
        if is_proven || self.writer.write_marker(occasion)? || !self.writer.allows_upkeep() {
            return Ok(());
        }
        self.rotate(SpaceClass::Vote)
    }

    /// Proves all batches durable, and then rejects all writes.
    pub(in crate::write) fn close(mut self) -> Result<()> {
        // DURABILITY: the last batches, before the marker that records them as durable.
        self.sync(SyncPoint::Batches)?;
        self.write_proof(Occasion::Close)?;
        // DURABILITY: the marker, so that the next open finds no unsynced write.
        self.sync(SyncPoint::Batches)?;
        self.writer.stream.health.poison(CLOSED.to_owned());
        Ok(())
    }
}
