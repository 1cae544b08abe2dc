//! The send queue of one channel to one peer.
//!
//! The queue is bounded by message count and by bytes, and pushing never blocks. A full queue drops
//! its oldest message, because newer ones are more useful and Raft retransmits as needed.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Condvar, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use super::notice::Notice;
use crate::{
    message::{Message, NodeId},
    metrics::Outgoing,
    trace::{self, EventKind, NodeTracer},
};

/// A message and its sequence number among all messages that this node has sent.
#[derive(Debug)]
pub(super) struct Numbered {
    pub(super) number: u64,
    pub(super) message: Message,
}

/// Reports undelivered messages to the trace and the metrics.
#[derive(Clone, Debug)]
pub(super) struct LossReporter {
    pub(super) node_tracer: NodeTracer,
    pub(super) from: NodeId,
    pub(super) incarnation: u64,
    pub(super) to: NodeId,
    pub(super) metrics: Outgoing,
}

impl LossReporter {
    pub(super) fn record(&self, number: u64, why: &'static str) {
        let message_id = || trace::message_id(self.from, self.incarnation, number);
        self.node_tracer.note(|| EventKind::Lost { m: message_id(), to: self.to, why: why.into() });
    }
}

/// The capacity of an outbox.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bounds {
    pub(super) messages: usize,
    pub(super) bytes: u64,
}

#[derive(Debug)]
pub(super) struct Outbox {
    bounds: Bounds,
    losses: LossReporter,
    queue: Mutex<Queue>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Queue {
    messages: VecDeque<Numbered>,
    /// The latest notice of each kind.
    notices: BTreeMap<u8, Notice>,
    bytes: u64,
    dropped: u64,
    /// Set by `wake`, and cleared by `take`.
    woken: bool,
    closed: bool,
}

/// The contents taken from an outbox. It is empty if the sending thread was only woken.
#[derive(Debug, Default)]
pub(super) struct SendBatch {
    pub(super) messages: VecDeque<Numbered>,
    pub(super) notices: Vec<Notice>,
}

impl Outbox {
    pub(super) fn new(bounds: Bounds, losses: LossReporter) -> Self {
        Self { bounds, losses, queue: Mutex::default(), changed: Condvar::new() }
    }

    fn lock(&self) -> MutexGuard<'_, Queue> {
        // No code that runs under this lock can panic half-way through a change.
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn push(&self, message: Numbered) {
        let mut queue = self.lock();
        queue.bytes += message.message.weight();
        queue.messages.push_back(message);
        while queue.messages.len() > self.bounds.messages
            || (queue.bytes > self.bounds.bytes && queue.messages.len() > 1)
        {
            let Some(oldest) = queue.messages.pop_front() else { break };
            queue.bytes -= oldest.message.weight();
            queue.dropped += 1;
            self.losses.metrics.failures.increment(1);
            self.losses.record(oldest.number, "queue full");
        }
        drop(queue);
        self.changed.notify_one();
    }

    pub(super) fn notice(&self, notice: Notice) {
        self.lock().notices.insert(notice.kind(), notice);
        self.changed.notify_one();
    }

    /// Wakes the sending thread so that it checks its connection, even with nothing to send.
    pub(super) fn wake(&self) {
        self.lock().woken = true;
        self.changed.notify_one();
    }

    /// Blocks until there is something to send or `wake` is called. Returns `None` once closed.
    pub(super) fn take(&self) -> Option<SendBatch> {
        let idle = |queue: &mut Queue| {
            let nothing = queue.messages.is_empty() && queue.notices.is_empty();
            nothing && !queue.woken && !queue.closed
        };
        let waited = self.changed.wait_while(self.lock(), idle);
        let mut queue = waited.unwrap_or_else(PoisonError::into_inner);
        if queue.closed {
            return None;
        }
        (queue.bytes, queue.woken) = (0, false);
        let notices = std::mem::take(&mut queue.notices).into_values().collect();
        Some(SendBatch { messages: std::mem::take(&mut queue.messages), notices })
    }

    /// Sleeps for `time`, or until `wake` is called. New messages do not end the sleep. Returns
    /// `false` once the outbox is closed.
    pub(super) fn pause(&self, time: Duration) -> bool {
        let quiet = |queue: &mut Queue| !queue.closed && !queue.woken;
        let waited = self.changed.wait_timeout_while(self.lock(), time, quiet);
        !waited.unwrap_or_else(PoisonError::into_inner).0.closed
    }

    /// Returns the messages' numbers for a later call to `lost`, or none if tracing is off.
    pub(super) fn numbers(&self, messages: &VecDeque<Numbered>) -> Vec<u64> {
        match self.losses.node_tracer.is_on() {
            true => messages.iter().map(|message| message.number).collect(),
            false => Vec::new(),
        }
    }

    /// Records that `bytes` were written to the socket.
    pub(super) fn sent(&self, bytes: usize) {
        self.losses.metrics.bytes.increment(bytes as u64);
    }

    /// Records that `count` messages from `take` may not have been sent, and traces `numbers`.
    pub(super) fn lost(&self, count: usize, numbers: &[u64]) {
        self.losses.metrics.failures.increment(count as u64);
        numbers.iter().for_each(|number| self.losses.record(*number, "connection lost"));
    }

    /// Returns the number of messages dropped because the queue was full.
    pub(super) fn dropped(&self) -> u64 {
        self.lock().dropped
    }

    pub(super) fn close(&self) {
        self.lock().closed = true;
        self.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use hardlog::{Entry, EntryId};

    use super::*;
    use crate::{message::Body, trace::Tracer};

    fn message(term: u64, len: usize) -> Numbered {
        let entries = vec![Entry::new(1, 1, vec![0; len])];
        let body = Body::Append { prev: EntryId::default(), entries, commit: 0 };
        Numbered { number: term, message: Message { from: 1, to: 2, term, body } }
    }

    fn outbox() -> Outbox {
        let (node_tracer, metrics) = (Tracer::off().of(1), Outgoing::to(2));
        let losses = LossReporter { node_tracer, from: 1, incarnation: 1, to: 2, metrics };
        Outbox::new(Bounds { messages: 3, bytes: 1000 }, losses)
    }

    fn terms(outbox: &Outbox) -> Vec<u64> {
        outbox.take().into_iter().flat_map(|batch| batch.messages).map(|m| m.number).collect()
    }

    #[test]
    fn a_full_outbox_drops_its_oldest_message() {
        let outbox = outbox();
        (1..=5).for_each(|term| outbox.push(message(term, 1)));
        assert_eq!((terms(&outbox), outbox.dropped()), (vec![3, 4, 5], 2));
        (1..=3).for_each(|term| outbox.push(message(term, 400)));
        assert_eq!(terms(&outbox), [2, 3]);
        outbox.push(message(9, 5000));
        assert_eq!(terms(&outbox), [9], "one message always fits");
    }

    #[test]
    fn a_closed_outbox_wakes_its_sender() {
        let outbox = std::sync::Arc::new(outbox());
        let other = std::sync::Arc::clone(&outbox);
        let sender = std::thread::spawn(move || other.take());
        outbox.close();
        assert!(sender.join().unwrap().is_none());
        assert!(!outbox.pause(Duration::from_secs(60)));
    }

    #[test]
    fn wake_ends_a_pause_and_a_notice_supersedes_one_of_its_kind() {
        let outbox = outbox();
        outbox.wake();
        assert!(outbox.pause(Duration::from_secs(3600)));
        assert!(outbox.take().is_some_and(|batch| batch.messages.is_empty()));
        (1..=3).for_each(|id| outbox.notice(Notice::Silent(vec![id])));
        assert_eq!(outbox.take().unwrap().notices, [Notice::Silent(vec![3])]);
    }
}
