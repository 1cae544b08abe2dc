//! Tests of the topology reported by a leader, a follower and a node without a leader.

use super::*;

const NO_LEADER: Refusal = Refusal::NotLeader { leader: None };
const FOLLOWS: Refusal = Refusal::NotLeader { leader: Some(2) };

/// Returns the ports in CLUSTER SLOTS, starting with the master's.
fn ports(client: &mut TestClient) -> Vec<u16> {
    let output = client.send("CLUSTER SLOTS\r\n");
    assert!(output.starts_with("*1\r\n*4\r\n:0\r\n:16383\r\n"), "{output}");
    let numbers = output.lines().filter_map(|line| line.strip_prefix(':')?.parse().ok());
    numbers.filter(|port| (7000..8000).contains(port)).collect()
}

#[test]
fn the_last_leader_stays_listed_until_there_is_another() {
    let mut client = TestClient::new();
    client.replica.refuse(FOLLOWS);
    assert_eq!(ports(&mut client), [7002, 7001]);
    client.replica.refuse(NO_LEADER);
    assert_eq!(ports(&mut client), [7002, 7001]);
    let nodes = client.send("CLUSTER NODES\r\n");
    assert!(nodes.contains("7002@2 master,fail? - 0 0 7 disconnected 0-16383\n"), "{nodes}");
    assert!(client.send("CLUSTER INFO\r\n").contains("cluster_state:fail\r\n"));
    assert!(client.send("GET foo\r\n").starts_with("-CLUSTERDOWN "));
    client.replica.refuse(Refusal::NotLeader { leader: Some(1) });
    assert_eq!(ports(&mut client), [7001, 7002]);
}

#[test]
fn a_node_that_never_knew_a_leader_lists_itself() {
    let mut client = TestClient::new();
    client.replica.refuse(NO_LEADER);
    assert_eq!(ports(&mut client), [7001, 7002]);
    let nodes = client.send("CLUSTER NODES\r\n");
    assert!(nodes.contains("7001@1 myself,master - 0 0 7 connected 0-16383\n"), "{nodes}");
}

#[test]
fn scan_and_dbsize_are_stale_only_after_readonly() {
    let mut client = TestClient::new();
    client.send("SET foo 1\r\n");
    for (refusal, code) in
        [(FOLLOWS, "-MOVED "), (NO_LEADER, "-CLUSTERDOWN "), (Refusal::Unknown, "-TRYAGAIN ")]
    {
        client.replica.refuse(refusal);
        for read in ["GET foo\r\n", "DBSIZE\r\n", "SCAN 0\r\n"] {
            let reply = client.send(read);
            assert!(reply.starts_with(code), "{refusal:?}, {read:?}: {reply:?}");
        }
    }
    client.replica.refuse(FOLLOWS);
    client.send("READONLY\r\n");
    assert_eq!(client.send("DBSIZE\r\n"), ":1\r\n");
    assert_eq!(client.send("SCAN 0\r\n"), "*2\r\n$1\r\n0\r\n*1\r\n$3\r\nfoo\r\n");
    // A stopping node serves no reads.
    client.replica.refuse(Refusal::Stopped);
    assert!(client.send("DBSIZE\r\n").starts_with("-CLUSTERDOWN "));
}

#[test]
fn info_reports_both_the_redis_role_and_the_raft_role() {
    let mut client = TestClient::new();
    let leads = client.send("INFO replication\r\n");
    for line in [
        "# Replication\r\nrole:master\r\nconnected_slaves:1\r\n",
        "slave0:ip=127.0.0.1,port=7002,state=online,offset=7,lag=0\r\n",
        "raft_role:leader\r\nterm:7\r\nleader:1\r\nleader_address:127.0.0.1:7001\r\n",
    ] {
        assert!(leads.contains(line), "{line:?} is not in {leads}");
    }
    client.replica.refuse(FOLLOWS);
    let follows = client.send("INFO replication\r\n");
    for line in [
        "# Replication\r\nrole:slave\r\nmaster_host:127.0.0.1\r\nmaster_port:7002\r\n",
        "master_link_status:up\r\n",
        "raft_role:follower\r\nterm:7\r\nleader:2\r\n",
    ] {
        assert!(follows.contains(line), "{line:?} is not in {follows}");
    }
    // RAFT INFO need not be compatible with Redis, so it reports the Raft role.
    assert!(client.send("RAFT INFO\r\n").contains("# Replication\r\nrole:follower\r\n"));
    client.replica.refuse(NO_LEADER);
    let waits = client.send("INFO replication\r\n");
    assert!(waits.contains("master_port:7002\r\nmaster_link_status:down\r\n"), "{waits}");
}

#[test]
fn info_has_what_redis_cli_shows_with_stat() {
    let mut client = TestClient::new();
    client.send("SET a 12\r\n");
    let info = client.send("INFO\r\n");
    // Search as redis-cli does: use the first substring match.
    let shown = |name: &str| {
        let rest = &info[info.find(name)? + name.len() + 1..];
        rest[..rest.find(['\r', ','])?].parse::<u64>().ok()
    };
    for (name, value) in [
        ("db0:keys", 1),
        ("used_memory", 183),
        ("used_memory_dataset", 3),
        ("connected_clients", 0),
        ("blocked_clients", 0),
        ("total_commands_processed", 2),
        ("total_connections_received", 0),
    ] {
        assert_eq!(shown(name), Some(value), "{name} in {info}");
    }
}
