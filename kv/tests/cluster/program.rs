//! Tests of the program's subcommands, run as a user would run them.

use std::{
    io::{BufRead, BufReader},
    net::{SocketAddr, TcpListener},
    path::Path,
    process::{ChildStdout, Command, Output, Stdio},
};

use hardlog_effort::KillOnDrop;
use hardlog_kv::{
    client::Connection,
    local::{LocalCluster, NodeOptions},
    members::Members,
};
use tempfile::TempDir;

use crate::{
    harness::{PROGRAM, temp_dir, until},
    members::hold,
};

/// A running `hardlog-kv cluster` process.
struct Running {
    child: KillOnDrop,
    out: BufReader<ChildStdout>,
    /// `HOST:PORT` of each node.
    nodes: Vec<String>,
    /// Its output up to the point at which all nodes were running.
    printed: String,
}

impl Running {
    fn start(dir: &Path) -> Self {
        Self::start_with(dir, &[])
    }

    fn start_with(dir: &Path, variables: &[(&str, &str)]) -> Self {
        let mut child = Command::new(PROGRAM)
            .args(["cluster", "--nodes", "3", "--dir"])
            .arg(dir)
            .envs(variables.iter().copied())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let out = BufReader::new(child.stdout.take().unwrap());
        let child = KillOnDrop(child);
        let mut running = Self { child, out, nodes: Vec::new(), printed: String::new() };
        loop {
            let mut line = String::new();
            assert_ne!(running.out.read_line(&mut line).unwrap(), 0, "the process exited");
            running.printed.push_str(&line);
            if let Some((_, rest)) = line.split_once(": ")
                && line.starts_with("node ")
            {
                running.nodes.push(rest.split(',').next().unwrap().to_owned());
            }
            if line.contains("Ctrl-C") {
                return running;
            }
        }
    }

    fn client(&self, words: &[&str]) -> Output {
        Command::new(PROGRAM)
            .args(["client", "--patience", "20", "--connect", &self.nodes.join(",")])
            .args(words)
            .output()
            .unwrap()
    }

    fn signal(&self, signal: &str) {
        let id = self.child.0.id().to_string();
        assert!(Command::new("kill").args([signal, &id]).status().unwrap().success());
    }

    /// Waits until no node accepts connections.
    fn await_silence(&self) {
        for node in &self.nodes {
            let address = node.parse().unwrap();
            until("the nodes to stop listening", || {
                Connection::open(address).is_err().then_some(())
            });
        }
    }
}

/// Prepares a cluster whose client and Raft ports no other test gets between two of its runs.
fn dir_with_held_ports() -> TempDir {
    let dir = temp_dir();
    let options = NodeOptions { program: PROGRAM.into(), arguments: Vec::new() };
    let cluster = LocalCluster::open(dir.path(), 3, options).unwrap();
    for (_, member) in cluster.members().iter() {
        hold(member.client_port);
        hold(member.raft_port);
    }
    dir
}

fn text(output: &Output) -> String {
    String::from_utf8(output.stdout.clone()).unwrap()
}

#[test]
fn a_cluster_stops_on_ctrl_c_and_restarts_with_its_data() {
    let dir = dir_with_held_ports();
    let mut first = Running::start(dir.path());
    let set = first.client(&["SET", "greeting", "hello"]);
    assert_eq!((text(&set).as_str(), set.status.code()), ("OK\n", Some(0)));
    first.signal("-INT");
    assert!(first.child.0.wait().unwrap().success());
    first.await_silence();
    let mut rest = String::new();
    std::io::Read::read_to_string(&mut first.out, &mut rest).unwrap();
    assert_eq!(rest, "stopping\n");
    let printed = std::fs::read_to_string(dir.path().join("node-1.out")).unwrap();
    // All nodes stop together, so the leader may report a failed transfer between these two lines.
    assert!(printed.contains("node 1: stopping: standard input was closed\n"), "{printed}");
    assert!(printed.ends_with("node 1: stopped\n"), "{printed}");

    let second = Running::start(dir.path());
    assert_eq!(second.nodes, first.nodes);
    assert_eq!(text(&second.client(&["GET", "greeting"])), "hello\n");
    second.signal("-TERM");
    second.await_silence();
}

/// Regression test: a second start overwrote the ports in the cluster file, which left the nodes
/// unable to reach each other.
#[test]
fn a_second_start_is_rejected_and_changes_nothing() {
    let dir = dir_with_held_ports();
    let mut first = Running::start(dir.path());
    assert_eq!(text(&first.client(&["SET", "greeting", "hello"])), "OK\n");
    let file = || std::fs::read_to_string(dir.path().join("cluster")).unwrap();
    let before = file();
    let mut second = Command::new(PROGRAM);
    let second =
        second.args(["cluster", "--nodes", "3", "--dir"]).arg(dir.path()).output().unwrap();
    let why = String::from_utf8(second.stderr).unwrap();
    assert!(
        !second.status.success() && why.contains("a cluster is already running there"),
        "{why}"
    );
    assert_eq!(file(), before);
    first.signal("-INT");
    assert!(first.child.0.wait().unwrap().success());
    let again = Running::start(dir.path());
    assert_eq!(again.nodes, first.nodes);
    assert_eq!(text(&again.client(&["GET", "greeting"])), "hello\n");
}

#[test]
fn ports_that_other_programs_took_are_named_and_replaced_and_the_data_is_there() {
    let dir = dir_with_held_ports();
    let mut first = Running::start(dir.path());
    assert_eq!(text(&first.client(&["SET", "greeting", "hello"])), "OK\n");
    first.signal("-INT");
    assert!(first.child.0.wait().unwrap().success());
    first.await_silence();
    let file = std::fs::read_to_string(dir.path().join("cluster")).unwrap();
    let members = file.lines().find_map(|line| line.strip_prefix("nodes ")).unwrap();
    let members: Members = members.parse().unwrap();
    // Occupy all Raft ports and one client port.
    let taken: Vec<SocketAddr> =
        members.iter().map(|(_, member)| member.raft()).chain(members.client(2)).collect();
    let _others: Vec<_> = taken.iter().map(|at| TcpListener::bind(at).unwrap()).collect();
    let second = Running::start(dir.path());
    for address in taken {
        let named = format!("port {} of node ", address.port());
        assert!(second.printed.contains(&named), "{named:?} is not in\n{}", second.printed);
    }
    assert_eq!(text(&second.client(&["GET", "greeting"])), "hello\n");
}

#[test]
fn a_command_that_is_printed_works_as_printed() {
    let dir = temp_dir();
    let cluster = Running::start(dir.path());
    let command = cluster.printed.lines().find(|line| line.contains(" client --connect ")).unwrap();
    let shell = Command::new("sh").args(["-c", command]).output().unwrap();
    assert_eq!(text(&shell), "OK\n", "{command}");
}

#[test]
fn a_cluster_whose_output_was_closed_stops_its_nodes_gracefully() {
    let dir = temp_dir();
    let mut cluster = Command::new(PROGRAM);
    let mut child =
        cluster.args(["cluster", "--dir"]).arg(dir.path()).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap().contains("Ctrl-C")));
    drop(lines);
    let id = child.id().to_string();
    assert!(Command::new("kill").args(["-TERM", &id]).status().unwrap().success());
    assert!(child.wait().unwrap().success());
    for id in 1..=3 {
        let printed = std::fs::read_to_string(dir.path().join(format!("node-{id}.out"))).unwrap();
        assert!(printed.ends_with(&format!("node {id}: stopped\n")), "{printed}");
    }
}

#[test]
fn nodes_do_not_outlive_a_cluster_that_is_killed() {
    let dir = dir_with_held_ports();
    let mut cluster = Running::start(dir.path());
    assert_eq!(text(&cluster.client(&["SET", "greeting", "hello"])), "OK\n");
    cluster.child.0.kill().unwrap();
    cluster.child.0.wait().unwrap();
    // Restart immediately. The new cluster must wait for the old nodes to release ports and logs.
    let again = Running::start(dir.path());
    assert_eq!(again.nodes, cluster.nodes);
    assert_eq!(text(&again.client(&["GET", "greeting"])), "hello\n");
}

#[test]
fn a_node_that_is_killed_is_reported_and_not_restarted() {
    let dir = temp_dir();
    let mut cluster = Running::start(dir.path());
    let address = cluster.nodes[1].parse().unwrap();
    let info = crate::harness::info(address, "process_id").unwrap();
    assert!(Command::new("kill").args(["-KILL", &info]).status().unwrap().success());
    let mut lines = String::new();
    cluster.out.read_line(&mut lines).unwrap();
    cluster.out.read_line(&mut lines).unwrap();
    assert!(lines.contains("node 2 exited (signal: 9"), "{lines}");
    assert!(lines.contains("hardlog-kv serve --id=2"), "{lines}");
    assert_eq!(text(&cluster.client(&["SET", "a", "1"])), "OK\n");
    assert!(Connection::open(address).is_err());
}

#[test]
fn the_restart_command_keeps_the_nodes_password_and_key_without_showing_the_password() {
    let dir = temp_dir();
    let key = dir.path().join("master key");
    std::fs::write(&key, [1; 32]).unwrap();
    let password = ("HARDLOG_KV_PASSWORD", "s3cret");
    let variables = [password, ("HARDLOG_KV_ENCRYPTION_KEY_FILE", key.to_str().unwrap())];
    let mut cluster = Running::start_with(&dir.path().join("data"), &variables);
    let node = cluster.printed.lines().find(|line| line.starts_with("node 2: ")).unwrap();
    let (_, process) = node.split_once("process ").unwrap();
    assert!(Command::new("kill").args(["-KILL", process]).status().unwrap().success());
    let mut lines = (&mut cluster.out).lines().map(Result::unwrap);
    let line = lines.find(|line| line.contains("to restart it: ")).unwrap();
    assert!(!line.contains("s3cret"), "{line}");
    // The added flag ends the node when the test closes the shell's input.
    let command = format!("{} --stop-with-stdin", line.split_once(": ").unwrap().1);
    let mut shell = Command::new("sh");
    let refused = shell.args(["-c", &command]).output().unwrap();
    assert!(String::from_utf8_lossy(&refused.stderr).contains(password.0), "{refused:?}");
    assert!(!refused.status.success(), "a shell without the password must not start the node");
    shell.envs([password]).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
    let mut restarted = shell.spawn().unwrap();
    let mut node = until("the node", || Connection::open(cluster.nodes[1].parse().unwrap()).ok());
    assert!(format!("{:?}", node.call(&["PING"]).unwrap()).contains("NOAUTH"));
    assert!(restarted.wait().unwrap().success());
}

#[test]
fn the_client_exits_with_1_on_an_error_reply_or_an_unreachable_cluster() {
    let dir = temp_dir();
    let cluster = Running::start(dir.path());
    let refused = cluster.client(&["NONSENSE"]);
    assert_eq!(refused.status.code(), Some(1));
    assert_eq!(text(&refused), "ERR unknown command 'NONSENSE'\n");
    let negative = cluster.client(&["SET", "-n", "--1"]);
    assert_eq!(text(&negative), "OK\n");
    cluster.signal("-TERM");
    cluster.await_silence();
    let absent = Command::new(PROGRAM)
        .args(["client", "--patience", "0.1", "--connect", &cluster.nodes.join(","), "PING"])
        .output()
        .unwrap();
    assert_eq!(absent.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&absent.stderr).contains("no node accepted the request"));
}

#[test]
fn the_demo_completes_every_step() {
    // Use a relative path, as a user would.
    let here = temp_dir();
    let mut demo = Command::new(PROGRAM);
    let output = demo.args(["demo", "--dir", "shown"]).current_dir(&here).output().unwrap();
    let printed = text(&output);
    assert!(output.status.success(), "{printed}{}", String::from_utf8_lossy(&output.stderr));
    for step in [
        "killed with SIGKILL",
        "simulated a torn write: 700 bytes",
        "was elected",
        "restarted as process",
        "unproven tail",
        "has caught up",
        "flipped a bit of entry",
        "repaired the entry from a peer",
        "has all",
        "all nodes stopped",
    ] {
        assert!(printed.contains(step), "{step:?} is not in\n{printed}");
    }
    // Any node may have been the damaged leader, and its old segment may still hold the corrupt
    // bytes.
    let (_, verdicts) = printed.split_once("all nodes stopped").unwrap();
    for node in ["| node 1: ", "| node 2: ", "| node 3: "] {
        let verdict = verdicts.lines().find(|line| line.contains(node)).unwrap_or_default();
        let heals = verdict.contains(", 0 errors");
        assert!(verdict.contains("CLEAN") || heals, "{node:?} in\n{printed}");
    }
}
