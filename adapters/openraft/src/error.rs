//! The errors of this adapter.
//!
//! openraft 0.10 receives an `io::Error` that wraps an [`Error`]. openraft 0.9 receives its own
//! `StorageError`, which names the failed operation and keeps only the message.

use std::io;

use hardlog::Index;

use crate::digest::SnapshotDigest;

/// The error type of a codec.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// An error from a log store, a state machine or a `Node`.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The engine returned an error; see [`hardlog::Error`].
    #[error(transparent)]
    Log(#[from] hardlog::Error),
    /// The codec cannot decode a stored value.
    #[error("{what} cannot be decoded: {source}; use the codec and types that wrote the log")]
    Decode {
        /// The value that failed to decode.
        what: ValueKind,
        /// The codec's error.
        source: BoxError,
    },
    /// The codec cannot encode a value. Nothing was written.
    #[error(
        "{what} cannot be encoded: {source}; change the type or use the MessagePack codec \
         (LogStore::migrate converts a log); call StoreHandle::check before client_write to reject such \
         commands without stopping the node"
    )]
    Encode {
        /// The value that failed to encode.
        what: ValueKind,
        /// The codec's error.
        source: BoxError,
    },
    /// An entry's payload decodes to a different index or leader than its header records.
    #[error(
        "cannot read entry {index}: its payload has a different log id than its header; \
         check that the log was written with the same codec and types"
    )]
    OtherEntry {
        /// Index of the entry that was read.
        index: Index,
    },
    /// A leader id cannot be converted to or from the term and tag of an entry header.
    #[error(
        "cannot convert the leader id at index {index} to or from a 64-bit term and tag; \
         use numeric node ids and the leader id type that wrote the log"
    )]
    Leader {
        /// Index of the entry.
        index: Index,
    },
    /// Writing, reading or restoring the application's state failed.
    #[error("cannot write or read a snapshot of the application's state: {0}")]
    App(io::Error),
    /// A worker thread could not be started.
    #[error("cannot start a worker thread: {0}")]
    Thread(io::Error),
    /// The log was closed while the call was waiting.
    #[error("the log was closed")]
    Closed,
    /// The codec cannot decode its own encoding of a value. Nothing was written.
    #[error(
        "cannot store {what}: {codec} cannot decode its own output ({source}); serde attributes \
         such as skip_serializing_if and tag need the MessagePack codec (LogStore::migrate \
         converts a log); call StoreHandle::check before client_write to reject such commands without \
         stopping the node"
    )]
    Undecodable {
        /// What was to be stored.
        what: ValueKind,
        /// The codec's type name.
        codec: &'static str,
        /// The decoding error.
        source: BoxError,
    },
    /// The log was written with another codec or with incompatible types.
    #[error(
        "cannot open the log with {codec}: {what} does not decode ({source}) and looks like \
         {stored}; use the codec and types that wrote the log, or convert it with LogStore::migrate"
    )]
    CodecMismatch {
        /// What failed to decode.
        what: ValueKind,
        /// The type name of the configured codec.
        codec: &'static str,
        /// The codec that probably wrote the log.
        stored: &'static str,
        /// The decoding error.
        source: BoxError,
    },
    /// A received snapshot is truncated or corrupt. It was not installed. The message omits the
    /// checksums, because they would reveal something about the contents of an encrypted log.
    #[error(
        "cannot install the snapshot: the {} bytes received do not match the length ({} bytes) and \
         checksum of the original; send it again", found.len, expected.len
    )]
    SnapshotMismatch {
        /// The sender's digest.
        expected: SnapshotDigest,
        /// The digest of the received data.
        found: SnapshotDigest,
    },
    /// openraft failed to start or to shut down.
    #[error("openraft failed: {0}")]
    Raft(String),
    /// The log may have lost a vote in a truncation or a repair, so
    /// the node could vote twice in one term.
    #[error(
        "cannot start the node: its log was damaged or restored, and may have lost a vote; remove \
         this member from its Raft group, and add one with a new id and an empty log, or call \
         accept_lost_vote if the group has no other member, not even a learner"
    )]
    VoteLost,
    /// The state machine needs entries that have been purged from the log.
    #[error(
        "cannot start the node: the log is purged through entry {purged}, but the state machine \
         needs entry {needed}; a state machine must store its snapshots durably and restore the \
         latest one when it is created; replace this member if that snapshot is lost"
    )]
    MachineBehind {
        /// The index of the first entry that the state machine has not applied.
        needed: Index,
        /// The index of the last purged entry.
        purged: Index,
    },
    /// The codec decodes its encoding of a value as a different value. Nothing was written.
    #[error(
        "cannot store {what}: {codec} would return a different value; change the type or its serde \
         attributes, or use a codec that preserves it"
    )]
    Changed {
        /// What was to be stored.
        what: ValueKind,
        /// The codec's type name.
        codec: &'static str,
    },
    /// A repair or a truncation has dropped synced data, so the node's vote could elect a leader
    /// that lacks a committed entry. A `Node` can start on such a log.
    #[error(
        "cannot start the node: a repair has dropped synced data from its log; replace this member \
         with one that has a new id and an empty log, start it with Node, or call \
         Log::acknowledge_loss if the group has no other member"
    )]
    DataLost,
    /// A leader's request was refused, because an earlier write is still waiting. The node keeps
    /// running, and the leader repeats the request.
    #[error(
        "cannot accept the leader's request while an earlier write waits: {cause}; the node \
         continues by itself once that ends"
    )]
    Busy {
        /// What the write is waiting for.
        cause: String,
    },
    /// A call panicked on a worker thread, which runs the application's code for snapshots and its
    /// codec.
    #[error(
        "a worker thread panicked, probably in the application's code; see the panic's message"
    )]
    Panicked,
}

/// The kind of value that a codec failed on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ValueKind {
    /// The entry at this index.
    Entry(Index),
    /// The vote.
    Vote,
    /// The id of the last committed entry.
    Committed,
    /// The metadata of a snapshot.
    SnapshotMeta,
    /// A command that has not been proposed yet.
    Command,
}

impl std::fmt::Display for ValueKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Entry(index) => write!(f, "entry {index}"),
            Self::Command => f.write_str("the command"),
            Self::Vote => f.write_str("the vote"),
            Self::Committed => f.write_str("the committed id"),
            Self::SnapshotMeta => f.write_str("the metadata of a snapshot"),
        }
    }
}

impl Error {
    /// Whether the cause is a lack of disk space, file descriptors, memory or threads.
    #[must_use]
    pub fn is_shortage(&self) -> bool {
        match self {
            Self::Log(error) => error.is_shortage(),
            Self::Thread(_) => true,
            _ => false,
        }
    }

    #[cfg(any(feature = "v0_9", feature = "v0_10"))]
    pub(crate) fn raft(error: impl ToString) -> Self {
        Self::Raft(error.to_string())
    }

    pub(crate) fn decode(what: ValueKind, source: impl Into<BoxError>) -> Self {
        Self::Decode { what, source: source.into() }
    }

    pub(crate) fn encode(what: ValueKind, source: impl Into<BoxError>) -> Self {
        Self::Encode { what, source: source.into() }
    }
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        let kind = match &error {
            Error::Log(hardlog::Error::Io { source, .. }) => source.kind(),
            Error::Log(hardlog::Error::Full { .. }) => io::ErrorKind::StorageFull,
            Error::Log(hardlog::Error::Corrupt(_))
            | Error::Decode { .. }
            | Error::Undecodable { .. }
            | Error::Changed { .. }
            | Error::CodecMismatch { .. }
            | Error::SnapshotMismatch { .. }
            | Error::OtherEntry { .. } => io::ErrorKind::InvalidData,
            Error::App(source) | Error::Thread(source) => source.kind(),
            _ => io::ErrorKind::Other,
        };
        Self::new(kind, error)
    }
}
