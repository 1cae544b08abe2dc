//! Replay after a restart: opens a store and reads every group's log, one group after another.
//!
//! The groups wrote one entry at a time in random order, so no two entries of a group are adjacent.

use std::{fs, path::Path, time::Instant};

use bytes::Bytes;
use hardlog_benches::{data::Rng, disk, stats::median};

use super::{
    plan::{LEN, Plan},
    store::{ALL, Kind, Store},
};
use crate::{
    os,
    store::Result,
    table::{ResultTable, Row},
};

/// The size limit of one read, as Raft libraries set it for applying entries.
const READ_MAX: u64 = 1 << 20;

/// The measurements of one restart.
struct Replay {
    open_ms: f64,
    replay_ms: f64,
    /// The bytes read through system calls during the replay, per payload byte.
    read: f64,
    /// The heap that the result of one read keeps allocated, per payload byte.
    retained: f64,
}

/// Measures the replay with the files in the page cache, and with the files evicted from it.
///
/// # Errors
/// Returns any store or I/O error.
pub fn replay(plan: &Plan<'_>) -> Result<Vec<ResultTable>> {
    let mib = plan.mib.unwrap_or(if plan.quick { 1 } else { 128 });
    let scratch = tempfile::tempdir_in(plan.dir)?;
    let dir = |kind: &Kind| scratch.path().join(kind.name);
    let filled = ALL.iter().map(|kind| fill(kind, &dir(kind), plan.groups, mib));
    let counts = filled.collect::<Result<Vec<_>>>()?;
    let mut tables = Vec::new();
    for (cache, is_cold) in [("warm", false), ("cold", true)] {
        let mut all: Vec<Vec<Replay>> = ALL.iter().map(|_| Vec::new()).collect();
        for round in 0..plan.rounds {
            for contender in (0..ALL.len()).map(|place| (round + place) % ALL.len()) {
                let kind = &ALL[contender];
                if is_cold {
                    disk::evict(&dir(kind))?;
                }
                all[contender].push(restart(kind, &dir(kind), &counts[contender])?);
            }
        }
        tables.push(ResultTable {
            name: format!("{} groups, replay of {mib} MiB, {cache} page cache", plan.groups),
            columns: &["open, ms", "replay, ms", "read ÷ payload", "retained ÷ payload"],
            ratio: "open and replay, ms",
            rows: ALL.iter().zip(&all).map(|(kind, rounds)| row(kind, rounds)).collect(),
        });
    }
    Ok(tables)
}

/// Fills and closes a store. Returns the number of entries in each group.
fn fill(kind: &Kind, dir: &Path, groups: u64, mib: u64) -> Result<Vec<u64>> {
    fs::create_dir(dir)?;
    let mut store = (kind.open)(dir, groups)?;
    let (mut counts, mut rng) = (vec![0; usize::try_from(groups)?], Rng(1));
    for _ in 0..(mib << 20) / LEN as u64 {
        let group = rng.next_u64() % groups;
        let count = &mut counts[usize::try_from(group)?];
        *count += 1;
        store.append(group, *count, rng.bytes(LEN))?;
    }
    store.close()?;
    Ok(counts)
}

fn restart(kind: &Kind, dir: &Path, counts: &[u64]) -> Result<Replay> {
    let started = Instant::now();
    let store = (kind.open)(dir, counts.len() as u64)?;
    let open_ms = started.elapsed().as_secs_f64() * 1e3;
    let (before, started) = (os::bytes_read()?, Instant::now());
    let mut last = Vec::new();
    for (group, &count) in (0..).zip(counts) {
        read_group(&*store, group, count, &mut last)?;
    }
    let replay_ms = started.elapsed().as_secs_f64() * 1e3;
    let read = (os::bytes_read()? - before) as f64 / counts.iter().sum::<u64>() as f64 / LEN as f64;
    // Close the store first, so that buffers which the result shares with a cache are counted.
    store.close()?;
    let (returned, before) = (last.len() * LEN, os::heap());
    drop(last);
    let retained = before.saturating_sub(os::heap()) as f64 / returned as f64;
    Ok(Replay { open_ms, replay_ms, read, retained })
}

/// Reads the `count` entries of a group, and leaves the result of the final read in `last`.
fn read_group(store: &dyn Store, group: u64, count: u64, last: &mut Vec<Bytes>) -> Result<()> {
    let mut next = 1;
    while next <= count {
        *last = store.entries(group, next..count + 1, READ_MAX)?;
        if last.is_empty() || last.iter().any(|payload| payload.len() != LEN) {
            return Err(format!("replay of group {group}: wrong result at index {next}").into());
        }
        next += last.len() as u64;
    }
    Ok(())
}

fn row(kind: &Kind, rounds: &[Replay]) -> Row {
    let median_of = |pick: fn(&Replay) -> f64| median(rounds.iter().map(pick).collect());
    Row {
        name: kind.name,
        cells: vec![
            format!("{:.0}", median_of(|round| round.open_ms)),
            format!("{:.0}", median_of(|round| round.replay_ms)),
            format!("{:.2}", median_of(|round| round.read)),
            format!("{:.2}", median_of(|round| round.retained)),
        ],
        ratios: rounds.iter().map(|round| round.open_ms + round.replay_ms).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replay_reads_all_entries_and_fails_if_one_is_missing() {
        for kind in ALL {
            let scratch = tempfile::tempdir().unwrap();
            let dir = scratch.path().join("store");
            let mut counts = fill(kind, &dir, 3, 1).unwrap();
            assert_eq!(counts.iter().sum::<u64>(), (1 << 20) / LEN as u64);
            restart(kind, &dir, &counts).unwrap();
            counts[1] += 1;
            assert!(restart(kind, &dir, &counts).is_err(), "{}", kind.name);
        }
    }
}
