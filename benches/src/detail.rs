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

use crate::{
    cli::exit_code,
    data::PAYLOAD,
    measure::{
        self, Plan, State, buffered,
        open::opened,
        read::reads,
        sealed::{self, Fill},
        trim::trim_half,
        writes,
    },
    shape::{SHAPES, Shape},
    store::{HARDLOG, Result},
    summary::disk::check_writable,
    sustained::{self, Run, settings},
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

/// Runs the child process that `words` asks for, or returns `None` if they do not ask for one.
///
/// Some measurements start the current executable again, so every program that calls [`main`] must
/// try this first.
#[must_use]
pub fn child(words: &[&str]) -> Option<ExitCode> {
    sealed::child(words, &[HARDLOG]).map(exit_code)
}

/// Runs the measurements that the command line `words` selects. A relative directory is resolved
/// against `base`. `default_dir` is measured if there is none.
#[must_use]
pub fn main(words: &[&str], base: &Path, default_dir: &Path) -> ExitCode {
    let Some((mut plan, groups)) = parse(words, default_dir) else { return usage() };
    plan.dir = base.join(&plan.dir);
    exit_code(run(&plan, &groups))
}

fn usage() -> ExitCode {
    eprintln!(
        "usage: cargo bench -- --detail [DIR] [OPTION]...

  --only GROUP      run one group of measurements; may be repeated
  --quick           use smaller sizes, shorter runs and three rounds
{}

groups: {}
docs/benchmarking.md describes them. A missed target is marked MISS, and is not an error.
The default of --prefill is 32, and the default sizes are {}.

{}",
        measure::USAGE,
        GROUPS.map(|(name, _)| name).join(", "),
        SHAPES.map(Shape::word).join(", "),
        settings::USAGE,
    );
    ExitCode::from(2)
}

fn parse(words: &[&str], default_dir: &Path) -> Option<(Plan, Vec<Group>)> {
    let mut plan = Plan::new(default_dir);
    let mut only = Vec::new();
    let mut words = words.iter();
    while let Some(&word) = words.next() {
        match word {
            "--quick" => {
                plan.quick = true;
                plan.timing.rounds = Some(3);
                plan.sustained.shorten();
            }
            "--only" => {
                let name = match *words.next()? {
                    "readys" => "sustained",
                    name => name,
                };
                only.push(*GROUPS.iter().find(|group| group.0 == name)?);
            }
            dir if !dir.starts_with('-') => plan.dir = PathBuf::from(dir),
            option => {
                let value = words.next()?;
                // Some options apply to both, so neither call may be skipped.
                plan.set(option, value).or(plan.sustained.set(option, value))?;
            }
        }
    }
    if plan.shapes.is_empty() {
        plan.shapes = SHAPES.to_vec();
    }
    Some((plan, if only.is_empty() { GROUPS.to_vec() } else { only }))
}

fn run(plan: &Plan, groups: &[Group]) -> Result<()> {
    check_writable(&plan.dir)?;
    let mut out = io::stdout();
    let mode = if plan.quick { " (quick)" } else { "" };
    let heading = Figure::heading("engine", "raw limit");
    writeln!(out, "{} rounds{mode} in {}\n\n{heading}", plan.rounds(), plan.dir.display())?;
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
