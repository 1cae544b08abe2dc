//! Replay after a reboot: opens a directory of many groups with a cold page cache, and reads each
//! group's log in turn. The baseline reads one plain file that is as long as all payloads.
//!
//! The groups took turns to write one entry each, so every group has entries in every part of every
//! segment.

use std::{
    fs::File,
    io::{self, Read, Write},
    path::Path,
    time::Duration,
};

use hardlog::{Batch, Entry, Groups, Options};

use super::Plan;
use crate::{
    data::Rng,
    disk::evict,
    rounds::RAW,
    store::Result,
    table::{Figure, Target},
    trial::{Trial, median_of, median_ratio},
};

const GROUP_COUNT: u64 = 1024;
const GROUPS_PER_BATCH: usize = 64;
const ENTRY_LEN: usize = 1 << 10;
/// The payload of one entry in each group, and the size of the baseline's reads.
const TURN_LEN: usize = 1 << 20;

/// Compares the rate of a cold replay with that of reading a plain file.
///
/// # Errors
/// Returns any error from the log or the plain file, and fails if an entry is missing.
pub fn figures(plan: &Plan) -> Result<Vec<Figure>> {
    let mib = plan.pick(8, 256);
    let scratch = plan.scratch()?;
    let log = scratch.path().join("log");
    let plain = scratch.path().join("plain");
    fill_groups(&log, mib)?;
    fill_file(&plain, mib)?;
    let rounds = plan.schedule().run(2, |contender| {
        evict(scratch.path())?;
        Trial::run_at_most(scratch.path(), Duration::MAX, 1, || match contender {
            RAW => read_file(&plain),
            _ => replay(&log, mib),
        })
    })?;
    let name = format!("cold replay of {GROUP_COUNT} groups, {mib} MiB");
    let ours = &rounds.by_contender[1];
    let raw = &rounds.by_contender[RAW];
    let seconds = |trials| format!("{:.2} s", median_of(trials, |trial| trial.seconds));
    let rate = Figure {
        name: format!("{name}, rate"),
        engine: seconds(ours),
        raw: seconds(raw),
        value: median_ratio(ours, raw, Trial::rate),
        unit: "×",
        target: Target::ReportOnly,
    };
    Ok(vec![rate, Figure::disturbance(&name, rounds.disturbance)])
}

fn fill_groups(dir: &Path, turns: u64) -> Result<()> {
    let groups = Groups::create(dir, Options::new())?;
    let mut logs = groups.add_all(0..GROUP_COUNT)?;
    let mut rng = Rng(1);
    for index in 1..=turns {
        for writers in logs.chunks_mut(GROUPS_PER_BATCH) {
            let mut batch = Batch::new();
            batch.append([Entry::new(index, 1, rng.bytes(ENTRY_LEN))]);
            groups.write(writers.iter_mut().map(|log| (log, &batch)))?;
        }
    }
    drop(logs);
    Ok(groups.close()?)
}

fn fill_file(path: &Path, turns: u64) -> io::Result<()> {
    let mut file = File::create(path)?;
    let bytes = Rng(1).bytes(TURN_LEN);
    (0..turns).try_for_each(|_| file.write_all(&bytes))
}

fn read_file(path: &Path) -> Result<()> {
    let mut file = File::open(path)?;
    let mut buffer = vec![0; TURN_LEN];
    while file.read(&mut buffer)? > 0 {}
    Ok(())
}

fn replay(dir: &Path, entry_count: u64) -> Result<()> {
    let (groups, _) = Groups::open(dir, Options::new())?;
    for key in 0..GROUP_COUNT {
        let log = groups.get(key)?;
        let mut entries = log.entries(1..log.next_log_index(), u64::MAX);
        let count = entries.try_fold(0, |count, entry| entry.map(|_| count + 1))?;
        if count != entry_count {
            return Err(format!("group {key} has {count} of {entry_count} entries").into());
        }
    }
    Ok(groups.close()?)
}
