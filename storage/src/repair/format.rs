//! Selects the disk format of the segments that a repair writes.
//!
//! A repair in place keeps the directory's format. `recover` always writes a single log, even if
//! its source is a group of a multi-group store.

use crate::{
    batch::{Format, groups::GroupNumber},
    entry::Index,
    layout::SegmentId,
    repair::Step,
    segment::header::SegmentHeader,
};

/// Converts `header` for a single log that is made from the group `number`. The log takes over the
/// id that the group's snapshots and envelopes carry, so that they stay valid.
pub(super) fn as_single_log(header: SegmentHeader, number: GroupNumber) -> SegmentHeader {
    SegmentHeader { format: Format::SingleLog, log_id: header.log_id.of_group(number), ..header }
}

/// Describes the writing of a segment. The step for a single log names the entries `written`, and
/// that for a multi-group store counts its added groups.
pub(super) fn write_step(
    header: &SegmentHeader,
    kept: Option<SegmentId>,
    written: Option<(Index, Index)>,
    group_count: u64,
) -> Step {
    match header.format {
        Format::SingleLog => Step::Write(header.id, kept, written),
        Format::Groups => Step::WriteGroups(header.id, kept, group_count),
    }
}
