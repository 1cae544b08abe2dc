//! Keeps copies of a cluster away from the original.
//!
//! A copied log has the identity of its original and stores the original's addresses. If the copy
//! dialled them, the real nodes would take it for a member that has moved. So a node is *relocated*
//! if none of its configured addresses matches the log. A relocated node ignores stored addresses:
//! it dials, and reports to clients, only those that are configured or announced by a connected
//! peer. If all of a cluster's addresses really have changed, those are all that it needs.
//!
//! The leader then replaces the stored addresses, and erases those that it has no replacement for.
//! It does so one member at a time, so after a restart some addresses could match. A metadata slot
//! therefore keeps the node relocated until its log holds no unconfirmed address.

use bytes::Bytes;
use hardlog::{
    Batch, Class, Log,
    internal::slots::{FIRST_MEMBERS_SLOT, RELOCATED_SLOT},
};

use super::NodeConfig;
use crate::{
    Error, NodeId, boot,
    membership::{Member, Membership},
};

/// Whether a node with this configuration, `stored` membership and metadata slots is relocated.
pub(super) fn is_relocated(
    config: &NodeConfig,
    stored: &Membership,
    slot: impl Fn(u64) -> Option<Bytes>,
) -> bool {
    if slot(RELOCATED_SLOT).is_some_and(|value| !value.is_empty()) {
        return true;
    }
    let configured = config.peers.iter().filter(|(_, address)| !address.ip().is_unspecified());
    let matches: Vec<bool> = configured
        .filter_map(|(id, address)| Some(stored.members().get(id)?.address == Some(*address)))
        .collect();
    if matches.is_empty() && config.peers.len() == 1 {
        // The only configured address is a wildcard, which matches nothing. If the log has other
        // members, the node therefore counts as relocated, unless it founded its cluster alone and
        // with a wildcard address.
        let first = slot(FIRST_MEMBERS_SLOT).and_then(|bytes| Membership::decode(&bytes));
        let is_wildcard = |(id, member): (&NodeId, &Member)| (*id, member.address.is_none());
        let founded_with_wildcard = first
            .is_some_and(|first| first.members().iter().map(is_wildcard).eq([(config.id, true)]));
        return !founded_with_wildcard && stored.members().keys().any(|id| *id != config.id);
    }
    !matches.is_empty() && !matches.contains(&true)
}

/// Determines at start-up whether the node is relocated, and records it if so.
pub(super) fn detect(config: &NodeConfig, log: &mut Log) -> Result<bool, Error> {
    let stored = boot::members(|slot| log.meta(slot))?;
    if !is_relocated(config, &stored, |slot| log.meta(slot)) {
        return Ok(false);
    }
    for id in stored.members().keys().filter(|id| !config.peers.contains_key(id)) {
        tracing::warn!(
            "not dialling node {id} at its stored address: this node was started with all-new \
             addresses and may be a copy. If it is not, add node {id} to its peers"
        );
    }
    match log.write(&slot_update(true)) {
        // A node must be able to start on a full disk. The Raft thread retries the write.
        Err(error) if !error.is_shortage() => Err(Error::Log(error)),
        _ => Ok(true),
    }
}

/// Writes `relocated` to its metadata slot, if necessary, without blocking. Returns whether the
/// slot now holds that value.
pub(super) fn record(log: &mut Log, relocated: bool) -> bool {
    let recorded = log.meta(RELOCATED_SLOT).is_some_and(|value| !value.is_empty());
    // The driver reports a permanent failure of the log with its own next write.
    recorded == relocated || log.try_write(&slot_update(relocated)).is_ok()
}

fn slot_update(relocated: bool) -> Batch {
    let mut batch = Batch::new();
    // DURABILITY: no sync. The slot is ordered with the configurations, so it is set before the
    // first new address is durable and cleared only after the last one is.
    batch.save_meta(RELOCATED_SLOT, Class::Ordered, if relocated { vec![1] } else { Vec::new() });
    batch
}
