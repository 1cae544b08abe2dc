//! Raises the counters with which peers detect a rollback of this node's disk (see `rollback`), and
//! withholds votes and acknowledgements until the peers have had a chance to report a rollback.
//!
//! The [`RollbackCounters`] are shared with the connections.
//!
//! Counters are written with the next save, if there is one, and sent once that batch is durable. A
//! node raises none until it has participated since its start, so a copy that was started elsewhere
//! by mistake does not cause the original to be rejected.

use std::sync::Arc;

use bytes::Bytes;
use hardlog::Ticket;

use crate::{
    core::RoleName,
    membership::Membership,
    message::{AppendReply, Body, Message, NodeId},
    rollback::RollbackCounters,
};

#[derive(Debug)]
pub(super) struct RollbackGuard {
    pub(super) counters: Arc<RollbackCounters>,
    /// Ticks since the start.
    ticks: u32,
    /// The tick at which the counters were last raised.
    raised_at: Option<u32>,
    /// The batch whose counters are to be sent once it is durable.
    written: Option<Ticket>,
    /// The batch being built includes counters.
    pending: bool,
    /// Since its start, the node has sent a deferred reply or has been the leader.
    participates: bool,
    /// Every peer has had a chance to report a rollback, or the wait has timed out.
    verified: bool,
    /// Durable replies that are withheld until `verified` is set.
    withheld: Vec<Message>,
}

/// Whether peers rely on the message, so that a node with a rolled-back disk must not send it.
fn is_binding(body: &Body) -> bool {
    match body {
        Body::Vote { .. }
        | Body::VoteReply { granted: true }
        | Body::AppendReply(AppendReply::Accepted { .. }) => true,
        Body::PreVote { .. }
        | Body::PreVoteReply { .. }
        | Body::VoteReply { granted: false }
        | Body::Append { .. }
        | Body::AppendReply(AppendReply::Rejected { .. })
        | Body::Heartbeat { .. }
        | Body::HeartbeatReply { .. }
        | Body::Snapshot(_)
        | Body::SnapshotReply { .. }
        | Body::TimeoutNow => false,
    }
}

impl RollbackGuard {
    /// `found` is the ticket of the recovered log, if that is not known to be durable.
    pub(super) fn new(counters: Arc<RollbackCounters>, found: Option<Ticket>) -> Self {
        Self {
            counters,
            ticks: 0,
            raised_at: None,
            written: found,
            pending: false,
            participates: false,
            verified: false,
            withheld: Vec::new(),
        }
    }

    pub(super) fn tick(&mut self) {
        self.ticks = self.ticks.saturating_add(1);
    }

    /// Starts a new batch, which has no counters yet.
    pub(super) fn begin(&mut self) {
        self.pending = false;
    }

    /// The counter slot's new value, if it needs writing.
    pub(super) fn slot_update(&mut self, role: RoleName, membership: &Membership) -> Option<Bytes> {
        self.participates |= role == RoleName::Leader;
        let interval = self.counters.config.ticks;
        let interval_elapsed = self.raised_at.is_none_or(|at| self.ticks - at >= interval);
        // Only one raise may be in flight, because every counter that is sent must be in a durable
        // batch.
        if self.participates && interval_elapsed && self.written.is_none() && self.counters.raise()
        {
            self.raised_at = Some(self.ticks);
        }
        let value = self.counters.unsaved(membership);
        self.pending = value.is_some();
        value
    }

    /// Records that the batch was written. Returns whether it has counters and so needs a sync.
    pub(super) fn written(&mut self, ticket: Ticket) -> bool {
        let has_counters = std::mem::take(&mut self.pending);
        if has_counters {
            self.counters.saved();
            self.written = Some(ticket);
        }
        has_counters
    }

    /// Handles a new durable watermark. Returns the counters to send, with their receivers.
    pub(super) fn durable(&mut self, durable: Ticket) -> Vec<(NodeId, u64)> {
        match self.written {
            Some(ticket) if ticket <= durable || self.counters.config.sends_before_durable => {
                self.written = None;
                self.counters.durable()
            }
            _ => Vec::new(),
        }
    }

    /// Whether binding messages may be sent: once all `peers` have responded since the start, or
    /// after `timeout` ticks. No node campaigns sooner, so an absent peer causes little delay.
    pub(super) fn may_send_replies(
        &mut self,
        peers: impl Iterator<Item = NodeId>,
        timeout: u32,
    ) -> bool {
        self.verified =
            self.verified || self.ticks >= timeout || self.counters.have_answered(peers);
        self.verified
    }

    /// The last result of [`RollbackGuard::may_send_replies`].
    pub(super) fn is_verified(&self) -> bool {
        self.verified
    }

    /// Sends a durable reply, or withholds it if it is binding and the disk is not verified yet.
    pub(super) fn release(&mut self, message: Message, out: &mut Vec<Message>) {
        if self.verified || !is_binding(&message.body) {
            self.participates |= !matches!(message.body, Body::Vote { .. });
            out.push(message);
        } else {
            self.withheld.push(message);
        }
    }

    /// Returns the withheld replies, if they may be sent now.
    pub(super) fn take_withheld(&mut self) -> Vec<Message> {
        if self.verified { std::mem::take(&mut self.withheld) } else { Vec::new() }
    }
}
