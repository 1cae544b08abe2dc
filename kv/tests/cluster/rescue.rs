//! Tests the `rescue` command after a permanent loss of quorum.

use std::{fs, process::Command};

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
    for file in fs::read_dir(&dir).unwrap().map(|file| file.unwrap().path()) {
        let Ok(mut bytes) = fs::read(&file) else { continue };
        if let Some(at) = bytes.windows(13).position(|window| window == b"to be damaged") {
            bytes[at] ^= 1;
            fs::write(&file, bytes).unwrap();
        }
    }
    let mut program = Command::new(env!("CARGO_BIN_EXE_hardlog-kv"));
    let ended = program.args(["rescue", "--yes", "--dir"]).arg(&dir).output().unwrap();
    assert_eq!(ended.status.code(), Some(1), "{ended:?}");
    assert!(String::from_utf8_lossy(&ended.stderr).contains("wal-tool repair"), "{ended:?}");
}

#[test]
fn a_log_without_a_usable_snapshot_is_not_rescued() {
    let mut cluster = TestCluster::start();
    assert_eq!(cluster.client().call(&["SET", "key", "value"]).unwrap(), Reply::OK);
    cluster.settle();
    cluster.nodes.stop_all().unwrap();
    let dir = cluster.nodes.node_dir(1);
    let (mut log, _) = hardlog::Log::open(&dir, hardlog::Options::new()).unwrap();
    let last = log.last_id().unwrap();
    let mark = log.snapshots().begin(last, b"").unwrap().commit().unwrap();
    log.mark_snapshot(mark).unwrap();
    log.trim_prefix(last.index + 1).unwrap();
    log.close().unwrap();
    let snapshot = fs::read_dir(dir.join("snapshots")).unwrap().next().unwrap().unwrap().path();
    let mut bytes = fs::read(&snapshot).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(snapshot, bytes).unwrap();
    for flags in [&["--dir"][..], &["--yes", "--dir"]] {
        let mut program = Command::new(env!("CARGO_BIN_EXE_hardlog-kv"));
        let ended = program.arg("rescue").args(flags).arg(&dir).output().unwrap();
        assert_eq!(ended.status.code(), Some(1), "{ended:?}");
        assert!(String::from_utf8_lossy(&ended.stderr).contains("its snapshot of"), "{ended:?}");
    }
}
