//! Runs the crash test for a given number of crash states, or repeats a single history.
//!
//! `campaign --states N --seed S` searches for a failure. `campaign --history LETTERS --seed S`
//! checks the crash states of one history. `campaign --list` prints the operation letters.

use std::process::ExitCode;

use hardlog::fs::{SyncPoint, sim::Model};
use hardlog_tests::crash::{
    explore::{Opts, explore},
    search::{Campaign, Result, format_failure, table},
    world::OPS,
};

const USAGE: &str = "\
usage: campaign [--states N] [--depth D] [--length L] [--ops LETTERS] [ENGINE]
       campaign --history LETTERS [--limit N] [--rot N] [--journal] [--nested] [ENGINE]
       campaign --list
ENGINE: [--seed S] [--mode MODE] [--gather] [--reuse] [--carry] [--groups] [--block BYTES]
MODE:   plain (default), compressed, encrypted or encrypted-compressed";

/// The command-line arguments.
#[derive(Default)]
struct Args {
    states: u64,
    depth: usize,
    length: usize,
    history: Option<String>,
    letters: Option<String>,
    list: bool,
    opts: Opts,
}

fn parse() -> std::result::Result<Args, String> {
    let mut args = Args { states: 100_000, depth: 2, length: 7, ..Args::default() };
    let mut words = std::env::args().skip(1);
    while let Some(word) = words.next() {
        let mut value = || words.next().ok_or(format!("{word} needs a value"));
        let number = |text: String| text.parse().map_err(|e| format!("{text}: {e}"));
        let size = |text: String| text.parse().map_err(|e| format!("{text}: {e}"));
        match word.as_str() {
            "--states" => args.states = number(value()?)?,
            "--seed" => args.opts.seed = number(value()?)?,
            "--depth" => args.depth = size(value()?)?,
            "--length" => args.length = size(value()?)?,
            "--limit" => args.opts.limit = size(value()?)?,
            "--rot" => args.opts.corrupt_states = size(value()?)?,
            "--history" => args.history = Some(value()?),
            "--ops" => args.letters = Some(value()?),
            "--journal" => args.opts.model = Model::Journal,
            "--without" => {
                let name = value()?;
                let found = SyncPoint::ALL.iter().find(|point| format!("{point:?}") == name);
                args.opts.omit = Some(*found.ok_or(format!("unknown sync point {name}"))?);
            }
            "--gather" => args.opts.buffer = true,
            "--block" => args.opts.block = number(value()?).map(|bytes| Some((bytes, bytes)))?,
            "--reuse" => args.opts.recycle = true,
            "--carry" => args.opts.replace_tail = true,
            "--groups" => args.opts.groups = true,
            "--mode" => args.opts.mode = value()?.parse()?,
            "--nested" => args.opts.nested = true,
            "--list" => args.list = true,
            other => return Err(format!("unknown option {other}")),
        }
    }
    Ok(args)
}

#[expect(clippy::print_stdout, reason = "the report is the program's output")]
fn main() -> ExitCode {
    let args = match parse() {
        Ok(args) => args,
        Err(what) => {
            println!("{what}\n{USAGE}");
            return ExitCode::from(2);
        }
    };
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
            let Opts { omit, buffer, recycle, replace_tail, groups, block, mode, .. } = args.opts;
            let base = Opts {
                omit,
                buffer,
                recycle,
                replace_tail,
                groups,
                block,
                mode,
                ..new.base.clone()
            };
            Campaign { depth, length, letters, base, progress: true, ..new }.run()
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
