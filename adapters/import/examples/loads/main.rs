//! Runs generated loads on raft-engine and on hardlog-raft-engine, and compares their costs.
//!
//! Each seed draws a load (`load`), whose calls (`application`) are the same for both engines. Each
//! run has a process of its own, in which Linux counts the costs (`costs`).

#![expect(clippy::print_stdout, reason = "it prints its results")]

mod application;
mod costs;
mod engines;
mod load;
mod payloads;

use std::{
    env,
    error::Error,
    ops::Range,
    path::Path,
    process::{Command, ExitCode, Stdio},
};

use self::{
    application::Application,
    costs::{Costs, Meter},
    engines::{Engine, Ours, Theirs},
    load::Load,
};

const USAGE: &str = "\
usage: loads DIR [FIRST..END [MIB [LIMIT]]]

Runs the loads with the seeds from FIRST up to but excluding END (default: 0..200), in a temporary
subdirectory of DIR. Each writes about MIB (default: 256, at least 8) before compression.

Exit status: 0 success, 1 a run has failed, 2 invalid arguments, 3 a load has written or stored more
than LIMIT (default: 1.5) times as much as with raft-engine.";

/// The first argument of the process for one run.
const RUN: &str = "--run";
/// The target for the bytes and the disk usage of the worst load.
const TARGET: f64 = 1.5;
const MIB: usize = 1 << 20;
const MIB_MIN: usize = 8;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

struct Arguments<'a> {
    dir: &'a Path,
    seeds: Range<u64>,
    /// The bytes of each load.
    len: usize,
    /// The highest ratio of bytes or disk usage that passes.
    limit: f64,
}

/// The costs of one load.
struct Comparison {
    seed: u64,
    theirs: Costs,
    ours: Costs,
    /// The bytes that the log needs without any data.
    reserve_len: u64,
}

fn main() -> ExitCode {
    let args: Vec<String> = env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let result = match (&args[..], parse(&args)) {
        ([RUN, engine, dir, seed, len], _) => run_here(engine, dir.as_ref(), seed, len),
        (_, Some(arguments)) => compare_all(arguments),
        (_, None) => {
            eprintln!("{USAGE}");
            return ExitCode::from(2);
        }
    };
    result.unwrap_or_else(|error| {
        eprintln!("{error}");
        ExitCode::FAILURE
    })
}

fn parse<'a>(args: &[&'a str]) -> Option<Arguments<'a>> {
    let dir = *args.first().filter(|dir| !dir.starts_with('-'))?;
    let (first, end) = args.get(1).unwrap_or(&"0..200").split_once("..")?;
    let seeds = first.parse().ok()?..end.parse().ok()?;
    let mib: usize = args.get(2).unwrap_or(&"256").parse().ok()?;
    let limit = args.get(3).map_or(Ok(TARGET), |limit| limit.parse()).ok()?;
    let is_valid = args.len() <= 4 && !seeds.is_empty() && mib >= MIB_MIN && limit > 0.0;
    is_valid.then_some(Arguments { dir: Path::new(dir), seeds, len: mib.checked_mul(MIB)?, limit })
}

fn compare_all(Arguments { dir, seeds, len, limit }: Arguments<'_>) -> Result<ExitCode> {
    println!("Costs are raft-engine/{}.", Ours::NAME);
    let mut all = Vec::new();
    for seed in seeds {
        let load = Load::draw(seed, len);
        println!("seed {seed}: {load}");
        let comparison = Comparison {
            seed,
            theirs: run_in_child(Theirs::NAME, dir, &load)?,
            ours: run_in_child(Ours::NAME, dir, &load)?,
            reserve_len: engines::reserve_len(dir, &load),
        };
        comparison.print();
        all.push(comparison);
    }
    println!(
        "\n| Ratio to raft-engine, {} loads | Median | Worst | Its seed | Above {TARGET} |",
        all.len()
    );
    println!("|---|--:|--:|--:|--:|");
    let written =
        summarize("Bytes in write calls", &all, |it| (it.ours.written, it.theirs.written));
    summarize("Bytes to the device", &all, |it| (it.ours.flushed, it.theirs.flushed));
    let disk = summarize("Peak disk, beyond the fixed reserve", &all, |it| {
        (it.ours.disk.saturating_sub(it.reserve_len), it.theirs.disk)
    });
    summarize("Peak memory", &all, |it| (it.ours.memory, it.theirs.memory));
    summarize("CPU time", &all, |it| (it.ours.cpu_millis, it.theirs.cpu_millis));
    Ok(if written.max(disk) <= limit { ExitCode::SUCCESS } else { ExitCode::from(3) })
}

impl Comparison {
    fn print(&self) {
        let mib = |len: u64| len as f64 / MIB as f64;
        let pair = |cost: fn(&Costs) -> u64| {
            format!("{:.1}/{:.1} MiB", mib(cost(&self.theirs)), mib(cost(&self.ours)))
        };
        println!(
            "    written {}, flushed {}, disk {} with a reserve of {:.1}, memory {}, CPU {}/{} ms",
            pair(|it| it.written),
            pair(|it| it.flushed),
            pair(|it| it.disk),
            mib(self.reserve_len),
            pair(|it| it.memory),
            self.theirs.cpu_millis,
            self.ours.cpu_millis
        );
    }
}

/// Prints a row for the ratios of the two numbers that `pair` selects. Returns the worst.
fn summarize(name: &str, all: &[Comparison], pair: fn(&Comparison) -> (u64, u64)) -> f64 {
    let ratio = |(ours, theirs): (u64, u64)| ours as f64 / theirs.max(1) as f64;
    let mut ratios: Vec<_> = all.iter().map(|it| (ratio(pair(it)), it.seed)).collect();
    ratios.sort_by(|a, b| a.0.total_cmp(&b.0));
    let last = ratios.len() - 1;
    let median = ratios[last / 2].0.midpoint(ratios[last.div_ceil(2)].0);
    let (worst, seed) = ratios[last];
    let above_count = ratios.iter().filter(|(ratio, _)| *ratio > TARGET).count();
    println!("| {name} | {median:.2} | {worst:.2} | {seed} | {above_count} |");
    worst
}

fn run_in_child(engine: &str, dir: &Path, load: &Load) -> Result<Costs> {
    let home = tempfile::tempdir_in(dir).map_err(|error| {
        format!("cannot create a directory in {}: {error}; check the path", dir.display())
    })?;
    let mut command = Command::new(env::current_exe()?);
    command.args([RUN, engine]).arg(home.path());
    command.args([load.seed.to_string(), load.len.to_string()]);
    let output = command.stderr(Stdio::inherit()).output()?;
    let costs = Costs::parse(&String::from_utf8_lossy(&output.stdout));
    costs.filter(|_| output.status.success()).ok_or_else(|| {
        let Load { seed, .. } = load;
        let status = output.status;
        format!("cannot run seed {seed} on {engine}: {status}; see its error above").into()
    })
}

fn run_here(engine: &str, dir: &Path, seed: &str, len: &str) -> Result<ExitCode> {
    let load = Load::draw(seed.parse()?, len.parse()?);
    let run = if engine == Theirs::NAME { run::<Theirs> } else { run::<Ours> };
    println!("{}", run(dir, &load)?);
    Ok(ExitCode::SUCCESS)
}

fn run<E: Engine>(dir: &Path, load: &Load) -> Result<Costs> {
    let mut application = Application::new(load);
    let mut meter = Meter::start(dir)?;
    let mut engine = E::open(dir, load)?;
    application.run(&mut engine, &mut || meter.sample_disk())?;
    drop(engine);
    meter.finish()
}
