//! The memory of a node while it serves requests and installs a snapshot.

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    process::{Command, Stdio},
};

use hardlog_effort::KillOnDrop;
use hardlog_kv::client::Connection;

use crate::{
    harness::{PROGRAM, TestCluster, info, temp_dir, until, write_with_retry},
    members::free,
};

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
    status(cluster.nodes.process_id(id).unwrap()).vmhwm.unwrap() >> 10
}

fn status(process: u32) -> procfs::process::Status {
    procfs::process::Process::new(process.cast_signed()).unwrap().status().unwrap()
}

#[test]
fn requests_to_a_node_without_monitoring_leave_no_memory_behind() {
    let dir = temp_dir();
    let address = SocketAddr::from(([127, 0, 0, 1], free()));
    let node = Command::new(PROGRAM)
        .args(["serve", "--id=1", "--create", "--cluster=2a", "--segment=4"])
        .arg(format!("--dir={}", dir.path().join("node").display()))
        .arg(format!("--peers=1={address}@{}", free()))
        .stdout(Stdio::null())
        .spawn();
    let node = KillOnDrop(node.unwrap());
    until("the node to lead", || info(address, "role").filter(|role| role == "master"));
    let mut socket = TcpStream::connect(address).unwrap();
    let mut read_thousands = |count| {
        for _ in 0..count {
            socket.write_all("DBSIZE\r\n".repeat(1000).as_bytes()).unwrap();
            let mut replies = [0; 4000];
            socket.read_exact(&mut replies).unwrap();
            assert!(replies.ends_with(b":0\r\n"));
        }
        status(node.0.id()).rssanon.unwrap()
    };
    let before = read_thousands(30);
    let after = read_thousands(250);
    assert!(after < before + 2000, "the memory grew from {before} to {after} KiB");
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
