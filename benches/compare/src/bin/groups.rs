//! `groups DIR`: compares stores that hold the Raft logs of 1,000 and 10,000 groups with each other
//! and with raw disk I/O. The workloads are in `groups::work`.

use std::{
    io::{self, Write},
    path::Path,
    process::ExitCode,
    time::Duration,
};

use compare::{
    groups::{
        costs::{idle, snapshots},
        replay::replay,
        work::{FILL, OPEN, Plan, commits, fill_child, open_child, opens, rotations, space},
    },
    store::Result,
    table::{ResultTable, summary},
};
use hardlog_benches::trial::parse_span;

const USAGE: &str = "\
usage: groups DIR [OPTION]…

Benchmarks stores that hold the Raft logs of many groups, and prints Markdown tables. DIR must
exist and have 8 GiB free.

  --groups 1000,10000    the group counts to measure
  --only WORK            commits, opens, replay, space, rotations, idle or snapshots; repeatable
  --threads 64           measure commits with this thread count only
  --seconds 10           the duration of each commit or idle measurement
  --mib N                the payload size for opens (default 1024) and replay (default 128)
  --rounds 5             report medians over this many rounds
  --quick                run a short smoke test
";

type Work = fn(&Plan<'_>) -> Result<Vec<ResultTable>>;

/// The workloads, in the order in which they run.
const WORKS: [(&str, Work); 7] = [
    ("commits", commits),
    ("opens", opens),
    ("replay", replay),
    ("space", space),
    ("rotations", rotations),
    ("idle", idle),
    ("snapshots", snapshots),
];

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = args.iter().map(String::as_str).collect();
    let done = match words.as_slice() {
        [FILL, name, groups, mib, dir] => {
            numbers(groups, mib).and_then(|(n, mib)| fill_child(name, n, mib, Path::new(dir)))
        }
        [OPEN, name, groups, mib, dir] => {
            numbers(groups, mib).and_then(|(n, _)| open_child(name, n, Path::new(dir)))
        }
        [dir, rest @ ..] if !dir.starts_with('-') => match asked(Path::new(dir), rest) {
            Some((plan, sizes, works)) => run(&plan, &sizes, &works),
            None => return usage(),
        },
        _ => return usage(),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let _ = writeln!(io::stderr(), "{error}");
            ExitCode::FAILURE
        }
    }
}

fn usage() -> ExitCode {
    let _ = io::stderr().write_all(USAGE.as_bytes());
    ExitCode::from(2)
}

/// Parses the arguments into a plan, group counts and workloads. Returns `None` if they are
/// invalid.
fn asked<'a>(dir: &'a Path, mut words: &[&str]) -> Option<(Plan<'a>, Vec<u64>, Vec<Work>)> {
    let span = Duration::from_secs(10);
    let mut plan = Plan { dir, groups: 0, threads: None, rounds: 5, span, mib: None, quick: false };
    let (mut sizes, mut works) = (vec![1000, 10_000], Vec::new());
    while let [name, rest @ ..] = words {
        if *name == "--quick" {
            (plan.quick, plan.span, sizes) = (true, span / 100, vec![10, 100]);
            words = rest;
            continue;
        }
        let (value, rest) = rest.split_first()?;
        match *name {
            "--groups" => {
                sizes = value.split(',').map(str::parse).collect::<Result<_, _>>().ok()?
            }
            "--threads" => plan.threads = Some(value.parse().ok()?),
            "--seconds" => plan.span = parse_span(value)?,
            "--mib" => plan.mib = Some(value.parse().ok().filter(|mib| *mib > 0)?),
            "--rounds" => plan.rounds = value.parse().ok()?,
            "--only" => works.push(WORKS.iter().find(|(name, _)| name == value)?.1),
            _ => return None,
        }
        words = rest;
    }
    if works.is_empty() {
        works = WORKS.map(|(_, work)| work).to_vec();
    }
    Some((plan, sizes, works)).filter(|(plan, sizes, _)| plan.rounds > 0 && !sizes.contains(&0))
}

fn numbers(groups: &str, mib: &str) -> Result<(u64, u64)> {
    Ok((groups.parse()?, mib.parse()?))
}

fn run(plan: &Plan<'_>, sizes: &[u64], works: &[Work]) -> Result<()> {
    let mut tables = Vec::new();
    for &groups in sizes {
        for work in works {
            for table in work(&Plan { groups, ..*plan })? {
                writeln!(io::stdout(), "{}", table.markdown())?;
                tables.push(table);
            }
        }
    }
    writeln!(io::stdout(), "### All ratios\n\n{}", summary(&tables))?;
    Ok(())
}
