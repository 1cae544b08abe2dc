//! Membership changes and leadership transfer (dissertation 4 and 3.10).
//!
//! INVARIANT: a leader starts a change only after both an entry of its own term and the previous
//! change are committed. Without the first condition, leaders of different terms could make
//! different changes whose majorities do not overlap (the bug found in 2015 in the dissertation's
//! single-server changes).
//! INVARIANT: a node becomes a voter only after it has caught up.
//!
//! A leader that is not a voter in the newest configuration keeps leading, without counting itself,
//! until that configuration is committed. It then steps down.

use hardlog::{Entry, EntryId, Index};

use super::{
    Change, ChangeError, Configuration, Core, LogView, Membership, Refused, Role, Violation,
    configurations::UNCOMMITTED_MAX,
    leader::{Leader, Transfer},
    progress::Peer,
};
use crate::{
    config::Mutation,
    message::{Body, NodeId},
    payload::Payload,
};

/// Election timeouts for which the leader tries to inform an unresponsive node of its removal.
const REMOVAL_TIMEOUTS: u32 = 4;

impl<L: LogView> Core<L> {
    // ---- membership, as the leader

    /// Proposes a membership change, and returns the id of its entry. The new configuration takes
    /// effect immediately, although the entry may never commit.
    ///
    /// # Errors
    /// If the change is refused; see [`Refused`].
    pub fn propose_membership(&mut self, change: &Change) -> Result<EntryId, Refused> {
        let next = self.check_change(change)?;
        Ok(self.append_membership(next))
    }

    /// Returns the membership that `change` would produce, if it can be proposed now.
    pub(crate) fn check_change(&self, change: &Change) -> Result<Membership, Refused> {
        let leader = self.leading()?;
        if leader.transfer.is_some() {
            return Err(Refused::Transferring);
        }
        let may_change =
            leader.committed_in_term || self.config.has(Mutation::ChangeBeforeOwnCommit);
        let may_change = may_change && self.configurations.uncommitted() == 0;
        if !may_change || self.membership().is_joint() {
            return Err(Refused::ChangeUnderWay);
        }
        let next = self.membership().after(change).map_err(Refused::Change)?;
        let leader = self.leading()?;
        let lags = |id: &NodeId| {
            let is_new = !self.membership().is_voter(*id);
            is_new && !leader.peers.get(id).is_some_and(Peer::has_caught_up)
        };
        if let Some(id) = next.voters().iter().find(lags) {
            return Err(Refused::NotCaughtUp(id));
        }
        if self.log.tail_bytes() >= self.config.unsaved_bytes_max || self.has_refused_save() {
            return Err(Refused::Busy);
        }
        Ok(next)
    }

    /// Appends the founding membership to the log, if this node leads and no entry has set one yet.
    pub(crate) fn replicate_founders(&mut self) {
        let may_change = |leader: &Leader| leader.committed_in_term && leader.transfer.is_none();
        if self.leading().is_ok_and(may_change) && self.configurations.newest().index == 0 {
            self.append_membership(self.membership().clone());
        }
    }

    fn leading(&self) -> Result<&Leader, Refused> {
        match &self.role {
            Role::Leader(leader) => Ok(leader),
            Role::Follower | Role::PreCandidate(_) | Role::Candidate(_) => {
                Err(Refused::NotLeader { leader: self.leader })
            }
        }
    }

    fn append_membership(&mut self, membership: Membership) -> EntryId {
        let index = self.log.last_index() + 1;
        let entry = Entry::new(index, self.term, Payload::membership(&membership));
        let id = entry.id;
        self.log.append([entry]);
        self.configurations.push(Configuration { index, membership });
        self.record_membership();
        self.update_tracked_peers();
        // The quorum may have shrunk, so that no further reply is needed or will arrive.
        self.advance_commit();
        self.finish_reads();
        id
    }

    /// Tracks the members of the newest configuration. Removed nodes are tracked for a while, or
    /// they would never learn of their removal and would campaign forever.
    fn update_tracked_peers(&mut self) {
        let next = self.log.last_index() + 1;
        let ticks = REMOVAL_TIMEOUTS * self.config.election_ticks_max;
        let Role::Leader(leader) = &mut self.role else { return };
        let Configuration { index, membership } = self.configurations.newest();
        for (id, peer) in &mut leader.peers {
            if !membership.contains(*id) {
                peer.mark_leaving(*index, ticks);
            }
        }
        for id in membership.members().keys().filter(|id| **id != self.id) {
            let peer = leader.peers.entry(*id).or_insert_with(|| Peer::new(next));
            // The node was removed and added again. A removed node is not sent the snapshot that it
            // may need, so its progress has to be probed from scratch.
            if peer.leaving.is_some() {
                *peer = Peer::new(next);
            }
        }
    }

    /// Makes a new leader track the removed nodes that may not know of their removal yet.
    pub(super) fn track_removed_peers(&mut self) {
        let next = self.log.last_index() + 1;
        let ticks = REMOVAL_TIMEOUTS * self.config.election_ticks_max;
        let Role::Leader(leader) = &mut self.role else { return };
        let newest = self.configurations.newest();
        let before = self.configurations.all().iter().flat_map(|c| c.membership.members().keys());
        for id in before.filter(|id| **id != self.id && !newest.membership.contains(**id)) {
            leader
                .peers
                .entry(*id)
                .or_insert_with(|| Peer::new(next))
                .mark_leaving(newest.index, ticks);
        }
    }

    /// Once the newest configuration is committed, leaves joint consensus, or steps down if the
    /// leader is no longer a voter.
    pub(super) fn after_commit(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        if !leader.committed_in_term || self.configurations.uncommitted() > 0 {
            return;
        }
        if self.membership().is_joint() {
            let next = self.membership().leave_joint();
            self.append_membership(next);
        } else if !self.membership().is_voter(self.id) {
            if let Some(successor) = self.best_transfer_target() {
                self.send(successor, Body::TimeoutNow);
            }
            self.become_follower(self.term, None, "it is no voter any more");
        }
    }

    /// Promotes one learner that is marked for promotion and has caught up.
    pub(super) fn promote_learners(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        let learners = self.membership().learners();
        let ready = learners.iter().find(|(id, promote)| {
            **promote && leader.peers.get(id).is_some_and(Peer::has_caught_up)
        });
        let Some(id) = ready.map(|(id, _)| *id) else { return };
        // A refused promotion is retried on the next tick.
        let _later = self.propose_membership(&Change::Promote { id });
    }

    // ---- membership, as a follower

    /// Whether this node was a member, and neither the committed configuration nor a later one
    /// includes it.
    pub fn is_removed(&self) -> bool {
        let excludes =
            |c: &Configuration| !c.membership.is_empty() && !c.membership.contains(self.id);
        self.configurations().iter().all(excludes) && self.has_been_member(self.id)
    }

    /// Whether `id` is a member of a current configuration, or was one of an earlier one.
    pub(crate) fn has_been_member(&self, id: NodeId) -> bool {
        let is_member = self.configurations().iter().any(|c| c.membership.contains(id));
        is_member || self.past_members().contains(&id)
    }

    /// The members of the committed configurations so far, including the current members. The list
    /// changes only together with [`Core::configurations`], and must be stored with them.
    pub(crate) fn past_members(&self) -> &[NodeId] {
        self.configurations.past_members()
    }

    /// Whether this node was removed by an entry after index `commit`.
    pub(super) fn is_removed_since(&self, commit: Index) -> bool {
        self.configurations().first().is_some_and(|c| c.index > commit) && self.is_removed()
    }

    /// Decodes the configurations in a leader's entries. If one is unreadable, records a violation
    /// and returns `None`, because a node cannot continue without knowing the membership.
    pub(super) fn read_configurations(
        &mut self,
        from: NodeId,
        entries: &[Entry],
    ) -> Option<Vec<Configuration>> {
        let mut found = Vec::new();
        for entry in entries.iter().filter(|entry| Payload::is_membership(entry)) {
            let index = entry.index();
            match Payload::of(entry) {
                Ok(Payload::Membership(membership)) if !membership.is_empty() => {
                    found.push(Configuration { index, membership });
                }
                _ => {
                    self.violation = Some(Violation::UnknownConfiguration { from, index });
                    return None;
                }
            }
        }
        Some(found)
    }

    /// Shortens `entries` so that the log gets no more configurations after `commit` than a correct
    /// leader can have. This bounds the number that a node stores.
    pub(super) fn limit_configurations(
        &self,
        mut entries: Vec<Entry>,
        mut configurations: Vec<Configuration>,
        commit: Index,
    ) -> (Vec<Entry>, Vec<Configuration>) {
        let Some(first) = entries.first().map(Entry::index) else {
            return (entries, configurations);
        };
        let is_uncommitted = |c: &&Configuration| c.index > commit;
        let before = self.configurations().iter().skip(1).filter(|c| c.index < first);
        let allowed = UNCOMMITTED_MAX.saturating_sub(before.filter(is_uncommitted).count());
        if let Some(end) =
            configurations.iter().filter(is_uncommitted).nth(allowed).map(|c| c.index)
        {
            entries.retain(|entry| entry.index() < end);
            configurations.retain(|configuration| configuration.index < end);
        }
        (entries, configurations)
    }

    /// Whether to ignore a vote request entirely, including its term. A non-voter with an outdated
    /// log was removed or is new, and cannot get this node's vote anyway (dissertation 4.2.3, but
    /// without relying on timeouts).
    pub(super) fn is_disruptive_candidate(&self, from: NodeId, body: &Body) -> bool {
        match body {
            Body::Vote { last, .. } | Body::PreVote { last } => {
                !self.membership().is_voter(from) && !self.is_up_to_date(*last)
            }
            _ => false,
        }
    }

    // ---- leadership transfer

    /// Starts a leadership transfer and returns its target, which defaults to the most up-to-date
    /// responsive voter. Proposals are refused meanwhile. The transfer is aborted after an election
    /// timeout. If a default target has not campaigned by then, the next responsive voter is tried.
    ///
    /// # Errors
    /// If this node is not the leader, a transfer to a different node is in progress, or the target
    /// is not another voter.
    pub fn transfer_leadership(&mut self, to: Option<NodeId>) -> Result<NodeId, Refused> {
        let leader = self.leading()?;
        let under_way = leader.transfer.as_ref().map(|transfer| transfer.to);
        let mut alternatives = if to.is_none() { self.transfer_targets() } else { Vec::new() };
        let to = to.or(under_way).or_else(|| alternatives.pop());
        let to = to.ok_or(Refused::Change(ChangeError::NoVoter))?;
        if under_way.is_some_and(|other| other != to) {
            return Err(Refused::Transferring);
        }
        if to == self.id || !self.membership().is_voter(to) {
            return Err(Refused::Change(ChangeError::NotAVoter(to)));
        }
        let Role::Leader(leader) = &mut self.role else { return Ok(to) };
        if under_way.is_none() {
            leader.transfer =
                Some(Transfer { to, elapsed: 0, timeout_now_sent_at: None, alternatives });
        }
        self.send_timeout_now();
        Ok(to)
    }

    /// The target of the leadership transfer in progress, if any.
    pub fn transferring(&self) -> Option<NodeId> {
        self.leading().ok()?.transfer.as_ref().map(|transfer| transfer.to)
    }

    pub(super) fn best_transfer_target(&self) -> Option<NodeId> {
        self.transfer_targets().pop()
    }

    /// The responsive voters, or all if there is none, with the most up-to-date one last.
    pub(crate) fn transfer_targets(&self) -> Vec<NodeId> {
        let peers = self.followers().into_iter().flatten();
        let mut voters: Vec<_> = peers.filter(|(id, _)| self.membership().is_voter(**id)).collect();
        // Prefer responsive voters: one that is down may still have the highest match index.
        let is_responsive = |peer: &Peer| peer.quiet_ticks() <= 2 * self.config.heartbeat_ticks;
        if voters.iter().any(|(_, peer)| is_responsive(peer)) {
            voters.retain(|(_, peer)| is_responsive(peer));
        }
        voters.sort_by_key(|(id, peer)| (peer.matched, std::cmp::Reverse(**id)));
        voters.into_iter().map(|(id, _)| *id).collect()
    }

    pub(super) fn tick_transfer(&mut self) {
        let ticks_max = self.transfer_ticks_max();
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(transfer) = &mut leader.transfer else { return };
        transfer.elapsed += 1;
        if transfer.elapsed > ticks_max {
            // A target that was asked has declined, for example because its state machine lags.
            let was_asked = transfer.timeout_now_sent_at.take().is_some();
            match transfer.alternatives.pop().filter(|_| was_asked) {
                Some(next) => {
                    transfer.to = next;
                    transfer.elapsed = 0;
                }
                None => leader.transfer = None,
            }
        }
        self.send_timeout_now();
    }

    /// Ticks after which a leadership transfer is aborted. A transfer blocks proposals, so it gets
    /// extra time for slow syncs only if the followers' disks are slow too.
    fn transfer_ticks_max(&self) -> u32 {
        let only_leader_is_slow = self.leading().is_ok_and(|leader| leader.sampler.last_was_slow);
        let allowance = if only_leader_is_slow { 0 } else { self.sync_allowance() };
        self.config.election_ticks_max.saturating_add(allowance)
    }

    /// Sends `TimeoutNow` once the target has the entire log, and repeats it in case it was lost.
    pub(super) fn send_timeout_now(&mut self) {
        let last = self.log.last_index();
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(transfer) = &mut leader.transfer else { return };
        let Some(peer) = leader.peers.get(&transfer.to) else {
            leader.transfer = None;
            return;
        };
        let interval = self.config.heartbeat_ticks;
        let sent_recently =
            transfer.timeout_now_sent_at.is_some_and(|sent| transfer.elapsed < sent + interval);
        if sent_recently || peer.matched < last {
            return;
        }
        transfer.timeout_now_sent_at = Some(transfer.elapsed);
        leader.sent_timeout_now = true;
        let to = transfer.to;
        self.send(to, Body::TimeoutNow);
    }
}
