//! The measurements of the `ratios` benchmark. Each one alternates between the log and raw disk
//! I/O, and returns rows for the result table.

pub mod buffered;
pub mod latency;
pub mod open;
pub mod parts;
pub mod pieces;
pub mod read;
pub mod threads;
pub mod trim;
pub mod writes;

use std::{path::PathBuf, time::Duration};

use hardlog::Options;

use crate::{
    shape::Shape,
    trial::{Trial, cool_down_for},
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
}

impl Plan {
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

    /// Creates a temporary directory that is removed on drop.
    ///
    /// # Panics
    /// Panics if the directory cannot be created.
    #[must_use]
    pub fn scratch(&self) -> tempfile::TempDir {
        tempfile::tempdir_in(&self.dir).expect("the directory to be measured can be written to")
    }
}

/// Runs each of `N` contenders once per round, rotating which one runs first.
fn run_trials<const N: usize>(
    plan: &Plan,
    mut trial: impl FnMut(usize) -> Trial,
) -> [Vec<Trial>; N] {
    let mut all = [const { Vec::new() }; N];
    for round in 0..plan.rounds {
        for contender in (0..N).map(|place| (round + place) % N) {
            cool_down_for(plan.span());
            all[contender].push(trial(contender));
        }
    }
    all
}
