//! Plays the manual's Kubernetes manifest on loopback: its script, settings and readiness probe.

use std::{
    fs,
    net::{SocketAddr, TcpStream},
    path::Path,
    process::{Command, Stdio},
};

use hardlog::{Log, Options, fs::DiskFs, inspect::LiveEntries};
use hardlog_effort::KillOnDrop;
use hardlog_kv::{client::Client, resp::Reply};
use hardlog_raft::status::StoredStatus;
use rustix::process::{Pid, Signal, kill_process};

use crate::{
    harness::{PROGRAM, TIMEOUT, temp_dir, until, write_with_retry},
    members::free,
    monitor::get,
};

const MANIFEST: &str = include_str!("../../docs/kubernetes.yaml");

/// Returns the manifest's text between two markers.
fn between(start: &str, end: &str) -> &'static str {
    MANIFEST.split_once(start).unwrap().1.split_once(end).unwrap().0
}

struct Pod {
    ordinal: usize,
    volume: tempfile::TempDir,
    client: SocketAddr,
    raft: SocketAddr,
    http: SocketAddr,
}

impl Pod {
    fn new(ordinal: usize) -> Self {
        let [client, raft, http] = [(); 3].map(|()| SocketAddr::from(([127, 0, 0, 1], free())));
        Self { ordinal, volume: temp_dir(), client, raft, http }
    }

    fn address(&self) -> String {
        format!("{}@{}", self.client, self.raft.port())
    }

    /// Runs the container. Only the addresses and the volume's path differ from the manifest.
    fn start(&self, peers: &str) -> KillOnDrop {
        let programs = Path::new(PROGRAM).parent().unwrap().display();
        let mut shell = Command::new("sh");
        shell.args(["-ec", between("- |\n", "startupProbe:")]).current_dir(&self.volume);
        let settings = between("\ndata:\n", "---").lines().filter_map(|line| line.split_once(": "));
        shell.envs(settings.map(|(name, value)| (name.trim(), value.trim_matches('"'))));
        shell.env("PATH", format!("{programs}:{}", std::env::var("PATH").unwrap()));
        shell.env("POD", format!("hardlog-kv-{}", self.ordinal));
        shell.env("HARDLOG_KV_PEERS", peers).env("HARDLOG_KV_DIR", "log");
        for (name, address) in
            [("LISTEN", self.client), ("RAFT_LISTEN", self.raft), ("HTTP", self.http)]
        {
            shell.env(format!("HARDLOG_KV_{name}"), address.to_string());
        }
        let output = fs::File::create(self.volume.path().join("output")).unwrap();
        KillOnDrop(shell.stdout(output).stderr(Stdio::null()).spawn().unwrap())
    }

    fn touch(&self, name: &str) {
        fs::write(self.volume.path().join(name), "").unwrap();
    }

    fn await_ready(&self) {
        let path = between("readinessProbe:\n            httpGet: { path: ", ",");
        until("the monitoring port", || TcpStream::connect(self.http).ok());
        until("a ready pod", || (get(self.http, "GET", path).0 == 200).then_some(()));
    }
}

#[test]
fn the_manifest_creates_a_log_only_on_request() {
    assert!(between("kind: StatefulSet", "---").contains("podManagementPolicy: Parallel"));
    let pods = [0, 1, 2].map(Pod::new);
    let [a, b, c] = pods.each_ref().map(Pod::address);
    let peers = format!("1={a},2={b},3={c}");
    pods.iter().for_each(|pod| pod.touch("create"));
    let [first, second, _third] = pods.each_ref().map(|pod| pod.start(&peers));
    pods.iter().for_each(Pod::await_ready);
    // A client that is kept would hold a connection to a pod that is killed later.
    let connect = || Client::new(vec![pods[0].client, pods[2].client], TIMEOUT);
    write_with_retry(&mut connect(), &["SET", "a", "kept"]);
    drop(first);
    let _first = pods[0].start(&peers);
    pods[0].await_ready();

    drop(second);
    let log = pods[1].volume.path().join("log");
    fs::remove_dir_all(&log).unwrap();
    let waiting = pods[1].start(&peers);
    let output = || fs::read_to_string(pods[1].volume.path().join("output")).unwrap();
    until("the pod to wait", || output().contains("waiting for the file").then_some(()));
    let mut client = connect();
    write_with_retry(&mut client, &["SET", "b", "later"]);
    drop(waiting);
    assert!(!log.exists());

    pods[1].touch("join");
    let _second = pods[1].start(&format!("1={a},4={b},3={c}"));
    until("the new node to be added", || {
        let reply = client.call(&["RAFT", "ADD", "4", &b]).ok()?;
        let is_member = matches!(&reply, Reply::Error(text) if String::from_utf8_lossy(text).contains("already"));
        (matches!(reply, Reply::Integer(_)) || is_member).then_some(())
    });
    pods[1].await_ready();
    until("the old node to be removed", || {
        client.call(&["RAFT", "REMOVE", "2"]).ok()?;
        (!get(pods[1].http, "GET", "/status").1.contains(r#""id":2,"#)).then_some(())
    });
    assert_eq!(client.call(&["GET", "a"]).unwrap(), Reply::text("kept"));
}

#[test]
fn a_joining_pod_founds_no_cluster_after_an_interrupted_first_start() {
    let pod = Pod::new(0);
    pod.touch("join");
    // The first start ends with a log that does not yet say how the node was started.
    assert!(!pod.start("4=invalid").0.wait().unwrap().success());
    let log = pod.volume.path().join("log");
    Log::create(&log, Options::new().segment_size(4 << 20)).unwrap().close().unwrap();

    let mut node = pod.start(&format!("4={}", pod.address()));
    until("the node", || TcpStream::connect(pod.client).ok());
    kill_process(Pid::from_child(&node.0), Signal::TERM).unwrap();
    node.0.wait().unwrap();
    let window = LiveEntries::with_keys(&DiskFs::new(log), None, &[]).unwrap();
    let stored = StoredStatus::of(&window.report().summary).unwrap();
    assert!(stored.membership.members().is_empty(), "{stored:?}");
}
