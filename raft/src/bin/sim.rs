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

use clap::{ArgGroup, Parser};
use hardlog::internal::printable;
use hardlog_raft::internal::sim::{
    artifacts,
    campaign::{Campaign, CampaignSummary, run_caught},
    plan::Bug,
    play::{Misuse, Outcome, RunOptions},
};

/// Runs the cluster simulator.
#[derive(Parser)]
#[command(name = "sim", args_override_self = true, group = ArgGroup::new("run").required(true))]
struct Args {
    /// Run the seeds from A up to but excluding B.
    #[arg(long, value_name = "A..B", value_parser = seeds, group = "run")]
    seeds: Option<Range<u64>>,
    /// Start no new seed after this many minutes.
    #[arg(long)]
    minutes: Option<u64>,
    /// The number of worker threads.
    #[arg(long, default_value_t = 2)]
    threads: usize,
    /// Run one seed.
    #[arg(long, group = "run")]
    seed: Option<u64>,
    /// Print the text trace of that seed.
    #[arg(long)]
    text: bool,
    /// Write the structured trace of that seed to a file (see lab/README.md).
    #[arg(long, value_name = "FILE", conflicts_with = "seeds")]
    trace: Option<PathBuf>,
    /// The directory for a failed run's trace, timeline and logs.
    #[arg(long, value_name = "DIR", default_value = "sim-failure")]
    out: PathBuf,
    /// Plant a bug in the Raft core or the log; `--bug list` prints the names.
    #[arg(long, value_name = "NAME", value_parser = |name: &str| named(&Bug::ALL, name))]
    bug: Option<(&'static str, Bug)>,
    /// Misuse the Raft core on purpose; `--wrong list` prints the names.
    #[arg(long, value_name = "NAME", value_parser = |name: &str| named(&Misuse::ALL, name))]
    wrong: Option<(&'static str, Misuse)>,
}

fn seeds(text: &str) -> Result<Range<u64>, &'static str> {
    let range = text.split_once("..").and_then(|(a, b)| Some(a.parse().ok()?..b.parse().ok()?));
    range.filter(|range| !range.is_empty()).ok_or("expected A..B, with A below B")
}

fn named<T: Copy>(all: &[(&'static str, T)], name: &str) -> Result<(&'static str, T), String> {
    let found = all.iter().find(|(known, _)| *known == name);
    let names: Vec<_> = all.iter().map(|(name, _)| *name).collect();
    found.copied().ok_or(format!("available names: {}", names.join(", ")))
}

#[expect(clippy::print_stdout, reason = "this program reports on stdout")]
fn main() -> ExitCode {
    let args = Args::parse();
    let (bug, wrong) = (args.bug.map(|(_, bug)| bug), args.wrong.map(|(_, wrong)| wrong));
    let options = RunOptions { bug, wrong, ..RunOptions::default() };
    if let Some(seed) = args.seed {
        let outcome = run_caught(seed, &RunOptions { text: true, events: true, ..options });
        if let Some(path) = &args.trace
            && let Err(error) = fs::write(path, &outcome.events)
        {
            println!("{}: {error}", printable(path));
            return ExitCode::FAILURE;
        }
        if args.text {
            outcome.lines.iter().for_each(|line| println!("{line}"));
        }
        return report(&args, &outcome);
    }
    let campaign =
        Campaign::new(args.seeds.clone().unwrap_or_default(), args.threads, options.clone());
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
        Err(error) => println!("failed to save the run to {}: {error}", printable(&dir)),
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
