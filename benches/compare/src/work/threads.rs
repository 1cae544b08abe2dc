//! Group commit: many threads each append 256 bytes and wait until they are durable. The stores
//! start empty and are never trimmed.

use hardlog_benches::{
    data::Rng,
    queue::Queue,
    raw::RawFile,
    table::time,
    trial::{Trial, cool_down_for, median_of},
};

use super::{Contender, Plan, shuffled};
use crate::{
    store::Result,
    table::{ResultTable, Row},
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
    let payload = Rng(7).bytes(256);
    let queue = Queue::new(RawFile::prepared(scratch.path()));
    let stores: Vec<_> = plan
        .kinds
        .iter()
        .map(|kind| Contender::create(kind, scratch.path()))
        .collect::<Result<_>>()?;
    let mut trials: Vec<Vec<Trial>> = vec![Vec::new(); stores.len() + 1];
    let mut rng = Rng(11);
    for _ in 0..plan.rounds {
        for contender in shuffled(trials.len(), &mut rng) {
            cool_down_for(plan.span());
            let commit = || match contender {
                0 => queue.commit(&payload).expect("benchmark I/O should succeed"),
                _ => stores[contender - 1]
                    .store()
                    .commit(&payload)
                    .expect("benchmark I/O should succeed"),
            };
            trials[contender].push(Trial::run_threads(
                scratch.path(),
                plan.span(),
                threads,
                &commit,
            ));
        }
    }
    let names = std::iter::once("raw").chain(stores.iter().map(|store| store.name));
    let amplification =
        |trial: &Trial| trial.device_per_write(|device| device.bytes) / payload.len() as f64;
    let rows = names.zip(&trials).map(|(name, ours)| Row {
        name,
        cells: vec![
            format!("{:.0}", median_of(ours, Trial::rate)),
            time(median_of(ours, |trial| trial.samples.percentile(0.5))),
            time(median_of(ours, |trial| trial.samples.percentile(0.99))),
            time(median_of(ours, |trial| trial.samples.percentile(0.999))),
            format!("{:.2}", median_of(ours, amplification)),
        ],
        ratios: ours.iter().zip(&trials[0]).map(|(ours, raw)| ours.rate() / raw.rate()).collect(),
    });
    let rows = rows.collect();
    stores.into_iter().try_for_each(Contender::close)?;
    let columns = &["commits/s", "p50", "p99", "p99.9", "device bytes ÷ payload"];
    Ok(ResultTable { name, columns, ratio: "commits ÷ raw", rows })
}
