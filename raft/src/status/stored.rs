//! The status of a stopped node, which is read without opening its log.

use hardlog::{EntryId, inspect::Summary};

use crate::{boot, core::Membership, error::Error, identity, message::NodeId};

/// What a node's directory says about the node. Unlike [`hardlog::Log::open`], which starts a new
/// segment, reading it changes no file.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoredStatus {
    /// The node's id.
    pub id: NodeId,
    /// Its cluster.
    pub cluster: u64,
    /// The membership of the latest configuration in its log.
    pub membership: Membership,
    /// Its last entry.
    pub last: Option<EntryId>,
}

impl StoredStatus {
    /// Decodes the summary of a verification. An encrypted log must have been verified with its key.
    ///
    /// # Errors
    /// `Nameless` if no node was ever started on this log, or `Configuration` if its membership
    /// cannot be decoded.
    pub fn of(summary: &Summary) -> Result<Self, Error> {
        let slot = |key| summary.slot(key);
        let owner = slot(identity::NODE_SLOT).and_then(|value| identity::decode(&value));
        let (id, cluster) = owner.ok_or(Error::Nameless)?;
        Ok(Self { id, cluster, membership: boot::members(slot)?, last: summary.last })
    }
}
