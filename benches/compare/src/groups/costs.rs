//! What hardlog's groups cost apart from their writes: heap, idle CPU time, listing one group's
//! snapshots, and backups.
//!
//! Each group has one snapshot file, and a backup syncs every file. On a disk those syncs dominate,
//! so use a tmpfs to see the cost of the code.

use std::{
    fs,
    io::Write,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use hardlog::{
    Batch, Entry, Groups, Log, Options,
    backup::{Earlier, backup, backup_since},
    fs::{Dir, disk::DiskFs},
};
use hardlog_benches::{data::Rng, disk, stats::Samples};

use super::plan::{LEN, Plan};
use crate::{os, store::Result, table::ResultTable};

/// The number of groups whose snapshots are listed in each round.
const LISTED_GROUPS: usize = 20;
/// The default of `Options::scrub_rate`, in bytes per second.
const SCRUB_RATE: u64 = 16 << 20;

/// Measures the heap of an idle store once, and its CPU time once per round.
///
/// # Errors
/// Returns any store or I/O error.
pub fn idle(plan: &Plan<'_>) -> Result<Vec<ResultTable>> {
    let (scratch, before) = (tempfile::tempdir_in(plan.dir)?, os::heap());
    let (groups, logs) = create(scratch.path(), plan.groups)?;
    // The store is idle only after the scrubber has verified the new segments.
    thread::sleep(plan.span + Duration::from_secs(disk::used(scratch.path())? / SCRUB_RATE));
    let cpu = (0..plan.rounds).map(|_| idle_percent(plan)).collect::<Result<_>>()?;
    let heap = os::heap().saturating_sub(before) as f64 / f64::from(1 << 20);
    drop(logs);
    groups.close()?;
    Ok(plan.table("idle", [("heap, MiB", vec![heap]), ("CPU, % of a core", cpu)]))
}

/// Measures snapshot listing and backups in a store with one snapshot per group.
///
/// # Errors
/// Returns any store or I/O error.
pub fn snapshots(plan: &Plan<'_>) -> Result<Vec<ResultTable>> {
    let scratch = tempfile::tempdir_in(plan.dir)?;
    let dir = scratch.path().join("store");
    let (groups, mut logs) = create(&dir, plan.groups)?;
    logs.iter_mut().try_for_each(snapshot)?;
    append_to_all(&mut logs)?;
    let list = (0..plan.rounds).map(|_| list_micros(&logs)).collect::<Result<_>>()?;
    drop(logs);
    groups.close()?;
    let (full, incremental) =
        (0..plan.rounds).map(|_| backups(plan, &dir)).collect::<Result<_>>()?;
    let rows = [
        ("snapshot list of one group, µs", list),
        ("full backup, ms", full),
        ("incremental backup, ms", incremental),
    ];
    Ok(plan.table("snapshots", rows))
}

/// Creates a store in which each group has one vote and one entry.
fn create(dir: &Path, count: u64) -> Result<(Groups, Vec<Log>)> {
    let groups = Groups::create(dir, Options::new())?;
    let mut logs = groups.add_all(0..count)?;
    for log in &mut logs {
        log.save_vote(1, 1)?;
    }
    append_to_all(&mut logs)?;
    Ok((groups, logs))
}

/// Appends one entry to every group and syncs.
fn append_to_all(logs: &mut [Log]) -> Result<()> {
    let mut rng = Rng(1);
    for log in &mut *logs {
        log.append(&[Entry::new(log.next_log_index(), 1, rng.bytes(LEN))])?;
    }
    Ok(logs.first().map_or(Ok(()), Log::sync)?)
}

/// Writes and marks a small snapshot, and trims the entries that it covers.
fn snapshot(log: &mut Log) -> Result<()> {
    let id = log.last_id().ok_or("the group has no entry")?;
    let mut writer = log.snapshots().begin(id, b"")?;
    writer.write_all(&[1; 100])?;
    log.write(Batch::new().mark_snapshot(writer.commit()?).trim_prefix(id.index + 1))?;
    Ok(())
}

fn idle_percent(plan: &Plan<'_>) -> Result<f64> {
    let before = os::cpu_time()?;
    thread::sleep(plan.span);
    Ok(100.0 * (os::cpu_time()? - before).div_duration_f64(plan.span))
}

fn list_micros(logs: &[Log]) -> Result<f64> {
    let mut samples = Samples::default();
    for log in logs.iter().step_by(logs.len().div_ceil(LISTED_GROUPS)) {
        let count = samples.time(|| log.snapshots().list())?.len();
        if count != 1 {
            return Err(format!("a group lists {count} snapshots instead of one").into());
        }
    }
    Ok(samples.percentile(0.5) / 1e3)
}

/// Returns the milliseconds for a full backup of `dir`, and for an incremental one based on it.
fn backups(plan: &Plan<'_>, dir: &Path) -> Result<(f64, f64)> {
    let scratch = tempfile::tempdir_in(plan.dir)?;
    let (first, second) = (scratch.path().join("full"), scratch.path().join("incremental"));
    let (from, earlier) = (DiskFs::new(dir), DiskFs::new(&first));
    let started = Instant::now();
    let files = backup(&from, &earlier, &mut |_| {})?.files;
    let full = started.elapsed();
    let link = |dir: Dir, name: &str| {
        fs::hard_link(first.join(dir.name()).join(name), second.join(dir.name()).join(name))
    };
    let earlier = Earlier { fs: &earlier, files: &files, link: &link };
    let started = Instant::now();
    let linked = backup_since(&from, &DiskFs::new(&second), Some(earlier), &mut |_| {})?.shared;
    let incremental = started.elapsed();
    if (linked as u64) < plan.groups {
        return Err(format!("the incremental backup linked only {linked} files").into());
    }
    Ok((full.as_secs_f64() * 1e3, incremental.as_secs_f64() * 1e3))
}
