//! Runs the examples as three processes that are killed and restarted during writes. The nodes run
//! this test binary, so they can never be a stale build.

use std::{
    collections::BTreeMap,
    fs,
    io::{Read, Write},
    net::{Shutdown, TcpStream},
    path::Path,
    process::{Command, Stdio},
    sync::Mutex,
    time::Duration,
};

use hardlog_effort::{KillOnDrop, poll};

#[expect(dead_code, reason = "the test does not call main")]
#[path = "../../examples/kv.rs"]
mod kv;

#[expect(dead_code, reason = "the test does not call main")]
#[path = "../../examples/heal.rs"]
mod heal;

#[expect(dead_code, reason = "the test does not call main")]
#[path = "../../examples/shards/main.rs"]
mod shards;

#[test]
fn a_node_fetches_a_damaged_entry_before_it_starts() {
    heal::run(tempfile::tempdir().unwrap().path()).unwrap();
}

#[test]
#[ignore = "the process of a node, started by the test below"]
fn node() {
    let arg = |name| std::env::var(name).expect("the parent test sets this variable");
    kv::end_with_parent();
    let (dir, id) = (arg("KV_DIR"), arg("KV_ID").parse().unwrap());
    kv::node(Path::new(&dir), id, 3).unwrap();
}

fn start(dir: &Path, id: u64) -> KillOnDrop {
    let args = ["--exact", "example::node", "--ignored", "--nocapture"];
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(args).env("KV_DIR", dir).env("KV_ID", id.to_string());
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
    KillOnDrop(command.spawn().unwrap())
}

/// Repeats an idempotent request while its outcome is unknown, as it is if the leader changes.
fn known_answer(request: impl Fn() -> kv::Result<String>) -> String {
    let known = || Some(request().unwrap()).filter(|answer| answer != "unknown");
    poll(Duration::from_secs(120), known).expect("the outcome stays unknown")
}

#[test]
fn acknowledged_writes_survive_killing_the_nodes() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    kv::init(dir, 3).unwrap();
    let mut nodes: BTreeMap<_, _> = (1..=3).map(|id| (id, start(dir, id))).collect();
    let answered = Mutex::new(Vec::new());
    let set = &|key: String| {
        let answer = known_answer(|| kv::request(dir, 3, &format!("set {key} value of {key}")));
        assert_eq!(answer, "ok");
        answered.lock().unwrap().push(key);
    };
    for round in 0..3 {
        let victim = 1 + round % 3;
        (0..5).for_each(|i| set(format!("before-{round}-{i}")));
        nodes.remove(&victim);
        (0..5).for_each(|i| set(format!("without-{round}-{i}")));
        nodes.insert(victim, start(dir, victim));
    }
    // Enough writes to trigger a snapshot, which the stopped node must then receive.
    nodes.remove(&1);
    std::thread::scope(|scope| {
        for client in 0..10 {
            scope.spawn(move || (0..125).for_each(|i| set(format!("key-{client}-{i}"))));
        }
    });
    nodes.insert(1, start(dir, 1));
    (0..5).for_each(|i| set(format!("last-{i}")));
    // Kills all nodes and restarts only two, which must be able to serve every write.
    nodes.clear();
    for id in 1..=2 {
        nodes.insert(id, start(dir, id));
    }
    let answered = answered.into_inner().unwrap();
    for key in answered.iter().filter(|key| !key.starts_with("key-") || key.ends_with('7')) {
        let answer = known_answer(|| kv::request(dir, 3, &format!("get {key}")));
        assert_eq!(answer, format!("value value of {key}"));
    }
    let kept = std::fs::read_dir(dir.join("1/snapshots")).unwrap().count();
    assert!(kept > 0, "node 1 neither took nor received a snapshot");
}

#[test]
fn a_truncated_or_oversized_request_is_not_applied() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    kv::init(dir, 3).unwrap();
    let _nodes = [1, 2, 3].map(|id| start(dir, id));
    while kv::request(dir, 3, "set key complete").unwrap() != "ok" {}
    for request in ["cset key trunc".to_owned(), format!("cset key {}\n", "x".repeat(2 << 20))] {
        let addrs =
            (1..=3).filter_map(|id| fs::read_to_string(dir.join(format!("{id}.addr"))).ok());
        for mut stream in addrs.map(|addr| TcpStream::connect(addr).unwrap()) {
            // The node may reset the connection before it has read everything.
            let _ = stream.write_all(request.as_bytes());
            let _ = stream.shutdown(Shutdown::Write);
            let _ = stream.read_to_end(&mut Vec::new());
        }
    }
    assert!(known_answer(|| kv::request(dir, 3, "get key")) == "value complete");
}

#[test]
#[ignore = "the process of a node, started by the test below"]
fn node_with_shards() {
    let arg = |name| std::env::var(name).expect("the parent test sets this variable");
    shards::node::run(Path::new(&arg("SHARDS_DIR")), arg("SHARDS_ID").parse().unwrap()).unwrap();
}

#[test]
fn acknowledged_writes_survive_a_split_and_killing_the_nodes() {
    let dir = tempfile::tempdir().unwrap();
    let start = |id: u64| {
        let args = ["--exact", "example::node_with_shards", "--ignored", "--nocapture"];
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(args).env("SHARDS_DIR", dir.path()).env("SHARDS_ID", id.to_string());
        shards::spawn(command.stdout(Stdio::null()).stderr(Stdio::null()))
    };
    shards::demonstrate(dir.path(), start).unwrap();

    let _nodes = [1, 2, 3].map(|id| start(id).unwrap());
    let ask = |line| known_answer(|| shards::ask(dir.path(), line));
    assert_eq!(ask("split k 4"), "refused: a shard with this number exists");
    assert_eq!(ask("get a-0-0"), "value value-of-a-0-0");
}

/// A node that creates a missing log at its start has forgotten its vote and its entries.
#[test]
fn no_example_of_an_adapter_creates_a_log_when_it_opens_one() {
    let adapters = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut paths = Vec::from(
        [
            "raft-rs/README.md",
            "raft-rs/examples",
            "openraft/README.md",
            "openraft/example",
            "openraft/examples",
            "openraft/tests/readme",
            "switch",
        ]
        .map(|path| adapters.join(path)),
    );
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            let names = fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path());
            paths.extend(names.filter(|path| !path.ends_with("target")));
        } else {
            let text = fs::read(&path).unwrap();
            let creates = String::from_utf8_lossy(&text).contains("create_if_missing(");
            assert!(!creates, "{}", path.display());
        }
    }
}
