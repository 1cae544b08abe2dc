//! A single writer that syncs every write, on *growing* logs (just reopened and never trimmed) and
//! on *steady* logs (trimmed as fast as they are written).

use std::path::Path;

use bytes::Bytes;
use hardlog_benches::{
    data::Dice,
    device::Counters,
    raw::RawFile,
    shape::{SHAPES, Shape},
    stats::median,
    table::time,
    turn::{Turn, middle, rest_between},
    workload::USED,
};

use super::{Contender, Growing, Plan, shuffled};
use crate::{
    disk,
    sheet::{ResultTable, Row},
    store::{Kind, Result, Sync},
};

/// The payload bytes between trims of a steady log, and the amount that a trim retains. This is the
/// file size of most of the stores.
const KEPT: usize = 64 << 20;
/// The payload bytes written to a growing log before it is reopened.
const BEFORE: usize = 32 << 20;
/// The batch used to fill stores. Each one is synced.
const FILLING: Shape = Shape { count: 1, len: 64 << 10 };

/// A contender's name and its turns, each with the disk usage in bytes after the turn.
type Turns = (&'static str, Vec<(Turn, u64)>);

/// Measures growing logs, with a new log in each round. Returns a throughput table and a write
/// amplification table for each batch shape.
///
/// # Errors
/// Returns any store or I/O error.
pub fn growing(plan: &Plan) -> Result<Vec<ResultTable>> {
    let mut sheets = Vec::new();
    for &shape in plan.shapes_or(&SHAPES) {
        let names = ["raw", "raw, growing"].into_iter().chain(plan.kinds.iter().map(|k| k.name));
        let (payloads, joined) = (shape.payloads(), shape.payloads().concat());
        let turns = in_turns(plan, &format!("growing, {shape}"), names, |who| {
            let scratch = plan.scratch()?;
            let dir = scratch.path();
            let turn = match who {
                0 => raw(plan, &mut RawFile::prepared(dir), dir, &joined)?,
                1 => {
                    let mut file = Growing::create(&dir.join("growing"))?;
                    let write = || file.append(&joined).and_then(|()| file.sync());
                    Turn::run(dir, plan.span(), write)?
                }
                _ => {
                    let mut store = just_opened(plan, &plan.kinds[who - 2], dir)?;
                    let turn = Turn::run(dir, plan.span(), || store.append(&payloads, Sync::Yes))?;
                    store.close()?;
                    turn
                }
            };
            Ok((turn, disk::used(dir)?))
        })?;
        sheets.extend(result_tables("growing", shape, &turns));
    }
    Ok(sheets)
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
        plan.note(&format!("filling {} with {} MiB", kind.name, USED >> 20));
        let mut store = Trimmed::new(Contender::create(kind, scratch.path())?);
        fill(plan, USED, |payloads| store.append(payloads))?;
        stores.push(store);
    }
    let mut sheets = Vec::new();
    for &shape in plan.shapes_or(&SHAPES) {
        let names = ["raw"].into_iter().chain(plan.kinds.iter().map(|kind| kind.name));
        let (payloads, joined) = (shape.payloads(), shape.payloads().concat());
        let turns = in_turns(plan, &format!("steady, {shape}"), names, |who| {
            if who == 0 {
                return Ok((raw(plan, &mut file, scratch.path(), &joined)?, 0));
            }
            let store = &mut stores[who - 1];
            let dir = scratch.path().join(store.store.name);
            let turn = Turn::run(&dir, plan.span(), || store.append(&payloads))?;
            Ok((turn, disk::used(&dir)?))
        })?;
        sheets.extend(result_tables("steady", shape, &turns));
    }
    stores.into_iter().try_for_each(|store| store.store.close())?;
    Ok(sheets)
}

/// Runs every contender once per round, in random order.
fn in_turns(
    plan: &Plan,
    what: &str,
    names: impl Iterator<Item = &'static str>,
    mut turn: impl FnMut(usize) -> Result<(Turn, u64)>,
) -> Result<Vec<Turns>> {
    let mut all: Vec<Turns> = names.map(|name| (name, Vec::new())).collect();
    let mut rng = Dice(11);
    for round in 1..=plan.rounds {
        plan.note(&format!("{what}, round {round} of {}", plan.rounds));
        for who in shuffled(all.len(), &mut rng) {
            rest_between(plan.span());
            all[who].1.push(turn(who)?);
        }
    }
    Ok(all)
}

fn raw(plan: &Plan, file: &mut RawFile, dir: &Path, bytes: &[u8]) -> Result<Turn> {
    Ok(Turn::run(dir, plan.span(), || file.append(bytes).and_then(|()| file.sync()))?)
}

/// Calls `append` until `bytes` are written, then waits for background work to finish.
fn fill(plan: &Plan, bytes: usize, mut append: impl FnMut(&[Bytes]) -> Result<()>) -> Result<()> {
    let payloads = FILLING.payloads();
    for _ in 0..bytes / FILLING.bytes() {
        append(&payloads)?;
    }
    plan.settle();
    Ok(())
}

/// Creates a store, fills it, closes it and reopens it.
fn just_opened(plan: &Plan, kind: &Kind, dir: &Path) -> Result<Contender> {
    let mut store = Contender::create(kind, dir)?;
    fill(plan, BEFORE, |payloads| store.append(payloads, Sync::Yes))?;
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

fn result_tables(workload: &str, shape: Shape, all: &[Turns]) -> [ResultTable; 2] {
    let raw = &all[0].1;
    let payload = shape.bytes() as f64;
    let rates = all.iter().map(|(name, turns)| {
        let only: Vec<Turn> = turns.iter().map(|(turn, _)| turn.clone()).collect();
        let percentile = |part| time(middle(&only, |turn| turn.samples.percentile(part)));
        let used = median(turns.iter().map(|(_, used)| *used as f64).collect());
        Row {
            name,
            cells: vec![
                format!("{:.0}", middle(&only, Turn::rate)),
                percentile(0.5),
                percentile(0.99),
                percentile(0.999),
                if used > 0.0 {
                    format!("{:.0} MiB", used / f64::from(1 << 20))
                } else {
                    "–".into()
                },
            ],
            ratios: turns.iter().zip(raw).map(|(ours, raw)| ours.0.rate() / raw.0.rate()).collect(),
        }
    });
    let written =
        |(turn, _): &(Turn, u64)| turn.device_per_write(|device: &Counters| device.bytes) / payload;
    let device = all.iter().map(|(name, turns)| Row {
        name,
        cells: Vec::new(),
        ratios: turns.iter().map(written).filter(|bytes| bytes.is_finite()).collect(),
    });
    [
        ResultTable {
            name: format!("{workload}, {shape} + sync"),
            heads: &["writes/s", "p50", "p99", "p99.9", "on disk"],
            ratio: "writes/s ÷ raw",
            rows: rates.collect(),
        },
        ResultTable {
            name: format!("{workload}, {shape} + sync, device"),
            heads: &[],
            ratio: "device bytes ÷ payload",
            rows: device.collect(),
        },
    ]
}
