//! Measures the cost of encryption and compression against a plain log in the same run.
//!
//! `cargo bench -p hardlog-benches --bench envelope -- [--quick] [DIR]`
//!
//! DIR is a directory on the file system to measure. The default is Cargo's temporary directory
//! under `target`. A missed target does not change the exit code. The comparison of compressed JSON
//! with raft-engine is in `compare/src/bin/compression.rs`.

use std::{
    io::{self, Write},
    path::PathBuf,
    time::Duration,
};

use hardlog::{MasterKey, Options};
use hardlog_benches::{
    contender::Contender,
    measure::Plan,
    rounds::in_turns,
    shape::Shape,
    stats::Samples,
    store::{HARDLOG, Result, Sync},
    table::{Figure, Target},
    trial::{Trial, median_of, median_ratio},
};

const USAGE: &str = "usage: envelope [--quick] [DIR]";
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

struct Settings {
    dir: PathBuf,
    /// How long a mode writes before the next one takes over.
    slice: Duration,
}

fn main() -> Result<()> {
    let dir = PathBuf::from(env!("CARGO_TARGET_TMPDIR"));
    let mut settings = Settings { dir, slice: Duration::from_millis(20) };
    for word in std::env::args_os().skip(1) {
        match &*word.to_string_lossy() {
            "--bench" => {}
            "--quick" => settings.slice = Duration::from_millis(2),
            dir if !dir.starts_with('-') => settings.dir = PathBuf::from(&word),
            _ => return Err(USAGE.into()),
        }
    }
    let mut out = io::stdout();
    let heading = Figure::heading("with the feature", "plain");
    writeln!(out, "{ROUNDS} rounds in {}\n\n{heading}", settings.dir.display())?;
    for figure in writes(&settings)? {
        writeln!(out, "{figure}")?;
    }
    Ok(())
}

fn options(mode: &str) -> Options {
    let key = (mode == "encrypted").then(|| MasterKey::new([7; 32]));
    Options::new().keys(key).compression(mode == "compressed")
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
        let slices = in_turns(ROUNDS * SLICES, |mode| {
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
