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
    data::Content,
    measure::{
        Plan,
        buffered::buffered,
        latency::latency,
        open::{
            FILL, OPEN, RESTART, fill_child, filled_and_killed, open_child, opened, restart_child,
            restarted,
        },
        read::reads,
        threads::threads,
        trim::trim_half,
        writes::{growing_log, steady_log},
    },
    readys::{self, settings},
    shape::SHAPES,
    summary::disk::check_writable,
    table::{Figure, HEADING},
    trial::parse_span,
};

/// A group of measurements: its `--only` name and the function that runs it.
type Group = (&'static str, fn(&Plan) -> Vec<Figure>);

const GROUPS: [Group; 9] = [
    ("latency", latency),
    ("growing", growing_log),
    ("steady", steady_log),
    ("threads", threads),
    ("buffered", buffered),
    ("restart", restarted),
    ("sealed", |plan| sealed(plan, 64)),
    ("single", |plan| sealed(plan, 1)),
    ("readys", batched_readys),
];

/// Runs the child process that `words` asks for, or returns `None` if they do not ask for one.
///
/// Some measurements start the current executable again, so every program that calls [`main`] must
/// try this first.
#[must_use]
pub fn child(words: &[&str]) -> Option<ExitCode> {
    match *words {
        [OPEN, dir] => open_child(Path::new(dir)),
        [RESTART, dir] => restart_child(Path::new(dir)),
        [FILL, bytes, batch, dir] => match (bytes.parse(), batch.parse()) {
            (Ok(bytes), Ok(batch)) => fill_child(bytes, batch, Path::new(dir)),
            _ => return Some(usage()),
        },
        _ => return None,
    }
    Some(ExitCode::SUCCESS)
}

/// Runs the measurements that the command line `words` selects. A relative directory is resolved
/// against `base`. `default_dir` is measured if there is none.
#[must_use]
pub fn main(words: &[&str], base: &Path, default_dir: &Path) -> ExitCode {
    let Some((mut plan, groups)) = parse(words, default_dir) else { return usage() };
    plan.dir = base.join(&plan.dir);
    if let Err(e) = run(&plan, &groups) {
        eprintln!("ratios: {e}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn usage() -> ExitCode {
    let sizes = SHAPES.map(|shape| shape.word()).join(", ");
    eprintln!(
        "usage: ratios [--quick] [--rounds N] [--seconds S] [--only GROUP]... [--size SIZE]... \
         [--reuse-files N] [DIR]\n\
         groups: {}\nsizes (for growing and steady): {sizes}\n{}",
        GROUPS.map(|(name, _)| name).join(", "),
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
            "--quick" => (plan.quick, plan.rounds) = (true, 3),
            "--rounds" => plan.rounds = words.next()?.parse().ok().filter(|&n| n > 0)?,
            "--seconds" => plan.span = Some(parse_span(words.next()?)?),
            "--only" => {
                let name = words.next()?;
                only.push(*GROUPS.iter().find(|group| group.0 == *name)?);
            }
            "--size" => plan.shapes.push(words.next()?.parse().ok()?),
            "--reuse-files" => {
                plan.options = plan.options.reuse_files(words.next()?.parse().ok()?);
            }
            dir if !dir.starts_with('-') => plan.dir = PathBuf::from(dir),
            "--repeats" => plan.repeats_max = Some(words.next()?.parse().ok()?),
            option => plan.readys.set(option, words.next()?)?,
        }
    }
    if plan.shapes.is_empty() {
        plan.shapes = SHAPES.to_vec();
    }
    Some((plan, if only.is_empty() { GROUPS.to_vec() } else { only }))
}

fn run(plan: &Plan, groups: &[Group]) -> io::Result<()> {
    check_writable(&plan.dir)?;
    let mut out = io::stdout();
    let mode = if plan.quick { " (quick)" } else { "" };
    writeln!(out, "{} rounds{mode} in {}\n\n{HEADING}", plan.rounds, plan.dir.display())?;
    let (mut met, mut judged) = (0, 0);
    for (_, measure) in groups {
        for figure in measure(plan) {
            writeln!(out, "{figure}")?;
            judged += u32::from(figure.is_met().is_some());
            met += u32::from(figure.is_met() == Some(true));
        }
        out.flush()?;
    }
    writeln!(out, "\n{met} of {judged} targets met")
}

/// Fills one large log with `batch` entries per batch, then measures open, reads and trim.
fn sealed(plan: &Plan, batch: usize) -> Vec<Figure> {
    let content = Content { bytes: plan.pick(160 << 20, 1 << 30), batch };
    let scratch = plan.scratch();
    let log = scratch.path().join("log");
    filled_and_killed(&log, content);
    let mut figures = opened(plan, &log, content);
    figures.extend(reads(plan, &log, content));
    figures.extend(trim_half(plan, &log, content));
    figures
}

fn batched_readys(plan: &Plan) -> Vec<Figure> {
    let mut figures = Vec::new();
    for settings in plan.readys.combinations(plan.quick) {
        let name = settings.to_string();
        let rounds = readys::run(&plan.dir, &plan.schedule(), &settings, &[readys::HARDLOG]);
        let rounds = rounds.expect("the workload should succeed");
        figures.extend(readys::QUANTITIES.iter().map(|of| of.figure(&name, &rounds, 1)));
        figures.push(Figure::disturbance(&name, rounds.disturbance));
    }
    figures
}
