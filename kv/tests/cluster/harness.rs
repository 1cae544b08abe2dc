//! A test cluster and functions for inspecting it.

use std::{
    collections::BTreeMap,
    io::Write,
    mem::DropGuard,
    net::SocketAddr,
    path::Path,
    process::{Command, Output, Stdio},
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use hardlog_effort::{poll, skipped};
use hardlog_kv::{
    client::{Client, Connection},
    local::{LocalCluster, NodeOptions},
    resp::Reply,
};
use tempfile::TempDir;

/// The timeout for anything that the cluster does automatically.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

/// The program under test.
pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_hardlog-kv");

/// Creates a directory for nodes, whose syncs do not wait for other tests.
pub(crate) fn temp_dir() -> TempDir {
    tempfile::tempdir_in(hardlog_effort::low_latency_temp_dir()).unwrap()
}

/// A three-node cluster. Dropping it kills the nodes and deletes their files.
pub(crate) struct TestCluster {
    pub(crate) nodes: LocalCluster,
    /// Declared after `nodes`, so that it is deleted after they are killed.
    _dir: TempDir,
}

impl TestCluster {
    pub(crate) fn start() -> Self {
        Self::start_with(&[])
    }

    /// Starts a cluster with additional arguments for each node.
    pub(crate) fn start_with(arguments: &[&str]) -> Self {
        Self::start_in(temp_dir(), arguments)
    }

    /// Starts a cluster in `dir`. On a disk, the leader can change at any time.
    pub(crate) fn start_in(dir: TempDir, arguments: &[&str]) -> Self {
        let arguments: Vec<String> = arguments.iter().map(|a| (*a).to_owned()).collect();
        Self::start_prepared(dir, |_| arguments, |_, _| ())
    }

    /// Starts a cluster in `dir` with arguments that depend on it, running `prepare` first.
    pub(crate) fn start_prepared(
        dir: TempDir,
        arguments: impl FnOnce(&Path) -> Vec<String>,
        prepare: impl FnOnce(&Path, &mut LocalCluster),
    ) -> Self {
        let arguments = arguments(dir.path());
        let options = NodeOptions { program: PROGRAM.into(), arguments };
        let mut nodes = LocalCluster::open(dir.path(), 3, options).unwrap();
        prepare(dir.path(), &mut nodes);
        nodes.start_all().unwrap();
        let cluster = Self { nodes, _dir: dir };
        cluster.settle();
        cluster
    }

    pub(crate) fn client(&self) -> Client {
        Client::new(self.nodes.addresses(), TIMEOUT)
    }

    pub(crate) fn address(&self, id: u64) -> SocketAddr {
        self.nodes.members().client(id).unwrap()
    }

    /// Sends a signal to a node's process.
    #[cfg(unix)]
    pub(crate) fn signal(&self, id: u64, signal: &str) {
        let process = self.nodes.process_id(id).unwrap().to_string();
        assert!(Command::new("kill").args([signal, &process]).status().unwrap().success());
    }

    /// Waits until a running node leads in the newest term, and returns its id. The other nodes may
    /// not know of it yet; see [`Self::settle`].
    pub(crate) fn leader(&self) -> u64 {
        until("a leader", || {
            let ids = self.nodes.members().iter().map(|(id, _)| id);
            let running = ids.filter(|id| self.nodes.process_id(*id).is_some());
            let claims = running.filter_map(|id| {
                let node = self.numbers(id)?;
                Some((node["term"], (node["leader"] == id).then_some(id)))
            });
            // A deposed leader keeps its claim until it hears of the newer term.
            claims.max()?.1
        })
    }

    /// Waits until a node has printed `text`.
    pub(crate) fn await_output(&self, id: u64, text: &str) {
        let output = || std::fs::read_to_string(self.nodes.node_output(id)).ok();
        until(text, || output().filter(|output| output.contains(text)));
    }

    /// Waits until all nodes follow one leader, have applied its log and report having caught up.
    pub(crate) fn settle(&self) {
        // The target is the end of the log, because the commit index of a new leader may precede
        // acknowledged writes. It is fixed for each term, because clients may still be writing.
        let mut targets = BTreeMap::new();
        until("all nodes to catch up with one leader", || {
            let nodes = self.nodes.members().iter().map(|(id, _)| Some((id, self.numbers(id)?)));
            let nodes: Vec<_> = nodes.collect::<Option<_>>()?;
            let (id, leader) = nodes.iter().find(|(id, node)| node["leader"] == *id)?;
            let target = *targets.entry(leader["term"]).or_insert(leader["last"]);
            let settled = nodes.iter().all(|(_, node)| {
                let follows = node["term"] == leader["term"] && node["leader"] == *id;
                follows && node["applied"] >= target && node["catching_up"] == 0
            });
            settled.then_some(())
        });
    }

    /// Returns the numeric fields of one reply to INFO.
    fn numbers(&self, id: u64) -> Option<BTreeMap<String, u64>> {
        let fields = info_fields(self.address(id))?.into_iter();
        Some(fields.filter_map(|(name, value)| Some((name, value.parse().ok()?))).collect())
    }
}

/// Stops client threads on drop, even if the test fails.
pub(crate) fn stop_at_end(stop: &AtomicBool) -> impl Drop {
    DropGuard::new(stop, |stop| stop.store(true, Ordering::Relaxed))
}

/// Sends an idempotent write, retrying while its outcome is unknown. On a busy machine, the leader
/// can change at any time.
pub(crate) fn write_with_retry(client: &mut Client, words: &[impl AsRef<[u8]>]) {
    until("a write that is acknowledged", || match client.call(words).unwrap() {
        Reply::Error(text) if text.starts_with(b"UNKNOWN") => None,
        reply => {
            assert_eq!(reply, Reply::OK);
            Some(())
        }
    });
}

/// Polls until the closure returns a value, and panics on timeout.
pub(crate) fn until<T>(what: &str, attempt: impl FnMut() -> Option<T>) -> T {
    poll(TIMEOUT, attempt).unwrap_or_else(|| panic!("timed out waiting for {what}"))
}

/// Returns a field of a node's INFO.
pub(crate) fn info(address: SocketAddr, name: &str) -> Option<String> {
    info_fields(address)?.remove(name)
}

pub(crate) fn info_fields(address: SocketAddr) -> Option<BTreeMap<String, String>> {
    let Reply::Bulk(text) = Connection::open(address).ok()?.call(&["INFO"]).ok()? else {
        panic!("INFO must return a bulk string");
    };
    let text = String::from_utf8(text.to_vec()).unwrap();
    let fields = text.lines().filter_map(|line| line.split_once(':'));
    Some(fields.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
}

/// Returns whether a Redis tool is installed, and calls [`skipped`] if it is not.
pub(crate) fn has(program: &str) -> bool {
    let found = Command::new(program).arg("--version").output().is_ok();
    if !found {
        skipped(&format!("{program} (Debian's redis-tools has it)"));
    }
    found
}

/// Runs redis-cli against one node.
pub(crate) fn redis_cli(address: SocketAddr, arguments: &[&str], input: &str) -> Output {
    let mut child = Command::new("redis-cli")
        .args(["-h", &address.ip().to_string(), "-p", &address.port().to_string()])
        .args(arguments)
        .stdin(if input.is_empty() { Stdio::null() } else { Stdio::piped() })
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    if let Some(mut stdin) = child.stdin.take() {
        // redis-cli may exit before it has read all input.
        let _ = stdin.write_all(input.as_bytes());
    }
    child.wait_with_output().unwrap()
}

/// Returns a process's standard output without trailing whitespace.
pub(crate) fn printed(output: &Output) -> String {
    String::from_utf8(output.stdout.clone()).unwrap().trim_end().to_owned()
}
