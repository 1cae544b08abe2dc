//! `groups DIR`: benchmarks stores that hold the Raft logs of many groups. The workloads are in
//! `compare::groups`.

use std::{
    io::{self, Write},
    path::Path,
    process::ExitCode,
};

use compare::{
    groups::{
        open_memory,
        scale::{Plan, run_child, scale},
        sustained,
    },
    store::Result,
    table::{ResultTable, summary},
};
use hardlog_benches::{
    arrivals::parse_load,
    cli::{self, list, positive},
    sustained::{
        Kind,
        settings::{self, Selection},
    },
};

const USAGE: &str = "\
usage: groups DIR [OPTION]...

Benchmarks stores that hold the Raft logs of many groups, and prints Markdown tables. DIR must
exist and have 8 GiB free, or 16 GiB for --set many.

  --only WORK            run one workload; may be repeated
  --groups N,M           the group counts (default for scale: 10000,100000,1000000)
  --stores A,B           run only these stores in sustained: hardlog, raft-engine
  --seconds S            the duration of a turn in sustained
  --load SHARE           in sustained, offer each store this share of the slowest one's maximum
                         rate, such as 0.5, and omit the restart (default: full speed)
  --mib N                the payload of the further entries of scale (default: 256)
  --rounds 5             report medians over this many rounds
  --repeats N            repeat at most N disturbed rounds (default: half of the rounds)
  --quick                run a short smoke test

workloads:
  sustained    Readys on stores that reclaim their files; readys is another name for it
  scale        hardlog's groups are created, written and trimmed; an open follows a kill
  open-memory  the peak memory of an open, after small commands that compress well
";

const SUSTAINED: &str = "sustained";
const SCALE: &str = "scale";
const OPEN_MEMORY: &str = "open-memory";
/// The entries of each group in `open-memory`, which nearly fill one of hardlog's segments.
const OPEN_ENTRY_COUNT: u64 = 1300;
const GROUP_COUNTS: &[u32] = &[10_000, 100_000, 1_000_000];
const QUICK_GROUP_COUNTS: &[u32] = &[10, 100];

/// What the command line asks for.
struct Command<'a> {
    plan: Plan<'a>,
    /// The numbers of groups in `scale`.
    group_counts: Vec<u32>,
    /// The names of the workloads. If empty, all of them run.
    only: Vec<&'a str>,
    open_entry_count: u64,
    sustained: Selection,
    sustained_kinds: Vec<Kind>,
    sustained_load: Option<f64>,
}

fn main() -> ExitCode {
    cli::main(&format!("{USAGE}\n{}", settings::USAGE), |words| {
        let child = run_child(words).or_else(|| open_memory::run_child(words));
        child.or_else(|| parse(words).map(|command| run(&command)))
    })
}

/// Returns `None` if the arguments are invalid.
fn parse<'a>(words: &[&'a str]) -> Option<Command<'a>> {
    let (&dir, words) = words.split_first().filter(|(dir, _)| !dir.starts_with('-'))?;
    let mut command = Command {
        plan: Plan { dir: Path::new(dir), rounds: 5, mib: 256 },
        group_counts: GROUP_COUNTS.to_vec(),
        only: Vec::new(),
        open_entry_count: OPEN_ENTRY_COUNT,
        sustained: Selection::default(),
        sustained_kinds: sustained::ALL.to_vec(),
        sustained_load: None,
    };
    if words.contains(&"--quick") {
        command.plan.mib = 1;
        command.open_entry_count = 2;
        command.group_counts = QUICK_GROUP_COUNTS.to_vec();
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
            "--groups" => self.group_counts = list(value, positive)?,
            "--load" => self.sustained_load = Some(parse_load(value)?),
            "--mib" => self.plan.mib = value.parse::<u32>().ok()?.into(),
            "--rounds" => self.plan.rounds = positive(value)?,
            "--stores" => {
                let named = |name| sustained::ALL.into_iter().find(|kind| kind.name == name);
                self.sustained_kinds = list(value, named)?;
            }
            "--only" if value == SUSTAINED || value == "readys" => self.only.push(SUSTAINED),
            "--only" if value == SCALE || value == OPEN_MEMORY => self.only.push(value),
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
        for mut settings in command.sustained.runs() {
            settings.schedule.load = command.sustained_load;
            sustained::run(plan.dir, &settings, &command.sustained_kinds, &mut print)?;
        }
    }
    if is_selected(SCALE) {
        for &groups in &command.group_counts {
            print(scale(plan, groups.into())?)?;
        }
    }
    if is_selected(OPEN_MEMORY) {
        print(open_memory::run(plan.dir, command.open_entry_count)?)?;
    }
    writeln!(io::stdout(), "### All ratios\n\n{}", summary(&tables))?;
    Ok(())
}
