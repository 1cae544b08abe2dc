//! The trait that an application implements.

use std::io;

use bytes::Bytes;
use hardlog::{Index, Term};

/// A committed command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Command {
    /// The index of its log entry.
    pub index: Index,
    /// The term of its log entry.
    pub term: Term,
    /// The proposed bytes. They share a buffer with the log, so copy them to keep them for long.
    pub data: Bytes,
}

/// A deterministic machine: the same commands in the same order give the same state and replies.
///
/// The node owns the state machine and calls it from a dedicated thread, so that slow commands
/// delay neither heartbeats nor elections. The state is held in memory: after a restart, the node
/// restores the latest snapshot and reapplies the committed entries after it.
pub trait StateMachine: Send + 'static {
    /// Applies commands in index order and returns one reply for each. Every application command is
    /// passed exactly once, and Raft's own entries are omitted.
    fn apply(&mut self, commands: &[Command]) -> Vec<Bytes>;

    /// Returns a frozen view of the current state. This should be cheap: the view is written in the
    /// background while further commands are applied.
    fn snapshot(&self) -> Box<dyn FrozenSnapshot>;

    /// Replaces the state with one that [`FrozenSnapshot::write_to`] wrote.
    ///
    /// The old state need not survive an error, so a large state machine can free it first.
    ///
    /// # Errors
    /// If the snapshot is unreadable or invalid. The node then stops, unless `from` failed for lack
    /// of descriptors or memory, in which case it calls this again.
    fn restore(&mut self, from: &mut dyn io::Read) -> io::Result<()>;
}

impl<S: StateMachine + ?Sized> StateMachine for Box<S> {
    fn apply(&mut self, commands: &[Command]) -> Vec<Bytes> {
        (**self).apply(commands)
    }

    fn snapshot(&self) -> Box<dyn FrozenSnapshot> {
        (**self).snapshot()
    }

    fn restore(&mut self, from: &mut dyn io::Read) -> io::Result<()> {
        (**self).restore(from)
    }
}

/// An immutable view of a state machine's state.
pub trait FrozenSnapshot: Send {
    /// Serialises the state. The log is not trimmed until a call succeeds, and no other snapshot is
    /// taken or restored while one runs.
    ///
    /// # Errors
    /// If writing to `to` fails. The snapshot is then abandoned.
    fn write_to(&self, to: &mut dyn io::Write) -> io::Result<()>;
}

/// A state that is already serialised. Suits states that are small enough to copy.
impl FrozenSnapshot for Vec<u8> {
    fn write_to(&self, to: &mut dyn io::Write) -> io::Result<()> {
        to.write_all(self)
    }
}
