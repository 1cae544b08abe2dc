//! Keeps the stored voting restriction equal to the core's, and asks the leader for the index that
//! ends it.

use hardlog::Batch;

use super::{Driver, Output};
use crate::{
    repair::RepairRequest,
    restriction::{self, Restriction},
};

impl Driver {
    /// Passes the policy's grace period to the core.
    pub(super) fn start_grace_period(&mut self) {
        let tick = self.core.config().tick.as_nanos();
        let grace = self.policy.maybe_lost_grace.map(|grace| grace.as_nanos().div_ceil(tick));
        self.core.set_grace_period(grace.and_then(|ticks| u64::try_from(ticks).ok()));
    }

    /// Adds to `batch` whatever makes the stored restriction agree with the core's.
    pub(super) fn put_restriction(&self, batch: &mut Batch) {
        match self.core.restriction() {
            Some(restriction) if !batch.is_empty() => restriction.store(batch, &self.log),
            // DURABILITY: the core ends a restriction only after the entries that justify it are
            // durable, so these promise slots may safely survive without the rest of their batch.
            None if self.restriction_is_stored
                && (self.full_ticks.is_none() || !batch.is_empty()) =>
            {
                restriction::clear(batch, &self.log);
            }
            Some(_) | None => {}
        }
    }

    /// Returns whether the batch that was just written cleared the stored restriction.
    pub(super) fn cleared_restriction(&mut self) -> bool {
        let cleared = self.restriction_is_stored && Restriction::of(&self.log).is_none();
        if cleared {
            tracing::info!("the node has caught up and votes normally");
            self.restriction_is_stored = false;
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
