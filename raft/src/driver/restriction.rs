//! Persists the `maybe_lost` state, and asks the leader for the index that ends it.
//!
//! The log clears its own flag when it is trimmed or reset past the lowest index that may be lost.
//! Later entries may still be missing then, so the driver copies the flag to a metadata slot, at
//! the latest in the batch that trims. The core implements the election rule.

use hardlog::Batch;

use super::{Driver, Output};
use crate::{boot, repair::RepairRequest};

impl Driver {
    /// Passes the state in which the log was opened to the core.
    pub(super) fn restore_maybe_lost(&mut self) {
        let Some(index) = boot::maybe_lost(&self.log) else { return };
        let tick = self.core.config().tick.as_nanos();
        let grace = self.policy.maybe_lost_grace.map(|grace| grace.as_nanos().div_ceil(tick));
        self.core.set_maybe_lost(index, grace.and_then(|ticks| u64::try_from(ticks).ok()));
        self.maybe_lost_is_stored = true;
    }

    /// Adds to `batch` whatever makes the stored state agree with the core's.
    pub(super) fn put_maybe_lost(&self, batch: &mut Batch) {
        if self.core.maybe_lost().is_some() {
            if !batch.is_empty() {
                boot::keep_maybe_lost(batch, &self.log);
            }
        } else if self.maybe_lost_is_stored && (self.full_ticks.is_none() || !batch.is_empty()) {
            // DURABILITY: the core ends the state only after the entries that justify it are
            // durable, so this promise slot may safely survive without the rest of its batch.
            boot::clear_maybe_lost(batch, &self.log);
        }
    }

    /// Returns whether the batch that was just written cleared the stored state.
    pub(super) fn cleared_maybe_lost(&mut self) -> bool {
        let cleared = self.maybe_lost_is_stored && boot::maybe_lost(&self.log).is_none();
        if cleared {
            tracing::info!("cleared maybe_lost: the log is up to date and the node votes normally");
            self.maybe_lost_is_stored = false;
        }
        cleared
    }

    /// Asks the leader for its last index, once per election timeout. With repair from peers
    /// enabled the repair client asks instead, because a peer can have only one request in flight.
    pub(super) fn ask_leader_last(&mut self, out: &mut Output) {
        self.last_index_retry_ticks = self.last_index_retry_ticks.saturating_sub(1);
        if self.repair.is_some()
            || !self.core.needs_leader_last()
            || self.last_index_retry_ticks > 0
        {
            return;
        }
        let peers = self.rollback_guard.counters.connected_peers();
        if let Some(leader) = self.core.leader().filter(|leader| peers.contains(leader)) {
            let request =
                RepairRequest::End { term: self.core.term(), last: self.core.trusted_index() };
            out.repair_requests.push((leader, request));
            self.last_index_retry_ticks = self.core.config().election_ticks_max;
        }
    }
}
