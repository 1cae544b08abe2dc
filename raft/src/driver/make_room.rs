//! Frees the space of applied entries once a node lacks the room for a large command.
//!
//! A refused command never fills the disk, which is what otherwise starts a trim. The node does the
//! first of these that frees enough, or else nothing:
//!
//! 1. It trims the entries that it only retains for other members.
//! 2. It takes a snapshot, which releases the sealed segments and an older snapshot.
//! 3. It seals the active segment first, so that later writes cannot keep that one alive.
//!
//! INVARIANT: a refusal does not harm smaller commands. A snapshot is taken only if a trial shows that
//! it fits, and that it releases more than its own length. Only entries that every member has are
//! trimmed, because a member that lacks others would need a snapshot, which may not fit either.

use hardlog::Index;

use super::Driver;
use crate::snapshot_trial::SnapshotTrial;

/// The least interval between two trials, each of which may serialize the state.
const TRIAL_TICKS: u64 = 100;

#[derive(Debug, Default)]
pub(super) struct MakingRoom {
    /// No entry up to this index is retained once a snapshot covers it.
    pub(super) trim_through: Option<Index>,
    next_trial_tick: u64,
    /// A trial has passed, and its snapshot must cover this entry.
    snapshot_through: Option<Index>,
}

impl Driver {
    /// Starts to free `missing` bytes, if the members keep up and have the `replicated` entry.
    pub(super) fn make_room(&mut self, missing: u64, replicated: Option<Index>) {
        let (Some(_), Ok(disk)) = (replicated, self.syncer.try_disk_use()) else { return };
        self.room.making.trim_through = replicated;
        if self.log.reader().segment_bytes(0..self.snapshot_index() + 1) >= missing {
            self.trim_to_snapshot();
        } else if self.core.ticks() >= self.room.making.next_trial_tick {
            self.room.making.snapshot_through = None;
            self.room.making.next_trial_tick = self.core.ticks() + TRIAL_TICKS;
            self.applier.request_trial(SnapshotTrial {
                missing,
                disk,
                syncer: self.syncer.clone(),
            });
        }
    }

    pub(super) fn on_snapshot_fits(&mut self) {
        self.room.making.snapshot_through = Some(self.log.next_log_index() - 1);
        self.snapshot_for_room();
    }

    /// Requests the snapshot of a passed trial, once it would cover the sealed segments, and every
    /// member has their entries.
    pub(super) fn snapshot_for_room(&mut self) {
        let last = self.log.next_log_index() - 1;
        let trimmable = self.room.making.trim_through.unwrap_or(0).min(self.dispatched);
        // A leader may have truncated the log since.
        let due = self.room.making.snapshot_through.take_if(|it| last.min(*it) <= trimmable);
        match due {
            Some(index) if index > self.snapshot_index() => self.applier.request_snapshot(),
            Some(_) => _ = self.trim_to_snapshot(),
            None => {}
        }
    }
}
