//! Measures the cost of encryption and compression against a plain log in the same run.
//!
//! `cargo bench -p hardlog-benches --bench envelope -- [--quick] [--only writes|open] [DIR]`
//!
//! DIR is a directory on the file system to measure. The default is Cargo's temporary directory
//! under `target`. A missed target does not change the exit code. The comparison of compressed JSON
//! with raft-engine is in `compare/src/bin/compression.rs`.

use std::{
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use hardlog::{Log, MasterKey, Options};
use hardlog_benches::{
    contender::Contender,
    data::{child, kill, link, print_and_wait},
    measure::Plan,
    process::{grown_since, memory},
    shape::Shape,
    stats::{Samples, median},
    store::{HARDLOG, Result, Sync},
    table::{Figure, Target, time},
    trial::{Trial, median_of, median_ratio},
};

/// Formats a measurement with its unit.
type Format = fn(f64) -> String;

const USAGE: &str = "usage: envelope [--quick] [--only writes|open] [DIR]";
const HEADING: &str = "\
| figure | with the feature | plain | result | target | |
|---|---:|---:|---:|---:|---|";

/// Internal flags, each followed by a mode and a directory.
const FILL: &str = "--child-fill";
const OPEN: &str = "--child-open";

const MODES: [&str; 3] = ["plain", "encrypted", "compressed"];
const ROUNDS: usize = 5;
/// The modes alternate this many times within a round of writes, because the disk's latency drifts
/// by more than the differences that are measured.
const SLICES: usize = 25;
const SHAPES: [Shape; 4] = [
    Shape { count: 1, len: 256 },
    Shape { count: 1, len: 4 << 10 },
    Shape { count: 64, len: 256 },
    Shape { count: 1, len: 64 << 10 },
];
/// The batches of the log whose open is measured.
const FILL_BATCH: Shape = Shape { count: 64, len: 256 };

struct Settings {
    dir: PathBuf,
    /// How long a mode writes before the next one takes over.
    slice: Duration,
    /// The payload bytes in the log whose open is measured.
    log_len: usize,
}

fn main() -> Result<()> {
    let args: Vec<String> = std::env::args().skip(1).filter(|arg| arg != "--bench").collect();
    match args.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
        [FILL, mode, len, dir] => fill_child(mode, len.parse()?, Path::new(dir)),
        [OPEN, mode, dir] => open_child(mode, Path::new(dir)),
        words => run(words),
    }
}

fn run(words: &[&str]) -> Result<()> {
    let dir = PathBuf::from(env!("CARGO_TARGET_TMPDIR"));
    let mut settings = Settings { dir, slice: Duration::from_millis(20), log_len: 1 << 30 };
    let (mut only, mut words) = (None, words.iter().copied());
    while let Some(word) = words.next() {
        match word {
            "--quick" => (settings.slice, settings.log_len) = (Duration::from_millis(2), 80 << 20),
            "--only" => {
                only = Some(words.next().filter(|w| ["writes", "open"].contains(w)).ok_or(USAGE)?);
            }
            dir if !dir.starts_with('-') => settings.dir = PathBuf::from(dir),
            _ => return Err(USAGE.into()),
        }
    }
    let mut out = io::stdout();
    writeln!(out, "{ROUNDS} rounds in {}\n\n{HEADING}", settings.dir.display())?;
    if only != Some("open") {
        writes(&settings)?.iter().try_for_each(|figure| writeln!(out, "{figure}"))?;
    }
    if only != Some("writes") {
        opens(&settings)?.iter().try_for_each(|figure| writeln!(out, "{figure}"))?;
    }
    Ok(())
}

fn options(mode: &str) -> Options {
    let key = (mode == "encrypted").then(|| MasterKey::new([7; 32]));
    Options::new().keys(key).compression(mode == "compressed")
}

/// Runs `measure` `count` times for each mode, rotating which mode runs first.
fn run_trials<T>(count: usize, mut measure: impl FnMut(usize) -> Result<T>) -> Result<[Vec<T>; 3]> {
    let mut all = [const { Vec::new() }; 3];
    for round in 0..count {
        for mode in (0..MODES.len()).map(|place| (round + place) % MODES.len()) {
            all[mode].push(measure(mode)?);
        }
    }
    Ok(all)
}

/// One writer appends incompressible payloads to a log in steady state, and syncs each batch.
fn writes(settings: &Settings) -> Result<Vec<Figure>> {
    let scratch = tempfile::tempdir_in(&settings.dir)?;
    let create = |mode: &&str| {
        let plan = Plan { options: options(mode), ..Plan::new(scratch.path()) };
        Contender::steady(&plan, &HARDLOG, &scratch.path().join(mode))
    };
    let logs = MODES.iter().map(create).collect::<Result<Vec<_>>>()?;
    let mut figures = Vec::new();
    for shape in SHAPES {
        let payloads = shape.payloads();
        let slices = run_trials(ROUNDS * SLICES, |mode| {
            Trial::run(scratch.path(), settings.slice, || logs[mode].append(&payloads, Sync::Yes))
        })?;
        let [plain, encrypted, compressed] =
            slices.map(|slices| slices.chunks(SLICES).map(joined).collect::<Vec<_>>());
        let rows = [("encrypted", encrypted, 0.9), ("compression on", compressed, 0.95)];
        figures.extend(rows.map(|(name, trials, target)| Figure {
            name: format!("{name}, {shape} + sync: writes"),
            engine: format!("{:.0}/s", median_of(&trials, Trial::rate)),
            raw: format!("{:.0}/s", median_of(&plain, Trial::rate)),
            value: median_ratio(&trials, &plain, Trial::rate),
            unit: "×",
            target: Target::AtLeast(target),
        }));
    }
    Ok(figures)
}

fn joined(slices: &[Trial]) -> Trial {
    let mut samples = Samples::default();
    slices.iter().for_each(|slice| samples.extend(slice.samples.clone()));
    Trial::of(samples, slices.iter().map(|slice| slice.seconds).sum())
}

/// Opens a large log whose writer was killed. Each open runs in a new process, on a new copy.
fn opens(settings: &Settings) -> Result<Vec<Figure>> {
    let scratch = tempfile::tempdir_in(&settings.dir)?;
    for mode in MODES {
        let len = settings.log_len.to_string();
        kill(child(&[FILL, mode, &len], &scratch.path().join(mode))?.0)?;
    }
    let [plain, encrypted, compressed] = run_trials(ROUNDS, |mode| {
        let copy = scratch.path().join("copy");
        link(&scratch.path().join(MODES[mode]), &copy)?;
        let (process, line) = child(&[OPEN, MODES[mode]], &copy)?;
        kill(process)?;
        fs::remove_dir_all(&copy)?;
        let (nanos, kib) = line.trim().split_once(' ').ok_or("unexpected output from the child")?;
        Ok([nanos.parse::<f64>()?, kib.parse()?])
    })?;
    let columns: [(&str, Format); 2] =
        [("time", time), ("memory", |kib| format!("{:.1} MiB", kib / 1024.0))];
    let mut figures = Vec::new();
    for (mode, samples) in [("encrypted", encrypted), ("compressed", compressed)] {
        for (column, (what, format)) in columns.into_iter().enumerate() {
            let of = |all: &[[f64; 2]]| median(all.iter().map(|sample| sample[column]).collect());
            figures.push(Figure {
                name: format!("{mode}, open of {} MiB: {what}", settings.log_len >> 20),
                engine: format(of(&samples)),
                raw: format(of(&plain)),
                value: of(&samples) / of(&plain),
                unit: "×",
                target: Target::AtMost(1.2),
            });
        }
    }
    Ok(figures)
}

/// Appends `len` payload bytes, and waits to be killed.
///
/// An open scans the active segment, and the modes fill segments at different rates. The writer
/// therefore rotates near the end, so that this segment holds the same entries in every mode.
fn fill_child(mode: &str, len: usize, dir: &Path) -> Result<()> {
    const ACTIVE_LEN: usize = 32 << 20;
    let mut log = Log::create(dir, options(mode))?;
    let payloads = FILL_BATCH.payloads();
    let write = |log: &mut Log, len: usize| {
        for _ in 0..len / FILL_BATCH.bytes() {
            log.append_commands(1, payloads.iter().cloned())?;
        }
        log.sync()
    };
    (0..(len - ACTIVE_LEN) >> 20).try_for_each(|_| write(&mut log, 1 << 20))?;
    log.rotate_now()?;
    (0..ACTIVE_LEN >> 20).try_for_each(|_| write(&mut log, 1 << 20))?;
    print_and_wait("filled");
    Ok(())
}

/// Prints the nanoseconds that the open took, and by how many KiB it raised the peak memory.
fn open_child(mode: &str, dir: &Path) -> Result<()> {
    let (before, started) = (memory("VmRSS:"), Instant::now());
    let (_log, _) = Log::open(dir, options(mode))?;
    print_and_wait(&format!("{} {}", started.elapsed().as_nanos(), grown_since(before)));
    Ok(())
}
