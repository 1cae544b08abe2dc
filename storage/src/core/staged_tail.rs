//! Records the writes during a staged rotation, and limits them. This module does no I/O.
//!
//! The tail has to end within the *lead*, the part of the segment that is left when the rotation
//! starts. A quarter of the lead is free. Each step earns the writers a share of the rest, such that
//! State and a tail of the greatest length together earn all of it.
//!
//! INVARIANT: a write waits for steps in proportion to the length of the writes before it, and not
//! to the number of groups.

use std::collections::VecDeque;

use crate::{batch::vectored::CachedBytes, read::batch_cache::CachedBatch};

/// The lead divided by this number may be written before any step has run.
const FREE_DIVISOR: u64 = 4;

/// One write to the active segment: a batch, a marker, or a batch with its marker.
#[derive(Debug)]
pub(crate) struct TailWrite {
    pub(crate) batch: Option<CachedBatch>,
    /// Without its padding.
    pub(crate) marker: Option<Vec<u8>>,
}

/// The writes after the sealed length that no step has taken yet.
#[derive(Debug)]
pub(crate) struct StagedTail {
    writes: VecDeque<TailWrite>,
    sealed_len: u64,
    lead: u64,
    state_len: u64,
    /// The bytes that the steps have written to the successor.
    written: u64,
    /// The memory that the writes take beside their bytes. It counts as part of the tail.
    overhead: u64,
}

impl StagedTail {
    pub(crate) const fn new(sealed_len: u64, lead: u64, state_len: u64) -> Self {
        Self { writes: VecDeque::new(), sealed_len, lead, state_len, written: 0, overhead: 0 }
    }

    #[cold]
    pub(crate) fn record(&mut self, batch: Option<&CachedBatch>, marker: Option<Vec<u8>>) {
        let undo = batch.iter().flat_map(|batch| batch.undo.iter());
        let versions = undo.filter_map(|(_, undo)| undo.version());
        let version_bytes: usize = versions.map(|version| version.memory_use()).sum();
        self.overhead += (size_of::<TailWrite>() + version_bytes) as u64;
        // The tail outlives the batch cache's limit on references to the application's buffers.
        let own_copy = |batch: &CachedBatch| CachedBatch {
            bytes: CachedBytes::Contiguous(batch.bytes.contiguous()),
            undo: batch.undo.clone(),
            ..*batch
        };
        self.writes.push_back(TailWrite { batch: batch.map(own_copy), marker });
    }

    /// Whether a batch may be written at offset `end` of the active segment.
    pub(crate) const fn admits(&self, end: u64) -> bool {
        let free = self.lead / FREE_DIVISOR;
        let earned = (self.lead - free).saturating_mul(self.written) / (self.state_len + self.lead);
        end - self.sealed_len + self.overhead <= free + earned
    }

    /// Takes the new writes, and records the length of the successor so far.
    pub(crate) fn take(&mut self, written: u64) -> VecDeque<TailWrite> {
        self.written = written;
        std::mem::take(&mut self.writes)
    }
}

impl TailWrite {
    pub(crate) fn len(&self) -> usize {
        let batch = self.batch.as_ref().map_or(0, |batch| batch.bytes.len());
        batch + self.marker.as_ref().map_or(0, Vec::len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_steps_earn_the_lead_and_always_outpace_the_writers() {
        for (lead, state_len) in [(4096, 40_000), (1 << 20, 1 << 20), (256 << 20, 456 << 20)] {
            let mut tail = StagedTail::new(9000, lead, state_len);
            assert!(tail.admits(9000 + lead / 4) && !tail.admits(9001 + lead / 4));
            tail.take(state_len + lead);
            assert!(tail.admits(9000 + lead) && !tail.admits(9001 + lead));
        }
    }
}
