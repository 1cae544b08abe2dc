//! Frees the space of applied entries once a node lacks the room for a large command.
//!
//! A refused command never fills the disk, which is what otherwise starts a trim. The node does the
//! first of these that frees enough, or else nothing:
//!
//! 1. It trims the entries that it only retains for other members.
//! 2. It takes a snapshot, which releases the sealed segments.
//! 3. It seals the active segment first, so that later writes cannot keep that one alive.
//!
//! INVARIANT: a refusal does not harm smaller commands. A snapshot is taken only if a trial shows that
//! it fits, and that it releases more than its own length. Only entries that every member has are
//! trimmed, because a member that lacks others would need a snapshot, which may not fit either.

use hardlog::{DiskUse, Index};

use super::{Driver, snapshot_retry::SnapshotRetry};
use crate::snapshot_trial::SnapshotTrial;

/// What a snapshot must leave free, for its own checksums and for the writes meanwhile.
const SPARE_LEN: u64 = 256 << 10;
/// The space that a new segment gets for its first entries.
const FIRST_STEP_LEN: u64 = 512 << 10;

#[derive(Debug, Default)]
pub(super) struct MakingRoom {
    /// No entry up to this index is retained once a snapshot covers it.
    pub(super) trim_through: Option<Index>,
    /// The last index at an earlier refusal. A trial waits until every member has that entry, because
    /// a snapshot releases nothing while a member is down.
    awaited_index: Option<Index>,
    trials: SnapshotRetry,
    /// A trial has passed, and its snapshot must cover this entry.
    snapshot_through: Option<Index>,
}

impl Driver {
    /// Starts to free `missing` bytes. Every member has the entries up to `replicated`.
    pub(super) fn make_room(&mut self, missing: u64, replicated: Index) {
        let Ok(DiskUse { free: Some(free), sealing, sealed, active, .. }) =
            self.syncer.try_disk_use()
        else {
            return;
        };
        if sealed + active < missing {
            return;
        }
        let making = &mut self.room.making;
        making.trim_through = making.trim_through.max(Some(replicated));
        let trimmed = self.log.first_log_index()..self.trim_to(self.snapshot_index());
        let released = self.log.reader().segment_bytes(trimmed);
        self.trim_to_snapshot();
        let last = self.log.next_log_index() - 1;
        let snapshot_index = self.snapshot_index();
        let making = &mut self.room.making;
        if released >= missing || replicated < *making.awaited_index.get_or_insert(last) {
            return;
        }
        making.awaited_index = None;
        let limit = |released: u64, cost: u64| {
            Some(released.checked_sub(missing)?.min(free.checked_sub(cost + SPARE_LEN)?))
        };
        let len_max = limit(sealed, 0);
        let len_max_with_seal = limit(sealed + active, sealing + FIRST_STEP_LEN);
        let may_fit = len_max.or(len_max_with_seal).is_some();
        if may_fit && making.trials.take_attempt(self.core.ticks(), snapshot_index) {
            let syncer = self.syncer.clone();
            self.applier.request_trial(SnapshotTrial { len_max, len_max_with_seal, syncer });
        }
    }

    pub(super) fn on_snapshot_fits(&mut self) {
        self.room.making.snapshot_through = Some(self.log.next_log_index() - 1);
        self.snapshot_for_room();
    }

    /// Requests the snapshot of a passed trial, once it would cover the sealed segments.
    pub(super) fn snapshot_for_room(&mut self) {
        let last = self.log.next_log_index() - 1;
        // A leader may have truncated the log since.
        let due = self.room.making.snapshot_through.take_if(|it| last.min(*it) <= self.dispatched);
        if due.is_some_and(|index| index > self.snapshot_index()) {
            self.applier.request_snapshot();
        }
    }
}
