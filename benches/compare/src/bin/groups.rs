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
        readys,
        replay::replay,
        work::{FILL, OPEN, Plan, commits, fill_child, open_child, opens, rotations, space},
    },
    store::Result,
    table::{ResultTable, summary},
};
use hardlog_benches::{
    readys::{
        Kind,
        settings::{self, Selection},
    },
    rounds::Schedule,
    trial::parse_span,
};

const USAGE: &str = "\
usage: groups DIR [OPTION]...

Benchmarks stores that hold the Raft logs of many groups, and prints Markdown tables. DIR must
exist and have 8 GiB free.

  --only WORK            readys, commits, opens, replay, space, rotations, idle or snapshots;
                         may be repeated
  --groups 1000,10000    the group counts to measure
  --stores A,B           run only these stores in readys: hardlog, raft-engine
  --threads 64           measure commits with this thread count only
  --seconds S            the duration of each commit or idle measurement (default: 10), and of the
                         raw baseline of readys (default: 1)
  --mib N                the payload size for opens (default: 1024) and replay (default: 128)
  --rounds 5             report medians over this many rounds
  --repeats N            repeat at most N disturbed rounds (default: half of the rounds)
  --quick                run a short smoke test

workloads, which together take over half an hour:
  readys       batched Readys; see docs/benchmarking.md
  commits      each thread appends 256 bytes to a random group and waits until they are durable;
               the store first receives 256 MiB, and the groups retain 64 MiB in total
  opens        the time and the resident memory of an open after a kill
  replay       groups write in random order, one entry per batch; after a reopen, one thread reads
               each group in turn, with a warm and with a cold page cache
  space        disk usage when 1% of the groups are never trimmed
  rotations    how long a rotation of hardlog blocks all groups
  idle         the heap and CPU time of an idle hardlog with one entry per group
  snapshots    with one hardlog snapshot per group, the time of a listing and of backups
";

const READYS: &str = "readys";
const DEFAULT_SPAN: Duration = Duration::from_secs(10);

type Work = fn(&Plan<'_>) -> Result<Vec<ResultTable>>;

/// The workloads, in the order in which they run after [`READYS`].
const WORKS: [(&str, Work); 7] = [
    ("commits", commits),
    ("opens", opens),
    ("replay", replay),
    ("space", space),
    ("rotations", rotations),
    ("idle", idle),
    ("snapshots", snapshots),
];

/// What the command line asks for.
struct Command<'a> {
    plan: Plan<'a>,
    group_counts: Vec<u64>,
    /// The names of the workloads. If empty, all of them run.
    only: Vec<&'a str>,
    readys: Selection,
    readys_kinds: Vec<Kind>,
    readys_span: Duration,
}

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
        [dir, rest @ ..] if !dir.starts_with('-') => match parse(Path::new(dir), rest) {
            Some(command) => run(&command),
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
    let _ = writeln!(io::stderr(), "{USAGE}\n{}", settings::USAGE);
    ExitCode::from(2)
}

/// Returns `None` if the arguments are invalid.
fn parse<'a>(dir: &'a Path, words: &[&'a str]) -> Option<Command<'a>> {
    let quick = words.contains(&"--quick");
    let span = if quick { DEFAULT_SPAN / 100 } else { DEFAULT_SPAN };
    let mut plan = Plan {
        dir,
        groups: 0,
        threads: None,
        rounds: 5,
        repeats_max: None,
        span,
        mib: None,
        quick,
    };
    let mut group_counts = if quick { vec![10, 100] } else { vec![1000, 10_000] };
    let mut only = Vec::new();
    let mut readys = Selection::default();
    let mut readys_kinds = readys::ALL.to_vec();
    let mut readys_span = span / 10;
    let mut words = words.iter().copied().filter(|word| *word != "--quick");
    while let Some(option) = words.next() {
        let value = words.next()?;
        match option {
            "--groups" => {
                readys.set(option, value)?;
                group_counts = value.split(',').map(|n| n.parse().ok()).collect::<Option<_>>()?;
            }
            "--mib" => {
                readys.set(option, value)?;
                plan.mib = Some(value.parse().ok()?);
            }
            "--seconds" => {
                plan.span = parse_span(value)?;
                readys_span = plan.span;
            }
            "--stores" => {
                let named = |name| readys::ALL.into_iter().find(|kind| kind.name == name);
                readys_kinds = value.split(',').map(named).collect::<Option<_>>()?;
            }
            "--threads" => plan.threads = Some(value.parse().ok().filter(|&n| n > 0)?),
            "--rounds" => plan.rounds = value.parse().ok().filter(|&n| n > 0)?,
            "--repeats" => plan.repeats_max = Some(value.parse().ok()?),
            "--only" if value == READYS || WORKS.iter().any(|(name, _)| *name == value) => {
                only.push(value);
            }
            _ => readys.set(option, value)?,
        }
    }
    Some(Command { plan, group_counts, only, readys, readys_kinds, readys_span })
}

fn numbers(groups: &str, mib: &str) -> Result<(u64, u64)> {
    Ok((groups.parse()?, mib.parse()?))
}

fn run(command: &Command<'_>) -> Result<()> {
    let Command { plan, only, .. } = command;
    let is_selected = |name: &str| only.is_empty() || only.contains(&name);
    let mut tables = Vec::new();
    let mut print = |table: ResultTable| {
        writeln!(io::stdout(), "{}", table.markdown()).map(|()| tables.push(table))
    };
    if is_selected(READYS) {
        let schedule = Schedule { span: command.readys_span, ..plan.schedule() };
        for settings in command.readys.combinations(plan.quick) {
            print(readys::run(plan.dir, &schedule, &settings, &command.readys_kinds)?)?;
        }
    }
    for &groups in &command.group_counts {
        for (_, work) in WORKS.iter().filter(|(name, _)| is_selected(name)) {
            work(&Plan { groups, ..*plan })?.into_iter().try_for_each(&mut print)?;
        }
    }
    writeln!(io::stdout(), "### All ratios\n\n{}", summary(&tables))?;
    Ok(())
}
