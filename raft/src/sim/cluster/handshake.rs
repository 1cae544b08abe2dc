//! Simulates connection handshakes, using the transport's own admission and identity checks.
//!
//! Each pair of processes performs one handshake, and another if a change of membership closes
//! their connection. A stopped process cannot start one, but messages that it sent over an
//! established connection may still arrive.
//!
//! A node whose disk was wiped or rolled back may have lost votes and acknowledgements. Every peer
//! that knew a newer state of that disk must reject it. Any other node may be rejected only if it
//! was removed (rule 21).

use super::{Host, SimCluster};
use crate::{
    message::{Body, Message, NodeId},
    sim::{process::ProcessId, watch::violation},
    transport::{Channel, Exchange, GreetingError, Handshaker, Verdict},
};

/// A failed handshake: the rejected node, and the reason.
pub(super) struct Rejection {
    rejected: NodeId,
    verdict: Verdict,
    /// The nodes belong to different clusters, so each rejects the other.
    is_mutual: bool,
}

/// Connects `one` to `other`, exchanging hellos and rollback counters as a real connection does.
pub(super) fn perform_handshake(
    one: &Handshaker,
    other: &Handshaker,
    reports_verdict: bool,
) -> Option<Rejection> {
    open_channel(Channel::Control, [one, other], reports_verdict)
}

fn open_channel(
    channel: Channel,
    [one, other]: [&Handshaker; 2],
    reports_verdict: bool,
) -> Option<Rejection> {
    let hello = |from: &Handshaker, to| from.hello(to, channel, Verdict::Welcome);
    // The initiator sends its hello first, and receives none if it is rejected.
    for (receiver, sender) in [(other, one), (one, other)] {
        let verdict = receiver.check_hello(&hello(sender, receiver.id));
        if verdict != Verdict::Welcome {
            // A real node learns of the rejection at the latest when it initiates a connection.
            let reply = receiver.hello(sender.id, channel, verdict);
            if reports_verdict && sender.check_hello(&reply) == Verdict::Welcome {
                let greets = verdict != Verdict::Stranger;
                let _rejected = sender.finish(&Exchange {
                    hello: reply,
                    has_dialled: true,
                    sent: sender.greeting(receiver.id, Verdict::Welcome, None),
                    received: greets.then(|| receiver.greeting(sender.id, verdict, None)),
                });
            }
            return Some(Rejection { rejected: sender.id, verdict, is_mutual: false });
        }
    }
    let first = one.greeting(other.id, Verdict::Welcome, None);
    let answer = other.greeting(one.id, Verdict::Welcome, None);
    let sides = [(one, other, first, answer), (other, one, answer, first)];
    let rejections = sides.map(|(own, peer, sent, received)| {
        let result = own.finish(&Exchange {
            hello: hello(peer, own.id),
            has_dialled: own.id == one.id,
            sent,
            received: Some(received),
        });
        Some(match result.err()? {
            GreetingError::Rejected(_, verdict) => {
                Rejection { rejected: own.id, verdict, is_mutual: false }
            }
            GreetingError::RolledBack(_) => {
                Rejection { rejected: own.id, verdict: Verdict::Incarnation, is_mutual: false }
            }
            // One of the two is no member of the other's cluster.
            GreetingError::OtherFounders(_) | GreetingError::OtherIdentity(_) => {
                let rejected = if own.knows(peer.id) { own.id } else { peer.id };
                Rejection { rejected, verdict: Verdict::Stranger, is_mutual: true }
            }
        })
    });
    rejections.into_iter().flatten().next()
}

impl SimCluster {
    /// Returns whether messages are delivered in both directions.
    pub(super) fn are_linked(&self, one: NodeId, other: NodeId) -> bool {
        self.network.is_link_up(one, other) && self.network.is_link_up(other, one)
    }

    /// Connects a node to all reachable peers, after it has started or the links have changed.
    pub(in crate::sim) fn connect_to_peers(&mut self, id: NodeId) {
        let Some(generation) = self.hosts.get(&id).map(|host| host.generation) else { return };
        for other in self.ids() {
            let is_available = self.hosts.get(&other).is_some_and(|host| !host.is_frozen());
            if self.are_linked(id, other) && is_available && other != id {
                self.ensure_connected(ProcessId { node: id, generation }, other);
            }
        }
    }

    /// Returns whether `to` accepts messages from `sender`, and performs the handshake if they have
    /// not connected yet.
    pub(super) fn ensure_connected(&mut self, sender: ProcessId, to: NodeId) -> bool {
        let ProcessId { node: from, generation } = sender;
        let (Some(a), Some(b)) = (self.hosts.get(&from), self.hosts.get(&to)) else { return false };
        if let Some(known) = b.handshakes.get(&sender) {
            return *known;
        }
        let (Some(one), Some(other)) = (a.handshaker(), b.handshaker()) else { return false };
        // A stopped or paused process cannot complete a handshake.
        if a.generation != generation || a.is_frozen() || b.is_frozen() {
            return false;
        }
        let refused = perform_handshake(one, other, self.setting.identity_checks);
        let accepted = refused.is_none() || !self.setting.identity_checks;
        let connected = (one.counters.connected(to), other.counters.connected(from));
        let receiver = ProcessId { node: to, generation: b.generation };
        let both = [(to, sender, connected.1), (from, receiver, connected.0)];
        for (id, key, connected) in both {
            if let Some(host) = self.hosts.get_mut(&id) {
                host.handshakes.insert(key, accepted);
                if accepted {
                    host.connected.insert(key.node, connected);
                }
            }
        }
        if let Some(Rejection { rejected, verdict, is_mutual }) = refused.filter(|_| !accepted) {
            // A wiped founder commits alone, and a removed node misses a change of the identity.
            let has_left =
                |id: &NodeId| self.hosts[id].lost_state || self.checks.memberships.was_removed(*id);
            let outsider = [from, to].into_iter().find(|id| is_mutual && has_left(id));
            self.on_peer_rejected(outsider.unwrap_or(rejected), verdict);
        }
        if self.setting.identity_checks && accepted {
            self.check_admitted(from, to);
            self.check_admitted(to, from);
        }
        accepted
    }

    /// A snapshot has a connection of its own, whose handshake supplies the identity of the cluster.
    pub(super) fn open_snapshot_channel(&self, message: &Message) {
        let handshaker = |id| self.hosts.get(&id).filter(|host| !host.is_frozen())?.handshaker();
        if matches!(message.body, Body::Snapshot(_))
            && let (Some(sender), Some(receiver)) =
                (handshaker(message.from), handshaker(message.to))
            && self.hosts[&message.to]
                .process
                .as_ref()
                .is_some_and(|process| process.core().cluster_identity().is_none())
        {
            open_channel(Channel::Snapshot, [sender, receiver], false);
        }
    }

    /// Applies a change of a node's membership to its connections. Refused peers dial again.
    pub(super) fn update_admission(&mut self, id: NodeId) {
        let process = self.hosts.get_mut(&id).and_then(|host| host.process.as_mut());
        let Some(closed) = process.and_then(|process| process.update_admission()) else { return };
        for (node, host) in &mut self.hosts {
            let other_end = |peer| match (*node == id, peer == id) {
                (true, _) => Some(peer),
                (false, true) => Some(*node),
                (false, false) => None,
            };
            host.handshakes.retain(|peer, accepted| {
                other_end(peer.node).is_none_or(|other| *accepted && !closed.contains(&other))
            });
            host.connected
                .retain(|peer, _| other_end(*peer).is_none_or(|other| !closed.contains(&other)));
        }
        self.connect_to_peers(id);
    }

    /// Delivers a new rollback counter to a peer, if the peer is reachable.
    pub(super) fn send_counter(&mut self, from: NodeId, to: NodeId, number: u64) {
        let Some(generation) = self.hosts.get(&from).map(|host| host.generation) else { return };
        let sender = ProcessId { node: from, generation };
        if self.are_linked(from, to) && self.ensure_connected(sender, to) {
            let receiver = self.hosts.get(&to).filter(|host| !host.is_frozen());
            if let Some(process) = receiver.and_then(|host| host.process.as_ref()) {
                process.handshaker.on_peer_counter(from, number);
            }
        }
    }

    /// Returns whether a running, undamaged peer can still detect that this node lost its state.
    pub(super) fn is_detectable(&self, id: NodeId) -> bool {
        let Some(host) = self.hosts.get(&id) else { return false };
        let counts = |other: &Host| other.process.is_some() && !other.damaged;
        host.known_by.iter().any(|other| self.hosts.get(other).is_some_and(counts))
    }

    fn check_admitted(&mut self, id: NodeId, by: NodeId) {
        let is_known_by_peer = self.hosts.get(&id).is_some_and(|host| host.known_by.contains(&by));
        if is_known_by_peer && self.hosts.get(&by).is_some_and(|host| !host.damaged) {
            let what = format!("node {by} accepted node {id} despite knowing a newer state of it");
            self.record_check(violation(21, what));
        }
    }

    fn on_peer_rejected(&mut self, rejected: NodeId, verdict: Verdict) {
        let digest_input = [rejected, 13, verdict as u64];
        self.trace
            .note(self.now, &digest_input, || format!("node {rejected} is rejected: {verdict:?}"));
        let is_outsider = self.is_forked || self.checks.memberships.was_removed(rejected);
        let is_justified = is_outsider && matches!(verdict, Verdict::Stranger | Verdict::Cluster);
        let Some(host) = self.hosts.get_mut(&rejected) else { return };
        if host.lost_state {
            host.rejected_by_peer = true;
        } else if !host.damaged && !is_justified {
            self.record_check(violation(
                21,
                format!("healthy node {rejected} was rejected: {verdict:?}"),
            ));
        }
    }
}
