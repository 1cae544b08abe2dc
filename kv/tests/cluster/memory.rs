//! The memory of a node while it installs a snapshot.

use hardlog_kv::client::Connection;

use crate::harness::{TestCluster, info, until, write_with_retry};

const STATE_MIB: u64 = 32;

fn snapshot(cluster: &TestCluster, id: u64) {
    let address = cluster.address(id);
    let number = |name| info(address, name).unwrap().parse::<u64>().unwrap();
    let last = number("last");
    until("the entries to be applied", || (number("applied") >= last).then_some(()));
    Connection::open(address).unwrap().call(&["RAFT", "SNAPSHOT"]).unwrap();
    until("the snapshot", || (number("snapshot") >= last).then_some(()));
}

fn peak_mib(cluster: &TestCluster, id: u64) -> u64 {
    let process = cluster.nodes.process_id(id).unwrap();
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    line.split_whitespace().next().unwrap().parse::<u64>().unwrap() >> 10
}

#[test]
fn installing_a_snapshot_reuses_the_memory_of_the_old_state() {
    let mut cluster = TestCluster::start_with(&["--keep-behind=0", "--segment=8"]);
    let (mut client, value) = (cluster.client(), "v".repeat(8 << 10));
    for mib in 0..STATE_MIB {
        let pairs = (0..128).flat_map(|n| [format!("{mib}-{n}"), value.clone()]);
        write_with_retry(
            &mut client,
            &["MSET".into()].into_iter().chain(pairs).collect::<Vec<_>>(),
        );
    }
    cluster.settle();
    snapshot(&cluster, 3);
    // After a restart the leader retains no entries for node 3.
    cluster.nodes.stop_all().unwrap();
    (1..=2).for_each(|id| cluster.nodes.start(id).unwrap());
    write_with_retry(&mut cluster.client(), &["SET", "missed", "v"]);
    (1..=2).for_each(|id| snapshot(&cluster, id));
    cluster.nodes.stop_all().unwrap();

    cluster.nodes.start(3).unwrap();
    let (before, old) = (peak_mib(&cluster, 3), info(cluster.address(3), "snapshot").unwrap());
    (1..=2).for_each(|id| cluster.nodes.start(id).unwrap());
    cluster.settle();
    assert_ne!(info(cluster.address(3), "snapshot").unwrap(), old);
    let after = peak_mib(&cluster, 3);
    assert!(after < before + STATE_MIB / 2, "the peak rose from {before} to {after} MiB");
}
