//! The multi-group batch format, in which each section names the group that it belongs to.
//!
//! ```text
//!   section   kind │ flags │ length │ group │ link │ content
//!                                             ╰─ distance in batches to the group's previous write
//! ```
//!
//! This module builds on the single-log codec in `batch` and adds the sections that only groups
//! need: creating and destroying a group, rewriting entries from an old segment into the active
//! one, and the marker summary of which groups wrote. It does no I/O.
//!
//! INVARIANT: a batch that changes only group 0 is encoded as in a single log, except for its link.

pub(crate) mod attribution;
pub(crate) mod changes;
pub(crate) mod corruption;
pub(crate) mod first_marker;
pub(crate) mod hard_states;
pub(crate) mod rows;
pub(crate) mod summary;
pub(crate) mod write;

use crate::{
    batch::{Class, Slot, state::LogState},
    entry::Index,
    layout::SegmentId,
};

/// A group's internal number, which is never reused. Group 0 exists in every directory.
pub(crate) type GroupNumber = u32;

/// If a group has not written for this many sequence numbers, the writer puts a marker directly
/// after the group's next batch. After a torn write at the end of the log, recovery can therefore
/// assume that a group that had been idle for longer lost nothing, unless such a marker lists the
/// group.
pub(crate) const IDLE_SEQS: u32 = 100_000;

/// The parameters that a group is created with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NewGroup {
    /// The key by which the application identifies the group.
    pub(crate) key: u64,
    /// The first index of the group's log.
    pub(crate) first: Index,
}

/// The state that belongs to the directory instead of to one group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SharedState {
    /// The number to assign to the next new group.
    pub(crate) next_group: GroupNumber,
    /// The oldest segment that recovery needs. Older ones hold no live entries.
    pub(crate) oldest_segment: SegmentId,
}

/// Returns the bytes that a group occupies in State and the marker after it, including its share of
/// their batch headers.
pub(crate) fn state_bytes_of(state: &LogState) -> u64 {
    /// The State section; the marker's list item, Create and HardState; and the share of headers.
    const FIXED: u64 = 184 + 8 + 32 + 48 + 8;
    FIXED + state.slots.values().map(slot_bytes_of).sum::<u64>()
}

/// A slot's share of [`state_bytes_of`].
pub(crate) fn slot_bytes_of(slot: &Slot) -> u64 {
    let in_marker = if slot.class == Class::Promise { 40 + slot.value.len() } else { 0 };
    (24 + slot.value.len() + in_marker) as u64
}

/// Returns the distance between two sequence numbers as links and markers store it, saturating at
/// `u32::MAX`. The link of a group's first batch is 0 instead.
pub(crate) fn seq_distance(now: u64, last_write: u64) -> u32 {
    // A State row with a valid checksum can still claim a later write.
    u32::try_from(now.saturating_sub(last_write)).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests;
