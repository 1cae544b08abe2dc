//! The detailed results for opening a hardlog, after a kill and after a clean close. The time is
//! also reported net of the I/O that any open needs.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt,
    path::Path,
    time::{Duration, Instant},
};

use hardlog::{Log, Options};

use super::{
    Plan,
    sealed::{Fill, Opened, open_and_kill},
};
use crate::{
    data::{link, segments},
    disk,
    raw::RawFile,
    rounds::{RAW, Rounds, Schedule},
    stats::median,
    store::{HARDLOG, Result},
    table::{Figure, Target, time},
    trial::Trial,
};

/// An open is short, so even a quick run has this many rounds.
const ROUNDS_MIN: usize = 5;
const NO_TARGETS: [Target; 2] = [Target::ReportOnly; 2];

/// One open and its baselines.
struct Round {
    opened: Opened,
    /// Reads of the whole last segment.
    reads: Trial,
    syncs_nanos: f64,
}

impl Round {
    fn read_nanos(&self) -> f64 {
        self.reads.samples.percentile(0.5)
    }
}

impl AsRef<Trial> for Round {
    fn as_ref(&self) -> &Trial {
        &self.reads
    }
}

/// Measures opening `log`, which a killed process filled with `fill`. Then closes the log cleanly
/// and measures again. The log is left closed.
///
/// # Errors
/// Returns any store or I/O error.
pub fn opened(plan: &Plan, log: &Path, fill: Fill) -> Result<Vec<Figure>> {
    let name = format!("{} MiB in batches of {}", fill.bytes >> 20, fill.batch.count);
    let killed = rounds(plan, log, fill)?;
    let targets = [Target::AtMost(20.0), Target::AtMost(16.0)];
    let mut all = figures(&format!("open after kill, {name}"), &killed, targets);
    Log::open(log, Options::new())?.0.close()?;
    let closed = rounds(plan, log, fill)?;
    all.extend(figures(&format!("open after close, {name}"), &closed, NO_TARGETS));
    Ok(all)
}

fn rounds(plan: &Plan, log: &Path, fill: Fill) -> Result<Rounds<Round>> {
    let schedule = Schedule { rounds: plan.rounds().max(ROUNDS_MIN), ..plan.schedule() };
    schedule.run_interleaved(|_| {
        let scratch = plan.scratch()?;
        let copy = scratch.path();
        link(log, copy)?;
        // An open may write to the preallocated segments, so hard links are unsuitable for them.
        disk::copy(&log.join("tmp"), &copy.join("tmp"))?;
        let last = File::open(segments(copy)?.pop().ok_or("the log has no segment")?)?;
        let opened = open_and_kill(&HARDLOG, fill, copy)?;
        let mut buf = vec![0; 256 << 10];
        let reads = Trial::run_at_most(copy, Duration::MAX, 3, || read_all(&last, &mut buf))?;
        let started = Instant::now();
        raw_syncs(copy)?;
        let took = started.elapsed();
        Ok(vec![Round { opened, reads, syncs_nanos: took.as_secs_f64() * 1e9 }])
    })
}

fn read_all(file: &File, buf: &mut [u8]) -> io::Result<()> {
    let mut offset = 0;
    while let len @ 1.. = file.read_at(buf, offset)? {
        offset += len as u64;
    }
    Ok(())
}

/// Performs the syncs that any open requires: of the directory as it was found, of a new 1 MiB
/// segment file, and of the directory again after the rename.
fn raw_syncs(dir: &Path) -> io::Result<()> {
    let root = File::open(dir)?;
    root.sync_all()?;
    RawFile::create(&dir.join("tmp/bare"), 1 << 20)?;
    fs::rename(dir.join("tmp/bare"), dir.join("bare"))?;
    root.sync_all()
}

fn figures(what: &str, rounds: &Rounds<Round>, [time_max, memory_max]: [Target; 2]) -> Vec<Figure> {
    let median_of =
        |pick: &dyn Fn(&Round) -> f64| median(rounds.by_contender[RAW].iter().map(pick).collect());
    let beyond = |name: &str, raw: &dyn Fn(&Round) -> f64, target| Figure {
        name: format!("{what}, beyond {name}"),
        engine: time(median_of(&|round| round.opened.nanos)),
        raw: time(median_of(raw)),
        value: median_of(&|round| round.opened.nanos - raw(round)) / 1e6,
        unit: "ms",
        target,
    };
    let mut all = vec![
        beyond("reading the last segment", &Round::read_nanos, time_max),
        beyond("that and its syncs", &|of| of.read_nanos() + of.syncs_nanos, Target::ReportOnly),
    ];
    let mib = median_of(&|round| round.opened.mib);
    if mib.is_finite() {
        all.push(Figure {
            name: format!("{what}, memory"),
            engine: format!("{mib:.1} MiB"),
            raw: "–".into(),
            value: mib,
            unit: "MiB",
            target: memory_max,
        });
    }
    all.push(Figure::disturbance(what, rounds.disturbance));
    all
}
