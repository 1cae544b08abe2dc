//! Caches the payload locations of entries in sealed segments, so that a repeated read needs
//! neither the index rows nor the batch header.
//!
//! The cache is a direct-mapped table, in which consecutive entries have consecutive slots, so they
//! do not evict each other until the table is full. It is allocated in chunks on first write.
//!
//! INVARIANT: only entries that were live when their segment was sealed are cached. Their locations
//! never go stale, because sealed segments are immutable and segment IDs are never reused.
//!
//! INVARIANT: every location comes from a batch header with a verified CRC, in a batch whose digest
//! has passed. The payload itself is still verified on every read.

use std::sync::RwLock;

use crate::{entry::Index, layout::SegmentId};

/// Slots per allocation and lock.
const CHUNK_LEN: usize = 1024;
/// Limits the table, because the list of its chunks is allocated up front.
const BYTES_MAX: usize = 1 << 30;

/// The location of a payload in its segment, and its CRC.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CachedLocation {
    pub(crate) start: u32,
    pub(crate) len: u32,
    pub(crate) crc: u32,
}

/// An entry's segment, index and location. Segment IDs start at 1, so an unused slot matches nothing.
type Slot = (u32, Index, CachedLocation);

/// A cache of payload locations. No call waits: a chunk that another thread is writing is a miss.
#[derive(Debug)]
pub(crate) struct LocationCache {
    chunks: Box<[RwLock<Vec<Slot>>]>,
}

impl LocationCache {
    /// Creates an empty cache that uses at most `max` bytes.
    pub(crate) fn new(max: usize) -> Self {
        let count = max.min(BYTES_MAX) / size_of::<[Slot; CHUNK_LEN]>();
        Self { chunks: (0..count).map(|_| RwLock::default()).collect() }
    }

    /// Returns the cached location of the payload of `index` in `segment`.
    #[inline(always)]
    pub(crate) fn get(&self, segment: SegmentId, index: Index) -> Option<CachedLocation> {
        let (chunk, at) = self.position(index)?;
        let (known_segment, known_index, location) = *chunk.try_read().ok()?.get(at)?;
        ((known_segment.into(), known_index) == (segment, index)).then_some(location)
    }

    /// Caches the location of the payload of `index` in `segment`.
    pub(crate) fn put(&self, segment: SegmentId, index: Index, location: CachedLocation) {
        if let Some((chunk, at)) = self.position(index)
            && let Ok(segment) = segment.try_into()
            && let Ok(mut slots) = chunk.try_write()
        {
            slots.resize(CHUNK_LEN, Slot::default());
            slots[at] = (segment, index, location);
        }
    }

    #[inline(always)]
    fn position(&self, index: Index) -> Option<(&RwLock<Vec<Slot>>, usize)> {
        let at = index.checked_rem((self.chunks.len() * CHUNK_LEN) as u64)?;
        let at = usize::try_from(at).ok()?;
        Some((&self.chunks[at / CHUNK_LEN], at % CHUNK_LEN))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHUNK_BYTES: usize = size_of::<[Slot; CHUNK_LEN]>();

    fn location(segment: SegmentId, index: Index) -> CachedLocation {
        let start = u32::try_from(index % 100_000 * 8 + segment).unwrap();
        CachedLocation { start, len: start + 1, crc: !start }
    }

    #[test]
    fn a_location_is_returned_only_for_its_segment_and_index() {
        let cache = LocationCache::new(2 * CHUNK_BYTES);
        let count = 2 * CHUNK_LEN as u64;
        (0..count).for_each(|index| cache.put(3, index, location(3, index)));
        for index in 0..count {
            assert_eq!(cache.get(3, index), Some(location(3, index)));
            assert_eq!(cache.get(4, index), None);
            assert_eq!(cache.get(3 + (1 << 32), index), None);
            assert_eq!(cache.get(3, index + count), None);
        }
        cache.put(4, count + 5, location(4, 5));
        assert_eq!((cache.get(3, 5), cache.get(4, count + 5)), (None, Some(location(4, 5))));
    }

    #[test]
    fn a_cache_without_room_for_a_chunk_keeps_nothing() {
        let cache = LocationCache::new(CHUNK_BYTES - 1);
        cache.put(1, 1, location(1, 1));
        assert_eq!(cache.get(1, 1), None);
    }
}
