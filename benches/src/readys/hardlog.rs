//! Writes Readys to hardlog in the same way as `save_all` of the raft-rs adapter: one `Batch` per
//! group, and one `Groups::write` for all of them.

use std::path::Path;

use bytes::Bytes;
use hardlog::{Batch, Entry, Groups, HardState, Log, Options, Syncer};

use super::{Kind, Ready, Store, settings::Settings};
use crate::store::Result;

/// hardlog with default options, unless the settings disable the scrubber.
pub const HARDLOG: Kind = Kind { name: "hardlog", open };

struct Hardlog {
    groups: Groups,
    syncer: Syncer,
    /// Each group's handle, unless it is in `parts`.
    logs: Vec<Option<Box<Log>>>,
    /// The groups of the current write. Moving their handles here gives disjoint borrows in any
    /// order, without an allocation or a lock.
    parts: Vec<(usize, Box<Log>, Batch)>,
}

fn open(dir: &Path, settings: &Settings) -> Result<Box<dyn Store>> {
    let options = if settings.has_scrubber { Options::new() } else { Options::new().scrub_rate(0) };
    let keys = 0..u64::from(settings.groups);
    let (groups, logs) = if dir.read_dir()?.next().is_some() {
        let (groups, _) = Groups::open(dir, options)?;
        let logs = keys.map(|key| groups.get(key)).collect::<hardlog::Result<_>>()?;
        (groups, logs)
    } else {
        let groups = Groups::create(dir, options)?;
        let logs = groups.add_all(keys)?;
        (groups, logs)
    };
    let syncer = logs.first().ok_or("the store needs at least one group")?.syncer();
    let logs = logs.into_iter().map(|log| Some(Box::new(log))).collect();
    Ok(Box::new(Hardlog { groups, syncer, logs, parts: Vec::new() }))
}

impl Store for Hardlog {
    fn commit(&mut self, readys: &[Ready<'_>]) -> Result<()> {
        for ready in readys {
            let mut batch = Batch::new();
            batch.append([Entry::new(ready.index, 1, ready.payload.clone())]);
            if let Some(commit) = ready.commit {
                batch.save_hard_state(HardState { term: 1, vote: Some(1), commit });
            }
            if let Some(first) = ready.trim_before {
                batch.trim_prefix(first);
            }
            let group = ready.group as usize;
            let log = self.logs[group].take().ok_or("a batch has two Readys of one group")?;
            self.parts.push((group, log, batch));
        }
        let parts = self.parts.iter_mut().map(|(_, log, batch)| (&mut **log, &*batch));
        let written = self.groups.write(parts);
        for (group, log, _) in self.parts.drain(..) {
            self.logs[group] = Some(log);
        }
        Ok(self.syncer.wait(written?)?)
    }

    fn replay(&mut self, group: u32, entries: &mut Vec<(u64, Bytes)>) -> Result<u64> {
        let log = self.logs[group as usize].as_ref().ok_or("the group is being written")?;
        for entry in log.entries(log.first_log_index()..log.next_log_index(), u64::MAX) {
            let entry = entry?;
            entries.push((entry.id.index, entry.payload));
        }
        Ok(log.hard_state().commit)
    }

    fn close(self: Box<Self>) -> Result<()> {
        Ok(self.groups.close()?)
    }
}
