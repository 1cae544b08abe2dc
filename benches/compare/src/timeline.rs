//! Commit latency over time, which the `disturbed` workload records and plots.

#[cfg(feature = "plots")]
mod plot;

use std::ops::Range;

#[cfg(feature = "plots")]
pub use self::plot::write;

/// The commits of one contender. Points in time are seconds since the first commit.
#[derive(Clone, Debug, Default)]
pub struct Timeline {
    /// The start of each commit and its latency in milliseconds, in order.
    pub commits: Vec<(f64, f64)>,
    /// The commits that started a new log file.
    pub rotations: Vec<f64>,
    /// The names and periods of the disturbances.
    pub periods: Vec<(&'static str, Range<f64>)>,
}

/// Stands in for the function that writes a plot.
///
/// # Errors
/// Always fails.
#[cfg(not(feature = "plots"))]
pub fn write(_: &std::path::Path, _: &str, _: &[(&str, &Timeline)]) -> crate::store::Result<()> {
    Err("cannot write the plot: build with `--features plots`".into())
}
