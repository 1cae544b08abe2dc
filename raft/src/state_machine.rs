//! The trait that an application implements.

use std::io;

use bytes::Bytes;
use hardlog::{EntryId, Index, Term};

/// The maximum entries per call to the state machine. This bounds memory, because all their replies
/// are held at once and a small command may have a large reply.
pub(crate) const APPLY_BATCH_COMMANDS: usize = 16;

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
/// delay neither heartbeats nor elections. A state in memory needs only the required methods:
/// after a restart, the node restores the latest snapshot and reapplies the committed entries after
/// it.
///
/// # State on disk
///
/// A machine that keeps its own files must implement [`last_applied`](Self::last_applied),
/// [`restore_at`](Self::restore_at) and [`flush`](Self::flush), and usually
/// [`try_apply`](Self::try_apply). It stores the id of its last entry atomically with each change,
/// and may lose its latest changes in a crash. The crate's example `redb_counter` shows one.
///
/// - At a start, the node applies each command after `last_applied` once, and restores the snapshot
///   only if the machine is older.
/// - The node still writes snapshots, because followers and repairs need them, and trims only
///   entries that a snapshot covers. It also verifies the snapshot and reads the entries after it
///   at each start.
/// - `Sessions` keeps its table in memory, and rebuilds it from the snapshot and the log. It
///   recognizes every retry. If the machine had applied the command before the restart and after
///   the snapshot, the retry gets `ReplyNotKept`, unless the machine returns the reply from
///   `replay`.
/// - A torn write or corruption can leave the machine ahead of its log. The node then gets the
///   missing entries from the leader, and does not apply them again. Until it has them it cannot
///   take a snapshot, so a full disk needs space from elsewhere.
/// - An error of `try_apply` stops the node, so retry inside it to outlast a full disk.
///
/// A machine that wraps another must forward all methods.
pub trait StateMachine: Send + 'static {
    /// Applies commands in index order and returns one reply for each. Every application command is
    /// passed exactly once, and Raft's own entries are omitted.
    ///
    /// A call carries 1 to 16 commands, which bounds the memory for their replies. A machine that
    /// syncs in each call is therefore limited to 16 commands per sync. It need not sync before
    /// [`flush`](Self::flush), because the log has the commands.
    fn apply(&mut self, commands: &[Command]) -> Vec<Bytes>;

    /// Returns a frozen view of the current state. This should be cheap: the view is written in the
    /// background while further commands are applied.
    fn snapshot(&self) -> Box<dyn FrozenSnapshot>;

    /// Replaces the state with one that [`FrozenSnapshot::write_to`] wrote.
    ///
    /// The old state need not survive an error, so a large state machine can free it first.
    ///
    /// # Errors
    /// If the snapshot is unreadable or invalid. The node then stops. If the error or one of its
    /// sources is a lack of space, descriptors or memory, a running node calls this again instead.
    fn restore(&mut self, from: &mut dyn io::Read) -> io::Result<()>;

    /// The last entry that the state includes: the last command that was applied, or the id from a
    /// later call to [`restore_at`](Self::restore_at) or [`flush`](Self::flush). `None` or index 0
    /// means that the state is empty, which is the default.
    ///
    /// The node asks when it starts, and then applies only later commands. It also asks after
    /// applying entries, until the answer shows that the machine keeps a state on disk.
    fn last_applied(&self) -> Option<EntryId> {
        None
    }

    /// As [`apply`](Self::apply), which it calls by default. The node calls only this method.
    ///
    /// # Errors
    /// If the commands could not be applied. The node then stops with
    /// [`Error::Apply`](crate::Error::Apply).
    fn try_apply(&mut self, commands: &[Command]) -> io::Result<Vec<Bytes>> {
        Ok(self.apply(commands))
    }

    /// As [`restore`](Self::restore), which it calls by default, with the snapshot's last entry. The
    /// node calls only this method.
    ///
    /// After an error or a crash, a state on disk must be the old one, the new one or empty.
    ///
    /// # Errors
    /// As [`restore`](Self::restore).
    fn restore_at(&mut self, id: EntryId, from: &mut dyn io::Read) -> io::Result<()> {
        let _unused_in_memory = id;
        self.restore(from)
    }

    /// Makes the state durable, with `applied` as its last entry. That may be one of Raft's own,
    /// after the last command. The node calls this before it takes a snapshot and trims the log, so
    /// that the next start need not restore that snapshot.
    ///
    /// # Errors
    /// If the state could not be synced. The node logs that, and takes no snapshot.
    fn flush(&mut self, applied: EntryId) -> io::Result<()> {
        let _unused_in_memory = applied;
        Ok(())
    }

    /// Receives, in place of [`try_apply`](Self::try_apply), the commands after the snapshot that the
    /// state on disk already includes. A machine can rebuild state in memory from them, as
    /// [`Sessions`](crate::sessions::Sessions) does.
    ///
    /// Returns the original reply to each command if it is known, so that sessions can repeat it.
    fn replay(&mut self, commands: &[Command]) -> Vec<Option<Bytes>> {
        vec![None; commands.len()]
    }

    /// Receives, in place of [`restore_at`](Self::restore_at), a snapshot that the state on disk
    /// already includes. It has the same purpose as [`replay`](Self::replay).
    ///
    /// # Errors
    /// As [`restore`](Self::restore).
    fn replay_snapshot(&mut self, from: &mut dyn io::Read) -> io::Result<()> {
        let _unused_by_default = from;
        Ok(())
    }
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

    fn last_applied(&self) -> Option<EntryId> {
        (**self).last_applied()
    }

    fn try_apply(&mut self, commands: &[Command]) -> io::Result<Vec<Bytes>> {
        (**self).try_apply(commands)
    }

    fn restore_at(&mut self, id: EntryId, from: &mut dyn io::Read) -> io::Result<()> {
        (**self).restore_at(id, from)
    }

    fn flush(&mut self, applied: EntryId) -> io::Result<()> {
        (**self).flush(applied)
    }

    fn replay(&mut self, commands: &[Command]) -> Vec<Option<Bytes>> {
        (**self).replay(commands)
    }

    fn replay_snapshot(&mut self, from: &mut dyn io::Read) -> io::Result<()> {
        (**self).replay_snapshot(from)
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
