//! Logs the progress of a conversion.

use std::time::{Duration, Instant};

const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// One phase, which is logged at its start and then regularly.
pub(super) struct Progress {
    phase: &'static str,
    done: u64,
    total: u64,
    reported: Instant,
}

impl Progress {
    pub(super) fn start(phase: &'static str, total: u64) -> Self {
        tracing::info!(done = 0, total, "{phase}");
        Self { phase, done: 0, total, reported: Instant::now() }
    }

    pub(super) fn advance(&mut self, count: u64) {
        self.done += count;
        if self.reported.elapsed() >= REPORT_INTERVAL {
            self.reported = Instant::now();
            tracing::info!(done = self.done, total = self.total, "{}", self.phase);
        }
    }
}
