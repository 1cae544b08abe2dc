//! A single writer that syncs every write, on *growing* logs (just reopened and never trimmed) and
//! on *steady* logs (trimmed as fast as they are written).

use std::path::Path;

use bytes::Bytes;
use hardlog_benches::{
    data::Rng,
    device::Counters,
    disk,
    raw::RawFile,
    shape::{SHAPES, Shape},
    stats::median,
    table::time,
    trial::{Trial, cool_down_for, median_of},
    workload::WARM_UP_BYTES,
};

use super::{Contender, Growing, Plan, shuffled};
use crate::{
    store::{Kind, Result, Sync},
    table::{ResultTable, Row},
};

/// The payload bytes between trims of a steady log, and the amount that a trim retains. This is the
/// file size of most of the stores.
const KEPT: usize = 64 << 20;
/// The payload bytes written to a growing log before it is reopened.
const PREFILL_BYTES: usize = 32 << 20;
/// The batch used to fill stores. Each one is synced.
const FILL_BATCH: Shape = Shape { count: 1, len: 64 << 10 };

/// A contender's name and its trials, each with the disk usage in bytes after the trial.
type Trials = (&'static str, Vec<(Trial, u64)>);

/// Measures growing logs, with a new log in each round. Returns a throughput table and a write
/// amplification table for each batch shape.
///
/// # Errors
/// Returns any store or I/O error.
pub fn growing(plan: &Plan) -> Result<Vec<ResultTable>> {
    let mut tables = Vec::new();
    for &shape in plan.shapes_or(&SHAPES) {
        let names = ["raw", "raw, growing"].into_iter().chain(plan.kinds.iter().map(|k| k.name));
        let (payloads, joined) = (shape.payloads(), shape.payloads().concat());
        let trials = run_trials(plan, &format!("growing, {shape}"), names, |contender| {
            let scratch = plan.scratch()?;
            let dir = scratch.path();
            let trial = match contender {
                0 => raw(plan, &mut RawFile::prepared(dir), dir, &joined)?,
                1 => {
                    let mut file = Growing::create(&dir.join("growing"))?;
                    let write = || file.append(&joined).and_then(|()| file.sync());
                    Trial::run(dir, plan.span(), write)?
                }
                _ => {
                    let mut store = just_opened(plan, &plan.kinds[contender - 2], dir)?;
                    let trial =
                        Trial::run(dir, plan.span(), || store.append(&payloads, Sync::Yes))?;
                    store.close()?;
                    trial
                }
            };
            Ok((trial, disk::used(dir)?))
        })?;
        tables.extend(result_tables("growing", shape, &trials));
    }
    Ok(tables)
}

/// Measures steady logs. Each store is first filled with 256 MiB and is then used for all shapes.
///
/// # Errors
/// Returns any store or I/O error.
pub fn steady(plan: &Plan) -> Result<Vec<ResultTable>> {
    let scratch = plan.scratch()?;
    let mut file = RawFile::prepared(scratch.path());
    let mut stores = Vec::new();
    for kind in &plan.kinds {
        plan.note(&format!("filling {} with {} MiB", kind.name, WARM_UP_BYTES >> 20));
        let mut store = Trimmed::new(Contender::create(kind, scratch.path())?);
        fill(plan, WARM_UP_BYTES, |payloads| store.append(payloads))?;
        stores.push(store);
    }
    let mut tables = Vec::new();
    for &shape in plan.shapes_or(&SHAPES) {
        let names = ["raw"].into_iter().chain(plan.kinds.iter().map(|kind| kind.name));
        let (payloads, joined) = (shape.payloads(), shape.payloads().concat());
        let trials = run_trials(plan, &format!("steady, {shape}"), names, |contender| {
            if contender == 0 {
                return Ok((raw(plan, &mut file, scratch.path(), &joined)?, 0));
            }
            let store = &mut stores[contender - 1];
            let dir = scratch.path().join(store.store.name);
            let trial = Trial::run(&dir, plan.span(), || store.append(&payloads))?;
            Ok((trial, disk::used(&dir)?))
        })?;
        tables.extend(result_tables("steady", shape, &trials));
    }
    stores.into_iter().try_for_each(|store| store.store.close())?;
    Ok(tables)
}

/// Runs every contender once per round, in random order.
fn run_trials(
    plan: &Plan,
    what: &str,
    names: impl Iterator<Item = &'static str>,
    mut trial: impl FnMut(usize) -> Result<(Trial, u64)>,
) -> Result<Vec<Trials>> {
    let mut all: Vec<Trials> = names.map(|name| (name, Vec::new())).collect();
    let mut rng = Rng(11);
    for round in 1..=plan.rounds {
        plan.note(&format!("{what}, round {round} of {}", plan.rounds));
        for contender in shuffled(all.len(), &mut rng) {
            cool_down_for(plan.span());
            all[contender].1.push(trial(contender)?);
        }
    }
    Ok(all)
}

fn raw(plan: &Plan, file: &mut RawFile, dir: &Path, bytes: &[u8]) -> Result<Trial> {
    Ok(Trial::run(dir, plan.span(), || file.append(bytes).and_then(|()| file.sync()))?)
}

/// Calls `append` until `bytes` are written, then waits for background work to finish.
fn fill(plan: &Plan, bytes: usize, mut append: impl FnMut(&[Bytes]) -> Result<()>) -> Result<()> {
    let payloads = FILL_BATCH.payloads();
    for _ in 0..bytes / FILL_BATCH.bytes() {
        append(&payloads)?;
    }
    plan.settle();
    Ok(())
}

/// Creates a store, fills it, closes it and reopens it.
fn just_opened(plan: &Plan, kind: &Kind, dir: &Path) -> Result<Contender> {
    let mut store = Contender::create(kind, dir)?;
    fill(plan, PREFILL_BYTES, |payloads| store.append(payloads, Sync::Yes))?;
    let next = store.next;
    store.close()?;
    Ok(Contender { next, ..Contender::create(kind, dir)? })
}

/// A store that is trimmed to retain its newest 64 to 128 MiB of payload.
struct Trimmed {
    store: Contender,
    /// The first index appended since the last trim. `written` counts the payload bytes since then.
    begin: u64,
    written: usize,
}

impl Trimmed {
    const fn new(store: Contender) -> Self {
        Self { begin: store.next, store, written: 0 }
    }

    /// Trims if necessary, then appends. The append's sync makes the trim durable, and the trim
    /// counts towards the append's latency.
    fn append(&mut self, payloads: &[Bytes]) -> Result<()> {
        if self.written >= KEPT {
            let to = std::mem::replace(&mut self.begin, self.store.next);
            self.store.store().trim_prefix(to, Sync::No)?;
            self.written = 0;
        }
        self.written += payloads.iter().map(Bytes::len).sum::<usize>();
        self.store.append(payloads, Sync::Yes)
    }
}

fn result_tables(workload: &str, shape: Shape, all: &[Trials]) -> [ResultTable; 2] {
    let raw = &all[0].1;
    let payload = shape.bytes() as f64;
    let rates = all.iter().map(|(name, trials)| {
        let only: Vec<Trial> = trials.iter().map(|(trial, _)| trial.clone()).collect();
        let percentile = |part| time(median_of(&only, |trial| trial.samples.percentile(part)));
        let used = median(trials.iter().map(|(_, used)| *used as f64).collect());
        Row {
            name,
            cells: vec![
                format!("{:.0}", median_of(&only, Trial::rate)),
                percentile(0.5),
                percentile(0.99),
                percentile(0.999),
                if used > 0.0 {
                    format!("{:.0} MiB", used / f64::from(1 << 20))
                } else {
                    "–".into()
                },
            ],
            ratios: trials
                .iter()
                .zip(raw)
                .map(|(ours, raw)| ours.0.rate() / raw.0.rate())
                .collect(),
        }
    });
    let written = |(trial, _): &(Trial, u64)| {
        trial.device_per_write(|device: &Counters| device.bytes) / payload
    };
    let device = all.iter().map(|(name, trials)| Row {
        name,
        cells: Vec::new(),
        ratios: trials.iter().map(written).filter(|bytes| bytes.is_finite()).collect(),
    });
    [
        ResultTable {
            name: format!("{workload}, {shape} + sync"),
            columns: &["writes/s", "p50", "p99", "p99.9", "on disk"],
            ratio: "writes/s ÷ raw",
            rows: rates.collect(),
        },
        ResultTable {
            name: format!("{workload}, {shape} + sync, device"),
            columns: &[],
            ratio: "device bytes ÷ payload",
            rows: device.collect(),
        },
    ]
}
