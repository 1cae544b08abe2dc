//! Tests that a cluster-aware client library finds the leader, including after a failover.

use std::process::Command;

use hardlog_effort::skipped;

use crate::harness::{TestCluster, info, until};

/// Writes with each node as the seed, and prints the port that served the write. After a line on
/// standard input, retries a write until it succeeds. Each retry uses a new client, because the
/// library does not refresh nodes that it still has connections to.
const SCRIPT: &str = r#"
import sys, time
from redis.cluster import RedisCluster, ClusterNode
def connect(ports):
    return RedisCluster(startup_nodes=[ClusterNode("127.0.0.1", int(port)) for port in ports])
for port in sys.argv[1:]:
    client = connect([port])
    client.set("by-" + port, port)
    assert client.get("by-" + port) == port.encode(), port
    assert client.incrby("count", 2) % 2 == 0
    print(client.get_node_from_key("count").port, flush=True)
sys.stdin.readline()
deadline = time.time() + 20
while True:
    try:
        client = connect(sys.argv[1:])
        client.set("after", "1")
        break
    except Exception:
        if time.time() > deadline:
            raise
        time.sleep(0.1)
print(client.get("after").decode(), client.get_node_from_key("after").port, flush=True)
"#;

/// The system's Python, because a pyenv installation would not have the distribution's packages.
pub(crate) const PYTHON: &str = "/usr/bin/python3";

pub(crate) fn has_library() -> bool {
    let probe = Command::new(PYTHON).args(["-c", "import redis.cluster"]).output();
    let found = probe.is_ok_and(|output| output.status.success());
    if !found {
        skipped("a client library for Python (Debian's python3-redis has it)");
    }
    found
}

/// An application that starts while there is no leader must be able to connect. Only its commands
/// may fail.
#[test]
fn a_cluster_client_in_python_connects_while_there_is_no_leader() {
    if !has_library() {
        return;
    }
    let mut cluster = TestCluster::start();
    (1..=3).for_each(|id| cluster.nodes.kill(id).unwrap());
    cluster.nodes.start(1).unwrap();
    let address = cluster.address(1);
    until("a node without a leader", || (info(address, "leader")? == "0").then_some(()));
    let script = "import sys\nfrom redis.cluster import RedisCluster, ClusterNode\n\
                  RedisCluster(startup_nodes=[ClusterNode('127.0.0.1', int(sys.argv[1]))])\n\
                  print('connected')";
    let output =
        Command::new(PYTHON).args(["-c", script, &address.port().to_string()]).output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    assert_eq!(printed, "connected\n", "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn a_cluster_client_in_python_follows_the_leader() {
    if !has_library() {
        return;
    }
    let mut cluster = TestCluster::start();
    let leader = cluster.leader();
    let ports: Vec<String> =
        cluster.nodes.members().iter().map(|(_, member)| member.client_port.to_string()).collect();
    let mut child = Command::new(PYTHON)
        .args(["-c", SCRIPT])
        .args(&ports)
        .stdin(std::process::Stdio::piped())
        .stdout(std::process::Stdio::piped())
        // The library logs every lost connection to standard error.
        .stderr(std::process::Stdio::null())
        .spawn()
        .unwrap();
    let mut out = std::io::BufReader::new(child.stdout.take().unwrap());
    let mut line = || {
        let mut line = String::new();
        std::io::BufRead::read_line(&mut out, &mut line).unwrap();
        line.trim().to_owned()
    };
    for _ in &ports {
        assert_eq!(line(), cluster.address(leader).port().to_string());
    }
    cluster.nodes.kill(leader).unwrap();
    std::io::Write::write_all(child.stdin.as_mut().unwrap(), b"\n").unwrap();
    let next = cluster.leader();
    assert_eq!(line(), format!("1 {}", cluster.address(next).port()));
    assert!(child.wait().unwrap().success());
}
