//! Decides when a request completes. This module does no I/O and reads no clock.
//!
//! A request waits until both the rate of requests and that of bytes allow it, and then takes the
//! latency. Latencies overlap. A flush is free, as on a volume without a volatile cache.

use std::time::{Duration, Instant};

/// A longer request counts as several.
const REQUEST_LEN_MAX: u32 = 256 << 10;
/// Unused capacity is saved for this long, and can be spent at once.
const BURST: Duration = Duration::from_millis(100);

/// What the volume can do.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) latency: Duration,
    /// Requests per second.
    pub(crate) iops: u32,
    /// MiB per second.
    pub(crate) mibs: u32,
}

pub(crate) struct Model {
    limits: Limits,
    requests: Rate,
    bytes: Rate,
}

impl Model {
    pub(crate) const fn new(limits: Limits, now: Instant) -> Self {
        Self { limits, requests: Rate { spent_until: now }, bytes: Rate { spent_until: now } }
    }

    /// Returns when a read or write of `len` bytes that arrives `now` completes. That is never
    /// before an earlier request does.
    pub(crate) fn admit(&mut self, len: u32, now: Instant) -> Instant {
        let Limits { latency, iops, mibs } = self.limits;
        let second = Duration::from_secs(1);
        let request_cost = second * len.div_ceil(REQUEST_LEN_MAX) / iops;
        let byte_cost = second * len / mibs / (1 << 20);
        self.requests.spend(request_cost, now).max(self.bytes.spend(byte_cost, now)) + latency
    }
}

/// One limited resource, measured in the time that it takes to earn it.
struct Rate {
    /// Everything that is earned up to this time has been spent.
    spent_until: Instant,
}

impl Rate {
    /// Returns when `cost` has been earned.
    fn spend(&mut self, cost: Duration, now: Instant) -> Instant {
        let oldest_saving = now.checked_sub(BURST).unwrap_or(now);
        self.spent_until = self.spent_until.max(oldest_saving) + cost;
        self.spent_until.max(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The whole milliseconds in which an idle volume completes `count` simultaneous requests.
    fn millis(count: usize, len: u32) -> u128 {
        let limits = Limits { latency: Duration::from_millis(2), iops: 1000, mibs: 1000 };
        let created = Instant::now();
        let mut model = Model::new(limits, created);
        let now = created + Duration::from_secs(60);
        let done = (0..count).map(|_| model.admit(len, now)).max().unwrap_or(now);
        (done - now).as_millis()
    }

    #[test]
    fn requests_overlap_until_the_saved_capacity_is_spent() {
        assert_eq!([1, 100, 101, 1100].map(|count| millis(count, 4096)), [2, 2, 3, 1002]);
    }

    #[test]
    fn a_long_request_counts_as_several() {
        assert_eq!(millis(50, 1 << 20), 102);
    }

    #[test]
    fn bytes_are_limited_too() {
        let now = Instant::now();
        let limits = Limits { latency: Duration::from_micros(600), iops: 3000, mibs: 125 };
        let done = Model::new(limits, now).admit(1 << 20, now);
        assert_eq!(done - now, Duration::from_micros(8600));
    }
}
