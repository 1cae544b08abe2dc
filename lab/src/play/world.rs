//! The [`World`] trait: the interface to a cluster, whether simulated or made of real processes.
//!
//! ```text
//!   interpreter ─▶ World ─┬─▶ simulated: real nodes in one process, simulated time and I/O
//!                         └─▶ real: one process per node, on this machine
//! ```
//! `interpreter` calls this interface, and `show` and `screen` display the returned [`View`]s. Node
//! indexes start at 0 here, but at 1 in all user input and output.
//!
//! INVARIANT: if an implementation does not support an operation, its error names one that does.

use hardlog_raft::trace::Role;

/// An operation on a single node. Each variant corresponds to the command of the same name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Disconnect,
    Reconnect,
    Crash,
    /// Cuts the power, so that unsynced data may be lost.
    Power,
    Restart,
    Remove,
    /// Stops the node and damages its last write, as a power cut can.
    Tear,
    /// Makes the node's disk full.
    Fill,
    /// Stalls the disk's syncs, or suspends the process of a real node.
    Hang,
    /// Undoes `Fill` and `Hang`. It does not repair corruption.
    Mend,
    Elect,
    Transfer,
}

/// The observable state of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct View {
    /// The Raft role.
    pub(super) role: Role,
    /// The current term.
    pub(super) term: u64,
    /// The first and last index of the log. If the log is empty, the last is less than the first.
    pub(super) index_range: (u64, u64),
    /// The commit index.
    pub(super) commit: u64,
    /// The last applied index.
    pub(super) applied: u64,
    /// The last durable index, if known.
    pub(super) durable: Option<u64>,
    /// The index of the newest snapshot, or 0 if there is none.
    pub(super) snapshot: u64,
    /// The index and term of the last entries.
    pub(super) entries: Vec<(u64, u64)>,
    /// The number of each segment file, and its size in bytes if known.
    pub(super) files: Vec<(u64, Option<u64>)>,
    /// The recovery verdict of the last start, and optional details.
    pub(super) verdict: (String, Option<String>),
    /// Descriptions of the faults that currently affect the node, such as `disconnected`.
    pub(super) faults: Vec<String>,
}

impl View {
    /// Returns the view of a node that is not running.
    pub(super) fn down(verdict: (String, Option<String>)) -> Self {
        Self {
            role: Role::Down,
            term: 0,
            index_range: (1, 0),
            commit: 0,
            applied: 0,
            durable: None,
            snapshot: 0,
            entries: Vec::new(),
            files: Vec::new(),
            verdict,
            faults: Vec::new(),
        }
    }
}

/// The arguments of the `create` command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct CreateArgs {
    pub(super) size: usize,
    pub(super) seed: Option<u64>,
    /// Whether to use `Config::classic` instead of `Config::production`.
    pub(super) classic: bool,
    /// The number of log bytes between snapshots.
    pub(super) snapshot: Option<u64>,
}

/// A cluster that `play` controls. Errors are messages for the user.
pub(super) trait World {
    /// Returns the number of nodes.
    fn size(&self) -> usize;
    /// Returns the microseconds since the cluster was created.
    fn micros(&self) -> u64;
    /// Returns the current state of every node. [`View::entries`] may be empty unless `entries` is
    /// set, because filling it can require disk reads.
    fn views(&mut self, entries: bool) -> Vec<View>;
    /// Returns the leader with the highest term.
    fn leader(&mut self) -> Option<usize>;
    /// Lets the cluster run for `micros` microseconds.
    fn run_for(&mut self, micros: u64) -> Result<(), String>;
    /// Sets the timeout for requests, in microseconds.
    fn set_timeout(&mut self, micros: u64);
    /// Writes a key through `node`, or through the leader by default. Returns the text to print.
    fn set(&mut self, key: &str, value: &str, node: Option<usize>) -> Result<String, String>;
    /// Performs a linearizable read through `node`, or through the leader by default.
    fn get(&mut self, key: &str, node: Option<usize>) -> Result<Option<String>, String>;
    /// Applies an action to a node. Returns the text to print.
    fn apply(&mut self, action: Action, node: usize) -> Result<String, String>;
    /// Flips one bit of an entry on a node's disk.
    fn rot(&mut self, node: usize, index: u64) -> Result<String, String>;
    /// Starts a node with the next ID and adds it to the cluster.
    fn add(&mut self) -> Result<String, String>;
    /// Partitions the network into `groups`. A node that is in no group is isolated.
    fn partition(&mut self, groups: &[Vec<usize>]) -> Result<(), String>;
    /// Removes the partition.
    fn heal(&mut self) -> Result<(), String>;
    /// Records a comment in the trace.
    fn note(&self, comment: &str);
    /// Returns the trace recorded so far.
    fn trace(&self) -> Result<Vec<u8>, String>;
    /// Returns the trace lines recorded since the previous call, on a best-effort basis.
    fn new_events(&mut self) -> Vec<u8>;
    /// Shuts the cluster down.
    fn end(self: Box<Self>) -> Result<(), String>;
}
