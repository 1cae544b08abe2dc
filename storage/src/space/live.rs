//! The measure of live data. The planner and the throttle apply it to the index, and the tools to an
//! assessment. `formula` bounds the space that a store of a given measure needs.
//!
//! Live data counts with its size on disk, which includes a section header for each change of term
//! or tag. It is an estimate, and can be wrong by one partly trimmed batch per group. Disk usage
//! can exceed its bound accordingly.

use crate::{batch::RUN_LEN, envelope::Mode};

/// An entry's length and CRC in the table of its section.
const TABLE_ROW_LEN: u64 = 8;
/// What `Log::live_bytes` counts for an entry beside its payload.
pub(crate) const ENTRY_OVERHEAD: u64 = 16;

/// Consecutive live entries of one group.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LiveEntries {
    pub(crate) count: u64,
    /// The stored length of the payloads, with their envelopes.
    pub(crate) payload_len: u64,
    /// How often the term or the tag changes among them. Each change starts a section.
    pub(crate) change_count: u64,
}

impl LiveEntries {
    /// The bytes that they take after the header of their first section.
    pub(crate) const fn stored_len(self, mode: Mode) -> u64 {
        let table = self.count.saturating_mul(TABLE_ROW_LEN + mode.checksum_len() as u64);
        let sections = self.change_count.saturating_mul(RUN_LEN);
        table.saturating_add(sections).saturating_add(self.payload_len)
    }

    /// Their share of [`StoreSize::live_bytes`](super::formula::StoreSize::live_bytes).
    pub(crate) const fn live_bytes(self, mode: Mode) -> u64 {
        let margin = self.count.saturating_mul(ENTRY_OVERHEAD - TABLE_ROW_LEN);
        self.stored_len(mode).saturating_add(margin)
    }
}
