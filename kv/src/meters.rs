//! The server's metrics. Their names are a stable API and follow etcd's where there is an
//! equivalent. The prefix is `raft_` for the replicated log and `kv_` for the service.
//!
//! | metric | kind | etcd's name |
//! |---|---|---|
//! | `raft_server_has_leader`, `raft_server_is_leader` | gauge | `etcd_server_…` |
//! | `raft_server_leader_changes_seen_total` | counter | `etcd_server_…` |
//! | `raft_server_proposals_committed_total`, `…_applied_total` | counter: an index | `etcd_server_…` |
//! | `raft_server_proposals_pending` | gauge | `etcd_server_…` |
//! | `raft_server_proposals_failed_total` | counter | `etcd_server_…` |
//! | `raft_server_read_indexes_failed_total` | counter | `etcd_server_…` |
//! | `raft_server_term` | gauge | |
//! | `raft_server_voting_restricted` | gauge | |
//! | `raft_server_maybe_lost`, `…_awaited_voters`, `…_at_risk_from_index` | gauge | |
//! | `raft_server_catching_up`, `raft_server_disk_slow` | gauge | |
//! | `raft_server_write_block{cause="disk_full"}` and so on | gauge: 1 for the current cause | |
//! | `raft_log_first_index`, `raft_log_last_index`, `raft_snapshot_index` | gauge | |
//! | `raft_server_standing{standing="whole"}` and so on | gauge: 1 for the current recovery state | |
//! | `kv_request_duration_seconds{kind="write"}`, `{kind="read"}` | histogram | |
//! | `kv_client_memory_bytes`, `kv_memory_bytes` | gauge | |
//! | `kv_auth_failures_total` | counter | |
//! | `kv_certificate_expires_in_seconds{certificate="raft"}` and so on | gauge | |
//! | `kv_clients`, `kv_keys` | gauge | `etcd_debugging_mvcc_keys_total` |
//! | `kv_bytes` | gauge | `etcd_mvcc_db_total_size_in_use_in_bytes` |
//! | `process_cpu_seconds_total` | counter | the same |
//! | `process_resident_memory_bytes`, `process_open_fds` | gauge | the same |
//! | `raft_network_…`, more `raft_server_…`, `raft_snap_…` | | see `hardlog_raft::metrics` |
//! | `raft_wal_…` | | see `hardlog::metrics` |
//!
//! Metrics add no system calls to the request path. Handles are created once, and values that come
//! from the node's status are read at scrape time.

use std::{fmt::Write as _, sync::atomic::AtomicU64, time::Duration};

use hardlog_raft::status::WriteBlock;
use metrics::{Counter, Gauge, Histogram, Unit, counter, gauge, histogram};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};

use crate::{
    certificates::Certificates,
    replica::{Damage, Kind, Progress, RecoveryState, Role, Status},
};

/// Upper bounds in seconds for requests: 100 µs to 10 s.
const REQUEST_BUCKETS: [f64; 16] = [
    0.000_1, 0.000_2, 0.000_5, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0,
    10.0,
];

/// Renders this process's metrics in the Prometheus text format.
#[derive(Clone, Debug)]
pub struct Scrape {
    handle: PrometheusHandle,
}

impl Scrape {
    /// Installs the global metrics recorder. Call it once, before the node starts, and only if
    /// [`http::run`](crate::http::run) follows: nothing else frees the recorded samples.
    ///
    /// # Errors
    /// Fails if a recorder is already installed.
    pub fn install() -> Result<Self, String> {
        let describe_error = |error: &dyn std::fmt::Display| format!("metrics: {error}");
        let fsync = Matcher::Full("raft_wal_fsync_duration_seconds".to_owned());
        let others = Matcher::Suffix("_duration_seconds".to_owned());
        let handle = PrometheusBuilder::new()
            .set_buckets_for_metric(fsync, &hardlog::metrics::FSYNC_BUCKETS)
            .and_then(|builder| builder.set_buckets_for_metric(others, &REQUEST_BUCKETS))
            .map_err(|error| describe_error(&error))?
            .install_recorder()
            .map_err(|error| describe_error(&error))?;
        describe();
        hardlog::metrics::describe();
        hardlog_raft::metrics::describe();
        Ok(Self { handle })
    }

    /// Renders the current value of all metrics.
    #[expect(clippy::cast_precision_loss, reason = "a metric is a float; times stay below 2^53")]
    pub(crate) fn text(&self, stats: &Stats, certificates: &Certificates) -> String {
        for (purpose, left) in certificates.seconds_left() {
            gauge!(CERTIFICATE_EXPIRY, "certificate" => purpose.name()).set(left as f64);
        }
        let process = Process::read();
        stats.set(process.as_ref());
        let mut text = self.handle.render();
        if let Some(process) = process {
            // Written directly, because counters of the `metrics` crate cannot be fractional.
            let _ = write!(
                text,
                "# HELP {CPU} User and system CPU time of this process\n\
                 # TYPE {CPU} counter\n{CPU} {}\n",
                process.cpu_seconds
            );
        }
        text
    }

    /// Aggregates buffered samples to free their memory. Call it every few seconds.
    pub(crate) fn upkeep(&self) {
        self.handle.run_upkeep();
    }
}

/// Every recovery state. `raft_server_standing` has one series for each.
const RECOVERY_STATES: [RecoveryState; 5] = [
    RecoveryState::Whole,
    RecoveryState::Lacks,
    RecoveryState::Forgetful,
    RecoveryState::Patient,
    RecoveryState::Replace,
];

/// Every cause for which a node refuses writes. `raft_server_write_block` has one series for each.
const WRITE_BLOCKS: [WriteBlock; 5] = [
    WriteBlock::DiskFull,
    WriteBlock::Shortage,
    WriteBlock::NoCommit,
    WriteBlock::ApplyBacklog,
    WriteBlock::Overload,
];

const CERTIFICATE_EXPIRY: &str = "kv_certificate_expires_in_seconds";
const CPU: &str = "process_cpu_seconds_total";

/// The server's own metrics. A handle of the `metrics` crate cannot be read back, and does nothing
/// unless a recorder is installed. The counters that INFO reports are therefore atomics.
pub(crate) struct Meters {
    /// Connections received.
    pub(crate) connections: AtomicU64,
    /// Connections rejected, or closed before they authenticated, because of `max-clients`.
    pub(crate) rejected: AtomicU64,
    /// Requests received.
    pub(crate) commands: AtomicU64,
    writes: Histogram,
    reads: Histogram,
    pending: Gauge,
    writes_failed: Counter,
    reads_failed: Counter,
    leader_changes: Counter,
    auth_failures: Counter,
}

impl Meters {
    pub(crate) fn new() -> Self {
        Self {
            connections: AtomicU64::new(0),
            rejected: AtomicU64::new(0),
            commands: AtomicU64::new(0),
            writes: histogram!("kv_request_duration_seconds", "kind" => "write"),
            reads: histogram!("kv_request_duration_seconds", "kind" => "read"),
            pending: gauge!("raft_server_proposals_pending"),
            writes_failed: counter!("raft_server_proposals_failed_total"),
            reads_failed: counter!("raft_server_read_indexes_failed_total"),
            leader_changes: counter!("raft_server_leader_changes_seen_total"),
            auth_failures: counter!("kv_auth_failures_total"),
        }
    }

    /// Counts a write as pending until the returned guard is dropped.
    pub(crate) fn proposed(&self) -> Pending {
        self.pending.increment(1.0);
        Pending(self.pending.clone())
    }

    /// Records the latency of a successful request, or counts a failed one.
    pub(crate) fn answered(&self, kind: Kind, took: Duration, ok: bool) {
        let (durations, failed) = match kind {
            Kind::Write => (&self.writes, &self.writes_failed),
            Kind::Read => (&self.reads, &self.reads_failed),
        };
        if ok {
            durations.record(took.as_secs_f64());
        } else {
            failed.increment(1);
        }
    }

    pub(crate) fn auth_failed(&self) {
        self.auth_failures.increment(1);
    }

    pub(crate) fn leader_changed(&self) {
        self.leader_changes.increment(1);
    }
}

/// Values that are sampled only on demand.
pub(crate) struct Stats {
    pub(crate) status: Status,
    /// The node's recovery state and the data that it is missing.
    pub(crate) damage: Damage,
    /// The conditions that delay the node or its cluster.
    pub(crate) progress: Progress,
    /// Whether a disk operation has been pending for so long that the disk is considered stalled.
    pub(crate) disk_hangs: bool,
    /// The number of connected clients.
    pub(crate) clients: usize,
    /// The bytes reserved for large requests and replies.
    pub(crate) client_memory: usize,
    pub(crate) keys: usize,
    /// Bytes of keys and values.
    pub(crate) bytes: u64,
    /// `bytes` plus the estimated overhead per key.
    pub(crate) memory: u64,
}

impl Stats {
    #[expect(clippy::cast_precision_loss, reason = "a metric is a float; indexes stay below 2^53")]
    fn set(&self, process: Option<&Process>) {
        let status = &self.status;
        gauge!("raft_server_has_leader").set(f64::from(u8::from(status.leader.is_some())));
        gauge!("raft_server_is_leader").set(f64::from(u8::from(status.role == Role::Leader)));
        gauge!("raft_server_term").set(status.term as f64);
        counter!("raft_server_proposals_committed_total").absolute(status.commit);
        counter!("raft_server_proposals_applied_total").absolute(status.applied);
        gauge!("raft_log_first_index").set(status.first as f64);
        gauge!("raft_log_last_index").set(status.last as f64);
        gauge!("raft_snapshot_index").set(status.snapshot as f64);
        for standing in RECOVERY_STATES {
            let is_current = f64::from(u8::from(standing == self.damage.standing));
            gauge!("raft_server_standing", "standing" => standing.name()).set(is_current);
        }
        let progress = &self.progress;
        let is_restricted = progress.voting_restriction.is_some();
        gauge!("raft_server_voting_restricted").set(f64::from(is_restricted));
        gauge!("raft_server_maybe_lost").set(f64::from(progress.maybe_lost.is_some()));
        gauge!("raft_server_awaited_voters").set(progress.awaited_voters.len() as f64);
        gauge!("raft_server_at_risk_from_index").set(progress.at_risk_from.unwrap_or(0) as f64);
        gauge!("raft_server_catching_up").set(f64::from(progress.catching_up));
        gauge!("raft_server_disk_slow").set(f64::from(progress.disk_slow));
        for block in WRITE_BLOCKS {
            let is_current = f64::from(progress.write_block == Some(block));
            gauge!("raft_server_write_block", "cause" => block.name()).set(is_current);
        }
        // The Raft thread also sets this gauge, but cannot do so while it is blocked in a write.
        gauge!("raft_server_disk_hangs").set(f64::from(self.disk_hangs));
        gauge!("kv_clients").set(self.clients as f64);
        gauge!("kv_client_memory_bytes").set(self.client_memory as f64);
        gauge!("kv_keys").set(self.keys as f64);
        gauge!("kv_bytes").set(self.bytes as f64);
        gauge!("kv_memory_bytes").set(self.memory as f64);
        if let Some(process) = process {
            gauge!("process_resident_memory_bytes").set(process.resident_bytes as f64);
            gauge!("process_open_fds").set(process.open_files);
        }
    }
}

/// A guard that counts one write in the pending gauge.
pub(crate) struct Pending(Gauge);

impl Drop for Pending {
    fn drop(&mut self) {
        self.0.decrement(1.0);
    }
}

fn describe() {
    use metrics::{describe_counter, describe_gauge, describe_histogram};
    let gauges = [
        ("raft_server_has_leader", "Whether a leader is known: 1 or 0"),
        ("raft_server_is_leader", "Whether this node is the leader: 1 or 0"),
        ("raft_server_term", "The node's term"),
        ("raft_server_proposals_pending", "Client writes in flight"),
        ("raft_log_first_index", "First index of the log"),
        ("raft_log_last_index", "Last index of the log"),
        ("raft_snapshot_index", "Index of the newest snapshot, 0 without one"),
        ("raft_server_standing", "1 for the node's current recovery state, 0 for the others"),
        ("raft_server_voting_restricted", "Whether a loss restricts this node's votes: 1 or 0"),
        ("raft_server_maybe_lost", "Whether a torn write may have lost entries here: 1 or 0"),
        ("raft_server_awaited_voters", "Voters that an election is waiting for"),
        ("raft_server_at_risk_from_index", "First index at risk after a grace period ended, or 0"),
        ("raft_server_catching_up", "Whether this node is far behind its leader: 1 or 0"),
        ("raft_server_disk_slow", "Whether syncs take at least an election timeout: 1 or 0"),
        ("raft_server_write_block", "1 for the cause for which this node accepts no writes"),
        (CERTIFICATE_EXPIRY, "Seconds until a certificate in use expires; negative once it has"),
        ("kv_clients", "Connected clients"),
        ("kv_client_memory_bytes", "Memory used by large client requests and replies"),
        ("kv_keys", "Keys in the store"),
        ("kv_bytes", "Bytes of all keys and values"),
        ("kv_memory_bytes", "Estimated memory of all keys and values, including overhead"),
        ("process_resident_memory_bytes", "Resident set size of this process"),
        ("process_open_fds", "Files and sockets that this process has open"),
    ];
    for (name, text) in gauges {
        describe_gauge!(name, text);
    }
    let counters = [
        ("raft_server_proposals_committed_total", "Highest index known to be committed"),
        ("raft_server_proposals_applied_total", "Highest index applied to the store"),
        (
            "raft_server_proposals_failed_total",
            "Writes that were rejected or have an unknown outcome",
        ),
        ("raft_server_read_indexes_failed_total", "Reads that were rejected"),
        ("raft_server_leader_changes_seen_total", "Leader changes that this node has observed"),
        ("kv_auth_failures_total", "Authentication attempts with a wrong user or password"),
    ];
    for (name, text) in counters {
        describe_counter!(name, text);
    }
    describe_histogram!(
        "kv_request_duration_seconds",
        Unit::Seconds,
        "Time from the start of a request to its reply, excluding rejected requests"
    );
}

/// Process statistics from `/proc`, available only on Linux.
pub(crate) struct Process {
    cpu_seconds: f64,
    pub(crate) resident_bytes: u64,
    open_files: f64,
}

#[cfg(target_os = "linux")]
impl Process {
    /// The resident set size alone, which is cheaper to read.
    pub(crate) fn resident_bytes() -> Option<u64> {
        Some(procfs::process::Process::myself().ok()?.statm().ok()?.resident * procfs::page_size())
    }

    pub(crate) fn read() -> Option<Self> {
        let process = procfs::process::Process::myself().ok()?;
        Self::with_times(&process, &process.stat().ok()?)
    }

    #[expect(clippy::cast_precision_loss, reason = "a metric is a float; ticks stay below 2^53")]
    fn with_times(
        process: &procfs::process::Process,
        stat: &procfs::process::Stat,
    ) -> Option<Self> {
        Some(Self {
            cpu_seconds: (stat.utime + stat.stime) as f64 / procfs::ticks_per_second() as f64,
            resident_bytes: Self::resident_bytes()?,
            open_files: process.fd_count().ok()? as f64,
        })
    }
}

#[cfg(not(target_os = "linux"))]
impl Process {
    pub(crate) fn resident_bytes() -> Option<u64> {
        None
    }

    pub(crate) fn read() -> Option<Self> {
        None
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_still_reported_after_2_to_the_32_ticks() {
        let own = procfs::process::Process::myself().unwrap();
        let mut stat = own.stat().unwrap();
        stat.utime = 1 << 32;
        let process = Process::with_times(&own, &stat).unwrap();
        assert!(process.cpu_seconds > 4e6 && process.resident_bytes > 1 << 20);
    }
}
