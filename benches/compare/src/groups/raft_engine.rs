//! Multi-group adapter for raft-engine, with one region per group.

use std::{ops::Range, path::Path};

use bytes::Bytes;
use raft_engine::{Engine, LogBatch};

use super::store::Store;
use crate::store::{
    Result, Sync,
    raft_engine::{Entries, entry, open_engine},
};

struct RaftEngine(Engine);

pub(super) fn open(dir: &Path, _groups: u64) -> Result<Box<dyn Store>> {
    Ok(Box::new(RaftEngine(open_engine(dir)?)))
}

/// Maps a group to a region ID. Region 0 is not valid.
pub(super) const fn region(group: u64) -> u64 {
    group + 1
}

impl Store for RaftEngine {
    fn append(&self, group: u64, first: u64, payloads: &[Bytes], sync: Sync) -> Result<()> {
        let entries: Vec<_> = (first..).zip(payloads).map(|(i, p)| entry(i, p)).collect();
        let mut batch = LogBatch::with_capacity(1);
        batch.add_entries::<Entries>(region(group), &entries)?;
        self.0.write(&mut batch, sync == Sync::Yes)?;
        Ok(())
    }

    fn trim(&self, group: u64, to: u64) -> Result<()> {
        self.0.compact_to(region(group), to);
        Ok(())
    }

    /// Ignores the returned list of regions to compact, because a lagging group cannot compact.
    fn purge(&self) -> Result<()> {
        self.0.purge_expired_files()?;
        Ok(())
    }

    fn read(&self, group: u64, index: u64) -> Result<usize> {
        let found = self.0.get_entry::<Entries>(region(group), index)?;
        Ok(found.ok_or("no such entry")?.data.len())
    }

    fn entries(&self, group: u64, range: Range<u64>, max_bytes: u64) -> Result<Vec<Bytes>> {
        let (limit, mut read) = (Some(usize::try_from(max_bytes)?), Vec::new());
        self.0.fetch_entries_to::<Entries>(
            region(group),
            range.start,
            range.end,
            limit,
            &mut read,
        )?;
        Ok(read.into_iter().map(|entry| entry.data).collect())
    }

    fn close(self: Box<Self>) -> Result<()> {
        Ok(self.0.sync()?)
    }
}
