//! Shared code for the tests in `all/` and `counted/` and for the search programs in `bin/`.

pub mod combined;
pub mod counting;
pub mod crash;
pub mod damage;
pub mod evidence;
pub mod files;
pub mod groups;
pub mod intercept;
pub mod interrupted_copies;
pub mod io_faults;
pub mod mode;
pub mod peer_repair;
pub mod repair;
pub mod view;

use std::path::{Path, PathBuf};

/// The repository's root directory.
#[must_use]
pub fn repository() -> PathBuf {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    here.parent().map(Path::to_path_buf).unwrap_or_default()
}

/// Returns the calls from `first` to `last` at which to interrupt an operation: all of them at full
/// effort, and otherwise `count` evenly spaced ones that end with `last`.
pub(crate) fn cut_points(first: u64, last: u64, count: u64) -> impl Iterator<Item = u64> {
    let step = hardlog_effort::budget((last - first + 1).div_ceil(count), 1);
    (first..=last).filter(move |cut| (last - cut).is_multiple_of(step))
}

/// Reports a skipped test on standard error, bypassing the test harness's output capture.
pub fn skipped(test: &str, why: &str) {
    use std::io::Write;
    // A closed standard error is no reason to fail the test.
    let _ = writeln!(std::io::stderr(), "SKIPPED {test}: {why}");
}
