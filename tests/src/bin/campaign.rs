//! Runs the crash test for a given number of crash states, or repeats a single history.
//!
//! `campaign --states N --seed S` searches for a failure. `campaign --history LETTERS --seed S`
//! checks the crash states of one history. `campaign --list` prints the operation letters.

use std::process::ExitCode;

use clap::Parser;
use hardlog_tests::crash::{
    explore::{Opts, explore},
    search::{Campaign, Result, format_failure, table},
    world::OPS,
};

/// Searches the crash states of many histories, or checks those of one.
#[derive(Parser)]
#[command(args_override_self = true)]
struct Args {
    /// Stop the search after this many crash states.
    #[arg(long, default_value_t = 100_000)]
    states: u64,
    /// Check every history of up to this many operations.
    #[arg(long, default_value_t = 2)]
    depth: usize,
    /// The maximum length of the random histories.
    #[arg(long, default_value_t = 7)]
    length: usize,
    /// Search only with these operations.
    #[arg(long = "ops", allow_hyphen_values = true)]
    letters: Option<String>,
    /// Check only this history.
    #[arg(long, value_name = "LETTERS", allow_hyphen_values = true)]
    history: Option<String>,
    /// Print the letters of the operations.
    #[arg(long)]
    list: bool,
    #[command(flatten)]
    opts: Opts,
}

fn main() -> ExitCode {
    let args = Args::parse();
    if args.list {
        OPS.iter().for_each(|(letter, what)| println!("{letter}  {what}"));
        return ExitCode::SUCCESS;
    }
    let result = match args.history {
        Some(history) => {
            let opts = Opts { check_every_op: true, ..args.opts };
            let outcome = explore(&history, &opts);
            let found = outcome.found.map(|found| (history, opts, found));
            Result { tally: outcome.tally, histories: 1, found }
        }
        None => {
            let new = Campaign::new(args.states, args.opts.seed);
            let letters = args.letters.unwrap_or(new.letters.clone());
            let (depth, length) = (args.depth, args.length);
            Campaign { depth, length, letters, base: args.opts, progress: true, ..new }.run()
        }
    };
    println!("{}", table(&result));
    match &result.found {
        Some(found) => {
            println!("{}", format_failure(found));
            ExitCode::FAILURE
        }
        None => ExitCode::SUCCESS,
    }
}
