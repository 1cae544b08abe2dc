//! Steps for tests that put a simulated cluster into a specific state.

use std::sync::Arc;

use bytes::Bytes;
use hardlog::EntryId;

use super::{
    Micros,
    cluster::{Setting, SimCluster},
    null_machine::NullStateMachine,
    process::NodeProcess,
};
use crate::{
    call::{AdminRequest, Call},
    core::Change,
    message::{Message, NodeId},
};

/// A time that no test reaches.
pub(super) const NEVER: Micros = 86_400_000_000;
/// Enough milliseconds for a write to be committed and applied on all connected nodes.
pub(super) const SETTLE_MILLIS: u64 = 200;

/// Returns the settings of a three-node cluster without faults or automatic restarts.
pub(super) fn setting() -> Setting {
    Setting { restart_after: (NEVER, NEVER), ..Setting::fault_free(3) }
}

/// Returns a cluster whose nodes have started and connected, but have not handled any event.
pub(super) fn new_cluster(setting: Setting) -> SimCluster {
    SimCluster::new(setting, 7, Box::new(|_| Box::new(NullStateMachine)))
}

/// Returns a cluster that has elected a leader.
pub(super) fn cluster_with_leader(setting: Setting) -> SimCluster {
    let mut cluster = new_cluster(setting);
    run_for(&mut cluster, 2000);
    assert!(cluster.leader().is_some(), "a leader should have been elected");
    cluster
}

/// Returns the leader, followed by the two other nodes.
pub(super) fn leader_and_followers(cluster: &SimCluster) -> [NodeId; 3] {
    let leader = cluster.leader().expect("the cluster should have a leader");
    [leader, 1 + leader % 3, 1 + (leader + 1) % 3]
}

/// Runs the cluster, and checks that no rule is violated.
pub(super) fn run_for(cluster: &mut SimCluster, millis: u64) {
    cluster.run_until(cluster.now() + millis * 1000);
    assert_eq!(cluster.violation, None);
}

pub(super) fn process(cluster: &mut SimCluster, id: NodeId) -> &mut NodeProcess {
    let host = cluster.hosts.get_mut(&id).expect("the node should exist");
    host.process.as_mut().expect("the node should be running")
}

/// Commits a command on all connected nodes.
pub(super) fn commit(cluster: &mut SimCluster, command: &'static str) -> EntryId {
    let [leader, ..] = leader_and_followers(cluster);
    process(cluster, leader).propose(&Bytes::from(command), |_| {});
    let entry = process(cluster, leader).core().last_id();
    run_for(cluster, SETTLE_MILLIS);
    assert_eq!(cluster.checks.committed(), entry.index);
    entry
}

/// Passes a message to its receiver, whatever the state of the network, and runs a round there.
pub(super) fn deliver(cluster: &mut SimCluster, message: Message) {
    let to = message.to;
    process(cluster, to).step(message);
    cluster.round(to);
}

pub(super) fn admin_request(cluster: &mut SimCluster, id: NodeId, request: AdminRequest) {
    process(cluster, id).admin_request(request);
    cluster.after_admin_request(id);
}

/// Asks the leader to remove a member, without the delay of checking that the others are live.
pub(super) fn request_removal(cluster: &mut SimCluster, id: NodeId) {
    let [leader, ..] = leader_and_followers(cluster);
    let call = Call::new(&Arc::default(), |_| {});
    admin_request(cluster, leader, AdminRequest::ForceChange(Change::Remove { id }, call));
}

/// Takes and marks a snapshot on a node.
pub(super) fn take_snapshot(cluster: &mut SimCluster, id: NodeId) {
    admin_request(cluster, id, AdminRequest::Snapshot);
    run_for(cluster, SETTLE_MILLIS);
}

/// Makes a node's disk complete no sync before `until`.
pub(super) fn stall_syncs(cluster: &mut SimCluster, id: NodeId, until: Micros) {
    cluster.hosts.get_mut(&id).expect("the node should exist").hangs_until = until;
}
