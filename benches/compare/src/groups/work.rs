//! Multi-group workloads: commits, open after a kill, disk usage with lagging groups, and segment
//! rotation.
//!
//! In the commit workload, the stores and the raw baseline each run once per round, and each ratio
//! uses the baseline of the same round.

use std::{
    fs,
    path::Path,
    sync::{
        Mutex, TryLockError,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use hardlog_benches::{
    data::{Rng, child, kill, print_and_wait},
    disk,
    process::memory,
    queue::Queue,
    raw::RawFile,
    rounds::{RAW, Rounds, Schedule},
    table::time,
    trial::{Trial, median_of},
};

use super::{
    hardlog,
    store::{ALL, Kind, Store, named},
};
use crate::{
    store::{Result, Sync},
    table::{ResultTable, Row},
};

/// Internal flag for the child that fills a store. Arguments: store, groups, MiB, directory.
pub const FILL: &str = "--groups-fill";
/// Internal flag for the child that opens a store. It takes the same arguments as [`FILL`].
pub const OPEN: &str = "--groups-open";

/// The default payload size in bytes.
pub(super) const LEN: usize = 256;
/// The number of entries per append while filling a store.
const BATCH: usize = 16;
/// The total payload bytes that all groups retain after trimming.
const KEPT: u64 = 64 << 20;

/// The settings of a run.
#[derive(Clone, Copy, Debug)]
pub struct Plan<'a> {
    /// A directory on the file system to measure.
    pub dir: &'a Path,
    /// The number of groups.
    pub groups: u64,
    /// The number of committing threads. `None` runs the standard set of thread counts.
    pub threads: Option<usize>,
    /// The number of rounds. Results are medians over the rounds.
    pub rounds: usize,
    /// The most disturbed rounds that are repeated, if not the default.
    pub repeats_max: Option<usize>,
    /// How long each contender commits per round. Each store is purged once, halfway through. The
    /// default of ten seconds matches TiKV's purge interval.
    pub span: Duration,
    /// The MiB of payload for `opens` and `replay`, if not the default.
    pub mib: Option<u64>,
    /// Whether to use small sizes, as a smoke test.
    pub quick: bool,
}

impl Plan<'_> {
    /// Returns the schedule for a workload that has a raw baseline.
    #[must_use]
    pub fn schedule(&self) -> Schedule {
        Schedule { repeats_max: self.repeats_max, ..Schedule::new(self.rounds, self.span) }
    }
}

/// A store and the index range of each of its groups.
struct Logs {
    store: Box<dyn Store>,
    ranges: Vec<Mutex<IndexRange>>,
    /// The number of entries that a trim retains. A group is trimmed when it has twice as many.
    keep: u64,
    /// Groups with IDs below this number are never trimmed.
    laggards: u64,
    write_count: AtomicU64,
}

/// The half-open index range of a group's log.
struct IndexRange {
    first: u64,
    next: u64,
}

impl Logs {
    fn create(kind: &Kind, dir: &Path, groups: u64, kept: u64) -> Result<Self> {
        let dir = dir.join(kind.name);
        fs::create_dir_all(&dir)?;
        Ok(Self {
            store: (kind.open)(&dir, groups)?,
            ranges: (0..groups).map(|_| Mutex::new(IndexRange { first: 1, next: 1 })).collect(),
            keep: (kept / LEN as u64 / groups).max(1),
            laggards: 0,
            write_count: AtomicU64::new(0),
        })
    }

    /// Appends to a random group that no other thread is currently appending to.
    fn append(&self, payloads: &[Bytes], sync: Sync) -> Result<()> {
        loop {
            let number = self.write_count.fetch_add(1, Ordering::Relaxed);
            let group = Rng(number).next_u64() % self.ranges.len() as u64;
            let mut range = match self.ranges[usize::try_from(group)?].try_lock() {
                Ok(range) => range,
                Err(TryLockError::WouldBlock) => continue,
                Err(TryLockError::Poisoned(_)) => return Err("a benchmark thread panicked".into()),
            };
            self.store.append(group, range.next, payloads, sync)?;
            range.next += payloads.len() as u64;
            if range.next - range.first >= 2 * self.keep && group >= self.laggards {
                range.first = range.next - self.keep;
                self.store.trim(group, range.first)?;
            }
            return Ok(());
        }
    }

    fn fill(&self, bytes: u64, payloads: &[Bytes]) -> Result<()> {
        let writes = bytes / (payloads.len() * LEN) as u64;
        for write in 1..=writes {
            // Sync after each MiB, to imitate a busy process that syncs frequently.
            let sync =
                if write % ((1 << 20) / (BATCH * LEN) as u64) == 0 { Sync::Yes } else { Sync::No };
            self.append(payloads, sync)?;
        }
        Ok(())
    }

    /// Runs `work` while another thread purges the store once, after `pause`.
    fn purged<T>(&self, pause: Duration, work: impl FnOnce() -> T) -> Result<T> {
        thread::scope(|scope| {
            let purger = scope.spawn(move || {
                thread::sleep(pause);
                self.store.purge()
            });
            let done = work();
            purger.join().map_err(|_| "the purge thread panicked")?.map(|()| done)
        })
    }

    /// Returns the total payload bytes of all untrimmed entries.
    fn live(&self) -> Result<u64> {
        let mut entries = 0;
        for range in &self.ranges {
            let range = range.lock().map_err(|_| "a benchmark thread panicked")?;
            entries += range.next - range.first;
        }
        Ok(entries * LEN as u64)
    }
}

/// Measures commits per second: 256 B from 1, 8 and 64 threads, and 4 KiB from one thread.
///
/// # Errors
/// Returns any store or I/O error.
pub fn commits(plan: &Plan<'_>) -> Result<Vec<ResultTable>> {
    let scratch = tempfile::tempdir_in(plan.dir)?;
    let queue = Queue::new(RawFile::prepared(scratch.path()));
    let (kept, filled) = if plan.quick { (1 << 20, 4 << 20) } else { (KEPT, 256 << 20) };
    let mut all = Vec::new();
    for kind in ALL {
        let logs = Logs::create(kind, scratch.path(), plan.groups, kept)?;
        logs.fill(filled, &Rng(3).payloads(BATCH, LEN))?;
        logs.store.purge()?;
        all.push(logs);
    }
    let usual = vec![(1, LEN), (8, LEN), (64, LEN), (1, 4096)];
    let loads = plan.threads.map_or(usual, |threads| vec![(threads, LEN)]);
    let tables = loads.into_iter().map(|(threads, len)| {
        let payload = Rng(7).bytes(len);
        let rounds = plan.schedule().run(1 + all.len(), |contender| {
            let run = |commit: &(dyn Fn() -> Result<()> + std::marker::Sync)| {
                Trial::run_threads(scratch.path(), plan.span, threads, commit)
            };
            if contender == RAW {
                return run(&|| Ok(queue.commit(&payload)?));
            }
            let logs = &all[contender - 1];
            let commit = || logs.append(std::slice::from_ref(&payload), Sync::Yes);
            logs.purged(plan.span / 2, || run(&commit))?
        })?;
        Ok(table(plan.groups, (threads, len), &rounds))
    });
    let tables = tables.collect::<Result<_>>()?;
    all.into_iter().try_for_each(|logs| logs.store.close())?;
    Ok(tables)
}

fn table(groups: u64, (threads, len): (usize, usize), rounds: &Rounds<Trial>) -> ResultTable {
    let trials = &rounds.by_contender;
    let names = std::iter::once("raw").chain(ALL.iter().map(|kind| kind.name));
    let rows = names.zip(trials).map(|(name, ours)| {
        let at = |part| time(median_of(ours, |trial| trial.samples.percentile(part)));
        let bytes = median_of(ours, |trial| trial.device_per_write(|device| device.bytes));
        Row {
            name,
            cells: vec![
                format!("{:.0}", median_of(ours, Trial::rate)),
                at(0.5),
                at(0.99),
                at(0.999),
                format!("{:.2}", bytes / len as f64),
            ],
            ratios: ours
                .iter()
                .zip(&trials[RAW])
                .map(|(ours, raw)| ours.rate() / raw.rate())
                .collect(),
        }
    });
    ResultTable {
        name: format!(
            "{groups} groups, threads: {threads}, {len} B each (rounds: {})",
            rounds.disturbance
        ),
        columns: &["commits/s", "p50", "p99", "p99.9", "device bytes ÷ payload"],
        ratio: "commits ÷ raw",
        rows: rows.collect(),
    }
}

/// Entry point of the [`FILL`] child: fills a store, reports completion and waits to be killed.
///
/// # Errors
/// Returns any error from the store.
pub fn fill_child(name: &str, groups: u64, mib: u64, dir: &Path) -> Result<()> {
    let logs = Logs::create(&named(name)?, dir, groups, mib << 20)?;
    logs.fill(mib << 20, &Rng(1).payloads(BATCH, LEN))?;
    print_and_wait("filled");
    Ok(())
}

/// Entry point of the [`OPEN`] child: opens a store, prints the elapsed time and the resident
/// memory, and waits to be killed.
///
/// # Errors
/// Returns any error from the store.
pub fn open_child(name: &str, groups: u64, dir: &Path) -> Result<()> {
    let started = Instant::now();
    let store = (named(name)?.open)(dir, groups)?;
    let took = started.elapsed();
    let resident = memory("VmRSS:").unwrap_or(0);
    store.read(groups - 1, 1)?;
    print_and_wait(&format!("{} {resident}", took.as_nanos()));
    Ok(())
}

/// Measures the time and memory needed to open a store after a kill.
///
/// # Errors
/// Returns any store or I/O error.
pub fn opens(plan: &Plan<'_>) -> Result<Vec<ResultTable>> {
    let mib = plan.mib.unwrap_or(if plan.quick { 16 } else { 1024 });
    let words = [plan.groups.to_string(), mib.to_string()];
    let mut rows = Vec::new();
    for kind in ALL {
        let scratch = tempfile::tempdir_in(plan.dir)?;
        let (filler, _) = child(&[FILL, kind.name, &words[0], &words[1]], scratch.path())?;
        kill(filler)?;
        let (dir, copy) = (scratch.path().join(kind.name), scratch.path().join("copy"));
        let (mut ratios, mut memory) = (Vec::new(), Vec::new());
        for _ in 0..plan.rounds {
            disk::copy(&dir, &copy)?;
            let (process, line) = child(&[OPEN, kind.name, &words[0], &words[1]], &copy)?;
            kill(process)?;
            fs::remove_dir_all(&copy)?;
            let numbers: Vec<f64> = line.split_whitespace().flat_map(str::parse).collect();
            let [nanos, kib] = numbers[..] else {
                return Err(format!("unexpected output from the child process: {line:?}").into());
            };
            ratios.push(nanos / 1e6);
            memory.push(kib / 1024.0);
        }
        let memory = format!("{:.0} MiB", hardlog_benches::stats::median(memory));
        rows.push(Row { name: kind.name, cells: vec![memory], ratios });
    }
    let name = format!("{} groups, open of {mib} MiB after a kill", plan.groups);
    Ok(vec![ResultTable { name, columns: &["resident"], ratio: "ms", rows }])
}

/// Measures disk usage when 1% of the groups are never trimmed.
///
/// # Errors
/// Returns any store or I/O error.
pub fn space(plan: &Plan<'_>) -> Result<Vec<ResultTable>> {
    let (kept, step) = if plan.quick { (4 << 20, 1 << 20) } else { (512 << 20, 256 << 20) };
    let payloads = Rng(3).payloads(BATCH, LEN);
    let mut rows = Vec::new();
    for kind in ALL {
        let scratch = tempfile::tempdir_in(plan.dir)?;
        let mut logs = Logs::create(kind, scratch.path(), plan.groups, kept)?;
        logs.laggards = plan.groups / 100;
        let mut ratios = Vec::new();
        for _ in 0..16 {
            logs.fill(step, &payloads)?;
            logs.store.purge()?;
            let live = logs.live()? as f64;
            ratios.push(disk::used(scratch.path())? as f64 / live);
        }
        // Discard the first half of the samples, taken before the store reached steady state.
        let ratios = ratios.split_off(8);
        let live = format!("{} MiB", logs.live()? >> 20);
        rows.push(Row { name: kind.name, cells: vec![live], ratios });
        logs.store.close()?;
    }
    let name = format!("{} groups, 1 % of which are never trimmed", plan.groups);
    Ok(vec![ResultTable { name, columns: &["live at the end"], ratio: "disk ÷ live", rows }])
}

/// Measures how long a hardlog segment rotation blocks writers, with one group and with all groups.
///
/// # Errors
/// Returns any store or I/O error.
pub fn rotations(plan: &Plan<'_>) -> Result<Vec<ResultTable>> {
    let count = if plan.quick { 3 } else { 50 };
    let mut rows = Vec::new();
    for (name, groups) in [("one group", 1), ("all groups", plan.groups)] {
        let scratch = tempfile::tempdir_in(plan.dir)?;
        let samples = hardlog::rotations(scratch.path(), groups, count)?;
        let cells = [0.5, 0.99].map(|part| time(samples.percentile(part)));
        rows.push(Row { name, cells: cells.into(), ratios: vec![samples.percentile(0.5) / 1e6] });
    }
    let name = format!("{} groups, rotation", plan.groups);
    Ok(vec![ResultTable { name, columns: &["median", "p99"], ratio: "ms", rows }])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_are_trimmed_to_their_newest_entries_except_lagging_groups() {
        for kind in ALL {
            let dir = tempfile::tempdir().unwrap();
            let mut logs = Logs::create(kind, dir.path(), 3, 3 * 10 * LEN as u64).unwrap();
            logs.laggards = 1;
            logs.fill(1 << 20, &Rng(3).payloads(BATCH, LEN)).unwrap();
            logs.store.purge().unwrap();
            let mut written = 0;
            for (group, range) in (0..).zip(&logs.ranges) {
                let range = range.lock().unwrap();
                written += range.next - 1;
                assert_eq!(logs.store.read(group, range.next - 1).unwrap(), LEN);
                assert_eq!(logs.store.read(group, range.first).unwrap(), LEN);
                assert_eq!(logs.store.read(group, 1).is_ok(), group == 0, "group {group}");
            }
            assert_eq!(written, (1 << 20) / LEN as u64);
            logs.store.close().unwrap();
        }
    }
}
