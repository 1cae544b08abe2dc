//! The options, values and exit codes that the benchmarks' command lines have in common.
//!
//! A parser returns `None` for an unknown option or an invalid value.

use std::{process::ExitCode, str::FromStr, time::Duration};

use crate::{rounds::Schedule, store::Result, trial::parse_span};

/// The values of `--rounds`, `--repeats` and `--seconds`. `None` leaves the workload's default.
#[derive(Clone, Copy, Debug, Default)]
pub struct Timing {
    /// See [`Schedule::rounds`].
    pub rounds: Option<usize>,
    /// See [`Schedule::repeats_max`].
    pub repeats_max: Option<usize>,
    /// See [`Schedule::span`].
    pub span: Option<Duration>,
}

impl Timing {
    /// Applies one option.
    pub fn set(&mut self, option: &str, value: &str) -> Option<()> {
        match option {
            "--rounds" => self.rounds = Some(positive(value)?),
            "--repeats" => self.repeats_max = Some(value.parse().ok()?),
            "--seconds" => self.span = Some(parse_span(value)?),
            _ => return None,
        }
        Some(())
    }

    /// Returns `default` with the options that were given.
    #[must_use]
    pub fn or(self, default: Schedule) -> Schedule {
        Schedule {
            rounds: self.rounds.unwrap_or(default.rounds),
            repeats_max: self.repeats_max.or(default.repeats_max),
            span: self.span.unwrap_or(default.span),
            ..default
        }
    }
}

/// Parses a number above zero.
#[must_use]
pub fn positive<T: FromStr + Default + PartialOrd>(word: &str) -> Option<T> {
    word.parse().ok().filter(|number| *number > T::default())
}

/// Parses a list with commas, such as `8,64`.
pub fn list<'a, T>(words: &'a str, item: impl Fn(&'a str) -> Option<T>) -> Option<Vec<T>> {
    words.split(',').map(item).collect()
}

/// Passes the program's arguments to `run`, and prints `usage` if that rejects them.
pub fn main(usage: &str, run: impl FnOnce(&[&str]) -> Option<Result<()>>) -> ExitCode {
    let args: Vec<_> = std::env::args_os().skip(1).collect();
    let words: Option<Vec<&str>> = args.iter().map(|arg| arg.to_str()).collect();
    let Some(result) = words.and_then(|words| run(&words)) else {
        eprintln!("{usage}");
        return ExitCode::from(2);
    };
    exit_code(result)
}

/// Prints the error, if there is one.
pub(crate) fn exit_code(result: Result<()>) -> ExitCode {
    let Err(error) = result else { return ExitCode::SUCCESS };
    eprintln!("benchmark failed: {error}");
    ExitCode::FAILURE
}
