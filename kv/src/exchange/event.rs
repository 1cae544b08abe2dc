//! The tasks that an exchange starts, and the events that report their completion.
//!
//! The replica's threads run the callbacks. A callback only sends an [`Event`] to the tokio task
//! that owns the exchange.

use std::{sync::Arc, time::Instant};

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, mpsc::UnboundedSender};

use crate::{
    budget::{MemoryBudget, Reservation},
    command::Local,
    limits::SMALL_REPLY_MAX,
    meters::Pending,
    pipeline::{ReadRequest, Ticket},
    replica::{Order, OrderRefusal, Refusal},
    transaction::{Answers, Transaction},
};

/// A parsed request that is ready to start. It has no `Debug`, because it may hold a password.
pub(super) enum Task {
    /// A log entry to propose.
    Write {
        entry: Bytes,
        slot: u16,
        /// For a transaction, the precomputed replies to merge into the EXEC reply.
        exec: Option<Answers>,
    },
    Read {
        request: ReadRequest,
        slot: u16,
    },
    /// EXEC, with the queued commands.
    Exec(Transaction),
    /// Clears the watched keys.
    Unwatch,
    Local(Local),
    /// AUTH, with its arguments.
    Auth(Vec<Bytes>),
    /// RESET.
    Reset,
    /// `RAFT ENDGRACE`.
    EndGrace,
    Order {
        order: Order,
        /// Whether to skip the safety checks of a membership change.
        forced: bool,
    },
}

impl Task {
    /// Returns the bytes of memory that the task uses while it waits to start.
    pub(super) fn held(&self) -> usize {
        match self {
            Self::Write { entry, exec, .. } => entry.len() + exec.as_ref().map_or(0, Answers::held),
            Self::Read { request, .. } => request.len(),
            Self::Exec(transaction) => transaction.held(),
            Self::Unwatch | Self::EndGrace | Self::Local(_) | Self::Order { .. } => 0,
            Self::Auth(_) | Self::Reset => 0,
        }
    }
}

/// A read that is waiting for the replica's read check.
#[derive(Debug)]
pub(crate) struct PendingRead {
    pub(super) ticket: Ticket,
    pub(super) request: ReadRequest,
    pub(super) slot: u16,
    pub(super) since: Instant,
}

/// A result that a replica callback sends to the connection.
#[derive(Debug)]
pub(crate) enum Event {
    /// A write has been applied or has failed.
    Written {
        ticket: Ticket,
        slot: u16,
        exec: Option<Answers>,
        since: Instant,
        result: Result<Bytes, Refusal>,
        /// The memory reservation for a large reply.
        reservation: Option<Reservation>,
    },
    /// An administrative command has completed or failed.
    Ordered { ticket: Ticket, result: Result<u64, OrderRefusal> },
    /// The read check that `reads` share has passed or failed.
    Readable { reads: Vec<PendingRead>, result: Result<(), Refusal> },
}

/// A guard that sends its event when dropped, whether or not the callback was called.
pub(super) struct EventGuard {
    events: UnboundedSender<Event>,
    event: Option<Event>,
    /// The write's permits and its count in the pending gauge, released on drop.
    _in_flight: Option<(OwnedSemaphorePermit, Pending)>,
}

impl EventGuard {
    pub(super) fn new(
        events: &UnboundedSender<Event>,
        event: Event,
        in_flight: Option<(OwnedSemaphorePermit, Pending)>,
    ) -> Self {
        Self { events: events.clone(), event: Some(event), _in_flight: in_flight }
    }

    /// Returns the event, so that the callback can store its result.
    pub(super) fn event(&mut self) -> Option<&mut Event> {
        self.event.as_mut()
    }

    /// Stores the result of a write. A large reply needs a memory reservation until the connection
    /// receives it, because one client may have many such writes in flight.
    pub(super) fn written(&mut self, outcome: Result<Bytes, Refusal>, budget: &Arc<MemoryBudget>) {
        let Some(Event::Written { result, reservation, .. }) = &mut self.event else { return };
        *result = outcome;
        let len = result.as_ref().map_or(0, Bytes::len);
        if len > SMALL_REPLY_MAX {
            let mut reserved = Reservation::of(budget);
            if reserved.resize(len) {
                *reservation = Some(reserved);
            } else {
                *result = Err(Refusal::NotKept);
            }
        }
    }
}

impl Drop for EventGuard {
    fn drop(&mut self) {
        if let Some(event) = self.event.take() {
            // Sending fails only if the connection has closed, and then the event is not needed.
            let _ = self.events.send(event);
        }
    }
}
