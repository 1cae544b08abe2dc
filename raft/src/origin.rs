//! A number that tells clusters apart which have the same id but different histories.
//!
//! Founders derive it from their ids, a joining node takes it from its peers, and a rescue chooses
//! a new one. Nodes compare it in the handshake: see `transport::decision`.
//!
//! Unlike the random [`ClusterIdentity`], the origin exists before the first commit, and earlier
//! releases know it. The identity follows it in the same slot, so a rescue by any release erases it.

use bytes::Bytes;
use hardlog::{Batch, Class, LogId, Term, internal::slots::ORIGIN_SLOT};

use crate::{core::ClusterIdentity, message::NodeId};

/// Set in the origin of a rescued cluster.
const RESCUED: u32 = 1 << 31;

/// The default is the origin of a joining node that has met no peer yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Origin(pub(crate) u32);

impl Origin {
    /// The origin of a cluster with these founders, in ascending order.
    pub(crate) fn founded_by(founders: impl IntoIterator<Item = NodeId>) -> Self {
        let ids: Vec<u8> = founders.into_iter().flat_map(NodeId::to_le_bytes).collect();
        Self(if ids.is_empty() { 0 } else { (crc32fast::hash(&ids) & !RESCUED).max(1) })
    }

    /// The origin of the cluster that a rescue of this log starts in `term`.
    pub(crate) fn rescued(log_id: LogId, term: Term) -> Self {
        Self(crc32fast::hash(&[&log_id.0[..], &term.to_le_bytes()].concat()) | RESCUED)
    }

    /// The origin in the log's metadata slots, if a rescue or a peer has supplied one.
    pub(crate) fn stored(slot: impl Fn(u64) -> Option<Bytes>) -> Option<Self> {
        Some(Self(u32::from_le_bytes(*slot(ORIGIN_SLOT)?.first_chunk()?)))
    }

    pub(crate) fn store(self, identity: Option<ClusterIdentity>, batch: &mut Batch) {
        let mut value = self.0.to_le_bytes().to_vec();
        value.extend(identity.into_iter().flat_map(ClusterIdentity::encode));
        batch.save_meta(ORIGIN_SLOT, Class::Promise, value);
    }

    pub(crate) fn is_known(self) -> bool {
        self.0 != 0
    }

    pub(crate) fn is_rescued(self) -> bool {
        self.0 & RESCUED != 0
    }
}

/// The identity of the cluster in the log's metadata slots.
pub(crate) fn stored_identity(slot: impl Fn(u64) -> Option<Bytes>) -> Option<ClusterIdentity> {
    ClusterIdentity::decode(slot(ORIGIN_SLOT)?.get(size_of::<u32>()..)?)
}
