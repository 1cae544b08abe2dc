//! Where damage stopped a group. State says so until the group is removed.

use super::GroupNumber;
use crate::{error::Reason, layout::SegmentId};

/// The damage that made a group corrupt. From there on only its end counts, and what is carried of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct GroupCorruption {
    /// The damaged file; from 1 on.
    pub(crate) segment: SegmentId,
    /// Where in it; below 4 GiB, as all of a segment.
    pub(crate) offset: u64,
    pub(crate) reason: Reason,
}

/// Reasons by the number that stands for them, from 1 on. A missing snapshot has none: somebody may put the file
/// back.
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
    /// Whether it stays until the group is removed. Then nothing counts that the group wrote later.
    pub(crate) fn is_permanent(&self) -> bool {
        self.reason != Reason::MissingSnapshot
    }

    /// As the row of a group says it; zeros where it is sound, and where each open looks anew.
    pub(super) fn encode(harm: Option<Self>) -> [u64; 2] {
        let code = |harm: &Self| {
            let reason = match harm.reason {
                Reason::HeaderCopiesDiffer | Reason::ForeignLog => Reason::Header,
                reason => reason,
            };
            REASONS.iter().position(|known| *known == reason)
        };
        match harm.and_then(|harm| Some((harm, code(&harm)? as u64 + 1))) {
            Some((harm, code)) => [harm.segment, harm.offset.min(u32::MAX.into()) | code << 32],
            None => [0; 2],
        }
    }

    pub(super) fn decode([segment, more]: [u64; 2]) -> Option<Self> {
        let code = usize::try_from(more >> 32).unwrap_or(usize::MAX);
        let reason = code.checked_sub(1).and_then(|code| REASONS.get(code)).copied();
        let reason = reason.unwrap_or(Reason::BatchHead);
        (segment > 0).then_some(Self { segment, offset: more & u64::from(u32::MAX), reason })
    }
}

/// Groups that are corrupt, and why.
pub(crate) type CorruptGroups = std::collections::BTreeMap<GroupNumber, GroupCorruption>;
