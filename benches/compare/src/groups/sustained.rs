//! Runs the workload of `hardlog_benches::sustained` on hardlog and raft-engine.

use std::{path::Path, time::Duration};

use bytes::Bytes;
use hardlog_benches::{
    stats::median,
    sustained::{HARDLOG, Kind, QUANTITIES, Ready, Restart, Run, Store, settings::Settings},
    table::mebibytes,
};
use raft_engine::{Command, Config, Engine, LogBatch, ReadableSize};
use raft_proto::eraftpb::Entry;

use crate::{
    store::{
        Result, Sync,
        raft_engine::{Entries, config, sync_all},
    },
    table::{ResultTable, Row},
};

/// The stores that can run the workload.
pub const ALL: [Kind; 2] = [HARDLOG, Kind { name: "raft-engine", has_single_pass: false, open }];

/// The key of a region's state: its last index and its commit index. TiKV's `RaftLocalState` has
/// about the same size.
const STATE_KEY: &[u8] = b"R";
const PURGE_MIB_MIN: u64 = 256;
/// The purge threshold grows with the groups, so that their live entries stay below it.
const GROUPS_PER_PURGE_MIB: u64 = 20;

/// Runs the workload, and passes each table to `report` as soon as it is complete.
///
/// # Errors
/// Returns any store or I/O error. Fails if a store does not return what was written.
pub fn run(
    dir: &Path,
    settings: &Settings,
    kinds: &[Kind],
    mut report: impl FnMut(ResultTable) -> Result<()>,
) -> Result<()> {
    let run = Run::start(dir, settings, kinds)?;
    for &shape in &settings.shapes {
        let rounds = run.measure(shape)?;
        report(ResultTable::versus(&settings.title(shape), &run.names(), &rounds, &QUANTITIES))?;
    }
    if settings.schedule.load.is_some() {
        // The restart does not depend on the load, and takes minutes with many groups.
        return Ok(());
    }
    report(ResultTable {
        name: format!("{} groups, verified restarts, cold page cache", settings.groups),
        columns: &[
            "disk usage",
            "live entries",
            "open, ms",
            "replay, ms",
            "single pass, ms",
            "raw read, ms",
        ],
        ratio: "open and replay, µs per entry",
        rows: run.finish()?.iter().map(|rounds| row(rounds)).collect(),
    })
}

fn row(rounds: &[Restart]) -> Row {
    let Restart { name, disk_bytes, entry_count, .. } = rounds[0];
    let millis = |of: fn(&Restart) -> Option<Duration>| {
        let all: Option<_> = rounds.iter().map(|it| Some(of(it)?.as_secs_f64() * 1e3)).collect();
        all.map_or("–".into(), |all| format!("{:.0}", median(all)))
    };
    let per_entry = |it: &Restart| (it.open + it.replay).as_secs_f64() * 1e6 / entry_count as f64;
    Row {
        name,
        cells: vec![
            mebibytes(disk_bytes as f64),
            entry_count.to_string(),
            millis(|it| Some(it.open)),
            millis(|it| Some(it.replay)),
            millis(|it| it.single_pass),
            millis(|it| it.raw_read),
        ],
        ratios: rounds.iter().map(per_entry).collect(),
    }
}

struct RaftEngine(Engine);

/// Maps a group to a region ID. Region 0 is not valid.
const fn region(group: u64) -> u64 {
    group + 1
}

fn open(dir: &Path, settings: &Settings) -> Result<Box<dyn Store>> {
    let purge_mib = PURGE_MIB_MIN.max(u64::from(settings.groups) / GROUPS_PER_PURGE_MIB);
    let engine = Engine::open(Config {
        target_file_size: ReadableSize::mb(64),
        purge_threshold: ReadableSize::mb(purge_mib),
        ..config(dir)?
    })?;
    Ok(Box::new(RaftEngine(engine)))
}

impl Store for RaftEngine {
    fn write(&self, readys: &[Ready<'_>], sync: Sync) -> Result<()> {
        let mut batch = LogBatch::with_capacity(2 * readys.len());
        for &Ready { group, index, payload, commit, trim_before } in readys {
            let region = region(group);
            let entry = Entry { index, term: 1, data: payload.to_vec().into(), ..Entry::default() };
            batch.add_entries::<Entries>(region, &[entry])?;
            let state = [index.to_le_bytes(), commit.to_le_bytes()].concat();
            batch.put(region, STATE_KEY.to_vec(), state)?;
            if let Some(index) = trim_before {
                batch.add_command(region, Command::Compact { index });
            }
        }
        self.0.write(&mut batch, sync == Sync::Yes)?;
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        sync_all(&self.0)
    }

    /// Ignores the returned regions to compact, because hardlog gets no additional trims either.
    fn purge(&self) -> Result<()> {
        self.0.purge_expired_files()?;
        Ok(())
    }

    fn replay(&self, group: u64, entries: &mut Vec<(u64, Bytes)>) -> Result<u64> {
        let region = region(group);
        if let Some((first, last)) = self.0.first_index(region).zip(self.0.last_index(region)) {
            let mut fetched = Vec::new();
            self.0.fetch_entries_to::<Entries>(region, first, last + 1, None, &mut fetched)?;
            entries.extend(fetched.into_iter().map(|entry| (entry.index, entry.data)));
        }
        let Some(state) = self.0.get(region, STATE_KEY) else { return Ok(0) };
        let commit = state.last_chunk().ok_or("a region's state is too short")?;
        Ok(u64::from_le_bytes(*commit))
    }

    fn close(self: Box<Self>) -> Result<()> {
        self.sync()
    }
}

#[cfg(test)]
mod tests {
    use hardlog_benches::sustained::{settings::Selection, shape::Shape};

    use super::*;

    #[test]
    fn both_stores_return_what_was_written() {
        let dir = tempfile::tempdir().unwrap();
        let mut selection = Selection::default();
        selection.groups.push(36);
        selection.shapes.push(Shape::parse("4,8,json,0,sync").unwrap());
        selection.shorten();
        let mut tables = Vec::new();
        let report = |table| {
            tables.push(table);
            Ok(())
        };
        run(dir.path(), &selection.runs()[0], &ALL, report).unwrap();
        assert_eq!(tables[0].rows[0].ratios.len(), 3);
        assert_eq!(tables[1].rows.len(), ALL.len());
    }
}
