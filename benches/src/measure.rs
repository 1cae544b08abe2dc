//! The workloads of a single log. [`synced`] and [`sealed`] run on any store. The other modules
//! produce rows of the detailed table, for hardlog alone.

pub mod buffered;
pub mod open;
pub mod read;
pub mod sealed;
pub mod synced;
pub mod trim;
pub mod writes;

use std::{
    fmt, io,
    path::{Path, PathBuf},
    time::Duration,
};

use hardlog::Options;
use tempfile::TempDir;

use crate::{
    cli::Timing, limit::Limit, raw::RawFile, rounds::Schedule, shape::Shape,
    sustained::settings::Selection,
};

/// The options that select the settings of a [`Plan`].
#[derive(Clone, Debug, clap::Args)]
pub struct PlanArgs {
    #[command(flatten)]
    timing: Timing,
    /// The payload of a synced write, such as 128B, 1KiB or 64x256B (a batch of 64 entries), up to
    /// 4MiB; may be repeated.
    #[arg(long, value_parser = |word: &str| word.parse::<Shape>().map_err(|()| "not such a size"))]
    size: Vec<Shape>,
    /// Fill a growing store with this much and reopen it; 0 measures a new store.
    #[arg(long, value_name = "MIB")]
    prefill: Option<u32>,
    /// Set hardlog's `Options::reuse_files` for the write workloads.
    #[arg(long)]
    reuse_files: Option<usize>,
}

/// Half a segment is enough to trigger preallocation of the next segment.
const DEFAULT_PREFILL: usize = 32 << 20;

/// The settings of a benchmark run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// A directory on the file system to measure. The benchmark removes the files that it creates.
    pub dir: PathBuf,
    /// The rounds that the command line asks for.
    pub timing: Timing,
    /// Whether to use smaller sizes and shorter runs.
    pub quick: bool,
    /// The batch sizes for the single-writer measurements.
    pub shapes: Vec<Shape>,
    /// The options for the logs in the write measurements.
    pub options: Options,
    /// The payload bytes that a growing store receives before it is reopened and measured.
    pub prefill_bytes: usize,
    /// When to cut a write measurement short.
    pub limit: Limit,
    /// See [`Schedule::load`].
    pub load: Option<f64>,
    /// The parameters of the sustained Readys.
    pub sustained: Selection,
}

/// The state of a store during a write workload. See [`Contender`](crate::contender::Contender).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// Never trimmed.
    Growing,
    /// Trimmed as fast as it is written.
    Steady,
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Growing => "growing",
            Self::Steady => "steady",
        })
    }
}

impl Plan {
    /// Returns the default settings for measuring `dir`.
    #[must_use]
    pub fn new(dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
            timing: Timing::default(),
            quick: false,
            shapes: Vec::new(),
            options: Options::new(),
            prefill_bytes: DEFAULT_PREFILL,
            limit: Limit::default(),
            load: None,
            sustained: Selection::default(),
        }
    }

    /// Applies the options of the command line.
    #[must_use]
    pub fn with(mut self, args: PlanArgs) -> Self {
        if let Some(count) = args.reuse_files {
            self.options = self.options.reuse_files(count);
        }
        let prefill_bytes = args.prefill.map_or(self.prefill_bytes, |mib| (mib as usize) << 20);
        Self { timing: args.timing, shapes: args.size, prefill_bytes, ..self }
    }

    /// Returns `quick` in a quick run and `full` otherwise.
    #[must_use]
    pub fn pick<T>(&self, quick: T, full: T) -> T {
        if self.quick { quick } else { full }
    }

    /// Returns the number of rounds. Results are medians over the rounds.
    #[must_use]
    pub fn rounds(&self) -> usize {
        self.schedule().rounds
    }

    /// Returns how long each contender writes per round.
    #[must_use]
    pub fn span(&self) -> Duration {
        self.schedule().span
    }

    /// Returns the schedule for a workload that has a raw baseline.
    #[must_use]
    pub fn schedule(&self) -> Schedule {
        let span = self.pick(Duration::from_millis(400), Duration::from_secs(4));
        let schedule = self.timing.or(Schedule::new(5, span));
        Schedule { limit: self.limit.clone(), load: self.load, ..schedule }
    }

    /// Creates a temporary directory that is removed on drop.
    ///
    /// # Errors
    /// Returns any I/O error.
    pub fn scratch(&self) -> io::Result<TempDir> {
        tempfile::tempdir_in(&self.dir)
    }

    /// Creates the preallocated file of the raw baseline in `dir`, within the limit.
    fn raw_file(&self, dir: &Path) -> io::Result<RawFile> {
        RawFile::prepared_until(dir, &self.limit.setup_timer())
    }
}
