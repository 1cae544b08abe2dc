//! Batched Readys of many groups, as a TiKV-style store writes them.
//!
//! A thread writes one entry to each of several groups in one batch, and syncs. A group with 200
//! entries is trimmed to its last 50 in the same batch. The store is then closed, evicted from the
//! page cache and opened again, and every group's log is read and verified.
//!
//! If there are several threads, each has its own share of the groups.
//!
//! The raw baseline writes the same payloads per commit, but on one thread, and only for the
//! duration of a trial.

mod hardlog;
mod script;
pub mod settings;

use std::{
    panic::resume_unwind,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;

pub use self::hardlog::HARDLOG;
use self::{script::Script, settings::Settings};
use crate::{
    disk,
    raw::RawFile,
    rounds::{RAW, Rounds, Schedule},
    shape::Shape,
    stats::Samples,
    store::Result,
    table::{Quantity, decimal, mebibytes, time, whole},
    trial::{Start, Trial},
};

/// The changes of one group in a batch.
#[derive(Clone, Copy, Debug)]
pub struct Ready<'a> {
    /// The group, numbered from 0.
    pub group: u32,
    /// The index of the new entry. Its term is 1.
    pub index: u64,
    /// The payload of the new entry.
    pub payload: &'a Bytes,
    /// The commit index to store, with term 1 and a vote for node 1.
    pub commit: Option<u64>,
    /// The group's new first index.
    pub trim_before: Option<u64>,
}

/// Writes the Readys of distinct groups in one batch, and returns once it is durable.
pub type Writer<'a> = Box<dyn FnMut(&[Ready<'_>]) -> Result<()> + Send + 'a>;

/// A store that holds the logs of many groups, and reclaims space in the background.
pub trait Store {
    /// Returns a writer for each of `count` threads.
    ///
    /// # Errors
    /// Returns any error from the store.
    fn writers(&mut self, count: usize) -> Result<Vec<Writer<'_>>>;

    /// Adds the index and payload of all of a group's entries to `entries`. Returns the group's
    /// commit index, or 0 if it has none.
    ///
    /// # Errors
    /// Returns any error from the store.
    fn replay(&mut self, group: u32, entries: &mut Vec<(u64, Bytes)>) -> Result<u64>;

    /// Closes the store cleanly.
    ///
    /// # Errors
    /// Returns any error from the store.
    fn close(self: Box<Self>) -> Result<()>;
}

/// A store implementation.
#[derive(Clone, Copy, Debug)]
pub struct Kind {
    /// The name shown in result tables.
    pub name: &'static str,
    /// Opens the store in a directory, or creates it with the given number of groups.
    pub open: fn(&Path, &Settings) -> Result<Box<dyn Store>>,
}

/// The measurements of one contender in one round. Those that the baseline lacks are NaN.
#[derive(Clone, Debug)]
pub struct Outcome {
    commits: Trial,
    batch: Shape,
    writers: u32,
    open_nanos: f64,
    replay_nanos: f64,
}

impl AsRef<Trial> for Outcome {
    fn as_ref(&self) -> &Trial {
        &self.commits
    }
}

/// What the workload reports.
#[expect(clippy::cast_precision_loss, reason = "the counts are far below 2^53")]
pub const QUANTITIES: [Quantity<Outcome>; 12] = [
    Quantity::new("entries/s", |of| of.commits.rate() * of.batch.count as f64, whole),
    Quantity::new("commit p50", |of| of.commits.samples.percentile(0.5), time),
    Quantity::new("commit p99", |of| of.commits.samples.percentile(0.99), time),
    Quantity::new("commit p99.9", |of| of.commits.samples.percentile(0.999), time),
    Quantity::new("commit max", |of| of.commits.samples.percentile(1.0), time),
    Quantity::new("CPU time per commit", |of| of.commits.cpu_per_write(), time),
    Quantity::new(
        "device bytes ÷ payload",
        |of| of.commits.device_per_write(|device| device.bytes) / of.batch.bytes() as f64,
        decimal,
    ),
    Quantity::new("disk usage at the end", |of| of.commits.disk_bytes, mebibytes),
    Quantity::new("open, cold cache", |of| of.open_nanos, time),
    Quantity::new("open and replay, cold cache", |of| of.open_nanos + of.replay_nanos, time),
    // By then, a store that recycles its files needs no new blocks.
    Quantity::new(
        "second half: entries/s",
        |of| {
            let rate_per_writer = Trial::from(of.commits.samples.second_half()).rate();
            rate_per_writer * f64::from(of.writers) * of.batch.count as f64
        },
        whole,
    ),
    Quantity::new("second half: p99", |of| of.commits.samples.second_half().percentile(0.99), time),
];

/// Runs the workload in `dir` on the raw baseline and on `kinds`, which follow it in the result.
///
/// # Errors
/// Returns any store or I/O error. Fails if a replay does not return what was written.
pub fn run(
    dir: &Path,
    schedule: &Schedule,
    settings: &Settings,
    kinds: &[Kind],
) -> Result<Rounds<Outcome>> {
    let script = Script::new(settings)?;
    let batch = settings.batch();
    let joined = batch.payloads().concat();
    let raw_dir = tempfile::tempdir_in(dir)?;
    let mut raw = RawFile::prepared_until(raw_dir.path(), &|| false)?;
    schedule.run(1 + kinds.len(), |contender| {
        if contender != RAW {
            return measure(tempfile::tempdir_in(dir)?.path(), &kinds[contender - 1], &script);
        }
        let commits = Trial::run(dir, schedule.span, || raw.commit(&joined))?;
        Ok(Outcome { commits, batch, writers: 1, open_nanos: f64::NAN, replay_nanos: f64::NAN })
    })
}

#[expect(clippy::cast_precision_loss, reason = "byte counts are far below 2^53")]
fn measure(dir: &Path, kind: &Kind, script: &Script) -> Result<Outcome> {
    let settings = script.settings();
    let mut store = (kind.open)(dir, settings)?;
    let commits = commit_all(dir, store.writers(settings.writers as usize)?, script)?;
    let commits = Trial { disk_bytes: disk::used(dir)? as f64, ..commits };
    store.close()?;

    disk::evict(dir)?;
    let started = Instant::now();
    let mut store = (kind.open)(dir, settings)?;
    let open_nanos = started.elapsed().as_secs_f64() * 1e9;
    let replayed = replay(&mut *store, script).map_err(|why| format!("{}: {why}", kind.name))?;
    store.close()?;
    let replay_nanos = replayed.as_secs_f64() * 1e9;
    let writers = settings.writers;
    Ok(Outcome { commits, batch: settings.batch(), writers, open_nanos, replay_nanos })
}

/// Runs each writer on its own thread. The samples are in the order of the script.
fn commit_all(dir: &Path, writers: Vec<Writer<'_>>, script: &Script) -> Result<Trial> {
    let count = writers.len();
    let run = |first: usize, mut commit: Writer<'_>| -> Result<Vec<Duration>> {
        let mut readys = Vec::new();
        let mut times = Vec::new();
        for number in (first..script.batch_count()).step_by(count) {
            let started = Instant::now();
            readys.clear();
            readys.extend(script.batch(number));
            commit(&readys)?;
            times.push(started.elapsed());
        }
        Ok(times)
    };
    let start = Start::now(dir);
    let times: Vec<_> = thread::scope(|scope| {
        let spawn = |(first, commit)| scope.spawn(move || run(first, commit));
        let threads: Vec<_> = writers.into_iter().enumerate().map(spawn).collect();
        let joined = threads.into_iter().map(|thread| thread.join());
        joined.map(|done| done.unwrap_or_else(|panic| resume_unwind(panic))).collect::<Result<_>>()
    })?;
    let mut trial = start.finish(Samples::default());
    for number in 0..script.batch_count() {
        trial.samples.push(times[number % count][number / count]);
    }
    Ok(trial)
}

/// Reads and verifies every group's log. Returns the time of the reads alone.
fn replay(store: &mut dyn Store, script: &Script) -> Result<Duration> {
    let mut took = Duration::ZERO;
    let mut entries = Vec::new();
    for group in 0..script.settings().groups {
        let started = Instant::now();
        entries.clear();
        let commit = store.replay(group, &mut entries)?;
        took += started.elapsed();
        script.verify(group, &entries, commit)?;
    }
    Ok(took)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replay_after_trims_returns_what_was_written() {
        let dir = tempfile::tempdir().unwrap();
        let settings =
            Settings { groups: 5, batch_groups: 4, mib: 1, has_commit: true, ..Settings::DEFAULT };
        let outcome = measure(dir.path(), &HARDLOG, &Script::new(&settings).unwrap()).unwrap();
        assert_eq!(outcome.commits.samples.len(), 1024);

        let other = Script::new(&Settings { is_skewed: false, ..settings }).unwrap();
        let mut store = (HARDLOG.open)(dir.path(), &settings).unwrap();
        assert!(replay(&mut *store, &other).is_err());
    }

    #[test]
    fn a_replay_returns_what_several_threads_have_written() {
        let dir = tempfile::tempdir().unwrap();
        let settings =
            Settings { groups: 14, batch_groups: 4, writers: 3, mib: 1, ..Settings::DEFAULT };
        let outcome = measure(dir.path(), &HARDLOG, &Script::new(&settings).unwrap()).unwrap();
        assert_eq!(outcome.commits.samples.len(), 1024);
    }
}
