//! Latency of a synced 128-byte write, alternating between the log and a raw file on every write.
//!
//! The sync dominates such a write. The log adds a few percent, which is less than the disk's
//! latency varies from one second to the next, so the two must be measured in adjacent writes.

use std::{path::Path, time::Instant};

use hardlog::{Log, Options, Result};

use super::Plan;
use crate::{
    raw::RawFile,
    shape::Shape,
    stats::{Samples, over_rounds},
    table::{Figure, Target, time},
    workload::{append, just_opened, steady},
};

const SMALL: Shape = Shape { count: 1, len: 128 };

/// Measures the median latency of a growing log and of a steady log.
#[must_use]
pub fn latency(plan: &Plan) -> Vec<Figure> {
    let steady = |dir: &Path, options: &Options| steady(dir, options, SMALL).map(|(log, _)| log);
    vec![figure(plan, "growing", just_opened), figure(plan, "steady", steady)]
}

fn figure(plan: &Plan, workload: &str, make: impl Fn(&Path, &Options) -> Result<Log>) -> Figure {
    let dir = plan.scratch();
    let mut log =
        make(&dir.path().join("log"), &plan.options).expect("benchmark I/O should succeed");
    let mut raw = RawFile::prepared(dir.path());
    let rounds = (0..plan.rounds).map(|_| round(plan, &mut log, &mut raw));
    let (ours, bare): (Vec<_>, Vec<_>) = rounds.unzip();
    let (ours, bare) = (over_rounds(&ours, 0.5), over_rounds(&bare, 0.5));
    Figure {
        name: format!("{workload}, {SMALL} + sync in turns of one: p50"),
        engine: time(ours),
        raw: time(bare),
        value: ours / bare,
        unit: "×",
        target: Target::AtMost(1.03),
    }
}

fn round(plan: &Plan, log: &mut Log, raw: &mut RawFile) -> (Samples, Samples) {
    let (mut batch, bytes) = (SMALL.batch(), SMALL.payloads().concat());
    let (mut ours, mut bare) = (Samples::default(), Samples::default());
    let started = Instant::now();
    while started.elapsed() < 2 * plan.span() {
        // Swap the order in every pair.
        for engine in [ours.len() % 2 == 0, ours.len() % 2 != 0] {
            if engine {
                ours.time(|| append(log, &mut batch).and_then(|()| log.sync()))
                    .expect("benchmark I/O should succeed");
            } else {
                bare.time(|| raw.append(&bytes).and_then(|()| raw.sync()))
                    .expect("benchmark I/O should succeed");
            }
        }
    }
    (ours, bare)
}
