//! Runs the crash test for a given number of crash states, or repeats a single history.
//!
//! `campaign --states N --seed S` searches for a failure. `campaign --history LETTERS --seed S`
//! checks the crash states of one history. `campaign --list` prints the operation letters.

use std::process::ExitCode;

use hardlog::{fs::sim::Model, internal::SyncPoint};
use hardlog_tests::crash::{
    explore::{Opts, explore},
    search::{Campaign, Result, format_failure, table},
    world::OPS,
};

const USAGE: &str = "\
usage: campaign [--states N] [--depth D] [--length L] [--ops LETTERS] [ENGINE]
       campaign --history LETTERS [--limit N] [--rot N] [--journal] [--nested] [ENGINE]
       campaign --list
ENGINE:
  --seed S        the seed of all random choices
  --mode MODE     plain (default), compressed, encrypted or encrypted-compressed
  --gather        buffer batches until the next sync
  --reuse         start in a recycled segment, and recycle trimmed ones
  --carry         let every open replace a nearly empty last segment
  --groups        test the default log of a multi-group directory
  --block BYTES   the block size of the simulated disk
  --without SYNC  omit one of the engine's syncs, as a negative control";

/// The options that need `--history`, because a search chooses them for each history.
const HISTORY_ONLY: [&str; 4] = ["--limit", "--rot", "--journal", "--nested"];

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
    let mut needs_history = None;
    while let Some(word) = words.next() {
        if HISTORY_ONLY.contains(&word.as_str()) {
            needs_history = Some(word.clone());
        }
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
    if let Some(option) = needs_history.filter(|_| args.history.is_none()) {
        return Err(format!(
            "{option} has no effect on a search, which sets it for each history; \
             remove it or add --history"
        ));
    }
    Ok(args)
}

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
