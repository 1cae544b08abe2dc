//! Tests the `rescue` command after a permanent loss of quorum.

use std::{fs, process::Command};

use hardlog_effort::files::{flip, offset_of, with_extension};
use hardlog_kv::{client::Client, resp::Reply};

use crate::harness::TestCluster;

#[test]
fn rescue_creates_a_single_node_cluster_only_with_yes() {
    let mut cluster = TestCluster::start();
    assert_eq!(cluster.client().call(&["SET", "key", "value"]).unwrap(), Reply::OK);
    cluster.settle();
    cluster.nodes.stop_all().unwrap();
    (2..=3).for_each(|id| fs::remove_dir_all(cluster.nodes.node_dir(id)).unwrap());
    let rescue = |more: &[&str]| {
        let mut program = Command::new(env!("CARGO_BIN_EXE_hardlog-kv"));
        let ended = program.args(["rescue", "--dir"]).arg(cluster.nodes.node_dir(1)).args(more);
        let ended = ended.output().unwrap();
        assert!(ended.status.success(), "{ended:?}");
        String::from_utf8(ended.stdout).unwrap()
    };
    let plan = rescue(&[]);
    assert!(
        plan.contains("(nodes 2, 3) is lost") && plan.contains("Nothing was changed"),
        "{plan}"
    );
    assert_eq!(rescue(&[]), plan);
    assert!(rescue(&["--yes"]).contains("RAFT ADD"));
    cluster.nodes.start(1).unwrap();
    let mut client = Client::new(vec![cluster.address(1)], std::time::Duration::from_secs(20));
    assert_eq!(client.call(&["GET", "key"]).unwrap(), Reply::text("value"));
    assert_eq!(client.call(&["SET", "key", "new"]).unwrap(), Reply::OK);
}

#[test]
fn a_log_with_a_corrupt_entry_is_not_rescued() {
    let mut cluster = TestCluster::start();
    for value in ["to be damaged", "later"] {
        assert_eq!(cluster.client().call(&["SET", "key", value]).unwrap(), Reply::OK);
    }
    cluster.settle();
    cluster.nodes.stop_all().unwrap();
    let dir = cluster.nodes.node_dir(1);
    for segment in with_extension(&dir, "wal") {
        offset_of(&segment, b"to be damaged").inspect(|at| flip(&segment, *at));
    }
    let mut program = Command::new(env!("CARGO_BIN_EXE_hardlog-kv"));
    let ended = program.args(["rescue", "--yes", "--dir"]).arg(&dir).output().unwrap();
    assert_eq!(ended.status.code(), Some(1), "{ended:?}");
    assert!(String::from_utf8_lossy(&ended.stderr).contains("wal-tool repair"), "{ended:?}");
}

/// Edits the log of a stopped node, and checks that a rescue then fails with `message`.
fn assert_refused_after(message: &str, edit: impl FnOnce(&mut hardlog::Log, &std::path::Path)) {
    let mut cluster = TestCluster::start();
    assert_eq!(cluster.client().call(&["SET", "key", "value"]).unwrap(), Reply::OK);
    cluster.settle();
    cluster.nodes.stop_all().unwrap();
    let dir = cluster.nodes.node_dir(1);
    let (mut log, _) = hardlog::Log::open(&dir, hardlog::Options::new()).unwrap();
    edit(&mut log, &dir);
    log.close().unwrap();
    for flags in [&["--dir"][..], &["--yes", "--dir"]] {
        let mut program = Command::new(env!("CARGO_BIN_EXE_hardlog-kv"));
        let ended = program.arg("rescue").args(flags).arg(&dir).output().unwrap();
        assert_eq!(ended.status.code(), Some(1), "{ended:?}");
        assert!(String::from_utf8_lossy(&ended.stderr).contains(message), "{ended:?}");
    }
}

fn mark_corrupt_snapshot(log: &mut hardlog::Log, dir: &std::path::Path) {
    let last = log.last_id().unwrap();
    let mark = log.snapshots().begin(last, b"").unwrap().commit().unwrap();
    log.mark_snapshot(mark).unwrap();
    let path =
        dir.join("snapshots").join(hardlog::internal::layout::snapshot_name(last.index, last.term));
    let mut bytes = fs::read(&path).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(path, bytes).unwrap();
}

#[test]
fn a_log_without_a_usable_snapshot_is_not_rescued() {
    assert_refused_after("its snapshot of", |log, dir| {
        mark_corrupt_snapshot(log, dir);
        log.trim_prefix(log.next_log_index()).unwrap();
    });
}

#[test]
fn a_log_whose_only_intact_snapshot_is_of_dropped_entries_is_not_rescued() {
    assert_refused_after("its snapshot of", |log, dir| {
        let last = log.last_id().unwrap();
        let dropped = hardlog::EntryId::new(last.index - 1, last.term + 1);
        let _unmarked = log.snapshots().begin(dropped, b"").unwrap().commit().unwrap();
        mark_corrupt_snapshot(log, dir);
        log.trim_prefix(last.index).unwrap();
    });
}

#[test]
fn a_log_that_was_trimmed_without_a_snapshot_is_not_rescued() {
    assert_refused_after("no snapshot covers", |log, _| {
        log.trim_prefix(2).unwrap();
    });
}
