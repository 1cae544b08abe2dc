//! Waits for what nodes store about each other. They do so after handshakes and notices, which no
//! write waits for.

use std::path::Path;

use bytes::Bytes;
use hardlog::{
    fs::DiskFs,
    inspect::{self, VerifyOptions},
    internal::slots::SEEN_SLOT,
};

use super::cluster::{Cluster, until};
use crate::{
    NodeId, boot,
    rollback::{self, CounterConfig, CounterExchange, RollbackCounters},
};

/// Reads a metadata slot of a node that may be running. It is empty if it has not been written.
fn slot(dir: &Path, key: u64) -> Bytes {
    let report = inspect::verify(&DiskFs::new(dir), VerifyOptions::new(), &mut |_| {});
    report.unwrap().summary.slot(key).unwrap_or_default()
}

/// The rollback counters that the log in `dir` holds for `peer`.
pub(super) fn counters(dir: &Path, peer: NodeId) -> CounterExchange {
    let stored = slot(dir, rollback::SLOT);
    let counters = RollbackCounters::from_slot(&stored, CounterConfig::default(), false);
    counters.unwrap().exchange_for(peer)
}

/// Waits until all other nodes have stored the log id of node `id`.
pub(super) fn await_recorded(cluster: &Cluster, id: NodeId) {
    for peer in cluster.peers.keys().filter(|peer| **peer != id) {
        until("the peer has recorded the node's log", || {
            let seen = boot::decode_seen_peers(&slot(&cluster.dir(*peer), SEEN_SLOT));
            seen.unwrap().contains_key(&id)
        });
    }
}

/// Waits until all other nodes have stored a higher counter of node `id` than `copy` holds.
pub(super) fn await_outdated(cluster: &Cluster, id: NodeId, copy: &Path) {
    for peer in cluster.peers.keys().filter(|peer| **peer != id) {
        let old = counters(copy, *peer).own;
        until("the peer has a newer counter", || counters(&cluster.dir(*peer), id).heard > old);
    }
}
