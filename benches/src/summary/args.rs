//! The command line of plain `cargo bench`.

use std::time::Duration;

use crate::trial::parse_span;

/// The help text.
pub const USAGE: &str = "\
Measures append and fsync throughput beside the raw disk.

usage: cargo bench [-- [DIR] [--quick | --time SECONDS]]
       cargo bench -- --detail [DIR] [OPTIONS]

  DIR             a directory on the disk to measure (default: under target)
  --time SECONDS  the time for all workloads together (default: 150)
  --quick         the same as --time 45
  --detail        run every measurement, with fixed durations;
                  --detail --help lists its options";

const DEFAULT_TIME: Duration = Duration::from_secs(150);
const QUICK_TIME: Duration = Duration::from_secs(45);
/// A trial keeps every latency in memory, so its length needs a limit.
const TIME_MAX: Duration = Duration::from_secs(3600);
const DETAIL_OPTIONS: [&str; 7] =
    ["--only", "--size", "--rounds", "--repeats", "--seconds", "--prefill", "--reuse-files"];

/// What the command line asks for.
#[derive(Debug, PartialEq, Eq)]
pub enum Command<'a> {
    /// Print the help text.
    Help,
    /// Pass these arguments to [`detail::main`](crate::detail::main).
    Detail(Vec<&'a str>),
    /// Measure and print the summary.
    Summary {
        /// The directory to measure, if one was given.
        dir: Option<&'a str>,
        /// The time for all workloads together.
        time: Duration,
    },
}

/// Parses the arguments after the program's name.
///
/// # Errors
/// Returns a description of the first invalid argument.
pub fn parse<'a>(words: &[&'a str]) -> Result<Command<'a>, String> {
    if words.contains(&"--detail") {
        let others = words.iter().copied().filter(|word| *word != "--detail");
        return Ok(Command::Detail(others.collect()));
    }
    let mut dir = None;
    let mut time = DEFAULT_TIME;
    let mut words = words.iter().copied();
    while let Some(word) = words.next() {
        match word {
            "--help" | "-h" => return Ok(Command::Help),
            "--quick" => time = QUICK_TIME,
            "--time" => time = parse_time(words.next())?,
            _ if DETAIL_OPTIONS.contains(&word) => return Err(format!("{word} needs --detail")),
            _ if word.starts_with('-') => return Err(format!("unknown option {word}")),
            _ => {
                if let Some(first) = dir.replace(word) {
                    return Err(format!("expected one directory, but got {first} and {word}"));
                }
            }
        }
    }
    Ok(Command::Summary { dir, time })
}

fn parse_time(word: Option<&str>) -> Result<Duration, String> {
    let time = word.and_then(parse_span).filter(|time| *time <= TIME_MAX);
    time.ok_or_else(|| format!("--time needs a number above 0 and up to {}", TIME_MAX.as_secs()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(line: &str) -> Result<Command<'_>, String> {
        parse(&line.split_whitespace().collect::<Vec<_>>())
    }

    #[test]
    fn the_directory_and_the_time_are_optional() {
        let summary = |dir, time| Ok(Command::Summary { dir, time });
        assert_eq!(parsed(""), summary(None, DEFAULT_TIME));
        assert_eq!(parsed("/mnt --quick"), summary(Some("/mnt"), QUICK_TIME));
        assert_eq!(parsed("--time 1.5 d"), summary(Some("d"), Duration::from_millis(1500)));
        assert_eq!(parsed("d --help"), Ok(Command::Help));
    }

    #[test]
    fn detail_takes_all_other_arguments() {
        let expected = Command::Detail(vec!["d", "--only", "steady"]);
        assert_eq!(parsed("d --detail --only steady"), Ok(expected));
    }

    #[test]
    fn an_error_names_the_invalid_argument() {
        assert_eq!(parsed("--fast").unwrap_err(), "unknown option --fast");
        assert_eq!(parsed("--only steady").unwrap_err(), "--only needs --detail");
        assert_eq!(parsed("a b").unwrap_err(), "expected one directory, but got a and b");
        for time in ["", "0", "-1", "nan", "inf", "1e19", "3601", "soon"] {
            let error = parsed(&format!("--time {time}")).unwrap_err();
            assert!(error.starts_with("--time needs"), "{time}: {error}");
        }
    }
}
