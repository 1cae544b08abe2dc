//! Replaces a slow leader, but only on evidence that another node would do much better.
//!
//! A leader is slow if its disk is much slower than a quorum's (see `core::slow_disk`), or if its
//! state machine keeps commands waiting for half the request timeout. Once that has lasted, it
//! *offers* its leadership, and each voter replies with the rate of its own state machine. An offer
//! is only a notice, so it affects neither commands nor the lease. A transfer follows if a voter is
//! able to lead and, unless the disk is the cause, applies entries much faster.
//!
//! One back-off covers both causes. Each transfer doubles how long the node must be slow before its
//! next offer. A leader may also be slow only because it leads, for example from serving reads, so
//! it then replies to offers with no more than the rate that it had as leader.

use std::collections::BTreeMap;

use hardlog::Term;

use super::{Driver, Output};
use crate::{
    core::{RoleName, SlowLeader},
    message::{HandoverNotice, NodeId},
};

/// Election timeouts for which a leader must be slow before its first offer.
const SLOW_TIMEOUTS: u64 = 5;
/// How often the back-off doubles that time at most.
const DOUBLINGS_MAX: usize = 4;
/// Election timeouts after the last transfer at which the back-off ends.
const BACKOFF_TIMEOUTS: u64 = 1000;
/// The rate that a successor must exceed, in percent of the leader's.
const FASTER_PERCENT: u64 = 150;

#[derive(Default)]
pub(super) struct Handover {
    /// Consecutive ticks for which this leader's state machine was slow, since its last offer.
    slow_ticks: u64,
    offer: Option<Offer>,
    /// The leader whose offer awaits this node's reply.
    reply_due: Option<NodeId>,
    backoff: Backoff,
}

#[derive(Default)]
struct Backoff {
    transfer_count: usize,
    /// The rate with which this node's state machine was too slow to lead.
    rate_as_leader: Option<u64>,
    end_tick: u64,
}

struct Offer {
    term: Term,
    start_tick: u64,
    /// `None` if the state machine is the cause.
    slow_disk: Option<SlowLeader>,
    /// The other voters, with their replies.
    rates: BTreeMap<NodeId, Option<u64>>,
}

impl Driver {
    pub(crate) fn on_handover_notice(&mut self, from: NodeId, notice: HandoverNotice) {
        match (notice, &mut self.handover.offer) {
            (HandoverNotice::Offer, _) if self.core.leader() == Some(from) => {
                self.handover.reply_due = Some(from);
            }
            (HandoverNotice::Rate(rate), Some(offer)) => {
                offer.rates.entry(from).and_modify(|reply| *reply = Some(rate));
            }
            (HandoverNotice::Offer | HandoverNotice::Rate(_), _) => {}
        }
    }

    pub(super) fn tick_handover(&mut self, out: &mut Output) {
        let now = self.core.ticks();
        if now >= self.handover.backoff.end_tick {
            self.handover.backoff = Backoff::default();
        }
        if let Some(leader) = self.handover.reply_due.take() {
            out.handover.push((leader, HandoverNotice::Rate(self.rate_as_successor())));
        }
        let leads = self.core.role() == RoleName::Leader;
        let is_slow = leads && self.state_machine_delays_commands();
        self.handover.slow_ticks = if is_slow { self.handover.slow_ticks + 1 } else { 0 };
        let Some(offer) = self.handover.offer.take().or_else(|| self.start_offer()) else { return };
        if !leads || offer.term != self.core.term() || offer.slow_disk.is_none() && !is_slow {
            return;
        }
        let config = self.core.config();
        let elapsed = now - offer.start_tick;
        let is_answered = offer.rates.values().all(Option::is_some);
        if is_answered || elapsed >= config.election_ticks_max.into() {
            return self.conclude_offer(&offer);
        }
        if elapsed.is_multiple_of(config.heartbeat_ticks.into()) {
            out.handover.extend(offer.rates.keys().map(|id| (*id, HandoverNotice::Offer)));
        }
        self.handover.offer = Some(offer);
    }

    fn rate_as_successor(&self) -> u64 {
        if !self.core.accepts_leadership() {
            return 0;
        }
        let rate = *self.backlog.rate.per_hour(self.core.config().tick).start();
        // Any node that is able to lead does better than a stalled one.
        rate.min(self.handover.backoff.rate_as_leader.unwrap_or(u64::MAX)).max(1)
    }

    fn state_machine_delays_commands(&self) -> bool {
        let now = self.core.ticks();
        let wait_ticks = self.backlog.wait_ticks(now);
        // If the state machine is ever idle, something else holds up the queue.
        let total_ticks = wait_ticks + self.admission.wait_ticks(now);
        self.core.waits_for_state_machine() || wait_ticks > 0 && total_ticks > self.times().horizon
    }

    fn start_offer(&mut self) -> Option<Offer> {
        let timeouts = SLOW_TIMEOUTS << self.handover.backoff.transfer_count.min(DOUBLINGS_MAX);
        let ticks_min = timeouts * u64::from(self.core.config().election_ticks_max);
        let slow_disk = self.core.take_slow_leader(ticks_min);
        if slow_disk.is_none() && self.handover.slow_ticks < ticks_min {
            return None;
        }
        self.handover.slow_ticks = 0;
        let rates = self.core.voters().into_iter().map(|id| (id, None)).collect();
        Some(Offer { term: self.core.term(), start_tick: self.core.ticks(), slow_disk, rates })
    }

    /// Warns if another node would do better, and transfers leadership if the policy allows it.
    fn conclude_offer(&mut self, offer: &Offer) {
        let config = self.core.config();
        let needs_rate = offer.slow_disk.is_none() && !self.core.apply_lag().is_stalled;
        let own_rate = needs_rate.then(|| *self.backlog.rate.per_hour(config.tick).end());
        let Some(to) = self.successor(offer, own_rate) else { return };
        self.handover.backoff = Backoff {
            transfer_count: self.handover.backoff.transfer_count + 1,
            rate_as_leader: own_rate,
            end_tick: self.core.ticks() + BACKOFF_TIMEOUTS * u64::from(config.election_ticks_max),
        };
        let transfers =
            self.policy.slow_leader_transfer && self.core.transfer_leadership(Some(to)).is_ok();
        let action = if transfers { "transferring" } else { "consider transferring" };
        match offer.slow_disk {
            Some(slow) => tracing::warn!(
                "the leader's disk is slow: an entry took {:?} to become durable here and at most \
                 {:?} on a quorum of followers; {action} leadership to node {to}",
                self.duration(slow.own_ticks.into()),
                self.duration(slow.quorum_ticks.into())
            ),
            None => tracing::warn!(
                "the leader's state machine is slow or has stalled; {action} leadership to node {to}"
            ),
        }
    }

    /// The most up-to-date voter that would do much better. Later transfers take the others in turn,
    /// in case that one cannot be elected.
    fn successor(&self, offer: &Offer, own_rate: Option<u64>) -> Option<NodeId> {
        let followers = self.core.followers()?;
        let rate_min = own_rate.unwrap_or(0).saturating_mul(FASTER_PERCENT) / 100;
        let mut voters = self.core.transfer_targets();
        voters.retain(|id| {
            let reply = offer.rates.get(id).copied().flatten();
            let is_better = reply.is_some_and(|rate| rate > rate_min);
            is_better && followers.get(id).is_some_and(|peer| peer.has_caught_up())
        });
        let turn = self.handover.backoff.transfer_count.checked_rem(voters.len())?;
        voters.into_iter().nth_back(turn)
    }
}
