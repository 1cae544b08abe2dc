//! Runs the cluster simulator over a range of seeds: `sim --seeds A..B [--minutes M]`.
//!
//! Prints progress while it runs. If a rule is violated, it prints the seed, the rule and the
//! command that replays the run, and saves the trace, an HTML timeline and each node's directory.

// These lints keep clocks and I/O out of the Raft core. They do not apply to this program.
#![allow(clippy::disallowed_types, clippy::disallowed_methods)]

use std::{
    fs,
    io::{IsTerminal, Write},
    ops::Range,
    path::{Path, PathBuf},
    process::ExitCode,
    thread,
    time::{Duration, Instant},
};

use hardlog_raft::internal::sim::{
    artifacts,
    campaign::{Campaign, CampaignSummary, run_caught},
    plan::Bug,
    play::{Misuse, Outcome, RunOptions},
};

const USAGE: &str =
    "usage: sim --seeds A..B [--minutes M] [--threads T] [--out DIR] [--bug NAME | --wrong NAME]
       sim --seed N [--text] [--trace FILE] [--out DIR] [--bug NAME | --wrong NAME]

--seeds    run the seeds from A up to but excluding B
--minutes  start no new seed after this many minutes
--threads  number of worker threads (default 2)
--seed     run one seed
--text     print the text trace of that seed
--trace    write the structured trace of that seed to a file (see lab/README.md)
--out      directory for a failed run's trace, timeline and logs (default sim-failure)
--bug      plant a bug in the Raft core or the log; --bug list prints the names
--wrong    misuse the Raft core on purpose; --wrong list prints the names";

/// The command-line arguments.
struct Args {
    seeds: Range<u64>,
    one: bool,
    minutes: Option<u64>,
    threads: usize,
    text: bool,
    trace: Option<PathBuf>,
    out: PathBuf,
    bug: Option<(&'static str, Bug)>,
    wrong: Option<(&'static str, Misuse)>,
}

fn parse(mut words: impl Iterator<Item = String>) -> Result<Args, String> {
    let mut args = Args {
        seeds: 0..0,
        one: false,
        minutes: None,
        threads: 2,
        text: false,
        trace: None,
        out: PathBuf::from("sim-failure"),
        bug: None,
        wrong: None,
    };
    while let Some(word) = words.next() {
        let mut value = || words.next().ok_or(format!("{word} needs a value"));
        let number = |text: &str| text.parse::<u64>().map_err(|e| format!("{text}: {e}"));
        match word.as_str() {
            "--seeds" => {
                let text = value()?;
                let (from, to) = text
                    .split_once("..")
                    .ok_or(format!("{text} is not a range of the form A..B"))?;
                args.seeds = number(from)?..number(to)?;
            }
            "--seed" => {
                let seed = number(&value()?)?;
                (args.seeds, args.one) = (seed..seed + 1, true);
            }
            "--minutes" => args.minutes = Some(number(&value()?)?),
            "--threads" => args.threads = usize::try_from(number(&value()?)?).unwrap_or(1),
            "--text" => args.text = true,
            "--trace" => args.trace = Some(PathBuf::from(value()?)),
            "--out" => args.out = PathBuf::from(value()?),
            "--bug" => args.bug = Some(named(&Bug::ALL, &value()?)?),
            "--wrong" => args.wrong = Some(named(&Misuse::ALL, &value()?)?),
            other => return Err(format!("unknown option {other}")),
        }
    }
    if args.seeds.is_empty() {
        return Err("no seeds to run: pass --seed N or a non-empty --seeds A..B".to_owned());
    }
    if args.trace.is_some() && !args.one {
        return Err("--trace records a single run and requires --seed".to_owned());
    }
    Ok(args)
}

fn named<T: Copy>(all: &[(&'static str, T)], name: &str) -> Result<(&'static str, T), String> {
    let found = all.iter().find(|(known, _)| *known == name);
    let names: Vec<_> = all.iter().map(|(name, _)| *name).collect();
    found.copied().ok_or(format!("available names: {}", names.join(", ")))
}

#[expect(clippy::print_stdout, reason = "this program reports on stdout")]
fn main() -> ExitCode {
    let args = match parse(std::env::args().skip(1)) {
        Ok(args) => args,
        Err(what) => {
            println!("{what}\n\n{USAGE}");
            return ExitCode::from(2);
        }
    };
    let (bug, wrong) = (args.bug.map(|(_, bug)| bug), args.wrong.map(|(_, wrong)| wrong));
    let options = RunOptions { bug, wrong, ..RunOptions::default() };
    if args.one {
        let outcome =
            run_caught(args.seeds.start, &RunOptions { text: true, events: true, ..options });
        if let Some(path) = &args.trace
            && let Err(error) = fs::write(path, &outcome.events)
        {
            println!("{}: {error}", path.display());
            return ExitCode::FAILURE;
        }
        if args.text {
            outcome.lines.iter().for_each(|line| println!("{line}"));
        }
        return report(&args, &outcome);
    }
    let campaign = Campaign::new(args.seeds.clone(), args.threads, options.clone());
    let began = Instant::now();
    let summary = watch(&campaign, args.minutes, began);
    let minutes = began.elapsed().as_secs_f64() / 60.0;
    println!("{} seeds in {minutes:.1} minutes: {:?}", campaign.done(), summary.tally);
    match summary.failed {
        None => ExitCode::SUCCESS,
        Some(failed) => report(
            &args,
            &run_caught(failed.seed, &RunOptions { text: true, events: true, ..options }),
        ),
    }
}

/// Runs the campaign and reports its progress on stderr.
fn watch(campaign: &Campaign, minutes: Option<u64>, began: Instant) -> CampaignSummary {
    let all = campaign.seeds.end - campaign.seeds.start;
    // On a terminal, overwrite one line every second. Otherwise append a line every 20 seconds.
    let live = std::io::stderr().is_terminal();
    let pause = Duration::from_secs(if live { 1 } else { 20 });
    thread::scope(|scope| {
        let running = scope.spawn(|| campaign.run());
        let mut last_report = Instant::now();
        while !running.is_finished() {
            thread::sleep(Duration::from_millis(50));
            if minutes.is_some_and(|minutes| began.elapsed().as_secs() >= minutes * 60) {
                campaign.stop();
            }
            if last_report.elapsed() < pause {
                continue;
            }
            last_report = Instant::now();
            let (done, tally) = (campaign.done(), campaign.so_far().tally);
            let rate = done as f64 / began.elapsed().as_secs_f64();
            let line = format!(
                "{done} of {all} seeds, {rate:.0}/s; {} committed, {} starts, {} faults, \
                 {} changes, {:.0} h",
                tally.committed,
                tally.starts,
                tally.faults,
                tally.changes,
                tally.millis as f64 / 3.6e6
            );
            if live { eprint!("\r{line} ") } else { eprintln!("{line}") }
        }
        if live {
            eprintln!();
        }
        running.join().expect("a campaign catches the panics of its runs")
    })
}

/// Prints the result of a run, and saves its artifacts if it failed.
#[expect(clippy::print_stdout, reason = "this program reports on stdout")]
fn report(args: &Args, outcome: &Outcome) -> ExitCode {
    let Some(violation) = &outcome.breach else {
        println!("seed {}: trace {:016x}, {:?}", outcome.seed, outcome.trace, outcome.tally);
        return ExitCode::SUCCESS;
    };
    let bug = args.bug.map_or(String::new(), |(name, _)| format!(" --bug {name}"));
    let wrong = args.wrong.map_or(String::new(), |(name, _)| format!(" --wrong {name}"));
    println!("seed {} broke {violation}", outcome.seed);
    println!(
        "replay: cargo run -p hardlog-raft --profile ci --bin sim -- --seed {}{bug}{wrong}",
        outcome.seed
    );
    let dir = args.out.join(format!("seed-{}", outcome.seed));
    match write_out(&dir, outcome) {
        Ok(summary) => print!("{summary}"),
        Err(error) => println!("failed to save the run to {}: {error}", dir.display()),
    }
    ExitCode::FAILURE
}

fn write_out(dir: &Path, outcome: &Outcome) -> std::io::Result<String> {
    let summary = artifacts::write(dir, &outcome.events, &outcome.disks)?;
    let mut text = fs::File::create(dir.join("trace.txt"))?;
    for line in &outcome.lines {
        writeln!(text, "{line}")?;
    }
    Ok(summary)
}
