//! Metrics, named after etcd's if etcd has an equivalent. Without the `metrics` feature, every
//! function here does nothing. Metrics never contain payloads.
//!
//! | metric | unit |
//! |---|---|
//! | `raft_wal_fsync_duration_seconds` | histogram; buckets [`FSYNC_BUCKETS`] suit it |
//! | `raft_wal_rotate_duration_seconds` | histogram |
//! | `raft_wal_batches_total`, `raft_wal_written_bytes_total` | counters |
//! | `raft_wal_sync_failures_total`, `raft_wal_background_failures_total` | counters |
//! | `raft_wal_scrubbed_bytes_total`, `raft_wal_damaged_batches_total` | counters |
//! | `raft_wal_oldest_unverified_seconds` | gauge: age of the oldest byte not scrubbed yet |
//! | `raft_wal_oldest_pending_io_seconds` | gauge: age of the oldest write or sync in progress |
//! | `raft_wal_files_reused_total` | counter: recycled segment files |
//! | `raft_wal_recovery_duration_seconds` | histogram |
//! | `raft_wal_recovery_dropped_bytes_total` | counter: bytes that recovery discarded |

#![cfg_attr(not(feature = "metrics"), expect(unused_variables, reason = "nothing is recorded"))]

use std::time::Duration;

pub(crate) const FSYNC_DURATION: &str = "raft_wal_fsync_duration_seconds";
pub(crate) const ROTATE_DURATION: &str = "raft_wal_rotate_duration_seconds";
pub(crate) const RECOVERY_DURATION: &str = "raft_wal_recovery_duration_seconds";
pub(crate) const BATCHES: &str = "raft_wal_batches_total";
pub(crate) const WRITTEN_BYTES: &str = "raft_wal_written_bytes_total";
pub(crate) const SYNC_FAILURES: &str = "raft_wal_sync_failures_total";
pub(crate) const BACKGROUND_FAILURES: &str = "raft_wal_background_failures_total";
pub(crate) const SCRUBBED_BYTES: &str = "raft_wal_scrubbed_bytes_total";
pub(crate) const DAMAGED_BATCHES: &str = "raft_wal_damaged_batches_total";
pub(crate) const FILES_REUSED: &str = "raft_wal_files_reused_total";
pub(crate) const DROPPED_BYTES: &str = "raft_wal_recovery_dropped_bytes_total";
pub(crate) const OLDEST_UNVERIFIED: &str = "raft_wal_oldest_unverified_seconds";
pub(crate) const OLDEST_PENDING_IO: &str = "raft_wal_oldest_pending_io_seconds";

/// Upper bounds in seconds that suit fsync latency: 16 µs doubling up to 8 s.
pub const FSYNC_BUCKETS: [f64; 20] = [
    0.000_016, 0.000_032, 0.000_064, 0.000_128, 0.000_256, 0.000_512, 0.001_024, 0.002_048,
    0.004_096, 0.008_192, 0.016_384, 0.032_768, 0.065_536, 0.131_072, 0.262_144, 0.524_288,
    1.048_576, 2.097_152, 4.194_304, 8.388_608,
];

/// Registers each metric's help text and unit, and exports every counter as 0, so that its first
/// event shows as an increase. Call it once, after installing a recorder and before opening a log.
#[cfg(feature = "metrics")]
pub fn describe() {
    use metrics::{Unit, describe_counter, describe_gauge, describe_histogram};

    let histograms = [
        (FSYNC_DURATION, "Duration of each sync of the log's batches."),
        (ROTATE_DURATION, "Time to rotate to a new segment file."),
        (RECOVERY_DURATION, "Time to open the log."),
    ];
    for (name, text) in histograms {
        describe_histogram!(name, Unit::Seconds, text);
    }
    let counters = [
        (BATCHES, Unit::Count, "Batches written to the log."),
        (WRITTEN_BYTES, Unit::Bytes, "Bytes of batches written to the log."),
        (SYNC_FAILURES, Unit::Count, "Syncs of the log that failed."),
        (BACKGROUND_FAILURES, Unit::Count, "Background tasks that failed."),
        (SCRUBBED_BYTES, Unit::Bytes, "Bytes that the scrubber has read."),
        (DAMAGED_BATCHES, Unit::Count, "Damaged entries found."),
        (FILES_REUSED, Unit::Count, "Trimmed segment files that were recycled."),
        (DROPPED_BYTES, Unit::Bytes, "Bytes after the last valid batch that recovery discarded."),
    ];
    for (name, unit, text) in counters {
        describe_counter!(name, unit, text);
        count(name, 0);
    }
    let age = "Age of the oldest byte of the log that was not scrubbed since it was written.";
    describe_gauge!(OLDEST_UNVERIFIED, Unit::Seconds, age);
    let age = "Age of the oldest write or sync that is still in progress; 0 if there is none.";
    describe_gauge!(OLDEST_PENDING_IO, Unit::Seconds, age);
}

/// Sets a gauge.
pub(crate) fn set(name: &'static str, age: Duration) {
    #[cfg(feature = "metrics")]
    metrics::gauge!(name).set(age.as_secs_f64());
}

/// Increases a counter.
pub(crate) fn count(name: &'static str, by: u64) {
    #[cfg(feature = "metrics")]
    metrics::counter!(name).increment(by);
}

/// Adds a value to a histogram.
pub(crate) fn record(name: &'static str, took: Duration) {
    #[cfg(feature = "metrics")]
    metrics::histogram!(name).record(took.as_secs_f64());
}
