//! Group commit: many threads each append 256 bytes and wait until they are durable.

use super::{Plan, run_trials};
use crate::{
    data::{PAYLOAD, Rng},
    group::LogGroup,
    queue::Queue,
    raw::RawFile,
    shape::Shape,
    table::{Figure, Target, time},
    trial::{Trial, median_of, median_ratio},
    workload::steady,
};

const BATCH: Shape = Shape { count: 1, len: PAYLOAD };

/// Measures commits per second with 8 and 64 threads on a steady log. The baseline is [`Queue`].
#[must_use]
pub fn threads(plan: &Plan) -> Vec<Figure> {
    let (dir, payload) = (plan.scratch(), Rng(3).bytes(PAYLOAD));
    let (log, trimmer) = steady(&dir.path().join("log"), &plan.options, BATCH)
        .expect("benchmark I/O should succeed");
    let log = LogGroup::new(log, trimmer, payload.clone());
    let queue = Queue::new(RawFile::prepared(dir.path()));
    let bare = || queue.commit(&payload).expect("benchmark I/O should succeed");
    let commits: [&(dyn Fn() + Sync); 3] = [
        &|| log.commit().expect("benchmark I/O should succeed"),
        &|| log.commit_by_ticket().expect("benchmark I/O should succeed"),
        &bare,
    ];
    let of = |threads| {
        let [ours, tickets, raw] = run_trials(plan, |contender| {
            Trial::run_threads(dir.path(), plan.span(), threads, commits[contender])
        });
        let target = Target::AtLeast(0.95);
        let mut figures =
            to_figures(&format!("{threads} threads, {PAYLOAD} B each"), &ours, &raw, target);
        let by_ticket = format!("{threads} threads, each with a ticket");
        figures.extend(to_figures(&by_ticket, &tickets, &raw, Target::ReportOnly));
        figures
    };
    [8, 64].into_iter().flat_map(of).collect()
}

fn to_figures(name: &str, ours: &[Trial], raw: &[Trial], target: Target) -> Vec<Figure> {
    let percentile = |what: &str, part: f64| {
        let at = |trial: &Trial| trial.samples.percentile(part);
        Figure {
            name: format!("{name}: {what}"),
            engine: time(median_of(ours, at)),
            raw: time(median_of(raw, at)),
            value: median_ratio(ours, raw, at),
            unit: "×",
            target: Target::ReportOnly,
        }
    };
    vec![
        Figure {
            name: format!("{name}: commits"),
            engine: format!("{:.0}/s", median_of(ours, Trial::rate)),
            raw: format!("{:.0}/s", median_of(raw, Trial::rate)),
            value: median_ratio(ours, raw, Trial::rate),
            unit: "×",
            target,
        },
        percentile("p99", 0.99),
        percentile("p99.9", 0.999),
    ]
}
