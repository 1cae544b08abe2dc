//! Types that prevent a reply from being sent before the state it depends on is durable.
//!
//! The core numbers its saves. It wraps each message that depends on a save, such as a vote or an
//! acknowledgement, in a [`DeferredReply`]. Opening one requires a [`Durable`], which
//! only [`SaveTracker::reached`] can create, from the log's durable watermark. A driver that sends
//! a reply before the covering sync therefore does not compile.
//!
//! A save is the difference between two in-memory states of the core. The disk thus always holds a
//! state that the node was once in, and every reply that was sent was produced at or before that
//! state. A crash is then equivalent to a pause at that point.
//!
//! The following examples must not compile. Extracting a message without proof:
//!
//! ```compile_fail,E0616
//! use hardlog_raft::core::{DeferredReply, Message};
//! fn send_at_once(reply: DeferredReply<Message>) -> Message {
//!     reply.inner
//! }
//! ```
//! Forging the proof:
//!
//! ```compile_fail,E0451
//! use hardlog_raft::core::Durable;
//! let proof = Durable { number: 7 };
//! ```
//! Using a watermark that does not come from the log:
//!
//! ```compile_fail,E0624
//! use hardlog_raft::core::SaveTracker;
//! let mut tracker = SaveTracker::<u64>::new();
//! let proof = tracker.covered(7);
//! ```
//! Creating a reply for a save that is already durable:
//!
//! ```compile_fail,E0624
//! use hardlog_raft::core::DeferredReply;
//! let reply = DeferredReply::new(0, "vote");
//! ```
//! The correct use checks the log's watermark, and gets either the message or the unopened reply:
//!
//! ```
//! use hardlog::{Syncer, Ticket};
//! use hardlog_raft::core::{DeferredReply, Message, SaveTracker};
//! fn release(
//!     reply: DeferredReply<Message>,
//!     tracker: &mut SaveTracker<Ticket>,
//!     log: &Syncer,
//! ) -> Option<Message> {
//!     reply.open(tracker.reached(log)).ok()
//! }
//! ```

use std::{collections::VecDeque, hash::Hash, mem::discriminant};

use hardlog::{Syncer, Ticket};

use crate::message::{Body, Message};

/// The number of a save, counted from 1 in each run of a node. 0 denotes the recovered state.
pub type SaveNumber = u64;

/// Proof that a save and all before it are durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Durable {
    number: SaveNumber,
}

impl Durable {
    /// The last save that it covers.
    #[must_use]
    pub fn number(self) -> SaveNumber {
        self.number
    }

    /// For tests of the core, which have no real log.
    #[cfg(test)]
    pub(crate) fn assumed(number: SaveNumber) -> Self {
        Self { number }
    }
}

/// A deferred reply: a value that may be sent only after a save is durable.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct DeferredReply<T> {
    needs: SaveNumber,
    inner: T,
}

impl<T> DeferredReply<T> {
    /// Defers `inner` until save `needs` is durable.
    pub(crate) fn new(needs: SaveNumber, inner: T) -> Self {
        Self { needs, inner }
    }

    /// The save that must be durable first.
    #[must_use]
    pub fn needs(&self) -> SaveNumber {
        self.needs
    }

    /// Returns the deferred value.
    ///
    /// # Errors
    /// Returns the reply unchanged if `durable` does not cover its save.
    pub fn open(self, durable: Durable) -> Result<T, Self> {
        if self.needs <= durable.number { Ok(self.inner) } else { Err(self) }
    }
}

impl DeferredReply<Message> {
    /// A key that is equal for replies of the same kind, for the same save and to the same peer.
    pub(crate) fn subject(&self) -> impl Eq + Hash + use<> {
        let outcome = match &self.inner.body {
            Body::AppendReply(reply) => Some(discriminant(reply)),
            _ => None,
        };
        (self.needs, self.inner.to, discriminant(&self.inner.body), outcome)
    }
}

/// Maps each written save to its log ticket until it is durable.
#[derive(Debug, Default)]
pub struct SaveTracker<T> {
    written: VecDeque<(SaveNumber, T)>,
    durable: SaveNumber,
}

impl<T: Ord + Copy> SaveTracker<T> {
    /// Creates an empty tracker.
    #[must_use]
    pub fn new() -> Self {
        Self { written: VecDeque::new(), durable: 0 }
    }

    /// Records that save `number` was written to the log with `ticket`.
    ///
    /// # Panics
    /// If saves are recorded out of order, because a proof could then cover an unwritten save.
    pub fn written(&mut self, number: SaveNumber, ticket: T) {
        let last = self.written.back().map_or(self.durable, |(number, _)| *number);
        assert!(number == last + 1, "save {number} was written after save {last}");
        self.written.push_back((number, ticket));
    }

    /// Whether everything that was written is known to be durable.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.written.is_empty()
    }

    fn covered(&mut self, watermark: T) -> Durable {
        while let Some((number, ticket)) = self.written.front().copied() {
            if ticket > watermark {
                break;
            }
            self.durable = number;
            self.written.pop_front();
        }
        Durable { number: self.durable }
    }
}

impl SaveTracker<Ticket> {
    /// Returns proof for the saves that the log's durable watermark covers.
    pub fn reached(&mut self, syncer: &Syncer) -> Durable {
        self.covered(syncer.durable())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deferred_reply_is_released_only_when_its_save_is_durable() {
        let mut tracker = SaveTracker::new();
        tracker.written(1, 10);
        tracker.written(2, 12);
        let reply = DeferredReply::new(2, "vote");
        let reply = reply.open(tracker.covered(11)).expect_err("ticket 12 is not durable");
        assert!(!tracker.is_settled());
        assert_eq!(reply.open(tracker.covered(12)), Ok("vote"));
        assert!(tracker.is_settled());
    }

    #[test]
    #[should_panic(expected = "save 3 was written after save 1")]
    fn saves_are_written_in_order() {
        let mut tracker = SaveTracker::new();
        tracker.written(1, 1);
        tracker.written(3, 2);
    }
}
