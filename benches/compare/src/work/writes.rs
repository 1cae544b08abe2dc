//! The tables for synced writes, from one writer or many threads.

use hardlog_benches::{
    measure::{
        State,
        synced::{Load, Stores},
    },
    rounds::{RAW, Rounds},
    shape::SHAPES,
    table::{Quantity, decimal, mebibytes, time, whole},
    trial::Trial,
};

use super::{Comparison, note};
use crate::{
    store::Result,
    table::{ResultTable, Row},
};

const RATE: Quantity<Trial> = Quantity::new("writes/s", Trial::rate, whole);
const DEVICE_BYTES: Quantity<Trial> =
    Quantity::new("device bytes", |trial| trial.device_per_write(|device| device.bytes), whole);
const QUANTITIES: [Quantity<Trial>; 7] = [
    RATE,
    Quantity::new("p50", |trial| trial.samples.percentile(0.5), time),
    Quantity::new("p99", |trial| trial.samples.percentile(0.99), time),
    Quantity::new("p99.9", |trial| trial.samples.percentile(0.999), time),
    Quantity::new("max", |trial| trial.samples.percentile(1.0), time),
    Quantity::new("CPU time per write", Trial::cpu_per_write, time),
    Quantity::new("on disk", |trial| trial.disk_bytes, mebibytes),
];
/// The names of the [`QUANTITIES`], and one more.
const COLUMNS: &[&str] = &[
    "writes/s",
    "p50",
    "p99",
    "p99.9",
    "max",
    "CPU per write",
    "on disk",
    "device bytes ÷ payload",
];

/// Measures one writer on growing stores.
///
/// # Errors
/// Returns any store or I/O error.
pub fn growing(of: &Comparison) -> Result<Vec<ResultTable>> {
    synced(of, State::Growing, of.shapes_or(&SHAPES).iter().copied().map(Load::Writer))
}

/// Measures one writer on steady stores.
///
/// # Errors
/// Returns any store or I/O error.
pub fn steady(of: &Comparison) -> Result<Vec<ResultTable>> {
    synced(of, State::Steady, of.shapes_or(&SHAPES).iter().copied().map(Load::Writer))
}

/// Measures concurrent commits to growing stores.
///
/// # Errors
/// Returns any store or I/O error.
pub fn threads(of: &Comparison) -> Result<Vec<ResultTable>> {
    synced(of, State::Growing, of.threads.iter().copied().map(Load::Threads))
}

fn synced(
    of: &Comparison,
    state: State,
    loads: impl Iterator<Item = Load>,
) -> Result<Vec<ResultTable>> {
    let names: Vec<_> = ["raw"].into_iter().chain(of.kinds.iter().map(|kind| kind.name)).collect();
    let stores = Stores::new(&of.plan, &of.kinds, state)?;
    let mut tables = Vec::new();
    for load in loads {
        let name = format!("{state}, {load}{}", of.plan.schedule().load_suffix());
        note(&name);
        let rounds = stores.run(load)?;
        tables.push(table(&name, &names, &rounds, load));
        if names.contains(&"hardlog") && names.contains(&"raft-engine") {
            tables.push(ResultTable::versus(&name, &names, &rounds, &QUANTITIES));
        }
    }
    stores.close()?;
    Ok(tables)
}

fn table(name: &str, names: &[&'static str], rounds: &Rounds<Trial>, load: Load) -> ResultTable {
    let rows = names.iter().zip(&rounds.by_contender).map(|(name, trials)| {
        let mut cells = QUANTITIES.map(|quantity| quantity.cell(trials)).to_vec();
        cells.push(decimal(DEVICE_BYTES.median(trials) / load.shape().bytes() as f64));
        Row { name, cells, ratios: RATE.ratios(trials, &rounds.by_contender[RAW]) }
    });
    ResultTable {
        name: format!("{name} (rounds: {})", rounds.disturbance),
        columns: COLUMNS,
        ratio: "writes/s ÷ raw",
        rows: rows.collect(),
    }
}
