//! The core's output: what to save, send and apply.
//!
//! A driver takes a [`Ready`], writes its save to the log as one batch, and sends the immediate
//! messages. It holds the deferred replies until the log's durable watermark covers them, and
//! reports that to the core. The write and the sends may happen in either order, because a leader
//! replicates in parallel with its own write.

use hardlog::{Entry, EntryId, HardState, Index};

use crate::{
    durable::{DeferredReply, SaveNumber},
    membership::Configuration,
    message::{Message, NodeId, SnapshotChunk},
};

/// The work that the driver must do next.
#[derive(Debug, Default)]
#[must_use]
#[cfg_attr(test, derive(Clone))]
pub struct Ready {
    /// To be written as one batch; the core keeps it until [`Core::saved`](crate::core::Core::saved).
    pub save: Option<Save>,
    /// Messages that may be sent immediately.
    pub send: Vec<Message>,
    /// Deferred replies, which may be sent once their saves are durable.
    pub promises: Vec<DeferredReply<Message>>,
    /// The highest index that may be applied: it is committed, and durable on this node.
    pub apply_to: Index,
    /// Reads whose read index has been confirmed.
    pub reads: Vec<ReadReady>,
    /// Reads that must fail because this node is no longer the leader.
    pub reads_lost: Vec<ReadToken>,
    /// Snapshot transfer work.
    pub snapshots: Snapshots,
}

impl Ready {
    pub(crate) fn read_done(&mut self, token: ReadToken, index: Index) {
        self.reads.push(ReadReady { token, index });
    }
}

/// Snapshot transfer work. The core decides which followers need a snapshot and which snapshots to
/// accept, but never reads or stores their data.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub struct Snapshots {
    /// Followers that need a snapshot because their next entries have been trimmed.
    pub wanted: Vec<NodeId>,
    /// Chunk requests from followers: the follower, the snapshot and the next offset.
    pub chunks_wanted: Vec<(NodeId, EntryId, u64)>,
    /// Chunks that came from the leader.
    pub chunks: Vec<(NodeId, SnapshotChunk)>,
}

/// Identifies a read request.
pub type ReadToken = u64;

/// A read may be answered once `index` is applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadReady {
    /// The read request.
    pub token: ReadToken,
    /// The read index.
    pub index: Index,
}

/// The changes that bring the log up to date with the core. They form one batch, in field order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Save {
    /// The save's number, to which deferred replies refer.
    pub number: SaveNumber,
    /// Remove all entries and continue after this one, the last entry of an installed snapshot.
    pub reset: Option<EntryId>,
    /// Drop the entries from here on.
    pub truncate_from: Option<Index>,
    /// Append these.
    pub entries: Vec<Entry>,
    /// Term, vote and commit index, if they differ from what was last written.
    pub hard_state: Option<HardState>,
    /// The latest committed configuration and all later ones, if they have changed since the last
    /// save. Pass them to [`Core::restored`](crate::core::Core::restored) after a restart.
    pub configurations: Option<Vec<Configuration>>,
}
