//! Node settings, merged from flags, environment variables, a file and defaults, in that order of
//! precedence.
//!
//! The flag parser handles every source: both `HARDLOG_KV_MAX_CLIENTS=10` and the line `max-clients
//! = 10` are parsed as `--max-clients=10`. All sources therefore share the same names and
//! validation, and an unknown name is always an error.

mod access;
pub(crate) mod encryption;
pub(crate) mod environment;
mod exposure;
pub(crate) mod file;
pub(crate) mod values;

use std::{
    ffi::{OsStr, OsString},
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::{Args, CommandFactory, Parser};
use hardlog::internal::printable;
use hardlog_kv::{
    limits::{COMMAND_MAX, WRITES_KIB_MAX},
    members::{Hosts, Members},
    server::Bounds,
};
use hardlog_raft::{NodeConfig, Policy, types::Safeguards};
use tracing::Level;

use self::access::AccessSettings;
pub(crate) use self::{access::Secret, encryption::KeyFiles};
use crate::own_address;

/// The default segment size.
pub(crate) const SEGMENT_BYTES: u64 = 64 << 20;

/// The default for `max-clients`.
pub(crate) const CLIENTS_MAX: usize = 1024;

/// The settings given by one source.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
pub(crate) struct Settings {
    /// Id of this node, which must appear in --peers
    #[arg(long, value_parser = values::count)]
    id: Option<u64>,
    /// Directory of this node's log
    #[arg(long)]
    dir: Option<PathBuf>,
    /// All nodes, including this one, as ID=HOST:PORT@RAFTPORT,…: PORT is for clients and RAFTPORT
    /// for peers. HOST is an IP address or a host name
    #[arg(long, value_parser = values::hosts)]
    peers: Option<Hosts>,
    /// Address to listen on for clients [default: the one in --peers]
    #[arg(long, value_parser = values::address)]
    listen: Option<SocketAddr>,
    /// Address to listen on for peers [default: the one in --peers]
    #[arg(long, value_parser = values::address)]
    raft_listen: Option<SocketAddr>,
    /// Address for monitoring: /livez, /readyz, /healthz, /status, /metrics [default: none]
    #[arg(long, value_parser = values::address)]
    http: Option<SocketAddr>,
    /// Cluster id, in hexadecimal; nodes of other clusters are rejected [default: 0]
    #[arg(long, value_parser = values::hexadecimal)]
    cluster: Option<u64>,
    /// Create the log, at the very first start of a node. Fails if DIR holds a log that was used
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = values::boolean)]
    create: Option<bool>,
    /// With a new log, wait for RAFT ADD instead of forming a cluster. Use when adding a node to a
    /// running cluster
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = values::boolean)]
    join: Option<bool>,
    /// Do not vote until this node has caught up. Use for the first start after a repair that
    /// dropped entries; the state is stored in the log
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = values::boolean)]
    abstain: Option<bool>,
    /// Repair this node's log from its peers. If false, a damaged log is an error [default: true]
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = values::boolean)]
    heal: Option<bool>,
    /// Maximum number of connected clients [default: 1024]
    #[arg(long, value_parser = values::positive_count)]
    max_clients: Option<u64>,
    /// Memory limit in MiB for the large requests and unread replies of all clients [default: 256]
    #[arg(long, value_parser = values::mebibytes(16..=1 << 20))]
    client_memory: Option<u64>,
    /// Seconds before disconnecting a client that stops reading its replies or stops partway
    /// through a large request [default: 60]
    #[arg(long, value_parser = values::seconds(1..=86_400))]
    client_timeout: Option<u64>,
    /// Limit in MiB for keys and values; once it is reached, the leader rejects writes that may add
    /// data. The overhead of about 180 bytes per key is not counted [default: no limit]
    #[arg(long, value_parser = values::mebibytes(1..=1 << 30))]
    max_data: Option<u64>,
    /// MiB of log after which a snapshot is taken [default: twice the latest snapshot, at least 64]
    #[arg(long, value_parser = values::mebibytes(1..=1 << 20))]
    snapshot_every: Option<u64>,
    /// Entries to keep in the log although a snapshot covers them, for slightly lagging followers
    /// [default: 10000]
    #[arg(long, value_parser = values::count)]
    keep_behind: Option<u64>,
    /// Size limit in MiB for those entries; the limit that is reached first applies [default:
    /// snapshot-every if that is set, else 64]
    #[arg(long, value_parser = values::mebibytes(1..=1 << 20))]
    keep_behind_size: Option<u64>,
    /// MiB of log before its snapshot that a leader retains for a follower that is catching up
    /// [default: twice the snapshot, at least 64]
    #[arg(long, value_parser = values::mebibytes(1..=1 << 30))]
    catch_up_size: Option<u64>,
    /// Seconds to wait for absent voters before an election, if a torn write may have lost
    /// entries that only they still hold; 0 and "unlimited" are allowed [default: 30]
    #[arg(long, value_parser = values::grace)]
    maybe_lost_grace: Option<Duration>,
    /// Transfer leadership away from a node whose disk or state machine is much slower than the
    /// others' [default: true]
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = values::boolean)]
    slow_leader_transfer: Option<bool>,
    /// Segment size in MiB, from 4 to 1024. Use the same value on every node, and never reduce it.
    /// Commands are limited to a quarter of it, and to 16 MiB [default: 64]
    #[arg(long, value_parser = values::mebibytes(4..=1 << 10))]
    segment: Option<u64>,
    /// Tick length in milliseconds. An unresponsive leader is replaced after 15 to 30 ticks, and a
    /// leader with a stalled disk steps down after 60 [default: 40]
    #[arg(long, value_parser = values::milliseconds(1..=1000))]
    tick: Option<u64>,
    /// Enable lease reads, which skip the round trip to the followers. The value is the maximum
    /// clock drift between two nodes in percent, including machine pauses. Leave it unset unless
    /// you can guarantee that bound
    #[arg(long, value_parser = values::percent)]
    lease_drift: Option<u32>,
    /// Seconds to wait for clients to receive pending replies at shutdown [default: 3]
    #[arg(long, value_parser = values::seconds(0..=3600))]
    stop_timeout: Option<u64>,
    /// CA certificate, in PEM format. Enables TLS between nodes; for clients, see
    /// --client-tls-certificate
    #[arg(long)]
    tls_authority: Option<PathBuf>,
    /// This node's certificate and any intermediates, in PEM format. It must be issued for
    /// node-ID.cluster-CLUSTER.hardlog, with CLUSTER as 16 hexadecimal digits
    #[arg(long)]
    tls_certificate: Option<PathBuf>,
    /// Private key of that certificate, in PEM format
    #[arg(long)]
    tls_key: Option<PathBuf>,
    #[command(flatten)]
    access: AccessSettings,
    #[command(flatten)]
    key_files: KeyFiles,
    /// Run without these settings, although this node had them or its peers have them: some of
    /// password-file,admin-password-file,client-tls-authority,encryption-key-file. One start is
    /// enough [default: none]
    #[arg(long, value_name = "SETTINGS", value_parser = values::safeguards)]
    drop_safeguards: Option<Safeguards>,
    /// Compress new entries with LZ4. It can change at any start [default: false]
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = values::boolean)]
    compression: Option<bool>,
    /// The least severe events to print on standard error: error, warn, info or debug [default: info]
    #[arg(long, value_name = "LEVEL", value_parser = values::level)]
    log_level: Option<Level>,
    /// Write a trace of this node to FILE, one JSON object per line. If FILE exists, FILE.2, FILE.3
    /// and so on are used
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,
    /// Allow non-loopback addresses for a client port without TLS and authentication, a Raft port
    /// without TLS, and the monitoring port
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = values::boolean)]
    insecure: Option<bool>,
    /// Allow a non-loopback address for the monitoring port only
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = values::boolean)]
    insecure_http: Option<bool>,
}

/// A node's validated settings, with defaults applied.
#[derive(Debug)]
pub(crate) struct NodeSettings {
    pub(crate) id: u64,
    pub(crate) dir: PathBuf,
    /// All nodes as configured, possibly by host name.
    pub(crate) hosts: Hosts,
    /// The same nodes with their host names resolved.
    pub(crate) peers: Members,
    pub(crate) listen: SocketAddr,
    pub(crate) raft_listen: SocketAddr,
    pub(crate) http: Option<SocketAddr>,
    pub(crate) cluster: u64,
    pub(crate) create: bool,
    pub(crate) join: bool,
    pub(crate) abstain: bool,
    pub(crate) heal: bool,
    pub(crate) clients_max: usize,
    pub(crate) bounds: Bounds,
    pub(crate) snapshot_every_bytes: u64,
    pub(crate) keep_behind: u64,
    pub(crate) keep_behind_bytes: Option<u64>,
    pub(crate) policy: Policy,
    pub(crate) segment_bytes: u64,
    pub(crate) tick: Duration,
    pub(crate) lease_drift_percent: Option<u32>,
    pub(crate) stop_timeout: Duration,
    pub(crate) tls: Option<TlsFiles>,
    pub(crate) log_level: Level,
    pub(crate) trace: Option<PathBuf>,
    pub(crate) insecure: bool,
    pub(crate) insecure_http: bool,
    pub(crate) access: AccessSettings,
    pub(crate) key_files: KeyFiles,
    pub(crate) drop_safeguards: Safeguards,
    pub(crate) compression: bool,
}

/// The files for TLS between nodes.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TlsFiles {
    pub(crate) authority: PathBuf,
    pub(crate) certificate: PathBuf,
    pub(crate) key: PathBuf,
}

/// A parser for only the settings, used for values from the environment and the file.
#[derive(Debug, Parser)]
#[command(no_binary_name = true, disable_help_flag = true, disable_version_flag = true)]
struct SettingsParser {
    #[command(flatten)]
    settings: Settings,
}

/// Merges the flags, the environment and the settings file that either of them names.
///
/// # Errors
/// Returns a message for the operator that names the source, the setting and the problem.
pub(crate) fn from_sources(
    flags: Settings,
    config: Option<&Path>,
    environment: impl Iterator<Item = (OsString, OsString)>,
) -> Result<NodeSettings, String> {
    let (environment, named) = environment::read(environment)?;
    let config = config.or(named.as_deref());
    config.map_or(Ok(()), environment::check_file)?;
    let place = config.map_or(String::new(), printable);
    let file = config.map_or(Ok(Settings::default()), file::read);
    let file = file.map_err(|why| format!("{place}: {why}"))?;
    let dirs = [
        ("--dir", &flags.dir),
        ("environment, HARDLOG_KV_DIR", &environment.dir),
        (&format!("{place}: dir"), &file.dir),
    ];
    // Validate only the directory that takes precedence.
    if let Some((place, dir)) = dirs.iter().find_map(|(place, dir)| Some((place, dir.as_ref()?))) {
        values::directory(dir).map_err(|why| format!("{place}: {why}"))?;
    }
    flags.or(environment).or(file).complete()
}

impl NodeSettings {
    /// Returns the addresses with which the node starts.
    pub(crate) fn addresses(&self) -> own_address::Addresses<'_> {
        own_address::Addresses {
            hosts: &self.hosts,
            peers: &self.peers,
            client_listener: self.listen.ip(),
            raft_listener: self.raft_listen.ip(),
        }
    }

    /// The maximum command size. Its sum with [`Self::unsaved_bytes_max`] and
    /// [`Self::append_bytes_max`] must fit in a batch, which is limited to half a segment and to 32
    /// MiB.
    pub(crate) fn command_bytes_max(&self) -> u64 {
        (self.segment_bytes / 4).min(COMMAND_MAX as u64)
    }

    /// The maximum size of the writes that are not yet saved to the log.
    pub(crate) fn unsaved_bytes_max(&self) -> u64 {
        (self.segment_bytes / 16 * 3).min(u64::from(WRITES_KIB_MAX) << 10)
    }

    /// The maximum size of the entries in one append message.
    pub(crate) fn append_bytes_max(&self) -> u64 {
        (self.segment_bytes / 64).min(1 << 20)
    }
}

impl Settings {
    /// Fills unset fields from `other`.
    fn or(self, other: Self) -> Self {
        Self {
            id: self.id.or(other.id),
            dir: self.dir.or(other.dir),
            peers: self.peers.or(other.peers),
            listen: self.listen.or(other.listen),
            raft_listen: self.raft_listen.or(other.raft_listen),
            http: self.http.or(other.http),
            cluster: self.cluster.or(other.cluster),
            create: self.create.or(other.create),
            join: self.join.or(other.join),
            abstain: self.abstain.or(other.abstain),
            heal: self.heal.or(other.heal),
            max_clients: self.max_clients.or(other.max_clients),
            client_memory: self.client_memory.or(other.client_memory),
            client_timeout: self.client_timeout.or(other.client_timeout),
            max_data: self.max_data.or(other.max_data),
            snapshot_every: self.snapshot_every.or(other.snapshot_every),
            keep_behind: self.keep_behind.or(other.keep_behind),
            keep_behind_size: self.keep_behind_size.or(other.keep_behind_size),
            catch_up_size: self.catch_up_size.or(other.catch_up_size),
            maybe_lost_grace: self.maybe_lost_grace.or(other.maybe_lost_grace),
            slow_leader_transfer: self.slow_leader_transfer.or(other.slow_leader_transfer),
            segment: self.segment.or(other.segment),
            tick: self.tick.or(other.tick),
            lease_drift: self.lease_drift.or(other.lease_drift),
            stop_timeout: self.stop_timeout.or(other.stop_timeout),
            tls_authority: self.tls_authority.or(other.tls_authority),
            tls_certificate: self.tls_certificate.or(other.tls_certificate),
            tls_key: self.tls_key.or(other.tls_key),
            log_level: self.log_level.or(other.log_level),
            trace: self.trace.or(other.trace),
            insecure: self.insecure.or(other.insecure),
            insecure_http: self.insecure_http.or(other.insecure_http),
            access: self.access.or(other.access),
            key_files: self.key_files.or(other.key_files),
            drop_safeguards: self.drop_safeguards.or(other.drop_safeguards),
            compression: self.compression.or(other.compression),
        }
    }

    fn policy(&self) -> Policy {
        let mut policy = Policy::default();
        if let Some(grace) = self.maybe_lost_grace {
            policy.maybe_lost_grace = (grace < Duration::MAX).then_some(grace);
        }
        policy.catch_up_bytes_max = self.catch_up_size.map(|mib| mib << 20);
        policy.slow_leader_transfer = self.slow_leader_transfer.unwrap_or(true);
        policy
    }

    fn complete(self) -> Result<NodeSettings, String> {
        let policy = self.policy();
        let missing = |name: &str| {
            let variable = name.to_uppercase();
            format!("{name} is not set: use --{name}, HARDLOG_KV_{variable} or the config file")
        };
        let id = self.id.ok_or_else(|| missing("id"))?;
        let hosts = self.peers.ok_or_else(|| missing("peers"))?;
        let unnamed = || format!("peers does not include node {id}");
        hosts.get(id).ok_or_else(unnamed)?;
        let dir = self.dir.ok_or_else(|| missing("dir"))?;
        // Resolve host names after the cheap checks, because it can be slow.
        let listens_at_name = self.listen.is_none() || self.raft_listen.is_none();
        let peers = own_address::look_up(&hosts, id, listens_at_name)?;
        let member = peers.get(id).ok_or_else(unnamed)?;
        let usual = Bounds::default();
        let bytes = |mib: u64| usize::try_from(mib << 20).unwrap_or(usize::MAX);
        let bounds = Bounds {
            client_memory: self.client_memory.map_or(usual.client_memory, bytes),
            stall_max: self.client_timeout.map_or(usual.stall_max, Duration::from_secs),
            data_max: self.max_data.map_or(usual.data_max, |mib| mib << 20),
        };
        let settings = NodeSettings {
            bounds,
            policy,
            id,
            dir,
            listen: self.listen.unwrap_or(member.client()),
            raft_listen: self.raft_listen.unwrap_or(member.raft()),
            http: self.http,
            cluster: self.cluster.unwrap_or(0),
            create: self.create.unwrap_or(false),
            join: self.join.unwrap_or(false),
            abstain: self.abstain.unwrap_or(false),
            heal: self.heal.unwrap_or(true),
            clients_max: self
                .max_clients
                .map_or(CLIENTS_MAX, |max| usize::try_from(max).unwrap_or(usize::MAX)),
            snapshot_every_bytes: self
                .snapshot_every
                .map_or(NodeConfig::SNAPSHOT_AUTO, |mib| mib << 20),
            keep_behind: self.keep_behind.unwrap_or(10_000),
            keep_behind_bytes: self.keep_behind_size.map(|mib| mib << 20),
            segment_bytes: self.segment.map_or(SEGMENT_BYTES, |mib| mib << 20),
            tick: Duration::from_millis(self.tick.unwrap_or(40)),
            lease_drift_percent: self.lease_drift,
            stop_timeout: Duration::from_secs(self.stop_timeout.unwrap_or(3)),
            tls: tls_files([self.tls_authority, self.tls_certificate, self.tls_key])?,
            log_level: self.log_level.unwrap_or(Level::INFO),
            trace: self.trace,
            insecure: self.insecure.unwrap_or(false),
            insecure_http: self.insecure_http.unwrap_or(false),
            access: self.access,
            key_files: self.key_files,
            drop_safeguards: self.drop_safeguards.unwrap_or_default(),
            compression: self.compression.unwrap_or(false),
            hosts,
            peers,
        };
        settings.access.identity()?;
        settings.check_exposure()?;
        Ok(settings)
    }
}

/// Checks that the authority, the certificate and the key are all set or all unset.
fn tls_files(files: [Option<PathBuf>; 3]) -> Result<Option<TlsFiles>, String> {
    match files {
        [None, None, None] => Ok(None),
        [Some(authority), Some(certificate), Some(key)] => {
            Ok(Some(TlsFiles { authority, certificate, key }))
        }
        _ => Err("set all of tls-authority, tls-certificate and tls-key".into()),
    }
}

/// Parses one setting from the environment or the file as if it were a flag.
fn parse(name: &str, value: impl AsRef<OsStr>) -> Result<Settings, String> {
    // Reject other characters, so that a name cannot be parsed as a different argument.
    if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-') {
        let usual = name.to_lowercase().replace('_', "-");
        let known =
            SettingsParser::command().get_arguments().any(|known| known.get_long() == Some(&usual));
        let hint = if known { format!("; did you mean {usual}?") } else { String::new() };
        return Err(format!("unknown setting {name:?}{hint}"));
    }
    if matches!(name.trim_start_matches("previous-"), "password" | "admin-password") {
        return Err(format!("{name} cannot be set here: put it in a file, and set {name}-file"));
    }
    if name == "encryption-key" || name == "previous-encryption-key" {
        return Err(format!("{name} cannot be set: put the key in a file, and set {name}-file"));
    }
    let flag: OsString = [format!("--{name}=").as_ref(), value.as_ref()].into_iter().collect();
    let parsed = SettingsParser::try_parse_from([&flag]);
    parsed.map(|parsed| parsed.settings).map_err(|error| {
        // The report continues with advice for a command line.
        let report = error.to_string();
        let first = report.lines().next().unwrap_or_default();
        let first = first.strip_prefix("error: ").unwrap_or(first);
        match std::error::Error::source(&error) {
            // The first line then ends within the quoted value.
            Some(cause) if flag.as_encoded_bytes().contains(&b'\n') => {
                format!("{first}…' for '--{name}': {cause}")
            }
            _ => first.to_owned(),
        }
    })
}

#[cfg(test)]
mod tests;
