//! `groups DIR`: benchmarks stores that hold the Raft logs of many groups. The workloads are in
//! `compare::groups`.

use std::{
    io::{self, Write},
    path::PathBuf,
    process::ExitCode,
};

use clap::Parser;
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
    cli::{self, Timing},
    sustained::{Kind, settings::Selection},
};

const WORKLOADS: &str = "\
Workloads:
  sustained    Readys on stores that reclaim their files; readys is another name for it
  scale        hardlog's groups are created, written and trimmed; an open follows a kill.
               The default of --groups is 10000,100000,1000000
  open-memory  the peak memory of an open, after small commands that compress well";

const SUSTAINED: &str = "sustained";
const SCALE: &str = "scale";
const OPEN_MEMORY: &str = "open-memory";
/// The entries of each group in `open-memory`, which nearly fill one of hardlog's segments.
const OPEN_ENTRY_COUNT: u64 = 1300;
const GROUP_COUNTS: &[u32] = &[10_000, 100_000, 1_000_000];
const QUICK_GROUP_COUNTS: &[u32] = &[10, 100];

/// Benchmarks stores that hold the Raft logs of many groups, and prints Markdown tables.
#[derive(Parser)]
#[command(name = "groups", after_help = WORKLOADS, args_override_self = true)]
struct Args {
    /// An existing directory with 8 GiB free, or 16 GiB for --set many.
    dir: PathBuf,
    /// Run one workload; may be repeated.
    #[arg(long, value_parser = [SUSTAINED, "readys", SCALE, OPEN_MEMORY])]
    only: Vec<String>,
    /// Run only these stores in sustained.
    #[arg(long, value_delimiter = ',', default_value = "hardlog,raft-engine")]
    #[arg(value_parser = |name: &str| cli::named(&sustained::ALL, |kind| kind.name, name))]
    stores: Vec<Kind>,
    /// In sustained, offer each store this share of the slowest one's maximum rate, such as 0.5,
    /// and omit the restart (default: full speed).
    #[arg(long, value_parser = parse_load)]
    load: Option<f64>,
    /// The payload of the further entries of scale.
    #[arg(long, default_value_t = 256, default_value_if("quick", "true", "1"))]
    mib: u32,
    /// Run a short smoke test.
    #[arg(long)]
    quick: bool,
    #[command(flatten)]
    timing: Timing,
    #[command(flatten)]
    sustained: Selection,
}

fn main() -> ExitCode {
    cli::child(|words, dir| run_child(words, dir).or_else(|| open_memory::run_child(words, dir)))
        .unwrap_or_else(|| cli::exit_code(run(Args::parse())))
}

fn run(mut args: Args) -> Result<()> {
    args.sustained.timing = args.timing;
    if args.quick {
        args.sustained.shorten();
    }
    let plan =
        &Plan { dir: &args.dir, rounds: args.timing.rounds.unwrap_or(5), mib: args.mib.into() };
    let is_selected = |name: &str| args.only.is_empty() || args.only.iter().any(|it| it == name);
    let mut tables = Vec::new();
    let mut print = |table: ResultTable| -> Result<()> {
        writeln!(io::stdout(), "{}", table.markdown())?;
        tables.push(table);
        Ok(())
    };
    if is_selected(SUSTAINED) || is_selected("readys") {
        for mut settings in args.sustained.runs() {
            settings.schedule.load = args.load;
            sustained::run(plan.dir, &settings, &args.stores, &mut print)?;
        }
    }
    if is_selected(SCALE) {
        let default = if args.quick { QUICK_GROUP_COUNTS } else { GROUP_COUNTS };
        let given = &args.sustained.groups;
        for &groups in if given.is_empty() { default } else { given } {
            print(scale(plan, groups.into())?)?;
        }
    }
    if is_selected(OPEN_MEMORY) {
        print(open_memory::run(plan.dir, if args.quick { 2 } else { OPEN_ENTRY_COUNT })?)?;
    }
    writeln!(io::stdout(), "### All ratios\n\n{}", summary(&tables))?;
    Ok(())
}
