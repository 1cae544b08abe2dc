//! The command line of plain `cargo bench`.

use std::{env, path::PathBuf, time::Duration};

use clap::Parser;

use crate::{
    cli::{self, Parsed},
    detail,
};

/// A trial keeps every latency in memory, so its length needs a limit.
const TIME_MAX: Duration = Duration::from_secs(3600);

/// Measures append and fsync throughput beside the raw disk.
#[derive(Debug, Parser)]
#[command(override_usage = "cargo bench [-- [DIR] [OPTIONS]]", args_override_self = true)]
#[command(after_help = "--detail runs every measurement; --detail --help lists its options.")]
pub struct Args {
    /// A directory on the disk to measure (default: under target).
    pub dir: Option<PathBuf>,
    /// The time for all workloads together.
    #[arg(long, value_name = "SECONDS", value_parser = time)]
    #[arg(default_value = "150", default_value_if("quick", "true", "45"))]
    pub time: Duration,
    /// The same as --time 45.
    #[arg(long)]
    quick: bool,
}

/// What the command line asks for.
#[derive(Debug)]
pub enum Command {
    /// Call [`detail::main`].
    Detail(Box<detail::Args>),
    /// Measure and print the summary.
    Summary(Args),
}

/// Parses the program's arguments, or exits. Cargo adds `--bench` to them.
#[must_use]
pub fn parse() -> Command {
    let words = env::args_os().filter(|word| word != "--bench" && word != "--detail");
    match env::args_os().any(|word| word == "--detail") {
        true => Command::Detail(Parser::parse_from(words)),
        false => Command::Summary(Args::parse_from(words)),
    }
}

fn time(seconds: &str) -> Parsed<Duration> {
    let time = Some(cli::span(seconds)?).filter(|time| *time <= TIME_MAX);
    time.ok_or_else(|| format!("expected at most {} seconds", TIME_MAX.as_secs()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_has_defaults_and_limits() {
        let time =
            |line: &str| Args::try_parse_from(line.split(' ')).ok().map(|it| it.time.as_secs_f64());
        assert_eq!(
            ["b", "b /mnt --quick", "b --time 1.5 d"].map(time),
            [150.0, 45.0, 1.5].map(Some)
        );
        for seconds in ["", "0", "-1", "nan", "inf", "1e19", "3601", "soon"] {
            assert_eq!(time(&format!("b --time={seconds}")), None, "{seconds}");
        }
    }
}
