//! State that nodes exchange outside Raft's own messages.
//!
//! A node with `maybe_lost` needs the last entry of every voter, and has to know whether a majority
//! is reachable and without a leader. A follower needs the leader's commit index to tell how far
//! behind it is. Either sends its [`PeerState`] once per heartbeat interval, and the receiver
//! replies with its own. A healthy cluster exchanges nothing.
//!
//! A state may be lost, duplicated or delayed. That can delay an election, but never makes one
//! unsafe.

use std::collections::{BTreeMap, BTreeSet};

use hardlog::{EntryId, Index, Term};
use serde::{Deserialize, Serialize};

use super::{Core, LogView, Role, TERM_MAX, quorum::Tally};
use crate::message::{Body, Message, NodeId};

/// Election timeouts after which a silent peer no longer counts as reachable.
const REACHABLE_TIMEOUTS: u64 = 4;

/// What a node reports about itself. The order of the fields is part of the wire format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PeerState {
    /// The highest term that the sender has synced to disk.
    pub(crate) durable_term: Term,
    /// The sender's last entry, or an earlier one if its log removes it from the cluster.
    pub(crate) last: EntryId,
    pub(crate) commit: Index,
    pub(crate) wants_reply: bool,
    /// The sender is not the leader, and has not heard from one for the minimum election timeout.
    pub(crate) leaderless: bool,
    /// The sender is in direct contact with a leaderless majority of its own configuration.
    pub(crate) reaches_majority: bool,
    /// An operator ended the grace period on the sender.
    pub(crate) grace_ended: bool,
    pub(crate) wait: Wait,
}

/// The voters whose absence delays an election.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Wait {
    pub(crate) voters: BTreeSet<NodeId>,
    /// Ticks until the grace period expires, if it is limited and running.
    pub(crate) ticks_left: Option<u64>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct PeerStates {
    /// Peers that were recently without a leader. Cleared while this node has one.
    leaderless: BTreeMap<NodeId, Contact>,
    /// Peers that have asked for this node's state and have not been sent it yet.
    replies_due: BTreeSet<NodeId>,
    grace_ended: bool,
    /// The highest commit index received since this node was last without a leader.
    leader_commit: Option<Index>,
    last_leaderless_tick: u64,
    /// The commit index at the previous tick.
    last_commit: Option<Index>,
}

/// What this node knows about a peer that has no leader.
#[derive(Clone, Debug, Default)]
struct Contact {
    /// The tick at which this node last heard from the peer.
    tick: u64,
    /// The default for a peer that is known only from its election messages.
    state: PeerState,
}

impl<L: LogView> Core<L> {
    /// Handles the state that a peer sent.
    pub(crate) fn on_peer_state(&mut self, from: NodeId, mut state: PeerState) {
        if from == self.id || state.durable_term > TERM_MAX || self.violation.is_some() {
            return;
        }
        if state.wants_reply {
            self.peers.replies_due.insert(from);
        }
        self.record_log_report(from, state.durable_term, state.last);
        if !state.leaderless {
            self.peers.leaderless.remove(&from);
            if self.leader == Some(from) && state.durable_term == self.term {
                self.record_leader_commit(state.commit);
            }
        } else if self.is_leaderless() {
            // The sender needs a report from its own term, even if no candidate asks this node.
            let is_ahead = state.wants_reply && state.durable_term > self.term;
            // It may be a voter although this node's configuration is too old to show that, or is
            // uncommitted and has been lost by the others.
            let is_member = self.configurations().iter().any(|c| c.membership.contains(from));
            let was_removed = !is_member && self.has_been_member(from);
            if is_ahead && !was_removed {
                self.become_follower(state.durable_term, None, "a later term");
            }
            // Ignore a delayed message that an operator ended the grace period of an earlier term.
            state.grace_ended &= state.durable_term >= self.term || self.operator_ended_grace();
            self.peers.leaderless.insert(from, Contact { tick: self.ticks, state });
        }
    }

    /// Infers from a Raft message whether its sender has no leader, or what the leader's commit
    /// index is. A node sends a [`PeerState`] only if it or the receiver needs one.
    pub(super) fn observe_peer(&mut self, message: &Message) {
        match &message.body {
            Body::PreVote { .. }
            | Body::Vote { .. }
            | Body::PreVoteReply { granted: true }
            | Body::VoteReply { granted: true } => {
                self.peers.leaderless.entry(message.from).or_default().tick = self.ticks;
            }
            Body::Append { commit, .. } => self.record_leader_commit(*commit),
            Body::Snapshot(chunk) => self.record_leader_commit(chunk.offer.id.index),
            _ => {}
        }
    }

    pub(super) fn tick_peer_states(&mut self) {
        let before = self.peers.last_commit.replace(self.commit);
        let has_committed = before.is_some_and(|before| self.commit > before);
        self.peers.grace_ended &= !has_committed;
        if self.is_leaderless() {
            let oldest = self.ticks.saturating_sub(self.reachable_ticks());
            self.peers.leaderless.retain(|_, contact| contact.tick >= oldest);
            self.peers.leader_commit = None;
            self.peers.last_leaderless_tick = self.ticks;
        } else {
            self.peers.leaderless.clear();
            // A leader that lasts may have nothing to commit.
            self.peers.grace_ended &= self.is_recent(self.peers.last_leaderless_tick);
            // The reply may be lost, but a leader that is ahead would have sent entries by now.
            if self.leader == Some(self.id) || !self.is_recent(self.peers.last_leaderless_tick) {
                self.record_leader_commit(self.commit);
            }
        }
        self.tick_grace(has_committed);
    }

    /// Returns the states to send, with their receivers. Call it once after each tick.
    pub(crate) fn take_peer_states(&mut self) -> Vec<(NodeId, PeerState)> {
        let leaderless = self.is_leaderless();
        let mut asked = BTreeSet::new();
        if self.ticks.is_multiple_of(self.config.heartbeat_ticks.into()) {
            if leaderless && self.restricted.is_some() {
                asked = self.possible_holders();
                asked.extend(self.peers.leaderless.keys());
            } else if !leaderless && self.leader_commit().is_none() {
                asked.extend(self.leader);
            }
        }
        let replies = std::mem::take(&mut self.peers.replies_due);
        let last = self.last_id_to_report();
        let state = |to: &NodeId| PeerState {
            durable_term: self.saves.durable_term(),
            last,
            commit: self.commit,
            wants_reply: asked.contains(to),
            leaderless,
            reaches_majority: self.reaches_majority(),
            grace_ended: self.peers.grace_ended,
            wait: self.own_wait(),
        };
        asked.union(&replies).map(|to| (*to, state(to))).collect()
    }

    /// The end of the part of the log that this node may have helped to commit.
    ///
    /// Peers that know of its removal do not elect it, so the rest must not block their election.
    fn last_id_to_report(&self) -> EntryId {
        let newest_first = self.configurations().iter().rev();
        let removal = newest_first.take_while(|c| !c.membership.contains(self.id)).last();
        let removal = match removal {
            Some(removal) if self.has_been_member(self.id) => removal,
            _ => return self.log.last_id(),
        };
        if removal.index <= self.commit {
            // A majority of the remaining voters holds a committed removal and the entries before it.
            return EntryId::default();
        }
        let term = self.log.term_at(removal.index).present();
        term.map_or_else(EntryId::default, |term| EntryId::new(removal.index, term))
    }

    /// The leader's commit index, if there is a leader and it has sent one.
    pub(crate) fn leader_commit(&self) -> Option<Index> {
        let own = (self.leader? == self.id).then_some(self.commit);
        own.or(self.peers.leader_commit).map(|commit| commit.max(self.commit))
    }

    /// The voters for which this node, or else one of its peers, is delaying an election.
    pub(crate) fn election_wait(&self) -> Option<Wait> {
        if !self.is_leaderless() {
            return None;
        }
        let of_peers = self.peers.leaderless.values().map(|contact| contact.state.wait.clone());
        std::iter::once(self.own_wait()).chain(of_peers).find(|wait| !wait.voters.is_empty())
    }

    /// Ends the grace period here and on all reachable peers, until a leader commits. Returns
    /// false, and does nothing, if no election is being delayed.
    pub(crate) fn end_grace(&mut self) -> bool {
        let waits = self.election_wait().is_some();
        self.peers.grace_ended |= waits;
        waits
    }

    pub(super) fn operator_ended_grace(&self) -> bool {
        let mut contacts = self.peers.leaderless.values();
        self.peers.grace_ended || contacts.any(|contact| contact.state.grace_ended)
    }

    pub(super) fn is_leaderless(&self) -> bool {
        let heard = self.leader.is_some() && self.election_elapsed < self.config.election_ticks_min;
        !heard && !matches!(self.role, Role::Leader(_))
    }

    /// Whether a majority without a leader is reachable. A peer's view counts too, because this
    /// node's configuration may be out of date.
    pub(super) fn majority_is_leaderless(&self) -> bool {
        let mut contacts = self.peers.leaderless.values();
        self.reaches_majority() || contacts.any(|contact| contact.state.reaches_majority)
    }

    pub(super) fn is_recent(&self, tick: u64) -> bool {
        self.ticks - tick <= self.reachable_ticks()
    }

    fn reaches_majority(&self) -> bool {
        let reaches = |id| Some(id == self.id || self.peers.leaderless.contains_key(&id));
        self.is_leaderless() && self.membership().tally(reaches) == Tally::Won
    }

    fn reachable_ticks(&self) -> u64 {
        REACHABLE_TIMEOUTS * u64::from(self.config.election_ticks_max)
    }

    fn own_wait(&self) -> Wait {
        Wait { voters: self.awaited_voters(), ticks_left: self.grace_left() }
    }

    fn record_leader_commit(&mut self, commit: Index) {
        self.peers.leader_commit = self.peers.leader_commit.max(Some(commit));
    }
}
