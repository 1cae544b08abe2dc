//! Handles requests from the leader, and vote requests in any role (sections 5.2 to 5.4 and 7).

use hardlog::{Entry, EntryId, Index, Term};

use super::{
    Configuration, Core, LogView, Lookup, TERM_MAX, Violation,
    maybe_lost::Ballot,
    trace_events::{ABSTAINS, DEFERRED, LEADER_ALIVE, LOG_OUTDATED, OLDER_TERM},
};
use crate::{
    config::Mutation,
    log_view::{SizeLimit, entry_bytes},
    message::{AppendReply, Body, Message, NodeId, SnapshotChunk},
};

/// The `prev` of a rejection that answers no request. It is the largest number that peers accept.
/// A leader acts on such a rejection only if it has counted entries that the follower lacks.
const NO_REQUEST: Index = TERM_MAX;

/// The result of installing a received snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Install {
    /// The snapshot replaces the log. The next save resets the log and must mark the snapshot.
    Replace,
    /// The log already holds everything that the snapshot covers.
    Superfluous,
}

impl<L: LogView> Core<L> {
    // ---- terms

    /// Accepts `from` as the leader of the current term. Returns false if another node leads it.
    pub(super) fn follow(&mut self, from: NodeId) -> bool {
        if self.leader.is_some_and(|leader| leader != from) {
            self.violation = Some(Violation::TwoLeaders { from, term: self.term });
            return false;
        }
        self.become_follower(self.term, Some(from), "it leads");
        self.renew_promise();
        true
    }

    /// Rejects a request from an older term, so that its sender learns the current term.
    pub(super) fn answer_old_term(&mut self, message: &Message) {
        let body = match message.body {
            Body::Append { prev, .. } => Body::AppendReply(AppendReply::Rejected {
                prev: prev.index,
                conflict_term: None,
                conflict_index: 0,
            }),
            Body::Heartbeat { .. } | Body::Snapshot(_) => Body::HeartbeatReply { round: 0 },
            Body::Vote { .. } => {
                self.record_ignored_vote(message, OLDER_TERM);
                Body::VoteReply { granted: false }
            }
            Body::PreVote { .. } => {
                self.record_ignored_vote(message, OLDER_TERM);
                Body::PreVoteReply { granted: false }
            }
            Body::VoteReply { granted: true } => {
                self.slow_disk.saw_late_vote = true;
                return;
            }
            Body::PreVoteReply { .. }
            | Body::VoteReply { .. }
            | Body::AppendReply(_)
            | Body::HeartbeatReply { .. }
            | Body::SnapshotReply { .. }
            | Body::TimeoutNow => return,
        };
        self.send_when_durable(message.from, body);
    }

    // ---- votes

    /// Whether a log that ends at `last` is at least as up-to-date as this node's (section 5.4.1).
    pub(super) fn is_up_to_date(&self, last: EntryId) -> bool {
        let own = self.log.last_id();
        if self.config.has(Mutation::LongerLogWins) {
            return last.index >= own.index;
        }
        (last.term, last.index) >= (own.term, own.index)
    }

    pub(super) fn on_pre_vote(&mut self, from: NodeId, term: Term, last: EntryId) {
        // A node with a stalled disk could not sync the real vote, so it must not offer one.
        let reason_to_ignore = match (self.has_live_leader(), self.disk_hangs(), self.abstains()) {
            (true, ..) => Some(LEADER_ALIVE),
            (false, true, _) => Some("its own disk hangs"),
            (false, false, true) => Some(ABSTAINS),
            (false, false, false) => None,
        };
        if reason_to_ignore.is_some() {
            self.record_vote(from, term, true, reason_to_ignore);
            return;
        }
        self.on_vote_request_as_learner(last);
        let granted = term > self.term && self.may_vote_for(last);
        if granted && self.must_defer(Ballot { candidate: from, last, pre_vote: true }) {
            return self.record_vote(from, term, true, Some(DEFERRED));
        }
        let refused = if term > self.term { self.refusal_reason(last) } else { OLDER_TERM };
        self.record_vote(from, term, true, (!granted).then_some(refused));
        // A pre-vote is not binding, so the reply need not wait for a sync.
        let reply_term = if granted { term } else { self.term };
        self.send_for_term(from, reply_term, Body::PreVoteReply { granted });
    }

    /// The reason for refusing a vote to a candidate whose log ends at `last`.
    fn refusal_reason(&self, last: EntryId) -> &'static str {
        if self.abstains() || self.is_up_to_date(last) { ABSTAINS } else { LOG_OUTDATED }
    }

    pub(super) fn on_vote(&mut self, from: NodeId, last: EntryId) {
        let vote_is_available = match self.vote {
            Some(vote) => vote == from || self.config.has(Mutation::VotesTwice),
            None => self.leader.is_none(),
        };
        self.on_vote_request_as_learner(last);
        let granted = vote_is_available && self.may_vote_for(last);
        self.record_log_report(from, self.term, last);
        if granted {
            let ballot = Ballot { candidate: from, last, pre_vote: false };
            if self.must_defer(ballot) {
                // A refusal would be final. Without a reply the candidate asks again.
                return self.record_vote(from, self.term, false, Some(DEFERRED));
            }
            self.record_risk(ballot);
            if self.vote.is_none() {
                self.vote = Some(from);
                self.await_election_result();
            } else {
                self.election_elapsed = 0;
            }
        }
        let refused = match (vote_is_available, self.vote) {
            (true, _) => self.refusal_reason(last),
            (false, Some(_)) => "voted for another",
            (false, None) => "another leads this term",
        };
        self.record_vote(from, self.term, false, (!granted).then_some(refused));
        self.send_when_durable(from, Body::VoteReply { granted });
    }

    // ---- replication

    pub(super) fn on_append(
        &mut self,
        from: NodeId,
        prev: EntryId,
        entries: Vec<Entry>,
        commit: Index,
    ) {
        if !is_valid_sequence(prev, &entries, self.term) {
            return;
        }
        if self.unsaved_bytes() >= self.config.unsaved_bytes_max {
            return; // Too much is waiting to be written; the leader will resend the entries.
        }
        if let Some(rejected) = self.conflict(prev) {
            self.send_when_durable(from, Body::AppendReply(rejected));
            return;
        }
        if self.must_apply_before(&entries) {
            return self.note_backpressure();
        }
        let Some(entries) = self.limit_to_one_save(entries) else { return };
        let Some(configurations) = self.read_configurations(from, &entries) else { return };
        let (entries, configurations) =
            self.limit_configurations(entries, configurations, commit.max(self.commit));
        let matched = prev.index + entries.len() as u64;
        if self.config.has(Mutation::StaleTruncates) && matched < self.log.last_index() {
            let from = matched.max(self.commit) + 1;
            self.log.truncate(from);
            self.saves.truncated(from);
        }
        let refills = self.faulty_among(&entries);
        if !self.append_new_entries(from, entries, configurations) {
            return;
        }
        for entry in &refills {
            self.refill(entry);
        }
        let commit = commit.min(matched);
        if commit > self.commit {
            self.set_commit(commit);
        }
        let faulty = self.first_faulty_uncommitted();
        if faulty.is_none_or(|faulty| faulty > prev.index) {
            self.on_log_matched(faulty.map_or(matched, |faulty| matched.min(faulty - 1)));
        }
        let reply = match faulty.into_iter().chain(self.uncommitted_sole_voter_entry()).min() {
            Some(end) if end <= prev.index => self.reject_from(end, prev.index),
            Some(end) => AppendReply::Accepted { matched: matched.min(end - 1) },
            None => AppendReply::Accepted { matched },
        };
        self.send_when_durable(from, Body::AppendReply(reply));
    }

    /// Shortens `entries` to what the next save can hold, because the leader may have higher limits.
    /// An entry that exceeds this node's limits needs a save of its own. Returns `None` if it has to
    /// wait for that.
    fn limit_to_one_save(&self, mut entries: Vec<Entry>) -> Option<Vec<Entry>> {
        let unsaved = self.unsaved_bytes();
        let room = self.config.save_bytes_max().saturating_sub(unsaved);
        if unsaved > 0 && entries.first().is_some_and(|first| entry_bytes(first) > room) {
            return None;
        }
        let mut limit = SizeLimit::new(room);
        let count = entries.iter().take_while(|entry| limit.admits(entry)).count();
        entries.truncate(count);
        Some(entries)
    }

    /// A rejection that reports the log as ending before `index`, so the leader resends from it.
    fn reject_from(&self, index: Index, prev: Index) -> AppendReply {
        AppendReply::Rejected { prev, conflict_term: None, conflict_index: index }
    }

    /// Runs the consistency check on `prev`, and returns the rejection if it fails.
    fn conflict(&self, prev: EntryId) -> Option<AppendReply> {
        let (conflict_term, conflict_index) = match self.log.term_at(prev.index) {
            Lookup::Present(term) if term == prev.term => return None,
            // The node may have acknowledged a different entry here and then lost it. The leader
            // must lower its match index and resend.
            Lookup::Present(_) if self.restricted.is_some() => (None, self.trusted_index() + 1),
            Lookup::Present(term) => {
                let start = self.log.run_start(term, prev.index);
                (Some(term), start)
            }
            Lookup::Beyond => (None, self.log.last_index() + 1),
            Lookup::Trimmed | Lookup::Faulty => (None, self.log.first_index()),
        };
        Some(AppendReply::Rejected { prev: prev.index, conflict_term, conflict_index })
    }

    /// Appends the entries that the log does not have yet. Duplicates cause no truncation, because
    /// requests can be reordered. Returns false if an entry conflicts with a committed one.
    fn append_new_entries(
        &mut self,
        from: NodeId,
        entries: Vec<Entry>,
        configurations: Vec<Configuration>,
    ) -> bool {
        let known =
            entries.iter().take_while(|e| self.log.term_at(e.index()) == Lookup::Present(e.term()));
        let known = known.count();
        let Some(first) = entries.get(known).map(Entry::index) else { return true };
        if first <= self.log.last_index() {
            if first <= self.commit {
                let commit = self.commit;
                self.violation = Some(Violation::CommittedConflict { from, index: first, commit });
                return false;
            }
            self.log.truncate(first);
            self.saves.truncated(first);
            if self.configurations.truncated(first) {
                self.record_membership();
            }
        }
        self.note_identity_entry(&entries[known..]);
        self.log.append(entries.into_iter().skip(known));
        let new = configurations.into_iter().filter(|configuration| configuration.index >= first);
        for configuration in new {
            self.configurations.push(configuration);
            self.record_membership();
        }
        true
    }

    pub(super) fn on_heartbeat(&mut self, from: NodeId, commit: Index, round: u64) {
        let last = self.trusted_index();
        // A heartbeat's commit index never exceeds what this node acknowledged, so a higher one
        // shows that entries were lost. A restricted node may also have lost uncommitted ones.
        // Report that now, or the leader would not notice until it has new entries to send.
        if commit > last || self.restricted.is_some() {
            let rejected = self.reject_from(last + 1, NO_REQUEST);
            self.send_when_durable(from, Body::AppendReply(rejected));
        }
        let commit = commit.min(last);
        if commit > self.commit {
            self.set_commit(commit);
        }
        if let Some(faulty) = self.first_faulty_uncommitted() {
            let rejected = self.reject_from(faulty, self.log.last_index());
            self.send_when_durable(from, Body::AppendReply(rejected));
        }
        self.answer_heartbeat(from, round);
    }

    // ---- snapshots

    pub(super) fn on_snapshot_chunk(&mut self, from: NodeId, chunk: SnapshotChunk) {
        let index = chunk.offer.id.index;
        if index <= self.commit {
            let matched = index;
            self.send_when_durable(from, Body::AppendReply(AppendReply::Accepted { matched }));
            return;
        }
        // The leader repeats its offer while it gets no reply.
        if std::mem::replace(&mut self.stall_reports.has_unstored_chunk, true) {
            self.note_backpressure();
        }
        self.out.snapshots.chunks.push((from, chunk));
    }

    /// Asks the leader for the next chunk.
    pub fn want_chunk(&mut self, from: NodeId, id: EntryId, offset: u64) {
        self.stall_reports.has_unstored_chunk = false;
        if self.leader == Some(from) && !self.disk_hangs() {
            self.send(from, Body::SnapshotReply { id, offset });
        }
    }

    /// Installs a snapshot from `from` that is complete and verified on disk.
    ///
    /// Entries after the snapshot are kept only if the log holds the snapshot's last entry
    /// (section 7). `configuration` is the newest one that the snapshot covers.
    ///
    /// # Panics
    /// If the configuration is newer than the snapshot.
    pub fn install_snapshot(
        &mut self,
        from: NodeId,
        id: EntryId,
        configuration: Configuration,
    ) -> Install {
        assert!(configuration.index <= id.index, "{configuration:?} in a snapshot at {id:?}");
        self.stall_reports.has_unstored_chunk = false;
        let holds_it = self.log.term_at(id.index) == Lookup::Present(id.term);
        let install = if id.index <= self.commit {
            Install::Superfluous
        } else if holds_it {
            self.set_commit(id.index);
            Install::Superfluous
        } else {
            self.log.reset(id);
            self.saves.reset();
            // The snapshot may hide an identity, and have members that this node has not met.
            self.identity.fallback = None;
            self.configurations.reset(configuration);
            self.record_membership();
            self.set_commit(id.index);
            Install::Replace
        };
        if self.leader == Some(from) {
            let matched = id.index;
            self.on_log_matched(matched);
            self.send_when_durable(from, Body::AppendReply(AppendReply::Accepted { matched }));
        }
        install
    }
}

/// Whether `entries` can follow `prev` in a log: their indexes are consecutive, and their terms
/// neither decrease nor exceed the sender's `term`.
fn is_valid_sequence(prev: EntryId, entries: &[Entry], term: Term) -> bool {
    let mut last = prev;
    let in_order = entries.iter().all(|entry| {
        let fits = last.index.checked_add(1) == Some(entry.index())
            && entry.term() >= last.term
            && entry.id.tag == 0;
        last = entry.id;
        fits
    });
    in_order && last.term <= term && last.index <= hardlog::types::INDEX_MAX
}
