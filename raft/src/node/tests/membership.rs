//! Membership changes in a running cluster.

use std::{
    net::{Ipv4Addr, TcpListener},
    sync::mpsc::channel,
};

use super::{
    cluster::{Cluster, WAIT, until},
    records::await_recorded,
};
use crate::{
    AdminError, Config, Handle, NodeId,
    core::Refused,
    membership::{Change, Member},
};

pub(super) fn change(handle: &Handle, change: Change) -> Result<u64, AdminError> {
    let (sender, answer) = channel();
    handle.change_membership(change, move |result| sender.send(result).unwrap());
    answer.recv_timeout(WAIT).expect("the request should complete")
}

pub(super) fn transfer(handle: &Handle, to: NodeId) -> Result<NodeId, AdminError> {
    let (sender, answer) = channel();
    handle.transfer_leadership(Some(to), move |result| sender.send(result).unwrap());
    answer.recv_timeout(WAIT).expect("the request should complete")
}

#[test]
fn a_new_node_is_promoted_becomes_leader_and_the_old_leader_is_removed() {
    let mut cluster = Cluster::start(3);
    cluster.write("before");
    let first = cluster.leader();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let member = Member::at(listener.local_addr().unwrap());
    cluster.join(4, listener);
    let add = Change::AddLearner { id: 4, member, promote: true };
    cluster.change(&add);
    until("node 4 is a voter", || cluster.handle(first).cluster().membership.is_voter(4));
    until("the leader refuses a transfer to a stranger", || {
        transfer(&cluster.handle(cluster.leader()), 9) == refused(Refused::Change(not_a_voter(9)))
    });
    until("the leadership transfer succeeds", || {
        transfer(&cluster.handle(cluster.leader()), 4).is_ok_and(|id| id == 4)
    });
    until("node 4 is the leader", || cluster.leader() == 4);
    cluster.write("the new one leads");
    cluster.change(&Change::Remove { id: first });
    cluster.kill(first);
    cluster.write("after");
    until("node 4 has applied all commands", || cluster.commands(4).len() == 3);
    assert_eq!(cluster.commands(4), ["before", "the new one leads", "after"]);
    // It keeps its membership after a restart, although `joining` is still set.
    cluster.kill(4);
    cluster.restart(4);
    let again = cluster.handle(4);
    until("the restarted node has the new membership", || again.cluster().membership.is_voter(4));
    assert!(!again.cluster().membership.contains(first));
    cluster.write("end");
}

#[test]
fn a_removed_node_is_refused_even_if_it_is_a_configured_peer() {
    let mut cluster = Cluster::start(3);
    cluster.write("x");
    let leader = cluster.leader();
    let id = 1 + leader % 3;
    cluster.change(&Change::Remove { id });
    until("the node reports its removal", || cluster.status(id).removed);
    let others = || (1..=3).filter(|other| *other != id);
    assert!(others().all(|other| !cluster.status(other).removed));
    for _ in 0..2 {
        // It returns as if it had missed its removal. The leader may briefly still be informing it,
        // and a node that has just started may not know yet, so the connection may close later.
        until("all peers refuse the removed node", || {
            cluster.kill(id);
            cluster.restart(id);
            std::thread::sleep(std::time::Duration::from_millis(300));
            let refused = others().filter(|other| {
                let last = cluster.handle(*other).refusals().last;
                last.is_some_and(|(_, why)| why.contains(&format!("rejected node {id}: it is not")))
            });
            refused.count() == 2
        });
        // A node that the leader was still informing remembers it for an election timeout.
        until("the removed node has no leader", || cluster.status(id).leader.is_none());
        assert!(cluster.status(id).removed);
        // The other nodes restart with its address in their configuration.
        for other in others() {
            cluster.kill(other);
        }
        others().for_each(|other| cluster.restart(other));
        cluster.write("y");
    }
    assert_eq!(
        cluster.status(id).role,
        crate::RoleName::Follower,
        "the removed node must stop campaigning"
    );
}

#[test]
fn a_member_that_moved_is_found_at_its_new_address() {
    let mut cluster = Cluster::start(3);
    cluster.write("before");
    let leader = cluster.leader();
    let id = 1 + leader % 3;
    cluster.kill(id);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let member = Member::at(listener.local_addr().unwrap());
    cluster.change(&Change::Update { id, member: member.clone() });
    // With a wildcard address, the node announces none, so its peers depend on the log.
    let port = listener.local_addr().unwrap().port();
    cluster.peers.insert(id, (Ipv4Addr::UNSPECIFIED, port).into());
    cluster.move_to(id, listener);
    cluster.write("after");
    cluster.agree();
    // A node's view of the cluster can be up to a tick old.
    until("the new address is seen", || {
        cluster.handle(id).cluster().membership.members()[&id] == member
    });
}

fn refused(refused: Refused) -> Result<NodeId, AdminError> {
    Err(AdminError::Refused(refused))
}

fn not_a_voter(id: NodeId) -> crate::core::ChangeError {
    crate::core::ChangeError::NotAVoter(id)
}

#[test]
fn a_snapshot_is_taken_on_request_and_after_a_number_of_entries() {
    let cluster = Cluster::start(1);
    cluster.write("x");
    let node = cluster.handle(1);
    assert_eq!(node.status().snapshot, 0);
    node.take_snapshot();
    until("the requested snapshot is taken", || node.status().snapshot > 0);
    let config = Config { snapshot_every_entries: 5, ..Config::production() };
    let cluster = Cluster::with(1, config, 1 << 30);
    for i in 0..8 {
        cluster.write(&format!("{i}"));
    }
    until("the entry count triggers a snapshot", || cluster.handle(1).status().snapshot >= 5);
}

#[test]
fn a_wiped_node_is_refused_even_after_all_peers_restart() {
    let mut cluster = Cluster::start(3);
    cluster.write("x");
    cluster.agree();
    await_recorded(&cluster, 3);
    (1..=3).for_each(|id| cluster.kill(id));
    std::fs::remove_dir_all(cluster.dir(3)).unwrap();
    (1..=3).for_each(|id| cluster.restart(id));
    cluster.write("y");
    until("the peers reject the node", || cluster.status(3).disowned_by.is_some());
    let wiped = cluster.handle(3).status();
    assert_eq!(
        (wiped.commit, wiped.leader),
        (0, None),
        "the peers must send nothing to the rejected node"
    );
}
