//! Runs the rounds of a measurement, and repeats those in which the machine was disturbed.
//!
//! Every round includes a trial of the raw baseline, which is always contender [`RAW`]. A round is
//! *disturbed* if one of these holds:
//!
//! - The baseline's rate is below two thirds of its best rate in the measurement.
//! - The baseline's p99 is more than three times its best p99 in the measurement.
//! - Other processes used more than a quarter of a core in user mode during the round.
//!
//! The limits are wide, because the disk of a virtual machine varies by 20% on an idle host. The
//! rule never looks at the results of a store, so it cannot discard a store's bad rounds.

use std::{
    fmt, thread,
    time::{Duration, Instant},
};

use crate::{
    arrivals::Pace, data::Rng, limit::Limit, process::CpuTimes, store::Result, trial::Trial,
};

/// The position of the raw baseline among the contenders.
pub const RAW: usize = 0;

const RATE_RATIO_MAX: f64 = 1.5;
const P99_RATIO_MAX: f64 = 3.0;
const OTHER_CORES_MAX: f64 = 0.25;
/// The kernel counts CPU time in ticks of 10 ms, so a shorter round is treated as this long.
const CPU_PERIOD_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_millis(300);

/// How often a measurement runs.
#[derive(Clone, Debug)]
pub struct Schedule {
    /// The number of rounds in the result.
    pub rounds: usize,
    /// The most rounds that are repeated. `None` allows half of `rounds`, rounded up.
    pub repeats_max: Option<usize>,
    /// The usual duration of a trial. The pause before each trial is a tenth of it, up to 300 ms.
    pub span: Duration,
    /// No round starts that would exceed this limit, except the first.
    pub limit: Limit,
    /// The offered load, as a share of the slowest store's maximum rate. `None` means full speed.
    pub load: Option<f64>,
}

/// The results of the rounds that were kept.
#[derive(Clone, Debug)]
pub struct Rounds<T> {
    /// For each contender, one result per round.
    pub by_contender: Vec<Vec<T>>,
    /// How many rounds were disturbed.
    pub disturbance: Disturbance,
}

/// How many rounds of a measurement were disturbed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Disturbance {
    /// The rounds that were discarded and run again.
    pub repeated: usize,
    /// The disturbed rounds in the result, for which no repeats or no time remained.
    pub remaining: usize,
}

impl fmt::Display for Disturbance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} repeated, {} still disturbed", self.repeated, self.remaining)
    }
}

/// Measures each of `N` contenders `count` times, rotating which one runs first. Unlike a
/// [`Schedule`], it needs no raw baseline and repeats nothing.
///
/// # Errors
/// Returns the first error of `measure`.
pub fn in_turns<T, const N: usize>(
    count: usize,
    mut measure: impl FnMut(usize) -> Result<T>,
) -> Result<[Vec<T>; N]> {
    let mut all = [const { Vec::new() }; N];
    for contender in (0..count).flat_map(|round| round..round + N).map(|place| place % N) {
        all[contender].push(measure(contender)?);
    }
    Ok(all)
}

/// The state of the machine during one round.
#[derive(Clone, Copy, Debug)]
struct Conditions {
    raw_rate: f64,
    raw_p99: f64,
    other_cores: f64,
}

impl Schedule {
    /// Returns a schedule with the default number of repeats and no time limit.
    #[must_use]
    pub fn new(rounds: usize, span: Duration) -> Self {
        Self { rounds, repeats_max: None, span, limit: Limit::default(), load: None }
    }

    /// Calls `trial` for each of the `contenders` in each round. The order is random, and reversed
    /// in every second round, so that no contender always inherits the disk work of the same one.
    ///
    /// # Errors
    /// Returns the first error of `trial`, or an interrupt.
    pub fn run<T: AsRef<Trial>>(
        &self,
        contenders: usize,
        mut trial: impl FnMut(usize) -> Result<T>,
    ) -> Result<Rounds<T>> {
        let mut rng = Rng::new(11);
        let mut order: Vec<usize> = (0..contenders).collect();
        self.run_interleaved(|round| {
            if round % 2 == 0 {
                order.sort_by_cached_key(|_| rng.next_u64());
            } else {
                order.reverse();
            }
            let mut results = Vec::new();
            for &contender in &order {
                self.limit.check_interrupt()?;
                thread::sleep(PAUSE_MAX.min(self.span / 10));
                results.push((contender, trial(contender)?));
            }
            results.sort_by_key(|(contender, _)| *contender);
            Ok(results.into_iter().map(|(_, result)| result).collect())
        })
    }

    /// Like [`Schedule::run`], at the schedule's load. To find the rate for that, each store first
    /// has one trial at full speed.
    ///
    /// # Errors
    /// As [`Schedule::run`].
    pub fn run_at_load<T: AsRef<Trial>>(
        &self,
        contenders: usize,
        mut trial: impl FnMut(usize, Pace) -> Result<T>,
    ) -> Result<Rounds<T>> {
        let mut pace = Pace::FullSpeed;
        if let Some(load) = self.load {
            assert!(contenders > RAW + 1, "a load is relative to a store");
            let mut slowest = f64::INFINITY;
            for store in RAW + 1..contenders {
                self.limit.check_interrupt()?;
                slowest = slowest.min(trial(store, Pace::FullSpeed)?.as_ref().rate());
            }
            pace = Pace::Every(Duration::from_secs_f64((load * slowest).recip()));
        }
        self.run(contenders, |contender| trial(contender, pace))
    }

    /// Returns what a heading says about the load, which is nothing at full speed.
    #[must_use]
    pub fn load_suffix(&self) -> String {
        self.load.map_or(String::new(), |load| format!(", load {load}"))
    }

    /// Like [`Schedule::run`], for contenders that alternate within a round. `round` receives the
    /// round's number and returns one result per contender.
    ///
    /// # Errors
    /// Returns the first error of `round`.
    pub fn run_interleaved<T: AsRef<Trial>>(
        &self,
        mut round: impl FnMut(usize) -> Result<Vec<T>>,
    ) -> Result<Rounds<T>> {
        self.repeat(|number| {
            let started = Instant::now();
            let before = CpuTimes::now();
            let results = round(number)?;
            let others = CpuTimes::now().zip(before).map(|(now, then)| now.others - then.others);
            let period = started.elapsed().max(CPU_PERIOD_MIN);
            let raw = results[RAW].as_ref();
            let conditions = Conditions {
                raw_rate: raw.rate(),
                raw_p99: raw.samples.percentile(0.99),
                other_cores: others.unwrap_or(0.0) / period.as_secs_f64(),
            };
            Ok((conditions, results))
        })
    }

    /// Runs rounds until enough of them are undisturbed, and keeps the least disturbed ones.
    fn repeat<T>(
        &self,
        mut round: impl FnMut(usize) -> Result<(Conditions, Vec<T>)>,
    ) -> Result<Rounds<T>> {
        let repeats_max = self.repeats_max.unwrap_or(self.rounds.div_ceil(2));
        let mut conditions = Vec::new();
        let mut results = Vec::new();
        loop {
            let started = Instant::now();
            let (state, result) = round(results.len())?;
            conditions.push(state);
            results.push(result);
            // A better baseline can show that earlier rounds were disturbed, so judge all again.
            let undisturbed = severities(&conditions).filter(|&severity| severity <= 1.0).count();
            if undisturbed >= self.rounds
                || results.len() >= self.rounds.saturating_add(repeats_max)
                || !self.limit.has_time_for(started.elapsed())
            {
                break;
            }
        }
        let mut ranked: Vec<_> = severities(&conditions).zip(results).collect();
        ranked.sort_by(|a, b| a.0.total_cmp(&b.0));
        ranked.truncate(self.rounds);
        let disturbance = Disturbance {
            repeated: conditions.len() - ranked.len(),
            remaining: ranked.iter().filter(|(severity, _)| *severity > 1.0).count(),
        };
        let mut by_contender: Vec<Vec<T>> = Vec::new();
        for (_, results) in ranked {
            by_contender.resize_with(results.len(), Vec::new);
            by_contender.iter_mut().zip(results).for_each(|(all, result)| all.push(result));
        }
        Ok(Rounds { by_contender, disturbance })
    }
}

/// Returns, for each round, its worst deviation as a multiple of the limit for that deviation. A
/// round with more than 1 is disturbed.
fn severities(rounds: &[Conditions]) -> impl Iterator<Item = f64> {
    let best_rate = rounds.iter().map(|round| round.raw_rate).fold(0.0, f64::max);
    let best_p99 = rounds.iter().map(|round| round.raw_p99).fold(f64::INFINITY, f64::min);
    rounds.iter().map(move |round| {
        let rate = best_rate / round.raw_rate / RATE_RATIO_MAX;
        let p99 = round.raw_p99 / best_p99 / P99_RATIO_MAX;
        rate.max(p99).max(round.other_cores / OTHER_CORES_MAX)
    })
}

#[cfg(test)]
mod tests;
