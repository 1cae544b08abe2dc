//! The errors that prevent a node from starting, or stop it.

use std::{io, path::PathBuf};

use hardlog::{EntryId, Index};

use crate::{config::ConfigError, core::Violation, message::NodeId, payload::UnknownKind};

/// Why a node failed to start, or stopped. A stopped node serves no requests, but its earlier votes
/// and acknowledgements remain valid.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A log operation failed.
    #[error("log error: {0}")]
    Log(#[source] hardlog::Error),
    /// The settings are invalid.
    #[error("invalid configuration: {0}")]
    Config(#[from] ConfigError),
    /// The log's batch size limit is less than the node may have to write at once.
    #[error(
        "the node may write {needed} bytes at once, but the log's batch limit is {batch_max}; \
         reduce unsaved_bytes_max, append_bytes_max or command_bytes_max"
    )]
    BatchTooSmall {
        /// The batch size that [`Config`](crate::Config) requires, including overhead.
        needed: u64,
        /// Largest batch of the log, in bytes; see [`hardlog::Options::batch_max`].
        batch_max: u64,
    },
    /// The node is not one of the peers, or has id 0.
    #[error("node {0} is not one of the peers")]
    NotAPeer(NodeId),
    /// The directory belongs to another node.
    #[error(
        "the log belongs to node {found_id} of cluster {found_cluster}, \
         not to node {id} of cluster {cluster}"
    )]
    WrongNode {
        /// The configured node id.
        id: NodeId,
        /// The configured cluster id.
        cluster: u64,
        /// The node id stored in the log.
        found_id: NodeId,
        /// The cluster id stored in the log.
        found_cluster: u64,
    },
    /// The log does not record a valid node id, and cannot be claimed as a new log.
    #[error(
        "the log does not record which node it belongs to; check the directory, or start with \
         `abstain` if a repair has lost data in it. If `wal-tool snapshot import` has created it, \
         restore it as a new cluster, as you would a backup"
    )]
    Nameless,
    /// A peer rejected this node because its directory was wiped or rolled back to an older copy,
    /// so it may have lost votes and acknowledgements. It must join as a new node, with an empty
    /// directory and a new id.
    #[error(
        "node {by} has seen this node with a different or newer log: the directory was wiped or \
         rolled back to an older copy; join under a new id, with an empty directory"
    )]
    Disowned {
        /// The peer that rejected this node.
        by: NodeId,
    },
    /// This node was to found a cluster together with a peer that has other members. It has no
    /// entries, and does not start again with its directory.
    #[error(
        "cannot found a cluster with node {peer}: it belongs to a cluster with other members. To \
         add this node to that cluster, empty its directory and start it as a joining node \
         (--create --join in hardlog-kv). To found a new cluster, start all nodes with empty \
         directories and the same peers"
    )]
    OtherFounders {
        /// The peer.
        peer: NodeId,
    },
    /// The log comes from a backup, or damage has destroyed data that may have held this node's
    /// vote. The node could vote twice in one term, so it must be replaced or rescued.
    #[error(
        "the log may have lost a vote, because it was truncated or damaged, or comes from a backup; \
         join under a new id, with an empty directory, or use `rescue::Rescue` if this is the only \
         node or no majority of the nodes is left"
    )]
    VoteInDoubt,
    /// The log lost data that only another leader could restore, but this node is the only voter.
    #[error(
        "the log {lost}, and names no other node that votes and could restore it; \
         `wal-tool repair {}` shows what was lost and how to continue without it; \
         if another voter has since been added, join under a new id with an empty directory",
        hardlog::internal::shell_quote(dir)
    )]
    OnlyVoter {
        /// A description of the loss.
        lost: String,
        /// The log's directory.
        dir: PathBuf,
    },
    /// The log of a sole voter ends before one of its snapshots, so it has lost committed entries.
    #[error(
        "the log ends at entry {last}, but has a snapshot of entry {snapshot}: committed entries \
         are lost, and it names no other voter that could restore them. To keep that snapshot's \
         data, run `wal-tool snapshot export DIR {snapshot} -o FILE` and `wal-tool snapshot import \
         NEW FILE`, and restore NEW as a new cluster, as you would a backup. To continue without \
         it, move its file out of DIR/snapshots. If another voter has since been added, join \
         under a new id with an empty directory"
    )]
    SnapshotAhead {
        /// The last index of the snapshot.
        snapshot: Index,
        /// The last index of the log.
        last: Index,
    },
    /// The log could not be repaired from peers.
    #[error("cannot repair the log from peers: {0}")]
    NotMended(String),
    /// The log starts at index 0, but Raft indexes start at 1.
    #[error("the log begins at index 0; Raft counts from 1")]
    FirstIndex,
    /// The membership in the log or a snapshot cannot be decoded.
    #[error("the log or its snapshot holds a configuration that this version cannot read")]
    Configuration,
    /// Entries were trimmed and no snapshot covers them.
    #[error("the log begins at {first}, and no snapshot covers the entries before it")]
    NoSnapshot {
        /// First index of the log.
        first: Index,
    },
    /// The state machine failed to restore a snapshot.
    #[error("the state machine cannot be restored from the snapshot at {index}: {source}")]
    Restore {
        /// Last index of the snapshot.
        index: Index,
        /// The underlying error.
        source: io::Error,
    },
    /// The snapshot that completes a rescue or restore could not be written.
    #[error("cannot write the snapshot that completes the rescue: {0}; check the disk and retry")]
    Snapshot(#[source] io::Error),
    /// The log holds an entry that a newer version wrote.
    #[error(transparent)]
    Payload(#[from] UnknownKind),
    /// A peer violated the Raft protocol.
    #[error(transparent)]
    Violation(#[from] Violation),
    /// A network operation failed.
    #[error("network error: {0}")]
    Network(#[source] io::Error),
    /// A thread could not be spawned.
    #[error("cannot spawn a thread: {0}")]
    Thread(#[source] io::Error),
    /// One of the node's threads panicked, most likely in the state machine.
    #[error("the thread {0:?} panicked")]
    Panicked(&'static str),
    /// The state machine failed to apply commands. The next start passes them again.
    #[error(
        "the state machine cannot apply the entries from {index} on: {source}; remove the cause \
         and restart the node"
    )]
    Apply {
        /// The first index of the batch.
        index: Index,
        /// The underlying error.
        source: io::Error,
    },
    /// A state machine on disk includes entries that the log neither has nor can get from a leader.
    #[error(
        "the state machine has applied entry {} of term {}, which does not follow from the log's \
         entry {} of term {}: the log was replaced or has lost entries, or the state is from \
         another cluster. Start with the log that belongs to this state, or move the state \
         machine's files away to rebuild them from the log. Keep those files: without other \
         voters, they may be the only copy of the later commands",
        applied.index, applied.term, found.index, found.term
    )]
    StateMachineAhead {
        /// The last entry that the state machine includes.
        applied: EntryId,
        /// The committed entry that contradicts it, or the end of the log.
        found: EntryId,
    },
    /// This node would protect the data less than a peer. It has no entries yet, or its log has no
    /// record of its safeguards.
    #[error(
        "cannot run in a cluster with node {peer}: this node would expose the data, because it \
         lacks that node's {}. Start it with the same settings{}, or name the safeguards that it \
         may lack (--drop-safeguards in hardlog-kv)",
        if *encryption { "encryption" } else { "passwords or other checks of clients" },
        if *encryption { " and an empty directory" } else { "" }
    )]
    LacksSafeguards {
        /// The peer.
        peer: NodeId,
        /// Whether only that node's log is encrypted.
        encryption: bool,
        /// The [bits of the application](crate::NodeBuilder::safeguards) that this node lacks.
        application: u32,
    },
    /// The log records safeguards that the node neither has nor
    /// [drops](crate::NodeBuilder::drop_safeguards).
    #[error(
        "cannot start the node: it would expose the data, because its log records safeguards that \
         it now lacks (bits {application:#x}). Declare them again, or drop them with \
         `NodeBuilder::drop_safeguards`"
    )]
    DropsSafeguards {
        /// The [bits of the application](crate::NodeBuilder::safeguards) that this node lacks.
        application: u32,
    },
    /// [`NodeConfig::first_start`](crate::NodeConfig::first_start) is set, but the directory holds a
    /// log that has a term, an entry, a snapshot or damage.
    #[error(
        "cannot create the node's log: the directory holds a log that was already used. Set \
         `first_start` or `create_if_missing` only for the very first start, because with it a node \
         that has lost its directory starts empty"
    )]
    UsedLog,
}

impl Error {
    /// Whether the cause is a lack of space, descriptors, threads or memory, so that a retry may
    /// succeed.
    pub(crate) fn is_shortage(&self) -> bool {
        match self {
            Self::Thread(_) => true,
            // `EAGAIN`: the log or the transport could not start a thread.
            Self::Log(hardlog::Error::Io { source, .. }) | Self::Network(source)
                if source.kind() == io::ErrorKind::WouldBlock =>
            {
                true
            }
            Self::Log(error) => error.is_shortage(),
            Self::Restore { source, .. } => {
                hardlog::Error::find_in(source).is_some_and(hardlog::Error::is_shortage)
                    || has_os_shortage(source)
            }
            Self::Network(source) => has_os_shortage(source),
            _ => false,
        }
    }
}

/// Whether `error` is, or was caused by, a shortage that the operating system reported.
fn has_os_shortage(error: &io::Error) -> bool {
    let first: &(dyn std::error::Error + 'static) = error;
    // The source of an `io::Error` skips the error that it wraps.
    let causes = std::iter::successors(Some(first), |cause| {
        match cause.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
            Some(wrapped) => Some(wrapped),
            None => cause.source(),
        }
    });
    causes.filter_map(|cause| cause.downcast_ref::<io::Error>()).any(|cause| {
        let copy = cause.raw_os_error().map_or(cause.kind().into(), io::Error::from_raw_os_error);
        hardlog::Error::from(copy).is_shortage()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("the database failed")]
    struct DatabaseError(#[source] io::Error);

    #[test]
    fn a_restore_is_retried_exactly_if_a_shortage_is_among_its_causes() {
        let wrappers: [fn(io::Error) -> io::Error; 3] =
            [|cause| cause, io::Error::other, |cause| io::Error::other(DatabaseError(cause))];
        let kinds = [(io::ErrorKind::StorageFull, true), (io::ErrorKind::InvalidData, false)];
        for wrap in wrappers {
            for (kind, is_shortage) in kinds {
                let error = Error::Restore { index: 1, source: wrap(kind.into()) };
                assert_eq!(error.is_shortage(), is_shortage, "{error:?}");
            }
        }
    }
}
