//! Measures how far the state machine lags. `core/apply_lag.rs` has the rules for a lagging node.

use std::{collections::VecDeque, sync::Arc};

use hardlog::Index;

use super::{Driver, apply_rate::ApplyRate};
use crate::{
    core::{ApplyLag, RoleName},
    status::StatusCell,
};

/// The backlog may reach this multiple of the snapshot's size, but at least [`BYTES_MIN`]. Entries
/// accumulate while a snapshot is restored, which takes longer the larger it is.
const SNAPSHOT_FACTOR: u64 = 2;
const BYTES_MIN: u64 = 64 << 20;
/// Election timeouts without progress after which a busy apply thread counts as stalled.
const STALL_TIMEOUTS: u64 = 8;
/// The most ticks whose entries are timed separately. Later entries count as older than they are.
const DISPATCHES_MAX: usize = 4096;

/// The unfinished work of the apply thread.
pub(super) struct Backlog {
    status_cell: Arc<StatusCell>,
    /// The size limit while the snapshot is small.
    pub(super) bytes_min: u64,
    /// The log's next index at start-up. Earlier entries do not count towards the limit, so that a
    /// node can join a quorum while it replays its log.
    start_index: Index,
    /// The applied index and the apply thread's step count at the previous tick.
    progress: (Index, Option<u64>),
    /// Ticks for which the apply thread has had work and made no progress.
    idle_ticks: u64,
    /// The last index of the unapplied entries that were dispatched in each tick, with that tick.
    dispatches: VecDeque<(Index, u64)>,
    pub(super) rate: ApplyRate,
    /// A lag was logged, and the apply thread has had work ever since.
    is_logged: bool,
}

impl Backlog {
    pub(super) fn new(status_cell: Arc<StatusCell>, start_index: Index) -> Self {
        Self {
            progress: (status_cell.applied(), None),
            status_cell,
            bytes_min: BYTES_MIN,
            start_index,
            idle_ticks: 0,
            dispatches: VecDeque::new(),
            rate: ApplyRate::default(),
            is_logged: false,
        }
    }

    pub(super) fn applied(&self) -> Index {
        self.status_cell.applied()
    }

    /// Ticks for which the apply thread's oldest work has waited at tick `now`.
    pub(super) fn wait_ticks(&self, now: u64) -> u64 {
        let applied = self.applied();
        let oldest = self.dispatches.iter().find(|(last, _)| *last > applied);
        oldest.map_or(0, |(_, tick)| now - tick).max(self.idle_ticks)
    }

    fn record_dispatch(&mut self, dispatched: Index, now: u64) {
        let applied = self.applied();
        let done = self.dispatches.partition_point(|(last, _)| *last <= applied);
        self.dispatches.drain(..done);
        let is_full = self.dispatches.len() >= DISPATCHES_MAX;
        match self.dispatches.back_mut() {
            Some((last, _)) if is_full || *last == dispatched => *last = dispatched,
            _ if dispatched > applied => self.dispatches.push_back((dispatched, now)),
            _ => {}
        }
    }
}

impl Driver {
    pub(super) fn tick_backlog(&mut self) {
        let now = self.core.ticks();
        let horizon = self.times().horizon;
        let stall_ticks = STALL_TIMEOUTS * u64::from(self.core.config().election_ticks_max);
        let backlog = &mut self.backlog;
        let applied = backlog.status_cell.applied();
        // The repair of a faulty entry may need later entries, up to the end of a peer's snapshot.
        let steps = if self.core.has_unapplied_faulty() { None } else { self.applier.steps() };
        let before = std::mem::replace(&mut backlog.progress, (applied, steps));
        // The entries that a snapshot has replaced were not applied.
        let counted_from = before.0.max(self.log.first_log_index().saturating_sub(1));
        backlog.rate.tick(applied.saturating_sub(counted_from), steps.is_some(), stall_ticks);
        if steps.is_none() {
            backlog.idle_ticks = 0;
            backlog.dispatches.clear();
            backlog.is_logged = false;
            return self.core.set_apply_lag(ApplyLag::default());
        }
        backlog.idle_ticks = if backlog.progress == before { backlog.idle_ticks + 1 } else { 0 };
        backlog.record_dispatch(self.dispatched, now);
        let wait_ticks = backlog.wait_ticks(now);
        let is_stalled = backlog.idle_ticks >= stall_ticks;
        let is_slow = wait_ticks > horizon;
        let is_replaying = applied < self.dispatched && applied + 1 < backlog.start_index;
        let first = (applied + 1).max(backlog.start_index).max(self.log.first_log_index());
        let bytes = self.sizes.bytes_in(first..self.dispatched + 1, self.log.next_log_index());
        let snapshot_bytes = self.log.snapshot_mark().map_or(0, |mark| mark.size);
        let bytes_max = snapshot_bytes.saturating_mul(SNAPSHOT_FACTOR).max(backlog.bytes_min);
        let lag = ApplyLag {
            backlog_is_full: bytes >= bytes_max,
            is_stalled,
            is_behind: is_slow || is_replaying,
        };
        self.core.set_apply_lag(lag);
        let is_lasting = lag.backlog_is_full || is_stalled || is_slow;
        if is_lasting && !std::mem::replace(&mut backlog.is_logged, true) {
            tracing::warn!(
                "the apply thread is slow or blocked, at entry {applied} of {}; this node avoids \
                 leading, limits commands from clients, and accepts none from a leader while \
                 {bytes_max} bytes wait to be applied. If this lasts, check the state machine and \
                 the request callbacks, or reduce the write rate",
                self.dispatched
            );
        }
        if lag.is_stalled && self.core.role() != RoleName::Leader {
            // Otherwise they could fill the limit on pending requests, and new callers would get
            // `Busy` instead of the leader's id.
            self.applier.redirect_callers(self.core.leader());
        }
    }
}
