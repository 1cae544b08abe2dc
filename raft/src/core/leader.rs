//! The leader: replication and commitment (sections 5.3, 5.4.2), the quorum check, and reads that
//! do not write to the log (dissertation 6.2, 6.4).

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use hardlog::{Entry, EntryId, Index};

use super::{
    Core, LogView, Lookup, Membership, Refused, Role,
    faulty::FaultyEntries,
    lease::Lease,
    overlay::Overlay,
    progress::{Limits, Peer, Progress},
    slow_disk::Sampler,
    stall::Stall,
};
use crate::{
    config::{Config, Mutation},
    durable::SaveNumber,
    log_view::entry_bytes,
    message::{AppendReply, Body, Message, NodeId},
    payload::Payload,
    ready::ReadToken,
};

/// Heartbeats still sent to a removed node once it holds its removal and that is committed, so
/// that it learns the commit index.
const REMOVAL_HEARTBEATS: u32 = 4;

/// The state of a node while it is the leader.
#[derive(Clone, Debug)]
pub(super) struct Leader {
    pub(super) peers: BTreeMap<NodeId, Peer>,
    /// Ticks since the last periodic heartbeats. Heartbeats for reads do not reset it.
    heartbeat_elapsed: u32,
    /// The peers that have not answered a heartbeat since then. Only the first answer can cause a
    /// request to be sent again, so that reads do not multiply the requests to a stuck follower.
    retry_due: BTreeSet<NodeId>,
    /// An entry of the leader's own term is committed, so its commit index is current.
    pub(super) committed_in_term: bool,
    pub(super) transfer: Option<Transfer>,
    /// `TimeoutNow` was sent. Followers vote for its receiver even if they have just heard from
    /// this leader, so leases are unsafe for the rest of the term.
    pub(super) sent_timeout_now: bool,
    /// The index and size of each uncommitted proposal.
    uncommitted: VecDeque<(Index, u64)>,
    uncommitted_bytes: u64,
    /// The first entry that a follower needs and that cannot be read here.
    pub(super) unreadable: Option<Index>,
    /// Consecutive ticks with such an entry.
    pub(super) unreadable_ticks: u32,
    /// The last save for which the log had no space: see `full_disk`.
    pub(super) refused_save: Option<SaveNumber>,
    pub(super) stall: Stall,
    reads: Reads,
    pub(super) lease: Lease,
    pub(super) sampler: Sampler,
}

/// A leadership transfer in progress.
#[derive(Clone, Debug)]
pub(super) struct Transfer {
    pub(super) to: NodeId,
    pub(super) elapsed: u32,
    /// The value of `elapsed` when `TimeoutNow` was last sent.
    pub(super) timeout_now_sent_at: Option<u32>,
    /// If no target was named, the voters to try after `to`, with the best one last.
    pub(super) alternatives: Vec<NodeId>,
}

/// Reads that wait for confirmation that this node is still the leader. One round of heartbeats is
/// in flight at a time, and reads that arrive meanwhile share the next round.
#[derive(Clone, Debug, Default)]
struct Reads {
    /// The round of the last heartbeats.
    round: u64,
    /// The round that the reads in `asked` wait for.
    in_flight_round: u64,
    /// Reads for which no round has been started yet.
    waiting: Vec<ReadToken>,
    /// Reads whose round is in flight.
    asked: Vec<ReadToken>,
    /// Commit index when the round began.
    index: Index,
}

impl Leader {
    /// Removes and returns all pending reads, when the leader steps down.
    pub(super) fn take_reads(&mut self) -> Vec<ReadToken> {
        let mut tokens = std::mem::take(&mut self.reads.asked);
        tokens.append(&mut self.reads.waiting);
        tokens
    }
}

impl<L: LogView> Core<L> {
    pub(super) fn become_leader(&mut self) {
        let next = self.log.last_index() + 1;
        let others = self.membership().members().keys().filter(|id| **id != self.id);
        let peers = others.map(|id| (*id, Peer::new(next))).collect();
        self.role = Role::Leader(Box::new(Leader {
            peers,
            heartbeat_elapsed: 0,
            retry_due: BTreeSet::new(),
            committed_in_term: false,
            transfer: None,
            sent_timeout_now: false,
            uncommitted: VecDeque::new(),
            uncommitted_bytes: 0,
            unreadable: None,
            unreadable_ticks: 0,
            refused_save: None,
            stall: Stall::default(),
            reads: Reads::default(),
            lease: Lease::default(),
            sampler: Sampler::default(),
        }));
        self.track_removed_peers();
        self.leader = Some(self.id);
        (self.stale_elections, self.asked_to_vote) = (0, false);
        self.slow_disk.reset_backoff();
        self.election_elapsed = 0;
        self.record_role("a majority votes for it");
        if self.config.leader_no_op {
            let entries = [Entry::new(next, self.term, self.first_payload())];
            self.note_identity_entry(&entries);
            self.log.append(entries);
        }
        self.send_heartbeats();
    }

    pub(super) fn tick_leader(&mut self) {
        self.election_elapsed += 1;
        if self.disk_hangs() {
            self.become_follower(self.term, None, "its disk hangs");
            return;
        }
        if self.election_elapsed >= self.config.election_ticks_min {
            self.election_elapsed = 0;
            if self.config.check_quorum && !self.is_quorum_active() {
                self.become_follower(self.term, None, "no majority was heard");
                return;
            }
        }
        self.tick_stall();
        let last = self.log.last_index();
        let ticks_max = self.config.election_ticks_min.saturating_add(self.sync_allowance());
        let Role::Leader(leader) = &mut self.role else { return };
        leader.unreadable_ticks =
            leader.unreadable.map_or(0, |_| leader.unreadable_ticks.saturating_add(1));
        leader.peers.values_mut().for_each(|peer| peer.tick(last, ticks_max));
        let (commit, left) = (self.commit, REMOVAL_HEARTBEATS * self.config.heartbeat_ticks);
        leader.peers.retain(|_, peer| peer.tick_leaving(commit, left));
        self.tick_transfer();
        self.tick_sampler();
        self.promote_learners();
        let Role::Leader(leader) = &mut self.role else { return };
        leader.heartbeat_elapsed += 1;
        if leader.heartbeat_elapsed >= self.config.heartbeat_ticks {
            leader.heartbeat_elapsed = 0;
            leader.retry_due = leader.peers.keys().copied().collect();
            self.send_heartbeats();
        }
    }

    /// Whether a majority has responded since the previous call.
    fn is_quorum_active(&mut self) -> bool {
        let Role::Leader(leader) = &mut self.role else { return false };
        let heard = |id| id == self.id || leader.peers.get(&id).is_some_and(|p| p.active);
        let membership = &self.configurations.newest().membership;
        let heard = membership.agreed(|id| u64::from(heard(id))) == 1;
        leader.peers.values_mut().for_each(|peer| peer.active = false);
        heard
    }

    fn send_heartbeats(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        if self.config.lease_drift_percent.is_some() {
            leader.reads.round += 1;
            leader.lease.sent(leader.reads.round, self.ticks, &self.config);
        }
        let round = leader.reads.round;
        let heartbeats: Vec<_> =
            leader.peers.iter().map(|(id, peer)| (*id, self.commit.min(peer.matched))).collect();
        for (peer, commit) in heartbeats {
            self.send(peer, Body::Heartbeat { commit, round });
        }
    }

    // ---- proposals

    /// Whether this leader refuses commands for a cause that may last.
    pub(crate) fn cannot_answer(&self) -> bool {
        self.has_refused_save() || self.is_blocked() || self.waits_for_state_machine()
    }

    /// Why [`Core::propose`] would refuse `command` now, if it would.
    pub(crate) fn check_command(&self, command: &Bytes) -> Result<(), Refused> {
        let not_leader = Refused::NotLeader { leader: self.leader };
        let Role::Leader(leader) = &self.role else { return Err(not_leader) };
        if leader.transfer.is_some() {
            return Err(Refused::Transferring);
        }
        let len = command.len() as u64;
        if len > self.config.command_bytes_max {
            return Err(Refused::TooLarge);
        }
        if leader.uncommitted_bytes >= self.config.uncommitted_bytes_max
            || self.log.tail_bytes() >= self.config.unsaved_bytes_max
            || self.cannot_answer()
        {
            return Err(Refused::Busy);
        }
        Ok(())
    }

    pub(super) fn propose_command(&mut self, command: &Bytes) -> Result<EntryId, Refused> {
        self.check_command(command)?;
        let Role::Leader(leader) = &mut self.role else { unreachable!("only a leader passes") };
        let entry = Entry::new(self.log.last_index() + 1, self.term, Payload::command(command));
        let bytes = entry_bytes(&entry);
        leader.uncommitted.push_back((entry.index(), bytes));
        leader.uncommitted_bytes += bytes;
        let id = entry.id;
        self.log.append([entry]);
        Ok(id)
    }

    // ---- replication

    /// Sends each follower as many entries as flow control allows. Called once per `Ready`, so that
    /// proposals are batched into shared requests.
    pub(super) fn replicate(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        let limits =
            Limits { count: self.config.inflight_max, bytes: self.config.inflight_bytes_max };
        let membership = &self.configurations.newest().membership;
        let mut unreadable = None;
        for (id, peer) in &mut leader.peers {
            while peer.may_send(self.log.last_index(), limits) {
                let request = next_request(&self.log, &self.faulty, peer, &self.config);
                let Some((prev, entries)) = request else {
                    peer.progress = Progress::Snapshot;
                    if peer.leaving.is_none() {
                        self.out.snapshots.wanted.push(*id);
                    }
                    break;
                };
                if entries.is_empty() && matches!(peer.progress, Progress::Replicate { .. }) {
                    if membership.is_voter(*id) {
                        unreadable = Some(unreadable.unwrap_or(Index::MAX).min(peer.next));
                    }
                    break; // The next entry is faulty here: nothing to send.
                }
                let len = entries.iter().map(entry_bytes).sum();
                peer.sent(prev.index + entries.len() as u64, len);
                let body = Body::Append { prev, entries, commit: self.commit };
                self.out.send.push(Message { from: self.id, to: *id, term: self.term, body });
            }
        }
        leader.unreadable = unreadable;
    }

    pub(super) fn on_append_reply(&mut self, from: NodeId, reply: AppendReply) {
        let (first, last) = (self.log.first_index(), self.log.last_index());
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(peer) = leader.peers.get_mut(&from) else { return };
        peer.mark_active();
        match reply {
            AppendReply::Accepted { matched } if matched > last => {} // Beyond this log: ignore it.
            AppendReply::Accepted { matched } => {
                let injected_bug = self.config.has(Mutation::NextTakenForMatch);
                let matched = if injected_bug { matched.max(peer.next - 1) } else { matched };
                if peer.accepted(matched, first) {
                    self.advance_commit();
                    self.send_timeout_now();
                }
            }
            AppendReply::Rejected { prev, conflict_term, conflict_index } => {
                if peer.on_entries_lost(prev, conflict_term, conflict_index) {
                    return;
                }
                if !peer.is_fresh_rejection(prev) || prev > last {
                    return;
                }
                let next = match conflict_term {
                    None => conflict_index.min(last + 1),
                    Some(term) => {
                        // Where the logs match, the term is at most the follower's conflicting one,
                        // so skip all of the leader's later terms at once. If the leader has no
                        // entry of that term, also skip all of the follower's entries of that term.
                        let end = self.log.last_of(term, prev);
                        let known = self.log.term_at(end) == Lookup::Present(term);
                        let next = if known { end + 1 } else { conflict_index.min(end + 1) };
                        next.min(prev)
                    }
                };
                peer.probe_from(next.max(1));
            }
        }
    }

    pub(super) fn on_heartbeat_reply(&mut self, from: NodeId, round: u64) {
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(peer) = leader.peers.get_mut(&from) else { return };
        peer.mark_active();
        peer.round = peer.round.max(round.min(leader.reads.round));
        if leader.retry_due.remove(&from) && peer.on_heartbeat_reply() {
            let before = peer.next - 1;
            if let Some(term) = self.log.term_at(before).present() {
                let prev = EntryId::new(before, term);
                let commit = self.commit;
                self.send(from, Body::Append { prev, entries: Vec::new(), commit });
            } else {
                // The lost entries have since been trimmed. Probing will lead to a snapshot.
                peer.probe_from(0);
            }
        }
        self.finish_reads();
    }

    pub(super) fn on_snapshot_reply(&mut self, from: NodeId, id: EntryId, offset: u64) {
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(peer) = leader.peers.get_mut(&from) else { return };
        peer.mark_active();
        if peer.progress == Progress::Snapshot {
            leader.stall.on_chunk_request(from, id, offset);
            self.out.snapshots.chunks_wanted.push((from, id, offset));
        }
    }

    /// Reports that a snapshot could not be sent. The next heartbeat reply triggers a new attempt.
    pub fn snapshot_failed(&mut self, to: NodeId) {
        let Role::Leader(leader) = &mut self.role else { return };
        if let Some(peer) = leader.peers.get_mut(&to) {
            peer.snapshot_failed();
        }
    }

    /// The members that have not responded for the maximum election timeout. `led` is the previous
    /// leader, which has probably failed, so its first reply is due in two heartbeat intervals.
    pub fn silent(&self, led: Option<NodeId>) -> BTreeSet<NodeId> {
        let (short, long) = (2 * self.config.heartbeat_ticks, self.config.election_ticks_max);
        let members = self.followers().into_iter().flatten().filter(|(_, p)| p.leaving.is_none());
        let silent = members.filter(|(id, peer)| {
            let timeout = if led == Some(**id) && !peer.has_answered() { short } else { long };
            peer.quiet_ticks() > timeout
        });
        silent.map(|(id, _)| *id).collect()
    }

    /// The replication state of each follower, if this node is the leader.
    #[doc(hidden)]
    pub fn followers(&self) -> Option<&BTreeMap<NodeId, Peer>> {
        match &self.role {
            Role::Leader(leader) => Some(&leader.peers),
            Role::Follower | Role::PreCandidate(_) | Role::Candidate(_) => None,
        }
    }

    /// Commits the highest entry that is durable on a majority, if it is from the current term.
    /// Entries of older terms commit only indirectly (Figure 8). The leader counts its own copy
    /// only once that is durable.
    pub(super) fn advance_commit(&mut self) {
        let own = self.intact_index();
        let Role::Leader(leader) = &self.role else { return };
        let match_index =
            |id| if id == self.id { own } else { leader.peers.get(&id).map_or(0, |p| p.matched) };
        let membership = &self.configurations.newest().membership;
        let agreed = match self.config.has(Mutation::UnsortedQuorum) {
            true => {
                let members = membership.members();
                members.keys().map(|id| match_index(*id)).nth(members.len() / 2).unwrap_or(0)
            }
            false => membership.agreed(match_index),
        };
        let agreed = self.committable_index(agreed);
        let own_term = self.log.term_at(agreed) == Lookup::Present(self.term);
        if agreed <= self.commit || !(own_term || self.config.has(Mutation::OldTermCounted)) {
            return;
        }
        let Role::Leader(leader) = &mut self.role else { return };
        leader.committed_in_term = true;
        while let Some((index, bytes)) = leader.uncommitted.front().copied() {
            if index > agreed {
                break;
            }
            leader.uncommitted.pop_front();
            leader.uncommitted_bytes -= bytes;
        }
        self.set_commit(agreed);
        self.after_commit();
    }

    // ---- reads

    pub(super) fn register_read(&mut self, token: ReadToken) -> Result<(), Refused> {
        if self.cannot_serve_reads() {
            return Err(Refused::Busy);
        }
        let not_leader = Refused::NotLeader { leader: self.leader };
        let Role::Leader(leader) = &mut self.role else { return Err(not_leader) };
        if leader.reads.waiting.len() + leader.reads.asked.len() >= self.config.pending_max {
            return Err(Refused::Busy);
        }
        leader.reads.waiting.push(token);
        Ok(())
    }

    /// Starts a confirmation round for the waiting reads, unless one is in flight or the leader has
    /// not committed in its term yet, in which case its commit index may be stale.
    pub(super) fn start_reads(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        let reads = &mut leader.reads;
        if !leader.committed_in_term || reads.waiting.is_empty() {
            return;
        }
        if self.config.lease_drift_percent.is_some() && !leader.sent_timeout_now {
            let membership = &self.configurations.newest().membership;
            let confirmed = confirmed(self.id, membership, reads.round, &leader.peers);
            if leader.lease.is_valid(confirmed, self.ticks, &self.config) {
                for token in reads.waiting.drain(..) {
                    self.out.read_done(token, self.commit);
                }
                return;
            }
        }
        if !reads.asked.is_empty() {
            return;
        }
        reads.round += 1;
        reads.in_flight_round = reads.round;
        reads.index = self.commit;
        reads.asked = std::mem::take(&mut reads.waiting);
        self.send_heartbeats();
        self.finish_reads();
    }

    pub(super) fn finish_reads(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        let Leader { peers, reads, .. } = &mut **leader;
        let membership = &self.configurations.newest().membership;
        if confirmed(self.id, membership, reads.round, peers) < reads.in_flight_round {
            return;
        }
        for token in reads.asked.drain(..) {
            self.out.read_done(token, reads.index);
        }
    }
}

/// The last round of heartbeats that a majority answered.
fn confirmed(
    own: NodeId,
    membership: &Membership,
    round: u64,
    peers: &BTreeMap<NodeId, Peer>,
) -> u64 {
    membership.agreed(|id| if id == own { round } else { peers.get(&id).map_or(0, |p| p.round) })
}

/// The previous entry id and the entries to send from `peer.next`, or `None` if they were trimmed.
/// The list is empty if the follower is up to date or the next entry is faulty.
fn next_request<L: LogView>(
    log: &Overlay<L>,
    faulty: &FaultyEntries,
    peer: &Peer,
    config: &Config,
) -> Option<(EntryId, Vec<Entry>)> {
    let before = peer.next - 1;
    let term = log.term_at(before).present()?;
    if faulty.contains(peer.next) {
        return Some((EntryId::new(before, term), Vec::new()));
    }
    let entries = match log.entries(peer.next, config.entries_bytes_max()) {
        Lookup::Present(entries) => entries,
        Lookup::Beyond | Lookup::Faulty => Vec::new(),
        Lookup::Trimmed => return None,
    };
    Some((EntryId::new(before, term), entries))
}
