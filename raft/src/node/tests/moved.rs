//! How a cluster learns about nodes that changed address or are down.

use std::net::TcpListener;

use super::{
    cluster::{Cluster, until},
    membership::change,
};
use crate::{
    AdminError, NodeId,
    core::Refused,
    membership::{Change, ChangeError, Member},
};

/// Assigns new addresses to nodes. Their peers learn them only once those nodes start.
fn moves(cluster: &mut Cluster, ids: impl Iterator<Item = NodeId>) -> Vec<(NodeId, TcpListener)> {
    let fresh = ids.map(|id| (id, TcpListener::bind("127.0.0.1:0").unwrap()));
    let fresh: Vec<_> = fresh.collect();
    cluster.peers.extend(fresh.iter().map(|(id, listener)| (*id, listener.local_addr().unwrap())));
    fresh
}

fn all_know(cluster: &Cluster, id: NodeId) {
    let address = Some(cluster.peers[&id]);
    until("all nodes know the new address", || {
        (1..=3).all(|of| {
            let known = cluster.handle(of).cluster().membership;
            known.members().get(&id).is_some_and(|member| member.address == address)
        })
    });
}

#[test]
fn a_cluster_that_restarts_at_new_addresses_reconnects_and_records_them() {
    let mut cluster = Cluster::start(3);
    cluster.write("before");
    cluster.agree();
    for _ in 0..2 {
        (1..=3).for_each(|id| cluster.shutdown(id));
        for (id, listener) in moves(&mut cluster, 1..=3) {
            cluster.move_to(id, listener);
        }
        cluster.write("after");
        (1..=3).for_each(|id| all_know(&cluster, id));
    }
}

#[test]
fn a_node_with_a_wildcard_address_reports_its_new_address_after_all_nodes_moved() {
    let mut cluster = Cluster::start(3);
    cluster.write("before");
    cluster.agree();
    (1..=3).for_each(|id| cluster.shutdown(id));
    cluster.config.insecure = true;
    for (id, listener) in moves(&mut cluster, 1..=3) {
        let address = cluster.peers[&id];
        if id == 1 {
            cluster.peers.insert(id, ([0, 0, 0, 0], address.port()).into());
        }
        cluster.move_to(id, listener);
        cluster.peers.insert(id, address);
    }
    let update = Change::Update { id: 1, member: Member::at(cluster.peers[&1]) };
    // A leader other than node 1 may have stored the address by itself.
    let unchanged = Err(AdminError::Refused(Refused::Change(ChangeError::Nothing)));
    until("the address update succeeds", || {
        let result = change(&cluster.handle(cluster.leader()), update.clone());
        result.is_ok() || result == unchanged
    });
    (1..=3).for_each(|id| all_know(&cluster, id));
    until("node 1 trusts the stored addresses", || cluster.handle(1).cluster().moved.is_empty());
}

#[test]
fn a_new_address_is_recorded_without_reconfiguring_the_peers() {
    let mut cluster = Cluster::start(3);
    cluster.write("before");
    for id in [1 + cluster.leader() % 3, cluster.leader()] {
        cluster.kill(id);
        cluster.write("meanwhile");
        let (id, listener) = moves(&mut cluster, std::iter::once(id)).remove(0);
        cluster.move_to(id, listener);
        all_know(&cluster, id);
        cluster.write("after");
        cluster.agree();
    }
}

#[test]
fn an_announced_address_is_visible_before_it_is_committed() {
    let mut cluster = Cluster::start(3);
    cluster.write("before");
    cluster.agree();
    (1..=3).for_each(|id| cluster.shutdown(id));
    // Two of the three connect, and each knows the other's address before it is committed.
    for (id, listener) in moves(&mut cluster, 1..=2) {
        cluster.move_to(id, listener);
    }
    let place = cluster.peers[&2];
    until("node 1 knows where node 2 is", || {
        let seen = cluster.handle(1).cluster();
        let stored = seen.membership.members().get(&2).and_then(|member| member.address);
        seen.moved.get(&2).and_then(|member| member.address).or(stored) == Some(place)
    });
}

#[test]
fn followers_report_unresponsive_members_and_the_last_leader() {
    let mut cluster = Cluster::start(3);
    cluster.write("x");
    let leader = cluster.leader();
    let (gone, stays) = (1 + leader % 3, 1 + (leader + 1) % 3);
    let silent = |cluster: &Cluster, of| {
        let cluster = cluster.handle(of).cluster();
        cluster.silent_as_of.map(|_| cluster.silent.into_iter().collect::<Vec<_>>())
    };
    until("no member is reported as silent", || silent(&cluster, stays) == Some(vec![]));
    cluster.kill(gone);
    until("the stopped node is reported as silent", || silent(&cluster, stays) == Some(vec![gone]));
    // The leader publishes its own view only after it has sent the notice.
    until("the leader reports it too", || silent(&cluster, leader) == Some(vec![gone]));
    cluster.restart(gone);
    until("the restarted node is no longer reported as silent", || {
        silent(&cluster, stays) == Some(vec![])
    });
    cluster.kill(gone);
    cluster.kill(leader);
    until("the node knows no leader", || cluster.status(stays).leader.is_none());
    assert_eq!(cluster.status(stays).last_leader, Some(leader));
}
