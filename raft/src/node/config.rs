//! The settings that a node is started with, and their defaults.

use std::{
    collections::BTreeMap,
    net::{SocketAddr, TcpListener},
    path::PathBuf,
    sync::Arc,
};

use crate::{config::Config, message::NodeId, trace::Tracer, transport::Security};

/// Everything that a node is started with. [`NodeConfig::new`] fills in defaults.
#[derive(Debug)]
pub struct NodeConfig {
    /// The node's id, above 0. It must never be reused for another node.
    pub id: NodeId,
    /// The cluster; nodes of different clusters refuse each other.
    pub cluster: u64,
    /// The addresses of all nodes of the cluster, itself among them.
    ///
    /// If none of them matches the address stored in the log, the node may be a copy. It then dials
    /// only these addresses, until the log holds a current address for every member.
    pub peers: BTreeMap<NodeId, SocketAddr>,
    /// The directory of its log. The node stays in it if the working directory or a link in this
    /// path changes after the start.
    pub dir: PathBuf,
    /// The Raft settings.
    pub raft: Config,
    /// The log's options. `create_if_missing` has the effect of [`NodeConfig::first_start`].
    ///
    /// Each node chooses compression and encryption keys for its own log. Nodes exchange plaintext,
    /// so set [`NodeConfig::security`] if the log is encrypted.
    pub log: hardlog::Options,
    /// Bytes of entries after which a snapshot is taken, or [`NodeConfig::SNAPSHOT_AUTO`]. Segments
    /// that these entries have filled count with their length on disk, if that is more.
    pub snapshot_every_bytes: u64,
    /// How many entries to retain although a snapshot covers them, so that slightly lagging
    /// followers do not need the snapshot.
    pub keep_behind: u64,
    /// The socket to listen on. If `None`, the node binds its own address in `peers`.
    pub listener: Option<TcpListener>,
    /// Receives the node's trace events. [`Tracer::off`] disables tracing.
    pub tracer: Tracer,
    /// Secures the connections between nodes, for example `Tls` with the `tls` feature. Without it,
    /// only loopback addresses are allowed unless [`Config::insecure`] is set.
    pub security: Option<Arc<dyn Security>>,
}

impl NodeConfig {
    /// The default of [`NodeConfig::snapshot_every_bytes`]: twice the size of the latest snapshot,
    /// and at least 64 MiB. Write amplification then stays constant as the state grows.
    pub const SNAPSHOT_AUTO: u64 = u64::MAX - 1;

    /// Production defaults for node `id` of `cluster`, whose log is in `dir`. `peers` lists all
    /// nodes, including this one.
    ///
    /// The log must exist already, unless [`NodeConfig::first_start`] is set.
    #[must_use]
    pub fn new(
        id: NodeId,
        cluster: u64,
        peers: impl IntoIterator<Item = (NodeId, SocketAddr)>,
        dir: impl Into<PathBuf>,
    ) -> Self {
        Self {
            id,
            cluster,
            peers: peers.into_iter().collect(),
            dir: dir.into(),
            raft: Config::production(),
            log: hardlog::Options::new(),
            snapshot_every_bytes: Self::SNAPSHOT_AUTO,
            keep_behind: 10_000,
            listener: None,
            tracer: Tracer::off(),
            security: None,
        }
    }

    /// Whether to create the log. Pass `true` only when an operator initialises the node, never
    /// because the directory is missing: a node that lost its log could vote twice in one term.
    ///
    /// The start fails with [`Error::UsedLog`](crate::Error::UsedLog) once the log has a term or an
    /// entry, so the setting cannot stay on. Until then, a first start can be repeated.
    #[must_use]
    pub fn first_start(mut self, first_start: bool) -> Self {
        self.log = self.log.create_if_missing(first_start);
        self
    }

    /// Makes a new node wait until a running cluster adds it, instead of forming a cluster with
    /// its peers. Has no effect after the first start.
    #[must_use]
    pub fn joining(mut self) -> Self {
        self.raft.joining = true;
        self
    }
}
