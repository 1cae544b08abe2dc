//! Runs the example as processes, kills them during increments, and adds a member.
//!
//! A node is this test program again. It gets its listening socket as standard input, so that it
//! keeps its port across restarts, and is controlled through a socket in place of standard error.

#![expect(clippy::disallowed_methods, reason = "only the core is pure")]

use std::{
    io::{BufRead, BufReader, Write},
    net::TcpListener,
    os::{
        fd::{AsFd, OwnedFd},
        unix::net::UnixStream,
    },
    process::{Command, Stdio},
    time::Duration,
};

use hardlog::fs::sim::Rng;
use hardlog_effort::{KillOnDrop, poll};

const ARGUMENTS: &str = "REDB_COUNTER_ARGUMENTS";
const PATIENCE: Duration = Duration::from_secs(120);

#[test]
#[ignore = "a node of the other test"]
fn node() {
    let Ok(args) = std::env::var(ARGUMENTS) else { return };
    let args: Vec<_> = args.lines().map(str::to_owned).collect();
    let mut config = super::config(&args).unwrap();
    config.listener = Some(std::io::stdin().as_fd().try_clone_to_owned().unwrap().into());
    config.log = config.log.segment_size(1 << 20);
    config.raft = config.raft.within_batch(256 << 10);
    config.raft.snapshot_every_entries = 50;
    config.keep_behind = 5;
    let control = UnixStream::from(std::io::stderr().as_fd().try_clone_to_owned().unwrap());
    super::serve(config, BufReader::new(&control), &control).unwrap();
}

struct Process {
    _child: KillOnDrop,
    control: BufReader<UnixStream>,
}

impl Process {
    fn send(&mut self, request: &str) {
        self.control.get_mut().write_all(format!("{request}\n").as_bytes()).unwrap();
    }

    /// Returns the answer, or `None` if the request has failed.
    fn receive(&mut self) -> Option<String> {
        let mut line = String::new();
        self.control.read_line(&mut line).unwrap();
        if !line.starts_with("ok ") && !line.starts_with("error: ") {
            while self.control.read_line(&mut line).is_ok_and(|len| len > 0) {}
            panic!("a node has stopped: {line}");
        }
        // An earlier attempt has added the node, although its leader stepped down before answering.
        if line.contains("is already a member") {
            return Some(String::new());
        }
        line.trim_end().strip_prefix("ok ").map(str::to_owned)
    }

    fn ask(&mut self, request: &str) -> Option<String> {
        self.send(request);
        self.receive()
    }
}

struct Cluster {
    nodes: Vec<Process>,
    listeners: Vec<TcpListener>,
    /// The position of the node that last served a request.
    leader: usize,
    dir: tempfile::TempDir,
}

impl Cluster {
    fn start(&mut self, at: usize, mode: &str) {
        let dir = self.dir.path().join(at.to_string()).display().to_string();
        let mut args = vec![(at + 1).to_string(), dir, mode.to_owned()];
        args.extend(self.listeners.iter().map(|at| at.local_addr().unwrap().to_string()));
        let (control, other_end) = UnixStream::pair().unwrap();
        control.set_read_timeout(Some(PATIENCE)).unwrap();
        let child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "tests::node", "--ignored", "--nocapture"])
            .env(ARGUMENTS, args.join("\n"))
            .stdin(OwnedFd::from(self.listeners[at].try_clone().unwrap()))
            .stdout(Stdio::null())
            .stderr(OwnedFd::from(other_end))
            .spawn()
            .unwrap();
        let control = BufReader::new(control);
        self.nodes.insert(at, Process { _child: KillOnDrop(child), control });
        self.nodes[at].ask("local").unwrap();
    }

    /// Repeats a request until a leader has served it.
    fn ask(&mut self, request: &str) -> String {
        until(request, || {
            let answer = self.nodes[self.leader].ask(request);
            self.leader = (self.leader + usize::from(answer.is_none())) % self.nodes.len();
            answer
        })
    }
}

fn until<T>(what: &str, attempt: impl FnMut() -> Option<T>) -> T {
    poll(PATIENCE, attempt).unwrap_or_else(|| panic!("{what} keeps failing"))
}

fn listener() -> TcpListener {
    TcpListener::bind("127.0.0.1:0").unwrap()
}

#[test]
fn the_counter_stays_exact_through_kills_and_a_new_member() {
    let (listeners, dir) = (vec![listener(), listener(), listener()], tempfile::tempdir().unwrap());
    let mut cluster = Cluster { nodes: Vec::new(), listeners, leader: 0, dir };
    (0..3).for_each(|at| cluster.start(at, "init"));
    let session = cluster.ask("open");
    let (mut rng, mut count) = (Rng::new(1), 0);
    let kills = hardlog_effort::budget(8, 100);
    for kill in 0..kills {
        if kill == kills / 2 {
            cluster.listeners.push(listener());
            cluster.start(3, "join");
            cluster.ask(&format!("member 4 {}", cluster.listeners[3].local_addr().unwrap()));
        }
        for _ in 0..10 + rng.below(10) {
            count += 1;
            cluster.ask(&format!("add {session} {count}"));
        }
        count += 1;
        let interrupted = format!("add {session} {count}");
        let (leader, victim) = (cluster.leader, rng.below(cluster.nodes.len()));
        cluster.nodes[leader].send(&interrupted);
        std::thread::sleep(Duration::from_micros(rng.next_u64() % 3000));
        drop(cluster.nodes.remove(victim));
        cluster.start(victim, "restart");
        if victim != leader {
            cluster.nodes[leader].receive();
        }
        cluster.ask(&interrupted);
        assert_eq!(cluster.ask("get"), count.to_string(), "after kill {kill}");
    }
    for node in &mut cluster.nodes {
        until("catching up", || node.ask("local").filter(|local| *local == count.to_string()));
    }
}
