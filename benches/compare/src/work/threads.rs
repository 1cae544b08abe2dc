//! Group commit: many threads each append 256 bytes and wait until they are durable. The stores
//! start empty and are never trimmed.

use hardlog_benches::{
    data::Dice,
    queue::Queue,
    raw::RawFile,
    table::time,
    turn::{Turn, middle, rest_between},
};

use super::{Contender, Plan, shuffled};
use crate::{
    sheet::{ResultTable, Row},
    store::Result,
};

/// Runs the workload with 8 and 64 threads by default, and returns a result table for each.
///
/// # Errors
/// Returns any store or I/O error.
pub fn run(plan: &Plan) -> Result<Vec<ResultTable>> {
    let counts = plan.threads.map_or(vec![8, 64], |threads| vec![threads]);
    counts.into_iter().map(|threads| one(plan, threads)).collect()
}

fn one(plan: &Plan, threads: usize) -> Result<ResultTable> {
    let name = format!("{threads} threads, 256 B each");
    plan.note(&name);
    let scratch = plan.scratch()?;
    let payload = Dice(7).bytes(256);
    let queue = Queue::new(RawFile::prepared(scratch.path()));
    let stores: Vec<_> = plan
        .kinds
        .iter()
        .map(|kind| Contender::create(kind, scratch.path()))
        .collect::<Result<_>>()?;
    let mut turns: Vec<Vec<Turn>> = vec![Vec::new(); stores.len() + 1];
    let mut rng = Dice(11);
    for _ in 0..plan.rounds {
        for who in shuffled(turns.len(), &mut rng) {
            rest_between(plan.span());
            let commit = || match who {
                0 => queue.commit(&payload).expect("benchmark I/O should succeed"),
                _ => {
                    stores[who - 1].store().commit(&payload).expect("benchmark I/O should succeed")
                }
            };
            turns[who].push(Turn::run_threads(scratch.path(), plan.span(), threads, &commit));
        }
    }
    let names = std::iter::once("raw").chain(stores.iter().map(|store| store.name));
    let amplification =
        |turn: &Turn| turn.device_per_write(|device| device.bytes) / payload.len() as f64;
    let rows = names.zip(&turns).map(|(name, ours)| Row {
        name,
        cells: vec![
            format!("{:.0}", middle(ours, Turn::rate)),
            time(middle(ours, |turn| turn.samples.percentile(0.5))),
            time(middle(ours, |turn| turn.samples.percentile(0.99))),
            time(middle(ours, |turn| turn.samples.percentile(0.999))),
            format!("{:.2}", middle(ours, amplification)),
        ],
        ratios: ours.iter().zip(&turns[0]).map(|(ours, raw)| ours.rate() / raw.rate()).collect(),
    });
    let rows = rows.collect();
    stores.into_iter().try_for_each(Contender::close)?;
    let heads = &["commits/s", "p50", "p99", "p99.9", "device bytes ÷ payload"];
    Ok(ResultTable { name, heads, ratio: "commits ÷ raw", rows })
}
