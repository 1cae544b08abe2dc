//! `growth DIR`: measures how hardlog scales with log size, entry size and segment size. See
//! `docs/benchmarking.md`.

use std::{
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
    process::ExitCode,
};

use compare::{
    growth::{Cost, FILL, MEASURE, Shape, cost, fill_child, measure_child},
    plot::{Labels, Line, size, write},
    store::Result,
};

const USAGE: &str = "\
usage: growth DIR [--quick] [--rounds N] [--plots OUT]

Measures open, read, append and trim on temporary logs of various sizes, and prints Markdown
tables. DIR must exist. A full run needs 20 GiB of free space and takes several minutes.

  --quick       use logs of at most 64 MiB
  --rounds N    report medians over N rounds, at least 3 (default: 3)
  --plots OUT   write SVG plots to the directory OUT
";

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

/// The settings of a run.
struct Plan {
    dir: PathBuf,
    plots: Option<PathBuf>,
    rounds: usize,
    quick: bool,
}

/// A series of measurements in which one parameter varies.
struct Series {
    /// The prefix of the plot file names.
    name: &'static str,
    x_label: &'static str,
    shapes: Vec<Shape>,
    varied: fn(&Shape) -> u64,
}

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = args.iter().map(String::as_str).collect();
    let done = match words.as_slice() {
        [what, a, b, c, dir] if [FILL, MEASURE].contains(what) => {
            let work = if *what == FILL { fill_child } else { measure_child };
            Shape::parse(&[a, b, c]).and_then(|shape| work(shape, Path::new(dir)))
        }
        _ => match parse(&words) {
            Some(plan) => run(&plan),
            None => {
                let _ = io::stderr().write_all(USAGE.as_bytes());
                return ExitCode::from(2);
            }
        },
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let _ = writeln!(io::stderr(), "{error}");
            ExitCode::FAILURE
        }
    }
}

fn parse(words: &[&str]) -> Option<Plan> {
    let (mut dir, mut words) = (None, words.iter());
    let mut plan = Plan { dir: PathBuf::new(), plots: None, rounds: 3, quick: false };
    while let Some(word) = words.next() {
        match *word {
            "--quick" => plan.quick = true,
            "--rounds" => plan.rounds = words.next()?.parse().ok().filter(|n| *n >= 3)?,
            "--plots" => plan.plots = Some(PathBuf::from(words.next()?)),
            word if word.starts_with('-') => return None,
            word => dir = dir.xor(Some(PathBuf::from(word))),
        }
    }
    plan.dir = dir?;
    Some(plan)
}

/// Returns the three series: by log size, by entry size and by segment size.
fn series(quick: bool) -> [Series; 3] {
    let log = |size| Shape { size, entry: 4 * KIB, segment: 64 * MIB };
    let sizes =
        if quick { vec![MIB, 8 * MIB, 64 * MIB] } else { vec![MIB, 64 * MIB, GIB, 16 * GIB] };
    let entries: &[u64] = &[0, 16, 256, 4 * KIB, 64 * KIB, MIB, 16 * MIB];
    let total = if quick { 32 * MIB } else { 256 * MIB };
    let entry = |entry: u64| {
        // Cap the entry count at that of the 256-byte case. For empty entries, `size` is a count.
        let size = if entry == 0 { total / 256 } else { total.min(entry * (total / 256)) };
        Shape { size, entry, segment: 64 * MIB }
    };
    let segments: &[u64] =
        if quick { &[MIB, 16 * MIB] } else { &[MIB, 16 * MIB, 64 * MIB, 256 * MIB, GIB] };
    let segment = |segment| Shape { size: if quick { 48 * MIB } else { GIB }, entry: 256, segment };
    [
        Series {
            name: "log",
            x_label: "bytes of the log",
            shapes: sizes.into_iter().map(log).collect(),
            varied: |shape| shape.size,
        },
        Series {
            name: "entry",
            x_label: "bytes of an entry",
            shapes: entries.iter().copied().map(entry).collect(),
            varied: |shape| shape.entry,
        },
        Series {
            name: "segment",
            x_label: "bytes of a segment",
            shapes: segments.iter().copied().map(segment).collect(),
            varied: |shape| shape.segment,
        },
    ]
}

fn run(plan: &Plan) -> Result<()> {
    if let Some(out) = &plan.plots {
        fs::create_dir_all(out)?;
    }
    for series in series(plan.quick) {
        let mut found = Vec::new();
        for shape in &series.shapes {
            let _ =
                writeln!(io::stderr(), "… {} {}", series.x_label, human((series.varied)(shape)));
            found.push(((series.varied)(shape), cost(&plan.dir, *shape, plan.rounds)?));
        }
        table(&series, &found)?;
        if let Some(out) = &plan.plots {
            plots(&series, &found, out)?;
        }
    }
    Ok(())
}

#[expect(clippy::cast_precision_loss, reason = "byte counts are far below 2^53")]
fn human(bytes: u64) -> String {
    size(bytes as f64)
}

fn table(series: &Series, found: &[(u64, Cost)]) -> Result<()> {
    let mut out = io::stdout().lock();
    writeln!(
        out,
        "| {} | open | beyond the last segment | memory | random at | append+sync | raw | trim half |\n\
         |---:|---:|---:|---:|---:|---:|---:|---:|",
        series.x_label
    )?;
    for (varied, cost) in found {
        writeln!(
            out,
            "| {} | {:.1} ms | {:.1} ms | {:.1} MiB | {:.2} µs | {:.0} µs | {:.0} µs | {:.2} ms |",
            human(*varied),
            cost.open_ms,
            cost.beyond_ms,
            cost.open_mib,
            cost.at_ns / 1e3,
            cost.append_us,
            cost.raw_us,
            cost.trim_ms
        )?;
    }
    Ok(writeln!(out)?)
}

/// Writes three plots for a series: open time and memory, random reads, and synced appends.
fn plots(series: &Series, found: &[(u64, Cost)], out: &Path) -> Result<()> {
    #[expect(clippy::cast_precision_loss, reason = "byte counts are far below 2^53")]
    let line = |name, pick: fn(&Cost) -> f64| Line {
        name,
        // The axes are logarithmic and cannot show zero, so empty entries are plotted at 1 byte.
        points: found
            .iter()
            .map(|(at, cost)| ((*at).max(1) as f64, pick(cost).max(0.01)))
            .collect(),
    };
    let plot = |what: &str, title, y_label, lines: &[Line]| {
        let path = out.join(format!("{}-{what}.svg", series.name));
        write(&path, Labels { title, x_label: series.x_label, y_label }, lines)
    };
    plot(
        "open",
        "open after a kill",
        "ms, MiB",
        &[
            line("open, ms", |cost| cost.open_ms),
            line("beyond reading the last segment, ms", |cost| cost.beyond_ms),
            line("memory, MiB", |cost| cost.open_mib),
        ],
    )?;
    plot("at", "random read, checked", "µs", &[line("at", |cost| cost.at_ns / 1e3)])?;
    plot(
        "append",
        "append+sync of one entry",
        "µs",
        &[line("hardlog", |cost| cost.append_us), line("raw", |cost| cost.raw_us)],
    )
}
