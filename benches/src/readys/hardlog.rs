//! Writes Readys to hardlog.
//!
//! One thread writes in the same way as `save_all` of the raft-rs adapter: one `Batch` per group,
//! and one `Groups::write` for all of them. Several threads share a `GroupWriter`, as a store that
//! comes from raft-engine does.

use std::path::Path;

use bytes::Bytes;
use hardlog::{Batch, Entry, GroupBatch, GroupWriter, Groups, HardState, Log, Options};

use super::{Kind, Ready, Store, Writer, settings::Settings};
use crate::store::Result;

/// hardlog with default options, unless the settings disable the scrubber.
pub const HARDLOG: Kind = Kind { name: "hardlog", open };

struct Hardlog {
    groups: Groups,
    group_count: u64,
}

fn open(dir: &Path, settings: &Settings) -> Result<Box<dyn Store>> {
    let options = if settings.has_scrubber { Options::new() } else { Options::new().scrub_rate(0) };
    let group_count = u64::from(settings.groups);
    let groups = if dir.read_dir()?.next().is_some() {
        let (groups, _) = Groups::open(dir, options)?;
        // The first use of each group counts as part of the open.
        (0..group_count).try_for_each(|key| groups.get(key).map(drop))?;
        groups
    } else {
        let groups = Groups::create(dir, options)?;
        groups.add_all(0..group_count)?;
        groups
    };
    Ok(Box::new(Hardlog { groups, group_count }))
}

impl Hardlog {
    /// Returns a writer that holds the handles of all groups.
    fn sole_writer(&self) -> Result<Writer<'_>> {
        let groups = &self.groups;
        let syncer = groups.writer().syncer();
        let handle = |key| groups.get(key).map(|log| Some(Box::new(log)));
        let mut logs: Vec<_> = (0..self.group_count).map(handle).collect::<hardlog::Result<_>>()?;
        // The groups of the current write. Moving their handles here gives disjoint borrows in any
        // order, without an allocation or a lock.
        let mut parts: Vec<(usize, Box<Log>, Batch)> = Vec::new();
        Ok(Box::new(move |readys| {
            for ready in readys {
                let mut batch = Batch::new();
                add_metadata(batch.append([entry(ready)]), ready);
                let group = ready.group as usize;
                let log = logs[group].take().ok_or("a batch has two Readys of one group")?;
                parts.push((group, log, batch));
            }
            let written =
                groups.write(parts.iter_mut().map(|(_, log, batch)| (&mut **log, &*batch)));
            for (group, log, _) in parts.drain(..) {
                logs[group] = Some(log);
            }
            Ok(syncer.wait(written?)?)
        }))
    }
}

fn shared_writer<'a>(writer: GroupWriter) -> Writer<'a> {
    let syncer = writer.syncer();
    Box::new(move |readys| {
        let mut batch = GroupBatch::new();
        for ready in readys {
            let key = ready.group.into();
            add_metadata(batch.replace_tail(key, [entry(ready)]).group(key), ready);
        }
        Ok(syncer.wait(writer.write(&batch)?)?)
    })
}

fn entry(ready: &Ready<'_>) -> Entry {
    Entry::new(ready.index, 1, ready.payload.clone())
}

/// Adds the Ready's commit index and trim, if it has them.
fn add_metadata(batch: &mut Batch, ready: &Ready<'_>) {
    if let Some(commit) = ready.commit {
        batch.save_hard_state(HardState { term: 1, vote: Some(1), commit });
    }
    if let Some(first) = ready.trim_before {
        batch.trim_prefix(first);
    }
}

impl Store for Hardlog {
    fn writers(&mut self, count: usize) -> Result<Vec<Writer<'_>>> {
        if count == 1 {
            return Ok(vec![self.sole_writer()?]);
        }
        Ok((0..count).map(|_| shared_writer(self.groups.writer())).collect())
    }

    fn replay(&mut self, group: u32, entries: &mut Vec<(u64, Bytes)>) -> Result<u64> {
        let log = self.groups.get(group.into())?;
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
