//! What the writer leaves to the keeper, and how often the keeper has to look.
//!
//! Above: `write`. Below: `group`, memory.

use std::sync::Arc;

use crate::{
    batch::groups::GroupNumber,
    error::Error,
    group::{
        SpaceClass, Version,
        index::{SegmentIndex, file::SegmentIdentity},
    },
    layout::SegmentId,
    segment::{FILL_STEP, Segment},
    stream::Room,
    write::rewrite::UnreadableSegment,
};

/// While a spare is being made, the keeper looks at the writer each time it went [`FILL_STEP`] bytes, but not
/// before this many writes: where they are large, most syncs should meet no zeros at all.
const STEP_WRITES: u64 = 16;
/// How far the writer goes at most between two looks.
const STRIDE: u64 = 1 << 20;

/// A sealed segment, and what its index file says of each group that wrote there.
pub(crate) type PendingIndex = (Arc<Segment>, SegmentIdentity, Vec<(GroupNumber, SegmentIndex)>);

/// A rotation, as it is looked back at where nobody waits for it.
#[derive(Debug)]
pub(crate) struct Rotation {
    /// The old segment, unless the new one took its place.
    pub(super) old: Option<(Arc<Segment>, SegmentIdentity)>,
    /// All logs as of its end.
    pub(super) logs: Vec<(GroupNumber, Arc<Version>)>,
}

impl Rotation {
    /// The contents of the sealed segment's index file. None if the segment was replaced.
    pub(super) fn into_pending_index(self) -> Option<PendingIndex> {
        let (segment, identity) = self.old?;
        let summaries = self.logs.iter().map(|(number, log)| (*number, log.sealed_index(&segment)));
        let brought = |(number, summary): &(_, SegmentIndex)| *number == 0 || !summary.is_empty();
        let summaries = summaries.filter(brought).collect();
        Some((segment, identity, summaries))
    }
}

/// Work for the keeper.
#[derive(Debug, Default)]
pub(crate) struct PendingTasks {
    /// Segments whose index file is not written yet.
    pub(crate) unindexed: Vec<PendingIndex>,
    /// Rotations that nobody has looked back at.
    pub(super) rotations: Vec<Rotation>,
    /// Obsolete segments whose deletion is pending or has failed, oldest first.
    pub(super) undeleted: Vec<Arc<Segment>>,
    /// Entries were dropped or rewritten since the last rotation.
    pub(super) has_released: bool,
    /// A full-disk pass found nothing more to reclaim, and no entries were dropped since.
    pub(super) is_exhausted: bool,
    /// Why the rotation that `try_write` asked for has failed. The next such call returns it.
    pub(super) rotation_error: Option<(SpaceClass, Error)>,
    /// The segment that was carried last, and the group that came last.
    pub(super) last_rewritten: Option<(SegmentId, GroupNumber)>,
    /// Something that is to be carried cannot be read.
    pub(super) unreadable: Option<UnreadableSegment>,
    /// Somebody who may not wait found the write window full: the keeper syncs.
    sync: bool,
    /// Somebody who may not wait found the segment full or spent: the keeper makes the successor.
    rotate: Option<(SegmentId, SpaceClass)>,
    /// Writes so far, for the keeper to see a pause.
    writes: u64,
    /// Offset and writes when the keeper was last woken for the way the writer went.
    looked: (u64, u64),
}

impl PendingTasks {
    /// Records that entries were dropped or rewritten, so that a segment may have become obsolete.
    pub(super) const fn released(&mut self) {
        (self.has_released, self.is_exhausted) = (true, false);
    }

    /// Leaves it to the keeper to make room, and says in which segment there is none.
    pub(crate) fn request_room(&mut self, room: Room, full: (SegmentId, SpaceClass)) {
        self.sync = room == Room::AfterSync;
        self.rotate = (room == Room::InSuccessor).then_some(full);
    }

    /// Whether a sync is due, and for what a successor is.
    pub(crate) fn take_due(&mut self) -> (bool, Option<(SegmentId, SpaceClass)>) {
        (std::mem::take(&mut self.sync), self.rotate.take())
    }

    pub(crate) const fn writes(&self) -> u64 {
        self.writes
    }

    /// Counts a write, after which the writer stands at `at`. Tells whether the keeper has to look again.
    pub(crate) fn record_write(&mut self, at: u64, has_spare: bool) -> bool {
        self.writes += 1;
        let (offset, writes) = self.looked;
        let many = self.writes - writes >= STEP_WRITES;
        let step = if !has_spare && many { FILL_STEP } else { STRIDE };
        // A lower place than before is one of another segment.
        let due = at.checked_sub(offset).is_none_or(|far| far >= step);
        if due {
            self.looked = (at, self.writes);
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_keeper_looks_more_often_while_there_is_something_to_prepare() {
        let mut chores = PendingTasks::default();
        let mut go = |at: u64, writes: u64, has_spare| {
            chores.writes += writes - 1;
            chores.record_write(at, has_spare)
        };
        let at = 2 * STRIDE;
        assert!(go(at, 1, false), "far enough for anything");
        assert!(!go(at + FILL_STEP - 8, STEP_WRITES, false) && go(at + FILL_STEP, 1, false));
        let at = at + 9 * FILL_STEP;
        assert!(!go(at, STEP_WRITES - 1, false), "a few large writes");
        assert!(go(at, 1, false));
        assert!(go(8192, 1, false), "another segment");
        assert!(!go(8184 + STRIDE, 1000, true) && go(8192 + STRIDE, 1, true));
    }
}
