//! The measurements. Each one alternates between the log and raw disk I/O, and returns either its
//! trials or rows for the detailed table.

pub mod buffered;
pub mod latency;
pub mod open;
pub mod read;
pub mod threads;
pub mod trim;
pub mod writes;

use std::{
    io,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use hardlog::{Log, Options};

use crate::{
    limit::Limit,
    raw::RawFile,
    readys::settings::Selection,
    rounds::Schedule,
    shape::Shape,
    trial::{Trial, cool_down_for},
    workload::{Trimmer, steady_until},
};

/// The settings of a benchmark run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// A directory on the file system to measure. The benchmark removes the files that it creates.
    pub dir: PathBuf,
    /// The number of rounds. Results are medians over the rounds.
    pub rounds: usize,
    /// Whether to use smaller sizes and shorter runs.
    pub quick: bool,
    /// How long each contender writes per round, if not the default.
    pub span: Option<Duration>,
    /// The batch sizes for the single-writer measurements.
    pub shapes: Vec<Shape>,
    /// The options for the logs in the write measurements.
    pub options: Options,
    /// When to cut a write measurement short.
    pub limit: Limit,
    /// The most disturbed rounds that are repeated, if not the default.
    pub repeats_max: Option<usize>,
    /// The parameters of the batched Readys.
    pub readys: Selection,
}

/// The trials of the log and of the raw baseline, in that order. Each has one trial per round.
pub type Trials = [Vec<Trial>; 2];

impl Plan {
    /// Returns the default settings for measuring `dir`.
    #[must_use]
    pub fn new(dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
            rounds: 5,
            quick: false,
            span: None,
            shapes: Vec::new(),
            options: Options::new(),
            limit: Limit::default(),
            repeats_max: None,
            readys: Selection::default(),
        }
    }

    /// Returns `quick` in a quick run and `full` otherwise.
    #[must_use]
    pub fn pick<T>(&self, quick: T, full: T) -> T {
        if self.quick { quick } else { full }
    }

    /// Returns how long each contender writes per round.
    #[must_use]
    pub fn span(&self) -> Duration {
        self.span.unwrap_or_else(|| self.pick(Duration::from_millis(400), Duration::from_secs(4)))
    }

    /// Returns the schedule for a workload that has a raw baseline.
    #[must_use]
    pub fn schedule(&self) -> Schedule {
        let Self { rounds, repeats_max, .. } = *self;
        Schedule { rounds, repeats_max, span: self.span(), limit: self.limit.clone() }
    }

    /// Creates a temporary directory that is removed on drop.
    ///
    /// # Panics
    /// Panics if the directory cannot be created.
    #[must_use]
    pub fn scratch(&self) -> tempfile::TempDir {
        tempfile::tempdir_in(&self.dir).expect("the directory to be measured can be written to")
    }

    /// Creates a log in steady state in `dir`, within the limit.
    fn steady_log(&self, dir: &Path, shape: Shape) -> hardlog::Result<(Log, Trimmer)> {
        steady_until(&dir.join("log"), &self.options, shape, &self.limit.setup_timer())
    }

    /// Creates the preallocated file of the raw baseline in `dir`, within the limit.
    fn raw_file(&self, dir: &Path) -> io::Result<RawFile> {
        RawFile::prepared_until(dir, &self.limit.setup_timer())
    }
}

/// Runs each of `N` contenders once per round, rotating which one runs first. Runs at least one
/// round, and no further one that would exceed the limit.
fn run_trials<const N: usize>(
    plan: &Plan,
    mut trial: impl FnMut(usize) -> io::Result<Trial>,
) -> io::Result<[Vec<Trial>; N]> {
    let mut all = [const { Vec::new() }; N];
    for round in 0..plan.rounds {
        let started = Instant::now();
        for contender in (0..N).map(|place| (round + place) % N) {
            plan.limit.check_interrupt()?;
            cool_down_for(plan.span());
            all[contender].push(trial(contender)?);
        }
        if !plan.limit.has_time_for(started.elapsed()) {
            break;
        }
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    /// Returns the contenders in the order in which they ran.
    fn order(limit: Limit) -> io::Result<Vec<usize>> {
        let dir = std::env::temp_dir();
        let plan = Plan { rounds: 3, span: Some(Duration::ZERO), limit, ..Plan::new(&dir) };
        let mut order = Vec::new();
        run_trials::<2>(&plan, |contender| {
            order.push(contender);
            Trial::run(&dir, plan.span(), || Ok(()))
        })?;
        Ok(order)
    }

    #[test]
    fn the_first_contender_alternates() {
        assert_eq!(order(Limit::default()).unwrap(), [0, 1, 1, 0, 0, 1]);
    }

    #[test]
    fn one_whole_round_runs_when_the_time_is_up() {
        assert_eq!(order(Limit::new(Duration::ZERO, Arc::default())).unwrap(), [0, 1]);
    }

    #[test]
    fn an_interrupt_ends_the_rounds_with_an_error() {
        let error = order(Limit::new(Duration::from_secs(60), Arc::new(true.into()))).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::Interrupted);
    }
}
