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

use super::Rotation;
use crate::{error::Result, group::SpaceClass, maintenance::index_files::IndexWriter};

impl Rotation {
    /// Records the damage that reads have found, as far as that is possible now.
    pub(crate) fn mark_damaged(&self) {
        let has_urgent = !self.core.read_shared.damaged_segments.urgent().is_empty();
        // Only a refill is worth an attempt to create a segment on a full or failing disk.
        if has_urgent && self.core.writer().allows_upkeep() {
            self.core.report("record damage", self.record_urgent_damage());
        }
        self.core
            .report("flag index files", self.indexes.or_release(None, IndexWriter::update_flags));
    }

    /// Gives each segment with urgent damage a durable index file with the damage flag.
    pub(in crate::write) fn record_urgent_damage(&self) -> Result<()> {
        let damaged = &self.core.read_shared.damaged_segments;
        let urgent = damaged.urgent();
        let active = self.core.writer().stream.active().id();
        if urgent.contains(&active) {
            // Like the refill itself, this may not use the ballast.
            self.rotator().rotate_if_active(active, SpaceClass::Entries)?;
        }
        self.indexes.finish_rotations();
        self.indexes.or_release(None, IndexWriter::write_pending)?;
        self.indexes.or_release(None, IndexWriter::update_flags)?;
        damaged.remove_urgent(&urgent);
        Ok(())
    }
}
