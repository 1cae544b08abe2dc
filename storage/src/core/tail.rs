//! The batches that a successor may have to copy, and the records that revert them.
//!
//! The bytes of those batches are in the active segment's ring (`segment::recent`).
//!
//! INVARIANT: a batch stays here until a failed writeback can no longer corrupt it, that is, until
//! it is durable and ends within the file system blocks that are entirely durable.

use std::{collections::VecDeque, sync::Arc};

use super::Writer;
use crate::{
    batch::{PAGE, groups::GroupNumber},
    group::{
        Effect, Version,
        index::{ROW_BYTES, rewritten::SegmentRelease},
        undo::Undo,
    },
    layout::SegmentId,
    segment::{Segment, recent::Demand},
    stream::offsets::DurablePoint,
};

/// What an idle log keeps in memory, so that a small active segment can still be replaced.
const IDLE_LEN_MAX: u64 = 256 << 10;

/// Unused places in the lists that are not worth a reallocation.
const SPARE_COUNT: usize = 32;

/// The position of a batch in the active segment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TailBatch {
    pub(crate) offset: u64,
    pub(crate) end: u64,
    pub(crate) seq: u64,
}

impl TailBatch {
    pub(crate) const fn len(&self) -> u64 {
        self.end - self.offset
    }

    /// Copies the batch out of the ring of `segment`.
    pub(crate) fn bytes(&self, segment: &Segment) -> Vec<u8> {
        let len = usize::try_from(self.len()).expect("a batch fits in memory");
        let bytes = segment.recent(self.offset, len).filter(|bytes| bytes.len() == len);
        bytes.expect("the ring has every batch of the tail")
    }
}

/// What the batch `seq` has replaced in one group.
#[derive(Debug)]
pub(crate) struct UndoRecord {
    pub(crate) seq: u64,
    pub(crate) number: GroupNumber,
    pub(crate) undo: Undo,
}

/// The last batches of the active segment, in order.
#[derive(Debug)]
pub(crate) struct Tail {
    /// The end of the batch before them, or of State.
    base: DurablePoint,
    /// Whether they are all of the segment's batches, so that a successor can replace it.
    is_complete: bool,
    batches: VecDeque<TailBatch>,
    records: VecDeque<UndoRecord>,
    /// The memory of `records`.
    records_len: u64,
    /// The first batch that ends in the same page as the last one. No tail starts after it.
    first_in_page: u64,
    /// Of `batches` and of `records`.
    demands: [Demand; 2],
}

/// Versions that may keep a deleted file open. Closing that is slow, so drop them outside of locks.
pub(crate) type Released = Vec<Arc<Version>>;

impl Tail {
    pub(crate) fn new(base: DurablePoint, is_complete: bool) -> Self {
        let (batches, records) = (VecDeque::new(), VecDeque::new());
        Self {
            base,
            is_complete,
            batches,
            records,
            records_len: 0,
            first_in_page: 0,
            demands: <_>::default(),
        }
    }

    /// Starts again after the State of a successor, and keeps the memory.
    pub(crate) fn restart(&mut self, base: DurablePoint) {
        (self.base, self.is_complete, self.records_len) = (base, true, 0);
        self.batches.clear();
        self.records.clear();
    }

    #[inline(always)]
    pub(crate) fn push(&mut self, batch: TailBatch) {
        debug_assert!(self.batches.back().is_none_or(|last| last.end <= batch.offset), "{batch:?}");
        if self.batches.back().is_none_or(|last| last.end.div_ceil(PAGE) < batch.end.div_ceil(PAGE))
        {
            self.first_in_page = batch.seq;
        }
        self.batches.push_back(batch);
    }

    /// Whether every tail with the last batch also has a record of the group `number` that covers
    /// the slots of `effect`.
    #[inline(always)]
    pub(crate) fn has_record(&self, number: GroupNumber, effect: &Effect) -> bool {
        let has_slots = |last: &UndoRecord| {
            last.number == number
                && last.seq >= self.first_in_page
                && last.undo.has_slots_of(effect)
        };
        effect.before >= self.first_in_page
            && (effect.after.slots.is_empty() || self.records.back().is_some_and(has_slots))
    }

    /// Records what the batch `seq` replaces in a group.
    #[inline(always)]
    pub(crate) fn push_undo(&mut self, seq: u64, number: GroupNumber, undo: Undo) {
        self.records_len += undo.memory_use() as u64;
        self.records.push_back(UndoRecord { seq, number, undo });
    }

    pub(crate) fn batches(&self) -> impl DoubleEndedIterator<Item = &TailBatch> {
        self.batches.iter()
    }

    /// The records of the batches after the batch `seq`, oldest first.
    pub(crate) fn records_after(&self, seq: u64) -> impl Iterator<Item = &UndoRecord> {
        self.records.range(self.records.partition_point(|record| record.seq <= seq)..)
    }

    /// The memory of the batches, the markers between them and their records.
    #[inline(always)]
    pub(crate) fn memory_use(&self) -> u64 {
        let ends = self.batches.front().zip(self.batches.back());
        ends.map_or(0, |(first, last)| last.end - first.offset)
            + (self.batches.len() * size_of::<TailBatch>()) as u64
            + self.records_len
    }

    /// Returns the end of the last batch that ends at or before `limit`, and the batches after it.
    /// A rotation seals the segment at that point and copies those batches to the successor.
    pub(crate) fn since(&self, limit: u64) -> (DurablePoint, Vec<TailBatch>) {
        let count = self.batches.partition_point(|batch| batch.end <= limit);
        (self.point_after(count), self.batches.range(count..).copied().collect())
    }

    fn point_after(&self, count: usize) -> DurablePoint {
        let last = count.checked_sub(1).map(|at| self.batches[at]);
        last.map_or(self.base, |TailBatch { end, seq, .. }| DurablePoint { end, seq })
    }

    /// Returns the end of State and all batches of the segment, unless they exceed `max` bytes or
    /// some are no longer in memory.
    pub(crate) fn all(&self, max: u64) -> Option<(DurablePoint, Vec<TailBatch>)> {
        let fits = || self.batches.iter().map(TailBatch::len).sum::<u64>() <= max;
        (self.is_complete && fits()).then(|| self.since(0))
    }

    /// Forgets the batches that end at or before `stable_end`.
    fn forget(&mut self, stable_end: u64, is_busy: bool) -> Released {
        let lens = [self.batches.len(), self.records.len()].map(|len| is_busy.then_some(len));
        let count = self.batches.partition_point(|batch| batch.end <= stable_end);
        self.base = self.point_after(count);
        self.is_complete &= count == 0;
        self.batches.drain(..count);
        let count = self.records.partition_point(|record| record.seq <= self.base.seq);
        let release = |UndoRecord { undo, .. }| {
            self.records_len -= undo.memory_use() as u64;
            if let Undo::Version(version) = undo { Some(version) } else { None }
        };
        let released = self.records.drain(..count).filter_map(release).collect();
        self.demands[0].shrink(&mut self.batches, lens[0], SPARE_COUNT);
        self.demands[1].shrink(&mut self.records, lens[1], SPARE_COUNT);
        released
    }

    /// Removes the references to the segments before `oldest`. They are about to be deleted, because
    /// a batch has trimmed, truncated or rewritten their entries.
    pub(crate) fn release_before(&mut self, oldest: SegmentId) {
        let mut release = SegmentRelease::before(oldest);
        for record in &mut self.records {
            if let Undo::Version(before) = &mut record.undo
                && before.index.oldest().is_some_and(|referenced| referenced < oldest)
            {
                Arc::make_mut(before).index.release_before(&mut release);
            }
        }
    }
}

impl Writer {
    /// Lets the memory of the batches that no successor needs be reused. Call it after each sync
    /// and each rotation.
    pub(crate) fn evict(&mut self) -> Released {
        self.evict_to(self.stream.options.recent_max, true)
    }

    /// Like [`Self::evict`], but keeps no room for later writes, and fewer batches if the log `is_idle`.
    pub(crate) fn release_memory(&mut self, is_idle: bool) -> Released {
        let len_max = if is_idle { IDLE_LEN_MAX } else { u64::MAX };
        self.evict_to(self.stream.options.recent_max.min(len_max), false)
    }

    fn evict_to(&mut self, memory: u64, is_busy: bool) -> Released {
        let Self { stream, tail, space, .. } = self;
        let stable_end = stream.offsets().stable_end();
        // A successor will replace a standby file, and can replace any other short segment.
        let is_kept = tail.is_complete && (space.is_using_standby() || tail.memory_use() <= memory);
        let released = if is_kept { Vec::new() } else { tail.forget(stable_end, is_busy) };
        // A reader searches for a batch from the start of its index row.
        let needed_from = tail.base.end.min(stable_end).saturating_sub(ROW_BYTES.into());
        stream.active().release_recent(needed_from, memory, is_busy);
        released
    }
}

#[cfg(test)]
impl super::Core {
    /// Empties the caches and the ring, so that reads go to the files.
    pub(crate) fn clear_caches(&self) {
        self.read_shared.clear_caches();
        self.writer().stream.active().clear_recent();
    }

    /// The memory of the rings of all segments.
    pub(crate) fn ring_capacity(&self) -> usize {
        self.writer().stream.chain().iter().map(|segment| segment.ring_capacity()).sum()
    }
}
