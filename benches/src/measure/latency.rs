//! Latency of a synced 128-byte write, alternating between the log and a raw file on every write.
//!
//! The sync dominates such a write. The log adds a few percent, which is less than the disk's
//! latency varies from one second to the next, so the two must be measured in adjacent writes.

use std::time::Instant;

use super::{Plan, State};
use crate::{
    contender::Contender,
    raw::RawFile,
    rounds::RAW,
    shape::Shape,
    stats::Samples,
    store::{HARDLOG, Result, Sync},
    table::{Figure, Target, time},
    trial::{Trial, median_of},
};

const SMALL: Shape = Shape { count: 1, len: 128 };

/// Measures the median latency of a growing log and of a steady log.
///
/// # Errors
/// Returns any error from the log or the raw file.
pub fn figures(plan: &Plan) -> Result<Vec<Figure>> {
    let mut figures = Vec::new();
    for state in [State::Growing, State::Steady] {
        let scratch = plan.scratch()?;
        let log = match state {
            State::Growing => Contender::growing(plan, &HARDLOG, scratch.path())?,
            State::Steady => Contender::steady(plan, &HARDLOG, scratch.path())?,
        };
        let mut raw = plan.raw_file(scratch.path())?;
        let rounds = plan.schedule().run_interleaved(|_| round(plan, &log, &mut raw))?;
        let p50 = |at: usize| median_of(&rounds.by_contender[at], |of| of.samples.percentile(0.5));
        let name = format!("{state}, {SMALL} + sync in turns of one");
        figures.push(Figure {
            name: format!("{name}: p50"),
            engine: time(p50(1)),
            raw: time(p50(RAW)),
            value: p50(1) / p50(RAW),
            unit: "×",
            target: Target::AtMost(1.03),
        });
        figures.push(Figure::disturbance(&name, rounds.disturbance));
    }
    Ok(figures)
}

fn round(plan: &Plan, log: &Contender, raw: &mut RawFile) -> Result<Vec<Trial>> {
    let payloads = SMALL.payloads();
    let mut ours = Samples::default();
    let mut bare = Samples::default();
    let started = Instant::now();
    while ours.is_empty() || started.elapsed() < 2 * plan.span() {
        // Swap the order in every pair.
        for is_log in [ours.len() % 2 == 0, ours.len() % 2 != 0] {
            if is_log {
                ours.time(|| log.append(&payloads, Sync::Yes))?;
            } else {
                bare.time(|| raw.commit(&payloads[0]))?;
            }
        }
    }
    Ok(vec![bare.into(), ours.into()])
}
