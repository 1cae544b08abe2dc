//! Scales the searches in the tests with `HARDLOG_TEST_EFFORT`, which is `quick` (the default) or
//! `full`.
//!
//! Only the number of seeds, crash states, damaged bits or seconds may depend on the effort. A
//! regression test must detect its fault at both levels.
//!
//! A quick run omits the checks of how often an event occurred, and the negative controls of
//! interrupted backups and repairs. The combined, crash and damage tests run fewer cases with
//! compression or encryption than in plain mode.
//!
//! At full effort, `HARDLOG_CLUSTERS` sets the number of simulated clusters (1,000), and
//! `HARDLOG_MISTAKE_SEEDS` the seeds of the incidents with an operator's mistake.
//! `HARDLOG_SHORTAGE_STRIDE` is the distance between the calls that `tests/shortages` samples. With
//! `HARDLOG_REQUIRE_PROGRAMS=1`, tests outside `tests/all` fail if a program is missing.

pub mod files;
mod mount;
pub mod payloads;
mod process;
mod releases;
// The engine's own tests use this crate, so it cannot depend on the engine.
#[path = "../../../storage/src/rng.rs"]
pub mod rng;
mod temp_dir;
mod wait;

use std::{env, fmt::Debug, str::FromStr};

pub use mount::Mount;
pub use process::{KillOnDrop, report_skipped, skipped};
pub use releases::unpack_releases;
pub use temp_dir::low_latency_temp_dir;
pub use wait::{holds_within, poll};

const EFFORT: &str = "HARDLOG_TEST_EFFORT";

/// Whether the searches run with their full budgets.
///
/// # Panics
/// If the setting is neither `quick` nor `full`, so that a typo cannot shorten a search.
#[must_use]
pub fn is_full() -> bool {
    parse_effort(variable(EFFORT).as_deref())
}

/// Returns the budget for the current effort.
pub fn budget<T>(quick: T, full: T) -> T {
    if is_full() { full } else { quick }
}

/// Returns the value of the environment variable `name`, or `default` if it is unset or empty.
///
/// # Panics
/// If the value cannot be parsed.
pub fn setting<T: FromStr<Err: Debug>>(name: &str, default: T) -> T {
    let Some(value) = variable(name) else {
        return default;
    };
    value.parse().unwrap_or_else(|error| panic!("cannot parse {name}={value}: {error:?}"))
}

fn variable(name: &str) -> Option<String> {
    let value = env::var_os(name).filter(|value| !value.is_empty())?;
    Some(value.to_string_lossy().into_owned())
}

fn parse_effort(value: Option<&str>) -> bool {
    match value {
        None | Some("quick") => false,
        Some("full") => true,
        Some(other) => panic!("cannot parse {EFFORT}={other}: set it to quick or full"),
    }
}

#[cfg(test)]
mod tests {
    use super::parse_effort;

    #[test]
    fn the_effort_is_quick_unless_it_is_full() {
        assert!(!parse_effort(None));
        assert!(!parse_effort(Some("quick")));
        assert!(parse_effort(Some("full")));
    }

    #[test]
    #[should_panic(expected = "set it to quick or full")]
    fn an_unknown_effort_is_rejected() {
        parse_effort(Some("ful"));
    }
}
