//! The tasks that the driver sends to the snapshot transfer worker, and the reports that it
//! receives from all threads. `apply_queue` holds the work of the apply thread.
//!
//! The driver never calls the state machine or accesses snapshot files, because both can be slow
//! and a leader must not miss a heartbeat. Each worker runs its tasks in order. Reports arrive
//! asynchronously.

use std::{collections::VecDeque, mem::discriminant};

use hardlog::{EntryId, Index, LogId, SnapshotMark};

use crate::{
    core::ClusterIdentity,
    error::Error,
    membership::Configuration,
    message::{NodeId, SnapshotChunk},
    origin::Origin,
    repair::{RepairRequest, RepairResponse},
};

/// A task for the snapshot transfer worker.
pub(crate) enum TransferTask {
    /// Start sending the snapshot.
    Offer { to: NodeId, id: EntryId },
    /// Send the chunk at `offset`.
    SendChunk { to: NodeId, id: EntryId, offset: u64 },
    /// Close the snapshot, because the transfer has finished or was abandoned.
    Close { to: NodeId },
    /// Store a chunk that the leader sent, or that a repair fetched.
    Received { from: NodeId, chunk: SnapshotChunk },
    /// Delete the partial file of the snapshot that was being received, if there is one.
    Abandon,
}

impl TransferTask {
    /// Queues the task in place of an earlier one of its kind for the same peer, so that the queue
    /// stays short while the worker is blocked. Transfers recover from lost chunks and offers.
    pub(crate) fn enqueue(self, queue: &mut VecDeque<Self>) {
        // A repeated offer arrives as an empty chunk, and must not replace a chunk with data.
        let is_offer =
            |task: &Self| matches!(task, Self::Received { chunk, .. } if chunk.data.is_empty());
        let subject = |task: &Self| (discriminant(task), task.peer(), is_offer(task));
        queue.retain(|queued| subject(queued) != subject(&self));
        queue.push_back(self);
    }

    fn peer(&self) -> Option<NodeId> {
        match self {
            Self::Offer { to, .. } | Self::SendChunk { to, .. } | Self::Close { to } => Some(*to),
            Self::Received { from, .. } => Some(*from),
            Self::Abandon => None,
        }
    }
}

/// A report to the driver from another thread of the node.
#[derive(Debug)]
pub(crate) enum Report {
    /// A snapshot of this node's own state is complete on disk.
    SnapshotTaken(SnapshotMark),
    /// The disk has little room beside the next snapshot, and this index has been applied.
    SpaceIsShort(Index),
    /// A snapshot chunk was read and can be sent.
    ChunkRead { to: NodeId, chunk: SnapshotChunk },
    /// The snapshot that was being sent is unreadable.
    SnapshotUnreadable { to: NodeId },
    /// A chunk was stored, and the next one starts at `offset`.
    ChunkStored { from: NodeId, id: EntryId, offset: u64 },
    /// A snapshot could not be stored because the disk is full.
    NoSpaceForSnapshot,
    /// A leader's snapshot is complete on disk, and not marked yet.
    SnapshotReceived { from: NodeId, mark: SnapshotMark, configuration: Configuration },
    /// A peer completed a handshake with a valid log id and incarnation.
    PeerSeen { peer: NodeId, log_id: LogId, incarnation: u64 },
    /// A peer has seen this node with a different or newer log.
    RejectedByPeer { by: NodeId },
    /// This node leads alone in the place of a member of a larger cluster. It must stop, but the
    /// evidence is too weak to be recorded.
    Displaced { by: NodeId },
    /// A peer that this node lists as a founder belongs to a cluster with other founders.
    OtherFounders { peer: NodeId },
    /// A peer that this node lists as a founder was started as a joining node.
    FounderWithoutMembers,
    /// A peer has supplied the origin of the cluster.
    OriginLearned(Origin),
    /// A peer has supplied the identity of the cluster.
    IdentityLearned(ClusterIdentity),
    /// A peer sent a repair request that only the driver can answer.
    RepairRequest { from: NodeId, request: RepairRequest },
    /// A peer answered one of this node's repair requests.
    RepairResponse { from: NodeId, response: RepairResponse },
    /// A fatal error.
    Failed(Error),
}

impl Report {
    /// Whether this report makes `earlier` redundant. Peers cause these reports again and again,
    /// even while the driver is blocked. All others answer a task or end a thread.
    pub(crate) fn supersedes(&self, earlier: &Self) -> bool {
        match (self, earlier) {
            (
                Self::PeerSeen { peer, log_id, incarnation },
                Self::PeerSeen { peer: old_peer, log_id: old_log_id, incarnation: old_incarnation },
            ) => peer == old_peer && log_id == old_log_id && incarnation >= old_incarnation,
            (Self::RepairRequest { from: new, .. }, Self::RepairRequest { from: old, .. })
            | (Self::RejectedByPeer { by: new }, Self::RejectedByPeer { by: old })
            | (Self::Displaced { by: new }, Self::Displaced { by: old })
            | (Self::OtherFounders { peer: new }, Self::OtherFounders { peer: old }) => new == old,
            (Self::FounderWithoutMembers, Self::FounderWithoutMembers)
            | (Self::SpaceIsShort(_), Self::SpaceIsShort(_)) => true,
            (Self::IdentityLearned(new), Self::IdentityLearned(old)) => new >= old,
            _ => false,
        }
    }
}
