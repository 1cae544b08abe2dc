//! A cluster of real hardlog-kv processes on this machine, each with its own data directory.
//!
//! ```text
//!   RealCluster ─┬─▶ processes: start, SIGKILL, SIGSTOP
//!                ├─▶ proxy: blocks links between nodes
//!                ├─▶ query: fetches a node's state
//!                ├─▶ disk: inspects and corrupts log files
//!                └─▶ traces: merges the nodes' traces
//! ```
//! Process management and the proxy come from `hardlog_kv::local`.
//!
//! - All nodes listen on loopback, on ports chosen by the operating system.
//! - No node outlives this program; see `guard`.
//! - Power failures and full disks cannot be injected into real processes. Those commands return an
//!   error that points to the simulator.

mod commands;
mod disk;
mod guard;
mod query;
mod traces;

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs, io,
    net::SocketAddr,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use hardlog_kv::{
    client::{Client, Connection},
    local::{
        LocalCluster, NodeOptions,
        proxy::{Proxy, Rule},
    },
    resp::Reply,
};
use hardlog_raft::trace::{EventKind, Header, Recording, Role, Tracer};
use rustix::process::{Signal, kill_process};
use tempfile::TempDir;

pub(super) use self::guard::Guard;
use self::traces::TraceTail;
use super::world::{CreateArgs, View};

/// The name of the server executable.
const PROGRAM: &str = "hardlog-kv";
/// The default timeout for a request.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
/// The polling interval while waiting for a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long to wait for a new cluster to elect a leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// The Raft tick in milliseconds. The election timeout is 15 to 30 ticks.
const TICK: u64 = 20;
/// The segment size in MiB. It is small so that a log soon has several segments.
const SEGMENT: u64 = 4;

/// The settings for a cluster of real processes.
#[derive(Debug)]
pub(super) struct LaunchOptions {
    /// A persistent data directory. If `None`, a temporary directory is used.
    pub(super) dir: Option<PathBuf>,
    /// The server executable. If `None`, it is searched for next to this program and on `PATH`.
    pub(super) binary: Option<PathBuf>,
    pub(super) guard: Guard,
}

/// A running cluster.
pub(super) struct RealCluster {
    /// Declared first so that dropping it kills the processes before their directory is removed.
    cluster: LocalCluster,
    proxy: Proxy,
    data_dir: DataDir,
    /// The directory to which the nodes write their traces.
    traces: PathBuf,
    tracer: Tracer,
    recording: Recording,
    tail: TraceTail,
    /// The number of bytes of `recording` that `new_events` has already returned.
    events_offset: usize,
    begun: Instant,
    /// The start time, in microseconds since the Unix epoch.
    origin: u64,
    timeout: Duration,
    /// The nodes that are suspended with SIGSTOP.
    suspended: BTreeSet<u64>,
    disconnected: BTreeSet<u64>,
    /// The `(from, to)` links that the current partition blocks.
    cuts: BTreeSet<(u64, u64)>,
    /// The error message of each node that refused to start.
    start_errors: BTreeMap<u64, String>,
    /// The exit status and last output of each node that exited unexpectedly.
    exit_messages: BTreeMap<u64, String>,
    /// The last state that each node reported. It is shown while the node does not respond.
    last_views: BTreeMap<u64, View>,
    guard: Guard,
}

/// The cluster's root directory. A temporary one is removed on drop.
struct DataDir {
    path: PathBuf,
    temporary: bool,
    guard: Guard,
}

impl Drop for DataDir {
    /// All processes have exited by now, because `RealCluster::cluster` is dropped first.
    fn drop(&mut self) {
        self.guard.processes(Vec::new());
        if self.temporary {
            guard::remove(&self.path);
            self.guard.directory(None);
        }
    }
}

impl DataDir {
    fn new(launch: &LaunchOptions) -> io::Result<Self> {
        let guard = launch.guard.clone();
        if let Some(path) = &launch.dir {
            fs::create_dir_all(path)?;
            return Ok(Self { path: path.clone(), temporary: false, guard });
        }
        let path = TempDir::with_prefix(format!("raft-lab-{}-", std::process::id()))?.keep();
        guard.directory(Some(path.clone()));
        Ok(Self { path, temporary: true, guard })
    }

    /// Creates a new `traces-N` directory for this run of the cluster.
    fn traces(&self) -> io::Result<PathBuf> {
        for number in 1.. {
            let path = self.path.join(format!("traces-{number}"));
            match fs::create_dir(&path) {
                Ok(()) => return Ok(path),
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                Err(error) => return Err(error),
            }
        }
        Err(io::ErrorKind::AlreadyExists.into())
    }
}

impl RealCluster {
    /// Starts a cluster, reusing any existing data, and waits for it to elect a leader.
    pub(super) fn create(create_args: CreateArgs, launch: &LaunchOptions) -> Result<Self, String> {
        let simulator_options = [
            create_args.classic.then_some("classic"),
            create_args.seed.map(|_| "seed"),
            create_args.snapshot.map(|_| "snapshot"),
        ];
        if let Some(word) = simulator_options.into_iter().flatten().next() {
            return Err(needs_simulator(word, "hardlog-kv has no equivalent setting"));
        }
        let program = find_server_binary(launch.binary.as_deref())?;
        let data_dir = DataDir::new(launch)
            .map_err(|error| format!("cannot create the data directory: {error}"))?;
        let arguments = vec![format!("--tick={TICK}"), format!("--segment={SEGMENT}")];
        let options = NodeOptions { program, arguments };
        let set_up = || -> io::Result<_> {
            let mut cluster = LocalCluster::open(&data_dir.path, create_args.size, options)?;
            let (mut proxy, traces) = (Proxy::default(), data_dir.traces()?);
            cluster.set_traces(traces.clone());
            for (id, member) in cluster.members().clone().iter() {
                // Move the node to a new port, and let the proxy take its advertised one.
                let port = cluster.move_raft_listener(id)?;
                proxy.add_front(id, port, member.raft_port)?;
            }
            Ok((cluster, proxy, traces))
        };
        let (cluster, proxy, traces) = set_up().map_err(|error| error.to_string())?;
        let nodes = (1..=create_args.size as u64).collect();
        let header = Header::of_process("play", nodes);
        let origin = header.start_unix_us.unwrap_or(0);
        let (tracer, recording) = Tracer::to_memory(&header);
        let mut this = Self {
            cluster,
            proxy,
            data_dir,
            traces,
            tracer,
            recording,
            tail: TraceTail::default(),
            events_offset: 0,
            begun: Instant::now(),
            origin,
            timeout: DEFAULT_TIMEOUT,
            suspended: BTreeSet::new(),
            disconnected: BTreeSet::new(),
            cuts: BTreeSet::new(),
            start_errors: BTreeMap::new(),
            exit_messages: BTreeMap::new(),
            last_views: BTreeMap::new(),
            guard: launch.guard.clone(),
        };
        let started = this.cluster.start_all();
        this.register_processes();
        started.map_err(|error| error.to_string())?;
        this.wait_for_leader();
        Ok(this)
    }

    /// Registers the current node processes with the signal handler.
    fn register_processes(&self) {
        let ids = self.cluster.members().iter();
        let processes = ids.filter_map(|(id, _)| self.cluster.process_id(id)).collect();
        self.guard.processes(processes);
    }

    fn ids(&self) -> Vec<u64> {
        self.cluster.members().iter().map(|(id, _)| id).collect()
    }

    fn address(&self, id: u64) -> Result<SocketAddr, String> {
        self.cluster.members().client(id).ok_or_else(|| format!("no node {id}"))
    }

    fn is_running(&self, id: u64) -> bool {
        self.cluster.process_id(id).is_some()
    }

    /// Returns the ID and client address of each node that is running and not suspended.
    fn responsive(&self) -> impl Iterator<Item = (u64, SocketAddr)> {
        let ids = self.ids().into_iter();
        let ids = ids.filter(move |id| self.is_running(*id) && !self.suspended.contains(id));
        ids.filter_map(move |id| Some((id, self.address(id).ok()?)))
    }

    /// Polls `answer` until it returns a value or the timeout expires.
    fn until<T>(
        &mut self,
        timeout: Duration,
        mut answer: impl FnMut(&mut Self) -> Option<T>,
    ) -> Option<T> {
        let end = Instant::now() + timeout;
        loop {
            if let Some(answer) = answer(self) {
                return Some(answer);
            }
            if Instant::now() >= end {
                return None;
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    fn wait_for_leader(&mut self) {
        let known = |this: &mut Self| {
            let status: Vec<_> =
                this.responsive().map(|(_, address)| query::info(address)).collect();
            let leader = status.first()?.as_ref()?.leader;
            let same = |status: &Option<query::NodeInfo>| {
                status.as_ref().is_some_and(|s| s.leader == leader)
            };
            (leader != 0 && status.iter().all(same)).then_some(())
        };
        // A timeout is not an error: the node table shows whether there is a leader.
        let _ = self.until(ELECTION_TIMEOUT, known);
    }

    /// Returns the leader with the highest term. If `connected_only`, ignores disconnected nodes.
    fn find_leader(&self, connected_only: bool) -> Option<u64> {
        let status =
            self.responsive().filter_map(|(id, address)| Some((query::info(address)?, id)));
        let status = status.filter(|(status, id)| {
            status.role == Role::Leader && !(connected_only && self.disconnected.contains(id))
        });
        status.max_by_key(|(status, _)| status.term).map(|(_, id)| id)
    }

    /// Waits for a connected leader and returns its ID.
    fn request_target(&mut self) -> Result<u64, String> {
        let timeout = self.timeout;
        let leader = self.until(timeout, |this| this.find_leader(true));
        leader.ok_or_else(|| "timed out waiting for a leader".to_owned())
    }

    /// Sends a command to `node`, or to the leader if `node` is `None`.
    fn call(&mut self, request: &[&str], node: Option<usize>) -> Result<Reply, String> {
        let Some(node) = node else {
            let leader = self.request_target()?;
            let mut nodes: Vec<_> = self.responsive().collect();
            nodes.sort_by_key(|(id, _)| *id != leader);
            let nodes: Vec<_> = nodes.into_iter().map(|(_, address)| address).collect();
            if nodes.is_empty() {
                return Err("timed out waiting for a leader".to_owned());
            }
            let mut client = Client::new(nodes, self.timeout).with_reply_timeout(self.timeout);
            return client.call(request).map_err(|error| error.to_string());
        };
        let id = node as u64 + 1;
        if !self.is_running(id) {
            return Err(format!("node {id} is down"));
        }
        let answer = || {
            let mut connection = Connection::open(self.address(id).map_err(io::Error::other)?)?;
            connection.set_reply_timeout(self.timeout)?;
            connection.call(request)
        };
        answer().map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => {
                "the request timed out; it may still take effect later".to_owned()
            }
            _ => format!("node {id}: {error}"),
        })
    }

    /// Sends an administrative command to the leader. The leader rejects it while another change is
    /// in progress, so this retries until the timeout expires.
    fn admin_call(&mut self, request: &[&str]) -> Result<(), String> {
        let end = Instant::now() + self.timeout;
        loop {
            let why = match self.call(request, None)? {
                Reply::Integer(_) => return Ok(()),
                other => query::describe(&other),
            };
            if Instant::now() >= end {
                return Err(why);
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    fn record_fault(&self, what: &'static str, node: u64, detail: Option<String>) {
        let detail = detail.map(Into::into);
        self.tracer.note(0, || EventKind::Fault { what: what.into(), nodes: vec![node], detail });
    }

    /// Kills the node's process, if it is running.
    fn kill(&mut self, id: u64) -> Result<(), String> {
        if !self.is_running(id) {
            return Ok(());
        }
        let term = self.address(id).ok().filter(|_| !self.suspended.contains(&id));
        let term = term.and_then(query::info).map_or(0, |status| status.term);
        self.cluster.kill(id).map_err(|error| error.to_string())?;
        self.suspended.remove(&id);
        self.register_processes();
        self.record_fault("crash", id, Some("killed".to_owned()));
        let (role, leader, why) = (Role::Down, None, Some("its process was killed".into()));
        self.tracer.note(id, || EventKind::Role { term, role, leader, why });
        Ok(())
    }

    fn signal(&mut self, id: u64, signal: Signal) -> Result<(), String> {
        let process = self.cluster.process_id(id).and_then(guard::process);
        let process = process.ok_or_else(|| format!("node {id} is down"))?;
        kill_process(process, signal).map_err(|error| format!("node {id}: {error}"))
    }

    /// Updates the proxy's rules to match the current disconnections and partition.
    fn update_proxy(&self) {
        let ids = self.ids();
        for from in &ids {
            for to in ids.iter().filter(|to| *to != from) {
                let is_blocked = self.disconnected.contains(from)
                    || self.disconnected.contains(to)
                    || self.cuts.contains(&(*from, *to));
                if is_blocked {
                    self.proxy.set(*from, *to, Rule::Cut);
                } else {
                    self.proxy.lift(*from, *to);
                }
            }
        }
    }
}

/// Formats the error for a feature that only the simulator supports.
fn needs_simulator(word: &str, why: &str) -> String {
    format!("{why}: `{word}` needs the simulator; run `play` without --real")
}

/// Locates the server executable.
fn find_server_binary(given: Option<&Path>) -> Result<PathBuf, String> {
    if let Some(given) = given {
        let found = given.is_file().then(|| given.to_owned());
        return found.ok_or_else(|| format!("cannot find the executable {}", given.display()));
    }
    let own = env::current_exe().ok();
    let beside = own.as_deref().and_then(Path::parent).map(Path::to_owned);
    let path = env::var_os("PATH").unwrap_or_default();
    let mut places = beside.into_iter().chain(env::split_paths(&path));
    let found = places.find_map(|dir| Some(dir.join(PROGRAM)).filter(|path| path.is_file()));
    found.ok_or_else(|| {
        format!("cannot find {PROGRAM}; run `cargo install --path kv` or pass --binary")
    })
}
