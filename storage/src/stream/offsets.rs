//! The written and synced offsets of the active segment, and what its markers record as durable.
//!
//! ```text
//!   State │ batch │ batch │ batch … marker │ batch │
//!                 ▲ durable                ▲ dirty ▲ end
//! ```
//!
//! This module does no I/O.
//!
//! INVARIANT: the end of the durable data and the first dirty byte are tracked separately. A marker
//! starts on a new page, so if it is the first dirty data, a failed writeback cannot damage the
//! bytes between those two offsets. That holds only if its write leaves the padding before it alone.

use crate::batch::{PAGE, block_start};

/// Offsets in the active segment, and their sequence numbers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct WriteOffsets {
    /// The unit that a failed writeback can damage; see `Fs::block`.
    block: u64,
    /// What a sync would cover if it started now.
    written: SyncCoverage,
    /// What the last sync has covered.
    synced: SyncCoverage,
    /// The offset of the first byte that was written since that sync.
    dirty_from: Option<u64>,
}

/// An offset up to which a segment is proven durable, and at which it could be sealed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DurablePoint {
    pub(crate) end: u64,
    /// Sequence number of the last batch before `end`.
    pub(crate) seq: u64,
}

/// The data that a sync covers, captured before the sync starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SyncCoverage {
    /// The sequence number of the last batch.
    pub(crate) seq: u64,
    /// End of the last batch or marker.
    pub(super) end: u64,
    /// The highest sequence number that a marker or State in the segment records as durable.
    marker_seq: u64,
}

impl WriteOffsets {
    /// The offsets of a segment that is durable up to `end`. `seq` is its last batch.
    pub(crate) const fn new(block: u64, seq: u64, end: u64) -> Self {
        let synced = SyncCoverage { seq, end, marker_seq: seq };
        Self { block, written: synced, synced, dirty_from: None }
    }

    /// Adds batches up to `seq` and `end` that an open found but that may not be durable.
    pub(crate) const fn with_unsynced(self, seq: u64, end: u64) -> Self {
        Self { written: SyncCoverage { seq, end, ..self.written }, ..self }
    }

    /// Records that a write is about to start at `from`.
    pub(super) fn mark_dirty(&mut self, from: u64) {
        debug_assert!(
            from == self.written.end || from > self.written.end && from.is_multiple_of(PAGE),
            "a write at {from} starts neither at the end of the data nor on a later page: {self:?}"
        );
        self.dirty_from.get_or_insert(from);
    }

    /// Records a batch that ends at `end`.
    pub(super) fn record_batch(&mut self, end: u64) {
        self.written.seq += 1;
        self.advance_end(end);
    }

    /// Records a marker that ends at `end`.
    pub(super) fn record_marker(&mut self, end: u64) {
        self.written.marker_seq = self.synced.seq;
        self.advance_end(end);
    }

    fn advance_end(&mut self, end: u64) {
        debug_assert!(end > self.written.end, "a write ends at {end}, within older data: {self:?}");
        debug_assert!(self.is_dirty(), "the write up to {end} was not marked dirty: {self:?}");
        self.written.end = end;
        self.assert_ordered();
    }

    fn assert_ordered(&self) {
        let Self { written, synced, dirty_from, .. } = self;
        debug_assert!(
            [synced.marker_seq, written.marker_seq, synced.seq, written.seq].is_sorted(),
            "the sequence numbers are out of order: {self:?}"
        );
        debug_assert!(
            [synced.end, dirty_from.unwrap_or(written.end), written.end].is_sorted(),
            "the offsets are out of order: {self:?}"
        );
    }

    pub(crate) const fn sync_coverage(&self) -> SyncCoverage {
        self.written
    }

    /// Records a successful sync that covered `by`.
    pub(super) fn record_sync(&mut self, by: SyncCoverage) {
        debug_assert!(
            by.seq >= self.synced.seq
                && by.end >= self.synced.end
                && by.marker_seq >= self.synced.marker_seq,
            "{by:?} covers less than an earlier sync: {self:?}"
        );
        self.synced = by;
        self.dirty_from = (self.written.end > by.end).then_some(by.end);
        self.assert_ordered();
    }

    pub(super) const fn block(&self) -> u64 {
        self.block
    }

    pub(crate) const fn seq(&self) -> u64 {
        self.written.seq
    }

    /// The offset of the next batch.
    pub(crate) const fn end(&self) -> u64 {
        self.written.end
    }

    /// The highest durable sequence number. Every batch header records it.
    pub(crate) const fn durable(&self) -> u64 {
        self.synced.seq
    }

    /// The end of the data that the last sync covered.
    pub(crate) const fn durable_end(&self) -> u64 {
        self.synced.end
    }

    pub(crate) const fn is_dirty(&self) -> bool {
        self.dirty_from.is_some()
    }

    /// Bytes written since the last sync.
    pub(crate) fn unsynced(&self) -> u64 {
        self.dirty_from.map_or(0, |from| self.written.end.saturating_sub(from))
    }

    /// The highest sequence number that a marker proves. If it is lower than [`Self::durable`], a
    /// new marker would prove more batches durable.
    pub(crate) const fn marker_seq(&self) -> u64 {
        self.written.marker_seq
    }

    /// The highest sequence number whose proof of durability survives a power cut.
    pub(crate) const fn synced_marker_seq(&self) -> u64 {
        self.synced.marker_seq
    }

    /// The limit for the sealed length after a failure. The data before it is durable and shares no
    /// block with dirty data.
    pub(crate) fn sealable_end(&self) -> u64 {
        block_start(self.dirty_from.unwrap_or(self.written.end), self.block).min(self.synced.end)
    }

    /// No future write can damage the data before this offset.
    pub(crate) const fn stable_end(&self) -> u64 {
        block_start(self.synced.end, self.block)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOCK: u64 = 4096;

    /// State and a marker up to 13000, then a batch up to `end`.
    fn written(end: u64) -> WriteOffsets {
        let mut offsets = WriteOffsets::new(BLOCK, 7, 13_000);
        offsets.mark_dirty(13_000);
        offsets.record_batch(end);
        offsets
    }

    #[test]
    fn a_sync_covers_what_was_written_before_it_began() {
        let mut offsets = written(14_000);
        let covered = offsets.sync_coverage();
        assert_eq!((offsets.seq(), offsets.durable(), offsets.unsynced()), (8, 7, 1000));
        offsets.mark_dirty(14_000);
        offsets.record_batch(15_000);
        offsets.record_sync(covered);
        assert_eq!((offsets.seq(), offsets.durable(), offsets.unsynced()), (9, 8, 1000));
        offsets.record_sync(offsets.sync_coverage());
        assert!(offsets.durable() == 9 && !offsets.is_dirty() && offsets.unsynced() == 0);
    }

    #[test]
    fn a_marker_records_the_durable_sequence_and_is_proof_once_synced() {
        let mut offsets = written(14_000);
        offsets.mark_dirty(16_384);
        offsets.record_marker(16_500);
        assert_eq!(
            (offsets.marker_seq(), offsets.synced_marker_seq()),
            (7, 7),
            "the batch is not durable yet"
        );
        offsets.record_sync(offsets.sync_coverage());
        offsets.mark_dirty(20_480);
        offsets.record_marker(20_600);
        assert_eq!((offsets.marker_seq(), offsets.synced_marker_seq()), (8, 7));
        offsets.record_sync(offsets.sync_coverage());
        assert_eq!((offsets.marker_seq(), offsets.synced_marker_seq()), (8, 8));
    }

    #[test]
    fn the_sealable_end_precedes_the_first_dirty_block() {
        let mut offsets = written(14_000);
        assert_eq!(offsets.sealable_end(), 12_288, "the marker's block may be damaged");
        offsets.record_sync(offsets.sync_coverage());
        assert_eq!(
            (offsets.sealable_end(), offsets.stable_end()),
            (12_288, 12_288),
            "the next batch begins there"
        );
        // A marker does not dirty the blocks of earlier batches.
        offsets.mark_dirty(16_384);
        assert_eq!((offsets.sealable_end(), offsets.stable_end()), (14_000, 12_288));
        offsets.record_marker(16_500);
        assert_eq!(offsets.sealable_end(), 14_000);
    }

    #[test]
    fn the_unsynced_tail_found_by_an_open_is_not_durable() {
        let offsets = WriteOffsets::new(BLOCK, 7, 13_000).with_unsynced(9, 30_000);
        assert_eq!((offsets.seq(), offsets.end(), offsets.durable()), (9, 30_000, 7));
        assert_eq!(offsets.sealable_end(), 13_000);
    }
}
