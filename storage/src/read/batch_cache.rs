//! A cache of recently written batches. It serves reads without disk I/O, and supplies the batches
//! to copy to a new segment if a write or sync of the active segment fails.
//!
//! INVARIANT: a batch stays cached until a failed writeback can no longer corrupt it, that is,
//! until it is durable and ends within the file system blocks that are entirely durable.
//! `Options::recent_max` limits the memory of the batches and of their versions: the writer waits
//! for a sync if none can be evicted.
//!
//! INVARIANT: a batch that was copied to a successor also stays readable at its old
//! location, for as long as a version from before the copy exists. Its readers look for the batch
//! there, and the file may not contain it.

use std::{cell::Cell, collections::VecDeque, ops::Range, sync::Arc};

pub(crate) use crate::stream::offsets::DurablePoint;
use crate::{
    batch::{groups::GroupNumber, one_or_many::OneOrMany, vectored::CachedBytes},
    group::{
        Version,
        index::{IndexLifetime, ROW_BYTES, RowLocation, rewritten::SegmentRelease},
        undo::Undo,
    },
    layout::SegmentId,
};

/// Unused places in the queue of batches that are not worth a reallocation.
const SPARE_CAPACITY: usize = 256;

/// The most payloads that the cache references, unless the last two batches with such payloads have
/// more. Each can keep a buffer of the application alive, whose size is unknown.
const REFERENCED_MAX: usize = 32;

/// The batches whose undo records a sync may free. Those of older ones would only leave holes
/// between the batches, which make every later allocation slower.
const NEWEST_COUNT: usize = 32;

/// An encoded batch and its position in a segment.
#[derive(Clone, Debug)]
pub(crate) struct CachedBatch {
    pub(crate) segment: SegmentId,
    pub(crate) offset: u64,
    pub(crate) end: u64,
    pub(crate) seq: u64,
    /// The whole batch, padding included.
    pub(crate) bytes: CachedBytes,
    pub(crate) undo: UndoRecords,
    /// The memory that the cache has counted for the batch. An eviction runs under the writer lock,
    /// and so must not visit every undo record again.
    pub(crate) counted: u64,
}

impl CachedBatch {
    /// Updates and returns [`Self::counted`].
    fn recount(&mut self) -> u64 {
        self.counted = memory_use(self);
        self.counted
    }
}

/// What a batch replaced in each of its groups, with their numbers. Most batches have one group.
pub(crate) type UndoRecords = OneOrMany<(GroupNumber, Undo)>;

/// Batches that were copied to a successor, usually because a write or sync failed.
#[derive(Debug)]
struct CopiedTail {
    /// The versions that may refer to the batches at their old location.
    versions: Vec<IndexLifetime>,
    batches: VecDeque<CachedBatch>,
}

/// Cached batches in write order.
#[derive(Debug)]
pub(crate) struct BatchCache {
    batches: VecDeque<CachedBatch>,
    bytes: u64,
    copied_tails: Vec<CopiedTail>,
    /// The sequence number of each batch that references payloads, and their count. It may still
    /// list evicted batches.
    referencing: VecDeque<(u64, usize)>,
    /// The active segment.
    active: SegmentId,
    /// The end of the active segment's last evicted batch, or of its State if none was evicted.
    base: DurablePoint,
    /// Whether all batches of the active segment are cached.
    is_complete: bool,
    /// If set, no batch of the active segment is evicted. The writer sets it while the active
    /// segment is a standby file, because a successor will replace that segment and copy its
    /// batches.
    pub(crate) keeps_active: bool,
    /// The last batch that [`Self::take_stable_undo`] has visited.
    stable_seq: u64,
    /// Whether a batch was added or found since [`Self::take_was_used`].
    was_used: Cell<bool>,
}

impl BatchCache {
    /// Creates a cache with the `batches` that follow `base` in the segment `active`. `is_complete`
    /// is true if the segment has no other batches.
    pub(crate) fn new(
        active: SegmentId,
        base: DurablePoint,
        mut batches: Vec<CachedBatch>,
        is_complete: bool,
    ) -> Self {
        let bytes = batches.iter_mut().map(CachedBatch::recount).sum();
        let batches = batches.into();
        let copied_tails = Vec::new();
        Self {
            batches,
            bytes,
            copied_tails,
            referencing: VecDeque::new(),
            active,
            base,
            is_complete,
            keeps_active: false,
            stable_seq: 0,
            was_used: Cell::new(false),
        }
    }

    pub(crate) fn take_was_used(&self) -> bool {
        self.was_used.take()
    }

    pub(crate) fn push(&mut self, mut batch: CachedBatch) {
        debug_assert_eq!(batch.segment, self.active, "batch {} is in another segment", batch.seq);
        let last = || self.batches.back().filter(|last| last.segment == batch.segment);
        debug_assert!(
            last().is_none_or(|last| last.end <= batch.offset && last.seq + 1 == batch.seq),
            "batch {} at {} does not follow the last one, whose number and end are {:?}",
            batch.seq,
            batch.offset,
            last().map(|last| (last.seq, last.end))
        );
        self.was_used.set(true);
        self.bytes += batch.recount();
        self.batches.push_back(batch);
    }

    /// Enforces [`REFERENCED_MAX`] before `batch` is pushed. It evicts older batches as
    /// [`Self::evict`] may, and copies the payloads only if that is not enough.
    #[inline(never)]
    pub(crate) fn limit_references(&mut self, batch: &mut CachedBatch, stable_end: u64) {
        let count = batch.bytes.referenced_count();
        loop {
            let oldest = self.batches.front().map_or(batch.seq, |oldest| oldest.seq);
            let evicted = self.referencing.partition_point(|(seq, _)| *seq < oldest);
            self.referencing.drain(..evicted);
            let held: usize = self.referencing.iter().map(|(_, count)| count).sum();
            // The previous batch usually ends in the last block, and cannot be evicted yet.
            if held + count <= REFERENCED_MAX || self.referencing.len() < 2 {
                return self.referencing.push_back((batch.seq, count));
            }
            if self.evict_one(0, stable_end).is_none() {
                batch.bytes = CachedBytes::Contiguous(batch.bytes.contiguous());
                return;
            }
        }
    }

    /// Evicts and returns the oldest batches until at most `max` bytes remain. Only batches in
    /// older segments, or that end at or before `stable_end`, can be evicted. A failed writeback
    /// can no longer corrupt those.
    pub(crate) fn evict(&mut self, max: u64, stable_end: u64) -> Vec<CachedBatch> {
        self.drop_unused_tails();
        let evicted = std::iter::from_fn(|| self.evict_one(max, stable_end)).collect();
        // A burst of unsynced batches can leave the queue much larger than `memory_use` allows for.
        let len = self.batches.len();
        if self.batches.capacity() > 2 * len + SPARE_CAPACITY {
            self.batches.shrink_to(len + len / 2);
        }
        evicted
    }

    /// Like [`Self::evict`], but evicts at most one batch.
    pub(crate) fn evict_one(&mut self, max: u64, stable_end: u64) -> Option<CachedBatch> {
        if !self.is_over(max) {
            return None;
        }
        let oldest = self.batches.front()?;
        if oldest.segment >= self.active && (oldest.end > stable_end || self.keeps_active) {
            return None;
        }
        if oldest.segment == self.active {
            self.base = DurablePoint { end: oldest.end, seq: oldest.seq };
            self.is_complete = false;
        }
        self.bytes -= oldest.counted;
        self.batches.pop_front()
    }

    /// Evicts and returns the batches of `segment`, unless it is the active one.
    pub(crate) fn evict_sealed(&mut self, segment: SegmentId) -> Vec<CachedBatch> {
        if segment >= self.active {
            return Vec::new();
        }
        let start = self.batches.partition_point(|batch| batch.segment < segment);
        let end = self.batches.partition_point(|batch| batch.segment <= segment);
        let evicted: Vec<_> = self.batches.drain(start..end).collect();
        self.bytes -= evicted.iter().map(|batch| batch.counted).sum::<u64>();
        evicted
    }

    /// Returns whether the cache holds more than `max` bytes.
    pub(crate) const fn is_over(&self, max: u64) -> bool {
        self.bytes > max
    }

    /// Removes the undo records from the batches of older segments. They are no longer needed,
    /// and their versions keep obsolete files open. The caller should drop them outside of any lock.
    pub(crate) fn take_versions(&mut self) -> Vec<UndoRecords> {
        let mut evicted = Vec::new();
        let old = self.batches.iter_mut().take_while(|batch| batch.segment < self.active);
        for batch in old.filter(|batch| !batch.undo.is_empty()) {
            self.bytes -= batch.counted;
            evicted.push(std::mem::take(&mut batch.undo));
            self.bytes += batch.recount();
        }
        evicted
    }

    /// Removes the undo records of the newest batches that end at or before `stable_end`, unless a
    /// successor could still copy the whole segment. Their memory is then reused while the processor
    /// has it cached. The caller should drop them outside of any lock.
    pub(crate) fn take_stable_undo(&mut self, stable_end: u64) -> Vec<UndoRecords> {
        let mut taken = Vec::new();
        let is_new =
            |batch: &&mut CachedBatch| batch.segment == self.active && batch.seq > self.stable_seq;
        let new = self.batches.iter_mut().rev().take(NEWEST_COUNT).take_while(is_new);
        let mut last = self.stable_seq;
        for batch in new.filter(|batch| batch.end <= stable_end) {
            last = last.max(batch.seq);
            // Records that are kept now stay until their batch is evicted, because to take them all
            // later would stall one sync. A single record has no allocation of its own.
            if self.is_complete || batch.undo.len() == 1 {
                continue;
            }
            self.bytes -= batch.counted;
            taken.push(std::mem::take(&mut batch.undo));
            self.bytes += batch.recount();
        }
        self.stable_seq = last;
        taken
    }

    /// Removes the references to segments before `oldest` from the replaced versions that the
    /// cached batches keep. Those segments are about to be deleted, because their entries were
    /// trimmed, truncated or rewritten by a cached or older batch.
    pub(crate) fn release_before(&mut self, oldest: SegmentId) {
        let active = self.batches.iter_mut().rev().take_while(|batch| batch.segment >= self.active);
        let mut release = SegmentRelease::before(oldest);
        for batch in active {
            for (_, undo) in batch.undo.iter_mut() {
                if let Undo::Version(before) = undo
                    && before.index.oldest().is_some_and(|referenced| referenced < oldest)
                {
                    Arc::make_mut(before).index.release_before(&mut release);
                }
            }
            self.bytes -= batch.counted;
            self.bytes += batch.recount();
        }
    }

    /// Empties the cache, so that reads go to disk.
    #[cfg(test)]
    pub(crate) fn clear(&mut self) {
        self.batches.clear();
        self.bytes = 0;
    }

    /// The length of all batches in memory, including the copied tails.
    #[cfg(test)]
    pub(crate) fn held_len(&self) -> usize {
        let tails = self.copied_tails.iter().flat_map(|tail| &tail.batches);
        self.batches.iter().chain(tails).map(|batch| batch.bytes.len()).sum()
    }

    /// The batches of the active segment, in order.
    fn active_batches(&self) -> impl Iterator<Item = &CachedBatch> {
        self.batches.iter().skip_while(|batch| batch.segment < self.active)
    }

    /// Returns the end of the last batch that ends at or before `limit`, but no less than `base`,
    /// and the batches after that point. A rotation seals the segment at that point and copies
    /// those batches to the successor.
    pub(crate) fn since(&self, limit: u64) -> (DurablePoint, Vec<CachedBatch>) {
        let last = self.active_batches().take_while(|batch| batch.end <= limit).last();
        let point = last.map_or(self.base, |last| DurablePoint { end: last.end, seq: last.seq });
        let batches =
            self.active_batches().skip_while(|batch| batch.end <= point.end).cloned().collect();
        (point, batches)
    }

    /// Returns the end of the active segment's State and all of its batches. Returns `None` if they
    /// exceed `max` bytes or some have been evicted.
    pub(crate) fn all(&self, max: u64) -> Option<(DurablePoint, Vec<CachedBatch>)> {
        let len: u64 = self.active_batches().map(|batch| batch.bytes.len() as u64).sum();
        (self.is_complete && len <= max)
            .then(|| (self.base, self.active_batches().cloned().collect()))
    }

    /// Switches to the segment `next`, whose State ends at `base`. The old segment's batches after
    /// its sealed length are replaced by `copied`, their copies in the new segment. `newest` holds
    /// the last version in the old segment of each group that wrote those batches.
    pub(crate) fn rotate<'a>(
        &mut self,
        next: SegmentId,
        base: DurablePoint,
        copied: Vec<CachedBatch>,
        newest: impl Iterator<Item = &'a Version>,
    ) {
        debug_assert!(next > self.active, "segment {next} cannot succeed segment {}", self.active);
        debug_assert_eq!(
            self.bytes,
            self.batches.iter().map(memory_use).sum::<u64>(),
            "the cache has miscounted its size"
        );
        let mut batches = self.batches.split_off(self.batches.len() - copied.len());
        debug_assert!(
            batches.iter().all(|batch| batch.segment == self.active),
            "some of the {} copied batches were evicted from segment {}",
            copied.len(),
            self.active
        );
        let mut versions: Vec<_> = newest.map(|version| version.index.lifetime()).collect();
        for batch in &mut batches {
            self.bytes -= batch.counted;
            // The version before an `Undo::End` shares its lifetime with the one after it.
            let undo = std::mem::take(&mut batch.undo);
            let replaced = undo.iter().filter_map(|(_, undo)| undo.version());
            versions.extend(replaced.map(|version| version.index.lifetime()));
        }
        self.copied_tails.push(CopiedTail { versions, batches });
        self.drop_unused_tails();
        self.active = next;
        self.base = base;
        self.is_complete = true;
        for batch in copied {
            self.push(batch);
        }
    }

    /// Frees the copied tails that no reader can ask for any more.
    fn drop_unused_tails(&mut self) {
        self.copied_tails.retain(|tail| tail.versions.iter().any(IndexLifetime::is_alive));
    }

    /// Like [`Self::find`], for the batches of an index row.
    pub(crate) fn find_in_row<T>(
        &self,
        location: &RowLocation<'_>,
        seq: u64,
        visit: impl FnMut(&CachedBatch) -> Option<T>,
    ) -> Option<T> {
        let segment = location.segment.id();
        let start = u64::from(location.row.offset);
        if location.is_rewritten {
            // A rewrite does not advance the group's sequence number, so `seq` is no bound.
            return self.find(segment, start..start + 1, u64::MAX, visit);
        }
        // An append beyond this offset starts a new row, so later batches add nothing to this one.
        let limit = start + u64::from(ROW_BYTES);
        let end = location.end.map_or(limit, |end| limit.min(end.into()));
        self.find(segment, start..end, seq, visit)
    }

    /// Returns the first result of `visit` for the batches of `segment` that start in `offsets`.
    /// Batches after sequence number `seq` are ignored, because they are newer than the reader's
    /// version.
    pub(crate) fn find<T>(
        &self,
        segment: SegmentId,
        offsets: Range<u64>,
        seq: u64,
        mut visit: impl FnMut(&CachedBatch) -> Option<T>,
    ) -> Option<T> {
        let mut search = |batches: &VecDeque<CachedBatch>| {
            let at = batches.partition_point(|b| (b.segment, b.offset) < (segment, offsets.start));
            batches
                .range(at..)
                .take_while(|b| b.segment == segment && b.offset < offsets.end && b.seq <= seq)
                .find_map(&mut visit)
        };
        search(&self.batches)
            .or_else(|| self.copied_tails.iter().find_map(|tail| search(&tail.batches)))
            .inspect(|_| self.was_used.set(true))
    }
}

/// Estimates the memory use of a batch, including its undo records.
fn memory_use(batch: &CachedBatch) -> u64 {
    /// The batch's place in a queue that may be half empty, and the spare capacity and the
    /// reference count of its buffer.
    const BATCH_OVERHEAD: usize = 2 * size_of::<CachedBatch>() + 128;
    let undo: usize = batch.undo.iter().map(|(_, undo)| undo.memory_use()).sum();
    (BATCH_OVERHEAD + batch.bytes.len() + undo) as u64
}
