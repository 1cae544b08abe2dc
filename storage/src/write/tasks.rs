//! The tasks that the writer leaves to the background worker, and when to wake the worker.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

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

/// While the next file is being prepared, the worker is woken every [`FILL_STEP`] bytes, but only
/// after this many writes. With large writes, most syncs then have no zeros to flush.
const STEP_WRITES: u64 = 16;
/// The worker is woken at least once per this many written bytes.
const STRIDE: u64 = 1 << 20;

/// A sealed segment and the contents of its index file, for each group that wrote to it.
pub(crate) type PendingIndex = (Arc<Segment>, SegmentIdentity, Vec<(GroupNumber, SegmentIndex)>);

/// A rotation whose follow-up work is done off the write path.
#[derive(Debug)]
pub(crate) struct Rotation {
    /// The sealed segment, or `None` if the successor replaced it.
    pub(super) old: Option<(Arc<Segment>, SegmentIdentity)>,
    /// All groups' versions at the sealed length.
    pub(super) logs: Vec<(GroupNumber, Arc<Version>)>,
}

impl Rotation {
    /// The contents of the sealed segment's index file. None if the segment was replaced.
    pub(super) fn into_pending_index(self) -> Option<PendingIndex> {
        let (segment, identity) = self.old?;
        let summaries = self.logs.iter().map(|(number, log)| (*number, log.sealed_index(&segment)));
        let has_data = |(number, summary): &(_, SegmentIndex)| *number == 0 || !summary.is_empty();
        let summaries = summaries.filter(has_data).collect();
        Some((segment, identity, summaries))
    }
}

/// Work for the background worker.
#[derive(Debug, Default)]
pub(crate) struct PendingTasks {
    /// Segments whose index file is not written yet.
    pub(crate) unindexed: Vec<PendingIndex>,
    /// Rotations whose follow-up work is pending.
    pub(super) rotations: Vec<Rotation>,
    /// Obsolete segments whose deletion is pending or has failed, oldest first.
    pub(super) undeleted: Vec<Arc<Segment>>,
    /// Entries were dropped or rewritten since the last rotation.
    pub(super) has_released: bool,
    /// A full-disk pass found nothing more to reclaim, and no entries were dropped since.
    pub(super) is_exhausted: bool,
    /// The error of a rotation that `try_write` requested. The next write of its class returns it.
    pub(super) rotation_errors: BTreeMap<SpaceClass, Error>,
    /// The segment and group that were rewritten last.
    pub(super) last_rewritten: Option<(SegmentId, GroupNumber)>,
    /// A segment whose rewrite is blocked by unreadable entries.
    pub(super) unreadable: Option<UnreadableSegment>,
    /// `try_write` found the write window full, so the worker should sync.
    sync: bool,
    /// `try_write` found this segment full or unwritable, so the worker should rotate.
    /// Each class has its own request, because a full disk allows only some of them.
    rotate: BTreeSet<(SegmentId, SpaceClass)>,
    /// The number of writes so far, from which the worker detects an idle log.
    writes: u64,
    /// The write offset and the number of writes when the writer last woke the worker.
    last_wake: (u64, u64),
}

impl PendingTasks {
    /// Records that entries were dropped or rewritten, so that a segment may have become obsolete.
    pub(super) const fn released(&mut self) {
        (self.has_released, self.is_exhausted) = (true, false);
    }

    /// Asks the worker to make room. `full` is the active segment and the class of the write.
    pub(crate) fn request_room(&mut self, room: Room, full: (SegmentId, SpaceClass)) {
        self.sync |= room == Room::AfterSync;
        self.rotate.extend((room == Room::InSuccessor).then_some(full));
    }

    /// Takes the pending requests for a sync and for rotations.
    pub(crate) fn take_due(&mut self) -> (bool, BTreeSet<(SegmentId, SpaceClass)>) {
        (std::mem::take(&mut self.sync), std::mem::take(&mut self.rotate))
    }

    pub(crate) const fn writes(&self) -> u64 {
        self.writes
    }

    /// Counts a write that ends at offset `at`. Returns whether to wake the worker.
    pub(crate) fn record_write(&mut self, at: u64, has_spare: bool) -> bool {
        self.writes += 1;
        let (offset, writes) = self.last_wake;
        let many = self.writes - writes >= STEP_WRITES;
        let step = if !has_spare && many { FILL_STEP } else { STRIDE };
        // A lower offset means that the log has rotated.
        let due = at.checked_sub(offset).is_none_or(|far| far >= step);
        if due {
            self.last_wake = (at, self.writes);
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_worker_is_woken_more_often_while_the_next_file_is_not_ready() {
        let mut tasks = PendingTasks::default();
        let mut go = |at: u64, writes: u64, has_spare| {
            tasks.writes += writes - 1;
            tasks.record_write(at, has_spare)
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
