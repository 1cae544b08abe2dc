//! The tasks that the driver sends to worker threads, and the reports that it receives.
//!
//! The driver never calls the state machine or accesses snapshot files, because both can be slow
//! and a leader must not miss a heartbeat. Each worker runs its tasks in order. Reports arrive
//! asynchronously.

use std::collections::VecDeque;

use bytes::Bytes;
use hardlog::{EntryId, Index, LogId, SnapshotMark, Term};

use crate::{
    call::Call,
    error::Error,
    membership::Configuration,
    message::{NodeId, SnapshotChunk},
    origin::Origin,
    repair::{RepairRequest, RepairResponse},
};

/// An appended proposal whose caller is waiting for the result.
pub(crate) struct PendingProposal {
    pub(crate) index: Index,
    pub(crate) term: Term,
    pub(crate) call: Call<Bytes>,
}

/// A task for the apply thread.
pub(crate) enum ApplyTask {
    /// Bring the state machine to an index.
    Apply(Apply),
    /// Take a snapshot now, whether one is due or not.
    Snapshot,
}

/// An index for the state machine to reach, and the callers that wait for it.
pub(crate) struct Apply {
    pub(crate) to: Index,
    /// Proposals at or before `to`, in index order. Each is answered when its entry is applied.
    pub(crate) proposals: VecDeque<PendingProposal>,
    /// Reads whose index is at most `to`. They are answered once the state machine has reached it.
    pub(crate) reads: Vec<Call<()>>,
}

/// A task for the snapshot transfer worker.
pub(crate) enum TransferTask {
    /// Start sending the snapshot.
    Offer { to: NodeId, id: EntryId },
    /// Send the chunk at `offset`.
    SendChunk { to: NodeId, id: EntryId, offset: u64 },
    /// Close the snapshot, because the transfer has finished or was abandoned.
    Close { to: NodeId },
    /// Store a chunk from the leader.
    Received { from: NodeId, chunk: SnapshotChunk },
}

/// A report to the driver from another thread of the node.
#[derive(Debug)]
pub(crate) enum Report {
    /// A snapshot of this node's own state is complete on disk.
    SnapshotTaken(SnapshotMark),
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
    /// A peer that this node lists as a founder belongs to a cluster with other founders.
    OtherFounders { peer: NodeId },
    /// A peer that this node lists as a founder was started as a joining node.
    FounderWithoutMembers,
    /// A peer has supplied the origin of the cluster.
    OriginLearned(Origin),
    /// A peer sent a repair request that only the driver can answer.
    RepairRequest { from: NodeId, request: RepairRequest },
    /// A peer answered one of this node's repair requests.
    RepairResponse { from: NodeId, response: RepairResponse },
    /// A fatal error.
    Failed(Error),
}
