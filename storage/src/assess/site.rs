//! A position in the segment chain.

use crate::layout::SegmentId;

/// An offset in a segment. Offset 0 means the whole segment, and segment 0 an unknown one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Site {
    pub(crate) segment: SegmentId,
    pub(crate) offset: u64,
}

impl Site {
    pub(crate) const fn of(segment: SegmentId) -> Self {
        Self { segment, offset: 0 }
    }
}
