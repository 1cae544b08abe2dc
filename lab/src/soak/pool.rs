//! A pool of worker threads, each of which repeatedly executes the next pending run.
//!
//! Runs are ordered by seed and then by test, so every test runs once before any test runs twice.
//! The first reason to stop is reported, except that a signal overrides any other. A signal kills
//! the runs in progress and discards them. After a failure or the time limit, they may finish.

use std::{
    collections::BTreeSet,
    io,
    ops::Range,
    path::Path,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use hardlog::internal::{lock_unpoisoned as lock, printable};

use super::{
    End,
    artifacts::Scratch,
    guard::Guard,
    job::{self, Bounds},
    journal::Journal,
    progress::Progress,
    tally::{Run, Tally},
    target::Target,
};
use crate::Failure;

/// The limits on parallelism and time.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    pub(super) jobs: usize,
    /// The timeout for one run.
    pub(super) timeout: Duration,
    /// The deadline after which no new run starts.
    pub(super) until: Option<Instant>,
    pub(super) until_fail: bool,
}

/// The configuration of a soak.
pub(super) struct Pool<'a> {
    pub(super) target: &'a Target,
    /// The output directory.
    pub(super) out: &'a Path,
    pub(super) limits: Limits,
    pub(super) seeds: Range<u64>,
    /// The `(test, seed)` pairs that were completed before a resume.
    pub(super) done: BTreeSet<(usize, u64)>,
    /// Set when the process receives SIGINT or SIGTERM.
    pub(super) stop: &'a AtomicBool,
    /// Kills the runs in progress if this process is killed.
    pub(super) guard: &'a Guard,
}

/// The state shared by the workers.
struct Shared {
    /// The `(seed, test)` pair to consider next.
    next: Option<(u64, usize)>,
    tally: Tally,
    journal: Journal,
    progress: Progress,
    end: Option<End>,
    error: Option<io::Error>,
}

impl Pool<'_> {
    /// Executes runs until all are complete or a stop condition is met.
    ///
    /// # Errors
    /// Fails if a process cannot be started, or the journal or failure artifacts cannot be written.
    pub(super) fn run(
        &self,
        journal: Journal,
        tally: Tally,
        progress: Progress,
    ) -> Result<(Tally, End), Failure> {
        let next = Some((self.seeds.start, 0));
        let shared = Shared { next, tally, journal, progress, end: None, error: None };
        let shared = Mutex::new(shared);
        let workers_done = AtomicBool::new(false);
        thread::scope(|scope| {
            let workers: Vec<_> = (0..self.limits.jobs)
                .map(|worker| {
                    let shared = &shared;
                    scope.spawn(move || self.work(worker, shared))
                })
                .collect();
            scope.spawn(|| self.watch(&shared, &workers_done));
            for worker in workers {
                if worker.join().is_err() {
                    lock(&shared).error.get_or_insert(io::Error::other("a worker panicked"));
                }
            }
            workers_done.store(true, Ordering::Relaxed);
        });
        let shared = shared.into_inner().unwrap_or_else(PoisonError::into_inner);
        match shared.error {
            Some(error) => Err(Failure::Invalid(error.to_string())),
            None => Ok((shared.tally, shared.end.unwrap_or(End::Done))),
        }
    }

    /// Updates the progress display until `workers_done` is set.
    fn watch(&self, shared: &Mutex<Shared>, workers_done: &AtomicBool) {
        while !workers_done.load(Ordering::Relaxed) {
            {
                let shared = &mut *lock(shared);
                shared.progress.show(&shared.tally, self.all());
            }
            thread::sleep(Duration::from_millis(50));
        }
        lock(shared).progress.clear();
    }

    /// Returns the total number of runs, including those completed before a resume.
    fn all(&self) -> u64 {
        let seeds = self.seeds.end.saturating_sub(self.seeds.start);
        seeds.saturating_mul(self.target.names().len() as u64)
    }

    fn work(&self, worker: usize, shared: &Mutex<Shared>) {
        let worked = Scratch::new(self.out, worker).and_then(|scratch| {
            loop {
                // Bind the result separately, so that the lock is released before the run starts.
                let next = self.next(&mut lock(shared));
                let Some(next) = next else { return Ok(()) };
                self.execute_run(&scratch, next, shared)?;
            }
        });
        if let Err(error) = worked {
            lock(shared).error.get_or_insert(error);
        }
    }

    /// Returns the next `(seed, test)` to run, or `None` if the worker should stop.
    fn next(&self, shared: &mut Shared) -> Option<(u64, usize)> {
        let past_deadline = self.limits.until.is_some_and(|until| Instant::now() >= until);
        if self.stop.load(Ordering::Relaxed) {
            // A signal overrides any earlier reason to stop.
            shared.end = Some(End::Stopped);
        } else if self.limits.until_fail && shared.tally.failed() > 0 {
            shared.end.get_or_insert(End::Failed);
        }
        if shared.end.is_some() || shared.error.is_some() {
            return None;
        }
        loop {
            let (seed, test) = shared.next?;
            if seed >= self.seeds.end {
                return None;
            }
            if past_deadline {
                shared.end = Some(End::Time);
                return None;
            }
            let last = test + 1 >= self.target.names().len();
            shared.next = if last { Some((seed + 1, 0)) } else { Some((seed, test + 1)) };
            if !self.done.contains(&(test, seed)) {
                shared.tally.begin(test);
                return Some((seed, test));
            }
        }
    }

    fn execute_run(
        &self,
        scratch: &Scratch,
        run: (u64, usize),
        shared: &Mutex<Shared>,
    ) -> io::Result<()> {
        let (seed, test) = run;
        let process = self.target.process(test, seed, &scratch.dir);
        let bounds = Bounds { timeout: self.limits.timeout, stop: self.stop, guard: self.guard };
        let ended = job::run(&process, self.target.dir(), &scratch.output, bounds);
        let Some(job::RunResult { seconds, failed }) = ended? else {
            let shared = &mut *lock(shared);
            shared.tally.end(test);
            shared.end = Some(End::Stopped);
            return Ok(());
        };
        let replay = self.target.replay(test, seed);
        let kept = match failed {
            Some(_) => Some(scratch.keep(self.out, &self.target.file_name(test, seed), &replay)?),
            None => None,
        };
        scratch.clear()?;
        let run = Run { test, seed, seconds, failed };
        let shared = &mut *lock(shared);
        shared.tally.end(test);
        shared.tally.add(&run);
        shared.journal.add(&run)?;
        if let (Some(kept), Some(why)) = (kept, &run.failed) {
            let name = self.target.name(test);
            let kept = printable(&kept);
            let message = format!(
                "FAILED {name}, seed {seed}, after {seconds:.2} s: {why}\n  replay: {replay}\n  \
                 kept: {kept}"
            );
            shared.progress.report(&message);
        }
        Ok(())
    }
}
