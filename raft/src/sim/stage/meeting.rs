//! Simulates connection handshakes, using the transport's own identity checks.
//!
//! Each pair of processes performs one handshake. A stopped process cannot start one, but messages
//! that it sent over an established connection may still arrive.
//!
//! A node whose disk was wiped or rolled back may have lost votes and acknowledgements. Every peer
//! that knew a newer state of that disk must reject it, and no other node may be rejected (rule
//! 21).

use super::{Seat, Stage};
use crate::{
    message::NodeId,
    sim::{lock, watch::breach},
    transport::{Handshaker, Lane, VERSION, VERSION_3, Verdict},
};

/// A failed handshake: the rejected node, the peer that rejected it, and the reason.
pub(super) struct Stranger {
    who: NodeId,
    by: NodeId,
    verdict: Verdict,
}

/// Connects `one` to `other`, exchanging hellos and rollback counters as a real connection does.
pub(super) fn shake_hands(one: &Handshaker, other: &Handshaker, version: u16) -> Option<Stranger> {
    for (known, stranger) in [(one, other.id), (other, one.id)] {
        lock(&known.peers).insert(stranger);
    }
    // The initiator sends its hello first, and receives none if it is rejected.
    for (hearer, speaker) in [(other, one), (one, other)] {
        let hello = speaker.hello(version, hearer.id, Lane::Control, Verdict::Welcome);
        let verdict = hearer.check_hello(&hello);
        if verdict != Verdict::Welcome {
            return Some(Stranger { who: speaker.id, by: hearer.id, verdict });
        }
    }
    if version < VERSION {
        one.counters.mark_answered(other.id);
        other.counters.mark_answered(one.id);
        return None;
    }
    let (said, answer) = (one.counters.exchange_for(other.id), other.counters.exchange_for(one.id));
    let forgot = |who: NodeId, by: NodeId| Stranger { who, by, verdict: Verdict::Incarnation };
    let sound = (one.counters.compare(other.id, answer), other.counters.compare(one.id, said));
    match sound {
        (true, true) => None,
        (false, _) => Some(forgot(one.id, other.id)),
        (true, false) => Some(forgot(other.id, one.id)),
    }
}

impl Stage {
    /// Returns whether messages are delivered in both directions.
    pub(super) fn are_linked(&self, one: NodeId, other: NodeId) -> bool {
        self.network.lets_through(one, other) && self.network.lets_through(other, one)
    }

    /// Connects a node to all reachable peers, after it has started or the links have changed.
    pub(in crate::sim) fn meet(&mut self, id: NodeId) {
        let Some(life) = self.seats.get(&id).map(|seat| seat.life) else { return };
        for other in self.ids() {
            let there = self.seats.get(&other).is_some_and(|seat| !seat.paused);
            if self.are_linked(id, other) && there && other != id {
                self.are_acquainted((id, life), other);
            }
        }
    }

    /// Returns whether `to` accepts messages from this process of `from`, and performs the
    /// handshake if they have not connected yet.
    pub(super) fn are_acquainted(&mut self, (from, life): (NodeId, u64), to: NodeId) -> bool {
        let (Some(a), Some(b)) = (self.seats.get(&from), self.seats.get(&to)) else { return false };
        if let Some(known) = b.met.get(&(from, life)) {
            return *known;
        }
        let (Some(one), Some(other)) = (&a.machine, &b.machine) else { return false };
        // A stopped or paused process cannot complete a handshake.
        if a.life != life || a.paused || b.paused {
            return false;
        }
        let version = if a.is_old || b.is_old { VERSION_3 } else { VERSION };
        let (one, other) = (&one.acquaintance, &other.acquaintance);
        let refused = shake_hands(one, other, version);
        let welcome = refused.is_none() || !self.setting.identity_checks;
        let connected = (one.counters.connected(to), other.counters.connected(from));
        let other_life = b.life;
        let both = [(to, (from, life), connected.1), (from, (to, other_life), connected.0)];
        for (id, key, connected) in both {
            if let Some(seat) = self.seats.get_mut(&id) {
                seat.met.insert(key, welcome);
                if welcome && version >= VERSION {
                    seat.connected.insert(key.0, connected);
                }
            }
        }
        if let Some(Stranger { who, by, verdict }) = refused.filter(|_| !welcome) {
            // A real node learns of the rejection at the latest when it initiates a connection.
            let machine = self.seats.get(&who).and_then(|seat| seat.machine.as_ref());
            machine.into_iter().for_each(|machine| (machine.acquaintance.on_rejected)(by));
            self.is_refused(who, verdict);
        }
        if self.setting.identity_checks && welcome {
            self.is_let_in(from, to);
            self.is_let_in(to, from);
        }
        welcome
    }

    /// Delivers a new rollback counter to a peer, if the peer is reachable.
    pub(super) fn tell_number(&mut self, from: NodeId, to: NodeId, number: u64) {
        let Some(life) = self.seats.get(&from).map(|seat| seat.life) else { return };
        if self.are_linked(from, to) && self.are_acquainted((from, life), to) {
            let hearer = self.seats.get(&to).filter(|seat| !seat.paused);
            if let Some(machine) = hearer.and_then(|seat| seat.machine.as_ref()) {
                machine.acquaintance.counters.on_peer_counter(from, number);
            }
        }
    }

    /// Returns whether a running, undamaged peer can still detect that this node lost its state.
    pub(super) fn can_be_noticed(&self, id: NodeId) -> bool {
        let Some(seat) = self.seats.get(&id) else { return false };
        let counts = |other: &Seat| other.machine.is_some() && !other.damaged;
        seat.known_by.iter().any(|other| self.seats.get(other).is_some_and(counts))
    }

    fn is_let_in(&mut self, id: NodeId, by: NodeId) {
        let forgot = self.seats.get(&id).is_some_and(|seat| seat.known_by.contains(&by));
        if forgot && self.seats.get(&by).is_some_and(|seat| !seat.damaged) {
            let what = format!("node {id} lost its disk, and node {by}, who knew it, lets it in");
            self.judge(breach(21, what));
        }
    }

    fn is_refused(&mut self, who: NodeId, verdict: Verdict) {
        let words = [who, 13, verdict as u64];
        self.trace.note(self.now, &words, || format!("node {who} is refused: {verdict:?}"));
        let Some(seat) = self.seats.get_mut(&who) else { return };
        if seat.amnesiac {
            seat.noticed = true;
        } else if !seat.damaged {
            self.judge(breach(21, format!("node {who} is refused, and lost nothing: {verdict:?}")));
        }
    }
}
