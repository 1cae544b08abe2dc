//! Tests that metrics and status fields are present from the start and do not go stale.

use hardlog_kv::client::Connection;

use crate::{
    harness::{TestCluster, info, until, write_with_retry},
    monitor::{get, healthz, http_address, metric},
};

#[test]
fn every_listed_counter_is_exported_before_its_first_event() {
    let cluster = TestCluster::start();
    let lists = [
        include_str!("../../docs/reference.md"),
        include_str!("../../../storage/src/metrics.rs"),
        include_str!("../../src/meters.rs"),
    ];
    let words =
        lists.iter().flat_map(|list| list.split(|c: char| !c.is_alphanumeric() && c != '_'));
    let is_counter = |word: &&str| {
        word.ends_with("_total") && (word.starts_with("raft_") || word.starts_with("kv_"))
    };
    let mut series: Vec<String> = words.filter(is_counter).map(str::to_owned).collect();
    assert!(series.len() > 20, "{series:?}");
    for (name, kind, label, _) in hardlog_raft::metrics::NAMES {
        if kind == hardlog_raft::metrics::Kind::Counter {
            let labels =
                if label.is_empty() { String::new() } else { format!("{{{label}=\"2\"}}") };
            series.push(format!("{name}{labels}"));
        }
    }
    let (_, text) = get(http_address(&cluster, 1), "GET", "/metrics");
    series.retain(|name| !text.contains(&format!("\n{name} ")));
    assert!(series.is_empty(), "absent: {series:?}");
}

#[test]
fn a_removed_node_says_so() {
    let cluster = TestCluster::start();
    cluster.settle();
    until("the removal", || {
        let mut leader = Connection::open(cluster.address(cluster.leader())).ok()?;
        leader.call(&["RAFT", "REMOVE", "3"]).ok()?;
        healthz(&cluster, 3).1.contains("was removed from").then_some(())
    });
}

#[test]
fn a_former_leader_clears_the_lag_of_a_node_that_is_still_down() {
    let mut cluster = TestCluster::start();
    let stopped = 1 + cluster.leader() % 3;
    cluster.nodes.kill(stopped).unwrap();
    let name = format!("raft_server_follower_lag_entries{{To=\"{stopped}\"}}");
    let leader = until("a leader that reports the lag", || {
        write_with_retry(&mut cluster.client(), &["SET", "a", "1"]);
        let leader = cluster.leader();
        (metric(http_address(&cluster, leader), &name)? > 0.0).then_some(leader)
    });
    (1..=3).filter(|id| *id != leader).for_each(|id| cluster.nodes.kill(id).unwrap());
    until("no lag", || metric(http_address(&cluster, leader), &name).filter(|lag| *lag == 0.0));
}

#[test]
fn the_incarnation_follows_the_active_segment() {
    let cluster = TestCluster::start_with(&["--segment=4"]);
    let first = info(cluster.address(1), "incarnation").unwrap();
    let value = "v".repeat(900 << 10);
    (0..5).for_each(|_| write_with_retry(&mut cluster.client(), &["SET", "a", &value]));
    until("a new incarnation", || {
        info(cluster.address(1), "incarnation").filter(|now| *now != first)
    });
}
