//! Writes Readys to hardlog through a `GroupWriter`, as a store that comes from raft-engine does.

use std::path::Path;

use bytes::Bytes;
use hardlog::{Entry, GroupBatch, GroupWriter, Groups, HardState, Options, Syncer};

use super::{Kind, Ready, Store, settings::Settings};
use crate::{
    data::add_groups,
    store::{Result, Sync},
};

/// hardlog with default options, unless the settings turn compression on.
pub const HARDLOG: Kind = Kind { name: "hardlog", has_single_pass: true, open };

struct Hardlog {
    groups: Groups,
    writer: GroupWriter,
    syncer: Syncer,
}

fn open(dir: &Path, settings: &Settings) -> Result<Box<dyn Store>> {
    let options = Options::new().compression(settings.has_compression);
    let groups = if dir.read_dir()?.next().is_some() {
        Groups::open(dir, options)?.0
    } else {
        let groups = Groups::create(dir, options)?;
        add_groups(&groups, settings.groups.into())?;
        groups
    };
    let writer = groups.writer();
    let syncer = writer.syncer();
    Ok(Box::new(Hardlog { groups, writer, syncer }))
}

impl Store for Hardlog {
    fn write(&self, readys: &[Ready<'_>], sync: Sync) -> Result<()> {
        let mut batch = GroupBatch::new();
        for &Ready { group, index, payload, commit, trim_before } in readys {
            batch.replace_tail(group, [Entry::new(index, 1, payload.to_vec())]);
            let changes = batch.group(group);
            changes.save_hard_state(HardState { term: 1, vote: None, commit });
            if let Some(first) = trim_before {
                changes.trim_prefix(first);
            }
        }
        let ticket = self.writer.write(&batch)?;
        if sync == Sync::Yes {
            self.syncer.wait(ticket)?;
        }
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        Ok(self.syncer.sync()?)
    }

    fn replay(&self, group: u64, entries: &mut Vec<(u64, Bytes)>) -> Result<u64> {
        let log = self.groups.get(group)?;
        for entry in log.entries(log.first_log_index()..log.next_log_index(), u64::MAX) {
            let entry = entry?;
            entries.push((entry.id.index, entry.payload));
        }
        Ok(log.hard_state().commit)
    }

    fn replay_all(&self, group_count: u64) -> Result<usize> {
        let mut entries = self.groups.replay((0..group_count).map(|group| (group, None)));
        Ok(entries.try_fold(0, |count, (_, entry)| entry.map(|_| count + 1))?)
    }

    fn close(self: Box<Self>) -> Result<()> {
        Ok(self.groups.close()?)
    }
}
