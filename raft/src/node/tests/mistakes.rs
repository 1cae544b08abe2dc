//! An operator's mistake with one node harms no other node.

use std::{fs, net::TcpListener};

use hardlog::{Batch, Log, LogId};
use hardlog_effort::files::copy_dir;

use super::{
    cluster::{Cluster, Journal, propose, until},
    records::await_recorded,
};
use crate::{
    Config, Node, NodeConfig, NodeId, boot, identity, membership::Membership, origin,
    rescue::Rescue, status::RecoveryState,
};

fn open(cluster: &Cluster, id: NodeId) -> Log {
    Log::open(cluster.dir(id), cluster.config(id).log).unwrap().0
}

/// Stops the node, and returns the identity of the cluster in its log.
fn stop_and_read_identity(cluster: &mut Cluster, id: NodeId) -> u64 {
    cluster.shutdown(id);
    let log = open(cluster, id);
    origin::stored_identity(|slot| log.meta(slot)).unwrap().number
}

#[test]
fn the_identity_outlives_its_entry_and_its_leader_but_not_a_rescue() {
    let mut cluster = Cluster::with(1, Config::production(), 1);
    cluster.write("first");
    until("the first entry is trimmed", || cluster.status(1).first > 1);
    let first = stop_and_read_identity(&mut cluster, 1);
    cluster.restart(1);
    cluster.add_voter(2);
    cluster.lead(2);
    cluster.write("second");
    cluster.agree();
    assert_eq!([1, 2].map(|id| stop_and_read_identity(&mut cluster, id)), [first; 2]);
    let mut log = open(&cluster, 2);
    Rescue::plan(&log).unwrap().apply(&mut log).unwrap();
    drop(log);
    cluster.restart(2);
    cluster.write("rescued");
    assert_ne!(stop_and_read_identity(&mut cluster, 2), first);
}

#[test]
fn a_node_that_met_another_cluster_before_it_was_added_joins_the_right_one() {
    let mut cluster = Cluster::start(3);
    cluster.write("before");
    let mut log = Log::create(cluster.dir(4), cluster.config(4).log).unwrap();
    identity::claim(&mut log, 4, cluster.config(4).cluster).unwrap();
    let mut others = (1..=3).map(|id| (id, (LogId([9; 16]), 1))).collect();
    let mut batch = Batch::new();
    boot::put_seen_peers(&mut batch, &mut others, &Membership::default());
    log.write(&batch).unwrap();
    log.close().unwrap();
    cluster.add_voter(4);
    cluster.write("after");
    cluster.agree();
}

#[test]
fn a_wiped_founder_stops_when_a_member_reaches_it() {
    let mut cluster = Cluster::start(1);
    cluster.add_voter(2);
    cluster.write("real");
    cluster.agree();
    await_recorded(&cluster, 1);
    (1..=2).for_each(|id| cluster.shutdown(id));
    fs::remove_dir_all(cluster.dir(1)).unwrap();
    let address = cluster.peers.remove(&2).unwrap();
    cluster.restart(1);
    cluster.write("alone");
    cluster.peers.insert(2, address);
    cluster.restart(2);
    until("the founder stops", || cluster.status(1).disowned_by == Some(2));
    assert!(propose(&cluster.handle(1), "refused").is_err());
    assert_eq!(cluster.status(2).error, None);
    // Node 2 could also belong to an unrelated cluster that once had this address.
    (1..=2).for_each(|id| cluster.kill(id));
    cluster.restart(1);
    cluster.write("the stop was not recorded");
}

#[test]
fn a_retired_copy_takes_neither_the_messages_nor_the_address_of_a_moved_member() {
    let mut cluster = Cluster::start(3);
    cluster.write("before");
    cluster.agree();
    cluster.lead(1);
    cluster.shutdown(3);
    let old = NodeConfig { dir: cluster.dir(100), ..cluster.config(3) };
    copy_dir(&cluster.dir(3), &old.dir);
    identity::mark_rejected(&mut open(&cluster, 100), 1);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let moved = listener.local_addr().unwrap();
    cluster.peers.insert(3, moved);
    cluster.move_to(3, listener);
    let address = |cluster: &Cluster| cluster.handle(1).cluster().membership.members()[&3].address;
    until("the move is recorded", || address(&cluster) == Some(moved));
    cluster.shutdown(3);
    let retired = Node::builder(old).start(Journal::default()).unwrap();
    until("the copy retires", || retired.handle().status().standing == RecoveryState::Replace);
    // Node 1 keeps dialling both addresses while its quorum check runs out.
    cluster.shutdown(2);
    until("node 1 has no leader", || cluster.status(1).leader.is_none());
    cluster.restart(3);
    cluster.write("after");
    cluster.agree();
    assert_eq!(address(&cluster), Some(moved));
}
