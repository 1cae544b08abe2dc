//! Processes that connect to each other, with the transport's own judgement of who is who.
//!
//! Two processes shake hands once. A process that ended can do so no more, but what it said over
//! an earlier connection may still arrive.
//!
//! A node whose disk was wiped, or put back to an older copy, is an *amnesiac*: it forgot promises.
//! Everybody who knew it better must turn it away, and nobody may turn another away (rule 21).

use super::{Seat, Stage};
use crate::{
    message::NodeId,
    sim::{lock, watch::breach},
    transport::{Handshaker, Lane, VERSION, VERSION_3, Verdict},
};

/// A node that turned out to be another than it was, who noticed, and why.
pub(super) struct Stranger {
    who: NodeId,
    by: NodeId,
    verdict: Verdict,
}

/// `one` connects to `other`: hellos, judgement and greetings as on a real connection.
pub(super) fn shake_hands(one: &Handshaker, other: &Handshaker, version: u16) -> Option<Stranger> {
    for (known, stranger) in [(one, other.id), (other, one.id)] {
        lock(&known.peers).insert(stranger);
    }
    // Who connects speaks first, and is not answered if it is refused.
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
    /// Whether messages get through in both directions.
    pub(super) fn are_linked(&self, one: NodeId, other: NodeId) -> bool {
        self.network.lets_through(one, other) && self.network.lets_through(other, one)
    }

    /// A process has started, or links were mended: it connects to everybody whom it can reach.
    pub(in crate::sim) fn meet(&mut self, id: NodeId) {
        let Some(life) = self.seats.get(&id).map(|seat| seat.life) else { return };
        for other in self.ids() {
            let there = self.seats.get(&other).is_some_and(|seat| !seat.paused);
            if self.are_linked(id, other) && there && other != id {
                self.are_acquainted((id, life), other);
            }
        }
    }

    /// Whether `to` takes what that process of `from` says.
    pub(super) fn are_acquainted(&mut self, (from, life): (NodeId, u64), to: NodeId) -> bool {
        let (Some(a), Some(b)) = (self.seats.get(&from), self.seats.get(&to)) else { return false };
        if let Some(known) = b.met.get(&(from, life)) {
            return *known;
        }
        let (Some(one), Some(other)) = (&a.machine, &b.machine) else { return false };
        // One that stands still completes no handshake.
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
            // It hears that at the latest when it connects itself.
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

    /// A node's new number gets to a peer, or not.
    pub(super) fn tell_number(&mut self, from: NodeId, to: NodeId, number: u64) {
        let Some(life) = self.seats.get(&from).map(|seat| seat.life) else { return };
        if self.are_linked(from, to) && self.are_acquainted((from, life), to) {
            let hearer = self.seats.get(&to).filter(|seat| !seat.paused);
            if let Some(machine) = hearer.and_then(|seat| seat.machine.as_ref()) {
                machine.acquaintance.counters.on_peer_counter(from, number);
            }
        }
    }

    /// Whether there is still somebody who knows that this node lost its disk.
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
