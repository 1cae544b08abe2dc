//! The errors of this adapter, and their conversion to raft-rs errors.

use std::io;

use hardlog::Index;
use tikv_raft::StorageError;

/// The result type of this adapter.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error from reading or writing a [`LogStorage`](crate::LogStorage).
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The engine returned an error. If [`write`](crate::LogStorage::write) fails with `Full`,
    /// `TooLarge`, `Invalid`, `HardState` or `Trimmed`, nothing was written and the same Ready can
    /// be retried. After any other error, stop the node and reopen the log.
    #[error(transparent)]
    Log(#[from] hardlog::Error),
    /// Snapshot data could not be written or read.
    #[error("cannot write or read snapshot data: {0}")]
    Snapshot(#[from] io::Error),
    /// The snapshot is older than the compacted part of the log.
    #[error("cannot install the snapshot at index {index}: the log already starts at {first}")]
    SnapshotOutOfDate {
        /// Last entry that the snapshot covers.
        index: Index,
        /// First index of the log.
        first: Index,
    },
    /// [`bootstrap`](crate::LogStorage::bootstrap) was called on a log that is not empty.
    #[error("cannot bootstrap: the log is not empty; start the node without bootstrapping")]
    NotNew,
    /// The log starts at index 0, which raft-rs reserves.
    #[error("cannot use the log: it starts at index 0, but raft-rs requires at least 1")]
    IndexZero,
    /// An entry's tag or payload is not in this adapter's format.
    #[error("cannot read entry {0}: it was not written by this adapter")]
    ForeignEntry(Index),
    /// The membership in the log or in a snapshot is not in this adapter's format.
    #[error("cannot read the membership: it was not written by this adapter ({0})")]
    ForeignConfState(String),
    /// The log may have lost a vote in a truncation or a repair, so
    /// the node could vote twice in one term.
    #[error(
        "cannot start the node: its log was damaged or restored, and may have lost a vote; remove \
         this member from its Raft group, and add one with a new id and an empty log, or call \
         accept_lost_vote if the group has no other member, not even a learner"
    )]
    VoteLost,
    /// The log starts after compacted entries but has no membership, because a repair has lost it.
    /// The node would apply later changes to an empty membership, and could elect itself.
    #[error(
        "cannot start the node: its log has compacted entries but no membership; replace this \
         member, or call save_conf_state with the membership as of the last applied entry"
    )]
    MembershipLost,
    /// The application tried to write a metadata slot of the adapter.
    #[error("cannot write metadata slot {0}: it belongs to the adapter; choose another key")]
    ReservedSlot(u64),
    /// The application's snapshot has another term than the committed entry at its index.
    #[error(
        "cannot compact to the snapshot at index {0}: the committed entry there has another term; \
         check that the snapshot and the log belong to the same node"
    )]
    SnapshotConflict(Index),
    /// A repair or a truncation has dropped synced data, so the node's vote could elect a leader
    /// that lacks a committed entry. A `Node` can start on such a log.
    #[error(
        "cannot start the node: a repair has dropped synced data from its log; replace this member \
         with one that has a new id and an empty log, start it with Node, or call \
         Log::acknowledge_loss if the group has no other member"
    )]
    DataLost,
    /// The state machine has applied entries that the log does not have.
    #[error(
        "cannot start the node: entry {applied} is applied, but the log ends at {last}; check that \
         the log and the state machine belong to the same node, or call save_applied_if_persisted \
         if the node uses max_apply_unpersisted_log_limit. If a repair has shortened the only \
         copy, first call compact_to with the applied index, its term and the members"
    )]
    AppliedBeyondLog {
        /// The applied index.
        applied: Index,
        /// The last index of the log.
        last: Index,
    },
    /// The leader or this node uses [`SnapshotData::Aside`](crate::SnapshotData::Aside), and the
    /// snapshot's file has not been received.
    #[error(
        "cannot install the snapshot at index {0}: this node or its leader uses SnapshotData::Aside, \
         and the snapshot's file has not arrived; use the same mode on all nodes, and receive the \
         file before you step the message"
    )]
    SnapshotDataMissing(Index),
}

impl Error {
    /// Whether the disk is full. The same call can be repeated once there is space.
    #[must_use]
    pub fn is_full(&self) -> bool {
        match self {
            Self::Log(error) => matches!(error, hardlog::Error::Full { .. }),
            Self::Snapshot(error) => {
                matches!(
                    hardlog::Error::from(io::Error::from(error.kind())),
                    hardlog::Error::Full { .. }
                )
            }
            _ => false,
        }
    }

    /// Whether the cause is a lack of disk space, file descriptors or memory. The same call can be
    /// repeated once that has ended.
    #[must_use]
    pub fn is_shortage(&self) -> bool {
        match self {
            Self::Log(error) => error.is_shortage(),
            Self::Snapshot(error) => {
                self.is_full()
                    || hardlog::Error::find_in(error).is_some_and(hardlog::Error::is_shortage)
            }
            _ => false,
        }
    }
}

impl From<Error> for tikv_raft::Error {
    /// Maps to `Compacted`, `Unavailable` or `SnapshotOutOfDate` if possible, and otherwise to
    /// `Other`.
    fn from(error: Error) -> Self {
        Self::Store(match error {
            Error::Log(hardlog::Error::Trimmed { .. }) => StorageError::Compacted,
            Error::Log(hardlog::Error::BeyondEnd { .. }) => StorageError::Unavailable,
            Error::SnapshotOutOfDate { .. } => StorageError::SnapshotOutOfDate,
            other => StorageError::Other(Box::new(other)),
        })
    }
}
