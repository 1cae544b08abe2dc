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

use std::time::Duration;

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
        ("raft_wal_fsync_duration_seconds", "Duration of each sync of the log's batches."),
        ("raft_wal_rotate_duration_seconds", "Time to rotate to a new segment file."),
        ("raft_wal_recovery_duration_seconds", "Time to open the log."),
    ];
    for (name, text) in histograms {
        describe_histogram!(name, Unit::Seconds, text);
    }
    let counters = [
        ("raft_wal_batches_total", Unit::Count, "Batches written to the log."),
        ("raft_wal_written_bytes_total", Unit::Bytes, "Bytes of batches written to the log."),
        ("raft_wal_sync_failures_total", Unit::Count, "Syncs of the log that failed."),
        ("raft_wal_background_failures_total", Unit::Count, "Background tasks that failed."),
        ("raft_wal_scrubbed_bytes_total", Unit::Bytes, "Bytes that the scrubber has read."),
        ("raft_wal_damaged_batches_total", Unit::Count, "Damaged entries found."),
        ("raft_wal_files_reused_total", Unit::Count, "Trimmed segment files that were recycled."),
        (
            "raft_wal_recovery_dropped_bytes_total",
            Unit::Bytes,
            "Bytes after the last valid batch that recovery discarded.",
        ),
    ];
    for (name, unit, text) in counters {
        describe_counter!(name, unit, text);
        count(name, 0);
    }
    let age = "Age of the oldest byte of the log that was not scrubbed since it was written.";
    describe_gauge!("raft_wal_oldest_unverified_seconds", Unit::Seconds, age);
    let age = "Age of the oldest write or sync that is still in progress; 0 if there is none.";
    describe_gauge!("raft_wal_oldest_pending_io_seconds", Unit::Seconds, age);
}

pub(crate) fn batch_written(bytes: usize) {
    count("raft_wal_batches_total", 1);
    count("raft_wal_written_bytes_total", bytes as u64);
}

pub(crate) fn fsync(took: Duration) {
    record("raft_wal_fsync_duration_seconds", took);
}

pub(crate) fn rotated(took: Duration) {
    record("raft_wal_rotate_duration_seconds", took);
}

pub(crate) fn sync_failed() {
    count("raft_wal_sync_failures_total", 1);
}

pub(crate) fn background_failure() {
    count("raft_wal_background_failures_total", 1);
}

pub(crate) fn scrubbed(bytes: u64) {
    count("raft_wal_scrubbed_bytes_total", bytes);
}

pub(crate) fn damaged(batches: u64) {
    count("raft_wal_damaged_batches_total", batches);
}

pub(crate) fn file_reused() {
    count("raft_wal_files_reused_total", 1);
}

pub(crate) fn recovered(took: Duration, dropped: u64) {
    record("raft_wal_recovery_duration_seconds", took);
    count("raft_wal_recovery_dropped_bytes_total", dropped);
}

pub(crate) fn oldest_unverified(age: Duration) {
    set("raft_wal_oldest_unverified_seconds", age);
}

pub(crate) fn oldest_pending_io(age: Duration) {
    set("raft_wal_oldest_pending_io_seconds", age);
}

#[cfg(feature = "metrics")]
fn set(name: &'static str, age: Duration) {
    metrics::gauge!(name).set(age.as_secs_f64());
}

#[cfg(feature = "metrics")]
fn count(name: &'static str, by: u64) {
    metrics::counter!(name).increment(by);
}

#[cfg(feature = "metrics")]
fn record(name: &'static str, took: Duration) {
    metrics::histogram!(name).record(took.as_secs_f64());
}

#[cfg(not(feature = "metrics"))]
fn set(_: &'static str, _: Duration) {}

#[cfg(not(feature = "metrics"))]
fn count(_: &'static str, _: u64) {}

#[cfg(not(feature = "metrics"))]
fn record(_: &'static str, _: Duration) {}
