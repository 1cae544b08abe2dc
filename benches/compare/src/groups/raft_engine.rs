//! Multi-group adapter for raft-engine, with one region per group.

use std::{ops::Range, path::Path};

use bytes::Bytes;
use raft_engine::{Engine, LogBatch};

use super::store::Store;
use crate::store::{
    Result,
    raft_engine::{Entries, entry, open_engine, sync_all},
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
    fn append(&mut self, group: u64, index: u64, payload: Bytes) -> Result<()> {
        let mut batch = LogBatch::with_capacity(1);
        batch.add_entries::<Entries>(region(group), &[entry(index, &payload)])?;
        self.0.write(&mut batch, false)?;
        Ok(())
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
        sync_all(&self.0)
    }
}
