//! The record of why a group is corrupt. Every State repeats it until the group is removed.

use super::{GroupNumber, attribution::LostRange};
use crate::{error::Reason, layout::SegmentId};

/// The damage that made a group corrupt. Replay ignores the group's later sections, except for
/// Destroy and rewrites.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct GroupCorruption {
    /// The damaged segment. Never 0.
    pub(crate) segment: SegmentId,
    /// The offset of the damage. Segments are shorter than 4 GiB, so it is stored in 32 bits.
    pub(crate) offset: u64,
    pub(crate) reason: Reason,
}

/// The reasons in the order of their on-disk codes, starting at 1. A missing snapshot is not
/// stored, because an operator can restore the file.
const REASONS: [Reason; 8] = [
    Reason::BatchHead,
    Reason::State,
    Reason::Entries,
    Reason::MissingSegment,
    Reason::MissingBatch,
    Reason::Meaning,
    Reason::Header,
    Reason::Payload,
];

impl GroupCorruption {
    /// Returns the corruption to record for a group that lost data in `gap`.
    pub(crate) const fn of_gap(gap: &LostRange) -> Self {
        let reason = if gap.prev_seq.is_none() { Reason::State } else { Reason::BatchHead };
        Self { segment: gap.segment, offset: gap.from, reason }
    }

    /// Returns whether the group stays corrupt until it is removed. If so, replay ignores its later
    /// writes.
    pub(crate) fn is_permanent(&self) -> bool {
        self.reason != Reason::MissingSnapshot
    }

    /// Encodes the two words of a State row. The first is the segment, and the second has the
    /// reason code in its upper half and the offset in its lower half. Both are zero for a healthy
    /// group, and for a missing snapshot, which every open checks again.
    pub(super) fn encode(corruption: Option<Self>) -> [u64; 2] {
        let Some(Self { segment, offset, reason }) = corruption else { return [0; 2] };
        let reason = match reason {
            Reason::HeaderCopiesDiffer | Reason::ForeignLog | Reason::MixedModes => Reason::Header,
            Reason::Envelope => Reason::Payload,
            reason => reason,
        };
        let Some(at) = REASONS.iter().position(|known| *known == reason) else { return [0; 2] };
        let code = at as u64 + 1;
        [segment, offset.min(u32::MAX.into()) | code << 32]
    }

    pub(super) fn decode([segment, cause]: [u64; 2]) -> Option<Self> {
        let code = usize::try_from(cause >> 32).unwrap_or(usize::MAX);
        let reason = code.checked_sub(1).and_then(|code| REASONS.get(code)).copied();
        let reason = reason.unwrap_or(Reason::BatchHead);
        (segment > 0).then_some(Self { segment, offset: cause & u64::from(u32::MAX), reason })
    }
}

/// The corrupt groups, with the cause for each.
pub(crate) type CorruptGroups = std::collections::BTreeMap<GroupNumber, GroupCorruption>;
