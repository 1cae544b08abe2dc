//! The batches of a segment that match all their CRCs, but not their digest.
//!
//! A read of one entry checks only its CRC, because the digest covers the whole batch. A scan that
//! finds such a batch therefore records it here, so that reads treat its payloads as damaged.
//! A close also records a whole trimmed segment if the next open could recycle it under a reader.

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{Arc, Mutex, OnceLock},
};

use crate::fs::lock_unpoisoned as lock;

/// The end of each batch, by its offset. Almost no segment has any.
#[derive(Clone, Debug, Default)]
pub(crate) struct RejectedBatches(OnceLock<Arc<Mutex<BTreeMap<u64, u64>>>>);

impl RejectedBatches {
    pub(crate) fn insert(&self, batch: Range<u64>) {
        lock(self.0.get_or_init(Arc::default)).insert(batch.start, batch.end);
    }

    /// Returns whether the byte at `offset` belongs to one of the batches.
    #[inline(always)]
    pub(crate) fn contains(&self, offset: u64) -> bool {
        self.0.get().is_some_and(|batches| search(batches, offset))
    }
}

#[cold]
fn search(batches: &Mutex<BTreeMap<u64, u64>>, offset: u64) -> bool {
    lock(batches).range(..=offset).rev().any(|(_, &end)| offset < end)
}
