//! The comparisons of single logs. Except for `disturbed`, their workloads are those of
//! `hardlog_benches::measure`, and these modules turn the results into tables.

use std::io::{self, Write};

use hardlog_benches::{measure::Plan, shape::Shape};

use crate::store::Kind;

pub mod disturbed;
pub mod sealed;
pub mod writes;

/// The settings of a run.
#[derive(Clone, Debug)]
pub struct Comparison {
    /// The settings of the workloads. Without shapes, each workload has its default.
    pub plan: Plan,
    /// The stores to compare.
    pub kinds: Vec<Kind>,
    /// The size of the large logs and snapshots in MiB, if not the default.
    pub mib: Option<u64>,
    /// The numbers of threads for group commit.
    pub threads: Vec<usize>,
}

impl Comparison {
    /// Returns the size of the large logs and snapshots in MiB.
    #[must_use]
    pub fn mib(&self) -> u64 {
        self.mib.unwrap_or_else(|| self.plan.pick(16, 1024))
    }

    /// Returns the selected batch shapes, or `default` if none was selected.
    #[must_use]
    pub fn shapes_or<'a>(&'a self, default: &'a [Shape]) -> &'a [Shape] {
        if self.plan.shapes.is_empty() { default } else { &self.plan.shapes }
    }
}

/// Prints a progress message to standard error, because a run takes many minutes.
fn note(what: &str) {
    let _ = writeln!(io::stderr(), "… {what}");
}
