//! Command-line arguments.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};

use crate::settings::{KeyFiles, Secret, Settings, values};

/// A replicated key-value server that speaks RESP, the protocol of Redis.
#[derive(Debug, Parser)]
#[command(version, propagate_version = true, after_help = first_steps())]
pub(crate) struct Arguments {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a cluster of nodes on this machine until Ctrl-C
    Cluster(ClusterArgs),
    /// Run one node
    Serve(Box<ServeArgs>),
    /// Send one command to the leader of a cluster
    Client(ClientArgs),
    /// Run a ten-second demonstration of failover and log repair
    Demo(DemoArgs),
    /// Force a single-node cluster after permanent loss of quorum (may lose committed writes)
    Rescue(RescueArgs),
    /// Create a new cluster, with a new identity, from the backup of one node
    Restore(RestoreArgs),
}

#[derive(Debug, Args)]
pub(crate) struct ClusterArgs {
    /// Number of nodes; use an odd one
    #[arg(long, default_value_t = 3, value_parser = nodes)]
    pub(crate) nodes: usize,
    /// Directory for the data of all nodes; existing data is reused
    #[arg(long)]
    pub(crate) dir: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct ServeArgs {
    /// TOML settings file, also set by HARDLOG_KV_CONFIG. Its keys are the flag names without the
    /// leading dashes. Flags override environment variables (such as HARDLOG_KV_MAX_CLIENTS), which
    /// override the file
    #[arg(long)]
    pub(crate) config: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) settings: Settings,
    /// Stop when standard input is closed, so that the node does not outlive its parent
    #[arg(long, hide = true)]
    pub(crate) stop_with_stdin: bool,
    /// Serve reads without confirming leadership: a deliberate bug that the linearizability tests
    /// must detect
    #[arg(long, hide = true)]
    pub(crate) break_reads_for_tests: bool,
}

#[derive(Debug, Args)]
pub(crate) struct ClientArgs {
    /// Nodes to contact first: HOST:PORT,HOST:PORT,…
    #[arg(long)]
    pub(crate) connect: String,
    /// Seconds to wait for a leader and its reply; 0 tries one node once
    #[arg(long, default_value_t = 5.0, value_parser = seconds)]
    pub(crate) patience: f64,
    /// User to authenticate as; changing the cluster may need admin [default: default]
    #[arg(long, value_parser = ["default", "admin"])]
    pub(crate) user: Option<String>,
    /// File with that user's password. Without it, the password is taken from HARDLOG_KV_PASSWORD,
    /// or for admin from HARDLOG_KV_ADMIN_PASSWORD
    #[arg(long, value_name = "FILE")]
    pub(crate) password_file: Option<Secret>,
    /// Connect with TLS, and trust the CA certificates in this PEM file
    #[arg(long, value_name = "FILE")]
    pub(crate) tls_authority: Option<PathBuf>,
    /// Client certificate in PEM format, for nodes that require one
    #[arg(long, value_name = "FILE", requires_all = ["tls_authority", "tls_key"])]
    pub(crate) tls_certificate: Option<PathBuf>,
    /// Private key of that certificate, in PEM format
    #[arg(long, value_name = "FILE", requires = "tls_certificate")]
    pub(crate) tls_key: Option<PathBuf>,
    /// Name that every node's certificate must have [default: the node's IP address]
    #[arg(long, value_name = "NAME", requires = "tls_authority")]
    pub(crate) tls_name: Option<String>,
    /// The command and its arguments, such as: SET key value
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    pub(crate) command: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct DemoArgs {
    /// Data directory, which must be missing or empty and is kept afterward [default: a temporary
    /// directory]
    #[arg(long)]
    pub(crate) dir: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct RescueArgs {
    /// Directory of the surviving node, which must be stopped
    #[arg(long)]
    pub(crate) dir: PathBuf,
    /// Apply the change. Without this flag, only print the plan
    #[arg(long)]
    pub(crate) yes: bool,
    #[command(flatten)]
    pub(crate) key_files: KeyFiles,
}

#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    /// A backup made by `wal-tool backup`, or the directory of a stopped node. It is only read
    #[arg(long, value_name = "BACKUP")]
    pub(crate) from: PathBuf,
    /// Directory for the first node of the new cluster; missing or empty
    #[arg(long)]
    pub(crate) dir: PathBuf,
    /// Restore the state as of this log index, inclusive [default: the last entry of the backup]
    #[arg(long, value_parser = values::count)]
    pub(crate) index: Option<u64>,
    /// Id of the new node
    #[arg(long, default_value_t = 1, value_parser = values::count)]
    pub(crate) id: u64,
    /// Id of the new cluster, in hexadecimal; must differ from the original's [default: random]
    #[arg(long, value_parser = values::hexadecimal)]
    pub(crate) cluster: Option<u64>,
    #[command(flatten)]
    pub(crate) key_files: KeyFiles,
    /// Refuse a backup that is not encrypted, and that the key therefore does not authenticate
    #[arg(long)]
    pub(crate) require_encrypted: bool,
    /// Compress the entries of the new log [default: only if the backup's mode is compressed]
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = values::boolean)]
    pub(crate) compression: Option<bool>,
}

fn first_steps() -> String {
    let program = crate::program();
    format!(
        "To get started, run three nodes on this machine and print their addresses:\n  \
         {program} cluster --nodes 3 --dir data"
    )
}

fn seconds(text: &str) -> Result<f64, String> {
    let number = text.trim().trim_end_matches('s').trim_end();
    let seconds = number.parse().ok().filter(|seconds: &f64| !seconds.is_nan());
    seconds.ok_or_else(|| "expected seconds, such as 5, 0.5 or 5s".to_owned())
}

fn nodes(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(count @ 1..=9) => Ok(count),
        _ => Err("expected 1 to 9 nodes".to_owned()),
    }
}
