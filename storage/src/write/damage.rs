//! Records on disk which segments hold faulty entries, so that the next open finds them again.
//!
//! An open scans a segment that has no index file. The scan finds a payload that fails its
//! checksum, but it fails at a damaged batch header or an unreadable sector, and it does not
//! authenticate entries. Even a failed checksum can be the edge of damage that reaches the next
//! header. All newly found damage is therefore *urgent*: the segment needs a flagged index file,
//! and is sealed first if it is the active one.
//!
//! INVARIANT: urgent damage is recorded before a refill is written, so that a log opens after its
//! refills. The exception is a segment whose index file was deleted or damaged since the open.

use super::{Wait, Wal, tasks::Step};
use crate::{error::Result, group::SpaceClass};

impl Wal {
    /// Records the damage that reads have found, as far as that is possible now.
    pub(crate) fn mark_damaged(&self) {
        let has_urgent = !self.read_shared.damaged_segments.urgent().is_empty();
        // Only a refill is worth an attempt to create a segment on a full or failing disk.
        if has_urgent && !self.is_full() && !self.health.is_halted() {
            self.report("record damage", self.record_urgent_damage());
        }
        self.report("flag index files", self.indexes.update_flags(self));
    }

    /// Records urgent damage before a refill, or requests that with `Wait::No`.
    ///
    /// # Errors
    /// `WouldBlock` with `Wait::No`; `Full`, `Io`, `Poisoned`.
    #[cold]
    pub(crate) fn prepare_refill(&self, wait: Wait) -> Result<()> {
        self.check_process()?;
        if self.read_shared.damaged_segments.urgent().is_empty() {
            return Ok(());
        }
        if wait == Wait::Yes || !self.options.background {
            return self.record_urgent_damage();
        }
        let mut writer = self.try_writer()?;
        writer.stream.health.check_poison()?;
        Err(self.request(&mut writer, Step::DamageRecord))
    }

    /// Gives each segment with urgent damage a durable index file with the damage flag.
    pub(super) fn record_urgent_damage(&self) -> Result<()> {
        let damaged = &self.read_shared.damaged_segments;
        let urgent = damaged.urgent();
        let active = self.writer().stream.active().id();
        if urgent.contains(&active) {
            // Like the refill itself, this may not use the ballast.
            self.rotator().rotate_if_active(active, SpaceClass::Entries)?;
        }
        self.finish_rotations();
        self.indexes.write_pending(self)?;
        self.indexes.update_flags(self)?;
        damaged.remove_urgent(&urgent);
        Ok(())
    }
}
