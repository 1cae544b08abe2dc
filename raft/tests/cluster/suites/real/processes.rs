//! Implements [`Servers`] in real time. Each server is a process with a data directory. A crash is
//! a SIGKILL, and [`Net`] cuts the links. All durations are divided by a scale factor to shorten
//! the tests; a factor of 1 gives the original timing.

use std::{
    collections::BTreeMap,
    env, fs,
    io::{self, BufRead, BufReader, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    process::{Child, Command, Stdio},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use hardlog::{fs::sim::Rng, internal::lock_unpoisoned as lock};
use hardlog_effort::KillOnDrop;
use hardlog_raft::{
    Config, NodeId,
    internal::sim::lab::Compaction,
    trace::{EventKind, Header, Tracer},
};
use tempfile::TempDir;

use super::{
    artifacts::{OWN_TRACE, keep},
    net::Net,
    server::{DIR, SERVER_ARGS, ServerArgs, TEST},
};
use crate::suites::harness::{Index, Servers, Term};

/// The time limit for a new process to connect to the test.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// The time limit for a response to a control request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

type Applied = BTreeMap<Index, Bytes>;

/// Checks that all servers apply the same commands in order.
#[derive(Clone, Default)]
struct Checker {
    applied_anywhere: Arc<Mutex<Applied>>,
    /// Whether indexes may be skipped, because membership changes use entries without commands.
    gaps: Arc<AtomicBool>,
    /// The first violation found.
    violation: Arc<Mutex<Option<String>>>,
}

impl Checker {
    /// Reads and checks a server's reports of applied commands until it exits.
    fn read(&self, from: TcpStream, applied_log: &Mutex<Applied>) {
        for line in BufReader::new(from).lines() {
            let Ok(line) = line else { return };
            if let Err(what) = self.line(&line, &mut lock(applied_log)) {
                lock(&self.violation).get_or_insert(what);
            }
        }
    }

    fn line(&self, line: &str, applied: &mut Applied) -> Result<(), String> {
        let (kind, rest) = line.split_once(' ').unwrap_or((line, ""));
        if kind == "c" {
            applied.clear();
            return Ok(());
        }
        let entry = rest.split_once(' ').and_then(|(index, data)| {
            Some((index.parse::<Index>().ok()?, Bytes::from(hex::decode(data).ok()?)))
        });
        let (index, data) = entry.ok_or_else(|| format!("malformed report {line:?}"))?;
        let last = applied.last_key_value().map_or(0, |(index, _)| *index);
        let gaps = self.gaps.load(Ordering::Relaxed);
        if index != last + 1 && (!gaps || index <= last) {
            return Err(format!("{index} is applied after {last}"));
        }
        let mut applied_anywhere = lock(&self.applied_anywhere);
        let known = applied_anywhere.entry(index).or_insert_with(|| data.clone());
        if *known != data {
            return Err(format!("{data:?} is applied at {index}, elsewhere {known:?}"));
        }
        applied.insert(index, data);
        Ok(())
    }
}

/// A running server process and its control connection.
struct Process {
    _child: KillOnDrop,
    requests: TcpStream,
    answers: BufReader<TcpStream>,
}

impl Process {
    /// Sends a control request and returns the response, or `None` if the process has exited.
    fn ask(&mut self, request: &str) -> Option<String> {
        self.requests.write_all(format!("{request}\n").as_bytes()).ok()?;
        let mut answer = String::new();
        self.answers.read_line(&mut answer).ok().filter(|len| *len > 0)?;
        Some(answer.trim_end().to_owned())
    }
}

/// The state of a server, whether or not its process is running.
struct Server {
    process: Mutex<Option<Process>>,
    applied_log: Arc<Mutex<Applied>>,
    joins: bool,
}

/// A cluster of processes.
pub(crate) struct Processes {
    dir: TempDir,
    net: Net,
    servers: Vec<Server>,
    /// The proxy address at which peers reach each node.
    addresses: BTreeMap<NodeId, SocketAddr>,
    listener: TcpListener,
    config: Config,
    compaction: Compaction,
    scale: u32,
    began: Instant,
    rng: Rng,
    checker: Checker,
    /// Records the injected faults for the timeline of a failed test.
    tracer: Tracer,
}

fn id(server: usize) -> NodeId {
    server as u64 + 1
}

fn server_of(id: &str) -> Option<usize> {
    usize::try_from(id.parse::<NodeId>().ok()?.checked_sub(1)?).ok()
}

impl Processes {
    /// Starts `size` servers, with the configured tick divided by `scale`.
    pub(super) fn start(
        size: usize,
        (config, compaction): (Config, Compaction),
        scale: u32,
        seed: u64,
    ) -> io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        listener.set_nonblocking(true)?;
        let dir = tempfile::tempdir_in(hardlog_effort::low_latency_temp_dir())?;
        let header = Header::of_process("suite", (0..size).map(id).collect());
        let tracer = Tracer::to_file(dir.path().join(OWN_TRACE), &header)?;
        let mut cluster = Self {
            dir,
            net: Net::new(scale, seed),
            servers: Vec::new(),
            addresses: BTreeMap::new(),
            listener,
            config,
            compaction,
            scale,
            began: Instant::now(),
            rng: Rng::new(seed),
            checker: Checker::default(),
            tracer,
        };
        for server in 0..size {
            cluster.addresses.insert(id(server), cluster.net.proxy()?);
        }
        for _ in 0..size {
            cluster.add_server(false)?;
        }
        cluster.began = Instant::now();
        Ok(cluster)
    }

    /// Returns the cluster's root directory.
    pub(super) fn dir(&self) -> &std::path::Path {
        self.dir.path()
    }

    /// Kills the servers after a failure, and saves the artifacts under `to`. Returns a description
    /// of them.
    pub(super) fn fail(self, test: &str, to: &std::path::Path) -> io::Result<String> {
        self.tracer.note(0, || EventKind::mark("fail", test.to_owned()));
        for server in 0..self.servers.len() {
            self.net.set_target(id(server), None);
            drop(lock(&self.servers[server].process).take());
        }
        keep(self.dir.path(), to)
    }

    fn trace_fault(&self, what: &'static str, server: usize) {
        self.tracer.note(0, || EventKind::fault(what, [id(server)]));
    }

    fn add_server(&mut self, joins: bool) -> io::Result<usize> {
        let server = self.servers.len();
        let applied_log = Arc::default();
        self.servers.push(Server { process: Mutex::new(None), applied_log, joins });
        self.launch(server)?;
        Ok(server)
    }

    /// Starts the process of a server.
    fn launch(&mut self, server: usize) -> io::Result<()> {
        let server_args = ServerArgs {
            control: self.listener.local_addr()?,
            id: id(server),
            tick: self.config.tick / self.scale,
            heartbeat_ticks: self.config.heartbeat_ticks,
            election_ticks: (self.config.election_ticks_min, self.config.election_ticks_max),
            snapshot_every_bytes: self.compaction.every_bytes,
            keep_behind: self.compaction.keep_behind,
            joining: self.servers[server].joins,
            peers: self.addresses.clone(),
        };
        let dir = self.dir.path().join(id(server).to_string());
        let errors = fs::File::create(self.dir.path().join(format!("{}.err", id(server))))?;
        let mut child = Command::new(env::current_exe()?)
            .args(["--exact", TEST, "--ignored", "--nocapture"])
            .env(SERVER_ARGS, server_args.encode())
            .env(DIR, dir)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(errors)
            .spawn()?;
        let control = self.accept(&mut child, "control")?;
        let reports = self.accept(&mut child, "applied")?;
        let applied_log = Arc::<Mutex<Applied>>::default();
        let (checker, of_thread) = (self.checker.clone(), Arc::clone(&applied_log));
        thread::spawn(move || checker.read(reports, &of_thread));
        control.set_read_timeout(Some(START_TIMEOUT.max(RESPONSE_TIMEOUT)))?;
        let mut process = Process {
            _child: KillOnDrop(child),
            requests: control.try_clone()?,
            answers: BufReader::new(control),
        };
        let mut target = String::new();
        process.answers.read_line(&mut target)?;
        let target = target.trim_end().parse().map_err(|_| self.exit_error(server))?;
        self.net.set_target(id(server), Some(target));
        process.requests.write_all(b"start\n")?;
        if process.answers.read_line(&mut String::new())? == 0 {
            return Err(self.exit_error(server));
        }
        let slot = &mut self.servers[server];
        slot.applied_log = applied_log;
        *lock(&slot.process) = Some(process);
        Ok(())
    }

    /// Returns an error that contains the server's standard error output.
    fn exit_error(&self, server: usize) -> io::Error {
        let stderr_text = fs::read_to_string(self.dir.path().join(format!("{}.err", id(server))));
        io::Error::other(format!("server {server} did not start: {stderr_text:?}"))
    }

    /// Accepts the child's next connection, whose first line must be `expected`.
    fn accept(&self, child: &mut Child, expected: &str) -> io::Result<TcpStream> {
        let began = Instant::now();
        loop {
            match self.listener.accept() {
                Ok((stream, _)) => {
                    stream.set_nonblocking(false)?;
                    stream.set_nodelay(true)?;
                    let mut name = vec![0; expected.len() + 1];
                    io::Read::read_exact(&mut &stream, &mut name)?;
                    assert_eq!(name.strip_suffix(b"\n"), Some(expected.as_bytes()));
                    return Ok(stream);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
            if began.elapsed() > START_TIMEOUT || child.try_wait()?.is_some() {
                child.kill()?;
                child.wait()?;
                return Err(io::Error::other("a server did not start"));
            }
            thread::sleep(Duration::from_millis(1));
        }
    }

    /// Sends a control request and returns the response, or `None` if the server is down.
    fn ask(&self, server: usize, request: &str) -> Option<String> {
        let mut process = lock(&self.servers[server].process);
        let answer = process.as_mut()?.ask(request);
        assert!(
            answer.is_some(),
            "server {server} exited unexpectedly: {}",
            self.exit_error(server)
        );
        answer
    }

    /// Returns the term, 1 if the server is a leader, the snapshot index and the log size in bytes.
    fn status(&self, server: usize) -> Option<[u64; 4]> {
        let answer = self.ask(server, "state")?;
        let mut words = answer.splitn(5, ' ');
        let mut numbers = [0; 4];
        for number in &mut numbers {
            *number = words.next()?.parse().ok()?;
        }
        let error = words.next().unwrap_or_default();
        assert!(error.is_empty(), "server {server} has stopped: {error}");
        Some(numbers)
    }
}

impl Servers for Processes {
    fn size(&self) -> usize {
        self.servers.len()
    }

    fn now(&self) -> u64 {
        let elapsed = self.began.elapsed() * self.scale;
        u64::try_from(elapsed.as_millis()).expect("no test takes that long")
    }

    fn sleep(&mut self, millis: u64) {
        thread::sleep(Duration::from_millis(millis) / self.scale);
        if let Some(violation) = &*lock(&self.checker.violation) {
            panic!("{violation}");
        }
    }

    fn random(&mut self, n: u64) -> u64 {
        self.rng.next_u64() % n
    }

    fn connect(&mut self, server: usize) {
        if !self.is_connected(server) {
            self.trace_fault("connect", server);
        }
        self.net.connect(id(server));
    }

    fn disconnect(&mut self, server: usize) {
        if self.is_connected(server) {
            self.trace_fault("disconnect", server);
        }
        self.net.disconnect(id(server));
    }

    fn is_connected(&self, server: usize) -> bool {
        self.net.is_connected(id(server))
    }

    fn set_unreliable(&mut self, unreliable: bool) {
        self.net.set_unreliable(unreliable);
    }

    fn set_reordering(&mut self, reordering: bool) {
        self.net.set_reordering(reordering);
    }

    fn mute(&mut self, server: usize) {
        self.net.mute(id(server));
    }

    fn unmute(&mut self) {
        self.net.unmute();
    }

    fn traffic(&self) -> (u64, u64) {
        let traffic = self.net.traffic();
        (traffic.requests, traffic.bytes)
    }

    fn snapshots_sent(&self) -> u64 {
        self.net.traffic().snapshots
    }

    fn crash(&mut self, server: usize) {
        if self.is_up(server) {
            self.trace_fault("crash", server);
        }
        self.net.set_target(id(server), None);
        drop(lock(&self.servers[server].process).take());
    }

    fn restart(&mut self, server: usize) {
        if !self.is_up(server) {
            self.trace_fault("restart", server);
            let started = self.launch(server);
            started.unwrap_or_else(|error| panic!("server {server} does not start: {error}"));
        }
    }

    fn is_up(&self, server: usize) -> bool {
        lock(&self.servers[server].process).is_some()
    }

    fn state(&self, server: usize) -> Option<(Term, bool)> {
        self.status(server).map(|[term, leads, ..]| (term, leads == 1))
    }

    fn submit(&mut self, server: usize, command: &[u8]) -> Option<(Index, Term)> {
        let answer = self.ask(server, &format!("submit {}", hex::encode(command)))?;
        let (index, term) = answer.split_once(' ')?;
        Some((index.parse().ok()?, term.parse().ok()?))
    }

    fn applied(&self, server: usize, index: Index) -> Option<Bytes> {
        lock(&self.servers[server].applied_log).get(&index).cloned()
    }

    fn last_applied(&self, server: usize) -> Index {
        lock(&self.servers[server].applied_log).keys().next_back().copied().unwrap_or(0)
    }

    fn state_size(&self, server: usize) -> u64 {
        self.status(server).map_or(0, |[.., bytes]| bytes + 24)
    }

    fn snapshot(&self, server: usize) -> Index {
        self.status(server).map_or(0, |[_, _, snapshot, _]| snapshot)
    }

    fn join(&mut self) -> usize {
        self.checker.gaps.store(true, Ordering::Relaxed);
        let proxy = self.net.proxy().expect("a loopback port should be free");
        self.addresses.insert(id(self.servers.len()), proxy);
        self.add_server(true).expect("a new server starts")
    }

    fn add(&mut self, leader: usize, server: usize) {
        self.checker.gaps.store(true, Ordering::Relaxed);
        let proxy = self.addresses[&id(server)];
        self.ask(leader, &format!("add {} {proxy}", id(server)));
    }

    fn remove(&mut self, leader: usize, server: usize) {
        self.checker.gaps.store(true, Ordering::Relaxed);
        self.ask(leader, &format!("remove {}", id(server)));
    }

    fn voters(&self, server: usize) -> Vec<usize> {
        let answer = self.ask(server, "voters").unwrap_or_default();
        answer.split_whitespace().filter_map(server_of).collect()
    }
}
