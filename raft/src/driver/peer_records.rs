//! Stores what nodes compare when they connect: the peers' log ids, the origin and identity of the
//! cluster, and this node's safeguards.

use hardlog::{Batch, Log, LogId};

use super::Driver;
use crate::{
    boot::{self, SeenPeers},
    core::ClusterIdentity,
    membership::Membership,
    message::NodeId,
    origin::{self, Origin},
    safeguards::Safeguards,
};

pub(super) struct PeerRecords {
    /// Each peer's log id and highest incarnation.
    seen: SeenPeers,
    origin: Origin,
    identity: Option<ClusterIdentity>,
    safeguards: Option<Safeguards>,
    seen_is_dirty: bool,
    cluster_is_dirty: bool,
    safeguards_are_dirty: bool,
}

impl Driver {
    /// Has the next batch record the node's safeguards, if they have changed. On a full disk the
    /// node runs without that write, and the log keeps its earlier record until there is space.
    pub(crate) fn record_safeguards(&mut self, own: Safeguards) {
        let (records, record) = (&mut self.peer_records, Safeguards { encryption: false, ..own });
        records.safeguards_are_dirty |= records.safeguards.replace(record) != Some(record);
    }
}

impl PeerRecords {
    pub(super) fn of(log: &Log) -> Self {
        let slot = |slot| log.meta(slot);
        let founders = boot::founders(slot).ok().flatten().unwrap_or_default();
        let founded = Origin::founded_by(founders.members().keys().copied());
        Self {
            seen: boot::seen_peers(log).unwrap_or_default(),
            origin: Origin::stored(slot).unwrap_or(founded),
            identity: origin::stored_identity(slot),
            safeguards: Safeguards::stored(slot),
            seen_is_dirty: false,
            cluster_is_dirty: false,
            safeguards_are_dirty: false,
        }
    }

    pub(super) fn set_peer(&mut self, peer: NodeId, log_id: LogId, incarnation: u64) {
        // A copy of the peer, started elsewhere, may have reported a higher incarnation.
        let known = self.seen.get(&peer).filter(|(known, _)| *known == log_id);
        let highest = known.map_or(incarnation, |(_, known)| incarnation.max(*known));
        let before = self.seen.insert(peer, (log_id, highest));
        self.seen_is_dirty |= before != Some((log_id, highest));
    }

    pub(super) fn set_origin(&mut self, origin: Origin) {
        self.origin = origin;
        self.cluster_is_dirty = true;
    }

    /// The same number from a later term causes no write.
    pub(super) fn set_identity(&mut self, identity: Option<ClusterIdentity>) {
        let number = |identity: ClusterIdentity| identity.number;
        self.cluster_is_dirty |= identity.map(number) != self.identity.map(number);
        self.identity = identity;
    }

    pub(super) fn is_dirty(&self) -> bool {
        self.seen_is_dirty || self.cluster_is_dirty || self.safeguards_are_dirty
    }

    /// Adds the changed slots to `batch`.
    pub(super) fn put(&mut self, batch: &mut Batch, membership: &Membership) {
        if self.seen_is_dirty {
            boot::put_seen_peers(batch, &mut self.seen, membership);
        }
        if self.cluster_is_dirty {
            self.origin.store(self.identity, batch);
        }
        if let Some(safeguards) = self.safeguards.filter(|_| self.safeguards_are_dirty) {
            safeguards.store(batch);
        }
    }

    /// Records that the batch was written. Returns whether it changed a slot.
    pub(super) fn written(&mut self) -> bool {
        let was_dirty = self.is_dirty();
        self.seen_is_dirty = false;
        self.cluster_is_dirty = false;
        self.safeguards_are_dirty = false;
        was_dirty
    }
}
