//! Loads the parts of a sealed segment that receive many small reads into the page cache.
//!
//! The entries of interleaved groups are scattered, so replaying each group in turn reads all of a
//! file in small pieces and in random order. The kernel does not recognize that pattern. Loading of
//! a chunk starts once its small reads have taken about as long as one read of the whole chunk, so
//! at most half of the time is wasted if no more reads follow.
//!
//! A chunk is loaded in steps, half a step ahead of its readers. A request for whole chunks would
//! block the reader until the device's queue had room, and leave the device idle while it caught up.

use std::{
    ops::Range,
    sync::{
        OnceLock,
        atomic::{AtomicU8, Ordering},
    },
};

/// The bytes that are loaded at once.
const STEP_LEN: u64 = 256 << 10;
/// A read in the second half of a step also loads the next one.
const HALF_LEN: u64 = STEP_LEN / 2;
const HALVES_PER_CHUNK: usize = 8;
const CHUNK_LEN: u64 = HALF_LEN * HALVES_PER_CHUNK as u64;
/// The number of small reads of a chunk that precede its loading.
const READS_BEFORE_LOAD: u8 = 3;
/// Limits the counters if a damaged header states a huge length. No segment has more chunks.
const CHUNKS_MAX: u64 = 2048;

/// The number of small reads of each chunk of a file.
#[derive(Debug, Default)]
pub(super) struct ScatteredReads(OnceLock<Box<[Chunk]>>);

#[derive(Debug, Default)]
struct Chunk {
    /// The reads before the loading started.
    early: AtomicU8,
    /// The later reads of each half of a step. A count wraps around, so data that has been evicted
    /// is loaded again after at most 256 reads.
    halves: [AtomicU8; HALVES_PER_CHUNK],
}

impl ScatteredReads {
    /// Counts a small read at `offset` of a file whose data ends at `len`. Returns the range that
    /// should be loaded now, if any.
    pub(super) fn record(&self, len: u64, offset: u64) -> Option<Range<u64>> {
        let all = 0..len.div_ceil(CHUNK_LEN).min(CHUNKS_MAX);
        let chunks = self.0.get_or_init(|| all.map(|_| Chunk::default()).collect());
        let half = usize::try_from(offset / HALF_LEN).ok()?;
        let chunk = chunks.get(half / HALVES_PER_CHUNK).filter(|_| offset < len)?;
        if chunk.early.load(Ordering::Relaxed) < READS_BEFORE_LOAD {
            chunk.early.fetch_add(1, Ordering::Relaxed);
            return None;
        }
        let is_first = chunk.halves[half % HALVES_PER_CHUNK].fetch_add(1, Ordering::Relaxed) == 0;
        let start = offset - offset % STEP_LEN;
        let end = (offset + HALF_LEN + 1).next_multiple_of(STEP_LEN);
        is_first.then(|| start..len.min(end))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loading_starts_after_a_few_reads_and_stays_half_a_step_ahead() {
        let reads = ScatteredReads::default();
        let len = CHUNK_LEN + 100;
        for _ in 0..READS_BEFORE_LOAD {
            assert_eq!(reads.record(len, 10), None);
        }
        assert_eq!(reads.record(len, 10), Some(0..STEP_LEN));
        assert_eq!(reads.record(len, HALF_LEN - 1), None);
        assert_eq!(reads.record(len, HALF_LEN), Some(0..2 * STEP_LEN));
        assert_eq!(reads.record(len, STEP_LEN + 1), Some(STEP_LEN..2 * STEP_LEN));
        assert_eq!(reads.record(len, CHUNK_LEN - 1), Some(3 * STEP_LEN..len));
        assert_eq!(reads.record(len, CHUNK_LEN), None, "each chunk has its own count");
    }

    #[test]
    fn a_step_is_loaded_again_after_256_reads() {
        let reads = ScatteredReads::default();
        let loads = (0..300).filter_map(|_| reads.record(CHUNK_LEN, 0));
        assert_eq!(loads.count(), 2);
    }
}
