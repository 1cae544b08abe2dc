//! `raft-lab soak`: runs tests repeatedly with different seeds to find rare failures.
//!
//! ```text
//!   target (suites, the simulator, a command) ─▶ build (cargo)
//!      └─▶ pool (all cores) ─▶ job (one process: timeout, output, kill)
//!              └─▶ tally ─▶ progress (live table) · artifacts (of failed runs) · report
//!              └─▶ journal (one line per run, read by --resume)
//!              └─▶ guard (a watchdog process that kills the runs if the soak is killed)
//! ```
//! Each run is a separate process with its own seed, so a crash affects only that run. An
//! interrupted run is recorded in neither the results nor the journal.
//!
//! This module has no knowledge of Raft. It judges a run by its exit status and output.

mod artifacts;
mod build;
pub(crate) mod guard;
mod job;
mod journal;
mod pool;
mod progress;
mod report;
mod tally;
mod target;
mod text;

#[cfg(test)]
mod tests;

use std::{
    fs,
    num::NonZero,
    ops::Range,
    path::PathBuf,
    sync::{Arc, atomic::AtomicBool},
    thread,
    time::{Duration, Instant},
};

use signal_hook::consts::{SIGINT, SIGTERM};

use self::{
    guard::Guard,
    journal::Journal,
    pool::{Limits, Pool},
    progress::Progress,
    tally::Tally,
    target::Target,
    text::{duration, seeds},
};
use crate::Failure;

/// The arguments of `raft-lab soak`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
raft-lab soak suites                      all suite tests, with seeds 0 to 99
raft-lab soak suites Figure8 -n 1000      tests matching Figure8, ignoring case and underscores
raft-lab soak real Backup Figure8 -n 20   in real time, with processes, sockets and files
raft-lab soak sim --seeds 0..100000       the simulator
raft-lab soak -n 200 --test 3A --test 3B -- go test -race -run {test}
raft-lab soak -- ./mine --seed {seed} --out {out}")]
pub(crate) struct Args {
    /// `suites`, `real` or `sim`, optionally followed by test names. Omit this to run a custom
    /// command.
    what: Vec<String>,
    /// A custom command. `{seed}`, `{test}` and `{out}` (a directory that is kept on failure) are
    /// substituted, and are also passed as RAFT_LAB_SEED, RAFT_LAB_TEST and RAFT_LAB_OUT.
    #[arg(last = true)]
    command: Vec<String>,
    /// A test name to substitute for `{test}`; may be repeated.
    #[arg(long = "test", value_name = "NAME", requires = "command")]
    tests: Vec<String>,
    /// The number of runs per test, with seeds 0 to N-1.
    #[arg(short = 'n', long, default_value_t = 100)]
    runs: u64,
    /// Run each test with seeds A to B-1, instead of --runs.
    #[arg(long, value_name = "A..B", value_parser = seeds, conflicts_with = "runs")]
    seeds: Option<Range<u64>>,
    /// The number of parallel runs [default: the number of cores]
    #[arg(short, long)]
    jobs: Option<NonZero<usize>>,
    /// Start no new runs after the first failure.
    #[arg(long)]
    until_fail: bool,
    /// Start no new runs after this time, such as 90s, 10m or 2h.
    #[arg(long, value_parser = duration)]
    max_time: Option<Duration>,
    /// Kill a run after this time and count it as failed.
    #[arg(long, value_parser = duration, default_value = "10m")]
    timeout: Duration,
    /// The directory for the journal and the artifacts of failed runs.
    #[arg(short, long, default_value = "soak")]
    out: PathBuf,
    /// Resume the soak in --out, skipping completed runs.
    #[arg(long)]
    resume: bool,
    /// A prebuilt test suite or simulator binary. By default, cargo builds it in the hardlog
    /// checkout that contains the current directory, or else in the one that raft-lab was built
    /// from.
    #[arg(long)]
    binary: Option<PathBuf>,
    /// Write the results as JUnit XML.
    #[arg(long, value_name = "FILE")]
    junit: Option<PathBuf>,
    /// Write the results as JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

/// The reason why a soak ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    /// All runs completed.
    Done,
    /// A run failed and `--until-fail` was set.
    Failed,
    /// `--max-time` expired.
    Time,
    /// The process received SIGINT or SIGTERM.
    Stopped,
}

impl End {
    const fn description(self) -> &'static str {
        match self {
            Self::Done => "all runs are done",
            Self::Failed => "stopped at a failure",
            Self::Time => "reached the time limit",
            Self::Stopped => "stopped by a signal",
        }
    }
}

/// Runs the command.
pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    let target = Target::of(args)?;
    let seeds = args.seeds.clone().unwrap_or(0..args.runs);
    if seeds.is_empty() {
        return Err(Failure::Invalid("the seed range is empty".to_owned()));
    }
    fs::create_dir_all(&args.out)?;
    let out = fs::canonicalize(&args.out)?;
    let (journal, before) = Journal::open(&out, &target, args.resume)?;
    let mut tally = Tally::new(&target.names());
    before.iter().for_each(|run| tally.add(run));
    let stop = Arc::<AtomicBool>::default();
    for signal in [SIGINT, SIGTERM] {
        // The first signal requests a graceful stop. A second one exits immediately.
        signal_hook::flag::register_conditional_shutdown(signal, 130, Arc::clone(&stop))?;
        signal_hook::flag::register(signal, Arc::clone(&stop))?;
    }
    let cores = thread::available_parallelism().map_or(1, NonZero::get);
    let limits = Limits {
        jobs: args.jobs.map_or(cores, NonZero::get),
        timeout: args.timeout,
        until: args.max_time.map(|time| Instant::now() + time),
        until_fail: args.until_fail,
    };
    let began = Instant::now();
    let done = before.into_iter().map(|run| (run.test, run.seed)).collect();
    let progress = Progress::new();
    let guard = Guard::start()?;
    let pool = Pool { target: &target, out: &out, limits, seeds, done, stop: &stop, guard: &guard };
    let (tally, end) = pool.run(journal, tally, progress)?;
    let result = report::Result { target: &target, tally: &tally, end, seconds: began.elapsed() };
    print(&result.summary())?;
    if let Some(path) = &args.junit {
        fs::write(path, result.junit())?;
    }
    if let Some(path) = &args.json {
        fs::write(path, result.json())?;
    }
    match (tally.failed(), end) {
        (_, End::Stopped) => Err(Failure::Stopped),
        (0, _) if tally.total() == 0 => Err(Failure::Unsuccessful("nothing was run".to_owned())),
        (0, _) => Ok(()),
        (failed, _) => {
            Err(Failure::Unsuccessful(format!("{failed} of {} runs failed", tally.total())))
        }
    }
}

fn print(text: &str) -> std::io::Result<()> {
    use std::io::Write;
    std::io::stdout().lock().write_all(text.as_bytes())
}
