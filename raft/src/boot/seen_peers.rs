//! The metadata slot with the identities of the peers that a node has met.

use std::collections::BTreeMap;

use hardlog::{
    Batch, Class, Log, LogId,
    internal::slots::{NUMBERS_SLOT, ORIGIN_SLOT, SEEN_SLOT},
};

use crate::{error::Error, identity, membership::Membership, message::NodeId, origin::Origin};

/// The size of one record: node id, log id and incarnation.
const SEEN_LEN: usize = 32;
/// The number of records above which non-members are dropped.
const SEEN_MAX: usize = 120;

/// The log id and incarnation last seen from each peer.
pub(crate) type SeenPeers = BTreeMap<NodeId, (LogId, u64)>;

/// The log id and incarnation of every peer seen so far, including in earlier runs.
///
/// A node whose directory was wiped or rolled back has lost votes and acknowledgements. Only its
/// peers can detect that, so they persist what they have seen.
pub(crate) fn seen_peers(log: &Log) -> Result<SeenPeers, Error> {
    decode_seen_peers(&log.meta(SEEN_SLOT).unwrap_or_default())
}

/// Whether the node `id` may invent an identity for its cluster if it knows none.
///
/// A snapshot from an earlier release can hide one. A member that holds it would refuse this node as
/// one of another cluster, unless the two have met. A rescue has discarded all earlier identities.
pub(super) fn may_invent_identity(
    log: &Log,
    id: NodeId,
    mut members: impl Iterator<Item = NodeId>,
) -> bool {
    let is_rescued = Origin::stored(|slot| log.meta(slot)).is_some_and(Origin::is_rescued);
    if log.snapshot_mark().is_none() || is_rescued {
        return true;
    }
    seen_peers(log).is_ok_and(|seen| members.all(|peer| peer == id || seen.contains_key(&peer)))
}

/// Decodes the value of `SEEN_SLOT`.
pub(crate) fn decode_seen_peers(bytes: &[u8]) -> Result<SeenPeers, Error> {
    let number = |bytes: &[u8]| Some(u64::from_le_bytes(*bytes.first_chunk()?));
    let row = |row: &[u8]| {
        let (id, rest) = row.split_at_checked(8)?;
        let (log_id, incarnation) = rest.split_first_chunk()?;
        Some((number(id)?, (LogId(*log_id), number(incarnation)?)))
    };
    let rows = bytes.chunks(SEEN_LEN).map(|bytes| row(bytes).ok_or(Error::Configuration));
    rows.collect()
}

/// Adds `seen` to a batch. Drops non-members first if there are more than `SEEN_MAX` peers.
pub(crate) fn put_seen_peers(batch: &mut Batch, seen: &mut SeenPeers, membership: &Membership) {
    if seen.len() > SEEN_MAX {
        seen.retain(|id, _| membership.contains(*id));
    }
    let mut bytes = Vec::with_capacity(seen.len() * SEEN_LEN);
    for (id, (log_id, incarnation)) in seen.iter() {
        bytes.extend(id.to_le_bytes());
        bytes.extend(log_id.0);
        bytes.extend(incarnation.to_le_bytes());
    }
    batch.save_meta(SEEN_SLOT, Class::Promise, bytes);
}

/// Erases what an earlier release recorded about the peers of a node that was never added. They may
/// belong to another cluster than the one that the node is going to join.
pub(crate) fn forget_peers_before_joining(log: &mut Log) -> Result<(), Error> {
    let is_waiting = identity::is_fresh(log) && super::members(|slot| log.meta(slot))?.is_empty();
    if !is_waiting || seen_peers(log)?.is_empty() {
        return Ok(());
    }
    let mut batch = Batch::new();
    for slot in [SEEN_SLOT, NUMBERS_SLOT, ORIGIN_SLOT] {
        batch.save_meta(slot, Class::Promise, Vec::new());
    }
    // DURABILITY: counters are not sent while the log has unsynced writes from the start.
    match log.write(&batch).and_then(|_| log.sync()) {
        // A node must be able to start on a full disk. The next start tries again.
        Err(error) if error.is_shortage() => Ok(()),
        result => result.map_err(Error::Log),
    }
}

#[cfg(test)]
mod tests {
    use hardlog::{Entry, EntryId, Options};

    use super::*;

    #[test]
    fn a_node_with_a_snapshot_invents_an_identity_only_if_it_has_met_all_members() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = Log::create(dir.path(), Options::new().segment_size(1 << 20)).unwrap();
        let mut batch = Batch::new();
        let mut seen = SeenPeers::from([(2, (LogId([2; 16]), 1))]);
        put_seen_peers(&mut batch, &mut seen, &Membership::default());
        log.write(batch.append([Entry::new(1, 1, "")])).unwrap();
        let results = |log: &Log| [2, 3].map(|last| may_invent_identity(log, 1, 1..=last));
        assert_eq!(results(&log), [true, true]);
        let snapshot = log.snapshots().begin(EntryId::new(1, 1), &[]).unwrap();
        log.mark_snapshot(snapshot.commit().unwrap()).unwrap();
        assert_eq!(results(&log), [true, false]);
        let mut batch = Batch::new();
        Origin::rescued(log.log_id(), 2).store(None, &mut batch);
        log.write(&batch).unwrap();
        assert_eq!(results(&log), [true, true]);
    }
}
