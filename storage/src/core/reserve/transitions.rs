//! Changes the state of the disk, by the table in `space::disk`.

use super::{FullDiskUse, SpaceRequest, SpaceReserve};
use crate::{
    directory::lacks_space,
    space::{
        disk::{DiskEvent, DiskState, Obstacle},
        plan::Free,
    },
    stream::{Growth, Stream},
};

impl SpaceReserve {
    pub(crate) const fn disk(&self) -> DiskState {
        self.disk
    }

    /// Applies an event, and sets how the active segment may grow in the new state.
    pub(super) fn record(&mut self, stream: &mut Stream, event: DiskEvent) {
        let next = self.disk.after(event);
        if next.is_full() && !self.is_full() {
            stream.growth = Growth::AsNeeded;
            if event == DiskEvent::AllocationFailed {
                // A shorter write may end this state before the one that has caused it returns.
                self.waiters.is_pass_requested |= !self.waiters.is_empty();
            }
            self.worker_wake.now();
        } else if self.is_full() && !next.is_full() {
            let count = self.ballast.standby_count();
            debug_assert_eq!(count, 2, "entries resume without both standby files");
            self.set_standby_used(stream, None);
            self.full = FullDiskUse::default();
            stream.growth = Growth::Ahead;
        }
        if next.is_reclaiming() != self.disk.is_reclaiming() {
            let len = self.layout(stream).long_segment_len();
            stream.long_segment_len = if next.is_reclaiming() { len } else { 0 };
        }
        self.disk = next;
    }

    /// Records that a batch has released `len` bytes of entries or snapshots, which another pass
    /// may free.
    pub(crate) fn record_release(&mut self, stream: &mut Stream, len: u64) {
        self.record(stream, DiskEvent::Changed);
        self.record_garbage(len);
    }

    pub(super) const fn record_garbage(&mut self, len: u64) {
        self.garbage_len = self.garbage_len.saturating_add(len);
    }

    /// Whether the garbage since the last pass would repay the rotation that frees it.
    pub(crate) fn has_new_garbage(&self, stream: &Stream) -> bool {
        self.garbage_len >= self.layout(stream).rotation_cost()
    }

    pub(crate) const fn has_any_new_garbage(&self) -> bool {
        self.garbage_len > 0
    }

    /// Whether a decision may depend on the exact length of a release.
    pub(crate) fn measures_releases(&self, stream: &Stream) -> bool {
        !self.waiters.is_empty() && !self.has_new_garbage(stream)
    }

    /// Records that a write has found no room.
    pub(crate) fn record_shortfall(&mut self, stream: &mut Stream, request: SpaceRequest) {
        self.record(stream, DiskEvent::AllocationFailed);
        self.waiters.record_demand(request);
        // The planner leaves garbage if there is enough free space. Since then, votes or another
        // program may have taken that, or this batch may need more.
        if let DiskState::Exhausted(assumed @ (Free::Enough | Free::Ample)) = self.disk
            && self.probe(stream) < assumed
        {
            self.record(stream, DiskEvent::Changed);
        }
    }

    /// See [`DiskState::needs_pass`].
    pub(crate) fn needs_pass(&self, stream: &Stream, is_held: bool, retries_errors: bool) -> bool {
        self.disk.needs_pass(is_held, self.spare_len(stream), retries_errors)
    }

    /// Returns whether the disk has become tight since the last call.
    pub(crate) fn take_tightness(&mut self, stream: &mut Stream) -> bool {
        let is_tight = self.disk == DiskState::Tight;
        self.record(stream, DiskEvent::ShrinkConsidered);
        is_tight
    }

    /// Returns whether a write waits for a pass, and if so makes sure that the disk counts as full.
    pub(crate) fn enter_requested_pass(&mut self, stream: &mut Stream) -> bool {
        let is_requested = self.waiters.is_pass_requested;
        if is_requested {
            self.record(stream, DiskEvent::AllocationFailed);
        }
        is_requested
    }

    /// Makes the disk count as full, and the next pass free `len` bytes for a snapshot. Returns
    /// false if the log's own volume has room for them, so that `snapshots/` must be on another.
    pub(crate) fn enter_pass_for(&mut self, stream: &mut Stream, len: u64) -> bool {
        // A write can need more than an allocation of its length, for example on btrfs.
        let len = len.saturating_add(stream.segment_len());
        let is_short = lacks_space(&*self.fs, len);
        if is_short {
            self.claimed_len = len;
            self.record(stream, DiskEvent::AllocationFailed);
        }
        is_short
    }

    /// Like [`Self::begin_pass`], for a pass that frees all that it can.
    pub(crate) fn begin_complete_pass(&mut self, stream: &mut Stream) {
        self.begin_pass(stream);
        self.garbage_len = 0;
        self.waiters.update_demand();
    }

    /// Holds back entries and limits other writes until [`Self::end_pass`].
    pub(crate) fn begin_pass(&mut self, stream: &mut Stream) {
        self.record(stream, DiskEvent::PassBegan);
        self.full.pass_allowance = self.layout(stream).pass_allowance(self.ballast.pool_len());
    }

    /// Ends a pass. The `advice` is for the writes that are refused after it.
    ///
    /// The disk stays full until entries fit or [`Self::resume_if_room`] is called. Otherwise a
    /// batch that can never fit would start one pass after another, instead of being refused.
    pub(crate) fn end_pass(
        &mut self,
        stream: &mut Stream,
        result: Result<Free, Obstacle>,
        advice: Option<String>,
    ) {
        self.record(stream, DiskEvent::PassEnded(result));
        self.full.advice = advice;
        self.full.probed_free = None;
        self.claimed_len = 0;
        self.ballast.sync_pool();
        self.pass_count += 1;
        self.was_pass_held = result == Err(Obstacle::Hold);
        self.assess_waiters(stream);
    }

    /// Ends a pass that has only served a borrowing batch, so that a complete one is still due.
    pub(crate) fn end_partial_pass(&mut self, stream: &mut Stream) {
        self.record(stream, DiskEvent::Changed);
        self.record(stream, DiskEvent::PassEnded(Ok(Free::TooLittle)));
        self.resume_if_room(stream);
    }

    /// Leaves the full states if the active segment could grow as usual.
    pub(crate) fn resume_if_room(&mut self, stream: &mut Stream) {
        if !self.is_full() || self.disk.is_reclaiming() || self.restock(stream).is_err() {
            return;
        }
        // A probe creates a file, so an idle log repeats it only if the free space has changed. That
        // misses a higher quota or an unknown size, but each append asks the kernel itself.
        let free = self.fs.free_space().unwrap_or(0);
        let has_changed = self.full.probed_free.replace(free) != Some(free);
        if has_changed && !lacks_space(&*self.fs, stream.next_file_len()) {
            self.record(stream, DiskEvent::GrowthFits);
        }
    }
}
