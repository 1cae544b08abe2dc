//! Runs a cluster on one machine, with one `serve` child process per node.
//!
//! The `cluster` command, the demo and the tests use it. Nodes are started only on request and
//! never restarted automatically.
//!
//! - Nodes never outlive this process, however it exits. Each node's standard input is a pipe from
//!   this process, and the node stops when the pipe closes.
//! - The directory is locked before anything is written to it.
//! - The OS chooses the ports once, and they are stored in `DIR/cluster` so that nodes keep their
//!   addresses across restarts. A port that another program has taken is replaced and reported. On
//!   Linux, this process keeps a bound, non-listening socket on each port, so that the OS does not
//!   reassign it while the node is down.
//! - A node's directory is created only at its first start. Afterward a missing directory is an
//!   error, because recreating it would lose the node's vote.

mod file;
mod joining;
mod lock;
mod ports;
pub mod proxy;

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::{OsStr, OsString},
    fs::OpenOptions,
    io,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    time::{Duration, Instant},
};

use hardlog::{fs::DiskFs, inspect, internal::printable};
use tokio::net::TcpSocket;

pub use self::ports::Moved;
use self::{
    file::ClusterFile,
    ports::{Reserved, bind},
};
use crate::members::{Member, Members};

/// How long a node may take to stop before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// The polling interval for waits that have no blocking call with a timeout.
const POLL_PAUSE: Duration = Duration::from_millis(10);

/// Whether ports stay bound while nodes run. Only on Linux can a node bind such a port again.
const KEEP_PORTS_BOUND: bool = cfg!(target_os = "linux");

/// The environment variables that make a node's clients authenticate or use TLS.
const ACCESS_VARIABLES: [&str; 11] = [
    "HARDLOG_KV_PASSWORD",
    "HARDLOG_KV_PASSWORD_FILE",
    "HARDLOG_KV_ADMIN_PASSWORD",
    "HARDLOG_KV_ADMIN_PASSWORD_FILE",
    "HARDLOG_KV_PREVIOUS_PASSWORD",
    "HARDLOG_KV_PREVIOUS_PASSWORD_FILE",
    "HARDLOG_KV_PREVIOUS_ADMIN_PASSWORD",
    "HARDLOG_KV_PREVIOUS_ADMIN_PASSWORD_FILE",
    "HARDLOG_KV_CLIENT_TLS_CERTIFICATE",
    "HARDLOG_KV_CLIENT_TLS_KEY",
    "HARDLOG_KV_CLIENT_TLS_AUTHORITY",
];

/// The environment variables that change how a node stores its log.
const LOG_VARIABLES: [&str; 3] = [
    "HARDLOG_KV_ENCRYPTION_KEY_FILE",
    "HARDLOG_KV_PREVIOUS_ENCRYPTION_KEY_FILE",
    "HARDLOG_KV_COMPRESSION",
];

/// Options for starting nodes.
#[derive(Clone, Debug)]
pub struct NodeOptions {
    /// The program to run, which must support the `serve` command.
    pub program: PathBuf,
    /// Additional arguments for `serve`.
    pub arguments: Vec<String>,
}

/// A cluster in one directory. Dropping it kills the nodes.
#[derive(Debug)]
pub struct LocalCluster {
    dir: PathBuf,
    options: NodeOptions,
    file: ClusterFile,
    running: BTreeMap<u64, Child>,
    /// Proxy ports that peers connect to instead of each node's Raft port.
    fronts: BTreeMap<u64, u16>,
    /// Alternative listening ports of nodes whose Raft port is used by a proxy.
    listen_ports: BTreeMap<u64, u16>,
    /// The directory for trace files.
    traces: Option<PathBuf>,
    /// New nodes that have not yet been added to the membership.
    joining: BTreeSet<u64>,
    /// The nodes that have accepted clients since the cluster was opened.
    started: BTreeSet<u64>,
    /// Whether nodes take passwords, client TLS and the log's mode from this process's environment.
    inherits_access: bool,
    /// Ports that had to be replaced.
    moved: Vec<Moved>,
    /// Bound sockets whose only purpose is to reserve the ports.
    ports: Vec<TcpSocket>,
    /// The directory lock, which is released after `drop` has killed the nodes.
    _lock: lock::Lock,
}

impl LocalCluster {
    /// Opens the cluster in `dir`, or creates one with `node_count` nodes. Does not start any node.
    ///
    /// # Errors
    /// Returns `ResourceBusy` if the cluster is already running, `InvalidData` if its cluster file
    /// is malformed, `InvalidInput` if it has a different number of nodes, `PermissionDenied` if
    /// root opens another user's cluster, or another I/O error.
    pub fn open(dir: &Path, node_count: usize, options: NodeOptions) -> io::Result<Self> {
        std::fs::create_dir_all(dir)?;
        file::check_owner(dir)?;
        let lock = lock::take(dir)?;
        let found = file::load(dir)?;
        if let Some(found) = &found
            && found.members.len() != node_count
        {
            let text = format!(
                "{} holds a cluster of {} nodes, not {node_count}",
                printable(dir),
                found.members.len()
            );
            return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
        }
        for id in (1..).take(node_count) {
            lock::await_free(&node_dir(dir, id))?;
        }
        let Reserved { members, http_ports, moved, kept } =
            ports::reserve(found.as_ref(), node_count)?;
        let file = ClusterFile {
            id: found.as_ref().map_or_else(file::fresh_id, |file| file.id),
            has_started: found.as_ref().is_some_and(|file| file.has_started),
            members,
            http_ports,
        };
        if found.as_ref() != Some(&file) {
            file::save(dir, &file)?;
        }
        Ok(Self {
            dir: dir.to_owned(),
            options,
            file,
            running: BTreeMap::new(),
            fronts: BTreeMap::new(),
            listen_ports: BTreeMap::new(),
            traces: None,
            joining: BTreeSet::new(),
            started: BTreeSet::new(),
            inherits_access: false,
            moved,
            ports: kept,
            _lock: lock,
        })
    }

    /// Routes traffic between nodes through the given ports, typically a proxy's. From their next
    /// start, nodes connect to each peer at its port in `fronts`. Their listening ports do not
    /// change.
    pub fn set_fronts(&mut self, fronts: BTreeMap<u64, u16>) {
        self.fronts = fronts;
    }

    /// Frees a node's advertised Raft port for a proxy: from its next start, the node listens on a
    /// new port, which is returned. The proxy can then listen on the advertised port
    /// ([`proxy::Proxy::add_front`]), so that the addresses stay the same across restarts of the
    /// cluster.
    ///
    /// # Errors
    /// Fails if no port can be bound.
    pub fn move_raft_listener(&mut self, id: u64) -> io::Result<u16> {
        let bound = bind(0)?;
        let port = bound.local_addr()?.port();
        self.hold_port(bound);
        self.listen_ports.insert(id, port);
        Ok(port)
    }

    /// Enables tracing. From its next start, each node writes to `DIR/node-ID.ndjson`, then to
    /// `DIR/node-ID.ndjson.2` and so on.
    pub fn set_traces(&mut self, dir: PathBuf) {
        self.traces = Some(dir);
    }

    /// Passes the variables for passwords and client TLS, such as `HARDLOG_KV_PASSWORD`, to the
    /// nodes, and returns the names of those that are set. By default they are removed, because a
    /// caller that connects to its own nodes would be locked out. The same applies to the variables
    /// for encryption and compression, except that their names are not returned.
    pub fn inherit_access(&mut self) -> Vec<&'static str> {
        self.inherits_access = true;
        ACCESS_VARIABLES.into_iter().filter(|name| std::env::var_os(name).is_some()).collect()
    }

    /// Returns the ports that were in use when the cluster was opened, and their replacements.
    #[must_use]
    pub fn moved(&self) -> &[Moved] {
        &self.moved
    }

    /// Returns a node's HTTP address.
    #[must_use]
    pub fn http_address(&self, id: u64) -> Option<SocketAddr> {
        let place = self.file.members.iter().position(|(member, _)| member == id)?;
        let port = self.file.http_ports.get(place)?;
        Some(SocketAddr::from((Ipv4Addr::LOCALHOST, *port)))
    }

    /// Returns the addresses of all nodes.
    #[must_use]
    pub fn members(&self) -> &Members {
        &self.file.members
    }

    /// Returns the client address of every node.
    #[must_use]
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.file.members.iter().map(|(_, member)| member.client()).collect()
    }

    /// Returns a node's log directory.
    #[must_use]
    pub fn node_dir(&self, id: u64) -> PathBuf {
        node_dir(&self.dir, id)
    }

    /// Returns the file that receives a node's standard output and standard error.
    #[must_use]
    pub fn node_output(&self, id: u64) -> PathBuf {
        self.dir.join(format!("node-{id}.out"))
    }

    /// Returns the arguments for starting a node, for example manually.
    #[must_use]
    pub fn serve_arguments(&self, id: u64) -> Vec<OsString> {
        let with_path =
            |flag: &str, path: PathBuf| [flag.as_ref(), path.as_os_str()].join(OsStr::new(""));
        let dir = self.node_dir(id);
        let mut arguments = vec![
            "serve".into(),
            format!("--id={id}").into(),
            // Use an absolute path, so that the printed command works from any directory.
            with_path("--dir=", std::path::absolute(&dir).unwrap_or(dir)),
            format!("--cluster={:016x}", self.file.id).into(),
        ];
        let front = |(id, member): (u64, Member)| {
            let raft_port = self.fronts.get(&id).copied().unwrap_or(member.raft_port);
            (id, Member { raft_port, ..member })
        };
        let peers = Members::new(self.file.members.iter().map(front));
        arguments.extend(peers.map(|peers| format!("--peers={peers}").into()));
        if let Some(member) = self.file.members.get(id).filter(|_| self.fronts.contains_key(&id)) {
            arguments.push(format!("--raft-listen={}", member.raft()).into());
        }
        if let Some(port) = self.listen_ports.get(&id) {
            arguments.push(format!("--raft-listen={}:{port}", Ipv4Addr::LOCALHOST).into());
        }
        if let Some(http) = self.http_address(id) {
            arguments.push(format!("--http={http}").into());
        }
        if let Some(dir) = &self.traces {
            arguments.push(with_path("--trace=", dir.join(format!("node-{id}.ndjson"))));
        }
        arguments.extend(self.options.arguments.iter().map(OsString::from));
        arguments
    }

    /// Returns the process id of a running node.
    #[must_use]
    pub fn process_id(&self, id: u64) -> Option<u32> {
        self.running.get(&id).map(Child::id)
    }

    /// Starts every node and waits until each accepts clients.
    ///
    /// # Errors
    /// See [`LocalCluster::start`]. Nodes that have already started keep running.
    pub fn start_all(&mut self) -> io::Result<()> {
        let ids: Vec<u64> = self.file.members.iter().map(|(id, _)| id).collect();
        for id in &ids {
            self.spawn(*id)?;
        }
        for id in &ids {
            self.await_listening(*id)?;
        }
        Ok(())
    }

    /// Starts one node and waits until it accepts clients.
    ///
    /// # Errors
    /// Fails if the node cannot be spawned, exits or does not listen in time. Its output is in
    /// [`Self::node_output`].
    ///
    /// # Panics
    /// Panics if the node is already running.
    pub fn start(&mut self, id: u64) -> io::Result<()> {
        self.spawn(id)?;
        self.await_listening(id)
    }

    /// Kills a node with SIGKILL to simulate a crash, and waits for it to exit.
    ///
    /// # Errors
    /// Fails if the process cannot be killed or waited for.
    pub fn kill(&mut self, id: u64) -> io::Result<()> {
        if let Some(mut child) = self.running.remove(&id) {
            child.kill()?;
            child.wait()?;
        }
        Ok(())
    }

    /// Stops all nodes gracefully, and kills those that do not stop in time.
    ///
    /// # Errors
    /// Fails if a process cannot be killed or waited for.
    pub fn stop_all(&mut self) -> io::Result<()> {
        // Closing a node's standard input tells it to stop.
        self.running.values_mut().for_each(|child| drop(child.stdin.take()));
        let deadline = Instant::now() + STOP_TIMEOUT;
        for child in self.running.values_mut() {
            while child.try_wait()?.is_none() {
                if Instant::now() > deadline {
                    child.kill()?;
                }
                std::thread::sleep(POLL_PAUSE);
            }
        }
        self.running.clear();
        Ok(())
    }

    /// Returns the nodes that have exited unexpectedly since the last call.
    ///
    /// # Errors
    /// Fails if the status of a process cannot be read.
    pub fn take_ended(&mut self) -> io::Result<Vec<(u64, ExitStatus)>> {
        let mut ended = Vec::new();
        for (id, child) in &mut self.running {
            if let Some(status) = child.try_wait()? {
                ended.push((*id, status));
            }
        }
        for (id, _) in &ended {
            self.running.remove(id);
        }
        Ok(ended)
    }

    /// Returns the number of nodes that were started and are not known to have exited.
    #[must_use]
    pub fn running_count(&self) -> usize {
        self.running.len()
    }

    fn hold_port(&mut self, bound: TcpSocket) {
        if KEEP_PORTS_BOUND {
            self.ports.push(bound);
        }
    }

    fn spawn(&mut self, id: u64) -> io::Result<()> {
        assert!(!self.running.contains_key(&id), "node {id} is already running");
        let output = OpenOptions::new().create(true).append(true).open(self.node_output(id))?;
        let mut arguments = self.serve_arguments(id);
        arguments.push("--stop-with-stdin".into());
        let is_joining = self.joining.contains(&id);
        // An interrupted first start may have left a log. The value overrides the environment's.
        let is_new = (is_joining || !self.file.has_started) && !self.started.contains(&id);
        let files = || inspect::list_files(&DiskFs::new(self.node_dir(id)));
        let creates = is_new && matches!(files(), Err(hardlog::Error::NotALog { .. }));
        arguments.push(format!("--create={creates}").into());
        if is_joining {
            arguments.push("--join".into());
        }
        let mut command = Command::new(&self.options.program);
        if !self.inherits_access {
            for name in ACCESS_VARIABLES.into_iter().chain(LOG_VARIABLES) {
                command.env_remove(name);
            }
        }
        let child = command
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(output.try_clone()?)
            .stderr(output)
            .spawn()?;
        self.running.insert(id, child);
        Ok(())
    }

    fn record_start(&mut self, id: u64) -> io::Result<()> {
        self.started.insert(id);
        let is_complete = self.file.members.iter().all(|(id, _)| self.started.contains(&id));
        // A node that has not joined yet must not get into the file.
        if is_complete && !self.file.has_started && self.joining.is_empty() {
            self.file.has_started = true;
            file::save(&self.dir, &self.file)?;
        }
        Ok(())
    }

    fn await_listening(&mut self, id: u64) -> io::Result<()> {
        let address = self.file.members.client(id).expect("a node that was started is a member");
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            if std::net::TcpStream::connect(address).is_ok() {
                return self.record_start(id);
            }
            let ended = match self.running.get_mut(&id) {
                Some(child) => child.try_wait()?,
                None => None,
            };
            let problem = match ended {
                Some(status) => {
                    self.running.remove(&id);
                    format!("node {id} exited ({status})")
                }
                None if Instant::now() > deadline => format!("node {id} is not listening"),
                None => {
                    std::thread::sleep(POLL_PAUSE);
                    continue;
                }
            };
            let output = self.node_output(id);
            let tail = last_lines(&output).unwrap_or_default();
            return Err(io::Error::other(format!("{problem}; {}:\n{tail}", printable(&output))));
        }
    }
}

impl Drop for LocalCluster {
    fn drop(&mut self) {
        for child in self.running.values_mut() {
            // The process may have exited already.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

fn node_dir(dir: &Path, id: u64) -> PathBuf {
    dir.join(format!("node-{id}"))
}

/// Returns the last lines of a file, for an error message.
fn last_lines(path: &Path) -> io::Result<String> {
    let text = String::from_utf8_lossy(&std::fs::read(path)?).into_owned();
    let lines: Vec<&str> = text.lines().collect();
    Ok(lines.get(lines.len().saturating_sub(12)..).unwrap_or_default().join("\n"))
}

#[cfg(test)]
mod tests;
