//! Plain `cargo bench`: runs each write workload beside the raw disk, within a fixed time.
//!
//! The workloads share the time equally. One that overruns its share shortens the later ones. On a
//! slow disk, a workload first loses part of its warm-up and then rounds. If that is not enough, the
//! last workloads are skipped.

pub mod args;
pub mod disk;
pub mod report;

use std::{
    fmt, io,
    sync::{Arc, atomic::AtomicBool},
    time::{Duration, Instant},
};

use hardlog::internal::printable;

use self::{
    disk::{ADVICE, Disk},
    report::{Measured, Report, Row},
};
use crate::{
    cli::Timing,
    limit::Limit,
    measure::{
        Plan, State, buffered,
        synced::{Load, Stores},
    },
    rounds::Rounds,
    shape::Shape,
    store::{Error, HARDLOG, Result},
    trial::Trial,
};

/// A trial takes this fraction of a workload's time, which leaves time for the setup and for the
/// pauses between the ten trials.
const TRIAL_DIVISOR: u32 = 16;
/// A workload gets at least this fraction of its share, however late it starts.
const SHARE_MIN_DIVISOR: u32 = 4;
/// No workload starts later than this after the time is up.
const GRACE: Duration = Duration::from_secs(15);

/// The rows of the table.
const WORKLOADS: [Workload; 11] = [
    Workload::Steady(Shape { count: 1, len: 128 }),
    Workload::Steady(Shape { count: 1, len: 4 << 10 }),
    Workload::Steady(Shape { count: 1, len: 16 << 10 }),
    Workload::Steady(Shape { count: 1, len: 64 << 10 }),
    Workload::Steady(Shape { count: 1, len: 1 << 20 }),
    Workload::Steady(Shape { count: 64, len: 256 }),
    Workload::Growing(Shape { count: 1, len: 4 << 10 }),
    Workload::Growing(Shape { count: 1, len: 64 << 10 }),
    Workload::Threads(8),
    Workload::Threads(64),
    Workload::Buffered,
];

#[derive(Clone, Copy, Debug)]
enum Workload {
    Steady(Shape),
    Growing(Shape),
    Threads(usize),
    Buffered,
}

impl Workload {
    /// Returns what one write appends.
    const fn shape(self) -> Shape {
        match self {
            Self::Steady(shape) | Self::Growing(shape) => shape,
            Self::Threads(count) => Load::Threads(count).shape(),
            Self::Buffered => buffered::BATCH,
        }
    }

    fn run(self, plan: &Plan) -> Result<Rounds<Trial>> {
        let (state, load) = match self {
            Self::Steady(shape) => (State::Steady, Load::Writer(shape)),
            Self::Growing(shape) => (State::Growing, Load::Writer(shape)),
            Self::Threads(count) => (State::Steady, Load::Threads(count)),
            Self::Buffered => return buffered::timed(plan),
        };
        Stores::new(plan, &[HARDLOG], state)?.run(load)
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shape = self.shape();
        match self {
            Self::Steady(_) => write!(f, "append {shape} + fsync"),
            Self::Growing(_) => write!(f, "append {shape} + fsync, growing log"),
            Self::Threads(count) => write!(f, "append {shape} + fsync, {count} threads"),
            Self::Buffered => {
                write!(f, "append {shape}, fsync per {} MiB", buffered::SYNC_INTERVAL >> 20)
            }
        }
    }
}

/// Measures `disk` for about `time`, or until `interrupt` is set. Prints its progress to the
/// standard error stream, and removes its files.
///
/// # Errors
/// Returns the first error from the log or the raw baseline, with advice for the user.
pub fn run(disk: Disk, time: Duration, interrupt: &Arc<AtomicBool>) -> io::Result<Report> {
    let scratch = disk::scratch(&disk.dir)?;
    eprintln!("Measuring {disk} for about {:.0} s", time.as_secs_f64());
    let started = Instant::now();
    let mut rows = Vec::new();
    for (done, workload) in WORKLOADS.into_iter().enumerate() {
        let name = workload.to_string();
        let Some(share) = share(time, started.elapsed(), done) else {
            rows.push(Row { name, measured: None });
            continue;
        };
        let seconds = started.elapsed().as_secs();
        eprintln!("[{:>2}/{}] {seconds:>3} s  {name}", done + 1, WORKLOADS.len());
        let plan = Plan {
            timing: Timing { span: Some(share / TRIAL_DIVISOR), ..Timing::default() },
            limit: Limit::new(share, Arc::clone(interrupt)),
            ..Plan::new(scratch.path())
        };
        let rounds = workload.run(&plan).map_err(|error| explain(error, &name, &disk))?;
        let measured = Measured::of(&rounds, workload.shape(), plan.limit.was_setup_cut());
        rows.push(Row { name, measured: Some(measured) });
    }
    Ok(Report { disk, rows })
}

/// Returns the time for the next workload when `done` workloads have taken `elapsed` out of `time`,
/// or `None` if it is too late to start one.
fn share(time: Duration, elapsed: Duration, done: usize) -> Option<Duration> {
    let count = |workloads: usize| u32::try_from(workloads).expect("there are few workloads");
    let equal = time / count(WORKLOADS.len());
    let left = time.saturating_sub(elapsed) / count(WORKLOADS.len() - done);
    (elapsed < time + GRACE).then(|| left.clamp(equal / SHARE_MIN_DIVISOR, equal))
}

fn explain(error: Error, workload: &str, disk: &Disk) -> io::Error {
    let error = match error.downcast::<hardlog::Error>() {
        Ok(error) => io::Error::from(*error),
        Err(other) => other.downcast::<io::Error>().map_or_else(io::Error::other, |error| *error),
    };
    let failed = format!("cannot measure \"{workload}\" in {}", printable(&disk.dir));
    let message = match error.kind() {
        io::ErrorKind::Interrupted => "the benchmark was interrupted".to_owned(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            format!("{failed}: the disk is full. Free some space, or {ADVICE}")
        }
        _ => format!("{failed}: {error}. Check the disk, or {ADVICE}"),
    };
    io::Error::new(error.kind(), message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interrupt_and_a_full_disk_keep_their_kind() {
        let disk = Disk { dir: "/data".into(), mount: None };
        for kind in [io::ErrorKind::Interrupted, io::ErrorKind::StorageFull] {
            assert_eq!(explain(io::Error::from(kind).into(), "append", &disk).kind(), kind);
        }
    }

    #[test]
    fn a_workload_that_overruns_shortens_the_later_ones() {
        let seconds = Duration::from_secs;
        let share = |elapsed, done| share(seconds(88), seconds(elapsed), done);
        assert_eq!(share(0, 0), Some(seconds(8)));
        assert_eq!(share(1, 10), Some(seconds(8)));
        assert_eq!(share(28, 1), Some(seconds(6)));
        assert_eq!(share(90, 10), Some(seconds(2)));
        assert_eq!(share(88 + GRACE.as_secs(), 10), None);
    }
}
