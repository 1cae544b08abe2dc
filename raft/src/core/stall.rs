//! Decides when a leader that cannot commit steps down.
//!
//! A leader's heartbeats keep the other nodes from campaigning, even if it cannot send, read or
//! store entries. The decision does not depend on the cause. A leader *yields* if all of the
//! following hold for [`STALL_TIMEOUTS`] election timeouts:
//!
//! 1. It has entries that it cannot pass to its state machine yet, and their number does not fall.
//! 2. No voter that it is waiting for receives more entries or more of a snapshot, or the transfer
//!    is overdue (see below).
//! 3. Another node could do better: the voters that are able to store entries form a quorum, and
//!    this leader fails to read or store entries, or to supply an able voter that answers it. Or
//!    that quorum needs silent voters, and the wait for them is overdue.
//!
//! It then lets the others campaign first. A leader that stays although the first condition has
//! held for that long is *blocked*, and refuses commands instead of collecting them.
//!
//! A follower counts as able unless it reports *backpressure*: data from this leader has reached
//! it, and its full disk, slow disk or state machine keeps it from storing that data.
//! Such a follower would delay any leader, and a successor that cannot commit an entry of its own
//! term serves no reads. A report expires unless more data causes another, so it cannot excuse a
//! leader that has stopped sending.
//!
//! A follower also reports that a long message is arriving.
//!
//! No node can tell which end of a link is slow, except by trying another leader. A transfer
//! therefore has a time limit, which runs while a successor could be elected and would find all
//! committed entries on a quorum. It does not run while a needed follower catches up, because a
//! successor would have to start that transfer again. If all links are slow, yielding only discards
//! a large command. The limit doubles each time, so that a retry eventually commits.
//!
//! Nor can a leader tell whether a silent voter is down or is cut off only from this node, so the
//! wait for one has a limit too. That doubles until the next commit, which keeps the elections rare
//! if the voter is down.

use std::collections::BTreeMap;

use hardlog::{EntryId, Index, Term};

use super::{
    Core, LogView, Lookup, Role,
    progress::{Peer, Progress},
};
use crate::{config::Mutation, message::NodeId};

/// The longest election timeouts without progress after which a leader yields, and for which it
/// then does not campaign. A follower's restart should take less.
const STALL_TIMEOUTS: u32 = 4;
/// The longest election timeouts for which a report of backpressure is valid.
const BACKPRESSURE_TIMEOUTS: u32 = 2;
/// The longest election timeouts after which a transfer that commits nothing is first overdue.
const TRANSFER_TIMEOUTS: u64 = 12;
/// A doubled limit lasts for this multiple of itself, in which each other voter may have its turn.
const DOUBLING_LIFETIME_FACTOR: u64 = 32;
/// The most times that the limit for silent voters is doubled.
const SILENCE_DOUBLINGS_MAX: u32 = 4;
/// How often in one stall a follower may start a snapshot again, and still make progress with it.
const RESTARTS_MAX: u32 = 2;

/// How far a follower has come: an index, and the bytes that it has of a snapshot at that index.
type Position = (Index, u64);

/// Whether a follower could be elected and commit, as far as a leader knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Successor {
    None,
    /// This leader has done its part, so only one that reaches the silent voters could do better.
    Possible,
    Likely,
}

/// A leader's measurement of its progress.
#[derive(Clone, Debug, Default)]
pub(super) struct Stall {
    /// [`Core::served_index`] at the previous tick.
    served_index: Index,
    /// Consecutive ticks for which entries have been waiting and that index has not advanced.
    waiting_ticks: u32,
    /// Consecutive ticks for which all conditions for yielding have held.
    futile_ticks: u32,
    /// Those of the `waiting_ticks` in which the time limit has run.
    transfer_ticks: u64,
    followers: BTreeMap<NodeId, Follower>,
    /// The last entry that was reported as arriving at a voter, until the driver takes it.
    arriving_index: Option<Index>,
}

#[derive(Clone, Debug, Default)]
struct Follower {
    /// The position in its latest request for a chunk.
    snapshot: Position,
    /// Its furthest position in this stall. A transfer that keeps restarting is not progress.
    furthest: Position,
    /// How often a restart has lowered that position.
    restart_count: u32,
    /// Ticks until its latest report of backpressure expires.
    backpressure_ticks: u32,
    /// Since the previous tick, it has reported that a message is arriving.
    is_receiving: bool,
}

impl Follower {
    /// Advances by one tick, and returns whether the follower has received new data.
    fn tick(&mut self, matched: Index) -> bool {
        self.backpressure_ticks = self.backpressure_ticks.saturating_sub(1);
        // Data that the follower cannot store only arrives again and again.
        let is_receiving = std::mem::take(&mut self.is_receiving) && self.backpressure_ticks == 0;
        let position = self.position(matched);
        let has_new_data = position > self.furthest || is_receiving && position == self.furthest;
        self.furthest = self.furthest.max(position);
        has_new_data
    }

    fn position(&self, matched: Index) -> Position {
        self.snapshot.max((matched, u64::MAX))
    }
}

impl Stall {
    pub(super) fn on_chunk_request(&mut self, from: NodeId, id: EntryId, offset: u64) {
        let follower = self.followers.entry(from).or_default();
        let position = (id.index, offset);
        if position < follower.snapshot && follower.restart_count < RESTARTS_MAX {
            // The follower has lost its partial file. A successor would have to send it again too.
            follower.restart_count += 1;
            follower.furthest = position;
        }
        follower.snapshot = position;
    }

    fn is_able(&self, id: NodeId) -> bool {
        self.followers.get(&id).is_some_and(|follower| follower.backpressure_ticks == 0)
    }
}

/// The state that outlives a role.
#[derive(Clone, Debug, Default)]
pub(super) struct StallReports {
    /// The leader must be told of backpressure.
    backpressure: bool,
    /// A snapshot chunk was passed to the driver, which has not stored it yet.
    pub(super) has_unstored_chunk: bool,
    /// This node has yielded, and the driver has not logged that yet.
    has_yielded: bool,
    /// The time limit for a transfer, in ticks, after this node has yielded during one.
    doubled_limit: u64,
    /// The tick at which `doubled_limit` expires.
    doubled_until: u64,
    /// A commit index, and how often this node has yielded at it because of silent voters.
    silence_yields: (Index, u32),
}

impl<L: LogView> Core<L> {
    // ---- followers

    /// Records that data from the leader cannot be stored now.
    pub(super) fn note_backpressure(&mut self) {
        self.stall_reports.backpressure = true;
    }

    /// Returns the leader, if it must be told of backpressure. Call it once after each tick.
    pub(crate) fn take_backpressure(&mut self) -> Option<NodeId> {
        let is_due = std::mem::take(&mut self.stall_reports.backpressure);
        self.leader.filter(|leader| is_due && *leader != self.id)
    }

    // ---- leaders

    /// Handles a follower's report of backpressure. A delayed one only postpones yielding.
    pub(crate) fn on_backpressure(&mut self, from: NodeId) {
        let ticks = BACKPRESSURE_TIMEOUTS.saturating_mul(self.config.election_ticks_max);
        if let Role::Leader(leader) = &mut self.role
            && leader.peers.contains_key(&from)
        {
            leader.stall.followers.entry(from).or_default().backpressure_ticks = ticks;
        }
    }

    /// Handles a follower's report that part of a message with entries or a chunk has arrived.
    pub(crate) fn on_arriving(&mut self, from: NodeId) {
        if let Role::Leader(leader) = &mut self.role
            && let Some(peer) = leader.peers.get(&from)
        {
            let stall = &mut leader.stall;
            stall.followers.entry(from).or_default().is_receiving = true;
            // Entries that the follower cannot store would arrive again and again.
            if self.configurations.newest().membership.is_voter(from) {
                stall.arriving_index = stall.arriving_index.max(peer.first_attempt_end());
            }
        }
    }

    /// The last entry whose first transmission to a voter has advanced since the previous call.
    pub(crate) fn take_arriving_index(&mut self) -> Option<Index> {
        let Role::Leader(leader) = &mut self.role else { return None };
        leader.stall.arriving_index.take()
    }

    /// Returns true once after this node has yielded.
    pub(crate) fn take_yielded(&mut self) -> bool {
        std::mem::take(&mut self.stall_reports.has_yielded)
    }

    /// Measures a leader's progress over one tick, and yields if the conditions have held for long
    /// enough.
    pub(super) fn tick_stall(&mut self) {
        let (served, commit, term) = (self.served_index(), self.commit, self.term);
        // Entries of earlier terms commit only with a new one, which may not have been proposed.
        let has_own_entries = self.log.last_id().term == self.term;
        let target = if has_own_entries { self.log.last_index() } else { commit };
        let Role::Leader(leader) = &mut self.role else { return };
        let stall = &mut leader.stall;
        let peers = &leader.peers;
        let before = std::mem::replace(&mut stall.served_index, served);
        let is_waiting = served < target && served <= before;
        let mut is_transferring = false;
        stall.followers.retain(|id, _| peers.contains_key(id));
        for (id, peer) in peers {
            let follower = stall.followers.entry(*id).or_default();
            let has_new_data = follower.tick(peer.matched);
            if !is_waiting {
                // The next stall is measured from here, even if the follower has lost entries.
                follower.furthest = follower.position(peer.matched);
                follower.restart_count = 0;
            }
            let is_voter = self.configurations.newest().membership.is_voter(*id);
            let is_supplied =
                could_commit(peer.matched, commit, self.log.term_at(peer.matched), term);
            let is_awaited = is_voter && served == commit && !is_supplied;
            is_transferring |= is_awaited && has_new_data;
        }
        if !is_waiting {
            stall.waiting_ticks = 0;
            stall.futile_ticks = 0;
            stall.transfer_ticks = 0;
            return;
        }
        let successor = self.successor();
        let awaits_silent_voters = successor == Successor::Possible && !is_transferring;
        let is_avoidable = awaits_silent_voters || self.successor_needs_no_catch_up();
        let limit = if awaits_silent_voters { self.silence_limit() } else { self.transfer_limit() };
        let ticks_max = self.stall_ticks();
        let Role::Leader(leader) = &mut self.role else { return };
        let stall = &mut leader.stall;
        stall.waiting_ticks = stall.waiting_ticks.saturating_add(1);
        stall.transfer_ticks += u64::from(is_avoidable);
        let is_overdue = is_avoidable && stall.transfer_ticks > limit;
        let is_futile = match successor {
            Successor::None => false,
            Successor::Possible => awaits_silent_voters && is_overdue,
            Successor::Likely => !is_transferring || is_overdue,
        };
        stall.futile_ticks = if is_futile { stall.futile_ticks.saturating_add(1) } else { 0 };
        if stall.futile_ticks > ticks_max && !self.config.has(Mutation::NeverYields) {
            self.become_follower(self.term, None, "it cannot commit");
            self.pause_ticks = ticks_max;
            self.stall_reports.has_yielded = true;
            if awaits_silent_voters {
                self.stall_reports.silence_yields = (commit, self.silence_doublings() + 1);
            } else if is_overdue {
                self.double_transfer_limit();
            }
        }
    }

    /// The ticks after which the wait for silent voters is overdue.
    pub(super) fn silence_limit(&self) -> u64 {
        (TRANSFER_TIMEOUTS * u64::from(self.config.election_ticks_max)) << self.silence_doublings()
    }

    fn silence_doublings(&self) -> u32 {
        let (commit, count) = self.stall_reports.silence_yields;
        if commit == self.commit { count.min(SILENCE_DOUBLINGS_MAX) } else { 0 }
    }

    /// The ticks after which a transfer is overdue.
    pub(super) fn transfer_limit(&self) -> u64 {
        let StallReports { doubled_limit, doubled_until, .. } = self.stall_reports;
        let first = TRANSFER_TIMEOUTS * u64::from(self.config.election_ticks_max);
        if self.ticks < doubled_until { doubled_limit } else { first }
    }

    fn double_transfer_limit(&mut self) {
        let limit = self.transfer_limit().saturating_mul(2);
        let lifetime = limit.saturating_mul(DOUBLING_LIFETIME_FACTOR);
        self.stall_reports.doubled_limit = limit;
        self.stall_reports.doubled_until = self.ticks.saturating_add(lifetime);
    }

    /// Whether this node leads, and has committed nothing for so long that it refuses commands.
    pub(crate) fn is_blocked(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.stall.waiting_ticks > self.stall_ticks())
    }

    /// Whether this leader is blocked before its first commit, which every read has to wait for.
    pub(crate) fn cannot_serve_reads(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if !leader.committed_in_term) && self.is_blocked()
    }

    fn stall_ticks(&self) -> u32 {
        let ticks = STALL_TIMEOUTS.saturating_mul(self.config.election_ticks_max);
        ticks.saturating_add(self.sync_allowance())
    }

    /// The end of the entries with which this leader has no more work: they are committed, and no
    /// faulty entry holds them up.
    fn served_index(&self) -> Index {
        self.first_blocking_faulty().map_or(self.commit, |faulty| self.commit.min(faulty - 1))
    }

    fn successor(&self) -> Successor {
        let Role::Leader(leader) = &self.role else { return Successor::None };
        if !self.could_be_replaced() {
            return Successor::None;
        }
        let neglects_voter = leader.peers.iter().any(|(id, peer)| {
            let matched_term = self.log.term_at(peer.matched);
            let is_supplied = could_commit(peer.matched, self.commit, matched_term, self.term);
            let is_waiting = leader.stall.is_able(*id) && self.responds(peer) && !is_supplied;
            self.membership().is_voter(*id) && is_waiting
        });
        if self.can_store() && self.served_index() == self.commit && !neglects_voter {
            return Successor::Possible;
        }
        Successor::Likely
    }

    /// Whether some follower could be elected and commit. A silent follower counts as able, because
    /// it may be cut off only from this node.
    fn could_be_replaced(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        let is_able = |id| leader.stall.is_able(id);
        let responds = |id| leader.peers.get(&id).is_some_and(|peer| self.responds(peer));
        // Whether a leader that no majority answers steps down is up to `Config::check_quorum`.
        if !self.is_quorum(|id| id == self.id || responds(id)) {
            return false;
        }
        if self.is_quorum(is_able) {
            return true;
        }
        // The successor would need this node to store its entries, and so must reach it. It gets
        // this node's vote only if it has the entire log.
        let followers_can_elect = self.is_quorum(|id| id != self.id);
        let has_successor = leader.peers.iter().any(|(id, peer)| {
            let is_electable = followers_can_elect || peer.matched >= self.log.last_index();
            self.membership().is_voter(*id) && is_able(*id) && responds(*id) && is_electable
        });
        has_successor && self.can_store() && self.is_quorum(|id| id == self.id || is_able(id))
    }

    /// Whether a quorum is able to store entries and has all committed ones, and a follower in it
    /// could be elected. Only followers that answer count, because a running transfer is at stake.
    fn successor_needs_no_catch_up(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        let last_of = |id| match id == self.id {
            true => Some(self.log.last_index()),
            false => {
                leader.peers.get(&id).filter(|peer| self.responds(peer)).map(likely_last_index)
            }
        };
        let is_current = |id| {
            let is_able = if id == self.id { self.can_store() } else { leader.stall.is_able(id) };
            is_able && last_of(id).is_some_and(|last| last >= self.commit)
        };
        let is_electable = |id| {
            let votes_for_it = |voter| last_of(voter).is_some() && last_of(voter) <= last_of(id);
            self.membership().is_voter(id) && self.is_quorum(votes_for_it)
        };
        self.is_quorum(is_current)
            && leader.peers.keys().any(|id| is_current(*id) && is_electable(*id))
    }

    fn is_quorum(&self, includes: impl Fn(NodeId) -> bool) -> bool {
        self.membership().agreed(|id| u64::from(includes(id))) == 1
    }

    fn responds(&self, peer: &Peer) -> bool {
        peer.quiet_ticks() <= self.config.election_ticks_max
    }

    fn can_store(&self) -> bool {
        !self.has_refused_save() && !self.has_late_save()
    }
}

/// The last entry that a follower probably shares with the leader. A probe carries entries, so on a
/// slow link the match index can stay unknown for the whole transfer.
fn likely_last_index(peer: &Peer) -> Index {
    match peer.progress {
        Progress::Probe { .. } => peer.next - 1,
        Progress::Replicate { .. } | Progress::Snapshot => peer.matched,
    }
}

/// Whether a follower has done its part for the next commit: it has stored an uncommitted entry of
/// the leader's `term`. Entries of earlier terms are not enough, and further ones are not needed.
fn could_commit(matched: Index, commit: Index, matched_term: Lookup<Term>, term: Term) -> bool {
    matched > commit && matched_term == Lookup::Present(term)
}
