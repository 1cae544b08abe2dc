//! Percentiles of samples, and medians over rounds.

use std::time::{Duration, Instant};

/// A set of measured durations, in nanoseconds.
#[derive(Clone, Debug, Default)]
pub struct Samples {
    nanos: Vec<f64>,
}

impl Samples {
    /// Runs `work` and records its duration.
    pub fn time<T>(&mut self, work: impl FnOnce() -> T) -> T {
        let started = Instant::now();
        let result = work();
        self.push(started.elapsed());
        result
    }

    /// Records one duration.
    pub fn push(&mut self, took: Duration) {
        self.nanos.push(took.as_secs_f64() * 1e9);
    }

    /// Returns the number of samples.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.nanos.len()
    }

    /// Returns `true` if there are no samples.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.nanos.is_empty()
    }

    /// Returns the sum of all samples in nanoseconds.
    #[must_use]
    pub fn sum(&self) -> f64 {
        self.nanos.iter().sum()
    }

    /// Adds the samples of `other`.
    pub fn extend(&mut self, other: Self) {
        self.nanos.extend(other.nanos);
    }

    /// Returns the sample at quantile `part` (0 to 1), in nanoseconds.
    ///
    /// # Panics
    /// Panics if there are no samples.
    #[must_use]
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        clippy::cast_precision_loss,
        reason = "the rank is non-negative and far below 2^53"
    )]
    pub fn percentile(&self, part: f64) -> f64 {
        let rank = ((self.len() as f64 * part) as usize).min(self.len() - 1);
        *self.nanos.clone().select_nth_unstable_by(rank, f64::total_cmp).1
    }
}

/// Returns the median. For an even count, returns the larger of the two middle values.
///
/// # Panics
/// Panics if `values` is empty.
#[must_use]
pub fn median(mut values: Vec<f64>) -> f64 {
    values.sort_unstable_by(f64::total_cmp);
    values[values.len() / 2]
}

/// Returns the median, minimum and maximum over the rounds.
#[must_use]
pub fn spread(values: &[f64]) -> Option<(f64, f64, f64)> {
    let smallest = values.iter().copied().reduce(f64::min)?;
    let largest = values.iter().copied().reduce(f64::max)?;
    Some((median(values.to_vec()), smallest, largest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_ranks_and_the_last_one_is_the_largest() {
        let mut samples = Samples::default();
        for ms in (1..=100).rev() {
            samples.push(Duration::from_nanos(ms));
        }
        assert!((samples.percentile(0.5) - 51.0).abs() < 1e-6);
        assert!((samples.percentile(0.99) - 100.0).abs() < 1e-6);
        assert!((samples.percentile(1.0) - 100.0).abs() < 1e-6);
    }

    #[test]
    fn an_outlier_does_not_move_the_median() {
        assert!((median(vec![3.0, 900.0, 2.0]) - 3.0).abs() < 1e-9);
    }
}
