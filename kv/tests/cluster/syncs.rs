//! Uses the log's sync counter to check that concurrent commands share syncs.
//!
//! The tests count the leader's syncs. Only writes cause them, because heartbeats have no entries
//! and the commit index is not synced separately. A leader whose disk lags replies before its own
//! sync has completed, so the tests wait for that sync.

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
};

use crate::{
    harness::{TIMEOUT, TestCluster, until},
    monitor::{http_address, metric},
};

fn connect(address: SocketAddr) -> TcpStream {
    let socket = TcpStream::connect(address).unwrap();
    socket.set_nodelay(true).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket
}

/// Sends a pipeline in one write and expects `count` OK replies.
fn write(socket: &mut TcpStream, pipeline: &str, count: usize) {
    socket.write_all(pipeline.as_bytes()).unwrap();
    expect_replies(socket, count);
}

fn expect_replies(socket: &mut TcpStream, count: usize) {
    let mut replies = vec![0; 5 * count];
    socket.read_exact(&mut replies).unwrap();
    assert_eq!(replies, b"+OK\r\n".repeat(count));
}

fn pipeline(count: usize, value: &str) -> String {
    (0..count).map(|n| format!("SET key-{n} {value}\r\n")).collect()
}

/// Writes share a sync only if it takes some time. The long tick keeps the leader in office if the
/// disk stalls for a few seconds.
fn start_on_disk() -> TestCluster {
    TestCluster::start_in(tempfile::tempdir().unwrap(), &["--tick=150"])
}

#[test]
fn a_pipeline_received_in_one_read_is_one_batch_and_one_sync() {
    let cluster = TestCluster::start();
    let leader = cluster.leader();
    let http = http_address(&cluster, leader);
    let counts = || {
        let of = |name| metric(http, name).unwrap();
        (of("raft_wal_fsync_duration_seconds_count"), of("raft_wal_batches_total"))
    };
    let mut socket = connect(cluster.address(leader));
    write(&mut socket, "SET key 0\r\n", 1);
    let hundred = pipeline(100, "value");
    let mut spent = Vec::new();
    for _ in 0..10 {
        let before = counts();
        write(&mut socket, &hundred, 100);
        let after = until("the leader's sync", || Some(counts()).filter(|now| now.0 > before.0));
        spent.push((after.0 - before.0, after.1 - before.1));
    }
    println!("(syncs, batches) for 100 writes each: {spent:?}");
    // A single client write can occasionally arrive in two reads.
    let once = spent.iter().filter(|spent| **spent == (1.0, 1.0)).count();
    assert!(once >= 5 && spent.iter().all(|(syncs, _)| *syncs <= 4.0), "{spent:?}");
}

#[test]
fn a_pipeline_of_a_thousand_writes_costs_few_syncs() {
    let cluster = start_on_disk();
    let leader = cluster.leader();
    let http = http_address(&cluster, leader);
    let syncs = || metric(http, "raft_wal_fsync_duration_seconds_count").unwrap();
    let thousand = pipeline(1000, &"v".repeat(256));
    let before = syncs();
    write(&mut connect(cluster.address(leader)), &thousand, 1000);
    let spent = until("the leader's sync", || Some(syncs() - before).filter(|spent| *spent > 0.0));
    println!("{spent} syncs for 1000 writes of one pipeline");
    assert!((1.0..=40.0).contains(&spent), "{spent} syncs");
}

#[test]
fn writes_of_many_connections_at_once_share_syncs() {
    const CLIENTS: usize = 64;
    const ROUNDS: usize = 20;
    let cluster = start_on_disk();
    let leader = cluster.leader();
    let (address, http) = (cluster.address(leader), http_address(&cluster, leader));
    let syncs = || metric(http, "raft_wal_fsync_duration_seconds_count").unwrap();
    let before = syncs();
    let mut sockets: Vec<_> = (0..CLIENTS).map(|_| connect(address)).collect();
    for _ in 0..ROUNDS {
        let earlier = syncs();
        // With a thread for each client, a busy machine would spread the writes out.
        for (n, socket) in sockets.iter_mut().enumerate() {
            socket.write_all(format!("SET key-{n} v\r\n").as_bytes()).unwrap();
        }
        for socket in &mut sockets {
            expect_replies(socket, 1);
        }
        until("the leader's sync", || (syncs() > earlier).then_some(()));
    }
    let (spent, writes) = (syncs() - before, u32::try_from(CLIENTS * ROUNDS).unwrap());
    println!("{spent} syncs for {writes} writes of {CLIENTS} clients, one at a time");
    assert!(spent >= 20.0 && spent * 3.0 < f64::from(writes), "{spent} syncs");
}
