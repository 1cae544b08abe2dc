//! A *trial* is one timed run of one contender (the log, another store or the raw baseline). In
//! each round of a benchmark, every contender gets one trial.

use std::{
    panic::resume_unwind,
    path::Path,
    sync::{Barrier, OnceLock},
    thread,
    time::{Duration, Instant},
};

use crate::{
    arrivals::{Arrivals, Pace},
    device::Counters,
    process::CpuTimes,
    stats::{Samples, median},
};

/// The measurements of one trial.
#[derive(Clone, Debug)]
pub struct Trial {
    /// The latency of each write, including its sync.
    pub samples: Samples,
    /// The duration of the trial.
    pub seconds: f64,
    /// The change in the device counters during the trial, if they are available.
    pub device: Option<Counters>,
    /// The CPU time of all threads of the process during the trial, or NaN if it is unavailable.
    pub cpu_seconds: f64,
    /// The store's disk usage after the trial, or NaN if it was not measured.
    pub disk_bytes: f64,
}

impl AsRef<Self> for Trial {
    fn as_ref(&self) -> &Self {
        self
    }
}

/// Makes a trial that lasts as long as its samples together.
impl From<Samples> for Trial {
    fn from(samples: Samples) -> Self {
        let seconds = samples.sum() / 1e9;
        Self::of(samples, seconds)
    }
}

/// The clock and the counters at the start of a trial.
#[derive(Debug)]
pub struct Start<'a> {
    dir: &'a Path,
    device: Option<Counters>,
    cpu: Option<CpuTimes>,
    time: Instant,
}

impl<'a> Start<'a> {
    /// Starts a trial on the device that holds `dir`.
    #[must_use]
    pub fn now(dir: &'a Path) -> Self {
        Self { dir, device: Counters::of(dir), cpu: CpuTimes::now(), time: Instant::now() }
    }

    /// Ends the trial, whose writes took `samples`.
    #[must_use]
    pub fn finish(self, samples: Samples) -> Trial {
        let seconds = self.time.elapsed().as_secs_f64();
        let device = Counters::of(self.dir).zip(self.device).map(|(now, then)| now - then);
        let cpu = CpuTimes::now().zip(self.cpu).map(|(now, then)| now.own - then.own);
        Trial {
            samples,
            seconds,
            device,
            cpu_seconds: cpu.unwrap_or(f64::NAN),
            disk_bytes: f64::NAN,
        }
    }
}

impl Trial {
    /// Returns a trial without device counters and CPU time.
    #[must_use]
    pub const fn of(samples: Samples, seconds: f64) -> Self {
        Self { samples, seconds, device: None, cpu_seconds: f64::NAN, disk_bytes: f64::NAN }
    }

    /// Calls `write` repeatedly for `span` on the current thread, and at least once. Reads the
    /// counters of the device that holds `dir`.
    ///
    /// # Errors
    /// Returns the error of the first write that fails.
    pub fn run<E>(
        dir: &Path,
        span: Duration,
        write: impl FnMut() -> Result<(), E>,
    ) -> Result<Self, E> {
        Self::run_at_most(dir, span, usize::MAX, write)
    }

    /// Like [`Trial::run`], but ends early after `count_max` writes.
    ///
    /// # Errors
    /// Returns the error of the first write that fails.
    pub fn run_at_most<E>(
        dir: &Path,
        span: Duration,
        count_max: usize,
        write: impl FnMut() -> Result<(), E>,
    ) -> Result<Self, E> {
        Self::run_paced(dir, span, count_max, Pace::FullSpeed, write)
    }

    /// Like [`Trial::run_at_most`], for the requests that arrive at `pace` during `span`.
    ///
    /// # Errors
    /// Returns the error of the first write that fails.
    pub fn run_paced<E>(
        dir: &Path,
        span: Duration,
        count_max: usize,
        pace: Pace,
        write: impl FnMut() -> Result<(), E>,
    ) -> Result<Self, E> {
        let start = Start::now(dir);
        let arrivals = Arrivals::new(pace, start.time, 0, 1);
        Ok(start.finish(repeat(arrivals, span, count_max, write)?))
    }

    /// Like [`Trial::run_paced`], but calls `write` from `threads` threads concurrently.
    ///
    /// # Errors
    /// Returns the error of a write that fails.
    pub fn run_threads<E: Send>(
        dir: &Path,
        span: Duration,
        threads: usize,
        pace: Pace,
        write: &(dyn Fn() -> Result<(), E> + Sync),
    ) -> Result<Self, E> {
        let barrier = Barrier::new(threads + 1);
        let first_arrival = OnceLock::new();
        let writer = &|thread| {
            barrier.wait();
            let arrivals =
                Arrivals::new(pace, *first_arrival.get_or_init(Instant::now), thread, threads);
            repeat(arrivals, span, usize::MAX, write)
        };
        thread::scope(|scope| {
            let writers: Vec<_> =
                (0..threads).map(|thread| scope.spawn(move || writer(thread))).collect();
            // Before the barrier, because the writers may all run before this thread does again.
            let start = Start::now(dir);
            barrier.wait();
            let mut samples = Samples::default();
            for writer in writers {
                samples.extend(writer.join().unwrap_or_else(|panic| resume_unwind(panic))?);
            }
            Ok(start.finish(samples))
        })
    }

    /// Runs `last`, such as a final sync, and adds its time to the duration of the trial.
    ///
    /// # Errors
    /// Returns the error of `last`.
    pub fn including<E>(mut self, last: impl FnOnce() -> Result<(), E>) -> Result<Self, E> {
        let started = Instant::now();
        last()?;
        self.seconds += started.elapsed().as_secs_f64();
        Ok(self)
    }

    /// Returns the number of writes per second.
    #[must_use]
    #[expect(clippy::cast_precision_loss, reason = "write counts are far below 2^53")]
    pub fn rate(&self) -> f64 {
        self.samples.len() as f64 / self.seconds
    }

    /// Returns the CPU time per write in nanoseconds, or NaN if it is unavailable.
    #[must_use]
    #[expect(clippy::cast_precision_loss, reason = "write counts are far below 2^53")]
    pub fn cpu_per_write(&self) -> f64 {
        self.cpu_seconds * 1e9 / self.samples.len() as f64
    }

    /// Returns the device counter selected by `pick`, divided by the number of writes. Returns NaN
    /// if device counters are unavailable.
    #[must_use]
    #[expect(clippy::cast_precision_loss, reason = "byte counts are far below 2^53")]
    pub fn device_per_write(&self, pick: fn(&Counters) -> u64) -> f64 {
        let counted = self.device.as_ref().map_or(f64::NAN, |device| pick(device) as f64);
        counted / self.samples.len() as f64
    }
}

/// Calls `write` for each request that arrives within `span`, but at most `count_max` times.
fn repeat<E>(
    mut arrivals: Arrivals,
    span: Duration,
    count_max: usize,
    mut write: impl FnMut() -> Result<(), E>,
) -> Result<Samples, E> {
    let started = arrivals.next_at();
    let mut samples = Samples::default();
    loop {
        arrivals.serve(&mut samples, &mut write)?;
        if arrivals.next_at() - started >= span || samples.len() >= count_max {
            return Ok(samples);
        }
    }
}

/// Returns the median of `figure` over `trials`.
#[must_use]
pub fn median_of(trials: &[Trial], figure: impl Fn(&Trial) -> f64) -> f64 {
    median(trials.iter().map(figure).collect())
}

/// Computes the ratio of `figure` between `trials` and `other` in each round, and returns the
/// median.
#[must_use]
pub fn median_ratio(trials: &[Trial], other: &[Trial], figure: impl Fn(&Trial) -> f64) -> f64 {
    median(trials.iter().zip(other).map(|(ours, raw)| figure(ours) / figure(raw)).collect())
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[test]
    fn a_trial_counts_every_write_of_every_thread() {
        let dir = std::env::temp_dir();
        let calls = AtomicUsize::new(0);
        let write = || {
            calls.fetch_add(1, Ordering::Relaxed);
            thread::sleep(Duration::from_millis(1));
            Ok::<_, ()>(())
        };
        let span = Duration::from_millis(50);
        let one = Trial::run(&dir, span, write).unwrap();
        assert!(one.samples.percentile(0.0) >= 1e6 && one.rate() <= 1000.0, "{}", one.rate());
        let many = Trial::run_threads(&dir, span, 8, Pace::FullSpeed, &write).unwrap();
        assert!(many.samples.len() >= 8 && many.rate() <= 8000.0, "{}", many.rate());
        assert!(many.seconds >= span.as_secs_f64(), "{}", many.seconds);
        assert_eq!(one.samples.len() + many.samples.len(), calls.load(Ordering::Relaxed));
        assert!(Trial::run(&dir, span, || Err(7)).is_err());
        assert_eq!(Trial::run_threads(&dir, span, 8, Pace::FullSpeed, &|| Err(7)).unwrap_err(), 7);
    }

    #[test]
    fn a_store_that_falls_behind_still_serves_every_request() {
        let ms = Duration::from_millis(1);
        let write = || {
            thread::sleep(3 * ms);
            Ok::<_, ()>(())
        };
        let trial = Trial::run_threads(Path::new("."), 20 * ms, 2, Pace::Every(ms), &write);
        assert_eq!(trial.unwrap().samples.len(), 20);
    }

    #[test]
    fn a_trial_has_at_least_one_write_and_at_most_its_maximum() {
        let count = |span, count_max| {
            let trial = Trial::run_at_most(Path::new("."), span, count_max, || Ok::<_, ()>(()));
            trial.unwrap().samples.len()
        };
        assert_eq!(count(Duration::ZERO, 5), 1);
        assert_eq!(count(Duration::MAX, 5), 5);
    }
}
