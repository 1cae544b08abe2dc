//! Formats results and their targets as rows of a Markdown table.

use std::fmt;

use crate::{
    rounds::{Disturbance, RAW, Rounds},
    stats::median,
};

/// A value that a workload derives from each result of type `T`.
#[derive(Debug)]
pub struct Quantity<T> {
    /// The name shown in result tables.
    pub name: &'static str,
    value: fn(&T) -> f64,
    /// Formats a value with its unit.
    pub format: fn(f64) -> String,
}

impl<T> Quantity<T> {
    /// `value` returns NaN for a result that lacks the quantity.
    pub const fn new(name: &'static str, value: fn(&T) -> f64, format: fn(f64) -> String) -> Self {
        Self { name, value, format }
    }

    /// Returns the value of each round in which it is defined.
    pub fn values(&self, rounds: &[T]) -> Vec<f64> {
        rounds.iter().map(self.value).filter(|value| value.is_finite()).collect()
    }

    /// Returns the median over the rounds.
    pub fn median(&self, rounds: &[T]) -> f64 {
        median(rounds.iter().map(self.value).collect())
    }

    /// Formats the median over the rounds, or a dash if there is none.
    pub fn cell(&self, rounds: &[T]) -> String {
        let median = self.median(rounds);
        if median.is_finite() { (self.format)(median) } else { "–".into() }
    }

    /// Returns the ratio between `ours` and `other` in each round in which it is defined.
    pub fn ratios(&self, ours: &[T], other: &[T]) -> Vec<f64> {
        let ratios = ours.iter().zip(other).map(|(a, b)| (self.value)(a) / (self.value)(b));
        ratios.filter(|ratio| ratio.is_finite()).collect()
    }

    /// Returns a row that compares `contender` with the raw baseline. Its result is NaN if the
    /// baseline lacks the quantity.
    pub fn figure(&self, workload: &str, rounds: &Rounds<T>, contender: usize) -> Figure {
        let ours = &rounds.by_contender[contender];
        let raw = &rounds.by_contender[RAW];
        let ratios = self.ratios(ours, raw);
        Figure {
            name: format!("{workload}: {}", self.name),
            engine: self.cell(ours),
            raw: self.cell(raw),
            value: if ratios.is_empty() { f64::NAN } else { median(ratios) },
            unit: "×",
            target: Target::ReportOnly,
        }
    }
}

/// The target for a result.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Target {
    /// The result must not exceed this value.
    AtMost(f64),
    /// The result must reach this value.
    AtLeast(f64),
    /// There is no target; the result is only reported.
    ReportOnly,
}

/// One row of the result table.
#[derive(Clone, Debug)]
pub struct Figure {
    /// The name of the measurement.
    pub name: String,
    /// The log's measurement, formatted with its unit.
    pub engine: String,
    /// The baseline's measurement, formatted with its unit.
    pub raw: String,
    /// The result that is compared with the target.
    pub value: f64,
    /// The unit of `value`: `×` for a ratio to the baseline, or empty for a count.
    pub unit: &'static str,
    /// The target for `value`.
    pub target: Target,
}

impl Figure {
    /// Returns the header rows of a table of figures, with the names of the two contenders.
    #[must_use]
    pub fn heading(engine: &str, raw: &str) -> String {
        heading(&["figure"], &[engine, raw, "result", "target", ""])
    }

    /// Returns the row that tells how many rounds of a workload were disturbed.
    #[must_use]
    pub fn disturbance(workload: &str, disturbance: Disturbance) -> Self {
        Self {
            name: format!("{workload}: rounds"),
            engine: disturbance.to_string(),
            raw: "–".into(),
            value: f64::NAN,
            unit: "",
            target: Target::ReportOnly,
        }
    }

    /// Returns whether the target is met, or `None` if there is no target.
    #[must_use]
    pub fn is_met(&self) -> Option<bool> {
        match self.target {
            Target::AtMost(limit) => Some(self.value <= limit),
            Target::AtLeast(limit) => Some(self.value >= limit),
            Target::ReportOnly => None,
        }
    }
}

impl fmt::Display for Figure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, engine, raw, value, target, .. } = self;
        let unit = if self.unit.is_empty() { String::new() } else { format!(" {}", self.unit) };
        let limit = match target {
            Target::AtMost(limit) => format!("≤ {limit}{unit}"),
            Target::AtLeast(limit) => format!("≥ {limit}{unit}"),
            Target::ReportOnly => "–".to_owned(),
        };
        let mark = match self.is_met() {
            Some(true) => "pass",
            Some(false) => "MISS",
            None => "",
        };
        let value = if value.is_nan() { "–".into() } else { format!("{value:.2}{unit}") };
        let values: [&str; 5] = [engine, raw, &value, &limit, mark];
        f.write_str(&row(&[name], &values))
    }
}

/// Formats the two header rows of a table. Its labels are aligned left, and its values right.
#[must_use]
pub fn heading(labels: &[&str], values: &[&str]) -> String {
    let rule = "---|".repeat(labels.len()) + &"---:|".repeat(values.len());
    format!("{}\n|{rule}", row(labels, values))
}

/// Formats one row of a table.
#[must_use]
pub fn row(labels: &[&str], values: &[impl AsRef<str>]) -> String {
    let cells: Vec<_> = labels.iter().copied().chain(values.iter().map(AsRef::as_ref)).collect();
    format!("| {} |", cells.join(" | "))
}

/// Formats a duration given in nanoseconds with a suitable unit.
#[must_use]
pub fn time(nanos: f64) -> String {
    match nanos {
        n if n < 1e3 => format!("{n:.0} ns"),
        n if n < 1e6 => format!("{:.1} µs", n / 1e3),
        n => format!("{:.2} ms", n / 1e6),
    }
}

/// Formats a number without decimal places.
#[must_use]
pub fn whole(value: f64) -> String {
    format!("{value:.0}")
}

/// Formats a number with two decimal places.
#[must_use]
pub fn decimal(value: f64) -> String {
    format!("{value:.2}")
}

/// Formats a number of bytes in MiB.
#[must_use]
pub fn mebibytes(bytes: f64) -> String {
    format!("{:.0} MiB", bytes / f64::from(1 << 20))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_figure_equal_to_its_target_passes_and_a_worse_one_fails() {
        let figure = |value, target| Figure {
            name: "x".into(),
            engine: time(1.1),
            raw: time(1.0),
            value,
            unit: "×",
            target,
        };
        assert_eq!(figure(1.1, Target::AtMost(1.1)).is_met(), Some(true));
        assert_eq!(figure(1.11, Target::AtMost(1.1)).is_met(), Some(false));
        assert_eq!(figure(0.9, Target::AtLeast(0.95)).is_met(), Some(false));
        assert!(figure(9.0, Target::ReportOnly).to_string().ends_with("| – |  |"));
    }
}
