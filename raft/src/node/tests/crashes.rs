//! Tests that kill and restart nodes.

use std::{fs, net::TcpListener, time::Duration};

use hardlog_effort::files::copy_dir;

use super::{
    cluster::{Cluster, Journal, propose, until},
    records::{await_outdated, await_recorded},
    repair::corrupt_payload,
};
use crate::{
    Config, Error, Node, NodeConfig, NodeId, ProposeError, status::RecoveryState,
    types::RepairConfig,
};

#[test]
fn a_new_leader_is_elected_and_the_old_one_rejoins() {
    let mut cluster = Cluster::start(3);
    let mut written: Vec<String> = Vec::new();
    for round in 0..4 {
        for i in 0..10 {
            let command = format!("{round}-{i}");
            cluster.write(&command);
            written.push(command);
        }
        let leader = cluster.leader();
        cluster.kill(leader);
        let command = format!("{round}-without-{leader}");
        cluster.write(&command);
        written.push(command);
        cluster.restart(leader);
    }
    cluster.agree();
    assert_eq!(cluster.commands(1), written, "each command must be applied once, in order");
}

#[test]
fn acknowledged_writes_survive_killing_all_nodes_at_once() {
    let mut cluster = Cluster::start(3);
    let mut written = Vec::new();
    for round in 0..3 {
        for i in 0..10 {
            let command = format!("{round}-{i}");
            cluster.write(&command);
            written.push(command);
        }
        (1..=3).for_each(|id| cluster.kill(id));
        (1..=3).for_each(|id| cluster.restart(id));
    }
    cluster.write("end");
    cluster.agree();
    written.push("end".to_owned());
    assert_eq!(cluster.commands(2), written);
}

#[test]
fn killing_a_node_answers_all_pending_requests() {
    let mut cluster = Cluster::start(3);
    cluster.write("x");
    let leader = cluster.leader();
    let handle = cluster.handle(leader);
    let waiting: Vec<_> =
        (0..50).map(|i| super::cluster::propose_later(&handle, &format!("{i}"))).collect();
    cluster.kill(leader);
    for receiver in waiting {
        let answer = receiver.recv_timeout(super::cluster::WAIT).expect("every call is answered");
        let known = matches!(answer, Ok(_) | Err(ProposeError::Unknown | ProposeError::Stopped));
        assert!(known, "{answer:?}");
    }
    assert_eq!(propose(&handle, "late"), Err(ProposeError::Stopped));
}

#[test]
fn a_shutdown_leaves_a_clean_log() {
    let mut cluster = Cluster::start(3);
    cluster.write("x");
    (1..=3).for_each(|id| cluster.shutdown(id));
    (1..=3).for_each(|id| cluster.restart(id));
    for id in 1..=3 {
        assert!(cluster.node(id).recovery_report().is_clean(), "node {id}");
    }
    cluster.write("y");
    cluster.agree();
    assert_eq!(cluster.commands(1), ["x", "y"]);
}

#[test]
fn terms_and_incarnations_never_decrease() {
    let mut cluster = Cluster::start(3);
    cluster.write("x");
    let seen = |cluster: &Cluster| -> Vec<(u64, u64)> {
        (1..=3).map(|id| cluster.status(id)).map(|s| (s.term, s.incarnation)).collect()
    };
    let before = seen(&cluster);
    (1..=3).for_each(|id| cluster.kill(id));
    (1..=3).for_each(|id| cluster.restart(id));
    cluster.write("y");
    // A majority has committed the write, but the third node may not have seen the new term yet.
    cluster.agree();
    let after = seen(&cluster);
    for (before, after) in before.iter().zip(&after) {
        assert!(after.0 > before.0 && after.1 > before.1, "{before:?} {after:?}");
    }
}

#[test]
fn acknowledged_writes_survive_with_the_classic_config() {
    let mut cluster = Cluster::with(3, Config::classic(), 1 << 30);
    assert!(cluster.write("a").starts_with("000000001 "), "the first command gets index 1");
    let leader = cluster.leader();
    cluster.kill(leader);
    cluster.write("b");
    cluster.restart(leader);
    cluster.agree();
    assert_eq!(cluster.commands(leader), ["a", "b"]);
}

/// Returns a cluster, its leader, and a known follower that restarted with a wiped directory.
fn with_a_wiped_node() -> (Cluster, NodeId, NodeId) {
    let mut cluster = Cluster::start(3);
    cluster.write("x");
    let leader = cluster.leader();
    let victim: NodeId = if leader == 3 { 2 } else { 3 };
    let dir = cluster.dir(victim);
    cluster.agree();
    await_recorded(&cluster, victim);
    cluster.kill(victim);
    fs::remove_dir_all(dir).unwrap();
    cluster.restart(victim);
    (cluster, leader, victim)
}

#[test]
fn peers_reject_a_wiped_node() {
    let (cluster, leader, victim) = with_a_wiped_node();
    for i in 0..10 {
        cluster.write(&format!("{i}"));
    }
    assert_eq!(cluster.status(victim).last, 0, "the peers must send nothing to the rejected node");
    assert_ne!(cluster.status(victim).leader, Some(leader));
}

#[test]
fn a_rejected_wiped_node_stops_and_does_not_start_again() {
    let (mut cluster, _, victim) = with_a_wiped_node();
    until("the peers reject the node", || cluster.status(victim).error.is_some());
    let error = cluster.status(victim).error.unwrap();
    assert!(error.contains("join under a new id"), "{error}");
    cluster.kill(victim);
    // It stays rejected even if no peer that knew it is running.
    (1..=3).filter(|id| *id != victim).for_each(|id| cluster.kill(id));
    let again = Node::start(cluster.config(victim), Journal::default());
    assert!(matches!(again, Err(Error::Disowned { .. })), "{:?}", again.err());
}

#[test]
fn a_start_on_an_empty_directory_does_not_lock_out_the_real_one() {
    let mut cluster = Cluster::start(3);
    cluster.repair = RepairConfig::default();
    cluster.write("before");
    cluster.agree();
    await_recorded(&cluster, 3);
    cluster.shutdown(3);
    let (dir, real) = (cluster.dir(3), cluster.dir(100));
    fs::rename(&dir, &real).unwrap();
    cluster.restart(3);
    until("the peers reject the node", || cluster.status(3).standing == RecoveryState::Replace);
    cluster.add_voter(4);
    // Give the new node time to dial node 3.
    std::thread::sleep(Duration::from_secs(1));
    cluster.shutdown(3);
    fs::remove_dir_all(&dir).unwrap();
    fs::rename(&real, &dir).unwrap();
    cluster.restart(3);
    until("node 3 catches up", || cluster.status(3).applied >= cluster.status(4).applied);
    cluster.lead(4);
    cluster.write("after");
    cluster.agree();
    assert_eq!(cluster.commands(3), ["before", "after"]);
}

fn stop_all(cluster: &mut Cluster) {
    cluster.agree();
    (1..=3).for_each(|id| cluster.shutdown(id));
}

#[test]
fn a_directory_that_was_rolled_back_by_one_start_is_refused() {
    let mut cluster = Cluster::start(3);
    cluster.write("a 1");
    stop_all(&mut cluster);
    let (dir, kept) = (cluster.dir(1), cluster.dir(100));
    copy_dir(&dir, &kept);
    (1..=3).for_each(|id| cluster.restart(id));
    cluster.write("a 2");
    await_outdated(&cluster, 1, &kept);
    stop_all(&mut cluster);
    for start in 1..=3 {
        fs::remove_dir_all(&dir).unwrap();
        copy_dir(&kept, &dir);
        (1..=3).filter(|id| *id == 1 || start == 1).for_each(|id| cluster.restart(id));
        until("the peers reject the node", || cluster.status(1).disowned_by.is_some());
        cluster.write(&format!("without it {start}"));
        cluster.kill(1);
    }
}

#[test]
fn a_rolled_back_node_serves_repairs_but_does_not_participate() {
    let mut cluster = Cluster::start(3);
    cluster.repair = RepairConfig::default();
    (0..9).for_each(|i| drop(cluster.write(&format!("command {i}."))));
    stop_all(&mut cluster);
    let (dir, kept) = (cluster.dir(1), cluster.dir(100));
    copy_dir(&dir, &kept);
    (1..=3).for_each(|id| cluster.restart(id));
    cluster.write("later");
    await_outdated(&cluster, 1, &kept);
    stop_all(&mut cluster);
    fs::remove_dir_all(&dir).unwrap();
    copy_dir(&kept, &dir);
    (2..=3).for_each(|id: NodeId| corrupt_payload(&cluster.dir(id), "command 5."));
    (1..=3).for_each(|id| cluster.restart(id));
    cluster.write("end");
    let commands = (0..9).map(|i| format!("command {i}.")).chain(["later".into(), "end".into()]);
    assert_eq!(cluster.commands(cluster.leader()), commands.collect::<Vec<_>>());
    let is_replaced = |cluster: &Cluster| {
        let status = cluster.status(1);
        assert_eq!(status.error, None);
        status.standing == RecoveryState::Replace && status.disowned_by.is_some()
    };
    until("the node reports that it must be replaced", || is_replaced(&cluster));
    // It does not count toward a majority, even after a restart.
    let leader = cluster.leader();
    cluster.kill(5 - leader);
    until("the leader gives up", || cluster.status(leader).leader.is_none());
    cluster.shutdown(1);
    cluster.kill(leader);
    cluster.restart(1);
    until("the node still reports that it must be replaced", || is_replaced(&cluster));
    cluster.restart(leader);
    std::thread::sleep(Duration::from_secs(2));
    assert!(cluster.statuses().all(|status| status.leader.is_none()));
    cluster.restart(5 - leader);
    cluster.write("without it");
}

#[test]
fn a_copy_that_was_started_elsewhere_does_not_stop_the_node() {
    let mut cluster = Cluster::start(3);
    cluster.write("x");
    cluster.agree();
    cluster.shutdown(1);
    let kept = cluster.dir(100);
    copy_dir(&cluster.dir(1), &kept);
    for _ in 0..3 {
        let listener = Some(TcpListener::bind("127.0.0.1:0").unwrap());
        let config = NodeConfig { dir: kept.clone(), listener, ..cluster.config(1) };
        let beside = Node::start(config, Journal::default()).unwrap();
        std::thread::sleep(Duration::from_millis(200));
        drop(beside);
    }
    cluster.restart(1);
    cluster.write("y");
    cluster.agree();
    assert_eq!(cluster.commands(1), ["x", "y"]);
    assert_eq!(cluster.status(1).error, None);
}
