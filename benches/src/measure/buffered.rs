//! Bulk append: writes 1 GiB to a growing store and syncs once at the end.
//!
//! The baseline is a single growing file with one sync. A second reference uses segment-sized files
//! and syncs as often as hardlog, which keeps unsynced data in memory and therefore syncs without
//! being asked. The log does so on a background thread, whereas the references wait for each sync.
//!
//! [`timed`] appends the same batches for a fixed time instead, in bounded space.

use std::{path::Path, time::Duration};

use bytes::Bytes;

use super::Plan;
use crate::{
    contender::Contender,
    raw::RawFile,
    rounds::{RAW, Rounds},
    shape::Shape,
    store::{HARDLOG, Result, Sync},
    table::{Figure, Target},
    trial::{Trial, median_of, median_ratio},
};

/// What each call appends.
pub const BATCH: Shape = Shape { count: 256, len: 256 };
/// The names of the contenders that precede hardlog in the result of [`rounds`].
const REFERENCES: [&str; 2] = ["a growing file", "files of 64 MiB with a sync for each 8 MiB"];
/// The default segment size.
const SEGMENT: usize = 64 << 20;
/// The unsynced bytes at which a log with default options starts a sync: half of
/// `Options::unsynced_max`, which is a lower limit than `Options::write_window`.
pub const SYNC_INTERVAL: usize = 8 << 20;

/// Runs the rounds for the [`REFERENCES`] and hardlog. Each trial includes its final sync.
fn rounds(plan: &Plan, mib: u64) -> Result<Rounds<Trial>> {
    let count = usize::try_from(mib << 20)? / BATCH.bytes();
    let payloads = BATCH.payloads();
    plan.schedule().run(REFERENCES.len() + 1, |contender| {
        let scratch = plan.scratch()?;
        let dir = scratch.path();
        if contender < REFERENCES.len() {
            let limits =
                if contender == RAW { (usize::MAX, usize::MAX) } else { (SEGMENT, SYNC_INTERVAL) };
            return raw_files(dir, count, limits);
        }
        let log = Contender::growing(plan, &HARDLOG, dir)?;
        let trial = append(&log, &payloads, Duration::MAX, count)?;
        log.close()?;
        Ok(trial)
    })
}

/// Returns the median payload throughput in MB/s.
#[expect(clippy::cast_precision_loss, reason = "a small constant")]
fn megabytes_per_second(trials: &[Trial]) -> f64 {
    median_of(trials, Trial::rate) * BATCH.bytes() as f64 / 1e6
}

/// Compares hardlog's throughput with both references.
///
/// # Errors
/// Returns any store or I/O error.
pub fn figures(plan: &Plan) -> Result<Vec<Figure>> {
    let mib = plan.pick(128, 1024);
    let rounds = rounds(plan, mib)?;
    let name = format!("{mib} MiB in appends of {BATCH}, one sync");
    let ours = &rounds.by_contender[REFERENCES.len()];
    let rate = |trials| format!("{:.0} MB/s", megabytes_per_second(trials));
    let compare = |reference: usize, target| Figure {
        name: format!("{name}, beside {}", REFERENCES[reference]),
        engine: rate(ours),
        raw: rate(&rounds.by_contender[reference]),
        value: median_ratio(ours, &rounds.by_contender[reference], Trial::rate),
        unit: "×",
        target,
    };
    Ok(vec![
        compare(0, Target::AtLeast(0.9)),
        compare(1, Target::ReportOnly),
        Figure::disturbance(&name, rounds.disturbance),
    ])
}

/// Runs rounds of appends to a steady hardlog, each with one sync at its end. The baseline
/// overwrites a preallocated file, and syncs after every [`SYNC_INTERVAL`] bytes, as the log does.
///
/// # Errors
/// Returns any error from the log or the raw file.
pub fn timed(plan: &Plan) -> Result<Rounds<Trial>> {
    let scratch = plan.scratch()?;
    let log = Contender::steady(plan, &HARDLOG, scratch.path())?;
    let mut raw = plan.raw_file(scratch.path())?;
    let payloads = BATCH.payloads();
    let joined = payloads.concat();
    plan.schedule().run(2, |contender| {
        if contender != RAW {
            return append(&log, &payloads, plan.span(), usize::MAX);
        }
        let mut written = 0;
        let trial = Trial::run(scratch.path(), plan.span(), || {
            raw.append(&joined)?;
            written += joined.len();
            if written % raw.size().min(SYNC_INTERVAL) == 0 { raw.sync() } else { Ok(()) }
        })?;
        Ok(trial.including(|| raw.sync())?)
    })
}

fn append(log: &Contender, payloads: &[Bytes], span: Duration, count: usize) -> Result<Trial> {
    let trial = Trial::run_at_most(log.dir(), span, count, || log.append(payloads, Sync::No))?;
    // One more synced entry makes all earlier entries durable in every store.
    trial.including(|| log.append(&payloads[..1], Sync::Yes))
}

/// Writes `count` batches to growing files of `len` bytes, and syncs after every `interval` bytes.
fn raw_files(dir: &Path, count: usize, (len, interval): (usize, usize)) -> Result<Trial> {
    let joined = BATCH.payloads().concat();
    let mut file = RawFile::growing(&dir.join("0"))?;
    let mut written = 0;
    let trial = Trial::run_at_most(dir, Duration::MAX, count, || {
        if written > 0 && written % len == 0 {
            file = RawFile::growing(&dir.join(written.to_string()))?;
        }
        file.append(&joined)?;
        written += joined.len();
        if written % interval == 0 { file.sync() } else { Ok(()) }
    })?;
    Ok(trial.including(|| file.sync())?)
}
