//! The options, values and exit codes that the benchmarks' command lines have in common.

use std::{env, path::Path, process::ExitCode, str::FromStr, time::Duration};

use hardlog::internal::printable;

use crate::{rounds::Schedule, store::Result};

/// The value of an option, or what was expected.
pub type Parsed<T> = std::result::Result<T, String>;

/// The rounds of a workload. `None` leaves the workload's default.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub struct Timing {
    /// Report medians over this many rounds (default: 5).
    #[arg(long, value_parser = positive::<usize>)]
    pub rounds: Option<usize>,
    /// Repeat at most this many disturbed rounds (default: half of the rounds).
    #[arg(long = "repeats")]
    pub repeats_max: Option<usize>,
    /// How long each contender writes per round (default: 2 to 15, by workload).
    #[arg(long = "seconds", value_name = "SECONDS", value_parser = span)]
    pub span: Option<Duration>,
}

impl Timing {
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
pub fn positive<T: FromStr + Default + PartialOrd>(word: &str) -> Parsed<T> {
    let number = word.parse().ok().filter(|number| *number > T::default());
    number.ok_or_else(|| "expected a number above 0".to_owned())
}

/// Parses a number of seconds above zero.
pub(crate) fn span(seconds: &str) -> Parsed<Duration> {
    let span = Duration::try_from_secs_f64(positive(seconds)?).ok().filter(|it| !it.is_zero());
    span.ok_or_else(|| "the time is out of range".to_owned())
}

/// Finds the item of `all` whose name is `word`.
pub fn named<T: Copy>(all: &[T], name: fn(&T) -> &str, word: &str) -> Parsed<T> {
    let found = all.iter().find(|item| name(item) == word).copied();
    found.ok_or_else(|| format!("expected {}", all.iter().map(name).collect::<Vec<_>>().join(", ")))
}

/// Runs the child process that the arguments ask for, if any. `run` receives the words and the
/// directory of [`data::child`](crate::data::child), and returns `None` if it does not know them.
pub fn child(run: impl FnOnce(&[&str], &Path) -> Option<Result<()>>) -> Option<ExitCode> {
    let args: Vec<_> = env::args_os().skip(1).collect();
    let (dir, words) = args.split_last()?;
    let words: Vec<&str> = words.iter().map(|word| word.to_str()).collect::<Option<_>>()?;
    run(&words, dir.as_ref()).map(exit_code)
}

/// Prints the error, if there is one.
pub fn exit_code(result: Result<()>) -> ExitCode {
    let Err(error) = result else { return ExitCode::SUCCESS };
    eprintln!("benchmark failed: {}", printable(error.to_string()));
    ExitCode::FAILURE
}
