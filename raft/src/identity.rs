//! Records which node owns a log. A metadata slot holds the node and cluster ids from the first
//! start on.
//!
//! A node refuses another node's directory, because the votes in it belong to that node. A
//! directory that a peer has rejected as wiped or rolled back never participates in Raft again.

use bytes::Bytes;
use hardlog::{
    Batch, Class, Error as LogError, HardState, Log,
    internal::{Client, slots},
};

use crate::{error::Error, message::NodeId};

/// The metadata slot that holds the node id and cluster id.
pub(crate) const NODE_SLOT: u64 = slots::NODE_SLOT;

const VERSION: u8 = 1;
/// Follows the peer's id in `DISOWNED_SLOT` if that peer's cluster has other founders.
const OTHER_FOUNDERS: u8 = 1;

/// Writes the identity to a new log, or verifies that of an existing log.
pub(crate) fn establish(log: &mut Log, id: NodeId, cluster: u64) -> Result<(), Error> {
    if log.first_log_index() == 0 {
        return Err(Error::FirstIndex);
    }
    match check(|slot| log.meta(slot), id, cluster)? {
        true => mark(log).map_err(Error::Log),
        // A repaired log may have lost this slot. Peers still recognise it by its log id.
        false if !is_fresh(log) && !is_repaired(log) => Err(Error::Nameless),
        false => claim(log, id, cluster).map_err(Error::Log),
    }
}

/// Marks a log of an earlier release, so that the tools know it as a node's.
fn mark(log: &mut Log) -> Result<(), LogError> {
    if log.meta(Client::SLOT).is_some() {
        return Ok(());
    }
    // DURABILITY: no sync. If this write is lost, the next start repeats it.
    match log.save_meta(Client::SLOT, Class::Ordered, &Client::Node.mark(false)) {
        // A node must be able to start on a full disk.
        Err(error) if error.is_shortage() => Ok(()),
        result => result.map(drop),
    }
}

/// Returns true if the log belongs to this node, and false if it has no owner. Fails if it belongs
/// to another node or was rejected by a peer.
pub(crate) fn check(
    meta: impl Fn(u64) -> Option<Bytes>,
    id: NodeId,
    cluster: u64,
) -> Result<bool, Error> {
    let rejection = meta(slots::DISOWNED_SLOT).unwrap_or_default();
    if let Some((by, reason)) = rejection.split_first_chunk() {
        let by = u64::from_le_bytes(*by);
        return Err(match reason {
            [OTHER_FOUNDERS] => Error::OtherFounders { peer: by },
            _ => Error::Disowned { by },
        });
    }
    match meta(NODE_SLOT) {
        Some(found) if found == encode(id, cluster) => Ok(true),
        Some(found) => Err(match decode(&found) {
            Some((found_id, found_cluster)) => {
                Error::WrongNode { id, cluster, found_id, found_cluster }
            }
            None => Error::Nameless,
        }),
        None => Ok(false),
    }
}

/// The node id and cluster id stored in the log.
pub(crate) fn owner(log: &Log) -> Option<(NodeId, u64)> {
    decode(&log.meta(NODE_SLOT)?)
}

/// The slot update that records a rejection by peer `by`.
pub(crate) fn rejected_slot(by: NodeId) -> (u64, Bytes) {
    (slots::DISOWNED_SLOT, Bytes::copy_from_slice(&by.to_le_bytes()))
}

/// Records that a peer rejected this log. The node must stop participating even if this fails.
pub(crate) fn mark_rejected(log: &mut Log, by: NodeId) {
    save_rejection(log, &rejected_slot(by).1);
}

/// Records that this log must not found a cluster, because `peer` belongs to another one.
pub(crate) fn mark_other_founders(log: &mut Log, peer: NodeId) {
    save_rejection(log, &[&peer.to_le_bytes()[..], &[OTHER_FOUNDERS]].concat());
}

fn save_rejection(log: &mut Log, value: &[u8]) {
    if crate::restriction::is_vote_lost(log) {
        return; // The node never participates again anyway.
    }
    let saved = log.save_meta(slots::DISOWNED_SLOT, Class::Promise, value);
    // DURABILITY: the process may exit now, and must not rejoin through other peers on restart.
    if let Err(error) = saved.and_then(|_| log.sync()) {
        tracing::error!(%error, "could not record that peers refuse this node");
    }
}

/// Whether the log has never held an entry, a term or a vote.
pub(crate) fn is_fresh(log: &Log) -> bool {
    log.next_log_index() == 1 && log.hard_state() == HardState::default()
}

/// Whether the log was repaired from peers, and its slots have not yet been rebuilt.
pub(crate) fn is_repaired(log: &Log) -> bool {
    log.meta(slots::REPAIRED_SLOT).is_some_and(|value| !value.is_empty())
}

/// Writes the identity, durably.
pub(crate) fn claim(log: &mut Log, id: NodeId, cluster: u64) -> Result<(), LogError> {
    let mut batch = Batch::new();
    batch.save_meta(NODE_SLOT, Class::Ordered, encode(id, cluster));
    log.write(batch.save_meta(Client::SLOT, Class::Ordered, Client::Node.mark(false)))?;
    // DURABILITY: the identity must be durable before the node votes or acknowledges entries.
    log.sync()
}

fn encode(id: NodeId, cluster: u64) -> Bytes {
    let mut bytes = vec![VERSION];
    bytes.extend_from_slice(&id.to_le_bytes());
    bytes.extend_from_slice(&cluster.to_le_bytes());
    Bytes::from(bytes)
}

pub(crate) fn decode(bytes: &[u8]) -> Option<(NodeId, u64)> {
    let (version, rest) = bytes.split_first()?;
    let (id, rest) = rest.split_first_chunk()?;
    let (cluster, rest) = rest.split_first_chunk()?;
    let known = *version == VERSION && rest.is_empty();
    known.then(|| (u64::from_le_bytes(*id), u64::from_le_bytes(*cluster)))
}
