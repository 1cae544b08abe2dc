//! Chooses the regions that the application should compact.
//!
//! The log frees old segments by itself, and rewrites the live entries in them. Only live entries
//! therefore hold back space, and the age of a region's segments says nothing about it.

use std::collections::HashSet;

use crate::{Config, region::Region, store::Store};

/// A region with fewer entries is not named unless they are large, because applications keep a few
/// entries for slow followers.
const ENTRY_COUNT_MIN: u64 = 32;
/// Entries are large if they take a segment's size divided by this number.
const LARGE_DIVISOR: u64 = 16;

/// Returns the largest regions with entries in sealed segments, largest first. They hold at least
/// half of the entries of such regions, and leave at most half of the purge threshold.
pub(crate) fn regions_to_compact(store: &Store, config: &Config) -> Vec<u64> {
    let groups = store.groups.list().into_iter();
    let sealed: HashSet<u64> = groups.filter(|it| it.oldest.is_some()).map(|it| it.key).collect();
    let mut candidates = Vec::new();
    for region in store.regions().iter().filter(|region| sealed.contains(&region.key)) {
        let (count, len) = measure(region);
        if count >= ENTRY_COUNT_MIN || len > config.target_file_size.0 / LARGE_DIVISOR {
            candidates.push((len, region.id));
        }
    }
    candidates.sort_unstable_by(|a, b| b.cmp(a));
    let mut left: u64 = candidates.iter().map(|(len, _)| len).sum();
    let left_max = left.min(config.purge_threshold.0) / 2;
    let mut named = Vec::new();
    for (len, id) in candidates {
        if left <= left_max {
            break;
        }
        named.push(id);
        left -= len;
    }
    named
}

/// Returns the number of a region's entries, and about how many bytes they take. Only the first
/// call after an open reads the log.
fn measure(region: &Region) -> (u64, u64) {
    let view = region.view();
    let count = view.indexes.end - view.indexes.start;
    if let Some(len) = view.entries_len {
        return (count, len);
    }
    drop(view);
    let _writer = region.lock();
    let len = region.reader.live_bytes();
    region.view_mut().entries_len = Some(len);
    (count, len)
}
