//! Collects the batches of the newest segment that its successor may have to copy. Does no I/O.
//!
//! A successor needs each group's version before its first copied batch. It copies either all of
//! these batches, or those from the block of the last proven one on. The versions in between would
//! take many times the length of the segment, and are dropped.

use std::collections::BTreeSet;

use crate::{
    batch::{block_start, groups::GroupNumber},
    read::batch_cache::CachedBatch,
};

/// The batches, in the order of the file.
#[derive(Default)]
pub(super) struct Tail {
    pub(super) batches: Vec<CachedBatch>,
    proven_end: u64,
    block: u64,
    /// The number of batches that have only the first version of each group, and those groups.
    reduced_count: usize,
    seen: BTreeSet<GroupNumber>,
}

impl Tail {
    /// The writer will take the batches that end at or before `proven_end` to be durable.
    pub(super) fn new(proven_end: u64, block: u64) -> Self {
        Self { proven_end, block, ..Self::default() }
    }

    pub(super) fn push(&mut self, batch: CachedBatch) {
        while batch.end <= self.proven_end
            && let Some(older) = self.batches.get_mut(self.reduced_count)
            && older.end <= block_start(batch.end, self.block)
        {
            for record in std::mem::take(&mut older.undo).iter() {
                if self.seen.insert(record.0) {
                    older.undo.push(record.clone());
                }
            }
            self.reduced_count += 1;
        }
        self.batches.push(batch);
    }
}
