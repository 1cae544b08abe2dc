//! Counts the results of each test.

use std::collections::BTreeMap;

/// A completed run.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Run {
    /// The index of the test within its target.
    pub(super) test: usize,
    pub(super) seed: u64,
    pub(super) seconds: f64,
    /// The failure reason, or `None` if the run passed.
    pub(super) failed: Option<String>,
}

/// The results of one test.
#[derive(Clone, Debug, Default)]
pub(super) struct TestStats {
    pub(super) name: String,
    pub(super) passed: u64,
    /// The failure reason for each failed seed.
    pub(super) failed: BTreeMap<u64, String>,
    pub(super) running: u64,
    /// The total run time.
    pub(super) seconds: f64,
    /// The mean run time. With `squares`, it is the state of Welford's online variance algorithm.
    mean: f64,
    /// The sum of the squared deviations from the mean.
    squares: f64,
}

impl TestStats {
    pub(super) fn total(&self) -> u64 {
        self.passed + self.failed.len() as u64
    }

    /// Returns the mean run time in seconds.
    pub(super) fn mean(&self) -> f64 {
        self.mean
    }

    /// Returns the standard deviation of the run time in seconds, or 0 with fewer than two runs.
    pub(super) fn deviation(&self) -> f64 {
        match self.total() {
            0 | 1 => 0.0,
            total => (self.squares / (total - 1) as f64).sqrt(),
        }
    }

    fn add(&mut self, run: &Run) {
        match &run.failed {
            None => self.passed += 1,
            Some(why) => drop(self.failed.insert(run.seed, why.clone())),
        }
        self.seconds += run.seconds;
        let before = run.seconds - self.mean;
        self.mean += before / self.total() as f64;
        self.squares += before * (run.seconds - self.mean);
    }
}

/// The results of all tests.
#[derive(Clone, Debug)]
pub(super) struct Tally {
    pub(super) test_stats: Vec<TestStats>,
}

impl Tally {
    pub(super) fn new(names: &[String]) -> Self {
        let stats = |name: &String| TestStats { name: name.clone(), ..TestStats::default() };
        Self { test_stats: names.iter().map(stats).collect() }
    }

    pub(super) fn begin(&mut self, test: usize) {
        if let Some(stats) = self.test_stats.get_mut(test) {
            stats.running += 1;
        }
    }

    /// Records that a run is no longer in progress, whether it completed or was interrupted.
    pub(super) fn end(&mut self, test: usize) {
        if let Some(stats) = self.test_stats.get_mut(test) {
            stats.running = stats.running.saturating_sub(1);
        }
    }

    pub(super) fn add(&mut self, run: &Run) {
        if let Some(stats) = self.test_stats.get_mut(run.test) {
            stats.add(run);
        }
    }

    pub(super) fn total(&self) -> u64 {
        self.test_stats.iter().map(TestStats::total).sum()
    }

    pub(super) fn failed(&self) -> u64 {
        self.test_stats.iter().map(|stats| stats.failed.len() as u64).sum()
    }
}
