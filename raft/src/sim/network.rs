//! The simulated network, which delays, drops and duplicates messages according to the seed.
//!
//! A link is one direction between two nodes. A cut link drops all messages, and a clogged link
//! delays them until the clog ends. Probabilities are in thousandths and may be zero.

use std::collections::BTreeMap;

use hardlog::fs::sim::Rng;

use super::Micros;
use crate::message::{Body, Message, NodeId};

/// Network conditions. Probabilities are in thousandths.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkConditions {
    /// The minimum and maximum delay.
    pub delay: (Micros, Micros),
    /// The probability that a message is dropped.
    pub loss: u64,
    /// The additional probability that a reply is dropped.
    pub reply_loss: u64,
    /// The probability that a message is delivered twice.
    pub doubled: u64,
    /// The probability that a message takes up to ten times as long, so that others overtake it.
    pub late: u64,
    /// The probability that a reply is delayed by another 200 to 2200 ms.
    pub reply_late: u64,
}

impl NetworkConditions {
    /// A reliable network with short delays.
    #[must_use]
    pub fn reliable() -> Self {
        Self { delay: (100, 1000), loss: 0, reply_loss: 0, doubled: 0, late: 0, reply_late: 0 }
    }
}

/// Counters of the messages sent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// The number of requests sent to each node.
    pub requests: BTreeMap<NodeId, u64>,
    /// The number of snapshot messages, including offers.
    pub snapshots: u64,
    /// The encoded size of all messages, in bytes.
    pub bytes: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Link {
    cut: bool,
    clogged_until: Micros,
    /// When a slow uplink has carried the entries and snapshot chunks that were sent so far.
    busy_until: Micros,
}

/// The sender and receiver of a packet, and whether it is a reply.
#[derive(Clone, Copy, Debug)]
pub(super) struct Route {
    pub(super) from: NodeId,
    pub(super) to: NodeId,
    pub(super) reply: bool,
}

/// The state of all links.
#[derive(Debug)]
pub(super) struct Network {
    pub(super) conditions: NetworkConditions,
    links: BTreeMap<(NodeId, NodeId), Link>,
    /// Nodes that can neither send nor receive.
    pub(super) disconnected: Vec<NodeId>,
    /// Nodes that cannot open the connections for entries and snapshots. Their other messages use
    /// a connection that is already open.
    pub(super) cannot_dial: Vec<NodeId>,
    /// The bytes per second at which these nodes send entries and snapshots to each peer.
    pub(super) slow_uplinks: BTreeMap<NodeId, u64>,
}

/// Returns whether a message is a reply.
#[must_use]
pub fn is_reply(body: &Body) -> bool {
    matches!(
        body,
        Body::PreVoteReply { .. }
            | Body::VoteReply { .. }
            | Body::AppendReply(_)
            | Body::HeartbeatReply { .. }
            | Body::SnapshotReply { .. }
    )
}

/// Returns true with the given probability, in thousandths.
pub(super) fn chance(rng: &mut Rng, thousandths: u64) -> bool {
    thousandths > 0 && (rng.next_u64() % 1000) < thousandths
}

/// Returns a random number in `min..=max`.
pub(super) fn between(rng: &mut Rng, min: u64, max: u64) -> u64 {
    min + rng.next_u64() % (max - min + 1)
}

impl Network {
    pub(super) fn new(conditions: NetworkConditions) -> Self {
        Self {
            conditions,
            links: BTreeMap::new(),
            disconnected: Vec::new(),
            cannot_dial: Vec::new(),
            slow_uplinks: BTreeMap::new(),
        }
    }

    pub(super) fn cut(&mut self, from: NodeId, to: NodeId) {
        self.links.entry((from, to)).or_default().cut = true;
    }

    pub(super) fn clog(&mut self, from: NodeId, to: NodeId, until: Micros) {
        self.links.entry((from, to)).or_default().clogged_until = until;
    }

    /// Restores all cut and clogged links.
    pub(super) fn heal(&mut self) {
        self.links.clear();
        self.cannot_dial.clear();
        self.slow_uplinks.clear();
    }

    /// Returns the nodes from which a message is slowly arriving at `to`.
    pub(super) fn slow_senders(&self, to: NodeId, now: Micros) -> Vec<NodeId> {
        let is_busy = |from| self.links.get(&(from, to)).is_some_and(|link| link.busy_until > now);
        self.slow_uplinks.keys().copied().filter(|from| is_busy(*from)).collect()
    }

    /// Returns the longest time that a slow uplink needs for the data that it has not sent yet.
    pub(super) fn longest_queue(&self, now: Micros) -> Micros {
        self.links.values().map(|link| link.busy_until.saturating_sub(now)).max().unwrap_or(0)
    }

    /// Returns the links that are cut.
    pub(super) fn cuts(&self) -> Vec<(NodeId, NodeId)> {
        self.links.iter().filter(|(_, link)| link.cut).map(|(ends, _)| *ends).collect()
    }

    /// Returns whether the link currently delivers messages.
    pub(super) fn is_link_up(&self, from: NodeId, to: NodeId) -> bool {
        let disconnected = self.disconnected.contains(&from) || self.disconnected.contains(&to);
        !disconnected && !self.links.get(&(from, to)).is_some_and(|link| link.cut)
    }

    /// Returns the arrival times of a message: none if it is lost, and two if it is duplicated.
    pub(super) fn arrivals(
        &mut self,
        message: &Message,
        now: Micros,
        rng: &mut Rng,
    ) -> [Option<Micros>; 2] {
        let is_data = matches!(message.body, Body::Append { .. } | Body::Snapshot(_));
        if is_data && self.cannot_dial.contains(&message.from) {
            return [None, None];
        }
        let route = Route { from: message.from, to: message.to, reply: is_reply(&message.body) };
        let rate = match self.slow_uplinks.get(&message.from) {
            Some(rate) if is_data => rate,
            _ => return self.arrivals_on(route, now, rng),
        };
        let link = self.links.entry((message.from, message.to)).or_default();
        let sent_at = link.busy_until.max(now) + message.weight() * 1_000_000 / rate;
        link.busy_until = sent_at;
        self.arrivals_on(route, sent_at, rng)
    }

    /// Like [`Self::arrivals`], for packets other than Raft messages.
    pub(super) fn arrivals_on(
        &self,
        route: Route,
        now: Micros,
        rng: &mut Rng,
    ) -> [Option<Micros>; 2] {
        let (conditions, Route { from, to, reply }) = (&self.conditions, route);
        let lost = chance(rng, conditions.loss) || (reply && chance(rng, conditions.reply_loss));
        if lost || !self.is_link_up(from, to) {
            return [None, None];
        }
        let arrives = |rng: &mut Rng| {
            let (min, max) = conditions.delay;
            let mut delay = between(rng, min, max);
            if chance(rng, conditions.late) {
                delay *= 1 + rng.next_u64() % 10;
            }
            if reply && chance(rng, conditions.reply_late) {
                delay += between(rng, 200_000, 2_200_000);
            }
            let link = self.links.get(&(from, to)).copied().unwrap_or_default();
            Some((now + delay).max(link.clogged_until + delay))
        };
        let first = arrives(rng);
        let second = if chance(rng, conditions.doubled) { arrives(rng) } else { None };
        [first, second]
    }
}
