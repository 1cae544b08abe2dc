//! Tests of membership changes and the other RAFT subcommands on a running cluster.

use std::{
    io::{BufReader, Write},
    net::{SocketAddr, TcpStream},
    path::Path,
    process::{Command, Stdio},
};

use hardlog_effort::KillOnDrop;
use hardlog_kv::{
    client::{Client, Connection},
    resp::Reply,
};

use crate::harness::{PROGRAM, TIMEOUT, TestCluster, info, temp_dir, until, write_with_retry};

/// Sends a RAFT command to the leader, retrying until it succeeds.
fn order(cluster: &TestCluster, words: &[&str]) {
    until("the RAFT command to succeed", || {
        let mut node = Connection::open(cluster.address(cluster.leader())).ok()?;
        matches!(node.call(words), Ok(Reply::Integer(_))).then_some(())
    });
}

/// Returns a node's field from the leader's RAFT PEERS.
fn peer_field(cluster: &TestCluster, id: u64, name: &str) -> Option<String> {
    let mut node = Connection::open(cluster.address(cluster.leader())).ok()?;
    let Ok(Reply::Array(peers)) = node.call(&["RAFT", "PEERS"]) else { return None };
    let of = |peer: &Reply, name: &str| {
        let Reply::Array(words) = peer else { panic!("{peer:?}") };
        let at = words.iter().position(|word| *word == Reply::text(name)).unwrap();
        words[at + 1].clone()
    };
    let id = Reply::Integer(i64::try_from(id).unwrap());
    let peer = peers.iter().find(|peer| of(peer, "id") == id)?;
    match of(peer, name) {
        Reply::Bulk(text) => Some(String::from_utf8(text.to_vec()).unwrap()),
        other => panic!("{other:?}"),
    }
}

fn role(cluster: &TestCluster, id: u64) -> Option<String> {
    peer_field(cluster, id, "role")
}

/// Returns a port for a node. On Linux, it stays bound until the tests end, so that the system does
/// not give it to another test. A node can still listen on it, because both set `SO_REUSEADDR`.
pub(crate) fn free() -> u16 {
    hold(0)
}

/// Reserves `port` as [`free`] does, or any port if it is 0.
pub(crate) fn hold(port: u16) -> u16 {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind(SocketAddr::from(([127, 0, 0, 1], port))).unwrap();
    let port = socket.local_addr().unwrap().port();
    if cfg!(target_os = "linux") {
        std::mem::forget(socket);
    }
    port
}

/// Starts node 4, and returns it with its client address and its argument for RAFT ADD.
fn start_joining_node(cluster: &TestCluster, dir: &Path) -> (KillOnDrop, SocketAddr, String) {
    let (client_port, raft_port) = (free(), free());
    let place = format!("127.0.0.1:{client_port}@{raft_port}");
    let address: SocketAddr = format!("127.0.0.1:{client_port}").parse().unwrap();
    let arguments = cluster.nodes.serve_arguments(1);
    let number = arguments
        .iter()
        .find(|argument| argument.as_encoded_bytes().starts_with(b"--cluster="))
        .unwrap();
    let child = Command::new(PROGRAM)
        .args(["serve", "--id=4", "--create", "--join"])
        .arg(number)
        .arg(format!("--dir={}", dir.join("node-4").display()))
        .arg(format!("--peers={},4={place}", cluster.nodes.members()))
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    let extra = KillOnDrop(child);
    until("the new node", || Connection::open(address).ok());
    (extra, address, place)
}

#[test]
fn raft_transfer_moves_leadership_to_the_named_node() {
    let cluster = TestCluster::start();
    let old = cluster.leader();
    let new = (1..=3).find(|id| *id != old).unwrap();
    order(&cluster, &["RAFT", "TRANSFER", &new.to_string()]);
    until("the new leader", || (cluster.leader() == new).then_some(()));
    // The new leader takes over before the other nodes learn of it.
    let address = Reply::text(cluster.address(new).to_string());
    let expected = Reply::Array(vec![Reply::Integer(i64::try_from(new).unwrap()), address]);
    until("the old leader knows the new one", || {
        let reply = Connection::open(cluster.address(old)).ok()?.call(&["RAFT", "LEADER"]).ok()?;
        (reply == expected).then_some(())
    });
    assert_eq!(cluster.client().call(&["SET", "k", "v"]).unwrap(), Reply::OK);
}

#[test]
fn a_learner_is_added_and_promoted_and_clients_find_it_and_one_is_removed() {
    let cluster = TestCluster::start();
    let mut client = cluster.client();
    for n in 0..50 {
        assert_eq!(client.call(&["SET", &format!("key-{n}"), "v"]).unwrap(), Reply::OK);
    }
    let dir = temp_dir();
    let (_extra, address, place) = start_joining_node(&cluster, dir.path());
    order(&cluster, &["RAFT", "ADD", "4", &place, "LEARNER"]);
    assert_eq!(role(&cluster, 4).as_deref(), Some("learner"));
    // Adding a learner again promotes it.
    order(&cluster, &["RAFT", "ADD", "4", &place]);
    until("a fourth voter", || (role(&cluster, 4)? == "follower").then_some(()));
    let commit = info(cluster.address(cluster.leader()), "commit").unwrap().parse::<u64>().unwrap();
    until("the new node to catch up", || {
        (info(address, "applied")?.parse::<u64>().ok()? >= commit).then_some(())
    });
    let mut node = Connection::open(address).unwrap();
    node.call(&["READONLY"]).unwrap();
    assert_eq!(node.call(&["GET", "key-49"]).unwrap(), Reply::text("v"));
    // Once it is the leader, the original nodes redirect to it although it is not in their
    // `--peers`.
    order(&cluster, &["RAFT", "TRANSFER", "4"]);
    until("the new node as leader", || (info(address, "raft_role")? == "leader").then_some(()));
    let moved = Reply::error(format!("MOVED 12182 {address}"));
    until("a redirect to node 4", || {
        let mut other = Connection::open(cluster.address(1)).ok()?;
        (other.call(&["GET", "foo"]).ok()? == moved).then_some(())
    });
    let mut client = Client::new(vec![cluster.address(1)], TIMEOUT);
    assert_eq!(client.call(&["SET", "foo", "1"]).unwrap(), Reply::OK);
    assert_eq!(client.address(), Some(address));
    // The leader removes itself, and its successor has all data.
    let removed = client.call(&["RAFT", "REMOVE", "4"]).unwrap();
    assert!(matches!(removed, Reply::Integer(_)), "{removed:?}");
    until("three members", || role(&cluster, 4).is_none().then_some(()));
    assert_eq!(cluster.client().call(&["GET", "foo"]).unwrap(), Reply::text("1"));
}

#[test]
fn a_snapshot_is_taken_when_an_operator_wants_one() {
    let cluster = TestCluster::start();
    assert_eq!(cluster.client().call(&["SET", "k", "v"]).unwrap(), Reply::OK);
    let leader = cluster.address(cluster.leader());
    assert_eq!(info(leader, "snapshot").as_deref(), Some("0"));
    let asked = Connection::open(leader).unwrap().call(&["RAFT", "SNAPSHOT"]).unwrap();
    assert_eq!(asked, Reply::OK);
    until("a snapshot", || (info(leader, "snapshot")? != "0").then_some(()));
}

#[test]
fn clients_find_a_node_that_moved_and_an_operator_can_move_one_by_hand() {
    let mut cluster = TestCluster::start();
    let id = 1 + cluster.leader() % 3;
    let other = (1..=3).find(|other| *other != id && *other != cluster.leader()).unwrap();
    let before = cluster.nodes.members().get(id).unwrap();
    cluster.nodes.kill(id).unwrap();
    let (client_port, raft_port) = (free(), free());
    let place = format!("127.0.0.1:{client_port}@{raft_port}");
    let address: SocketAddr = format!("127.0.0.1:{client_port}").parse().unwrap();
    // Only the moved node is configured with the new address.
    let was = format!("{}@{}", before.client(), before.raft_port);
    let arguments = cluster.nodes.serve_arguments(id);
    let arguments =
        arguments.iter().map(|argument| argument.to_str().unwrap().replace(&was, &place));
    let child = Command::new(PROGRAM).args(arguments).stdout(Stdio::null()).spawn().unwrap();
    let moved = KillOnDrop(child);
    until("the leader to learn the new address", || {
        (peer_field(&cluster, id, "client")? == address.to_string()).then_some(())
    });
    order(&cluster, &["RAFT", "TRANSFER", &id.to_string()]);
    let redirect = Reply::error(format!("MOVED 12182 {address}"));
    until("a redirect to the new address", || {
        let mut node = Connection::open(cluster.address(other)).ok()?;
        (node.call(&["GET", "foo"]).ok()? == redirect).then_some(())
    });
    drop(moved);
    let by_hand = format!("127.0.0.1:{}@{}", free(), free());
    order(&cluster, &["RAFT", "ADD", &id.to_string(), &by_hand]);
    until("the address to be updated", || {
        (peer_field(&cluster, id, "client").as_deref() == by_hand.split('@').next()).then_some(())
    });
}

#[test]
fn an_added_node_is_listed_at_once_and_the_change_is_logged_with_its_origin() {
    let cluster = TestCluster::start();
    let place = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let place = place.local_addr().unwrap();
    let (leader, origin, peers) = until("the node to be added", || {
        let leader = cluster.leader();
        let mut socket = TcpStream::connect(cluster.address(leader)).unwrap();
        let pipeline = format!("RAFT ADD 4 {place}@{} LEARNER\r\nRAFT PEERS\r\n", place.port());
        socket.write_all(pipeline.as_bytes()).unwrap();
        let mut replies = BufReader::new(&socket);
        matches!(Reply::read(&mut replies), Ok(Reply::Integer(_)))
            .then(|| (leader, socket.local_addr().unwrap(), Reply::read(&mut replies).unwrap()))
    });
    assert!(matches!(&peers, Reply::Array(peers) if peers.len() == 4), "{peers:?}");
    cluster.await_output(leader, &format!("add learner 4 at {place}, from client {origin}"));
    cluster.await_output(1 + leader % 3, &format!("(replicated from node {leader})"));
}

#[test]
fn a_removal_that_leaves_no_live_majority_needs_force() {
    let mut cluster = TestCluster::start();
    let down = 1 + cluster.leader() % 3;
    cluster.nodes.kill(down).unwrap();
    let healthy = (1..=3).find(|id| *id != down && *id != cluster.leader()).unwrap();
    let (mut client, id) = (cluster.client(), healthy.to_string());
    until("the refusal", || {
        let reply = client.call(&["RAFT", "REMOVE", &id]).unwrap();
        let Reply::Error(why) = reply else { panic!("removed: {reply:?}") };
        let expected = format!("no live majority, because node {down} is down");
        String::from_utf8_lossy(&why).contains(&expected).then_some(())
    });
    write_with_retry(&mut client, &["SET", "still", "available"]);
    // The change cannot commit until the node that is down has returned.
    let forced = client.call(&["RAFT", "REMOVE", &id, "FORCE"]).unwrap();
    assert!(matches!(&forced, Reply::Error(why) if why.starts_with(b"UNKNOWN")), "{forced:?}");
    cluster.nodes.start(down).unwrap();
    write_with_retry(&mut cluster.client(), &["SET", "again", "available"]);
}

#[test]
fn a_joining_node_is_not_added_under_the_id_of_a_member() {
    let cluster = TestCluster::start();
    let dir = temp_dir();
    let (_extra, _, place) = start_joining_node(&cluster, dir.path());
    let id = 1 + cluster.leader() % 3;
    let number = id.to_string();
    let own = peer_field(&cluster, id, "raft").unwrap();
    let own = format!("{}@{}", cluster.address(id), own.rsplit_once(':').unwrap().1);
    let restore_address = || {
        until("the member's own address", || {
            match cluster.client().call(&["RAFT", "ADD", &number, &own]).ok()? {
                // The member may have corrected its address first.
                Reply::Error(why) => {
                    String::from_utf8_lossy(&why).contains("already a member").then_some(())
                }
                reply => matches!(reply, Reply::Integer(_)).then_some(()),
            }
        });
    };
    until("the refusal", || {
        match cluster.client().call(&["RAFT", "ADD", &number, &place]).ok()? {
            Reply::Error(why) => {
                String::from_utf8_lossy(&why).contains("already a member").then_some(())
            }
            // The leader has not heard from the new node yet.
            _ => {
                restore_address();
                None
            }
        }
    });
    assert_eq!(peer_field(&cluster, id, "client"), Some(cluster.address(id).to_string()));
    // The member is still running and soon corrects its address, so only the output is reliable.
    let leader = cluster.leader();
    order(&cluster, &["RAFT", "ADD", &number, &place, "FORCE"]);
    let raft_port = place.rsplit_once('@').unwrap().1;
    cluster.await_output(leader, &format!("voter {id} at 127.0.0.1:{raft_port}"));
    restore_address();
    assert_eq!(peer_field(&cluster, id, "client"), Some(cluster.address(id).to_string()));
}

/// The older of the two snapshots kept the values, because no entry followed the newer one.
#[test]
fn two_requested_snapshots_free_the_deleted_values_of_a_quiet_store() {
    const VALUE_LEN: u64 = 100_000;
    let cluster = TestCluster::start();
    let leader = cluster.leader();
    let number = |id, name| info(cluster.address(id), name).unwrap().parse::<u64>().unwrap();
    let snapshot = |id, index_min| {
        until("a snapshot", || {
            Connection::open(cluster.address(id)).ok()?.call(&["RAFT", "SNAPSHOT"]).ok()?;
            (number(id, "snapshot") >= index_min).then_some(())
        });
    };
    let snapshot_all = |index_min| {
        snapshot(leader, index_min);
        (1..=3).filter(|id| *id != leader).for_each(|id| snapshot(id, index_min));
    };
    let has_value = |id| {
        let files = std::fs::read_dir(cluster.nodes.node_dir(id).join("snapshots")).unwrap();
        files.filter_map(|file| file.ok()?.metadata().ok()).any(|file| file.len() > VALUE_LEN)
    };
    let value = "x".repeat(VALUE_LEN.try_into().unwrap());
    write_with_retry(&mut cluster.client(), &["SET", "k", &value]);
    snapshot_all(number(leader, "last"));
    assert!((1..=3).all(has_value));

    assert_eq!(cluster.client().call(&["DEL", "k"]).unwrap(), Reply::Integer(1));
    let deleted = number(leader, "last");
    (1..=3).filter(|id| *id != leader).for_each(|id| snapshot(id, deleted));
    snapshot_all(deleted + 1);
    until("the old snapshots to be deleted", || (!(1..=3).any(has_value)).then_some(()));
}

#[test]
fn only_a_founder_refuses_two_nodes_at_one_address() {
    let dir = temp_dir();
    let serve = |name: &str, others: &str, flags: &[&str]| {
        let mut command = Command::new(PROGRAM);
        command.args(["serve", "--id=1", "--stop-with-stdin", "--dir"]);
        command.arg(dir.path().join(name)).args(flags);
        command.args(["--listen=127.0.0.1:0", "--raft-listen=127.0.0.1:0"]);
        let output = command.arg(format!("--peers=1=127.0.0.1:1@2{others}")).output().unwrap();
        (output.status.success(), String::from_utf8(output.stderr).unwrap())
    };
    let held = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = held.local_addr().unwrap().port();
    let shared = format!(",2=127.0.0.1:3@{port},3=localhost:4@{port}");
    let (has_run, error) = serve("new", &shared, &["--create"]);
    assert!(!has_run && error.contains("both node 2 and node 3"), "{error}");
    assert!(!dir.path().join("new").exists());
    for (name, others, flags) in [
        ("joins", &*shared, &["--create", "--join"][..]),
        ("old", "", &["--create"]),
        ("old", &shared, &[]),
    ] {
        let (has_run, error) = serve(name, others, flags);
        assert!(has_run, "{name}: {error}");
    }
}
