//! Runs a range of seeds on several threads.
//!
//! A panic in a run is caught and reported as a violation of rule 0.

use std::{
    ops::Range,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
};

use super::{
    lock,
    play::{FinalCheck, Outcome, RunOptions, Tally, run_into},
    watch::Violation,
};
use crate::trace::Recording;

/// The rule number that is reported for a panic.
const PANICKED: u8 = 0;

/// A range of seeds to run, and the progress so far.
#[derive(Debug)]
pub struct Campaign {
    /// The seeds.
    pub seeds: Range<u64>,
    /// The number of worker threads.
    pub threads: usize,
    /// The options for every run.
    pub ask: RunOptions,
    final_check: Option<FinalCheck>,
    next: AtomicU64,
    done: AtomicU64,
    stop: AtomicBool,
    state: Mutex<CampaignSummary>,
}

/// The accumulated results of a campaign.
#[derive(Clone, Debug, Default)]
pub struct CampaignSummary {
    /// Totals over all runs.
    pub tally: Tally,
    /// The failed run with the lowest seed.
    pub failed: Option<Outcome>,
}

impl Campaign {
    /// Creates a campaign without starting it.
    #[must_use]
    pub fn new(seeds: Range<u64>, threads: usize, options: RunOptions) -> Self {
        Self {
            next: AtomicU64::new(seeds.start),
            seeds,
            threads,
            ask: options,
            final_check: None,
            done: AtomicU64::new(0),
            stop: AtomicBool::new(false),
            state: Mutex::default(),
        }
    }

    /// Adds a check to the end of every run. Its panic violates rule 0.
    #[must_use]
    pub fn with_final_check(self, check: FinalCheck) -> Self {
        Self { final_check: Some(check), ..self }
    }

    /// Runs seeds until all are done, one fails or [`Self::stop`] is called.
    pub fn run(&self) -> CampaignSummary {
        thread::scope(|scope| {
            for _ in 0..self.threads.max(1) {
                scope.spawn(|| self.work());
            }
        });
        lock(&self.state).clone()
    }

    /// Returns the number of completed seeds.
    pub fn done(&self) -> u64 {
        self.done.load(Ordering::Relaxed)
    }

    /// Prevents further seeds from starting. Runs in progress complete.
    pub fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// Returns the results so far.
    pub fn so_far(&self) -> CampaignSummary {
        lock(&self.state).clone()
    }

    fn work(&self) {
        while !self.stop.load(Ordering::Relaxed) {
            let seed = self.next.fetch_add(1, Ordering::Relaxed);
            if seed >= self.seeds.end {
                return;
            }
            let outcome = run_checked(seed, &self.ask, self.final_check);
            self.done.fetch_add(1, Ordering::Relaxed);
            let mut summary = lock(&self.state);
            summary.tally.add(&outcome.tally);
            let first = summary.failed.as_ref().is_none_or(|failed| failed.seed > seed);
            if outcome.breach.is_some() && first {
                summary.failed = Some(outcome);
                self.stop();
            }
        }
    }
}

/// Runs one seed, and converts a panic into a rule violation.
#[must_use]
pub fn run_caught(seed: u64, options: &RunOptions) -> Outcome {
    run_checked(seed, options, None)
}

fn run_checked(seed: u64, options: &RunOptions, check: Option<FinalCheck>) -> Outcome {
    let mut recording = None;
    let caught = catch_unwind(AssertUnwindSafe(|| run_into(seed, options, check, &mut recording)));
    caught.unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        let what = text.unwrap_or_else(|| "panic with a non-string payload".to_owned());
        Outcome {
            seed,
            breach: Some(Violation { rule: PANICKED, what }),
            trace: 0,
            history: Vec::new(),
            tally: Tally::default(),
            lines: Vec::new(),
            events: recording.as_ref().map(Recording::bytes).unwrap_or_default(),
            disks: std::collections::BTreeMap::new(),
        }
    })
}
