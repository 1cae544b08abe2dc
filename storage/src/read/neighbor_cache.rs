//! Keeps the payloads that follow a [lone entry](crate::batch::lone) in its compressed block.
//!
//! An application that reads its groups in turn, in the order in which its batches have them, soon
//! asks for those neighbors. Each would otherwise cost two reads and a decompression. Whole blocks
//! would not help, because the entries of a few groups already touch all of them.
//!
//! A full cache accepts nothing. The reads cycle through the batches, so any eviction would remove
//! neighbors before their turn. The background worker instead empties a cache that has no hits.
//!
//! TUNING: without it, reading each group in turn takes about twice as long in
//! `benches/performance DIR packed`.
//!
//! INVARIANT: the bytes come from a block that matched its CRC, and the batch at an offset of a
//! segment never changes. A payload is still verified when it is taken.

use std::{collections::HashMap, fmt, mem, ops::Range, sync::Mutex};

use bytes::Bytes;

use crate::{
    batch::{crc, lone::LoneEntry, packed::Block},
    fs::lock_unpoisoned,
    layout::SegmentId,
};

/// Four neighbors save four reads in five. More would leave room for fewer batches.
const NEIGHBOR_COUNT: usize = 4;
/// The allocator's overhead, and a place in a table that may be half empty.
const OVERHEAD: usize = 16 + 2 * size_of::<(BatchKey, Neighbors)>();

/// The segment and the offset of a batch.
pub(super) type BatchKey = (SegmentId, u32);

/// A decompressed part of a block.
struct Neighbors {
    block: Block,
    /// The plain offset of `bytes`.
    start: usize,
    bytes: Box<[u8]>,
}

pub(crate) struct NeighborCache {
    len_max: usize,
    contents: Mutex<Contents>,
}

#[derive(Default)]
struct Contents {
    batches: HashMap<BatchKey, Neighbors>,
    len: usize,
    has_hit: bool,
}

impl NeighborCache {
    pub(super) fn new(len_max: u64) -> Self {
        Self { len_max: len_max.try_into().unwrap_or(usize::MAX), contents: Mutex::default() }
    }

    /// Returns a verified payload and its CRC. A miss drops the batch's neighbors.
    pub(super) fn get(&self, batch: BatchKey, lone: LoneEntry) -> Option<(Bytes, u32)> {
        let contents = &mut *lock_unpoisoned(&self.contents);
        let found = contents.batches.get(&batch)?.payload(lone);
        match found {
            Some(_) => contents.has_hit = true,
            None => contents.len -= contents.batches.remove(&batch)?.memory_use(),
        }
        found
    }

    /// Keeps the first of the bytes that follow the payload of `lone` in its block, if they fit.
    pub(super) fn insert(&self, batch: BatchKey, (block, lone): (Block, LoneEntry), after: &[u8]) {
        let Range { start, end } = lone.plain();
        let len = after.len().min(NEIGHBOR_COUNT * (end - start) + (end - start) / 4);
        let mut contents = lock_unpoisoned(&self.contents);
        if len > 0 && contents.len + OVERHEAD + len <= self.len_max {
            let neighbors = Neighbors { block, start: end, bytes: after[..len].into() };
            contents.len += neighbors.memory_use();
            contents.len -=
                contents.batches.insert(batch, neighbors).map_or(0, |it| it.memory_use());
        }
    }

    pub(super) fn clear(&self) {
        let contents = mem::take(&mut *lock_unpoisoned(&self.contents));
        drop(contents);
    }

    /// Empties the cache unless it had a hit since the last call.
    pub(crate) fn release_if_unused(&self) {
        if !mem::take(&mut lock_unpoisoned(&self.contents).has_hit) {
            self.clear();
        }
    }
}

impl Neighbors {
    fn payload(&self, lone: LoneEntry) -> Option<(Bytes, u32)> {
        let plain = lone.plain();
        let payload = self.bytes.get(plain.start.checked_sub(self.start)?..)?.get(..plain.len())?;
        let stored_crc = lone.crc_at(&self.block.locate(plain));
        (crc::hash(payload) == stored_crc).then(|| (Bytes::copy_from_slice(payload), stored_crc))
    }

    const fn memory_use(&self) -> usize {
        OVERHEAD + self.bytes.len()
    }
}

impl fmt::Debug for NeighborCache {
    /// Omits the contents, which are the application's data.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let len = lock_unpoisoned(&self.contents).len;
        f.debug_struct("NeighborCache").field("len", &len).finish_non_exhaustive()
    }
}
