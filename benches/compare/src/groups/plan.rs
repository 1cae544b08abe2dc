//! The settings of the multi-group workloads that have no raw baseline.

use std::{path::Path, time::Duration};

use crate::table::{ResultTable, Row};

/// The payload size in bytes.
pub(super) const LEN: usize = 256;

/// The settings of a run.
#[derive(Clone, Copy, Debug)]
pub struct Plan<'a> {
    /// A directory on the file system to measure.
    pub dir: &'a Path,
    /// The number of groups.
    pub groups: u64,
    /// The number of rounds. Results are medians over the rounds.
    pub rounds: usize,
    /// The duration of each idle measurement.
    pub span: Duration,
    /// The MiB of payload for `replay` and `scale`, if not the default.
    pub mib: Option<u64>,
    /// Whether to use small sizes, as a smoke test.
    pub quick: bool,
}

impl Plan<'_> {
    /// Returns the table of a workload that runs on hardlog only. Each row has a value per round.
    pub(super) fn table(
        &self,
        work: &str,
        rows: impl IntoIterator<Item = (&'static str, Vec<f64>)>,
    ) -> Vec<ResultTable> {
        let rows = rows.into_iter().map(|(name, ratios)| Row { name, cells: Vec::new(), ratios });
        let name = format!("{} groups, {work}", self.groups);
        vec![ResultTable { name, columns: &[], ratio: "hardlog", rows: rows.collect() }]
    }
}
