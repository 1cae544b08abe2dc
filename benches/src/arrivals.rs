//! When the requests of a trial arrive, and thus from when their latency counts.

use std::{
    thread,
    time::{Duration, Instant},
};

use crate::{cli::Parsed, stats::Samples};

/// How requests arrive at a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    /// A closed loop: a thread's next request arrives when its previous one has ended.
    FullSpeed,
    /// An open loop: requests arrive at this interval, and go to the threads in turn. A stall thus
    /// counts for every request that arrives during it.
    Every(Duration),
}

/// Parses the value of `--load`.
pub fn parse_load(share: &str) -> Parsed<f64> {
    let share = share.parse().ok().filter(|share| (0.01..=1.0).contains(share));
    share.ok_or_else(|| "expected a share from 0.01 to 1".to_owned())
}

/// The requests of one thread.
#[derive(Debug)]
pub(crate) struct Arrivals {
    /// When the next one arrives, and the interval after it; `None` at full speed.
    scheduled: Option<(Instant, Duration)>,
}

impl Arrivals {
    /// The requests of one of `threads` threads, in a trial that begins at `start`.
    pub(crate) fn new(pace: Pace, start: Instant, thread: usize, threads: usize) -> Self {
        let Pace::Every(interval) = pace else { return Self { scheduled: None } };
        let times = |count| interval * u32::try_from(count).expect("a number of threads");
        Self { scheduled: Some((start + times(thread), times(threads))) }
    }

    /// When the next request arrives, or has arrived.
    pub(crate) fn next_at(&self) -> Instant {
        self.scheduled.map_or_else(Instant::now, |(next, _)| next)
    }

    /// Waits for the next request, runs `work`, and records the time since the request arrived.
    pub(crate) fn serve<T>(&mut self, samples: &mut Samples, work: impl FnOnce() -> T) -> T {
        let Some((next, interval)) = &mut self.scheduled else { return samples.time(work) };
        thread::sleep(next.saturating_duration_since(Instant::now()));
        let result = work();
        samples.push(next.elapsed());
        *next += *interval;
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn a_stall_counts_for_later_requests_and_does_not_move_the_schedule() {
        let start = Instant::now();
        let mut arrivals = Arrivals::new(Pace::Every(MS), start, 1, 2);
        let mut samples = Samples::default();
        arrivals.serve(&mut samples, || thread::sleep(10 * MS));
        assert_eq!(arrivals.next_at(), start + 3 * MS);
        arrivals.serve(&mut samples, || ());
        // A sleep never ends early, so this holds under any load.
        assert!(samples.percentile(0.0) >= 8e6);
    }
}
