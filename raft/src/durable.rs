//! Types that prevent a reply from being sent before the state it depends on is durable.
//!
//! The core numbers its saves. It wraps each message that depends on a save, such as a vote or an
//! acknowledgement, in a [`Promise`] (a deferred reply). Opening one requires a [`Durable`], which
//! only [`Ledger::reached`] can create, from the log's durable watermark. A driver that sends a
//! reply before the covering sync therefore does not compile.
//!
//! A save is the difference between two in-memory states of the core. The disk thus always holds a
//! state that the node was once in, and every reply that was sent was produced at or before that
//! state. A crash is then equivalent to a pause at that point.
//!
//! The following examples must not compile. Extracting a message without proof:
//!
//! ```compile_fail,E0616
//! use hardlog_raft::{durable::Promise, Message};
//! fn send_at_once(promise: Promise<Message>) -> Message {
//!     promise.inner
//! }
//! ```
//! Forging the proof:
//!
//! ```compile_fail,E0451
//! use hardlog_raft::durable::Durable;
//! let proof = Durable { number: 7 };
//! ```
//! Using a watermark that does not come from the log:
//!
//! ```compile_fail,E0624
//! use hardlog_raft::durable::Ledger;
//! let mut ledger = Ledger::<u64>::new();
//! let proof = ledger.covered(7);
//! ```
//! Creating a promise for a save that is already durable:
//!
//! ```compile_fail,E0624
//! use hardlog_raft::durable::Promise;
//! let promise = Promise::new(0, "vote");
//! ```
//! The correct use checks the log's watermark, and gets either the message or the unopened promise:
//!
//! ```
//! use hardlog::{Syncer, Ticket};
//! use hardlog_raft::{Message, durable::{Ledger, Promise}};
//! fn release(p: Promise<Message>, ledger: &mut Ledger<Ticket>, log: &Syncer) -> Option<Message> {
//!     p.open(ledger.reached(log)).ok()
//! }
//! ```

use std::collections::VecDeque;

use hardlog::{Syncer, Ticket};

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
pub struct Promise<T> {
    needs: SaveNumber,
    inner: T,
}

impl<T> Promise<T> {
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
    /// Returns the promise unchanged if `durable` does not cover its save.
    pub fn open(self, durable: Durable) -> Result<T, Self> {
        if self.needs <= durable.number { Ok(self.inner) } else { Err(self) }
    }
}

/// Maps each written save to its log ticket until it is durable.
#[derive(Debug, Default)]
pub struct Ledger<T> {
    written: VecDeque<(SaveNumber, T)>,
    durable: SaveNumber,
}

impl<T: Ord + Copy> Ledger<T> {
    /// Creates an empty ledger.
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

impl Ledger<Ticket> {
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
        let mut ledger = Ledger::new();
        ledger.written(1, 10);
        ledger.written(2, 12);
        let promise = Promise::new(2, "vote");
        let promise = promise.open(ledger.covered(11)).expect_err("ticket 12 is not durable");
        assert!(!ledger.is_settled());
        assert_eq!(promise.open(ledger.covered(12)), Ok("vote"));
        assert!(ledger.is_settled());
    }

    #[test]
    #[should_panic(expected = "save 3 was written after save 1")]
    fn saves_are_written_in_order() {
        let mut ledger = Ledger::new();
        ledger.written(1, 1);
        ledger.written(3, 2);
    }
}
