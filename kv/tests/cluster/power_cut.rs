//! Real processes that all restart with `maybe_lost`, as after a power cut of the whole cluster.

use std::path::Path;

use hardlog::{
    Entry, Log, Options,
    fs::DiskFs,
    inspect::{VerifyOptions, verify},
};
use hardlog_effort::files::{edit, newest, offset_of};
use hardlog_kv::{client::Connection, resp::Reply};

use crate::{
    harness::{TestCluster, info, until, write_with_retry},
    monitor::{get, http_address, metric},
};

/// Leaves a log as a power cut during an append does: its last batch is incomplete.
fn tear(dir: &Path) {
    const PAYLOAD: &[u8] = b"the write that was torn";
    let mut log = Log::open(dir, Options::new().segment_size(4 << 20)).unwrap().0;
    log.append(&[Entry::new(log.next_log_index(), log.hard_state().term, PAYLOAD)]).unwrap();
    let newest = newest(dir, "wal");
    drop(log);
    let at = usize::try_from(offset_of(&newest, PAYLOAD).unwrap()).unwrap();
    edit(&newest, |bytes| bytes[at..].fill(0));
    let report = verify(&DiskFs::new(dir), VerifyOptions::new(), &mut |_| {}).unwrap();
    assert!(report.summary.maybe_lost.is_some(), "{report}");
}

fn after_power_cut(grace: &str) -> TestCluster {
    let mut cluster = TestCluster::start_with(&["--segment=4", "--maybe-lost-grace", grace]);
    write_with_retry(&mut cluster.client(), &["SET", "key", "acknowledged"]);
    (1..=3).for_each(|id| cluster.nodes.kill(id).unwrap());
    (1..=3).for_each(|id| tear(&cluster.nodes.node_dir(id)));
    cluster
}

fn assert_recovered(cluster: &TestCluster, running: u64) {
    assert_eq!(cluster.client().call(&["GET", "key"]).unwrap(), Reply::text("acknowledged"));
    for id in 1..=running {
        until("maybe_lost to clear", || {
            info(cluster.address(id), "maybe_lost").filter(|v| v == "0")
        });
        until("readiness", || {
            (get(http_address(cluster, id), "GET", "/readyz").0 == 200).then_some(())
        });
    }
}

#[test]
fn the_cluster_resumes_without_an_operator_if_all_nodes_return() {
    let mut cluster = after_power_cut("unlimited");
    cluster.nodes.start_all().unwrap();
    assert_recovered(&cluster, 3);
    (1..=3).for_each(|id| assert_eq!(info(cluster.address(id), "at_risk_from").unwrap(), "0"));
}

#[test]
fn a_majority_names_the_absent_voter_and_waits_until_an_operator_ends_the_grace_period() {
    let mut cluster = after_power_cut("unlimited");
    (1..=2).for_each(|id| cluster.nodes.start(id).unwrap());
    for id in 1..=2 {
        let http = http_address(&cluster, id);
        until("the wait for node 3", || {
            let (code, why) = get(http, "GET", "/readyz");
            assert_eq!(code, 503);
            let named = why.contains("waiting for node 3,")
                && get(http, "GET", "/status").1.contains(r#""awaited_voters":[3]"#);
            named.then_some(())
        });
        assert_eq!(metric(http, "raft_server_maybe_lost"), Some(1.0));
    }
    let end = || Connection::open(cluster.address(1)).unwrap().call(&["RAFT", "ENDGRACE"]).unwrap();
    assert_eq!(end(), Reply::Integer(1));
    assert_recovered(&cluster, 2);
    cluster.await_output(1, "are at risk");
    assert_eq!(end(), Reply::Integer(0));
}

#[test]
fn a_majority_elects_a_leader_when_the_grace_period_expires() {
    let mut cluster = after_power_cut("1");
    (1..=2).for_each(|id| cluster.nodes.start(id).unwrap());
    assert_recovered(&cluster, 2);
    assert_ne!(info(cluster.address(1), "at_risk_from").unwrap(), "0");
}
