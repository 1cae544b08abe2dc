//! Runs the batched Readys of `hardlog_benches::readys` on hardlog and raft-engine.

use std::{path::Path, sync::Arc, time::Duration};

use bytes::Bytes;
use hardlog_benches::{
    readys::{self, HARDLOG, Kind, QUANTITIES, Ready, Store, Writer, settings::Settings},
    rounds::Schedule,
};
use raft_engine::{Command, Config, Engine, LogBatch, ReadableSize};
use raft_proto::eraftpb::{Entry, HardState};

use super::raft_engine::region;
use crate::{
    store::{
        Result,
        raft_engine::{Entries, Purger, config, entry},
    },
    table::ResultTable,
};

/// The stores that can run the workload.
pub const ALL: [Kind; 2] = [HARDLOG, Kind { name: "raft-engine", open }];

/// The key under which TiKV stores a region's hard state.
const STATE_KEY: &[u8] = &[1];
const PURGE_INTERVAL: Duration = Duration::from_secs(1);

/// Runs one measurement and returns its table.
///
/// # Errors
/// Returns any store or I/O error.
pub fn run(
    dir: &Path,
    schedule: &Schedule,
    settings: &Settings,
    kinds: &[Kind],
) -> Result<ResultTable> {
    let rounds = readys::run(dir, schedule, settings, kinds)?;
    let names: Vec<_> = ["raw"].into_iter().chain(kinds.iter().map(|kind| kind.name)).collect();
    Ok(ResultTable::versus(&settings.to_string(), &names, &rounds, &QUANTITIES))
}

struct RaftEngine {
    engine: Arc<Engine>,
    /// Started with the writers, so that no purge competes with the replay.
    purger: Option<Purger>,
    fetched: Vec<Entry>,
}

fn open(dir: &Path, settings: &Settings) -> Result<Box<dyn Store>> {
    let engine = Arc::new(Engine::open(Config {
        target_file_size: ReadableSize::mb(64),
        purge_threshold: ReadableSize::mb(settings.purge_mib.into()),
        ..config(dir)?
    })?);
    Ok(Box::new(RaftEngine { engine, purger: None, fetched: Vec::new() }))
}

/// Writes and syncs the Readys. `batch` is empty before and afterwards.
fn commit(engine: &Engine, batch: &mut LogBatch, readys: &[Ready<'_>]) -> Result<()> {
    for ready in readys {
        let region = region(ready.group.into());
        batch.add_entries::<Entries>(region, &[entry(ready.index, ready.payload)])?;
        if let Some(commit) = ready.commit {
            let state = HardState { term: 1, vote: 1, commit, ..HardState::default() };
            batch.put_message(region, STATE_KEY.to_vec(), &state)?;
        }
        if let Some(index) = ready.trim_before {
            batch.add_command(region, Command::Compact { index });
        }
    }
    engine.write(batch, true)?;
    Ok(())
}

impl Store for RaftEngine {
    fn writers(&mut self, count: usize) -> Result<Vec<Writer<'_>>> {
        self.purger.get_or_insert_with(|| Purger::start(Arc::clone(&self.engine), PURGE_INTERVAL));
        let engine = &*self.engine;
        let writer = |_| -> Writer<'_> {
            let mut batch = LogBatch::with_capacity(1024);
            Box::new(move |readys| commit(engine, &mut batch, readys))
        };
        Ok((0..count).map(writer).collect())
    }

    fn replay(&mut self, group: u32, entries: &mut Vec<(u64, Bytes)>) -> Result<u64> {
        let Self { engine, fetched, .. } = self;
        let region = region(group.into());
        if let Some((first, last)) = engine.first_index(region).zip(engine.last_index(region)) {
            engine.fetch_entries_to::<Entries>(region, first, last + 1, None, fetched)?;
            entries.extend(fetched.drain(..).map(|entry| (entry.index, entry.data)));
        }
        let state = engine.get_message::<HardState>(region, STATE_KEY)?;
        Ok(state.map_or(0, |state| state.commit))
    }

    fn close(self: Box<Self>) -> Result<()> {
        drop(self.purger);
        Ok(self.engine.sync()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_stores_return_what_was_written() {
        let dir = tempfile::tempdir().unwrap();
        let schedule = Schedule { repeats_max: Some(0), ..Schedule::new(1, Duration::ZERO) };
        let settings =
            Settings { groups: 9, batch_groups: 8, mib: 1, has_commit: true, ..Settings::DEFAULT };
        for settings in [settings, Settings { groups: 36, writers: 4, ..settings }] {
            let table = run(dir.path(), &schedule, &settings, &ALL).unwrap();
            assert_eq!(table.rows[0].ratios.len(), 1);
        }
    }
}
