//! Tests of operational behavior: HTTP monitoring, settings files, graceful shutdown, and bounded
//! disk and memory use.

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::TcpStream,
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use hardlog_effort::files::{copy_dir, walk};
use hardlog_kv::{
    client::{Client, Connection},
    local::{LocalCluster, NodeOptions},
    resp::Reply,
};

use crate::{
    harness::{PROGRAM, TIMEOUT, TestCluster, info, temp_dir, until, write_with_retry},
    monitor::{get, http_address, metric},
    replaced::await_outdated,
};

#[test]
fn http_reports_status_health_and_metrics() {
    let mut cluster = TestCluster::start();
    let leader = cluster.leader();
    let mut client = cluster.client();
    assert_eq!(client.call(&["SET", "foo", "1"]).unwrap(), Reply::OK);
    assert_eq!(client.call(&["GET", "foo"]).unwrap(), Reply::text("1"));
    cluster.settle();
    for id in 1..=3 {
        let http = http_address(&cluster, id);
        let (code, status) = get(http, "GET", "/status");
        let status: serde_json::Value = serde_json::from_str(&status).unwrap();
        assert_eq!((code, &status["id"], &status["leader"]), (200, &id.into(), &leader.into()));
        assert_eq!(status["role"], if id == leader { "leader" } else { "follower" });
        assert_eq!((&status["keys"], &status["bytes"]), (&1.into(), &4.into()));
        assert_eq!(status["members"][2]["client"], cluster.address(3).to_string());
        for path in ["/healthz", "/readyz", "/livez"] {
            assert_eq!(get(http, "GET", path), (200, "ok\n".to_owned()), "{path}");
        }
        let is = f64::from(u8::from(id == leader));
        assert_eq!(metric(http, "raft_server_is_leader"), Some(is));
        assert_eq!(metric(http, "raft_server_has_leader"), Some(1.0));
        assert!(metric(http, "raft_wal_fsync_duration_seconds_count").unwrap() > 0.0);
        assert!(metric(http, "process_resident_memory_bytes").unwrap() > 1e6);
        let writes = metric(http, "kv_request_duration_seconds_count{kind=\"write\"}");
        assert_eq!(writes.unwrap_or(0.0), is);
    }
    let http = http_address(&cluster, leader);
    assert_eq!(metric(http, "raft_server_proposals_pending"), Some(0.0));
    assert_eq!(get(http, "GET", "/nonsense").0, 404);
    assert_eq!(get(http, "POST", "/status").0, 405);
    let mut long = TcpStream::connect(http).unwrap();
    long.set_read_timeout(Some(TIMEOUT)).unwrap();
    // The server may close the connection before everything is sent.
    let _ = long.write_all(&[&b"GET /"[..], &vec![b'x'; 100_000]].concat());
    let mut answer = Vec::new();
    let _ = long.read_to_end(&mut answer);
    assert!(!answer.starts_with(b"HTTP/1.1 2"));
    // Without a majority there is no leader, so the node must not be ready.
    for id in (1..=3).filter(|id| *id != leader) {
        cluster.nodes.kill(id).unwrap();
    }
    until("the node to report unhealthy", || (get(http, "GET", "/healthz").0 == 503).then_some(()));
    assert_eq!(get(http, "GET", "/readyz").0, 503);
    assert_eq!(get(http, "GET", "/livez").0, 200, "a restart would not restore the quorum");
}

#[test]
fn an_idle_node_stops_when_its_directory_is_removed() {
    let mut cluster = TestCluster::start();
    let follower = cluster.leader() % 3 + 1;
    cluster.settle();
    let dir = cluster.nodes.node_dir(follower);
    // Retry, because the node may be creating a file there.
    while dir.exists() && std::fs::remove_dir_all(&dir).is_err() {}
    let (id, status) = until("the node to stop", || cluster.nodes.take_ended().unwrap().pop());
    assert_eq!((id, status.code()), (follower, Some(1)));
}

#[test]
fn a_node_whose_output_was_closed_stops_gracefully() {
    let dir = temp_dir();
    let options = NodeOptions { program: PROGRAM.into(), arguments: Vec::new() };
    let cluster = LocalCluster::open(dir.path(), 1, options).unwrap();
    let errors_path = dir.path().join("errors");
    let errors = || std::fs::read_to_string(&errors_path).unwrap();
    let start = |arguments: &[&str]| {
        let mut command = Command::new(PROGRAM);
        command.args(cluster.serve_arguments(1)).args(arguments);
        command
            .stdout(Stdio::piped())
            .stderr(std::fs::File::create(&errors_path).unwrap())
            .spawn()
            .unwrap()
    };
    // Reads the output until the node is listening, and then closes the pipe.
    let listen = |child: &mut Child| {
        let mut printed = String::new();
        let mut out = BufReader::new(child.stdout.take().unwrap());
        while !printed.contains("listening") {
            assert_ne!(out.read_line(&mut printed).unwrap(), 0, "the process exited: {printed}");
        }
        printed
    };
    let stop = |mut child: Child| {
        let id = child.id().to_string();
        assert!(Command::new("kill").args(["-TERM", &id]).status().unwrap().success());
        assert!(child.wait().unwrap().success(), "{}", errors());
    };
    let mut first = start(&["--create"]);
    listen(&mut first);
    let mut client = Client::new(cluster.addresses(), TIMEOUT);
    assert_eq!(client.call(&["SET", "k", "v"]).unwrap(), Reply::OK);
    // A connection to the Raft port that is not from a node is rejected and logged.
    let raft = cluster.members().get(1).unwrap().raft();
    let mut stranger = TcpStream::connect(raft).unwrap();
    stranger.write_all(&[b'x'; 100]).unwrap();
    let _ = stranger.read_to_end(&mut Vec::new());
    // The node closes the connection before it logs the reason.
    let warning = "node 1: warning: rejected a peer connection: not a hardlog Raft node";
    until(warning, || errors().contains(warning).then_some(()));
    stop(first);
    let mut second = start(&[]);
    let report = listen(&mut second);
    assert!(report.to_lowercase().contains("clean"), "the log was closed: {report}");
    stop(second);
}

#[test]
fn a_startup_error_prints_its_cause_once() {
    let dir = temp_dir();
    let mut serve = Command::new(PROGRAM);
    serve.args(["serve", "--id=1", "--peers=1=127.0.0.1:0@0", "--dir"]).arg(dir.path().join("n"));
    let printed = String::from_utf8(serve.output().unwrap().stderr).unwrap();
    assert_eq!(printed.matches("holds no log").count(), 1, "{printed}");
    assert!(printed.contains("--create"), "{printed}");
}

/// A stopping leader waits a second for its successor, which a busy machine can exceed.
#[test]
fn a_stopping_node_answers_requests_in_flight_and_closes_its_log() {
    const ATTEMPTS_MAX: usize = 5;
    assert!((0..ATTEMPTS_MAX).any(|_| stop_leader_under_load()), "no transfer was in time");
}

/// Checks what holds however long the leadership transfer takes. Returns whether it was in time, so
/// that all later requests were redirected.
fn stop_leader_under_load() -> bool {
    let mut cluster = TestCluster::start();
    let leader = cluster.leader();
    let mut idle = Connection::open(cluster.address(leader)).unwrap();
    assert_eq!(idle.call(&["PING"]).unwrap(), Reply::Simple("PONG".into()));
    let mut socket = TcpStream::connect(cluster.address(leader)).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let pipeline: String = (0..20_000).map(|n| format!("SET k{n} v\r\n")).collect();
    let mut writer = socket.try_clone().unwrap();
    let writing = std::thread::spawn(move || drop(writer.write_all(pipeline.as_bytes())));
    let mut replies = vec![0; 50];
    socket.read_exact(&mut replies).unwrap();
    cluster.signal(leader, "-TERM");
    // Every started request gets a complete reply before the connection closes. Unread input causes
    // a reset after those replies.
    let _ = socket.read_to_end(&mut replies);
    writing.join().unwrap();
    let replies = String::from_utf8(replies).unwrap();
    let answered = replies.split_inclusive('\n').take_while(|reply| *reply == "+OK\r\n").count();
    // The reset may truncate the last reply.
    let is = |reply: &str, kind: &str| reply.starts_with(kind) || kind.starts_with(reply);
    let rest: Vec<&str> = replies.split_inclusive('\n').skip(answered).collect();
    let refusals = ["-MOVED ", "-CLUSTERDOWN ", "-TRYAGAIN ", "-UNKNOWN "];
    assert_eq!(rest.iter().find(|reply| !refusals.iter().any(|kind| is(reply, kind))), None);
    assert!(idle.call(&["PING"]).is_err());
    let (_, status) = until("the node to exit", || cluster.nodes.take_ended().unwrap().pop());
    assert!(status.success(), "{status}");
    let printed = std::fs::read_to_string(cluster.nodes.node_output(leader)).unwrap();
    assert!(printed.ends_with("stopped\n") && !printed.contains("did not get"), "{printed}");
    let is_transferred = printed.contains("transferred leadership to node ");
    // The new leader has the last acknowledged write.
    let mut client = cluster.client();
    let last = format!("k{}", answered - 1);
    assert_eq!(client.call(&["GET", &last]).unwrap(), Reply::text("v"));
    // The log was closed properly, so the next start reports a clean end.
    cluster.nodes.start(leader).unwrap();
    let printed = std::fs::read_to_string(cluster.nodes.node_output(leader)).unwrap();
    let report = printed.rsplit_once("stopped\n").unwrap().1;
    assert!(report.to_lowercase().contains("clean"), "{report}");
    is_transferred && rest.iter().all(|reply| is(reply, "-MOVED "))
}

#[test]
fn an_unknown_or_missing_setting_prevents_startup() {
    let dir = temp_dir();
    let file = dir.path().join("node.toml");
    std::fs::write(&file, "id = 1\nmax-client = 3\n").unwrap();
    let start = |envs: &[(&str, &str)]| {
        let config = format!("--config={}", file.display());
        let output = Command::new(PROGRAM).args(["serve", &config]).envs(envs.to_vec()).output();
        let output = output.unwrap();
        (output.status.code(), String::from_utf8(output.stderr).unwrap())
    };
    let (code, printed) = start(&[]);
    assert!(
        code == Some(1) && printed.contains("node.toml: ") && printed.contains("max-client"),
        "{printed}"
    );
    std::fs::write(&file, "id = 1\n").unwrap();
    let (code, printed) = start(&[("HARDLOG_KV_NONSENSE", "1")]);
    assert!(code == Some(1) && printed.contains("--nonsense"), "{printed}");
    let (code, printed) = start(&[]);
    assert!(code == Some(1) && printed.contains("peers is not set"), "{printed}");
}

/// Returns the total size of the files under a directory.
fn size(dir: &std::path::Path) -> u64 {
    let found = walk(dir, |_| true).into_iter().filter_map(|path| path.metadata().ok());
    found.filter(|data| data.is_file()).map(|data| data.len()).sum()
}

#[test]
fn under_steady_load_the_directory_and_the_memory_stay_bounded() {
    const WRITTEN: u64 = 96 << 20;
    let small = ["--snapshot-every=2", "--keep-behind=10", "--segment=4"];
    let cluster = TestCluster::start_with(&small);
    let https: Vec<_> = (1..=3).map(|id| http_address(&cluster, id)).collect();
    let memory = || -> Vec<f64> {
        https.iter().map(|http| metric(*http, "process_resident_memory_bytes").unwrap()).collect()
    };
    let (mut client, mut written, mut largest, mut halfway) = (cluster.client(), 0, 0, None);
    // Overwrite a few keys, so that the live data stays small while the total written is large.
    let value = "v".repeat(64 << 10);
    let pairs: Vec<String> = (0..8).flat_map(|n| [format!("key-{n}"), value.clone()]).collect();
    let words = [&["MSET".to_owned()], &pairs[..]].concat();
    // A command larger than a quarter of a segment is rejected without side effects.
    let long = ["SET", "long", &"v".repeat(2 << 20)];
    assert_eq!(
        client.call(&long).unwrap(),
        Reply::error(
            "ERR the command does not fit a log entry: the limit is 1048576 bytes (a quarter of \
             the segment setting, at most 16 MiB)"
        )
    );
    while written < WRITTEN {
        write_with_retry(&mut client, &words);
        written += 8 * (64 << 10);
        largest = (1..=3).map(|id| size(&cluster.nodes.node_dir(id))).max().unwrap().max(largest);
        if written >= WRITTEN / 2 && halfway.is_none() {
            halfway = Some(memory());
        }
    }
    let first = |id| info(cluster.address(id), "first").unwrap().parse::<u64>().unwrap();
    for id in 1..=3 {
        until("a log that was trimmed", || (first(id) > 1).then_some(()));
    }
    println!("largest directory: {} KiB, memory: {:?}", largest >> 10, memory());
    assert!(largest < 40 << 20, "a directory grew to {largest} bytes");
    for (before, after) in halfway.unwrap().iter().zip(memory()) {
        assert!(after < before + 24e6, "memory grew from {before} to {after}");
    }
}

#[test]
fn a_client_that_asks_and_never_reads_does_not_keep_a_node_from_stopping() {
    let mut cluster = TestCluster::start_with(&["--stop-timeout=1"]);
    let leader = cluster.leader();
    let mut client = cluster.client();
    client.call(&["SET", "k", &"v".repeat(1 << 20)]).unwrap();
    let mut socket = TcpStream::connect(cluster.address(leader)).unwrap();
    socket.write_all("GET k\r\n".repeat(64).as_bytes()).unwrap();
    // A stopping node would redirect requests that it has not started.
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    assert_eq!(socket.peek(&mut [0]).unwrap(), 1);
    cluster.signal(leader, "-TERM");
    let begun = Instant::now();
    let (_, status) = until("the node to exit", || cluster.nodes.take_ended().unwrap().pop());
    assert!(status.success() && begun.elapsed() < Duration::from_secs(8), "{status}");
    let printed = std::fs::read_to_string(cluster.nodes.node_output(leader)).unwrap();
    assert!(
        printed.contains("some clients did not get their replies within stop-timeout"),
        "{printed}"
    );
}

#[test]
fn a_rolled_back_node_prints_how_to_replace_it() {
    let mut cluster = TestCluster::start();
    write_with_retry(&mut cluster.client(), &["SET", "a", "1"]);
    cluster.settle();
    cluster.nodes.kill(1).unwrap();
    let (dir, kept) = (cluster.nodes.node_dir(1), cluster.nodes.node_dir(1).with_extension("kept"));
    copy_dir(&dir, &kept);
    cluster.nodes.start(1).unwrap();
    write_with_retry(&mut cluster.client(), &["SET", "a", "2"]);
    cluster.settle();
    await_outdated(&cluster, &kept);
    cluster.nodes.kill(1).unwrap();
    for way in ["detection by a peer", "the same report after a restart"] {
        if way == "detection by a peer" {
            std::fs::remove_dir_all(&dir).unwrap();
            copy_dir(&kept, &dir);
        }
        std::fs::write(cluster.nodes.node_output(1), "").unwrap();
        // The node may exit before it listens.
        let _ended = cluster.nodes.start(1);
        let printed = until(way, || {
            let printed = std::fs::read_to_string(cluster.nodes.node_output(1)).ok()?;
            printed.contains("RAFT REMOVE 1").then_some(printed)
        });
        assert!(
            printed.contains("node 1 runs on an empty disk or an older copy of its disk"),
            "{printed}"
        );
        assert!(
            printed.contains("hardlog-kv serve --id 1001 --dir DIR --create --join"),
            "{printed}"
        );
        assert!(
            printed.contains(&format!("--peers {},1001=NEW", cluster.nodes.members())),
            "{printed}"
        );
        assert!(printed.contains("RAFT ADD 1001 NEW"), "{printed}");
        cluster.nodes.kill(1).unwrap();
    }
}
