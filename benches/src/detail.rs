//! The detailed results: alternates between the log and raw disk I/O, and prints a table of ratios
//! and their targets.
//!
//! A missed target does not change the exit code, because timings on a busy machine must not fail a
//! build.

use std::{
    io::{self, Write},
    path::{Path, PathBuf},
    process::ExitCode,
};

use hardlog::internal::printable;

use crate::{
    cli::{self, Parsed},
    data::PAYLOAD,
    measure::{
        Plan, PlanArgs, State, buffered,
        open::opened,
        read::reads,
        sealed::{self, Fill},
        trim::trim_half,
        writes,
    },
    shape::{SHAPES, Shape},
    store::{HARDLOG, Result},
    summary::disk::check_writable,
    sustained::{self, Run, settings::Selection},
    table::Figure,
};

/// A group of measurements: its `--only` name and the function that runs it.
type Group = (&'static str, fn(&Plan) -> Result<Vec<Figure>>);

const GROUPS: [Group; 6] = [
    ("growing", |plan| writes::one_writer(plan, State::Growing)),
    ("steady", |plan| writes::one_writer(plan, State::Steady)),
    ("threads", writes::threads),
    ("buffered", buffered::figures),
    ("sealed", large_log),
    ("sustained", sustained_readys),
];

/// Runs every measurement, with fixed durations.
///
/// docs/benchmarking.md describes them. A missed target is marked MISS, and is not an error. The
/// default of --prefill is 32.
#[derive(Debug, clap::Parser)]
#[command(override_usage = "cargo bench -- --detail [DIR] [OPTIONS]", args_override_self = true)]
pub struct Args {
    /// A directory on the disk to measure (default: under target).
    dir: Option<PathBuf>,
    /// Run one group: growing, steady, threads, buffered, sealed or sustained; may be repeated.
    #[arg(long, value_name = "GROUP", value_parser = group)]
    only: Vec<Group>,
    /// Use smaller sizes, shorter runs and three rounds.
    #[arg(long)]
    quick: bool,
    #[command(flatten)]
    plan: PlanArgs,
    #[command(flatten)]
    sustained: Selection,
}

fn group(name: &str) -> Parsed<Group> {
    cli::named(&GROUPS, |group| group.0, if name == "readys" { "sustained" } else { name })
}

/// Runs the child process that the arguments ask for, or returns `None` if they do not ask for one.
///
/// Some measurements start the current executable again, so every program that calls [`main`] must
/// try this first.
#[must_use]
pub fn child() -> Option<ExitCode> {
    cli::child(|words, dir| sealed::child(words, dir, &[HARDLOG]))
}

/// Runs the measurements that `args` select. A relative directory is resolved against `base`.
/// `default_dir` is measured if there is none.
pub fn main(args: Args, base: &Path, default_dir: &Path) -> ExitCode {
    let dir = base.join(args.dir.as_deref().unwrap_or(default_dir));
    let mut plan =
        Plan { quick: args.quick, sustained: args.sustained, ..Plan::new(&dir) }.with(args.plan);
    plan.sustained.timing = plan.timing;
    if plan.quick {
        plan.timing.rounds.get_or_insert(3);
        plan.sustained.shorten();
    }
    if plan.shapes.is_empty() {
        plan.shapes = SHAPES.to_vec();
    }
    cli::exit_code(run(&plan, if args.only.is_empty() { &GROUPS } else { &args.only }))
}

fn run(plan: &Plan, groups: &[Group]) -> Result<()> {
    check_writable(&plan.dir)?;
    let mut out = io::stdout();
    let mode = if plan.quick { " (quick)" } else { "" };
    let heading = Figure::heading("engine", "raw limit");
    writeln!(out, "{} rounds{mode} in {}\n\n{heading}", plan.rounds(), printable(&plan.dir))?;
    let mut met = 0;
    let mut judged = 0;
    for (_, measure) in groups {
        for figure in measure(plan)? {
            writeln!(out, "{figure}")?;
            judged += u32::from(figure.is_met().is_some());
            met += u32::from(figure.is_met() == Some(true));
        }
        out.flush()?;
    }
    Ok(writeln!(out, "\n{met} of {judged} targets met")?)
}

/// Fills one large log in batches of 64 entries, then measures open, reads and trim.
fn large_log(plan: &Plan) -> Result<Vec<Figure>> {
    let batch = Shape { count: 64, len: PAYLOAD };
    let fill = Fill { bytes: plan.pick(160 << 20, 1 << 30), batch };
    let scratch = plan.scratch()?;
    let log = scratch.path().join("log");
    sealed::fill_and_kill(&HARDLOG, fill, &log)?;
    let mut figures = opened(plan, &log, fill)?;
    figures.extend(reads(plan, &log, fill)?);
    figures.extend(trim_half(plan, &log, fill)?);
    Ok(figures)
}

fn sustained_readys(plan: &Plan) -> Result<Vec<Figure>> {
    let mut figures = Vec::new();
    for settings in plan.sustained.runs() {
        let run = Run::start(&plan.dir, &settings, &[sustained::HARDLOG])?;
        for &shape in &settings.shapes {
            let name = settings.title(shape);
            let rounds = run.measure(shape)?;
            figures.extend(sustained::QUANTITIES.iter().map(|of| of.figure(&name, &rounds, 1)));
            figures.push(Figure::disturbance(&name, rounds.disturbance));
        }
        run.finish()?;
    }
    Ok(figures)
}
