//! A node's metrics, reported through the `metrics` facade. Without a recorder they are discarded.
//! The names are a stable API, and follow etcd's where possible. [`NAMES`] lists them, and tests
//! compare it with `metrics.txt` in this crate's directory.
//!
//! | metric | kind | etcd's name |
//! |---|---|---|
//! | `raft_network_active_peers{Remote}` | gauge: whether the peer is connected to this node | the same, `etcd_` |
//! | `raft_network_disconnected_peers_total{Remote}` | counter | the same |
//! | `raft_network_peer_sent_bytes_total{To}` | counter | the same |
//! | `raft_network_peer_received_bytes_total{From}` | counter | the same |
//! | `raft_network_peer_sent_failures_total{To}` | counter: messages dropped because of a full queue or no connection | the same |
//! | `raft_network_connections_refused_total` | counter | |
//! | `raft_network_snapshot_send_success{To}` | counter: sent to its last byte | the same |
//! | `raft_network_snapshot_receive_success{From}` | counter: complete and verified on disk | the same |
//! | `raft_server_is_learner` | gauge | the same |
//! | `raft_server_removed` | gauge: the node was removed from its cluster | |
//! | `raft_server_disk_hangs` | gauge | |
//! | `raft_server_unsaved_bytes` | gauge: entries not yet written to the log | |
//! | `raft_server_follower_lag_entries{To}` | gauge: the peer's lag in entries; 0 unless this node leads it | |
//! | `raft_server_apply_duration_seconds` | histogram: time to apply one batch of commands | the same |
//! | `raft_server_slow_apply_total` | counter: batches that took over 100 ms | the same |
//! | `raft_heal_lacking` | gauge: faulty entries in this node's log | |
//! | `raft_heal_waiting_seconds` | gauge: how long the node has been waiting for a repair | |
//! | `raft_heal_healed_total` | counter: entries fetched from peers | |
//! | `raft_heal_given_total` | counter: entries served to peers for their repairs | |
//! | `raft_snap_save_duration_seconds` | histogram: a snapshot of this node's own state | `etcd_snap_fsync_duration_seconds` |
//!
//! Labelled handles are created once per connection, so recording a message costs one addition. An
//! application can derive leader, proposal and index metrics from [`Status`](crate::Status). The
//! engine reports the `raft_wal_…` metrics (`hardlog::metrics`).

use std::{collections::BTreeSet, time::Duration};

use metrics::{Counter, Gauge, Unit, counter, gauge, histogram};

use crate::message::NodeId;

/// Applying a batch of commands counts as slow if it takes longer than this.
const SLOW_APPLY: Duration = Duration::from_millis(100);

/// The type of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Only rises.
    Counter,
    /// Rises and falls.
    Gauge,
    /// Durations in seconds.
    Histogram,
}

/// Every metric of this crate: its name, type, label (empty if none) and description.
pub const NAMES: [(&str, Kind, &str, &str); 20] = [
    (ACTIVE, Kind::Gauge, "Remote", "Whether the peer is connected to this node: 1 or 0"),
    (DISCONNECTED, Kind::Counter, "Remote", "Connections from the peer that were closed"),
    (SENT_BYTES, Kind::Counter, "To", "Bytes sent to the peer"),
    (RECEIVED_BYTES, Kind::Counter, "From", "Bytes received from the peer"),
    (SENT_FAILURES, Kind::Counter, "To", "Messages dropped: queue full or no connection"),
    (REFUSED, Kind::Counter, "", "Connections that this node rejected"),
    (SNAPSHOT_SENT, Kind::Counter, "To", "Snapshots sent completely"),
    (SNAPSHOT_RECEIVED, Kind::Counter, "From", "Snapshots received and verified"),
    (IS_LEARNER, Kind::Gauge, "", "Whether the node is a learner: 1 or 0"),
    (REMOVED, Kind::Gauge, "", "Whether the node was removed from its cluster: 1 or 0"),
    (DISK_HANGS, Kind::Gauge, "", "Whether a sync has stalled: 1 or 0"),
    (UNSAVED, Kind::Gauge, "", "Bytes of entries not yet written to the log"),
    (LAG, Kind::Gauge, "To", "Entries by which the follower lags this leader"),
    (APPLY, Kind::Histogram, "", "Time to apply one batch of commands"),
    (SLOW, Kind::Counter, "", "Batches of commands that took more than 100 ms to apply"),
    (ENTRIES_FAULTY, Kind::Gauge, "", "Faulty entries in this node's log"),
    (REPAIR_WAIT, Kind::Gauge, "", "Seconds for which the node has been waiting for a repair"),
    (ENTRIES_REPAIRED, Kind::Counter, "", "Entries fetched from peers for repairs"),
    (ENTRIES_SERVED, Kind::Counter, "", "Entries served to peers for their repairs"),
    (SNAPSHOT_SAVED, Kind::Histogram, "", "Time to write a snapshot of this node's state"),
];

const ACTIVE: &str = "raft_network_active_peers";
const DISCONNECTED: &str = "raft_network_disconnected_peers_total";
const SENT_BYTES: &str = "raft_network_peer_sent_bytes_total";
const RECEIVED_BYTES: &str = "raft_network_peer_received_bytes_total";
const SENT_FAILURES: &str = "raft_network_peer_sent_failures_total";
const REFUSED: &str = "raft_network_connections_refused_total";
const SNAPSHOT_SENT: &str = "raft_network_snapshot_send_success";
const SNAPSHOT_RECEIVED: &str = "raft_network_snapshot_receive_success";
const IS_LEARNER: &str = "raft_server_is_learner";
const REMOVED: &str = "raft_server_removed";
const DISK_HANGS: &str = "raft_server_disk_hangs";
const UNSAVED: &str = "raft_server_unsaved_bytes";
const LAG: &str = "raft_server_follower_lag_entries";
const APPLY: &str = "raft_server_apply_duration_seconds";
const SLOW: &str = "raft_server_slow_apply_total";
const ENTRIES_FAULTY: &str = "raft_heal_lacking";
const REPAIR_WAIT: &str = "raft_heal_waiting_seconds";
const ENTRIES_REPAIRED: &str = "raft_heal_healed_total";
const ENTRIES_SERVED: &str = "raft_heal_given_total";
const SNAPSHOT_SAVED: &str = "raft_snap_save_duration_seconds";

/// Registers the descriptions, and exports the counters and gauges without a label as 0, so that
/// the first event shows as an increase. A peer's series start at 0 when the peer becomes known.
/// Call it once, after installing a recorder.
pub fn describe() {
    use metrics::{describe_counter, describe_gauge, describe_histogram};
    for (name, kind, _, text) in NAMES {
        match kind {
            Kind::Counter => describe_counter!(name, text),
            Kind::Gauge => describe_gauge!(name, text),
            Kind::Histogram => describe_histogram!(name, Unit::Seconds, text),
        }
    }
    register(None);
}

/// Creates the series that are labelled with `peer` or, for `None`, those without a label. Existing
/// series keep their values.
pub(crate) fn register(peer: Option<NodeId>) {
    for (name, kind, label, _) in NAMES {
        let labels = match (label, peer) {
            ("", None) => Vec::new(),
            ("", Some(_)) | (_, None) => continue,
            (_, Some(peer)) => vec![(label, peer.to_string())],
        };
        match kind {
            Kind::Counter => counter!(name, &labels).increment(0),
            Kind::Gauge => gauge!(name, &labels).increment(0.0),
            Kind::Histogram => {}
        }
    }
}

/// The metrics for traffic to one peer.
#[derive(Clone, Debug)]
pub(crate) struct Outgoing {
    pub(crate) bytes: Counter,
    pub(crate) failures: Counter,
}

impl Outgoing {
    pub(crate) fn to(peer: NodeId) -> Self {
        let peer = peer.to_string();
        Self {
            bytes: counter!(SENT_BYTES, "To" => peer.clone()),
            failures: counter!(SENT_FAILURES, "To" => peer),
        }
    }
}

/// The metrics for one connection from a peer.
#[derive(Clone, Debug)]
pub(crate) struct Incoming {
    active: Gauge,
    ended: Counter,
    pub(crate) bytes: Counter,
}

impl Incoming {
    pub(crate) fn from(peer: NodeId) -> Self {
        let peer = peer.to_string();
        Self {
            active: gauge!(ACTIVE, "Remote" => peer.clone()),
            ended: counter!(DISCONNECTED, "Remote" => peer.clone()),
            bytes: counter!(RECEIVED_BYTES, "From" => peer),
        }
    }

    /// Records that the peer's control channel has connected.
    pub(crate) fn connected(&self) {
        self.active.set(1.0);
    }

    /// Records that the control channel has closed and was not replaced.
    pub(crate) fn disconnected(&self) {
        self.active.set(0.0);
        self.ended.increment(1);
    }
}

pub(crate) fn refused() {
    counter!(REFUSED).increment(1);
}

pub(crate) fn snapshot_sent(to: NodeId) {
    counter!(SNAPSHOT_SENT, "To" => to.to_string()).increment(1);
}

pub(crate) fn snapshot_received(from: NodeId) {
    counter!(SNAPSHOT_RECEIVED, "From" => from.to_string()).increment(1);
}

pub(crate) fn snapshot_saved(took: Duration) {
    histogram!(SNAPSHOT_SAVED).record(took.as_secs_f64());
}

pub(crate) fn applied(took: Duration) {
    histogram!(APPLY).record(took.as_secs_f64());
    counter!(SLOW).increment(u64::from(took > SLOW_APPLY));
}

/// Counts entries fetched from peers.
pub(crate) fn entries_repaired(entries: usize) {
    counter!(ENTRIES_REPAIRED).increment(entries as u64);
}

/// Counts entries served to a peer for its repair.
pub(crate) fn entries_served(entries: usize) {
    counter!(ENTRIES_SERVED).increment(entries as u64);
}

/// Sets the number of faulty entries and the time spent waiting for their repair.
#[expect(clippy::cast_precision_loss, reason = "a metric is a float; indexes stay below 2^53")]
pub(crate) fn set_faulty_entries(entries: u64, time: Duration) {
    gauge!(ENTRIES_FAULTY).set(entries as f64);
    gauge!(REPAIR_WAIT).set(time.as_secs_f64());
}

/// Sets the gauges that hold only while a node participates in Raft, and clears them on drop.
#[derive(Debug, Default)]
pub(crate) struct RoleGauges {
    /// The followers whose lag was reported last.
    followers: BTreeSet<NodeId>,
    removed: bool,
}

impl RoleGauges {
    /// `lags` has the lag of each follower, and is empty unless the node leads.
    pub(crate) fn set(&mut self, now: NodeGauges, lags: impl IntoIterator<Item = (NodeId, u64)>) {
        set_node_gauges(now);
        self.removed = now.removed;
        let before = std::mem::take(&mut self.followers);
        for (follower, entries) in lags {
            set_follower_lag(follower, entries);
            self.followers.insert(follower);
        }
        before.difference(&self.followers).for_each(|former| set_follower_lag(*former, 0));
    }
}

impl Drop for RoleGauges {
    fn drop(&mut self) {
        self.set(NodeGauges { removed: self.removed, ..NodeGauges::default() }, []);
    }
}

/// The current values of a node's gauges.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct NodeGauges {
    pub(crate) is_learner: bool,
    pub(crate) removed: bool,
    pub(crate) disk_hangs: bool,
    pub(crate) unsaved_bytes: u64,
}

#[expect(clippy::cast_precision_loss, reason = "a metric is a float; these stay below 2^53")]
fn set_node_gauges(now: NodeGauges) {
    let flag = |is: bool| f64::from(u8::from(is));
    gauge!(IS_LEARNER).set(flag(now.is_learner));
    gauge!(REMOVED).set(flag(now.removed));
    gauge!(DISK_HANGS).set(flag(now.disk_hangs));
    gauge!(UNSAVED).set(now.unsaved_bytes as f64);
}

#[expect(clippy::cast_precision_loss, reason = "a metric is a float; indexes stay below 2^53")]
fn set_follower_lag(to: NodeId, entries: u64) {
    gauge!(LAG, "To" => to.to_string()).set(entries as f64);
}
