//! Nodes that do not know each other, or that disagree about the members of their cluster.

use std::net::{Ipv4Addr, TcpListener};

use hardlog::Log;

use super::{
    cluster::{Cluster, until},
    membership::change,
    records::await_recorded,
};
use crate::{Error, NodeId, boot, membership::Change, rescue::Rescue};

fn has_refused(cluster: &Cluster, id: NodeId, text: &str) -> bool {
    cluster.handle(id).refusals().last.is_some_and(|(_, why)| why.contains(text))
}

#[test]
fn a_member_follows_a_leader_that_was_added_while_it_was_down() {
    for announces_address in [true, false] {
        let mut cluster = Cluster::start(3);
        cluster.write("before");
        cluster.agree();
        cluster.kill(3);
        cluster.add_voter(4);
        if !announces_address {
            cluster.write("added");
            cluster.kill(4);
            let address = cluster.peers[&4];
            cluster.peers.insert(4, (Ipv4Addr::UNSPECIFIED, address.port()).into());
            cluster.move_to(4, TcpListener::bind(address).unwrap());
        }
        cluster.lead(4);
        cluster.write("after");
        cluster.peers.remove(&4);
        cluster.restart(3);
        cluster.agree();
    }
}

#[test]
fn a_voter_that_missed_an_addition_elects_the_node_behind_a_wildcard_or_a_proxy() {
    // Simulates the node's own address behind a proxy, at which its peers get no answer.
    let private = TcpListener::bind("127.0.0.1:0").unwrap();
    for own_address in [(Ipv4Addr::UNSPECIFIED, 0).into(), private.local_addr().unwrap()] {
        let mut cluster = Cluster::start(3);
        cluster.write("before");
        cluster.agree();
        cluster.kill(3);
        cluster.add_voter(4);
        cluster.lead(1);
        until("node 2 is removed", || {
            let _maybe_refused =
                change(&cluster.handle(cluster.leader()), Change::Remove { id: 2 });
            !cluster.handle(4).cluster().membership.contains(2)
        });
        cluster.kill(2);
        cluster.write("replaced");
        cluster.agree();
        cluster.kill(1);
        cluster.shutdown(4);
        let public = cluster.peers.insert(4, own_address).unwrap();
        cluster.move_to(4, TcpListener::bind(public).unwrap());
        cluster.peers.remove(&4);
        cluster.restart(3);
        assert_eq!(cluster.leader(), 4);
        cluster.agree();
    }
}

#[test]
fn a_rescued_node_that_once_joined_refuses_the_old_members() {
    let mut cluster = Cluster::start(1);
    cluster.add_voter(2);
    cluster.write("both");
    cluster.agree();
    (1..=2).for_each(|id| cluster.kill(id));
    let mut log = Log::open(cluster.dir(2), cluster.config(2).log).unwrap().0;
    Rescue::plan(&log).unwrap().apply(&mut log).unwrap();
    drop(log);
    cluster.restart(1);
    for _ in 0..2 {
        cluster.kill(2);
        cluster.restart(2);
        until("the old member is refused", || {
            has_refused(&cluster, 2, "rejected node 1: it is not")
        });
        cluster.write("alone");
        assert_eq!((cluster.leader(), cluster.status(2).error), (2, None));
    }
}

#[test]
fn new_nodes_that_list_a_running_node_as_a_founder_stop_for_good() {
    let mut cluster = Cluster::start(1);
    cluster.write("kept");
    let listeners = [2, 3].map(|id| (id, TcpListener::bind("127.0.0.1:0").unwrap()));
    cluster.peers.extend(listeners.iter().map(|(id, at)| (*id, at.local_addr().unwrap())));
    for (id, listener) in listeners {
        cluster.move_to(id, listener);
        until("the node stops", || cluster.status(id).error.is_some_and(|e| e.contains("--join")));
        cluster.kill(id);
        assert!(matches!(cluster.try_restart(id), Err(Error::OtherFounders { peer: 1 })));
    }
    until("node 1 gives the reason", || has_refused(&cluster, 1, "founded with other members"));
    // The advice works, with the same id.
    std::fs::remove_dir_all(cluster.dir(2)).unwrap();
    cluster.add_voter(2);
    cluster.agree();
    assert_eq!(cluster.commands(2), ["kept"]);
}

#[test]
fn a_joining_node_takes_no_snapshot_that_names_no_members() {
    let config = crate::Config { append_bytes_max: 1, ..crate::Config::production() };
    let mut cluster = Cluster::with(1, config, 1 << 30);
    (0..20).for_each(|i| drop(cluster.write(&format!("command {i}."))));
    cluster.config.snapshot_every_entries = 1;
    cluster.logs.insert(2, hardlog::Options::new().snapshots_kept(50));
    cluster.add_voter(2);
    until("the node has taken a snapshot", || cluster.status(2).snapshot > 0);
    cluster.shutdown(2);
    let snapshots = Log::open(cluster.dir(2), cluster.config(2).log).unwrap().0.snapshots();
    for snapshot in snapshots.list().unwrap() {
        let meta = snapshots.open(snapshot.id).unwrap().offer().meta;
        let configuration = boot::configuration_of(&meta, snapshot.id.index).unwrap();
        assert!(configuration.membership.contains(1), "{snapshot:?}");
    }
}

#[test]
fn founders_that_were_started_as_joining_nodes_learn_the_membership() {
    let mut cluster = Cluster::start(0);
    let [one, two] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    cluster.peers.insert(1, one.local_addr().unwrap());
    cluster.join(2, two);
    cluster.move_to(1, one);
    until("node 2 knows that it votes", || cluster.handle(2).cluster().membership.is_voter(2));
}

#[test]
fn a_node_that_joined_refuses_a_separately_founded_node_after_a_restart() {
    let mut cluster = Cluster::start(1);
    cluster.add_voter(2);
    cluster.agree();
    // Node 2 learns who founded the cluster when it records node 1.
    await_recorded(&cluster, 1);
    (1..=2).for_each(|id| cluster.shutdown(id));
    cluster.restart(2);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let own = cluster.peers[&2];
    cluster.peers = [(3, listener.local_addr().unwrap())].into();
    cluster.move_to(3, listener);
    cluster.shutdown(3);
    cluster.peers.insert(2, own);
    cluster.restart(3);
    until("node 3 is refused", || has_refused(&cluster, 2, "founded with other members"));
}
