//! Caches the payload locations of entries in sealed segments, so that a repeated read needs
//! neither the index rows nor the batch header.
//!
//! ```text
//!   index ─▶ line (index / 4) mod count ─▶ segment, index / 4 │ 4 × (start, length, CRC)
//! ```
//!
//! The cache is a direct-mapped table of 64-byte lines, each the size of a CPU cache line.
//! Consecutive entries map to consecutive lines, so they do not evict each other until the table is
//! full. Each line is a seqlock. Readers never block, and treat a line that is being written as a
//! miss. The table is allocated in chunks on first write, up to the limit given to
//! [`LocationCache::new`].
//!
//! INVARIANT: only entries that were live when their segment was sealed are cached. Their locations
//! never go stale, because sealed segments are immutable and segment IDs are never reused.
//!
//! INVARIANT: every location comes from a batch header with a verified CRC, in a batch whose digest
//! has passed. The payload itself is still verified on every read.

use std::sync::{
    OnceLock,
    atomic::{
        AtomicU32, AtomicU64,
        Ordering::{Acquire, Relaxed, Release},
        fence,
    },
};

use crate::{entry::Index, layout::SegmentId};

/// Entries per line.
const ENTRIES_PER_LINE: u64 = 4;
/// Lines per allocation.
const LINES_PER_CHUNK: usize = 512;
/// Limits the table to 64 million locations, because the list of its chunks is allocated up front.
const BYTES_MAX: usize = 1 << 30;
/// The length that marks an empty cell. No payload is this long.
const UNKNOWN: u32 = u32::MAX;

/// The location of a payload in its segment, and its CRC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CachedLocation {
    pub(crate) start: u32,
    pub(crate) len: u32,
    pub(crate) crc: u32,
}

/// The locations of four consecutive entries.
#[derive(Debug, Default)]
#[repr(align(64))]
struct Line {
    /// Seqlock counter: odd while a thread writes the line.
    version: AtomicU32,
    /// 0 in an unused line, because segment IDs start at 1.
    segment: AtomicU32,
    /// Index / 4.
    key: AtomicU64,
    cells: [Cell; 4],
}

#[derive(Debug, Default)]
struct Cell {
    start: AtomicU32,
    len: AtomicU32,
    crc: AtomicU32,
}

/// A lock-free cache of payload locations.
#[derive(Debug)]
pub(crate) struct LocationCache {
    chunks: Box<[OnceLock<Box<[Line]>>]>,
    /// A power of two, or 0 if the cache is disabled.
    lines: usize,
}

impl LocationCache {
    /// Creates an empty cache that uses at most `max` bytes.
    pub(crate) fn new(max: usize) -> Self {
        let fit = max.min(BYTES_MAX) / size_of::<Line>();
        let lines: usize = if fit == 0 { 0 } else { 1 << fit.ilog2() };
        debug_assert!(lines * size_of::<Line>() <= max, "{lines} lines exceed {max} bytes");
        let chunks = lines.div_ceil(LINES_PER_CHUNK);
        Self { chunks: (0..chunks).map(|_| OnceLock::new()).collect(), lines }
    }

    /// Returns the cached location of the payload of `index` in `segment`.
    #[inline(always)]
    pub(crate) fn get(&self, segment: SegmentId, index: Index) -> Option<CachedLocation> {
        let key = index / ENTRIES_PER_LINE;
        let at = self.line_of(key)?;
        let line = self.chunks.get(at / LINES_PER_CHUNK)?.get()?.get(at % LINES_PER_CHUNK)?;
        let version = line.version.load(Acquire);
        let known =
            u64::from(line.segment.load(Relaxed)) == segment && line.key.load(Relaxed) == key;
        let cell = &line.cells[cell_of(index)];
        let location = CachedLocation {
            start: cell.start.load(Relaxed),
            len: cell.len.load(Relaxed),
            crc: cell.crc.load(Relaxed),
        };
        // The values above are consistent only if no thread wrote the line in the meantime.
        fence(Acquire);
        let is_consistent = version.is_multiple_of(2) && line.version.load(Relaxed) == version;
        (is_consistent && known && location.len != UNKNOWN).then_some(location)
    }

    /// Caches locations in `segment`, given in index order. Skips lines that another thread is
    /// writing.
    pub(crate) fn put(
        &self,
        segment: SegmentId,
        locations: impl IntoIterator<Item = (Index, CachedLocation)>,
    ) {
        let Ok(segment) = u32::try_from(segment) else { return };
        let mut locations = locations.into_iter().peekable();
        while let Some(&(index, _)) = locations.peek() {
            let key = index / ENTRIES_PER_LINE;
            let Some(line) = self.line_of(key).and_then(|at| self.get_or_allocate(at)) else {
                return;
            };
            let is_locked = line.try_lock();
            if is_locked {
                line.claim(segment, key);
            }
            while let Some((index, location)) =
                locations.next_if(|(index, _)| index / ENTRIES_PER_LINE == key)
            {
                if is_locked {
                    line.cells[cell_of(index)].set(location);
                }
            }
            if is_locked {
                let version = line.version.fetch_add(1, Release);
                debug_assert!(version % 2 == 1, "line {key} was unlocked at version {version}");
            }
        }
    }

    fn line_of(&self, key: u64) -> Option<usize> {
        let mask = self.lines.checked_sub(1)? as u64;
        usize::try_from(key & mask).ok()
    }

    fn get_or_allocate(&self, at: usize) -> Option<&Line> {
        let new_chunk = || (0..self.lines.min(LINES_PER_CHUNK)).map(|_| Line::default()).collect();
        self.chunks.get(at / LINES_PER_CHUNK)?.get_or_init(new_chunk).get(at % LINES_PER_CHUNK)
    }
}

impl Line {
    /// Locks the line for writing. Returns false if another thread has locked it.
    fn try_lock(&self) -> bool {
        let version = self.version.load(Relaxed);
        let is_locked = version.is_multiple_of(2)
            && self
                .version
                .compare_exchange(version, version.wrapping_add(1), Acquire, Relaxed)
                .is_ok();
        // Readers must see the odd version before any of the following stores.
        fence(Release);
        is_locked
    }

    /// Assigns the line to `key` of `segment`, clearing it if it held other entries.
    fn claim(&self, segment: u32, key: u64) {
        if self.segment.load(Relaxed) == segment && self.key.load(Relaxed) == key {
            return;
        }
        self.segment.store(segment, Relaxed);
        self.key.store(key, Relaxed);
        for cell in &self.cells {
            cell.len.store(UNKNOWN, Relaxed);
        }
    }
}

impl Cell {
    fn set(&self, location: CachedLocation) {
        self.start.store(location.start, Relaxed);
        self.len.store(location.len, Relaxed);
        self.crc.store(location.crc, Relaxed);
    }
}

/// Returns the position of `index` within its line.
const fn cell_of(index: Index) -> usize {
    (index % ENTRIES_PER_LINE) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a location that is unique to the segment and index.
    fn location(segment: u64, index: u64) -> CachedLocation {
        let number = u32::try_from(segment * 10_000 + index).unwrap();
        CachedLocation { start: number, len: number + 1, crc: number + 2 }
    }

    fn put(locations: &LocationCache, segment: u64, range: std::ops::Range<u64>) {
        locations.put(segment, range.map(|index| (index, location(segment, index))));
    }

    #[test]
    fn a_location_is_found_only_under_its_segment_and_index() {
        let locations = LocationCache::new(1 << 20);
        put(&locations, 3, 6..11);
        for index in 0..20 {
            let known = (6..11).contains(&index);
            assert_eq!(locations.get(3, index), known.then(|| location(3, index)), "{index}");
        }
        assert_eq!(locations.get(2, 7), None);
        assert_eq!(locations.get(3, 7 + (1 << 20)), None, "the same line, another index");
        put(&locations, 3, 4..6);
        assert_eq!(
            (locations.get(3, 5), locations.get(3, 6)),
            (Some(location(3, 5)), Some(location(3, 6)))
        );
        put(&locations, 4, 5..6);
        assert_eq!(
            (locations.get(3, 6), locations.get(4, 6)),
            (None, None),
            "the line was reassigned"
        );
    }

    #[test]
    fn consecutive_entries_do_not_evict_each_other_until_the_table_is_full() {
        let locations = LocationCache::new(100 << 10);
        let count = locations.lines as u64 * ENTRIES_PER_LINE;
        assert!((64 << 10..=100 << 10).contains(&(locations.lines * size_of::<Line>())));
        put(&locations, 1, 7..7 + count - ENTRIES_PER_LINE);
        assert!((7..7 + count - ENTRIES_PER_LINE).all(|index| locations.get(1, index).is_some()));
    }

    #[test]
    fn a_cache_smaller_than_one_line_stores_nothing() {
        for max in [0, 63] {
            let locations = LocationCache::new(max);
            put(&locations, 1, 0..9);
            assert_eq!(locations.get(1, 3), None);
        }
    }

    #[test]
    fn a_locked_line_is_skipped_by_readers_and_writers() {
        let locations = LocationCache::new(64);
        put(&locations, 1, 0..4);
        let line = locations.get_or_allocate(0).unwrap();
        assert!(line.try_lock());
        assert_eq!(locations.get(1, 2), None);
        put(&locations, 2, 0..4);
        line.version.fetch_add(1, Release);
        assert_eq!((locations.get(1, 2), locations.get(2, 2)), (Some(location(1, 2)), None));
    }

    #[test]
    fn concurrent_readers_never_see_torn_locations() {
        let locations = LocationCache::new(64);
        std::thread::scope(|scope| {
            for segment in 1..3 {
                let locations = &locations;
                scope.spawn(move || {
                    for round in 0..20_000 {
                        let first = round % 8 * 4;
                        put(locations, segment, first..first + 4);
                    }
                });
            }
            for _ in 0..20_000 {
                for index in 0..32 {
                    for segment in 1..3 {
                        let found = locations.get(segment, index);
                        assert!(found.is_none_or(|found| found == location(segment, index)));
                    }
                }
            }
        });
    }
}
