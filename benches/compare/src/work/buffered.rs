//! Bulk append: writes 1 GiB to an empty store in batches of 256 × 256 B and syncs once at the end.
//! Stores that sync every write are skipped.

use std::time::Instant;

use bytes::Bytes;
use hardlog_benches::{data::Rng, raw::RawFile, stats::median, trial::cool_down_for};

use super::{Contender, Growing, Plan, shuffled};
use crate::{
    store::{Kind, Result, Sync},
    table::{ResultTable, Row},
};

/// The number of entries per batch.
const BATCH: usize = 256;

/// Runs the workload and returns its result table.
///
/// # Errors
/// Returns any store or I/O error.
pub fn run(plan: &Plan) -> Result<Vec<ResultTable>> {
    let batches = usize::try_from(plan.mib())? * (1 << 20) / (BATCH * 256);
    let name = format!("{} MiB, one sync", plan.mib());
    plan.note(&name);
    let payloads = Rng(7).payloads(BATCH, 256);
    let kinds: Vec<&Kind> = plan.kinds.iter().filter(|kind| kind.buffers).collect();
    let names = ["raw, growing", "raw"].into_iter().chain(kinds.iter().map(|kind| kind.name));
    // For each contender and round: the seconds until all data is durable.
    let mut took: Vec<Vec<f64>> = vec![Vec::new(); kinds.len() + 2];
    let mut rng = Rng(11);
    for _ in 0..plan.rounds {
        for contender in shuffled(took.len(), &mut rng) {
            cool_down_for(plan.span());
            took[contender].push(match contender {
                0 => growing(plan, &payloads, batches)?,
                1 => written(plan, &payloads, batches)?,
                _ => store(plan, kinds[contender - 2], &payloads, batches)?,
            });
        }
    }
    #[expect(clippy::cast_precision_loss, reason = "byte counts are far below 2^53")]
    let megabytes = (batches * BATCH * 256) as f64 / 1e6;
    let rows = names.zip(&took).map(|(name, ours)| Row {
        name,
        cells: vec![format!("{:.0}", megabytes / median(ours.clone()))],
        ratios: ours.iter().zip(&took[0]).map(|(ours, raw)| raw / ours).collect(),
    });
    let rows = rows.collect();
    Ok(vec![ResultTable { name, columns: &["MB/s"], ratio: "MB/s ÷ raw, growing", rows }])
}

fn growing(plan: &Plan, payloads: &[Bytes], batches: usize) -> Result<f64> {
    let (scratch, joined) = (plan.scratch()?, payloads.concat());
    let mut file = Growing::create(&scratch.path().join("growing"))?;
    let started = Instant::now();
    (0..batches).try_for_each(|_| file.append(&joined)).and_then(|()| file.sync())?;
    Ok(started.elapsed().as_secs_f64())
}

fn written(plan: &Plan, payloads: &[Bytes], batches: usize) -> Result<f64> {
    let (scratch, joined) = (plan.scratch()?, payloads.concat());
    let len = (batches * joined.len()) as u64;
    let mut file = RawFile::create(&scratch.path().join("raw"), len)?;
    let started = Instant::now();
    (0..batches).try_for_each(|_| file.append(&joined)).and_then(|()| file.sync())?;
    Ok(started.elapsed().as_secs_f64())
}

fn store(plan: &Plan, kind: &Kind, payloads: &[Bytes], batches: usize) -> Result<f64> {
    let scratch = plan.scratch()?;
    let mut store = Contender::create(kind, scratch.path())?;
    let started = Instant::now();
    for _ in 0..batches {
        store.append(payloads, Sync::No)?;
    }
    // One more synced entry is the cheapest way to make all earlier entries durable.
    store.append(&payloads[..1], Sync::Yes)?;
    let took = started.elapsed().as_secs_f64();
    store.close()?;
    Ok(took)
}
