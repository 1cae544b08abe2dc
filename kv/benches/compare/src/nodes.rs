//! Starts the nodes of a system, reads their metrics, and kills them on drop.

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    path::Path,
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use tempfile::TempDir;

use crate::{Arguments, Failure};

/// A system under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum System {
    #[value(name = "hardlog-kv")]
    Hardlog,
    /// Another build of hardlog-kv.
    Other,
    Etcd,
    /// A single process. Replication is asynchronous, so replicas would not make a write safer.
    Redis,
}

impl System {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Hardlog => "hardlog-kv",
            Self::Other => "other hardlog-kv",
            Self::Etcd => "etcd",
            Self::Redis => "Redis",
        }
    }

    pub(crate) fn is_hardlog(self) -> bool {
        matches!(self, Self::Hardlog | Self::Other)
    }
}

struct Node {
    child: Child,
    client: SocketAddr,
    metrics: SocketAddr,
}

/// Cumulative counters.
pub(crate) struct Counters {
    /// NaN for Redis, which does not count syncs.
    pub(crate) syncs: f64,
    pub(crate) sync_seconds: f64,
    pub(crate) leader_cpu: f64,
    pub(crate) follower_cpu: f64,
    pub(crate) own_cpu: f64,
    /// The CPU time of the entire machine.
    pub(crate) all_cpu: f64,
    /// Bytes sent over loopback.
    pub(crate) network: f64,
}

impl Counters {
    /// Returns the CPU time of the nodes and the load generator.
    pub(crate) fn ours(&self) -> f64 {
        self.leader_cpu + self.follower_cpu + self.own_cpu
    }
}

pub(crate) struct Cluster {
    system: System,
    nodes: Vec<Node>,
    leader: usize,
    dir: TempDir,
}

impl Cluster {
    pub(crate) fn start(system: System, arguments: &Arguments) -> Result<Self, Failure> {
        let dir = tempfile::tempdir_in(&arguments.dir)?;
        let count = if system == System::Redis { 1 } else { arguments.nodes };
        let ports: Vec<[u16; 3]> =
            free_ports(3 * count)?.chunks_exact(3).map(|of| [of[0], of[1], of[2]]).collect();
        let at = |port: u16| SocketAddr::from(([127, 0, 0, 1], port));
        let mut cluster = Self { system, nodes: Vec::new(), leader: 0, dir };
        for node in 0..count {
            let data = cluster.dir.path().join(format!("node-{node}"));
            let mut command = match system {
                System::Hardlog => hardlog_kv(&arguments.hardlog_kv, node, &ports, &data),
                System::Other => {
                    let program =
                        arguments.other.as_ref().ok_or("the system other needs --other PROGRAM")?;
                    hardlog_kv(program, node, &ports, &data)
                }
                System::Etcd => etcd(arguments, node, &ports, &data),
                System::Redis => redis(arguments, ports[node][0], cluster.dir.path()),
            };
            let child =
                command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
            let [client, _, http] = ports[node];
            let metrics = if system.is_hardlog() { http } else { client };
            cluster.nodes.push(Node { child, client: at(client), metrics: at(metrics) });
        }
        cluster.await_leader()?;
        Ok(cluster)
    }

    pub(crate) fn system(&self) -> System {
        self.system
    }

    /// Returns the leader's client address.
    pub(crate) fn leader(&self) -> SocketAddr {
        self.nodes[self.leader].client
    }

    pub(crate) fn counters(&self) -> Result<Counters, Failure> {
        let leader = &self.nodes[self.leader];
        if !self.leads(leader) {
            return Err("the leader changed during the measurement".into());
        }
        let (syncs, sync_seconds) = match self.system {
            System::Hardlog | System::Other => fsyncs(leader, "raft_wal_fsync_duration_seconds")?,
            System::Etcd => fsyncs(leader, "etcd_disk_wal_fsync_duration_seconds")?,
            System::Redis => (f64::NAN, f64::NAN),
        };
        let cpu = |node: &Node| cpu_seconds(&node.child.id().to_string());
        let followers = self.nodes.iter().enumerate().filter(|(n, _)| *n != self.leader);
        Ok(Counters {
            syncs,
            sync_seconds,
            leader_cpu: cpu(leader)?,
            follower_cpu: followers.map(|(_, node)| cpu(node)).sum::<Result<f64, _>>()?,
            own_cpu: cpu_seconds("self")?,
            all_cpu: all_cpu_seconds()?,
            network: loopback_bytes()?,
        })
    }

    /// Returns whether a node reports being the leader. Redis counts as leader once it responds.
    fn leads(&self, node: &Node) -> bool {
        let metric = match self.system {
            System::Hardlog | System::Other => "raft_server_is_leader",
            System::Etcd => "etcd_server_is_leader",
            System::Redis => {
                return ask(node.client, "PING\r\nQUIT\r\n")
                    .is_ok_and(|text| text.starts_with("+PONG"));
            }
        };
        scrape(node.metrics).is_ok_and(|text| value(&text, metric) == Some(1.0))
    }

    fn await_leader(&mut self) -> Result<(), Failure> {
        let deadline = Instant::now() + Duration::from_secs(60);
        while Instant::now() < deadline {
            if let Some(leader) = self.nodes.iter().position(|node| self.leads(node)) {
                self.leader = leader;
                return Ok(());
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        Err(format!("no leader of {} within a minute", self.system.name()).into())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            // The process may have exited already.
            let _ = node.child.kill();
            let _ = node.child.wait();
        }
    }
}

fn hardlog_kv(program: &Path, node: usize, ports: &[[u16; 3]], data: &Path) -> Command {
    let peers = ports
        .iter()
        .zip(1..)
        .map(|([client, raft, _], id)| format!("{id}=127.0.0.1:{client}@{raft}"));
    let mut command = Command::new(program);
    command
        .args(["serve", "--create", &format!("--id={}", node + 1)])
        .arg(format!("--dir={}", data.display()))
        .arg(format!("--peers={}", peers.collect::<Vec<_>>().join(",")))
        .arg(format!("--http=127.0.0.1:{}", ports[node][2]));
    command
}

fn etcd(arguments: &Arguments, node: usize, ports: &[[u16; 3]], data: &Path) -> Command {
    let peers =
        ports.iter().enumerate().map(|(n, [_, peer, _])| format!("n{n}=http://127.0.0.1:{peer}"));
    let client = format!("http://127.0.0.1:{}", ports[node][0]);
    let own = format!("http://127.0.0.1:{}", ports[node][1]);
    let mut command = Command::new(&arguments.etcd);
    command
        .args(["--name", &format!("n{node}"), "--initial-cluster-state", "new"])
        .arg(format!("--data-dir={}", data.display()))
        .arg(format!("--initial-cluster={}", peers.collect::<Vec<_>>().join(",")))
        .args(["--listen-client-urls", &client])
        .args(["--advertise-client-urls", &client])
        .args(["--listen-peer-urls", &own])
        .args(["--initial-advertise-peer-urls", &own])
        .args(["--log-level", "error", "--logger", "zap"]);
    command
}

/// Configures Redis to sync every write before replying, and to take no snapshots.
fn redis(arguments: &Arguments, port: u16, data: &Path) -> Command {
    let mut command = Command::new(&arguments.redis_server);
    command
        .args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--save", ""])
        .args(["--appendonly", "yes", "--appendfsync", "always", "--dir"])
        .arg(data);
    command
}

fn free_ports(count: usize) -> Result<Vec<u16>, Failure> {
    // Keep all listeners open together, so that the ports are distinct.
    let listeners: Result<Vec<_>, _> =
        (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect();
    let ports: Result<Vec<_>, _> =
        listeners?.iter().map(|listener| Ok(listener.local_addr()?.port())).collect();
    ports
}

/// Returns the number of syncs and their total duration in seconds.
fn fsyncs(node: &Node, metric: &str) -> Result<(f64, f64), Failure> {
    let text = scrape(node.metrics)?;
    let number = |name: String| value(&text, &name).ok_or(format!("no metric {name}"));
    Ok((number(format!("{metric}_count"))?, number(format!("{metric}_sum"))?))
}

fn scrape(address: SocketAddr) -> Result<String, Failure> {
    ask(address, "GET /metrics HTTP/1.0\r\nHost: x\r\nConnection: close\r\n\r\n")
}

/// Sends a request and reads until the connection closes.
fn ask(address: SocketAddr, request: &str) -> Result<String, Failure> {
    let mut socket = TcpStream::connect(address)?;
    socket.set_read_timeout(Some(Duration::from_secs(10)))?;
    socket.write_all(request.as_bytes())?;
    let mut text = String::new();
    socket.read_to_string(&mut text)?;
    Ok(text)
}

fn value(text: &str, name: &str) -> Option<f64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.trim().parse().ok())
}

/// User and system time of a process.
fn cpu_seconds(process: &str) -> Result<f64, Failure> {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat"))?;
    let (_, rest) = stat.rsplit_once(')').ok_or("no process status")?;
    let fields: Vec<&str> = rest.split_whitespace().collect();
    let ticks = |n: usize| fields.get(n).and_then(|text| text.parse::<f64>().ok());
    Ok((ticks(11).ok_or("no user time")? + ticks(12).ok_or("no system time")?) / 100.0)
}

/// Returns the busy time of all CPUs, which includes interrupts, unlike the per-process times.
fn all_cpu_seconds() -> Result<f64, Failure> {
    let stat = std::fs::read_to_string("/proc/stat")?;
    let line = stat.lines().next().ok_or("no processor times")?;
    let ticks: Result<Vec<f64>, _> = line.split_whitespace().skip(1).map(str::parse).collect();
    let ticks = ticks?;
    // user, nice, system, idle, iowait, irq, softirq, steal
    let busy = [0, 1, 2, 5, 6, 7].iter().filter_map(|n| ticks.get(*n)).sum::<f64>();
    Ok(busy / 100.0)
}

fn loopback_bytes() -> Result<f64, Failure> {
    let text = std::fs::read_to_string("/sys/class/net/lo/statistics/tx_bytes")?;
    Ok(text.trim().parse()?)
}
