//! Visits the key-values of a region as of one moment, without a lock and without a copy of all.
//!
//! A scan reads the companion's map in parts. It skips the puts that are newer than itself, and writers
//! hand it the older ones that they replace or delete meanwhile.

use std::{
    cmp::Ordering,
    ops::{Bound, RangeBounds},
    sync::{Arc, Mutex},
};

use hardlog::{Index, internal::lock_unpoisoned};
use hardlog_adapter_core::key_values::{Map, Put, Record};

use crate::{
    companion::{Companion, LongScan},
    region::{Region, records_of},
};

/// The puts that a scan copies at a time.
const PART_LEN: usize = 64;

/// The keys that a scan has yet to visit.
pub(crate) type Keys<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

pub(crate) struct Scan<'a> {
    region: Region,
    keys: Keys<'a>,
    is_reverse: bool,
    head: Vec<u8>,
    /// The first puts of the companion, in the order of the scan.
    part: Vec<Put>,
    long: Option<Arc<LongScan>>,
}

impl<'a> Scan<'a> {
    /// The end of `keys` must not precede their start.
    pub(crate) fn start(region: &Region, keys: Keys<'a>, is_reverse: bool) -> Self {
        region.read(|head, companion| {
            let part = companion.map_or_default(|it| part_of(&it.map, keys, is_reverse, it.end()));
            let long = companion.filter(|_| part.len() == PART_LEN).map(|companion| {
                let start = (companion.group.key(), companion.end());
                let long = Arc::new(LongScan { start, removed: Mutex::default() });
                let mut scans = lock_unpoisoned(&companion.scans);
                scans.retain(|scan| scan.strong_count() > 0);
                scans.push(Arc::downgrade(&long));
                long
            });
            Self { region: region.clone(), keys, is_reverse, head: head.to_vec(), part, long }
        })
    }

    /// Calls `each` for the key-values, until it returns false.
    pub(crate) fn visit(mut self, each: &mut dyn FnMut(&[u8], &[u8]) -> bool) {
        let mut visit = |it: Record<'_>| it.value.is_none_or(|value| each(it.key, value));
        let is_inside = |it: &Record<'_>| RangeBounds::<[u8]>::contains(&self.keys, it.key);
        // The records of the head override those of the companion. The next one is the last.
        let mut newer: Vec<_> = records_of(&self.head).filter(is_inside).collect();
        let later = if self.is_reverse { Ordering::Less } else { Ordering::Greater };
        if !self.is_reverse {
            newer.reverse();
        }
        while let Some(last) = self.part.last() {
            for put in self.part.iter().map(Put::record) {
                let mut is_hidden = false;
                while let Some(record) = newer.pop_if(|it| it.key.cmp(put.key) != later) {
                    is_hidden = record.key == put.key;
                    if !visit(record) {
                        return;
                    }
                }
                if !is_hidden && !visit(put) {
                    return;
                }
            }
            self.part = self.part_after(last.key());
        }
        newer.into_iter().rev().all(visit);
    }

    fn part_after(&self, key: &[u8]) -> Vec<Put> {
        let Some(long) = &self.long else { return Vec::new() };
        let ((companion_key, end), after) = (long.start, Bound::Excluded(key));
        let keys = if self.is_reverse { (self.keys.0, after) } else { (after, self.keys.1) };
        // While this is held, no put moves from the map to the scan.
        let guard = self.region.companion();
        let is_same = |companion: &&Companion| companion.group.key() == companion_key;
        let companion = guard.as_deref().and_then(Option::as_ref).filter(is_same);
        let mut part = part_of(&lock_unpoisoned(&long.removed), keys, self.is_reverse, end);
        // If most puts are newer, a search for a whole part would walk the rest of the map each time.
        let keys = match part.get(PART_LEN - 1).map(|last| Bound::Included(last.key())) {
            Some(last) if self.is_reverse => (last, keys.1),
            last => (keys.0, last.unwrap_or(keys.1)),
        };
        part.append(
            &mut companion.map_or_default(|it| part_of(&it.map, keys, self.is_reverse, end)),
        );
        part.sort_by(|a, b| if self.is_reverse { b.cmp(a) } else { a.cmp(b) });
        part.truncate(PART_LEN);
        part
    }
}

/// The first puts of `map` that precede the entry `end`.
fn part_of(map: &Map, keys: Keys<'_>, is_reverse: bool, end: Index) -> Vec<Put> {
    let puts = map.range::<[u8], _>(keys).filter(|put| put.index < end).cloned();
    if is_reverse { puts.rev().take(PART_LEN).collect() } else { puts.take(PART_LEN).collect() }
}
