//! Rolling upgrades from the last release under load, with membership changes while the releases
//! are mixed.
//!
//! ```sh
//! HARDLOG_EARLIER_KV=PATH cargo test -p hardlog-kv --test cluster upgrade:: -- --ignored
//! ```

use std::{
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use hardlog_kv::{
    client::Client,
    local::{
        LocalCluster, NodeOptions,
        proxy::{Proxy, Rule},
    },
    resp::Reply,
};

use crate::harness::{PROGRAM, TIMEOUT, info, until, write_with_retry};

struct MixedCluster<'a> {
    nodes: LocalCluster,
    /// It carries the traffic to the three founders.
    proxy: Proxy,
    /// A symbolic link to the program with which the next node starts.
    program: &'a Path,
}

impl MixedCluster<'_> {
    fn start(&mut self, id: u64, program: &Path) {
        std::fs::remove_file(self.program).unwrap();
        std::os::unix::fs::symlink(program, self.program).unwrap();
        self.nodes.start(id).unwrap();
    }

    fn field(&self, id: u64, name: &str) -> Option<String> {
        info(self.nodes.members().client(id)?, name)
    }

    /// Sends an operator's command until `done` holds.
    fn order(&self, words: &[&str], done: impl Fn() -> bool) {
        until(&words.join(" "), || {
            if !done() {
                let _may_fail = Client::new(self.nodes.addresses(), TIMEOUT).call(words);
                std::thread::sleep(Duration::from_millis(100));
            }
            done().then_some(())
        });
    }

    /// Makes the node the leader and has it commit, which shows that it is a working voter.
    fn lead(&self, id: u64) {
        let leads = || self.field(id, "raft_role").as_deref() == Some("leader");
        self.order(&["RAFT", "TRANSFER", &id.to_string()], leads);
        let commit = self.field(id, "commit");
        until("a commit", || self.field(id, "commit").filter(|now| Some(now) != commit.as_ref()));
    }

    fn restart(&mut self, id: u64, program: &Path) {
        self.nodes.kill(id).unwrap();
        self.start(id, program);
        self.lead(id);
    }

    fn remove(&mut self, id: u64) {
        self.order(&["RAFT", "REMOVE", &id.to_string()], || !is_member(self, id));
        self.nodes.kill(id).unwrap();
    }

    fn add(&mut self, program: &Path) -> u64 {
        let id = self.nodes.reserve_node().unwrap();
        self.start(id, program);
        let member = self.nodes.members().iter().find(|(other, _)| *other == id).unwrap().1;
        let address = format!("{}@{}", member.client(), member.raft().port());
        let follows = || self.field(id, "leader").is_some_and(|leader| leader != "0");
        self.order(&["RAFT", "ADD", &id.to_string(), &address], follows);
        self.nodes.save_node(id).unwrap();
        self.lead(id);
        id
    }

    /// Adds a node that can get the earlier writes only in a snapshot from the leader.
    fn add_by_snapshot(&mut self, leader: u64, program: &Path) -> u64 {
        let index = |cluster: &Self, id, name| -> u64 {
            until(name, || cluster.field(id, name)?.parse().ok())
        };
        self.lead(leader);
        let commit = index(self, leader, "commit");
        let mut client = Client::new(vec![self.nodes.members().client(leader).unwrap()], TIMEOUT);
        until("a trim", || {
            let _may_fail = client.call(&["RAFT", "SNAPSHOT"]);
            std::thread::sleep(Duration::from_millis(100));
            (index(self, leader, "first") > commit).then_some(())
        });
        let id = self.add(program);
        assert!(index(self, id, "first") > commit, "node {id} got the entries instead");
        id
    }
}

/// Starts three nodes of the earlier release, and runs `steps` with the path of its program
/// while a client writes. Checks that no acknowledged write is lost.
fn run_under_load(steps: impl FnOnce(&mut MixedCluster<'_>, &Path)) {
    run_under_load_with(&[], steps);
}

fn run_under_load_with(arguments: &[&str], steps: impl FnOnce(&mut MixedCluster<'_>, &Path)) {
    let earlier = std::fs::canonicalize(std::env::var("HARDLOG_EARLIER_KV").unwrap()).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let program = dir.path().join("hardlog-kv");
    std::os::unix::fs::symlink(&earlier, &program).unwrap();
    let arguments = arguments.iter().map(|&argument| argument.to_owned()).collect();
    let options = NodeOptions { program: program.clone(), arguments };
    let mut nodes = LocalCluster::open(&dir.path().join("cluster"), 3, options).unwrap();
    let mut proxy = Proxy::default();
    for (id, member) in nodes.members().iter() {
        proxy.add_front(id, member.raft_port, 0).unwrap();
    }
    nodes.set_fronts(proxy.fronts());
    let mut cluster = MixedCluster { nodes, proxy, program: &program };
    cluster.nodes.start_all().unwrap();
    let addresses = cluster.nodes.addresses();
    let finished = std::sync::Arc::new(AtomicBool::new(false));
    let stop = std::sync::Arc::clone(&finished);
    let writer = std::thread::spawn(move || {
        let mut client = Client::new(addresses, Duration::from_secs(1));
        let keys = (0..).map(|n| format!("key-{n}")).take_while(|_| !stop.load(Ordering::Relaxed));
        keys.filter(|key| client.call(&["SET", key, "v"]).is_ok_and(|reply| reply == Reply::OK))
            .collect::<Vec<_>>()
    });

    steps(&mut cluster, &earlier);

    finished.store(true, Ordering::Relaxed);
    let acknowledged = writer.join().unwrap();
    eprintln!("{} writes were acknowledged", acknowledged.len());
    assert!(!acknowledged.is_empty());
    let mut client = Client::new(cluster.nodes.addresses(), TIMEOUT);
    for key in &acknowledged {
        assert_eq!(client.call(&["GET", key]).unwrap(), Reply::text("v"), "{key}");
    }
}

#[test]
#[ignore = "needs HARDLOG_EARLIER_KV, the path of the last release's hardlog-kv"]
fn a_rolling_upgrade_under_load_loses_no_write() {
    run_under_load(|cluster, earlier| {
        let current = Path::new(PROGRAM);
        cluster.lead(3);
        cluster.restart(1, current);
        let old_joiner = cluster.add(earlier);
        cluster.add(current);
        cluster.lead(2);
        cluster.remove(3);
        cluster.restart(2, current);
        cluster.restart(old_joiner, current);
    });
}

#[test]
#[ignore = "needs HARDLOG_EARLIER_KV, the path of the last release's hardlog-kv"]
fn a_rolling_upgrade_over_a_slow_link_keeps_committing() {
    run_under_load(|cluster, _| {
        let current = Path::new(PROGRAM);
        // At most 1.3 MB/s, so the large value takes twice as long as a leader waits for progress.
        cluster.proxy.set_around(3, false, true, Rule::Slow(Duration::from_millis(50)));
        let large = "x".repeat(7 << 20);
        cluster.lead(2);
        cluster.restart(1, current);
        // While the second node is down, each commit needs the earlier release on the slow link.
        cluster.nodes.kill(2).unwrap();
        let mut client = Client::new(cluster.nodes.addresses(), TIMEOUT);
        let term = cluster.field(1, "term").unwrap();
        write_with_retry(&mut client, &["SET", "large", &large]);
        assert_eq!(cluster.field(1, "term"), Some(term), "the only possible leader has yielded");
        cluster.start(2, current);
        cluster.lead(2);
        cluster.restart(3, current);
        let mut client = Client::new(cluster.nodes.addresses(), TIMEOUT);
        assert!(client.call(&["GET", "large"]).unwrap() == Reply::Bulk(large.into()));
    });
}

/// The last leader has the first writes from a snapshot that has crossed the releases twice.
#[test]
#[ignore = "needs HARDLOG_EARLIER_KV, the path of the last release's hardlog-kv"]
fn snapshots_in_both_directions_lose_no_write() {
    run_under_load_with(&["--keep-behind", "0"], |cluster, earlier| {
        let current = Path::new(PROGRAM);
        // The snapshot takes several chunks.
        let large: String = (0..400_000).map(|n| format!("{n:07} ")).collect();
        let mut client = Client::new(cluster.nodes.addresses(), TIMEOUT);
        write_with_retry(&mut client, &["SET", "large", &large]);
        cluster.restart(1, current);
        let old_joiner = cluster.add_by_snapshot(1, earlier);
        let new_joiner = cluster.add_by_snapshot(old_joiner, current);
        for id in [2, 3, old_joiner] {
            cluster.restart(id, current);
        }
        cluster.lead(new_joiner);
        assert!(client.call(&["GET", "large"]).unwrap() == Reply::Bulk(large.into()));
    });
}

/// Whether node 1 lists the node's address among its members.
fn is_member(cluster: &MixedCluster<'_>, id: u64) -> bool {
    let address = |id| cluster.nodes.members().client(id).unwrap();
    let nodes = Client::new(vec![address(1)], TIMEOUT).call(&["CLUSTER", "NODES"]).unwrap();
    let Reply::Bulk(text) = nodes else { panic!("{nodes:?}") };
    String::from_utf8_lossy(&text).contains(&format!("{}@", address(id)))
}
