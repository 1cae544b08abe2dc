//! The length of a segment's first marker, which lists all groups.

use super::{hard_states::LatestHardStates, summary::FIXED_LEN};
use crate::batch::{
    BATCH_HEADER_LEN, Format, SECTION_HEADER_LEN, hard_state::GroupHardState, pad8,
};

/// Returns the length, without a Filler, of the first marker of a segment whose State has these
/// groups and hard states.
pub(crate) fn len(format: Format, latest: &LatestHardStates) -> u64 {
    const HARD_STATE_LEN: usize = SECTION_HEADER_LEN + 32;
    const META_LEN: usize = SECTION_HEADER_LEN + 24;
    const CREATE_LEN: usize = SECTION_HEADER_LEN + 16;
    const WRITERS_OFFSET: usize = BATCH_HEADER_LEN + SECTION_HEADER_LEN + FIXED_LEN;
    let len_of = |group: &GroupHardState| {
        HARD_STATE_LEN + group.slots.values().map(|slot| META_LEN + slot.value.len()).sum::<usize>()
    };
    let added = latest.others.len();
    let before_hard_states = match format {
        Format::SingleLog => BATCH_HEADER_LEN,
        Format::Groups => WRITERS_OFFSET + 8 * (added + 1) + CREATE_LEN * added,
    };
    let groups = latest.others.values().map(|live| &live.hard_state).chain([&latest.group0]);
    pad8(before_hard_states + groups.map(len_of).sum::<usize>()) as u64
}
