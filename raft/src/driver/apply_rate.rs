//! Measures how fast the state machine is while it has work, by sampling it on each tick.

use std::{ops::RangeInclusive, time::Duration};

use crate::state_machine::APPLY_BATCH_COMMANDS;

/// One entry or tick in the fixed-point sums.
const UNIT: u64 = 1 << 16;
/// The running call may be about to finish this many entries.
const CALL_ENTRIES: u64 = APPLY_BATCH_COMMANDS as u64 * UNIT;
const HOUR: Duration = Duration::from_secs(3600);

/// Decaying sums of the applied entries, and of the ticks at which the apply thread had work.
#[derive(Default)]
pub(super) struct ApplyRate {
    entries: u64,
    busy_ticks: u64,
}

impl ApplyRate {
    /// Records one tick. The sums cover about `span` ticks.
    pub(super) fn tick(&mut self, applied_count: u64, is_busy: bool, span: u64) {
        self.entries -= self.entries.div_ceil(span);
        self.entries = self.entries.saturating_add(applied_count.saturating_mul(UNIT));
        self.busy_ticks -= self.busy_ticks.div_ceil(span);
        self.busy_ticks += u64::from(is_busy) * UNIT;
    }

    /// A high estimate of the entries that the state machine can apply within `ticks`.
    pub(super) fn count_max(&self, ticks: u64) -> u64 {
        self.count_within(ticks, CALL_ENTRIES)
    }

    /// The entries that a leader can expect to finish within `ticks`. An idle state machine says
    /// nothing about disks and links, so only entries that were applied raise this above `assumed`.
    pub(super) fn expected_count(&self, ticks: u64, assumed: u64) -> u64 {
        self.count_max(ticks).min(assumed.max(self.entries / UNIT))
    }

    /// A low and a high estimate of the entries per hour.
    pub(super) fn per_hour(&self, tick: Duration) -> RangeInclusive<u64> {
        let ticks = u64::try_from(HOUR.as_nanos() / tick.as_nanos()).unwrap_or(u64::MAX);
        self.count_within(ticks, UNIT)..=self.count_max(ticks)
    }

    fn count_within(&self, ticks: u64, extra: u64) -> u64 {
        self.entries.saturating_add(extra).saturating_mul(ticks) / self.busy_ticks.max(1)
    }
}
