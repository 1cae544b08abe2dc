//! Measures the cost of trimming half of a hardlog, net of the unavoidable syncs and unlinks.

use std::{fs, path::Path};

use hardlog::{Log, Options};

use super::{Plan, sealed::Fill};
use crate::{
    data::{link, segments},
    raw::RawFile,
    rounds::Schedule,
    stats::{Samples, median},
    store::Result,
    table::{Figure, Target, time},
    trial::{Trial, median_of},
};

/// Trims the first half of several copies of a closed log and reclaims their segment files.
///
/// # Errors
/// Returns any store or I/O error.
pub fn trim_half(plan: &Plan, log: &Path, fill: Fill) -> Result<Vec<Figure>> {
    let schedule = Schedule { rounds: plan.rounds().max(7), ..plan.schedule() };
    let rounds = schedule.run_interleaved(|_| once(plan, log, fill))?;
    let [raw, call, total] = [0, 1, 2].map(|at| &rounds.by_contender[at]);
    let nanos = |trials| median_of(trials, |trial| trial.samples.sum());
    let beyond = total.iter().zip(raw).map(|(ours, raw)| ours.seconds - raw.seconds);
    let name = format!("trim_prefix of half of {} MiB", fill.bytes >> 20);
    Ok(vec![
        Figure {
            name: format!("{name}, the call"),
            engine: time(nanos(call)),
            raw: "–".into(),
            value: nanos(call) / 1e6,
            unit: "ms",
            target: Target::ReportOnly,
        },
        Figure {
            name: format!("{name} and reclaim, beyond syncs and unlinks"),
            engine: time(nanos(total)),
            raw: time(nanos(raw)),
            value: median(beyond.collect()) * 1e3,
            unit: "ms",
            target: Target::AtMost(2.0),
        },
        Figure::disturbance(&name, rounds.disturbance),
    ])
}

/// Times the syncs and unlinks without the log, `trim_prefix` alone, and `trim_prefix` with `reclaim`.
fn once(plan: &Plan, log: &Path, fill: Fill) -> Result<Vec<Trial>> {
    let scratch = plan.scratch()?;
    let ours = scratch.path().join("ours");
    link(log, &ours)?;
    // Disable background threads so that the timed calls do all the work.
    let (mut engine, _) = Log::open(&ours, Options::new().background(false).scrub_rate(0))?;
    engine.sync()?;
    let before = segments(&ours)?.len();
    let mut call = Samples::default();
    call.time(|| engine.trim_prefix(fill.last_index() / 2))?;
    let mut total = call.clone();
    total.time(|| engine.reclaim())?;
    let removed = before - segments(&ours)?.len();
    if removed == 0 {
        return Err("the trim removed no file".into());
    }

    let bare = scratch.path().join("bare");
    link(log, &bare)?;
    let mut file = RawFile::create(&bare.join("raw"), 1 << 20)?;
    let found = segments(&bare)?;
    let mut raw = Samples::default();
    raw.time(|| {
        // Two synced writes: the trim record, and the marker that records it as durable.
        file.commit(&[1; 128])?;
        file.commit(&[1; 128])?;
        found[..removed].iter().try_for_each(|path| {
            let _ = fs::remove_file(path.with_extension("idx"));
            fs::remove_file(path)
        })
    })?;
    Ok(vec![raw.into(), call.into(), total.into()])
}
