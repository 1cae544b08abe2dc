//! How hardlog's creation, writes and open after a kill scale with the number of groups.
//!
//! One child process creates the groups, writes to them in turn, and is killed. Another opens the
//! store, writes once, and verifies every group. Each has its own peak memory.
//!
//! Writes are numbered. With `n` groups, write `w` gives entry `w / n + 1` to group `w % n`. A
//! group's first write also stores its slot, and each later one trims the previous entry.

use std::{ops::Range, path::Path, time::Instant};

use bytes::Bytes;
use hardlog::{Class, Entry, GroupBatch, GroupWriter, Groups, HardState, Options};
use hardlog_benches::{
    data::{Rng, add_groups, child, kill, print_and_wait},
    disk,
    process::memory,
    stats::Samples,
};

use crate::{
    store::Result,
    table::{ResultTable, Row},
};

const WRITE_CHILD: &str = "--scale-write";
const OPEN_CHILD: &str = "--scale-open";

/// The payload size in bytes.
const LEN: usize = 256;
const SLOT_KEY: u64 = 1;
const SLOT_LEN: usize = 32;
const GROUPS_PER_BATCH: u64 = 64;

/// The figures of [`write`], followed by those of [`open`].
const FIGURES: [&str; 11] = [
    "create, ms",
    "write an entry and a slot to each, ms",
    "write and trim, ms",
    "slowest write, ms",
    "peak memory before the kill, MiB",
    "disk usage before the kill, MiB",
    "tmp/ before the kill, MiB",
    "open after the kill, ms",
    "peak memory of the open, MiB",
    "first write after the open, ms",
    "tmp/ after that write, MiB",
];

/// The settings of a run.
#[derive(Clone, Copy, Debug)]
pub struct Plan<'a> {
    /// A directory on the file system to measure.
    pub dir: &'a Path,
    /// The number of rounds. Results are medians over the rounds.
    pub rounds: usize,
    /// The MiB of payload that follow the first entry of each group.
    pub mib: u64,
}

/// Runs both child processes once per round.
///
/// # Errors
/// Fails if a child fails, which it does if the store does not return what was written.
pub fn scale(plan: &Plan<'_>, group_count: u64) -> Result<ResultTable> {
    let mib = plan.mib;
    let groups = group_count.to_string();
    let write_count = (group_count + (mib << 20) / LEN as u64).to_string();
    let mut rows = FIGURES.map(|name| (name, Vec::new()));
    for _ in 0..plan.rounds {
        let scratch = tempfile::tempdir_in(plan.dir)?;
        let mut figures = Vec::new();
        for flag in [WRITE_CHILD, OPEN_CHILD] {
            let (process, line) = child(&[flag, &groups, &write_count], scratch.path())?;
            kill(process)?;
            for word in line.split_whitespace() {
                figures.push(word.parse::<f64>()?);
            }
        }
        assert_eq!(figures.len(), rows.len(), "the children should print one number per figure");
        for ((_, values), figure) in rows.iter_mut().zip(figures) {
            values.push(figure);
        }
    }
    Ok(ResultTable {
        name: format!("{groups} groups, scale with {mib} MiB of further entries"),
        columns: &[],
        ratio: "hardlog",
        rows: rows.map(|(name, ratios)| Row { name, cells: Vec::new(), ratios }).into(),
    })
}

/// Runs the child process that `words` asks for, or returns `None` if they do not ask for one.
#[must_use]
pub fn run_child(words: &[&str], dir: &Path) -> Option<Result<()>> {
    let [flag, groups, write_count] = *words else { return None };
    let work = match flag {
        WRITE_CHILD => write,
        OPEN_CHILD => open,
        _ => return None,
    };
    let history = History { groups: groups.parse().ok()?, write_count: write_count.parse().ok()? };
    Some(work(dir, history).map(|(_open_store, figures)| {
        let words: Vec<_> = figures.iter().map(f64::to_string).collect();
        print_and_wait(&words.join(" "));
    }))
}

/// Creates the store and writes the history. Returns the store, still open, and its figures.
fn write(dir: &Path, history: History) -> Result<(Groups, Vec<f64>)> {
    let started = Instant::now();
    let store = Groups::create(dir, Options::new())?;
    add_groups(&store, history.groups)?;
    let mut figures = vec![millis_since(started)];

    let writer = store.writer();
    let mut samples = Samples::default();
    for writes in [0..history.groups, history.groups..history.write_count] {
        let started = Instant::now();
        samples.extend(history.write(&writer, writes)?);
        figures.push(millis_since(started));
    }
    let slowest_ms = samples.percentile(1.0) / 1e6;
    figures.extend([slowest_ms, peak_mib(), used_mib(dir)?, used_mib(&dir.join("tmp"))?]);
    Ok((store, figures))
}

/// Opens the store, writes once more, and verifies it. Returns the store and its figures.
fn open(dir: &Path, history: History) -> Result<(Groups, Vec<f64>)> {
    let started = Instant::now();
    let (store, _) = Groups::open(dir, Options::new())?;
    let mut figures = vec![millis_since(started), peak_mib()];

    let extended = History { write_count: history.write_count + 1, ..history };
    let first_write = extended.write(&store.writer(), history.write_count..extended.write_count)?;
    figures.extend([first_write.sum() / 1e6, used_mib(&dir.join("tmp"))?]);
    extended.verify(&store)?;
    Ok((store, figures))
}

/// The writes that a store has received.
#[derive(Clone, Copy)]
struct History {
    groups: u64,
    /// At least `groups`.
    write_count: u64,
}

impl History {
    /// Performs `writes` in synced batches. Returns the latency of each batch.
    fn write(self, writer: &GroupWriter, writes: Range<u64>) -> Result<Samples> {
        let syncer = writer.syncer();
        let batch_len = GROUPS_PER_BATCH.min(self.groups);
        let mut samples = Samples::default();
        for first in writes.clone().step_by(usize::try_from(batch_len)?) {
            let mut batch = GroupBatch::new();
            for number in first..writes.end.min(first + batch_len) {
                let (key, entry) = self.entry(number);
                let index = entry.id.index;
                let changes = batch.replace_tail(key, [entry]).group(key);
                changes.save_hard_state(hard_state(index));
                if index == 1 {
                    changes.save_meta(SLOT_KEY, Class::Ordered, slot(key));
                } else {
                    changes.trim_prefix(index);
                }
            }
            samples.time(|| syncer.wait(writer.write(&batch)?))?;
        }
        Ok(samples)
    }

    /// Checks that each group has its slot, and the entry and hard state of its last write.
    fn verify(self, store: &Groups) -> Result<()> {
        for number in self.write_count - self.groups..self.write_count {
            let (key, entry) = self.entry(number);
            let index = entry.id.index;
            let log = store.get(key)?;
            let is_intact = (log.first_log_index(), log.next_log_index()) == (index, index + 1)
                && log.at(index)? == entry
                && log.hard_state() == hard_state(index)
                && log.meta(SLOT_KEY) == Some(slot(key));
            if !is_intact {
                return Err(format!("after the open, group {key} differs from its writes").into());
            }
        }
        Ok(())
    }

    /// Returns the group and the entry of a write.
    fn entry(self, number: u64) -> (u64, Entry) {
        (number % self.groups, Entry::new(number / self.groups + 1, 1, Rng::new(number).bytes(LEN)))
    }
}

const fn hard_state(last_index: u64) -> HardState {
    HardState { term: 1, vote: Some(1), commit: last_index }
}

fn slot(key: u64) -> Bytes {
    Rng::new(!key).bytes(SLOT_LEN)
}

fn millis_since(started: Instant) -> f64 {
    started.elapsed().as_secs_f64() * 1e3
}

fn peak_mib() -> f64 {
    memory().map_or(f64::NAN, |(_, kib)| kib as f64 / 1024.0)
}

fn used_mib(dir: &Path) -> Result<f64> {
    Ok(disk::used(dir)? as f64 / f64::from(1 << 20))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_verification_accepts_only_the_history_that_was_written() {
        let dir = tempfile::tempdir().unwrap();
        let history = History { groups: 70, write_count: 200 };
        let (store, written) = write(dir.path(), history).unwrap();
        store.close().unwrap();
        let (store, opened) = open(dir.path(), history).unwrap();
        assert_eq!(written.len() + opened.len(), FIGURES.len());

        let verify = |write_count| History { write_count, ..history }.verify(&store);
        assert!(verify(200).is_err() && verify(201).is_ok() && verify(202).is_err());
        store.get(3).unwrap().save_meta(SLOT_KEY, Class::Ordered, &slot(4)).unwrap();
        assert!(verify(201).is_err());
    }
}
