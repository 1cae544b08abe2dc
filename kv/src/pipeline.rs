//! A connection's queue of pending replies, in request order.
//!
//! Requests start before earlier ones complete, and may complete in any order. Each request has a
//! slot in the queue, and replies leave only from the front.
//!
//! A connection's reads and writes never overlap: a pipelined GET must see an earlier SET and must
//! not see a later one, and a read check covers only the writes that were acknowledged before it
//! started. [`Pipeline::admits`] therefore starts a command only if all unanswered commands are of
//! the same kind. Consecutive writes are proposed together, and consecutive reads share one read
//! check.
//!
//! A read that has passed its check is evaluated when it reaches the front and the output buffer
//! has space. Until then it counts as unanswered, which keeps later writes from starting.
//!
//! INVARIANT: `waiting` counts the slots without a reply, `bytes` sums their request sizes, and
//! `ready` sums the sizes of the stored replies. Slot `n` belongs to ticket `base + n`.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::{query::Query, replica::Kind, resp::Reply};

/// A request's position in its connection's pipeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Ticket(u64);

#[derive(Debug)]
enum ReplySlot {
    Waiting {
        bytes: usize,
    },
    /// A read that has passed its check and is evaluated at the front of the queue.
    Permitted {
        bytes: usize,
        request: ReadRequest,
    },
    Ready(Reply),
    Aborted,
}

/// The next item to send to the client.
#[derive(Debug, PartialEq)]
pub(crate) enum Next {
    Reply(Reply),
    /// An EXEC that was aborted because a watched key was written.
    Aborted,
    /// A read to evaluate now. Evaluating lazily keeps large replies from piling up in memory.
    Ask(ReadRequest),
}

/// A read of the store.
#[derive(Debug, PartialEq)]
pub(crate) enum ReadRequest {
    Query(Query),
    /// Starts to watch keys.
    Watch {
        keys: Vec<Bytes>,
        /// The node's term before the read check.
        term: u64,
    },
}

impl ReadRequest {
    /// Returns the approximate number of request bytes that the read keeps in memory.
    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Query(query) => query.request_len(),
            Self::Watch { keys, .. } => keys.iter().map(|key| key.len() + 32).sum(),
        }
    }
}

/// The queue of pending replies.
#[derive(Debug)]
pub(crate) struct Pipeline {
    /// The ticket of the front slot.
    base: u64,
    slots: VecDeque<ReplySlot>,
    /// The number of unanswered requests.
    waiting: usize,
    bytes: usize,
    /// The approximate memory in bytes ([`Reply::weight`]) of the replies that are ready to send.
    ready: usize,
    /// Whether the unanswered requests are reads or writes.
    kind: Kind,
}

impl Pipeline {
    pub(crate) fn new() -> Self {
        Self { base: 0, slots: VecDeque::new(), waiting: 0, bytes: 0, ready: 0, kind: Kind::Read }
    }

    /// Returns whether a command of this kind may start now.
    pub(crate) fn admits(&self, kind: Kind) -> bool {
        self.waiting == 0 || kind == self.kind
    }

    /// Reserves a reply slot for a request that holds `bytes` of memory.
    pub(crate) fn begin(&mut self, kind: Kind, bytes: usize) -> Ticket {
        assert!(self.admits(kind), "a {kind:?} started while a {:?} is pending", self.kind);
        self.kind = kind;
        self.waiting += 1;
        self.bytes += bytes;
        let ticket = Ticket(self.base + self.slots.len() as u64);
        self.slots.push_back(ReplySlot::Waiting { bytes });
        ticket
    }

    /// Appends a reply that is already available.
    pub(crate) fn push(&mut self, reply: Reply) {
        self.ready += reply.weight();
        self.slots.push_back(ReplySlot::Ready(reply));
    }

    /// Stores the reply for `ticket`. Each ticket is filled once.
    pub(crate) fn fill(&mut self, ticket: Ticket, reply: Reply) {
        self.ready += reply.weight();
        let bytes = self.put(ticket, |_| ReplySlot::Ready(reply));
        self.waiting -= 1;
        self.bytes -= bytes;
    }

    /// Marks the EXEC with this ticket as aborted.
    pub(crate) fn abort(&mut self, ticket: Ticket) {
        let bytes = self.put(ticket, |_| ReplySlot::Aborted);
        self.waiting -= 1;
        self.bytes -= bytes;
    }

    /// Marks the read with this ticket as ready to evaluate.
    pub(crate) fn permit(&mut self, ticket: Ticket, request: ReadRequest) {
        self.put(ticket, |bytes| ReplySlot::Permitted { bytes, request });
    }

    /// Replaces the waiting slot of `ticket`, and returns the size of its request in bytes.
    fn put(&mut self, ticket: Ticket, new_slot: impl FnOnce(usize) -> ReplySlot) -> usize {
        let at = usize::try_from(ticket.0 - self.base).expect("the slot index fits in usize");
        let slot = self.slots.get_mut(at).expect("an unanswered slot is still queued");
        let ReplySlot::Waiting { bytes } = *slot else {
            panic!("request {} of a connection was answered twice", ticket.0);
        };
        *slot = new_slot(bytes);
        bytes
    }

    /// Removes the front item, unless it is still waiting.
    pub(crate) fn pop(&mut self) -> Option<Next> {
        if matches!(self.slots.front(), Some(ReplySlot::Waiting { .. })) {
            return None;
        }
        let next = match self.slots.pop_front()? {
            ReplySlot::Ready(reply) => {
                self.ready -= reply.weight();
                Next::Reply(reply)
            }
            ReplySlot::Permitted { bytes, request } => {
                self.waiting -= 1;
                self.bytes -= bytes;
                Next::Ask(request)
            }
            ReplySlot::Aborted => Next::Aborted,
            ReplySlot::Waiting { .. } => unreachable!("the front slot is not waiting"),
        };
        self.base += 1;
        Some(next)
    }

    /// Returns the number of pending replies, whether ready or not.
    pub(crate) fn len(&self) -> usize {
        self.slots.len()
    }

    /// Returns the number of unanswered requests.
    pub(crate) fn waiting(&self) -> usize {
        self.waiting
    }

    /// Returns whether a write is unanswered.
    pub(crate) fn awaits_write(&self) -> bool {
        self.waiting > 0 && self.kind == Kind::Write
    }

    /// Returns the approximate memory in bytes of the replies that are ready to send.
    pub(crate) fn ready(&self) -> usize {
        self.ready
    }

    /// Returns the total size of the unanswered requests.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_leave_in_the_order_of_requests() {
        let mut pipeline = Pipeline::new();
        let first = pipeline.begin(Kind::Write, 10);
        let second = pipeline.begin(Kind::Write, 5);
        pipeline.push(Reply::OK);
        assert_eq!((pipeline.len(), pipeline.waiting(), pipeline.bytes()), (3, 2, 15));
        pipeline.fill(second, Reply::Integer(2));
        assert_eq!((pipeline.pop(), pipeline.bytes()), (None, 10));
        pipeline.fill(first, Reply::Integer(1));
        let replies: Vec<_> = std::iter::from_fn(|| pipeline.pop()).collect();
        let expected = [Reply::Integer(1), Reply::Integer(2), Reply::OK].map(Next::Reply);
        assert_eq!(replies, expected);
        let third = pipeline.begin(Kind::Read, 0);
        pipeline.fill(third, Reply::Null);
        assert_eq!(pipeline.pop(), Some(Next::Reply(Reply::Null)));
        assert_eq!(pipeline.ready(), 0);
    }

    #[test]
    fn a_permitted_read_blocks_writes_until_it_is_evaluated() {
        let mut pipeline = Pipeline::new();
        let read = pipeline.begin(Kind::Read, 7);
        pipeline.permit(read, ReadRequest::Query(Query::DbSize));
        assert!(!pipeline.admits(Kind::Write));
        assert_eq!((pipeline.waiting(), pipeline.bytes()), (1, 7));
        assert_eq!(pipeline.pop(), Some(Next::Ask(ReadRequest::Query(Query::DbSize))));
        assert!(pipeline.admits(Kind::Write) && pipeline.bytes() == 0);
    }

    #[test]
    fn a_read_waits_for_writes_and_a_write_for_reads() {
        let mut pipeline = Pipeline::new();
        let write = pipeline.begin(Kind::Write, 1);
        assert!(pipeline.admits(Kind::Write) && !pipeline.admits(Kind::Read));
        pipeline.fill(write, Reply::OK);
        let read = pipeline.begin(Kind::Read, 1);
        assert!(pipeline.admits(Kind::Read) && !pipeline.admits(Kind::Write));
        pipeline.fill(read, Reply::Null);
        assert!(pipeline.admits(Kind::Write));
    }
}
