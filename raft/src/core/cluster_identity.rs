//! The random number that identifies a cluster. Nodes compare it in the handshake.
//!
//! Every leader states the identity in the no-op entry that begins its term, and invents one if it
//! knows none. A node adopts it when that entry commits. A node that does not receive the entry,
//! because a snapshot covers it, takes the identity from the greeting of the leader that sends the
//! snapshot, or of a peer that it has recorded.
//!
//! Earlier releases ignore the data of a no-op entry, and drop it with their next snapshot. During
//! an upgrade, a leader may therefore invent a second identity. The one of the later term wins.
//!
//! Nodes with different identities accept each other only if they have met. A node that may have
//! missed an identity thus invents one only if it has met all members; see `boot::seen_peers`.

use bytes::Bytes;
use hardlog::{Entry, EntryId, Term};

use super::{Core, LogView};
use crate::payload::Payload;

/// A committed identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ClusterIdentity {
    /// The term of a committed entry that states it.
    pub(crate) term: Term,
    pub(crate) number: u64,
}

impl ClusterIdentity {
    pub(crate) fn encode(self) -> Vec<u8> {
        [self.term.to_le_bytes(), self.number.to_le_bytes()].concat()
    }

    /// Decodes the start of `bytes`. No entry has term 0, so zeros mean that there is no identity.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (term, rest) = bytes.split_first_chunk()?;
        let term = Term::from_le_bytes(*term);
        let number = u64::from_le_bytes(*rest.first_chunk()?);
        (term > 0).then_some(Self { term, number })
    }
}

/// An entry that states the identity, and that may not be committed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IdentityEntry {
    pub(crate) id: EntryId,
    number: u64,
}

impl IdentityEntry {
    pub(crate) fn of(entry: &Entry) -> Option<Self> {
        Some(Self { id: entry.id, number: Payload::cluster_identity(entry)? })
    }

    fn identity(self) -> ClusterIdentity {
        ClusterIdentity { term: self.id.term, number: self.number }
    }
}

/// What a node knows about the identity of its cluster.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct IdentityState {
    pub(crate) committed: Option<ClusterIdentity>,
    pub(crate) last_entry: Option<IdentityEntry>,
    /// The random number that this node states if it leads and knows no other. `None` if a member
    /// that it has not met may hold an identity.
    pub(crate) fallback: Option<u64>,
}

impl<L: LogView> Core<L> {
    /// Passes on what the log holds. Call it at startup.
    pub(crate) fn restore_cluster_identity(&mut self, state: IdentityState) {
        self.identity = state;
    }

    pub(crate) fn cluster_identity(&self) -> Option<ClusterIdentity> {
        self.identity.committed
    }

    /// Adopts a committed identity, unless this node knows a later one.
    pub(crate) fn learn_cluster_identity(&mut self, identity: ClusterIdentity) {
        self.identity.committed = self.identity.committed.max(Some(identity));
    }

    /// The payload of the entry that begins this leader's term.
    pub(super) fn first_payload(&self) -> Bytes {
        let state = self.identity;
        let known = state.committed.max(state.last_entry.map(IdentityEntry::identity));
        let number = known.map(|identity| identity.number).or(state.fallback);
        number.map_or_else(Payload::no_op, Payload::no_op_with_cluster_identity)
    }

    /// Looks for the identity in entries that are about to be appended.
    pub(super) fn note_identity_entry(&mut self, entries: &[Entry]) {
        let found = entries.iter().rev().find_map(IdentityEntry::of);
        self.identity.last_entry = found.or(self.identity.last_entry);
    }

    /// Adopts the current leader's identity if it is committed. An entry of an earlier term may have
    /// been truncated or superseded.
    pub(super) fn commit_identity(&mut self) {
        if let Some(entry) = self.identity.last_entry
            && entry.id.term == self.term
            && entry.id.index <= self.commit
        {
            self.learn_cluster_identity(entry.identity());
        }
    }
}
