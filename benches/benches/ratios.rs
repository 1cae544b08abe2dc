//! Alternates between the log and raw disk I/O, and prints a table of ratios and their targets.
//!
//! `cargo bench -p hardlog-benches --bench ratios -- [--quick] [--rounds N] [--seconds S]
//! [--only GROUP]... [--size SIZE]... [--reuse-files N] [DIR]`
//!
//! DIR is a directory on the file system to measure. The default is Cargo's temporary directory
//! under `target`. A missed target does not change the exit code, because timings on a busy machine
//! must not fail a build.

use std::{
    io::{self, Write},
    path::{Path, PathBuf},
    process::ExitCode,
};

use hardlog::Options;
use hardlog_benches::{
    data::Content,
    measure::{
        Plan,
        buffered::buffered,
        latency::latency,
        open::{
            FILL, OPEN, RESTART, fill_child, filled_and_killed, open_child, opened, restart_child,
            restarted,
        },
        parts::parts,
        pieces::pieces,
        read::reads,
        threads::threads,
        trim::trim_half,
        writes::{growing_log, steady_log},
    },
    shape::SHAPES,
    table::{Figure, HEADING},
    trial::parse_span,
};

/// A group of measurements: its `--only` name and the function that runs it.
type Group = (&'static str, fn(&Plan) -> Vec<Figure>);

const GROUPS: [Group; 10] = [
    ("latency", latency),
    ("growing", growing_log),
    ("steady", steady_log),
    ("threads", threads),
    ("buffered", buffered),
    ("restart", restarted),
    ("sealed", |plan| sealed(plan, 64)),
    ("single", |plan| sealed(plan, 1)),
    ("parts", parts),
    ("pieces", pieces),
];

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).filter(|arg| arg != "--bench").collect();
    let words: Vec<&str> = args.iter().map(String::as_str).collect();
    match words.as_slice() {
        [OPEN, dir] => open_child(Path::new(dir)),
        [RESTART, dir] => restart_child(Path::new(dir)),
        [FILL, bytes, batch, dir] => match (bytes.parse(), batch.parse()) {
            (Ok(bytes), Ok(batch)) => fill_child(bytes, batch, Path::new(dir)),
            _ => return usage(),
        },
        words => {
            let Some((plan, groups)) = parse(words) else { return usage() };
            if let Err(e) = run(&plan, &groups) {
                eprintln!("ratios: {e}");
                return ExitCode::FAILURE;
            }
        }
    }
    ExitCode::SUCCESS
}

fn usage() -> ExitCode {
    let sizes = SHAPES.map(|shape| shape.word()).join(", ");
    eprintln!(
        "usage: ratios [--quick] [--rounds N] [--seconds S] [--only GROUP]... [--size SIZE]... \
         [--reuse-files N] [DIR]\n\
         groups: {}\nsizes (for growing, steady, parts and pieces): {sizes}",
        GROUPS.map(|(name, _)| name).join(", ")
    );
    ExitCode::from(2)
}

fn parse(words: &[&str]) -> Option<(Plan, Vec<Group>)> {
    let dir = PathBuf::from(env!("CARGO_TARGET_TMPDIR"));
    let options = Options::new();
    let mut plan = Plan { dir, rounds: 5, quick: false, span: None, shapes: Vec::new(), options };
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
            _ => return None,
        }
    }
    if plan.shapes.is_empty() {
        plan.shapes = SHAPES.to_vec();
    }
    Some((plan, if only.is_empty() { GROUPS.to_vec() } else { only }))
}

fn run(plan: &Plan, groups: &[Group]) -> io::Result<()> {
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
