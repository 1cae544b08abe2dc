//! `groups DIR`: benchmarks stores that hold the Raft logs of many groups. The workloads are in
//! `compare::groups`.

use std::{
    io::{self, Write},
    path::Path,
    process::ExitCode,
    time::Duration,
};

use compare::{
    groups::{
        costs::{idle, snapshots},
        plan::Plan,
        replay::replay,
        scale::{run_child, scale},
        sustained,
    },
    store::Result,
    table::{ResultTable, summary},
};
use hardlog_benches::{
    sustained::{
        Kind,
        settings::{self, Selection, parse_group_counts},
    },
    trial::parse_span,
};

const USAGE: &str = "\
usage: groups DIR [OPTION]...

Benchmarks stores that hold the Raft logs of many groups, and prints Markdown tables. DIR must
exist and have 8 GiB free, or 16 GiB for --set many.

  --only WORK            run one workload; may be repeated
  --groups N,M           the group counts (default: 1000,10000, and for scale
                         10000,100000,1000000)
  --stores A,B           run only these stores in sustained: hardlog, raft-engine
  --seconds S            the duration of a turn in sustained, and of an idle measurement
                         (default: 10)
  --mib N                the payload of replay (default: 128), and of the further entries of scale
                         (default: 256)
  --rounds 5             report medians over this many rounds
  --repeats N            repeat at most N disturbed rounds (default: half of the rounds)
  --quick                run a short smoke test

workloads:
  sustained    Readys on stores that recycle their files; readys is another name for it
  replay       groups write in random order, one entry per batch; after a reopen, one thread reads
               each group in turn, with a warm and with a cold page cache
  scale        hardlog's groups are created, written and trimmed; an open follows a kill
  idle         the heap and CPU time of an idle hardlog with one entry per group
  snapshots    with one hardlog snapshot per group, the time of a listing and of backups
";

const SUSTAINED: &str = "sustained";
const DEFAULT_SPAN: Duration = Duration::from_secs(10);
const USUAL_GROUP_COUNTS: &[u32] = &[1000, 10_000];
const QUICK_GROUP_COUNTS: &[u32] = &[10, 100];

/// A workload that has no raw baseline.
struct Work {
    name: &'static str,
    run: fn(&Plan<'_>) -> Result<Vec<ResultTable>>,
    group_counts: &'static [u32],
}

/// The workloads, in the order in which they run after [`SUSTAINED`].
const WORKS: [Work; 4] = [
    Work { name: "replay", run: replay, group_counts: USUAL_GROUP_COUNTS },
    Work { name: "scale", run: scale, group_counts: &[10_000, 100_000, 1_000_000] },
    Work { name: "idle", run: idle, group_counts: USUAL_GROUP_COUNTS },
    Work { name: "snapshots", run: snapshots, group_counts: USUAL_GROUP_COUNTS },
];

/// What the command line asks for.
struct Command<'a> {
    plan: Plan<'a>,
    /// `None` means the default of each workload.
    group_counts: Option<Vec<u32>>,
    /// The names of the workloads. If empty, all of them run.
    only: Vec<&'a str>,
    sustained: Selection,
    sustained_kinds: Vec<Kind>,
}

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = args.iter().map(String::as_str).collect();
    match run_child(&words).or_else(|| parse(&words).map(|command| run(&command))) {
        Some(Ok(())) => ExitCode::SUCCESS,
        Some(Err(error)) => {
            let _ = writeln!(io::stderr(), "{error}");
            ExitCode::FAILURE
        }
        None => {
            let _ = writeln!(io::stderr(), "{USAGE}\n{}", settings::USAGE);
            ExitCode::from(2)
        }
    }
}

/// Returns `None` if the arguments are invalid.
fn parse<'a>(words: &[&'a str]) -> Option<Command<'a>> {
    let (&dir, words) = words.split_first().filter(|(dir, _)| !dir.starts_with('-'))?;
    let quick = words.contains(&"--quick");
    let span = if quick { DEFAULT_SPAN / 100 } else { DEFAULT_SPAN };
    let mut command = Command {
        plan: Plan { dir: Path::new(dir), groups: 0, rounds: 5, span, mib: None, quick },
        group_counts: quick.then(|| QUICK_GROUP_COUNTS.to_vec()),
        only: Vec::new(),
        sustained: Selection::default(),
        sustained_kinds: sustained::ALL.to_vec(),
    };
    if quick {
        command.sustained.shorten();
    }
    let mut words = words.iter().copied().filter(|word| *word != "--quick");
    while let Some(option) = words.next() {
        let value = words.next()?;
        // Some options apply to both, so neither call may be skipped.
        command.set(option, value).or(command.sustained.set(option, value))?;
    }
    Some(command)
}

impl<'a> Command<'a> {
    /// Applies one option. Returns `None` if it is unknown or its value is invalid.
    fn set(&mut self, option: &str, value: &'a str) -> Option<()> {
        match option {
            "--groups" => self.group_counts = Some(parse_group_counts(value)?),
            "--mib" => self.plan.mib = Some(value.parse::<u32>().ok()?.into()),
            "--seconds" => self.plan.span = parse_span(value)?,
            "--rounds" => self.plan.rounds = value.parse().ok().filter(|&n| n > 0)?,
            "--stores" => {
                let named = |name| sustained::ALL.into_iter().find(|kind| kind.name == name);
                self.sustained_kinds = value.split(',').map(named).collect::<Option<_>>()?;
            }
            "--only" if value == SUSTAINED || value == "readys" => self.only.push(SUSTAINED),
            "--only" if WORKS.iter().any(|work| work.name == value) => self.only.push(value),
            _ => return None,
        }
        Some(())
    }
}

fn run(command: &Command<'_>) -> Result<()> {
    let Command { plan, only, .. } = command;
    let is_selected = |name: &str| only.is_empty() || only.contains(&name);
    let mut tables = Vec::new();
    let mut print = |table: ResultTable| -> Result<()> {
        writeln!(io::stdout(), "{}", table.markdown())?;
        tables.push(table);
        Ok(())
    };
    if is_selected(SUSTAINED) {
        for settings in command.sustained.runs() {
            sustained::run(plan.dir, &settings, &command.sustained_kinds, &mut print)?;
        }
    }
    for work in WORKS.iter().filter(|work| is_selected(work.name)) {
        for &groups in command.group_counts.as_deref().unwrap_or(work.group_counts) {
            let plan = Plan { groups: groups.into(), ..*plan };
            (work.run)(&plan)?.into_iter().try_for_each(&mut print)?;
        }
    }
    writeln!(io::stdout(), "### All ratios\n\n{}", summary(&tables))?;
    Ok(())
}
