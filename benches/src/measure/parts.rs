//! Breaks the latency of a write down into append, sync and segment rotation.
//!
//! Also measures raw writes to a growing file, which must allocate new blocks as a growing log
//! does.

use std::{io, time::Instant};

use hardlog::{Log, Result};

use super::Plan;
use crate::{
    raw::RawFile,
    shape::Shape,
    stats::{Samples, median, over_rounds},
    table::{Figure, Target, time},
    trial::cool_down,
    workload::{Trimmer, append, steady},
};

/// The timings of each phase of the writes in one trial.
#[derive(Default)]
struct PhaseTimings {
    append: Samples,
    sync: Samples,
    /// Appends that rotated to a new segment.
    rotated: Samples,
}

impl PhaseTimings {
    /// Returns the total time of `part` divided by the number of writes, in nanoseconds.
    #[expect(clippy::cast_precision_loss, reason = "write counts are far below 2^53")]
    fn mean_per_write(&self, part: &Samples) -> f64 {
        part.sum() / self.sync.len() as f64
    }

    fn rate(&self) -> f64 {
        1e9 / (self.mean_per_write(&self.append)
            + self.mean_per_write(&self.rotated)
            + self.mean_per_write(&self.sync))
    }
}

/// Measures the breakdown for each batch shape, alternating between a steady log and raw files.
#[must_use]
pub fn parts(plan: &Plan) -> Vec<Figure> {
    plan.shapes.iter().flat_map(|&shape| of(plan, shape)).collect()
}

fn of(plan: &Plan, shape: Shape) -> Vec<Figure> {
    let dir = plan.scratch();
    let (mut log, mut trimmer) = steady(&dir.path().join("log"), &plan.options, shape)
        .expect("benchmark I/O should succeed");
    let mut raw = RawFile::prepared(dir.path());
    let joined = shape.payloads().concat();
    let [mut ours, mut bare, mut fresh] = [const { Vec::new() }; 3];
    for _ in 0..plan.rounds {
        cool_down();
        ours.push(
            engine(plan, shape, &mut log, &mut trimmer).expect("benchmark I/O should succeed"),
        );
        cool_down();
        bare.push(disk(plan, &joined, &mut raw).expect("benchmark I/O should succeed"));
        cool_down();
        let dir = plan.scratch();
        let mut growing = RawFile::growing(&dir.path().join("new"))
            .expect("the scratch directory should be writable");
        fresh.push(disk(plan, &joined, &mut growing).expect("benchmark I/O should succeed"));
    }
    to_figures(shape, &ours, &bare, &fresh)
}

fn engine(plan: &Plan, shape: Shape, log: &mut Log, trimmer: &mut Trimmer) -> Result<PhaseTimings> {
    let (mut parts, mut batch, started) = (PhaseTimings::default(), shape.batch(), Instant::now());
    while started.elapsed() < plan.span() {
        let (segment, begun) = (log.incarnation(), Instant::now());
        append(log, &mut batch)?;
        let took = begun.elapsed();
        let rotated = log.incarnation() != segment;
        if rotated { &mut parts.rotated } else { &mut parts.append }.push(took);
        trimmer.trim_if_rotated(log)?;
        parts.sync.time(|| log.sync())?;
    }
    Ok(parts)
}

fn disk(plan: &Plan, bytes: &[u8], file: &mut RawFile) -> io::Result<PhaseTimings> {
    let (mut parts, started) = (PhaseTimings::default(), Instant::now());
    while started.elapsed() < plan.span() {
        parts.append.time(|| file.append(bytes))?;
        parts.sync.time(|| file.sync())?;
    }
    Ok(parts)
}

fn to_figures(
    shape: Shape,
    ours: &[PhaseTimings],
    bare: &[PhaseTimings],
    fresh: &[PhaseTimings],
) -> Vec<Figure> {
    let figure = |what: &str, engine, raw, value, unit| {
        let name = format!("{shape} + sync, {what}");
        Figure { name, engine, raw, value, unit, target: Target::ReportOnly }
    };
    let compare = |what, pick: fn(&PhaseTimings) -> &Samples| {
        let median_of = |trials: &[PhaseTimings]| {
            over_rounds(&trials.iter().map(|trial| pick(trial).clone()).collect::<Vec<_>>(), 0.5)
        };
        let (ours, bare) = (median_of(ours), median_of(bare));
        figure(what, time(ours), time(bare), (ours - bare) / 1e3, "µs")
    };
    // The sum of zero samples is -0.0, hence the `abs`.
    let changes =
        median(ours.iter().map(|trial| trial.mean_per_write(&trial.rotated)).collect()).abs();
    let rate = |trials: &[PhaseTimings]| {
        format!("{:.0}/s", median(trials.iter().map(PhaseTimings::rate).collect()))
    };
    let slower = fresh.iter().zip(bare).map(|(new, old)| new.rate() / old.rate()).collect();
    vec![
        compare("the append alone: p50", |trial| &trial.append),
        compare("the sync alone: p50", |trial| &trial.sync),
        figure(
            "changes of segments, for each write",
            time(changes),
            "–".into(),
            changes / 1e3,
            "µs",
        ),
        figure(
            "bare disk, a file that grows: writes",
            rate(fresh),
            rate(bare),
            median(slower),
            "×",
        ),
    ]
}
