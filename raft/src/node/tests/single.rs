//! Tests of a single node.

use std::{net::TcpListener, ops::ControlFlow, sync::Arc};

use hardlog::{
    fs::{DiskFs, Fs},
    internal::{DumpOptions, DumpRow as Row, dump},
    repair::{self, ApplyOptions, RepairOptions},
};

use super::cluster::{Cluster, Journal, SEGMENT, propose, read, until};
use crate::{Config, Error, Node, NodeConfig, ProposeError, RoleName};

fn alone() -> Cluster {
    Cluster::start(1)
}

#[test]
fn a_single_node_leads_and_keeps_its_state_across_a_restart() {
    let mut cluster = alone();
    cluster.write("a");
    read(&cluster.handle(1)).unwrap();
    cluster.kill(1);
    cluster.restart(1);
    cluster.write("b");
    assert_eq!(cluster.commands(1), ["a", "b"]);
}

#[test]
fn a_command_gets_its_entry_id_before_its_reply() {
    let cluster = alone();
    let first = cluster.write("a");
    // The reply can overtake the status with the new last index.
    cluster.agree();
    let (sender, receiver) = std::sync::mpsc::channel();
    let done = sender.clone();
    let (status, bytes) = (cluster.status(1), cluster.handle(1).log_bytes());
    cluster.handle(1).submit(
        bytes::Bytes::from("b"),
        move |id| sender.send(format!("{:09} in {}", id.index, id.term)).unwrap(),
        move |result| done.send(String::from_utf8(result.unwrap().to_vec()).unwrap()).unwrap(),
    );
    let events: Vec<String> = receiver.into_iter().collect();
    let index = status.last + 1;
    assert_eq!(events, [format!("{index:09} in {}", status.term), format!("{index:09} b")]);
    assert!(first < events[1] && cluster.handle(1).log_bytes() > bytes);
}

#[test]
fn a_directory_of_another_node_or_cluster_is_refused() {
    let mut cluster = alone();
    cluster.write("a");
    cluster.shutdown(1);
    let mut config = cluster.config(1);
    config.cluster = 8;
    let other = Node::start(config, Journal::default()).unwrap_err();
    assert!(matches!(other, Error::WrongNode { found_cluster: 7, .. }), "{other}");
    let mut config = cluster.config(1);
    config.id = 2;
    config.peers.insert(2, "127.0.0.1:0".parse().unwrap());
    let other = Node::start(config, Journal::default()).unwrap_err();
    assert!(matches!(other, Error::WrongNode { found_id: 1, .. }), "{other}");
}

#[test]
fn a_used_log_without_a_node_id_is_refused() {
    let cluster = alone();
    let config = NodeConfig { dir: cluster.dir(9), ..cluster.config(1) };
    let mut log = hardlog::Log::create(cluster.dir(9), config.log.clone()).unwrap();
    log.append(&[hardlog::Entry::new(1, 1, "x")]).unwrap();
    log.close().unwrap();
    let refused = Node::start(config, Journal::default()).unwrap_err();
    assert!(matches!(refused, Error::Nameless), "{refused}");
}

#[test]
fn an_abstaining_node_claims_a_log_whose_repair_lost_its_identity() {
    let cluster = Cluster::start(0);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let peers = [(1, listener.local_addr().unwrap())].into();
    let mut config = NodeConfig { peers, listener: Some(listener), ..cluster.config(1) };
    let mut log = hardlog::Log::create(&config.dir, config.log.clone()).unwrap();
    log.save_vote(1, 1).unwrap();
    log.append_commands(1, ["lost"]).unwrap();
    log.close().unwrap();
    let fs: Arc<dyn Fs> = Arc::new(DiskFs::new(&config.dir));
    let how = ApplyOptions { accept: Some(1..=1), ..ApplyOptions::default() };
    repair::apply(&fs, &RepairOptions { keep_to: Some(0), ..RepairOptions::default() }, &how)
        .unwrap();
    config.raft.abstain = true;
    Node::start(config, Journal::default()).unwrap().shutdown().unwrap();
    let (log, _) = hardlog::Log::open(cluster.dir(1), cluster.config(1).log).unwrap();
    assert_eq!(crate::identity::owner(&log), Some((1, 7)));
}

/// A sole voter too may have lost the entries that added others.
#[test]
fn a_node_that_may_have_lost_a_vote_starts_only_after_a_rescue() {
    let losses: [fn(&std::path::Path); 2] = [
        |dir| {
            let (mut log, _) = hardlog::Log::open(dir, hardlog::Options::new()).unwrap();
            crate::restriction::record(&mut log, crate::status::VotingRestriction::LostVote)
                .unwrap();
        },
        |dir| {
            let backup = dir.with_extension("backup");
            let [from, to] = [dir, &backup].map(hardlog::fs::DiskFs::new);
            hardlog::backup::backup(&from, &to, &mut |_| {}).unwrap();
            std::fs::remove_dir_all(dir).unwrap();
            std::fs::rename(backup, dir).unwrap();
        },
    ];
    for (lose_vote, size) in losses.into_iter().flat_map(|it| [(it, 1), (it, 3)]) {
        let mut cluster = if size == 1 { alone() } else { Cluster::start(size) };
        cluster.write("x");
        cluster.agree();
        (1..=size).for_each(|id| cluster.shutdown(id));
        lose_vote(&cluster.dir(1));
        let mut config = cluster.config(1);
        // Setting `abstain` does not clear the stronger restriction.
        config.raft.abstain = true;
        let refused = Node::start(config, Journal::default());
        assert!(matches!(refused, Err(Error::VoteInDoubt)), "{size} nodes: {refused:?}");
        let (mut log, _) = hardlog::Log::open(cluster.dir(1), cluster.config(1).log).unwrap();
        crate::rescue::Rescue::plan(&log).unwrap().apply(&mut log).unwrap();
        log.close().unwrap();
        cluster.restart(1);
        cluster.write("y");
        assert_eq!(cluster.commands(1).len(), 2);
    }
}

#[test]
fn a_node_with_an_unlisted_id_or_an_invalid_configuration_does_not_start() {
    let cluster = alone();
    let config = NodeConfig { id: 4, dir: cluster.dir(4), ..cluster.config(1) }.first_start(true);
    let refused = Node::start(config, Journal::default()).unwrap_err();
    assert!(matches!(refused, Error::NotAPeer(4)), "{refused}");
    let raft = Config { heartbeat_ticks: 0, ..Config::production() };
    let config = NodeConfig { raft, dir: cluster.dir(5), ..cluster.config(1) }.first_start(true);
    let refused = Node::start(config, Journal::default()).unwrap_err();
    assert!(matches!(refused, Error::Config(_)), "{refused}");
    assert!(!cluster.dir(4).exists() && !cluster.dir(5).exists(), "no directory must be created");
}

#[test]
fn limits_that_exceed_one_batch_are_refused_at_start_up() {
    // Otherwise a leader would get `TooLarge` from the log in the middle of its term.
    let cluster = alone();
    let fits = cluster.config(1).raft;
    for grow in [
        |raft: &mut Config| raft.command_bytes_max += 1,
        |raft: &mut Config| raft.append_bytes_max += 1,
        |raft: &mut Config| raft.unsaved_bytes_max += 1,
    ] {
        let mut config = NodeConfig { dir: cluster.dir(5), ..cluster.config(1) }.first_start(true);
        config.listener = Some(std::net::TcpListener::bind("127.0.0.1:0").unwrap());
        config.raft = Config::production().within_batch(SEGMENT / 2);
        assert_eq!(config.raft, fits, "the node runs with these limits");
        grow(&mut config.raft);
        let refused = Node::start(config, Journal::default()).unwrap_err();
        assert!(
            matches!(refused, Error::BatchTooSmall { batch_max, .. } if batch_max == SEGMENT / 2),
            "{refused}"
        );
    }
}

#[test]
fn a_node_does_not_start_with_an_insecure_non_loopback_address() {
    let cluster = alone();
    let mut config = cluster.config(1).first_start(true);
    config.dir = cluster.dir(6);
    config.peers.insert(2, "192.0.2.1:9".parse().unwrap());
    config.listener = Some(std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let refused = Node::start(config, Journal::default()).unwrap_err();
    assert!(matches!(refused, Error::Network(_)), "{refused}");
}

#[test]
fn a_command_of_the_maximum_size_is_accepted_and_a_larger_one_is_refused() {
    let mut cluster = alone();
    cluster.kill(1);
    cluster.config.command_bytes_max = 1000;
    cluster.restart(1);
    cluster.write(&"x".repeat(1000));
    let refused = propose(&cluster.handle(1), &"x".repeat(1001));
    assert_eq!(refused, Err(ProposeError::TooLarge));
}

#[test]
fn a_state_machine_panic_stops_the_node_and_appears_in_its_status() {
    let cluster = alone();
    cluster.write("a");
    let answer = propose(&cluster.handle(1), "panic");
    assert_eq!(answer, Err(ProposeError::Unknown));
    until("the node has stopped", || cluster.status(1).error.is_some());
    let status = cluster.status(1);
    assert!(status.error.as_ref().unwrap().contains("\"apply\" panicked"), "{status:?}");
    assert_eq!(status.role, RoleName::Follower);
    assert_eq!(propose(&cluster.handle(1), "b"), Err(ProposeError::Stopped));
}

#[test]
fn a_write_does_not_wait_for_a_tick() {
    let tick = std::time::Duration::from_millis(200);
    let (heartbeat_ticks, election_ticks_min, election_ticks_max) = (1, 2, 3);
    let config = Config {
        tick,
        heartbeat_ticks,
        election_ticks_min,
        election_ticks_max,
        ..Config::production()
    };
    let cluster = Cluster::with(1, config, 1 << 30);
    cluster.write("first");
    // If a write waited for a tick, three of them would always span two ticks.
    until("three writes complete within one tick", || {
        let start = std::time::Instant::now();
        (0..3).for_each(|i| drop(cluster.write(&format!("{i}"))));
        start.elapsed() < tick
    });
}

/// The entries of each batch that has any, in write order.
fn entries_by_batch(dir: &std::path::Path) -> Vec<u64> {
    let fs = hardlog::fs::DiskFs::new(dir);
    let mut batches = vec![0];
    dump(&fs, &DumpOptions::default(), &mut |row| {
        match row {
            Row::Batch(_) => batches.push(0),
            Row::Entry(_) => *batches.last_mut().unwrap() += 1,
            _ => {}
        }
        ControlFlow::Continue(())
    })
    .unwrap();
    batches.retain(|entries| *entries > 0);
    batches
}

#[test]
fn commands_proposed_together_share_a_batch_and_get_separate_replies() {
    let mut cluster = alone();
    cluster.write("first");
    let (sender, answers) = std::sync::mpsc::channel();
    let commands = (0..200).map(|i| {
        let sender = sender.clone();
        let done = move |result: Result<_, _>| sender.send((i, result.unwrap())).unwrap();
        (format!("{i}").into(), done)
    });
    cluster.handle(1).propose_all(commands);
    drop(sender);
    for (at, (i, reply)) in answers.iter().enumerate() {
        assert_eq!((at, reply), (i, format!("{:09} {i}", i + 3).into()));
    }
    assert_eq!(cluster.commands(1).len(), 201);
    cluster.shutdown(1);
    let batches = entries_by_batch(&cluster.dir(1));
    assert_eq!(batches, [1, 1, 200], "the batches are the no-op, the first command and the rest");
}

#[test]
fn proposals_are_refused_from_the_first_that_exceeds_the_pending_limit() {
    let mut cluster = alone();
    cluster.kill(1);
    cluster.config.pending_max = 50;
    cluster.restart(1);
    cluster.write("first");
    let (sender, answers) = std::sync::mpsc::channel();
    let commands = (0..200).map(|i| {
        let sender = sender.clone();
        (format!("{i}").into(), move |result: Result<_, _>| sender.send((i, result)).unwrap())
    });
    cluster.handle(1).propose_all(commands);
    drop(sender);
    let answers: std::collections::BTreeMap<_, _> = answers.iter().collect();
    assert_eq!(answers.len(), 200, "every call is answered");
    let taken = answers.values().filter(|answer| answer.is_ok()).count();
    assert!((50..200).contains(&taken), "{taken} proposals were accepted");
    assert!(answers.values().take(taken).all(Result::is_ok), "the earliest proposals are accepted");
    assert!(answers.values().skip(taken).all(|a| *a == Err(ProposeError::Busy)));
}

#[test]
fn a_node_that_was_shut_down_does_not_report_that_it_leads() {
    let mut cluster = alone();
    cluster.write("x");
    let handle = cluster.handle(1);
    cluster.shutdown(1);
    assert_eq!((handle.status().role, handle.status().leader), (crate::RoleName::Follower, None));
}

#[test]
fn founders_beyond_the_limits_of_a_membership_are_a_configuration_error() {
    let mut cluster = Cluster::start(0);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    for (ids, about_len) in [(1..=33, 0), (0..=1, 0), (1..=1, 49)] {
        cluster.peers = ids.map(|id| (id, address)).collect();
        let mut contacts = crate::types::Contacts::default();
        contacts.about.insert(1, vec![0; about_len].into());
        let config = cluster.config(1).first_start(true);
        let started = Node::builder(config).contacts(contacts).start(Journal::default());
        assert!(matches!(started, Err(Error::Config(_))), "{started:?}");
    }
}
