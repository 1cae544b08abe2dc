//! Sustained Readys of many groups, as a TiKV-style store writes them after it has run for a while.
//!
//! Each store is opened once and warmed up until it reclaims files. The stores and the raw
//! baseline then take turns on each [`Shape`]. At the end, each store is closed, evicted from the
//! page cache and opened again, and every group's log is read and verified.

mod hardlog;
mod logs;
mod raw;
mod restart;
pub mod settings;
pub mod shape;
mod turn;

use std::{
    fs,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use bytes::Bytes;

pub use self::{hardlog::HARDLOG, restart::Restart};
use self::{
    logs::{Logs, Payloads},
    restart::Closed,
    settings::Settings,
    shape::Shape,
    turn::Turn,
};
use crate::{
    arrivals::Pace,
    disk,
    rounds::{RAW, Rounds},
    store::{Result, Sync},
    table::{Quantity, decimal, time, whole},
    trial::Trial,
};

/// How long a store's background work may continue after its turn, before the next turn starts.
const SETTLE_MAX: Duration = Duration::from_millis(1300);

/// The changes of one group in a batch.
#[derive(Clone, Copy, Debug)]
pub struct Ready<'a> {
    /// The group, numbered from 0.
    pub group: u64,
    /// The index of the new entry. Its term is 1.
    pub index: u64,
    /// The payload of the new entry.
    pub payload: &'a [u8],
    /// The new commit index.
    pub commit: u64,
    /// The group's new first index.
    pub trim_before: Option<u64>,
}

/// A store that holds the logs of many groups. Every method returns any error from the store.
pub trait Store: std::marker::Sync {
    /// Writes the Readys of distinct groups in one batch. Threads call this concurrently for
    /// different groups.
    fn write(&self, readys: &[Ready<'_>], sync: Sync) -> Result<()>;

    /// Makes all earlier writes durable.
    fn sync(&self) -> Result<()>;

    /// Reclaims disk space, if the library leaves that to the application.
    fn purge(&self) -> Result<()> {
        Ok(())
    }

    /// Adds the index and payload of all of a group's entries to `entries`. Returns the group's
    /// commit index, or 0 if it has none.
    fn replay(&self, group: u64, entries: &mut Vec<(u64, Bytes)>) -> Result<u64>;

    /// Reads all entries of that many groups in one call, and returns their number. Only a store
    /// with [`Kind::has_single_pass`] can do that.
    fn replay_all(&self, _group_count: u64) -> Result<usize> {
        Err("the store cannot replay all groups in one call".into())
    }

    /// Closes the store cleanly.
    fn close(self: Box<Self>) -> Result<()>;
}

/// A store implementation.
#[derive(Clone, Copy, Debug)]
pub struct Kind {
    /// The name shown in result tables.
    pub name: &'static str,
    /// Whether the store implements [`Store::replay_all`].
    pub has_single_pass: bool,
    /// Opens the store in a directory, or creates it if the directory is empty.
    pub open: fn(&Path, &Settings) -> Result<Box<dyn Store>>,
}

/// The measurements of one contender in one round.
#[derive(Clone, Debug)]
pub struct Outcome {
    batches: Trial,
    entries_per_batch: f64,
    entry_len: f64,
}

impl AsRef<Trial> for Outcome {
    fn as_ref(&self) -> &Trial {
        &self.batches
    }
}

/// What the workload reports for each shape.
pub const QUANTITIES: [Quantity<Outcome>; 7] = [
    Quantity::new("entries/s", |of| of.batches.rate() * of.entries_per_batch, whole),
    Quantity::new("p50", |of| of.batches.samples.percentile(0.5), time),
    Quantity::new("p99", |of| of.batches.samples.percentile(0.99), time),
    Quantity::new("p99.9", |of| of.batches.samples.percentile(0.999), time),
    Quantity::new("max", |of| of.batches.samples.percentile(1.0), time),
    Quantity::new(
        "CPU time per entry",
        |of| of.batches.cpu_per_write() / of.entries_per_batch,
        time,
    ),
    Quantity::new(
        "device bytes ÷ payload",
        |of| {
            let payload_len = of.entries_per_batch * of.entry_len;
            of.batches.device_per_write(|device| device.bytes) / payload_len
        },
        decimal,
    ),
];

/// The raw baseline and the stores of one run, after their warm-up.
pub struct Run<'a> {
    settings: &'a Settings,
    payloads: Payloads,
    /// The raw baseline is at [`RAW`].
    contenders: Vec<Contender>,
    /// The last field, so that the stores are dropped before their files are removed.
    scratch: tempfile::TempDir,
}

struct Contender {
    kind: Kind,
    dir: PathBuf,
    store: Box<dyn Store>,
    logs: Logs,
}

impl<'a> Run<'a> {
    /// Creates the raw baseline and the stores of `kinds` under `dir`, and warms the stores up.
    ///
    /// # Errors
    /// Returns any store or I/O error. Fails if there are too few groups for a shape.
    pub fn start(dir: &Path, settings: &'a Settings, kinds: &[Kind]) -> Result<Self> {
        settings.check()?;
        let scratch = tempfile::tempdir_in(dir)?;
        let mut contenders = Vec::new();
        for (number, &kind) in [raw::BASELINE].iter().chain(kinds).enumerate() {
            let dir = scratch.path().join(number.to_string());
            fs::create_dir(&dir)?;
            let store = (kind.open)(&dir, settings)?;
            contenders.push(Contender { kind, dir, store, logs: Logs::new(settings.groups) });
        }
        let run =
            Self { settings, payloads: Payloads::new(settings.entry_len), contenders, scratch };

        let shape = Shape::warm_up(settings.groups);
        let warm_len = usize::try_from(u64::from(settings.warm_mib) << 20)?;
        let batch_count =
            warm_len.div_ceil(shape.readys as usize * usize::from(settings.entry_len));
        for contender in &run.contenders[RAW + 1..] {
            run.turn(contender, shape).run(Duration::MAX, batch_count)?;
            run.settle();
        }
        Ok(run)
    }

    /// Returns the names of the contenders, in the order of the results.
    #[must_use]
    pub fn names(&self) -> Vec<&'static str> {
        self.contenders.iter().map(|contender| contender.kind.name).collect()
    }

    /// Runs the rounds of one shape.
    ///
    /// # Errors
    /// Returns any store or I/O error.
    pub fn measure(&self, shape: Shape) -> Result<Rounds<Outcome>> {
        let schedule = &self.settings.schedule;
        schedule.run_at_load(self.contenders.len(), |number, pace| {
            let turn = Turn { pace, ..self.turn(&self.contenders[number], shape) };
            let batches = if number == RAW {
                // The baseline has no periodic or background work, so a shorter turn is enough.
                turn.run(schedule.span / 2, usize::MAX)?
            } else {
                let batches = turn.run(schedule.span, usize::MAX)?;
                self.settle();
                batches
            };
            let entry_len = self.settings.entry_len.into();
            Ok(Outcome { batches, entries_per_batch: shape.readys.into(), entry_len })
        })
    }

    /// Closes all stores, and then restarts and verifies each of them in each round.
    ///
    /// # Errors
    /// Returns any store or I/O error. Fails if a store does not return what was written.
    pub fn finish(mut self) -> Result<Vec<Vec<Restart>>> {
        let mut closed = Vec::new();
        for Contender { kind, dir, store, logs } in self.contenders.split_off(RAW + 1) {
            let disk_bytes = disk::used(&dir)?;
            store.close()?;
            closed.push(Closed { kind, dir, logs, disk_bytes });
        }
        let mut by_store = vec![Vec::new(); closed.len()];
        for _ in 0..self.settings.schedule.rounds {
            for (store, restarts) in closed.iter().zip(&mut by_store) {
                restarts.push(store.restart(self.settings, &self.payloads)?);
            }
        }
        Ok(by_store)
    }

    fn turn<'b>(&'b self, contender: &'b Contender, shape: Shape) -> Turn<'b> {
        Turn {
            dir: self.scratch.path(),
            store: &*contender.store,
            logs: &contender.logs,
            payloads: &self.payloads,
            shape,
            pace: Pace::FullSpeed,
        }
    }

    /// Keeps the dirty pages and most background work of one store out of the next turn.
    fn settle(&self) {
        // A global `sync` would wait for every mount of the machine, even one that is stuck.
        #[cfg(target_os = "linux")]
        let _ = std::fs::File::open(self.scratch.path()).map(rustix::fs::syncfs);
        #[cfg(not(target_os = "linux"))]
        rustix::fs::sync();
        thread::sleep(SETTLE_MAX.min(self.settings.schedule.span));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rounds::Schedule;

    fn settings() -> Settings {
        Settings {
            entry_len: 256,
            groups: 13,
            warm_mib: 1,
            shapes: ["1,4,noise,0,nosync", "3,2,json,50,sync"]
                .map(|text| Shape::parse(text).unwrap())
                .into(),
            has_compression: false,
            schedule: Schedule::new(1, Duration::from_millis(20)),
        }
    }

    #[test]
    fn a_restart_returns_what_all_shapes_have_written() {
        let dir = tempfile::tempdir().unwrap();
        let settings = settings();
        let run = Run::start(dir.path(), &settings, &[HARDLOG]).unwrap();
        for &shape in &settings.shapes {
            assert_eq!(run.measure(shape).unwrap().by_contender.len(), 2);
        }
        // The warm-up alone writes 4,096 entries, so this also shows that groups were trimmed.
        let entry_count = run.finish().unwrap()[0][0].entry_count;
        assert!((13 * 50..13 * 200).contains(&entry_count), "{entry_count}");
    }

    #[test]
    fn a_restart_fails_if_the_store_lacks_a_ready() {
        let dir = tempfile::tempdir().unwrap();
        let settings = settings();
        let run = Run::start(dir.path(), &settings, &[HARDLOG]).unwrap();
        run.contenders[1].logs.next_ready(12, &run.payloads, shape::Payload::Noise);
        let error = run.finish().unwrap_err().to_string();
        assert!(error.contains("group 12"), "{error}");
    }
}
