//! Batches in a directory that holds the logs of many groups: each section says whose it is.
//!
//! ```text
//!   section   kind │ flags │ length │ group │ link │ content
//!                                             ╰─ how many sequences ago this group wrote last
//! ```
//!
//! What a section of one group's log means is said in `batch`, and here are only the kinds that a single
//! log does not have: a group is created and destroyed, entries are carried from an old segment to the
//! newest, and a marker sums up who wrote.
//!
//! Above: whoever writes and reads such a directory. Below: the codec of a single log. Pure.
//! INVARIANT: a part for group 0 alone has the bytes that a single log writes, but for its link.

pub(crate) mod attribution;
pub(crate) mod changes;
pub(crate) mod corruption;
pub(crate) mod hard_states;
pub(crate) mod read;
pub(crate) mod rows;
pub(crate) mod summary;
pub(crate) mod write;

use crate::{
    batch::{Class, Slot, state::LogState},
    entry::Index,
    layout::SegmentId,
};

/// Number of a group, given once and never again. 0 is the log that every directory has.
pub(crate) type GroupNumber = u32;

/// A group that wrote nothing for so many sequences gets a marker behind its next batch at once. So where that
/// batch is lost without a trace, groups that were silent for longer have lost nothing.
pub(crate) const IDLE_SEQS: u32 = 100_000;

/// How a group begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NewGroup {
    /// By which programs know it.
    pub(crate) key: u64,
    /// First index of its log.
    pub(crate) first: Index,
}

/// What is said once for all groups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SharedState {
    /// The number that the next group gets.
    pub(crate) next_group: GroupNumber,
    /// The first segment that holds an entry which counts.
    pub(crate) oldest_segment: SegmentId,
}

/// Bytes that a group takes in State and in the marker behind it, its share of their heads included.
pub(crate) fn state_bytes_of(state: &LogState) -> u64 {
    /// State section; number, Create and hard state in the marker.
    const FIXED: u64 = 184 + 8 + 32 + 48 + 8;
    let slot = |slot: &Slot| {
        let again = if slot.class == Class::Promise { 40 + slot.value.len() } else { 0 };
        (24 + slot.value.len() + again) as u64
    };
    FIXED + state.slots.values().map(slot).sum::<u64>()
}

/// How many sequences ago something was written, as links and markers say it: the largest number stands for
/// itself and all beyond. The link of a group's first batch is 0.
pub(crate) fn seq_distance(now: u64, wrote: u64) -> u32 {
    u32::try_from(now - wrote).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests;
