//! A node whose own log has filled its disk. The parent module supplies the types of one openraft
//! version.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use hardlog::{Log, Options, fs::sim::SimFs};
use tokio::time::{sleep, timeout};

use super::{
    AppendEntriesRequest, Config, Link, LogStore, Node, StateMachine, Vote, passive_config,
};
use crate::app::Lines;

async fn start(disk: &SimFs, config: Config) -> Node {
    let options = Options::new().segment_size(256 << 10).background(false).create_if_missing(true);
    let (mut log, _) = Log::open_on(Arc::new(disk.clone()), options).unwrap();
    // A log with threads deletes its purged segments by itself.
    let _may_be_full = log.reclaim();
    let store = LogStore::inline(log).with_shortage_limit(None);
    let machine = StateMachine::open(&store, Lines::default()).unwrap();
    let state = machine.app();
    let node = Node::start(1, Arc::new(config), Link::default(), store, machine).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    // As if the commands had overwritten each other, so that a snapshot is small.
    state.write().unwrap().0.clear();
    node
}

async fn commits(node: &Node) -> bool {
    let write = node.client_write("x".repeat(30_000));
    matches!(timeout(Duration::from_secs(1), write).await, Ok(Ok(_)))
}

pub(super) async fn filled() -> (SimFs, Node) {
    let disk = SimFs::new(1);
    disk.set_capacity(Some(2 << 20));
    let node = start(&disk, Config::default()).await;
    node.initialize(BTreeMap::from([(1, super::BasicNode::default())])).await.unwrap();
    node.wait(None).current_leader(1, "elected").await.unwrap();
    while commits(&node).await {}
    assert!(node.shortage().is_some());
    (disk, node)
}

fn heartbeat() -> AppendEntriesRequest<super::C> {
    let vote = Vote::new_committed(9, 2);
    AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None }
}

/// A request with a command of `len` bytes. Its vote is outdated, so openraft stores nothing.
pub(super) fn request(len: usize) -> AppendEntriesRequest<super::C> {
    let entries = vec![super::first_command("x".repeat(len))];
    AppendEntriesRequest { vote: Vote::new_committed(0, 2), entries, ..heartbeat() }
}

/// Requires that the node queues requests up to its limit, and then still a heartbeat.
pub(super) async fn fill_backlog(node: &Node) {
    for request in [request(8 << 20), request(8 << 20), heartbeat()] {
        let answer = timeout(Duration::from_secs(1), node.append_entries(request)).await;
        assert!(answer.is_err(), "{answer:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_refuses_a_leader_until_it_has_space() {
    let (disk, node) = filled().await;
    fill_backlog(&node).await;
    let answer = timeout(Duration::from_secs(1), node.append_entries(request(1))).await;
    let refusal = answer.expect("the request is not queued").unwrap_err().to_string();
    assert!(refusal.contains("out of space"), "{refusal}");
    disk.set_capacity(None);
    sleep(Duration::from_secs(1)).await;
    assert!(node.append_entries(request(1)).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_node_refuses_repeated_snapshots_until_it_has_space() {
    let (disk, node) = filled().await;
    let send = || timeout(Duration::from_secs(1), super::send_outdated_snapshot(&node));
    let _may_be_queued = send().await;
    let refusal = send().await.expect("the request is not queued").unwrap_err();
    assert!(refusal.contains("out of space"), "{refusal}");
    disk.set_capacity(None);
    sleep(Duration::from_secs(1)).await;
    assert_eq!(send().await, Ok(Ok(())));
}

#[tokio::test(start_paused = true)]
async fn the_steps_of_the_readme_free_the_disk() {
    let (disk, node) = filled().await;
    let _may_be_full = node.close().await;
    // Its reader keeps the segments open, which the end of a process would not.
    drop(node);

    let node = start(&disk, passive_config()).await;
    let wait = node.wait(Some(Duration::from_secs(10)));
    node.trigger().snapshot().await.unwrap();
    wait.metrics(|metrics| metrics.snapshot.is_some(), "a snapshot").await.unwrap();
    node.trigger().purge_log(u64::MAX).await.unwrap();
    wait.metrics(|metrics| metrics.purged == metrics.snapshot, "a purge").await.unwrap();
    node.close().await.unwrap();
    drop(node);

    let node = start(&disk, Config::default()).await;
    for _ in 0..10 {
        assert!(commits(&node).await, "{:?}", node.shortage());
    }
}
