//! The detailed results for synced writes to hardlog: throughput, latency and device I/O.

use super::{
    Plan, State,
    synced::{Load, Stores},
};
use crate::{
    rounds::{RAW, Rounds},
    shape::Shape,
    store::{HARDLOG, HARDLOG_TICKETS, Result},
    table::{Figure, Quantity, Target, time},
    trial::{Trial, median_of},
};

const P50: Quantity<Trial> = Quantity::new("p50", |trial| trial.samples.percentile(0.5), time);
const P99: Quantity<Trial> = Quantity::new("p99", |trial| trial.samples.percentile(0.99), time);
const P999: Quantity<Trial> = Quantity::new("p99.9", |trial| trial.samples.percentile(0.999), time);
const WRITES: Quantity<Trial> = Quantity::new("writes", Trial::rate, |rate| format!("{rate:.0}/s"));
const COMMITS: Quantity<Trial> = Quantity::new("commits", Trial::rate, WRITES.format);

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

/// Measures one writer that syncs every write, for each of the plan's shapes.
///
/// # Errors
/// Returns any error from the log or the raw file.
pub fn one_writer(plan: &Plan, state: State) -> Result<Vec<Figure>> {
    let stores = Stores::new(plan, &[HARDLOG], state)?;
    let mut figures = Vec::new();
    for &shape in &plan.shapes {
        let [growing_rate, rate, p99, device] = targets(shape);
        let targets = match state {
            State::Growing => [growing_rate, Target::ReportOnly, Target::ReportOnly],
            State::Steady => [rate, p99, device],
        };
        let load = Load::Writer(shape);
        let name = format!("{state}, {load}");
        let rounds = stores.run(load)?;
        figures.extend(to_figures(&name, shape, &rounds, targets));
        figures.push(Figure::disturbance(&name, rounds.disturbance));
    }
    stores.close()?;
    Ok(figures)
}

/// Measures 8 and 64 threads that commit to a steady log, through an `Appender` and with tickets.
///
/// # Errors
/// Returns any error from the log or the raw file.
pub fn threads(plan: &Plan) -> Result<Vec<Figure>> {
    let stores = Stores::new(plan, &[HARDLOG, HARDLOG_TICKETS], State::Steady)?;
    let mut figures = Vec::new();
    for count in [8, 64] {
        let load = Load::Threads(count);
        let rounds = stores.run(load)?;
        let contenders = [
            (1, load.to_string(), Target::AtLeast(0.95)),
            (2, format!("{count} threads, each with a ticket"), Target::ReportOnly),
        ];
        for (contender, name, target) in contenders {
            figures.push(Figure { target, ..COMMITS.figure(&name, &rounds, contender) });
            figures.extend([P99, P999].map(|of| of.figure(&name, &rounds, contender)));
        }
        figures.push(Figure::disturbance(&load.to_string(), rounds.disturbance));
    }
    stores.close()?;
    Ok(figures)
}

fn to_figures(
    workload: &str,
    shape: Shape,
    rounds: &Rounds<Trial>,
    [rate, p99, device]: [Target; 3],
) -> Vec<Figure> {
    let ours = &rounds.by_contender[1];
    let raw = &rounds.by_contender[RAW];
    let name = |what: &str| format!("{workload}: {what}");
    let figure = |of: Quantity<Trial>, target| Figure { target, ..of.figure(workload, rounds, 1) };
    #[expect(clippy::cast_precision_loss, reason = "byte counts are far below 2^53")]
    let payload = shape.bytes() as f64;
    let counted = |trials: &[Trial], pick| median_of(trials, |trial| trial.device_per_write(pick));
    let bytes = |trials: &[Trial]| counted(trials, |device| device.bytes) / payload;
    let requests = |trials: &[Trial]| {
        [counted(trials, |device| device.writes), counted(trials, |device| device.flushes)]
    };
    let both = |[writes, flushes]: [f64; 2]| format!("{writes:.2} + {flushes:.2}");
    let all = [
        figure(WRITES, rate),
        figure(P50, Target::ReportOnly),
        figure(P99, p99),
        figure(P999, Target::ReportOnly),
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
