//! How far the active segment is written, how far it is durable, and how far it says so itself.
//!
//! ```text
//!   State │ batch │ batch │ batch … marker │ batch │
//!                 ▲ durable                ▲ dirty ▲ end
//! ```
//!
//! Above: `stream`, whose writes and syncs move the numbers. Below: `batch`, for the rule of blocks. Pure.
//! INVARIANT: `durable` and `dirty` are two numbers. A marker begins on a page of its own: where it is the
//! first thing that is dirty, a failed writeback harms nothing between the two.

use crate::batch::block_start;

/// Positions in the active segment, and the sequences that belong to them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct WriteOffsets {
    /// What a failed writeback may harm at once: see `Fs::block`.
    block: u64,
    /// Sequence of the last batch.
    seq: u64,
    /// End of the last batch or marker.
    end: u64,
    /// Sequence and end of what a sync covered.
    durable: u64,
    durable_end: u64,
    /// First byte written since then.
    dirty_from: Option<u64>,
    /// Highest sequence that a marker or State in the segment says is durable.
    marker_seq: u64,
    /// The same, of markers that are durable themselves.
    synced_marker_seq: u64,
}

/// What a sync that begins now proves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SyncCoverage {
    pub(crate) seq: u64,
    end: u64,
    marker_seq: u64,
}

impl WriteOffsets {
    /// A segment of which all is durable up to `end`, State and marker included. `seq` is its last batch.
    pub(crate) const fn new(block: u64, seq: u64, end: u64) -> Self {
        let (durable, durable_end) = (seq, end);
        Self {
            block,
            seq,
            end,
            durable,
            durable_end,
            dirty_from: None,
            marker_seq: seq,
            synced_marker_seq: seq,
        }
    }

    /// The same segment with batches behind it that may not be durable: as an open finds it.
    pub(crate) const fn with_unsynced(self, seq: u64, end: u64) -> Self {
        Self { seq, end, ..self }
    }

    /// From `from` on the file may hold anything: something is about to be written there.
    pub(super) fn mark_dirty(&mut self, from: u64) {
        self.dirty_from.get_or_insert(from);
    }

    /// The next batch was written, up to `end`.
    pub(super) const fn record_batch(&mut self, end: u64) {
        (self.seq, self.end) = (self.seq + 1, end);
    }

    /// A marker was written, up to `end`: it says what is durable.
    pub(super) const fn record_marker(&mut self, end: u64) {
        (self.marker_seq, self.end) = (self.durable, end);
    }

    pub(crate) const fn sync_coverage(&self) -> SyncCoverage {
        SyncCoverage { seq: self.seq, end: self.end, marker_seq: self.marker_seq }
    }

    /// A sync succeeded that began when the reach was as `by` says.
    pub(super) fn record_sync(&mut self, by: SyncCoverage) {
        (self.durable, self.durable_end, self.synced_marker_seq) = (by.seq, by.end, by.marker_seq);
        self.dirty_from = (self.end > by.end).then_some(by.end);
    }

    pub(super) const fn block(&self) -> u64 {
        self.block
    }

    pub(crate) const fn seq(&self) -> u64 {
        self.seq
    }

    /// Where the next batch goes.
    pub(crate) const fn end(&self) -> u64 {
        self.end
    }

    /// The last sequence that is durable: each head states it.
    pub(crate) const fn durable(&self) -> u64 {
        self.durable
    }

    pub(crate) const fn is_dirty(&self) -> bool {
        self.dirty_from.is_some()
    }

    /// Bytes written since the last sync.
    pub(crate) fn unsynced(&self) -> u64 {
        self.dirty_from.map_or(0, |from| self.end.saturating_sub(from))
    }

    /// Below [`Self::durable`] a marker is due.
    pub(crate) const fn marker_seq(&self) -> u64 {
        self.marker_seq
    }

    /// The last sequence whose durability no power cut can make doubtful.
    pub(crate) const fn synced_marker_seq(&self) -> u64 {
        self.synced_marker_seq
    }

    /// P lies here or before: what is durable, and stands in no block that a failed writeback may harm.
    pub(crate) fn sealable_end(&self) -> u64 {
        block_start(self.dirty_from.unwrap_or(self.end), self.block).min(self.durable_end)
    }

    /// What ends here or before can no longer be harmed, whatever is written next.
    pub(crate) const fn stable_end(&self) -> u64 {
        block_start(self.durable_end, self.block)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOCK: u64 = 4096;

    /// State and a marker up to 13000, then a batch up to `end`.
    fn written(end: u64) -> WriteOffsets {
        let mut reach = WriteOffsets::new(BLOCK, 7, 13_000);
        reach.mark_dirty(13_000);
        reach.record_batch(end);
        reach
    }

    #[test]
    fn a_sync_covers_what_was_written_before_it_began() {
        let mut reach = written(14_000);
        let covered = reach.sync_coverage();
        assert_eq!((reach.seq(), reach.durable(), reach.unsynced()), (8, 7, 1000));
        reach.mark_dirty(14_000);
        reach.record_batch(15_000);
        reach.record_sync(covered);
        assert_eq!((reach.seq(), reach.durable(), reach.unsynced()), (9, 8, 1000));
        reach.record_sync(reach.sync_coverage());
        assert!(reach.durable() == 9 && !reach.is_dirty() && reach.unsynced() == 0);
    }

    #[test]
    fn a_marker_says_what_is_durable_and_is_believed_once_it_is_durable_itself() {
        let mut reach = written(14_000);
        reach.mark_dirty(16_384);
        reach.record_marker(16_500);
        assert_eq!(
            (reach.marker_seq(), reach.synced_marker_seq()),
            (7, 7),
            "the batch is not durable yet"
        );
        reach.record_sync(reach.sync_coverage());
        reach.mark_dirty(20_480);
        reach.record_marker(20_600);
        assert_eq!((reach.marker_seq(), reach.synced_marker_seq()), (8, 7));
        reach.record_sync(reach.sync_coverage());
        assert_eq!((reach.marker_seq(), reach.synced_marker_seq()), (8, 8));
    }

    #[test]
    fn p_lies_before_the_block_of_the_first_byte_that_is_not_durable() {
        let mut reach = written(14_000);
        assert_eq!(reach.sealable_end(), 12_288, "the marker's block may be harmed");
        reach.record_sync(reach.sync_coverage());
        assert_eq!(
            (reach.sealable_end(), reach.stable_end()),
            (12_288, 12_288),
            "the next batch begins there"
        );
        // A marker leaves the blocks of the batches before it alone.
        reach.mark_dirty(16_384);
        assert_eq!((reach.sealable_end(), reach.stable_end()), (14_000, 12_288));
        reach.record_marker(16_500);
        assert_eq!(reach.sealable_end(), 14_000);
    }

    #[test]
    fn what_an_open_finds_behind_p_is_not_proven() {
        let reach = WriteOffsets::new(BLOCK, 7, 13_000).with_unsynced(9, 30_000);
        assert_eq!((reach.seq(), reach.end(), reach.durable()), (9, 30_000, 7));
        assert_eq!(reach.sealable_end(), 13_000);
    }
}
