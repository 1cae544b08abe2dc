//! A single writer that syncs every write. Measures throughput, latency and device I/O, for growing
//! and for steady logs.

use hardlog::{Entry, Log, Result};

use super::{Plan, run_trials};
use crate::{
    raw::RawFile,
    shape::Shape,
    table::{Figure, Target, time},
    trial::{Trial, median_of, median_ratio},
    workload::{Trimmer, append, just_opened, steady},
};

/// Returns the targets for `shape`: growing throughput, steady throughput, steady p99 latency and
/// steady write amplification.
fn targets(shape: Shape) -> [Target; 4] {
    use Target::{AtLeast, AtMost, ReportOnly};
    match shape.to_string().as_str() {
        "4 KiB" => [AtLeast(0.95), AtLeast(0.95), ReportOnly, ReportOnly],
        "16 KiB" => [AtLeast(0.8), AtLeast(0.95), ReportOnly, ReportOnly],
        "64 KiB" => [AtLeast(0.55), AtLeast(0.9), AtMost(1.5), AtMost(1.1)],
        "1 MiB" => [AtLeast(0.55), AtLeast(0.9), ReportOnly, ReportOnly],
        "64 × 256 B" => [AtLeast(0.75), AtLeast(0.9), ReportOnly, AtMost(1.4)],
        _ => [ReportOnly; 4],
    }
}

/// Measures growing logs. Each round uses a new log, because one log would fill the disk.
#[must_use]
pub fn growing_log(plan: &Plan) -> Vec<Figure> {
    let mut figures = Vec::new();
    for &shape in &plan.shapes {
        let trials = against_raw(plan, shape, |batch| {
            let dir = plan.scratch();
            let mut log = just_opened(&dir.path().join("log"), &plan.options)?;
            Trial::run(dir.path(), plan.span(), || write(&mut log, batch, None))
        });
        let [rate, ..] = targets(shape);
        figures.extend(to_figures(
            "growing",
            shape,
            &trials,
            [rate, Target::ReportOnly, Target::ReportOnly],
        ));
    }
    figures
}

/// Measures steady logs, with one log per batch shape.
#[must_use]
pub fn steady_log(plan: &Plan) -> Vec<Figure> {
    let mut figures = Vec::new();
    for &shape in &plan.shapes {
        let dir = plan.scratch();
        let (mut log, mut trimmer) = steady(&dir.path().join("log"), &plan.options, shape)
            .expect("benchmark I/O should succeed");
        let trials = against_raw(plan, shape, |batch| {
            Trial::run(dir.path(), plan.span(), || write(&mut log, batch, Some(&mut trimmer)))
        });
        let [_, rate, p99, device] = targets(shape);
        figures.extend(to_figures("steady", shape, &trials, [rate, p99, device]));
    }
    figures
}

fn write(log: &mut Log, batch: &mut [Entry], trimmer: Option<&mut Trimmer>) -> Result<()> {
    append(log, batch)?;
    trimmer.map_or(Ok(()), |trimmer| trimmer.trim_if_rotated(log))?;
    log.sync()
}

/// Alternates between the log and a raw file with the same payloads. Returns the trials of each.
fn against_raw(
    plan: &Plan,
    shape: Shape,
    mut engine: impl FnMut(&mut [Entry]) -> Result<Trial>,
) -> [Vec<Trial>; 2] {
    let dir = plan.scratch();
    let mut raw = RawFile::prepared(dir.path());
    let (mut batch, joined) = (shape.batch(), shape.payloads().concat());
    run_trials(plan, |contender| match contender {
        0 => engine(&mut batch).expect("benchmark I/O should succeed"),
        _ => {
            let write = || raw.append(&joined).and_then(|()| raw.sync());
            Trial::run(dir.path(), plan.span(), write).expect("benchmark I/O should succeed")
        }
    })
}

fn to_figures(
    workload: &str,
    shape: Shape,
    [ours, raw]: &[Vec<Trial>; 2],
    [rate, p99, device]: [Target; 3],
) -> Vec<Figure> {
    let name = |what: &str| format!("{workload}, {shape} + sync: {what}");
    let percentile = |what, part: f64, target| Figure {
        name: name(what),
        engine: time(median_of(ours, |trial| trial.samples.percentile(part))),
        raw: time(median_of(raw, |trial| trial.samples.percentile(part))),
        value: median_ratio(ours, raw, |trial| trial.samples.percentile(part)),
        unit: "×",
        target,
    };
    #[expect(clippy::cast_precision_loss, reason = "byte counts are far below 2^53")]
    let payload = shape.bytes() as f64;
    let counted = |trials: &[Trial], pick| median_of(trials, |trial| trial.device_per_write(pick));
    let bytes = |trials: &[Trial]| counted(trials, |device| device.bytes) / payload;
    let requests = |trials: &[Trial]| {
        [counted(trials, |device| device.writes), counted(trials, |device| device.flushes)]
    };
    let both = |[writes, flushes]: [f64; 2]| format!("{writes:.2} + {flushes:.2}");
    let all = [
        Figure {
            name: name("writes"),
            engine: format!("{:.0}/s", median_of(ours, Trial::rate)),
            raw: format!("{:.0}/s", median_of(raw, Trial::rate)),
            value: median_ratio(ours, raw, Trial::rate),
            unit: "×",
            target: rate,
        },
        percentile("p50", 0.5, Target::ReportOnly),
        percentile("p99", 0.99, p99),
        percentile("p99.9", 0.999, Target::ReportOnly),
        Figure {
            name: name("device bytes ÷ payload"),
            engine: format!("{:.2}", bytes(ours)),
            raw: format!("{:.2}", bytes(raw)),
            value: bytes(ours),
            unit: "",
            target: device,
        },
        Figure {
            name: name("device writes + flushes"),
            engine: both(requests(ours)),
            raw: both(requests(raw)),
            value: requests(ours).iter().sum(),
            unit: "",
            target: Target::ReportOnly,
        },
    ];
    // Device counters are unavailable on some systems; omit those rows.
    all.into_iter().filter(|figure| figure.value.is_finite()).collect()
}
