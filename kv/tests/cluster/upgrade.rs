//! A rolling upgrade under load, with membership changes while the releases are mixed.
//!
//! ```sh
//! HARDLOG_EARLIER_KV=PATH cargo test -p hardlog-kv --test cluster upgrade -- --ignored
//! ```

use std::{
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use hardlog_kv::{
    client::Client,
    local::{LocalCluster, NodeOptions},
    resp::Reply,
};

use crate::harness::{PROGRAM, TIMEOUT, info, until};

struct MixedCluster<'a> {
    nodes: LocalCluster,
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
        // The first release reports the Raft role as `role`.
        let role = || self.field(id, "raft_role").or_else(|| self.field(id, "role"));
        let leads = || role().as_deref() == Some("leader");
        self.order(&["RAFT", "TRANSFER", &id.to_string()], leads);
        let commit = self.field(id, "commit");
        until("a commit", || self.field(id, "commit").filter(|now| Some(now) != commit.as_ref()));
    }

    fn upgrade(&mut self, id: u64) {
        self.nodes.kill(id).unwrap();
        self.start(id, Path::new(PROGRAM));
        self.lead(id);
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
}

#[test]
#[ignore = "needs HARDLOG_EARLIER_KV, the path of an earlier release's hardlog-kv"]
fn a_rolling_upgrade_under_load_loses_no_write() {
    let earlier = std::fs::canonicalize(std::env::var("HARDLOG_EARLIER_KV").unwrap()).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let program = dir.path().join("hardlog-kv");
    std::os::unix::fs::symlink(&earlier, &program).unwrap();
    let options = NodeOptions { program: program.clone(), arguments: Vec::new() };
    let nodes = LocalCluster::open(&dir.path().join("cluster"), 3, options).unwrap();
    let mut cluster = MixedCluster { nodes, program: &program };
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

    cluster.lead(3);
    cluster.upgrade(1);
    let old_joiner = cluster.add(&earlier);
    cluster.add(Path::new(PROGRAM));
    cluster.lead(2);
    let has_left = || !is_member(&cluster, 3);
    cluster.order(&["RAFT", "REMOVE", "3"], has_left);
    cluster.nodes.kill(3).unwrap();
    cluster.upgrade(2);
    cluster.upgrade(old_joiner);

    finished.store(true, Ordering::Relaxed);
    let acknowledged = writer.join().unwrap();
    println!("{} writes were acknowledged", acknowledged.len());
    assert!(!acknowledged.is_empty());
    let mut client = Client::new(cluster.nodes.addresses(), TIMEOUT);
    for key in &acknowledged {
        assert_eq!(client.call(&["GET", key]).unwrap(), Reply::text("v"), "{key}");
    }
}

/// Whether node 1 lists the node's address among its members.
fn is_member(cluster: &MixedCluster<'_>, id: u64) -> bool {
    let address = |id| cluster.nodes.members().client(id).unwrap();
    let nodes = Client::new(vec![address(1)], TIMEOUT).call(&["CLUSTER", "NODES"]).unwrap();
    let Reply::Bulk(text) = nodes else { panic!("{nodes:?}") };
    String::from_utf8_lossy(&text).contains(&format!("{}@", address(id)))
}
