//! Reduces the messages of a handshake, and this node's records, to the inputs of `decision`.

use super::{Exchange, Handshaker, Peers};
use crate::transport::{
    decision::{Claim, Cluster, Facts},
    greeting::Greeting,
    hello::Verdict,
};

impl Handshaker {
    pub(super) fn facts(&self, peers: &Peers, exchange: &Exchange) -> Facts {
        let peer = exchange.hello.from;
        let founding = exchange.received.map(|greeting| greeting.founding);
        let status = exchange.status();
        let claim = self.claim(exchange);
        // An old copy may not have retired yet, but it shows in its counter.
        let is_old_copy = exchange.received.is_some_and(|received| {
            (1..exchange.sent.counters.heard).contains(&received.counters.own)
        });
        // A wiped founder cannot know that its cluster began with a rescue.
        let shares_origin = founding.map_or(exchange.has_dialled, |other| {
            other.origin == peers.origin || other.origin.is_rescued() && !peers.origin.is_rescued()
        });
        Facts {
            cluster: cluster(peers, exchange, claim),
            claim,
            has_dialled: exchange.has_dialled,
            has_commit: peers.admission.history.has_commit,
            is_alone: shares_origin && peers.admission.members.iter().eq([&self.id]),
            is_sole_voter: shares_origin && peers.admission.voters.iter().eq([&self.id]),
            peer_is_known: peers.admission.known.contains(&peer),
            peer_has_commit: status.is_none_or(|status| status.history.has_commit),
            peer_is_retired: is_old_copy || status.is_some_and(|status| status.repairs_only),
            is_at_stored_address: status.is_some_and(|status| status.dialled_stored_address),
            has_second_witness: peers.witnesses.iter().any(|witness| *witness != peer),
            histories_differ: histories_differ(exchange),
        }
    }

    fn claim(&self, exchange: &Exchange) -> Claim {
        let rejects_log = exchange.status().is_some_and(|status| status.rejects_your_log);
        let has_newer_counter = exchange.received.is_some_and(|received| {
            self.counters.is_rolled_back(exchange.hello.from, received.counters)
        });
        match exchange.hello.verdict {
            Verdict::Log => Claim::Wiped,
            Verdict::Incarnation => Claim::RolledBack,
            Verdict::Stranger | Verdict::Cluster | Verdict::Node | Verdict::Certificate => {
                Claim::Stranger
            }
            Verdict::Welcome if rejects_log => Claim::Wiped,
            Verdict::Welcome if has_newer_counter => Claim::RolledBack,
            Verdict::Welcome => Claim::None,
        }
    }
}

fn cluster(peers: &Peers, exchange: &Exchange, claim: Claim) -> Cluster {
    let founding = exchange.received.map(|greeting| greeting.founding);
    let identity = exchange.status().and_then(|status| status.history.identity);
    let identities = peers.admission.history.identity.zip(identity);
    let are_equal = identities.map(|(own, other)| own.number == other.number);
    // Log ids are random too. They keep a cluster together whose identity changed in an upgrade.
    let is_recorded = claim != Claim::Wiped && founding.is_some_and(|founding| founding.has_met);
    let have_met = is_recorded || peers.seen.contains_key(&exchange.hello.from);
    match are_equal {
        _ if founding.is_some_and(|other| exchange.sent.founding.conflicts_with(other)) => {
            Cluster::OtherFounders
        }
        _ if have_met => Cluster::Same,
        Some(true) => Cluster::Same,
        Some(false) => Cluster::OtherIdentity,
        None => Cluster::Unproven,
    }
}

/// Compares only the two greetings, so that both sides come to the same result.
fn histories_differ(exchange: &Exchange) -> bool {
    let Some(received) = exchange.received else { return false };
    let (own, other) = (exchange.sent.status, received.status);
    let lists_receiver =
        |Greeting { founding, .. }| !founding.has_no_members && !founding.excludes_you;
    // A member that an earlier release has caught up has no identity. It must take its peers', or it
    // would invent another one as leader.
    let are_members = lists_receiver(exchange.sent) && lists_receiver(received);
    own.history.has_commit != other.history.has_commit
        || own.history.identity.is_some() != other.history.identity.is_some() && !are_members
}
