//! The tasks that an exchange starts, and the events that report their completion.
//!
//! The replica's threads run the callbacks. A callback only sends an [`Event`] to the tokio task
//! that owns the exchange.

use std::{sync::Arc, time::Instant};

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, mpsc::UnboundedSender};

use crate::{
    command::Local,
    limits::SMALL_REPLY_MAX,
    meters::Pending,
    pipeline::{Question, Ticket},
    replica::{Order, OrderRefusal, Refusal},
    room::{Room, Share},
    transaction::{Answers, Transaction},
};

/// A parsed request that is ready to start.
#[derive(Debug)]
pub(super) enum Task {
    /// A log entry to propose.
    Write {
        entry: Bytes,
        slot: u16,
        /// For a transaction, the precomputed replies to merge into the EXEC reply.
        exec: Option<Answers>,
    },
    Read {
        question: Question,
        slot: u16,
    },
    /// EXEC, with the queued commands.
    Exec(Transaction),
    /// Clears the watched keys.
    Unwatch,
    Local(Local),
    /// `RAFT ENDGRACE`.
    EndGrace,
    Order {
        order: Order,
        /// Whether to skip the safety checks of a removal.
        forced: bool,
    },
}

impl Task {
    /// Returns the bytes that the task holds while it is blocked.
    pub(super) fn held(&self) -> usize {
        match self {
            Self::Write { entry, exec, .. } => entry.len() + exec.as_ref().map_or(0, Answers::held),
            Self::Read { question, .. } => question.len(),
            Self::Exec(transaction) => transaction.held(),
            Self::Unwatch | Self::EndGrace | Self::Local(_) | Self::Order { .. } => 0,
        }
    }
}

/// A read that is waiting for the replica's read check.
#[derive(Debug)]
pub(crate) struct Asked {
    pub(super) ticket: Ticket,
    pub(super) question: Question,
    pub(super) slot: u16,
    pub(super) since: Instant,
}

/// A result that a replica callback sends to the connection.
#[derive(Debug)]
pub(crate) enum Event {
    Written {
        ticket: Ticket,
        slot: u16,
        exec: Option<Answers>,
        since: Instant,
        result: Result<Bytes, Refusal>,
        /// The memory reservation for a large reply.
        share: Option<Share>,
    },
    Ordered {
        ticket: Ticket,
        result: Result<u64, OrderRefusal>,
    },
    Readable {
        asked: Vec<Asked>,
        result: Result<(), Refusal>,
    },
}

/// A guard that sends its event when dropped, whether or not the callback was called.
pub(super) struct Answer {
    events: UnboundedSender<Event>,
    event: Option<Event>,
    /// The write's permits and its count in the pending gauge, released on drop.
    _under_way: Option<(OwnedSemaphorePermit, Pending)>,
}

impl Answer {
    pub(super) fn new(
        events: &UnboundedSender<Event>,
        event: Event,
        under_way: Option<(OwnedSemaphorePermit, Pending)>,
    ) -> Self {
        Self { events: events.clone(), event: Some(event), _under_way: under_way }
    }

    /// Returns the event, so that the callback can store its result.
    pub(super) fn event(&mut self) -> Option<&mut Event> {
        self.event.as_mut()
    }

    /// Stores the result of a write. A large reply needs a memory reservation until the connection
    /// receives it, because one client may have many such writes in flight.
    pub(super) fn written(&mut self, outcome: Result<Bytes, Refusal>, room: &Arc<Room>) {
        let Some(Event::Written { result, share, .. }) = &mut self.event else { return };
        *result = outcome;
        let len = result.as_ref().map_or(0, Bytes::len);
        if len > SMALL_REPLY_MAX {
            let mut held = Share::of(room);
            if held.resize(len) {
                *share = Some(held);
            } else {
                *result = Err(Refusal::NotKept);
            }
        }
    }
}

impl Drop for Answer {
    fn drop(&mut self) {
        if let Some(event) = self.event.take() {
            // Sending fails only if the connection has closed, and then the event is not needed.
            let _ = self.events.send(event);
        }
    }
}
