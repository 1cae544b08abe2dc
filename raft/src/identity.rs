//! The owner of a log: a metadata slot names its node and cluster from the first start on.
//!
//! A directory that belongs to another node is refused, since its promises were made in that
//! node's name. One that a peer found out to be wiped or put back to an older copy never takes part
//! again.

use bytes::Bytes;
use hardlog::{Class, Error as LogError, HardState, Log, hard_state::slots};

use crate::{boot, error::Error, message::NodeId};

/// The slot of the log's metadata that holds node and cluster.
pub const NODE_SLOT: u64 = slots::NODE_SLOT;

const VERSION: u8 = 1;

/// Writes the identity into a fresh log; compares it in one that has been used.
pub(crate) fn establish(log: &mut Log, id: NodeId, cluster: u64) -> Result<(), Error> {
    if log.first_log_index() == 0 {
        return Err(Error::FirstIndex);
    }
    match check(|slot| log.meta(slot), id, cluster)? {
        true => Ok(()),
        // The damage of a log that was mended may have hidden the name. Peers know the log all the same.
        false if !is_fresh(log) && !boot::is_repaired(log) => Err(Error::Nameless),
        false => claim(log, id, cluster).map_err(Error::Log),
    }
}

/// Whether the metadata of a log names this node. False if it names nobody.
pub(crate) fn check(
    meta: impl Fn(u64) -> Option<Bytes>,
    id: NodeId,
    cluster: u64,
) -> Result<bool, Error> {
    if let Some(by) = meta(slots::DISOWNED_SLOT).as_ref().and_then(|bytes| bytes.first_chunk()) {
        return Err(Error::Disowned { by: u64::from_le_bytes(*by) });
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

/// Node and cluster that the log belongs to.
pub(crate) fn owner(log: &Log) -> Option<(NodeId, u64)> {
    decode(&log.meta(NODE_SLOT)?)
}

/// The slot and its value for a log that a peer disowned.
pub(crate) fn rejected_slot(by: NodeId) -> (u64, Bytes) {
    (slots::DISOWNED_SLOT, Bytes::copy_from_slice(&by.to_le_bytes()))
}

/// Remembers that a peer disowned this log. The node takes part no longer, whatever becomes of it.
pub(crate) fn mark_rejected(log: &mut Log, by: NodeId) {
    let (slot, value) = rejected_slot(by);
    let saved = log.save_meta(slot, Class::Promise, &value);
    // DURABILITY: the process may end now, and its successor must not try its luck with other peers.
    if let Err(error) = saved.and_then(|_| log.sync()) {
        tracing::error!(%error, "could not record that peers refuse this node");
    }
}

fn is_fresh(log: &Log) -> bool {
    log.next_log_index() == 1 && log.hard_state() == HardState::default()
}

/// Writes the identity, durably.
pub(crate) fn claim(log: &mut Log, id: NodeId, cluster: u64) -> Result<(), LogError> {
    log.save_meta(NODE_SLOT, Class::Ordered, &encode(id, cluster))?;
    // DURABILITY: before the first promise is made in this node's name.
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
