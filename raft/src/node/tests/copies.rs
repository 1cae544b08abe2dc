//! Copies of a cluster that are configured only with each other's addresses never contact the
//! original. Plain listeners take the original's place, so that any connection attempt shows.

use std::{collections::BTreeMap, net::TcpListener};

use hardlog::{Batch, Log, internal::slots::RELOCATED_SLOT};

use super::{
    cluster::{Cluster, until},
    repair::{corrupt_snapshots, with_snapshots},
};
use crate::{
    NodeId, boot,
    membership::{Change, Configuration, Member},
    transport::tests::ports,
};

struct Original(Vec<TcpListener>);

impl Original {
    /// As `replace_now`, after all nodes have applied a command.
    fn replace(cluster: &mut Cluster) -> Self {
        cluster.write("original");
        cluster.agree();
        Self::replace_now(cluster)
    }

    /// Stops the nodes and listens on their addresses. Their directories serve as the copies.
    fn replace_now(cluster: &mut Cluster) -> Self {
        (1..=3).for_each(|id| cluster.shutdown(id));
        let addresses = std::mem::take(&mut cluster.peers).into_values();
        Self(addresses.map(|address| TcpListener::bind(address).unwrap()).collect())
    }

    fn assert_not_contacted(&self) {
        for listener in &self.0 {
            listener.set_nonblocking(true).unwrap();
            assert!(listener.accept().is_err(), "a copy dialled the original");
        }
    }

    fn assert_hidden_from_clients(&self, cluster: &Cluster, id: NodeId) {
        until("the members are published", || !cluster.handle(id).cluster().membership.is_empty());
        let view = cluster.handle(id).cluster();
        for (member, stored) in view.membership.members() {
            let shown = view.moved.get(member).unwrap_or(stored).address;
            assert!(self.0.iter().all(|real| real.local_addr().ok() != shown), "{view:?}");
        }
    }
}

/// Configures new addresses for nodes 1 to `listed`, and starts nodes 1 to `started`.
fn start_copies(cluster: &mut Cluster, listed: NodeId, started: NodeId) {
    let mut listeners: BTreeMap<_, _> = (1..=listed).map(|id| (id, ports::listener())).collect();
    cluster.peers = listeners.iter().map(|(id, at)| (*id, at.local_addr().unwrap())).collect();
    listeners.retain(|id, _| *id <= started);
    listeners.into_iter().for_each(|(id, listener)| cluster.move_to(id, listener));
}

fn await_new_addresses(cluster: &Cluster) {
    until("the new addresses are in the log", || {
        let stored = cluster.handle(1).cluster().membership;
        let address = |id| stored.members().get(&id).and_then(|member| member.address);
        (1..=3).all(|id| address(id) == cluster.peers.get(&id).copied())
    });
    cluster.agree();
}

#[test]
fn copies_never_dial_an_absent_member_at_its_stored_address_even_after_a_restart() {
    for listed in [2, 3] {
        let mut cluster = Cluster::start(3);
        let original = Original::replace(&mut cluster);
        start_copies(&mut cluster, listed, 2);
        original.assert_hidden_from_clients(&cluster, 1);
        await_new_addresses(&cluster);
        (1..=2).for_each(|id| cluster.kill(id));
        (1..=2).for_each(|id| cluster.restart(id));
        cluster.write("drill");
        original.assert_hidden_from_clients(&cluster, 2);
        original.assert_not_contacted();
    }
}

#[test]
fn a_single_copy_does_not_dial_the_original() {
    let mut cluster = Cluster::start(3);
    let original = Original::replace(&mut cluster);
    start_copies(&mut cluster, 1, 1);
    until("node 1 campaigns", || cluster.status(1).role != crate::RoleName::Follower);
    original.assert_hidden_from_clients(&cluster, 1);
    original.assert_not_contacted();
}

#[test]
fn a_single_copy_with_a_wildcard_address_does_not_dial_the_original() {
    let mut cluster = Cluster::start(3);
    let original = Original::replace(&mut cluster);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    cluster.peers.insert(1, ([0, 0, 0, 0], listener.local_addr().unwrap().port()).into());
    cluster.config.insecure = true;
    cluster.move_to(1, listener);
    until("node 1 campaigns", || cluster.status(1).role != crate::RoleName::Follower);
    original.assert_hidden_from_clients(&cluster, 1);
    original.assert_not_contacted();
}

#[test]
fn a_founder_with_a_wildcard_address_still_dials_the_members_that_it_added() {
    let mut cluster = Cluster::start(0);
    let [own, other] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    cluster.peers.insert(1, ([0, 0, 0, 0], own.local_addr().unwrap().port()).into());
    cluster.config.insecure = true;
    cluster.move_to(1, own.try_clone().unwrap());
    cluster.write("alone");
    let (id, member) = (2, Member::at(other.local_addr().unwrap()));
    cluster.change(&Change::AddLearner { id, member, promote: false });
    cluster.shutdown(1);
    other.set_nonblocking(true).unwrap();
    while other.accept().is_ok() {}
    cluster.move_to(1, own);
    until("the node dials the learner", || other.accept().is_ok());
}

#[test]
fn a_copy_that_restarts_after_only_some_addresses_were_replaced_stays_isolated() {
    let mut cluster = Cluster::start(3);
    let original = Original::replace(&mut cluster);
    start_copies(&mut cluster, 1, 1);
    cluster.shutdown(1);
    let mut log = Log::open(cluster.dir(1), cluster.config(1).log).unwrap().0;
    let update = Change::Update { id: 1, member: Member::at(cluster.peers[&1]) };
    let membership = boot::members(|slot| log.meta(slot)).unwrap().after(&update).unwrap();
    let mut batch = Batch::new();
    boot::put_configurations(&mut batch, &[Configuration { index: 0, membership }]);
    log.write(&batch).unwrap();
    log.close().unwrap();
    cluster.restart(1);
    until("node 1 campaigns", || cluster.status(1).role != crate::RoleName::Follower);
    original.assert_not_contacted();
}

#[test]
fn a_corrupt_copy_is_repaired_from_the_other_copies_only() {
    let mut cluster = with_snapshots();
    // Without a leader, node 2 may not know that the entries of a newer snapshot are committed.
    until("all nodes have the same snapshot", || {
        (1..=3).for_each(|id| cluster.handle(id).take_snapshot());
        cluster.statuses().all(|status| status.snapshot == status.last)
    });
    let original = Original::replace_now(&mut cluster);
    corrupt_snapshots(&cluster.dir(1));
    start_copies(&mut cluster, 2, 2);
    cluster.write("drill");
    original.assert_not_contacted();
}

#[test]
fn a_relocated_cluster_can_replace_its_absent_member_and_then_trusts_its_log_again() {
    let mut cluster = Cluster::start(3);
    let original = Original::replace(&mut cluster);
    start_copies(&mut cluster, 2, 2);
    await_new_addresses(&cluster);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let member = Member::at(listener.local_addr().unwrap());
    cluster.join(4, listener);
    for step in [Change::AddLearner { id: 4, member, promote: false }, Change::Remove { id: 3 }] {
        cluster.change(&step);
        cluster.agree();
    }
    original.assert_not_contacted();
    until("the slot is cleared", || {
        cluster.write("after");
        cluster.shutdown(1);
        let slot = Log::open(cluster.dir(1), cluster.config(1).log).unwrap().0.meta(RELOCATED_SLOT);
        cluster.restart(1);
        slot.is_none_or(|value| value.is_empty())
    });
}
