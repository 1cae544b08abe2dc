//! Raises the numbers by which peers know this node's disk (see `rollback`), and keeps back what binds
//! the node until the peers had a chance to say that the disk was put back.
//!
//! Above: the round of the driver. Below: [`RollbackCounters`], which the connections share.
//!
//! Numbers go with the next batch of a save, where there is one, and are told once it is durable. A
//! node that nobody has asked for anything since its start raises none: a copy that was started
//! elsewhere by mistake then harms nobody.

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
    /// The tick of the last raise.
    raised_at: Option<u32>,
    /// The batch with numbers that are to be told once it is durable.
    written: Option<Ticket>,
    /// The next batch holds numbers.
    pending: bool,
    /// Since its start the node has answered somebody who counts on it, or has led.
    takes_part: bool,
    /// All peers had their say, or time enough for it.
    is_known: bool,
    /// Durable promises that wait for that.
    kept: Vec<Message>,
}

/// Whether others count on what the message says, and a disk that forgot something must not say it.
fn binds(body: &Body) -> bool {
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
    /// `found` is what the log was opened with, if that is not known to be durable.
    pub(super) fn new(numbers: Arc<RollbackCounters>, found: Option<Ticket>) -> Self {
        Self {
            counters: numbers,
            ticks: 0,
            raised_at: None,
            written: found,
            pending: false,
            takes_part: false,
            is_known: false,
            kept: Vec::new(),
        }
    }

    pub(super) fn tick(&mut self) {
        self.ticks = self.ticks.saturating_add(1);
    }

    /// A batch is made, without numbers so far.
    pub(super) fn begin(&mut self) {
        self.pending = false;
    }

    /// The slot's new value, if it is to go with the next batch. `saves` if that holds a save.
    pub(super) fn slot_update(
        &mut self,
        saves: bool,
        role: RoleName,
        membership: &Membership,
    ) -> Option<Bytes> {
        self.takes_part |= role == RoleName::Leader;
        if saves {
            self.counters.mark_raise_due();
        }
        let every = self.counters.config.ticks;
        let rested = self.raised_at.is_none_or(|at| self.ticks - at >= every);
        // One raise at a time: what is told must be in a batch that is durable.
        if self.takes_part && rested && self.written.is_none() && self.counters.raise() {
            self.raised_at = Some(self.ticks);
        }
        let value = self.counters.unsaved(membership);
        self.pending = value.is_some();
        value
    }

    /// The log took the batch. Whether it held numbers, which are to become durable soon.
    pub(super) fn written(&mut self, ticket: Ticket) -> bool {
        let held = std::mem::take(&mut self.pending);
        if held {
            self.counters.saved();
            self.written = Some(ticket);
        }
        held
    }

    /// The log is durable up to here. Returns the new numbers and who is to hear them.
    pub(super) fn durable(&mut self, durable: Ticket) -> Vec<(NodeId, u64)> {
        match self.written {
            Some(ticket) if ticket <= durable || self.counters.config.sends_before_durable => {
                self.written = None;
                self.counters.durable()
            }
            _ => Vec::new(),
        }
    }

    /// Whether the node may say what binds it: once each of `peers` had its say since the start, or
    /// `patience` ticks after it. Nobody campaigns sooner, so a peer that is away delays little.
    pub(super) fn may_send_replies(
        &mut self,
        peers: impl Iterator<Item = NodeId>,
        patience: u32,
    ) -> bool {
        self.is_known =
            self.is_known || self.ticks >= patience || self.counters.have_answered(peers);
        self.is_known
    }

    /// The last result of [`RollbackGuard::may_send_replies`].
    pub(super) fn is_verified(&self) -> bool {
        self.is_known
    }

    /// A promise that the disk covers: it leaves, or is kept for now.
    pub(super) fn release(&mut self, message: Message, out: &mut Vec<Message>) {
        if self.is_known || !binds(&message.body) {
            self.takes_part |= !matches!(message.body, Body::Vote { .. });
            out.push(message);
        } else {
            self.kept.push(message);
        }
    }

    /// What was kept and may leave now.
    pub(super) fn take_withheld(&mut self) -> Vec<Message> {
        if self.is_known { std::mem::take(&mut self.kept) } else { Vec::new() }
    }
}
