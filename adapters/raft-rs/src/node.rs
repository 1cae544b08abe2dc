//! Node: a `RawNode` that recovers from a power cut without an operator.
//!
//! It applies the rule of `hardlog_adapter_core::recovery` by filtering `step` and `tick`. Probes
//! and their answers are pre-vote messages with a reserved context, so they travel through the
//! application's transport unchanged. A peer that runs a bare `RawNode` sees a harmless pre-vote.
//!
//! ```text
//! context = "hardlog-probe" · incarnation (u64) · round (u64)     echoed by the answer
//! log_term, index = the sender's last entry;  reject_hint = 1 in a leader's answer
//! ```

use std::{
    collections::BTreeSet,
    fmt,
    ops::{Deref, DerefMut},
    time::{Duration, Instant},
};

use hardlog::{EntryId, Index, Log, Term};
use hardlog_adapter_core::recovery::{self, Recovery, RecoveryStatus};
use tikv_raft::{
    CAMPAIGN_TRANSFER, Config, INVALID_ID, ProgressState, RawNode, Ready, StateRole, Storage,
    eraftpb::{Message, MessageType},
};

use crate::{convert, error::Error, storage::LogStorage};

const PROBE: &[u8] = b"hardlog-probe";

/// A `RawNode<LogStorage>` that also protects against a disk that damages its last synced write.
///
/// If the log reports `maybe_lost`, the node restricts its voting until it has caught up, and then
/// clears the flag. It dereferences to `RawNode`, but [`step`](Self::step), [`tick`](Self::tick),
/// [`campaign`](Self::campaign) and [`ready`](Self::ready) must be called on the `Node`: those of
/// `RawNode` bypass its rules.
///
/// With `check_quorum`, a follower grants no vote for `election_tick` ticks after it has heard from
/// its leader, and lease reads rely on that. A `RawNode` forgets it at a restart. A `Node` therefore
/// neither votes nor campaigns for that long after its start, unless it is new or the only voter, or
/// the leader transfers its leadership. A leader that is cut off from its peers can still serve stale
/// lease reads for up to two election timeouts, which only `ReadOnlyOption::Safe` prevents.
///
/// # The event loop
///
/// This section refers to the functions of `examples/counter.rs`.
///
/// Give each node its own id, which must not be 0, and its own directory, which you create only
/// once. One thread owns the `Node`. It receives messages and requests from other threads, for
/// example with `mpsc::Receiver::recv_timeout`, and calls `process` after each batch of events.
/// `examples/kv.rs` does this over TCP.
///
/// - **A timer, such as every 100 ms.** Call `node.tick()`, even while messages keep arriving. An
///   election starts after 20 to 40 ticks without a leader.
/// - **A slower timer, such as every second.** Call `take_snapshot_if_due`. Log an error and keep
///   running.
/// - **A message from a peer.** Call `node.step(decode(&bytes)?)`. An error means that the message
///   was ignored; keep running.
/// - **A `MsgSnapshot` was sent or dropped.** Have your sender report the outcome of each message
///   of this type to the loop, which calls `node.report_snapshot(to, status)` with
///   `raft::SnapshotStatus::Finish` or `Failure`. Until then raft-rs sends no entries to that peer.
/// - **A command.** On the leader, call `node.propose(context, data)` with nonempty data. Other
///   nodes refer the client to `node.raft.leader_id`, which is 0 if they know no leader.
/// - **A read.** Propose it like a command, or use `node.read_index`. The local state may be stale,
///   and after a restart it may lack acknowledged commands until a leader is elected.
///
/// Also follow these rules:
///
/// - Acknowledge a command only in `Service::apply`. It then survives a crash of all nodes; restart
///   each one with `start`. If a node loses its leadership first, the outcome is unknown.
/// - Make `context` unique across nodes and restarts, because replayed entries carry it too.
///   Combine the node's id, the `log_id()` and `incarnation()` of `node.store().log()`, and a
///   counter. The incarnation alone starts over after a migration.
/// - Deliver each message whole or not at all, for example behind a length prefix, because a
///   truncated message can still parse. Reconnect after an error; raft-rs resends what is lost.
/// - Accept messages only from your own nodes. raft-rs trusts them and can panic on others, for
///   example on an unknown message type with prost.
pub struct Node {
    raw: RawNode<LogStorage>,
    recovering: Option<Recovering>,
    /// The ticks since a peer with an earlier term first needed this node's, unless a current
    /// leader has been heard since.
    outdated_peer_ticks: Option<usize>,
    /// The ticks that may be left of a lease which the node granted before its start.
    lease_ticks: usize,
}

struct Recovering {
    rule: Recovery<u64, Position>,
    start_term: Term,
    /// Identifies this start, so that answers to the probes of an earlier one are ignored.
    context_prefix: Vec<u8>,
    tick_count: usize,
}

/// The end of a log, ordered as in elections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    term: Term,
    index: Index,
}

impl Node {
    /// Starts a node, as `RawNode::new` does.
    ///
    /// # Errors
    /// Those of `RawNode::new`. A storage error if the start of a recovery cannot be recorded, or
    /// with [`Error::VoteLost`] if the log [may have lost a vote](crate::open_log), or with
    /// [`Error::MembershipLost`].
    pub fn new(
        config: &Config,
        mut storage: LogStorage,
        logger: &slog::Logger,
    ) -> tikv_raft::Result<Self> {
        storage.has_node = true;
        storage.check_loss()?;
        let compacted = storage.log().prev_id().map_or(0, |id| id.index);
        if compacted > 0 && !storage.is_initialized() {
            return Err(Error::MembershipLost.into());
        }
        // Entry 1 of a bootstrapped log is a placeholder.
        if compacted > config.applied.max(1) && storage.log().snapshot_mark().is_none() {
            tracing::warn!(
                applied = config.applied,
                compacted,
                "the log has compacted entries that no snapshot covers and that Config::applied \
                 does not include; the state machine is incomplete unless it is durable by itself"
            );
        }
        let may_have_lease = config.check_quorum && may_have_followed(storage.log());
        let mut node = Self {
            raw: RawNode::new(config, storage, logger)?,
            recovering: None,
            outdated_peer_ticks: None,
            lease_ticks: if may_have_lease { config.election_tick } else { 0 },
        };
        let log = node.raw.mut_store().log_mut();
        if recovery::is_needed(log) {
            log.write(&recovery::begin_batch(log)).map_err(Error::Log)?;
            node.recovering = Some(Recovering {
                rule: Recovery::new(config.id, 2 * config.max_election_tick() as u64),
                start_term: log.hard_state().term,
                context_prefix: [PROBE, &log.incarnation().to_le_bytes()].concat(),
                tick_count: 0,
            });
            node.probe();
            node.try_finish();
        }
        Ok(node)
    }

    /// The progress of the recovery, or `None` if the node votes normally.
    #[must_use]
    pub fn recovery(&self) -> Option<RecoveryStatus<u64>> {
        self.recovering.as_ref().map(|recovering| recovering.rule.status())
    }

    /// Sets how long a recovering node waits for a leader before it accepts a plain
    /// majority: 30 s by default, forever for `None`. Zero ends a wait in progress.
    pub fn set_grace_period(&mut self, period: Option<Duration>) {
        if let Some(recovering) = &mut self.recovering {
            recovering.rule.set_grace_period(period);
        }
    }

    /// As `RawNode::tick`. A recovering node probes its peers instead of campaigning.
    pub fn tick(&mut self) -> bool {
        self.try_finish();
        // raft-rs itself campaigns no earlier than at the tick that ends the lease.
        self.lease_ticks = self.lease_ticks.saturating_sub(1);
        let is_leader = self.raw.raft.state == StateRole::Leader;
        self.outdated_peer_ticks =
            self.outdated_peer_ticks.filter(|_| !is_leader).map(|ticks| ticks.saturating_add(1));
        if self.recovering.is_none() && can_campaign(&self.raw) {
            return self.raw.tick();
        }
        let raft = &mut self.raw.raft;
        // `RawNode::tick` would campaign at the election timeout. Only forget the leader instead.
        if raft.election_elapsed < raft.election_timeout() {
            raft.election_elapsed += 1;
        } else {
            raft.leader_id = INVALID_ID;
        }
        self.probe();
        self.raw.has_ready()
    }

    /// As `RawNode::campaign`. Does nothing while the node is recovering, may have granted a lease
    /// before its start, or [waits for its disk](can_campaign).
    ///
    /// # Errors
    /// Those of `RawNode::campaign`.
    pub fn campaign(&mut self) -> tikv_raft::Result<()> {
        let is_bound = self.lease_ticks > 0 && !is_sole_voter(&self.raw);
        if self.recovering.is_none() && !is_bound && can_campaign(&self.raw) {
            self.raw.campaign()
        } else {
            Ok(())
        }
    }

    /// As `RawNode::ready`. A sole voter sends nothing until its term is durable.
    pub fn ready(&mut self) -> Ready {
        let raft = &self.raw.raft;
        // raft-rs lets a leader send before it saves, and a sole voter leads before it has saved its
        // term. After a power cut, it would give the ids of the entries sent to other entries.
        if raft.state == StateRole::Leader
            && !raft.raft_log.match_term(raft.raft_log.persisted, raft.term)
            && is_sole_voter(&self.raw)
        {
            // The next heartbeat resumes the replication.
            self.raw.raft.msgs.clear();
        }
        self.raw.ready()
    }

    /// As `RawNode::step`. A recovering node ignores candidates that may lack what it has lost.
    /// A node whose term is ahead of the latest leader's deposes it, even without `pre_vote`.
    ///
    /// # Errors
    /// Those of `RawNode::step`.
    pub fn step(&mut self, mut message: Message) -> tikv_raft::Result<()> {
        let is_probe = message.context.starts_with(PROBE);
        let last = Position { term: message.log_term, index: message.index };
        // raft-rs reserves term 0 for local messages.
        if !is_probe && (1..self.raw.raft.term).contains(&message.term) {
            return self.step_outdated(message);
        }
        if is_from_leader(&message) {
            self.outdated_peer_ticks = None;
        }
        match (message.get_msg_type(), &mut self.recovering) {
            (MessageType::MsgRequestPreVote, _) if is_probe => self.answer(message),
            (MessageType::MsgRequestPreVoteResponse, recovering) if is_probe => {
                if let Some(recovering) = recovering {
                    recovering.record_answer(&message, last);
                }
            }
            // As raft-rs does during a lease that it knows of. The candidate will ask again.
            (MessageType::MsgRequestVote | MessageType::MsgRequestPreVote, _)
                if self.lease_ticks > 0 && message.context != CAMPAIGN_TRANSFER => {}
            (MessageType::MsgRequestVote | MessageType::MsgRequestPreVote, Some(recovering)) => {
                recovering.rule.report(message.from, last, None);
                if recovering.accepts(last) {
                    self.raw.step(message)?;
                }
            }
            (MessageType::MsgTimeoutNow, Some(_)) => {}
            (MessageType::MsgTimeoutNow, None) if !can_campaign(&self.raw) => {}
            (MessageType::MsgHeartbeat, Some(recovering)) => {
                recovering.rule.leader_seen();
                // raft-rs adopts the commit index of a heartbeat without checking its own log. The
                // leader derived that index from earlier acknowledgements, whose entries this node
                // may have lost, so ignore it unless the entry there came from this leader.
                let log = &self.raw.raft.raft_log;
                if !log.match_term(message.commit, message.term) {
                    message.commit = message.commit.min(log.committed);
                }
                self.raw.step(message)?;
            }
            _ => self.raw.step(message)?,
        }
        Ok(())
    }

    /// Stops the node and closes its log; see [`LogStorage::close`].
    ///
    /// # Errors
    /// Those of [`LogStorage::close`].
    pub fn close(self) -> crate::Result<()> {
        self.raw.raft.r.raft_log.store.close()
    }

    /// Handles a message with an earlier term.
    ///
    /// A removed node would use this node's term to disrupt the cluster. So the term is sent only if
    /// no current leader appears within an election timeout; that leader informs its own members.
    fn step_outdated(&mut self, message: Message) -> tikv_raft::Result<()> {
        let wait_ticks = 2 * self.raw.raft.election_timeout();
        if self.needs_term(&message) && *self.outdated_peer_ticks.get_or_insert(0) >= wait_ticks {
            self.send_term(message.from);
            return Ok(());
        }
        self.raw.step(message)
    }

    /// Whether the sender of a message with an earlier term may never learn this node's otherwise.
    ///
    /// By default, raft-rs ignores such a message and relies on a campaign to spread the term. But
    /// learners and recovering nodes do not campaign, and a voter's membership may omit the leader.
    fn needs_term(&self, message: &Message) -> bool {
        use MessageType::{MsgRequestPreVote, MsgRequestVote};
        let raft = &self.raw.raft;
        let is_recovering = self.recovering.is_some();
        if !is_from_leader(message) {
            return is_recovering
                && matches!(message.get_msg_type(), MsgRequestVote | MsgRequestPreVote);
        }
        // A successor may have removed that leader. A campaign would reach it only as a voter.
        let has_successor = raft.raft_log.last_term() > message.term;
        !has_successor || (is_recovering && raft.prs().conf().voters().contains(message.from))
    }

    /// Sends the empty response with which raft-rs itself deposes an outdated leader.
    fn send_term(&mut self, to: u64) {
        let raft = &mut self.raw.raft;
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgAppendResponse);
        message.from = raft.id;
        message.to = to;
        message.term = raft.term;
        raft.msgs.push(message);
    }

    /// Evaluates the answers so far, and probes the voters once per heartbeat interval.
    fn probe(&mut self) {
        let Some(recovering) = &mut self.recovering else { return };
        let raft = &mut self.raw.raft;
        let members = raft.prs().conf().to_conf_state();
        let configs = [members.voters, members.voters_outgoing].map(BTreeSet::from_iter);
        if recovering.rule.poll(&configs, Instant::now()) {
            // The grace period has ended. An absent leader may still assume that this node has the
            // lost entries, so start a new term, which deposes that leader.
            raft.become_follower(raft.term + 1, INVALID_ID);
        }
        let should_probe = recovering.tick_count.is_multiple_of(raft.heartbeat_timeout());
        recovering.tick_count += 1;
        if !should_probe {
            return;
        }
        let round = recovering.rule.round().to_le_bytes();
        let context = [&recovering.context_prefix[..], &round].concat();
        let mut peers: BTreeSet<u64> = configs.into_iter().flatten().collect();
        peers.insert(raft.leader_id);
        peers.retain(|peer| ![raft.id, INVALID_ID].contains(peer));
        for peer in peers {
            let mut probe = self.message(MessageType::MsgRequestPreVote, peer);
            probe.context = convert::field(context.clone().into());
            self.raw.raft.msgs.push(probe);
        }
    }

    /// Answers a probe. A leader also lowers its record of how much of the log the sender has.
    fn answer(&mut self, probe: Message) {
        let mut answer = self.message(MessageType::MsgRequestPreVoteResponse, probe.from);
        let raft = &mut self.raw.raft;
        let is_leader = raft.state == StateRole::Leader;
        let is_prefix = raft.raft_log.match_term(probe.index, probe.log_term);
        let matched = if is_prefix { probe.index } else { probe.commit };
        // raft-rs never resends what a follower has acknowledged, unless `matched` is lowered.
        if let Some(progress) = raft.mut_prs().get_mut(probe.from)
            && is_leader
            && progress.matched > matched
        {
            progress.matched = matched;
            if progress.state != ProgressState::Snapshot {
                progress.become_probe();
            }
        }
        answer.context = probe.context;
        answer.reject = true;
        answer.reject_hint = is_leader.into();
        raft.msgs.push(answer);
    }

    fn message(&self, kind: MessageType, to: u64) -> Message {
        let raft = &self.raw.raft;
        let mut message = Message::default();
        message.set_msg_type(kind);
        // raft-rs reserves term 0 for local messages.
        (message.from, message.to, message.term) = (raft.id, to, raft.term.max(1));
        (message.index, message.log_term) = (raft.raft_log.last_index(), raft.raft_log.last_term());
        message.commit = raft.raft_log.committed;
        message
    }

    fn try_finish(&mut self) {
        let Some(recovering) = &self.recovering else { return };
        let node = self.raw.raft.id;
        let log = self.raw.mut_store().log_mut();
        let last = log.last_id().unwrap_or_default();
        if !recovering.accepts(Position { term: last.term, index: last.index }) {
            return;
        }
        match log.write(&recovery::finish_batch(log)) {
            Ok(_) => {
                tracing::info!(node, "the log has caught up; voting normally again");
                self.recovering = None;
            }
            Err(error) => {
                tracing::warn!(node, %error, "cannot clear maybe_lost; retrying at the next tick")
            }
        }
    }
}

/// Whether raft-rs can start an election on this node without a panic. It cannot while a sole voter
/// has entries that are not durable, or while a saved snapshot is not applied.
///
/// An application that saves or applies asynchronously on a `RawNode` must skip `tick`, `campaign`
/// and messages of type `MsgTimeoutNow` while this is false. [`Node`] does so by itself.
#[must_use]
pub fn can_campaign<S: Storage>(node: &RawNode<S>) -> bool {
    let raft = &node.raft;
    if raft.state == StateRole::Leader {
        return true;
    }
    let log = &raft.raft_log;
    let is_installing = log.applied.saturating_add(1) < log.first_index();
    let would_lead_unsaved = log.persisted < log.last_index() && is_sole_voter(node);
    !is_installing && !would_lead_unsaved
}

fn is_sole_voter<S: Storage>(node: &RawNode<S>) -> bool {
    node.raft.prs().has_quorum(&[node.raft.id].into_iter().collect())
}

/// Whether the node may have answered a leader, which it does only after saving that leader's term.
/// A bootstrapped log starts in term 1, in which its group has no leader.
fn may_have_followed(log: &Log) -> bool {
    let state = log.hard_state();
    let is_founding = (state.term, state.vote) == (1, None)
        && log.prev_id() == Some(EntryId::new(1, 1))
        && log.snapshot_mark().is_none();
    recovery::is_needed(log) || (state.term > 0 && !is_founding)
}

fn is_from_leader(message: &Message) -> bool {
    use MessageType::{MsgAppend, MsgHeartbeat, MsgSnapshot};
    matches!(message.get_msg_type(), MsgAppend | MsgHeartbeat | MsgSnapshot)
}

impl Recovering {
    /// A log with an entry of a later term includes everything committed before the restart. This
    /// also ends a recovery among peers that do not answer probes.
    fn accepts(&self, last: Position) -> bool {
        last.term > self.start_term || self.rule.accepts(&last)
    }

    fn record_answer(&mut self, answer: &Message, last: Position) {
        let round = answer.context.strip_prefix(&self.context_prefix[..]);
        let Some(round) = round.and_then(|bytes| bytes.try_into().ok()) else { return };
        self.rule.report(answer.from, last, Some(u64::from_le_bytes(round)));
        if answer.reject_hint == 1 && answer.term >= self.start_term {
            self.rule.report_leader(last);
        }
    }
}

impl Deref for Node {
    type Target = RawNode<LogStorage>;

    fn deref(&self) -> &Self::Target {
        &self.raw
    }
}

impl DerefMut for Node {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.raw
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut node = f.debug_struct("Node");
        node.field("id", &self.raw.raft.id).field("recovery", &self.recovery());
        node.finish_non_exhaustive()
    }
}
