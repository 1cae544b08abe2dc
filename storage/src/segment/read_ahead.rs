//! Loads the parts of a sealed segment that receive many small reads into the page cache.
//!
//! The entries of interleaved groups are scattered, so replaying each group in turn reads all of a
//! file in small pieces and in random order. The kernel does not recognize that pattern. A chunk is
//! loaded once its small reads have taken about as long as one read of the whole chunk, so at most
//! half of the time is wasted if no more reads follow.

use std::sync::{
    OnceLock,
    atomic::{AtomicU8, Ordering},
};

use crate::fs::File;

/// The bytes that are loaded at once.
const CHUNK_LEN: u64 = 1 << 20;
/// The number of small reads of a chunk that precede its loading. The count wraps around, so a
/// chunk that has been evicted is loaded again after at most 256 reads.
const READS_BEFORE_LOAD: u8 = 3;
/// Limits the counters if a damaged header states a huge length. No segment has more chunks.
const CHUNKS_MAX: u64 = 2048;

/// The number of small reads of each chunk of a file.
#[derive(Debug, Default)]
pub(super) struct ScatteredReads(OnceLock<Box<[AtomicU8]>>);

impl ScatteredReads {
    /// Counts a small read at `offset` of a file whose data ends at `len`.
    pub(super) fn record(&self, file: &dyn File, len: u64, offset: u64) {
        let chunks = 0..len.div_ceil(CHUNK_LEN).min(CHUNKS_MAX);
        let counts = self.0.get_or_init(|| chunks.map(|_| AtomicU8::new(0)).collect());
        let chunk = offset / CHUNK_LEN;
        let count = usize::try_from(chunk).ok().and_then(|chunk| counts.get(chunk));
        if count.is_some_and(|count| count.fetch_add(1, Ordering::Relaxed) == READS_BEFORE_LOAD) {
            let start = chunk * CHUNK_LEN;
            file.read_ahead(start, CHUNK_LEN.min(len - start));
        }
    }
}
