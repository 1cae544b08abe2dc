//! Replays the batches of a segment while it is being scanned, so that they need not be kept.
//!
//! The correct start of a replay is known only at the end of the scan: damage decides where groups
//! stop, and trims decide which sealed segments are needed. An early replay assumes that nothing is
//! lost, and drops the obsolete segments afterwards. After a loss, the caller discards it, and
//! [scans the segment again](SegmentOutline::read_released).

use super::{
    batch_list::BatchRecord,
    outline::{Condition, SegmentOutline, read_segment},
    replay::ReplayState,
};
use crate::{error::Result, open::batch_list::Keep, segment::file::SegmentFile};

/// Like [`read_segment`], and also returns the logs after the released records, if there are any
/// and no change is lost. `begin` receives the outline so far, and returns the logs before them.
pub(super) fn read_and_replay(
    segment: &SegmentFile,
    sealed: Option<u64>,
    keep: Keep,
    begin: impl FnOnce(&SegmentOutline) -> Option<ReplayState>,
) -> Result<(SegmentOutline, Option<ReplayState>)> {
    let mut begin = Some(begin);
    let mut logs = None;
    let is_whole = |outline: &SegmentOutline| outline.condition < Condition::LostChanges;
    let outline = read_segment(segment, sealed, keep, |outline, item: &BatchRecord| {
        if let Some(begin) = begin.take()
            && is_whole(outline)
            && outline.rows.contains_key(&0)
        {
            logs = begin(outline);
        }
        // The second replay reports the error, after any damage that explains it.
        logs.take_if(|logs| !is_whole(outline) || logs.replay(item).is_err());
    })?;
    let logs = logs.filter(|_| is_whole(&outline));
    Ok((outline, logs))
}
