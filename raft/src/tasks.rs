//! What the driver has others do, and what they report back.
//!
//! The driver never touches the state machine nor a snapshot file: both may take long, and a leader
//! must not miss a heartbeat. It hands out jobs in an order that matters (a restore between the
//! commands before and after it) and takes reports whenever they come.

use bytes::Bytes;
use hardlog::{EntryId, Index, LogId, SnapshotMark, Term};

use crate::{
    call::Call,
    error::Error,
    membership::Configuration,
    message::{NodeId, SnapshotChunk},
    repair::{RepairRequest, RepairResponse},
};

/// A proposal that is in the log and whose caller waits.
pub(crate) struct PendingProposal {
    pub(crate) index: Index,
    pub(crate) term: Term,
    pub(crate) call: Call<Bytes>,
}

/// For the thread that owns the state machine.
pub(crate) enum ApplyTask {
    /// Apply the entries up to here and answer those who wait for them.
    Entries { to: Index, waiting: Vec<PendingProposal> },
    /// Everything that the reads need is applied by the jobs before this one.
    Reads(Vec<Call<()>>),
    /// Take a snapshot now, whether one is due or not.
    Snapshot,
    /// Replace the state by this snapshot, which is installed.
    Restore(EntryId),
}

/// For the thread that moves snapshots between nodes.
pub(crate) enum TransferTask {
    /// Begin to send the snapshot.
    Offer { to: NodeId, id: EntryId },
    /// Send the bytes from `offset` on.
    SendChunk { to: NodeId, id: EntryId, offset: u64 },
    /// The transfer is over, one way or the other.
    Close { to: NodeId },
    /// A leader sent this.
    Received { from: NodeId, chunk: SnapshotChunk },
}

/// What the node's other threads tell the driver.
#[derive(Debug)]
pub(crate) enum Report {
    /// A snapshot of this node's own state is complete on disk.
    SnapshotTaken(SnapshotMark),
    /// A piece of a snapshot is read and can be sent.
    ChunkRead { to: NodeId, chunk: SnapshotChunk },
    /// The snapshot cannot be read any more.
    SnapshotUnreadable { to: NodeId },
    /// A piece was stored; the next one begins at `offset`.
    ChunkStored { from: NodeId, id: EntryId, offset: u64 },
    /// A leader's snapshot is complete on disk, and not marked yet.
    SnapshotReceived { from: NodeId, mark: SnapshotMark, configuration: Configuration },
    /// A peer said hello, and it is the node it was.
    PeerSeen { peer: NodeId, log_id: LogId, incarnation: u64 },
    /// A peer knows this node with another log, or with this one when it held more.
    RejectedByPeer { by: NodeId },
    /// Another node asks for something that only the driver knows.
    RepairRequest { from: NodeId, ask: RepairRequest },
    /// Another node answered what this one asked it for.
    RepairResponse { from: NodeId, give: RepairResponse },
    /// The node cannot go on.
    Failed(Error),
}
