//! The Raft messages between nodes.
//!
//! The names follow Figures 2 and 13 of the Raft paper. Every message carries its sender's term. A
//! node that sees a later term adopts it first (section 5.1), unless the term is only proposed by a
//! pre-vote. Messages may be lost, duplicated, delayed and reordered. The code that creates a
//! message decides whether it must wait for a sync; see [`crate::durable`].

use bytes::Bytes;
use hardlog::{Entry, EntryId, Index, Term, snapshot::SnapshotOffer};
use serde::{Deserialize, Serialize};

/// A node's permanent identifier. A node whose disk was wiped must rejoin with a new one.
pub type NodeId = u64;

/// One message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    /// The sender.
    pub from: NodeId,
    /// The recipient.
    pub to: NodeId,
    /// The sender's term. For [`Body::PreVote`] and a granted [`Body::PreVoteReply`], the term in
    /// which the candidate would campaign.
    pub term: Term,
    /// The content.
    pub body: Body,
}

/// The content of a message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Body {
    /// Asks whether the sender would win an election, before it increments its term (dissertation
    /// 9.6). The reply is not binding.
    PreVote {
        /// Id of the sender's last entry.
        last: EntryId,
    },
    /// The reply to [`Body::PreVote`].
    PreVoteReply {
        /// Whether the sender would vote for the recipient.
        granted: bool,
    },
    /// RequestVote (section 5.2). Sent only after the candidate's term and own vote are durable.
    Vote {
        /// Id of the sender's last entry, for the election restriction (section 5.4.1).
        last: EntryId,
        /// Set for a leader transfer: recipients vote even if they have a live leader (dissertation
        /// 4.2.3).
        transfer: bool,
    },
    /// The reply to [`Body::Vote`]. A granted vote is sent only after it is durable.
    VoteReply {
        /// Whether the sender votes for the receiver in this term.
        granted: bool,
    },
    /// AppendEntries (section 5.3). Sent immediately, in parallel with the leader's own write
    /// (dissertation 10.2.1).
    Append {
        /// Id of the entry just before `entries`.
        prev: EntryId,
        /// Consecutive entries to store. Empty in a probe for the point at which the logs match.
        entries: Vec<Entry>,
        /// The leader's commit index.
        commit: Index,
    },
    /// The reply to AppendEntries or to a complete snapshot. Sent only after the acknowledged data
    /// is durable.
    AppendReply(AppendReply),
    /// A heartbeat (section 5.2). It is separate from AppendEntries so that it can overtake bulk
    /// data.
    Heartbeat {
        /// Highest index that is committed and that the receiver is known to have.
        commit: Index,
        /// Round of leadership confirmation for linearizable reads (dissertation 6.4).
        round: u64,
    },
    /// The reply to [`Body::Heartbeat`].
    HeartbeatReply {
        /// The round that is confirmed.
        round: u64,
    },
    /// InstallSnapshot (section 7), one chunk of it.
    Snapshot(SnapshotChunk),
    /// Asks for the next chunk.
    SnapshotReply {
        /// The snapshot's last entry id.
        id: EntryId,
        /// Offset of the first byte that the sender does not have.
        offset: u64,
    },
    /// Transfers leadership: the recipient, whose log matches the leader's, must campaign
    /// immediately (dissertation 3.10).
    TimeoutNow,
}

/// Whether a follower accepted the entries that it was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AppendReply {
    /// The follower's log equals the leader's up to here: `prev.index + entries.len()` of the
    /// request, or the last index of an installed snapshot.
    Accepted {
        /// The last matching index.
        matched: Index,
    },
    /// The entry before the sent ones differs or is missing.
    Rejected {
        /// `prev.index` of the request.
        prev: Index,
        /// The term of the follower's entry at `prev`, or `None` if it has no such entry.
        conflict_term: Option<Term>,
        /// First index of that term; without a term, the index from which to send.
        conflict_index: Index,
    },
}

/// One chunk of a snapshot.
///
/// An empty chunk at offset 0 offers the snapshot. The reply gives the offset to continue from,
/// which resumes an interrupted transfer. Every chunk repeats the offer, and a different one makes
/// the receiver start over, because two snapshots of the same entry must not be mixed. A
/// [`Node`](crate::Node) puts an id of its file before the offer's metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotChunk {
    /// Identifies the snapshot.
    pub offer: SnapshotOffer,
    /// The offset of `data` in the snapshot.
    pub offset: u64,
    /// The bytes.
    pub data: Bytes,
}

/// Starts the metadata of an offer that names its file. A snapshot's own metadata starts with an
/// index, which is never that high.
const FILE_ID_MAGIC: [u8; 8] = [0xff; 8];
const FILE_ID_PREFIX_LEN: usize = FILE_ID_MAGIC.len() + size_of::<u64>();

impl SnapshotChunk {
    /// Names the file from which the chunk was read.
    ///
    /// ```text
    ///                0          8         16
    ///   offer.meta   │ 8 × 0xff │ file id │ the snapshot's own metadata …
    /// ```
    /// The id is part of the metadata because the fields of a chunk are public API.
    pub(crate) fn with_file_id(mut self, id: u64) -> Self {
        self.offer.meta = [&FILE_ID_MAGIC[..], &id.to_le_bytes(), &self.offer.meta].concat().into();
        self
    }

    /// The snapshot's own metadata.
    pub(crate) fn meta(&self) -> Bytes {
        let meta = &self.offer.meta;
        // A caller of `Core` builds its own chunks, which have no id.
        let has_id = meta.len() >= FILE_ID_PREFIX_LEN && meta.starts_with(&FILE_ID_MAGIC);
        meta.slice(if has_id { FILE_ID_PREFIX_LEN } else { 0 }..)
    }

    /// The offer from which the receiver creates its file.
    pub(crate) fn offer_without_file_id(&self) -> SnapshotOffer {
        SnapshotOffer { meta: self.meta(), ..self.offer }
    }
}

/// What nodes exchange before a slow leader transfers its leadership: see `driver::handover`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum HandoverNotice {
    /// The leader is slow, and asks for the receiver's rate.
    Offer,
    /// The entries per hour that the sender could apply as leader, or 0 if it cannot lead now.
    Rate(u64),
}

impl Message {
    /// The message's approximate size for flow control: its payloads plus a fixed overhead.
    #[must_use]
    pub fn weight(&self) -> u64 {
        let payload = match &self.body {
            Body::Append { entries, .. } => {
                entries.iter().map(|entry| entry.payload.len() as u64 + 32).sum()
            }
            Body::Snapshot(chunk) => (chunk.data.len() + chunk.offer.meta.len()) as u64,
            _ => 0,
        };
        payload + 64
    }
}

impl Body {
    /// Whether only the leader of the term sends this.
    #[must_use]
    pub fn is_from_leader(&self) -> bool {
        matches!(
            self,
            Self::Append { .. } | Self::Heartbeat { .. } | Self::Snapshot(_) | Self::TimeoutNow
        )
    }
}
