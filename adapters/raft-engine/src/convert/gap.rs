//! Decides whether a purge explains a gap in the numbers of raft-engine's `.raftlog` files.
//!
//! A purge keeps the oldest obsolete files for reuse, and deletes the next ones if the queue would
//! otherwise exceed one and a half times the purge threshold. The kept files get other names at a
//! clean stop, and are permanent after a kill. raft-engine therefore ignores all files before the
//! last gap, also if a file was lost. Nothing records which of the two has happened.
//!
//! INVARIANT: a gap is accepted only if the number of files is the one that a purge leaves, and the
//! later files compact, replace, delete or rewrite everything in those before the gap. The queue
//! then starts after the gap, like any purged one. A gap of one file is never accepted, because
//! that is what most faults leave.

use std::{
    collections::HashMap,
    hash::{BuildHasher, RandomState},
    ops::Range,
};

use super::{
    error::Result,
    items::{self, Item},
    tail,
    view::QueueFile,
};
use crate::Config;

/// Returns how many of the sorted `files` precede a gap that a purge explains. That is 0 if there is
/// no such gap. `rewrites` are the files of the rewrite queue, and `reserved_count` files wait for
/// reuse under other names.
///
/// # Errors
/// `Io`.
pub(super) fn purged_count(
    files: &[QueueFile],
    rewrites: &[QueueFile],
    reserved_count: usize,
    config: &Config,
) -> Result<usize> {
    let mut runs = files.chunk_by(|a, b| a.0.checked_add(1) == Some(b.0)).rev();
    let (Some(live), Some(kept)) = (runs.next(), runs.next()) else { return Ok(0) };
    let missing_count = (live[0].0 - kept[kept.len() - 1].0).saturating_sub(1);
    let threshold = config.purge_threshold.0 / config.target_file_size.0.max(1);
    // A purge deletes files only to reach this number, and their reuse keeps it while the gap lasts.
    let is_at_capacity = (files.len() + reserved_count) as u64 == threshold.saturating_mul(3) / 2;
    if !config.enable_log_recycle || missing_count < 2 || !is_at_capacity {
        return Ok(0);
    }
    let earlier = &files[..files.len() - live.len()];
    let mut remains = Remains::default();
    if !replay(earlier, |region, item| remains.add(region, &item))? {
        return Ok(0);
    }
    // A batch that cannot be read here explains nothing. The conversion judges it later.
    replay(live, |region, item| remains.supersede(region, &item))?;
    replay(rewrites, |region, item| remains.rewrite(region, &item))?;
    Ok(if remains.is_empty() { earlier.len() } else { 0 })
}

/// Calls `each` for the items of the files, in order. Returns whether all of them were intact.
fn replay(files: &[QueueFile], mut each: impl FnMut(u64, Item<'_>)) -> Result<bool> {
    let mut is_intact = true;
    for (number, path) in files {
        let decode = |footer: &[u8]| items::decode(footer, &mut each).is_some();
        is_intact &= tail::read_footers(path, *number, decode)?;
    }
    Ok(is_intact)
}

/// The data of the files before a gap that nothing has made obsolete so far.
#[derive(Default)]
struct Remains {
    regions: HashMap<u64, RegionRemains>,
    hasher: RandomState,
}

#[derive(Default)]
struct RegionRemains {
    indexes: Range<u64>,
    /// The hash of each key's value.
    values: HashMap<Vec<u8>, u64>,
}

impl Remains {
    /// Applies an item of a file before the gap.
    fn add(&mut self, region: u64, item: &Item<'_>) {
        self.supersede(region, item);
        let remains = self.regions.entry(region).or_default();
        match item {
            Item::Entries(new) if remains.indexes.is_empty() => remains.indexes = new.clone(),
            Item::Entries(new) => remains.indexes.end = new.end,
            Item::Put { key, value } => {
                remains.values.insert(key.to_vec(), self.hasher.hash_one(value));
            }
            Item::Clean | Item::Compact(_) | Item::Delete { .. } => {}
        }
    }

    /// Drops what a later item of the same queue makes obsolete.
    fn supersede(&mut self, region: u64, item: &Item<'_>) {
        let Some(remains) = self.regions.get_mut(&region) else { return };
        match item {
            Item::Entries(new) => remains.indexes.end = remains.indexes.end.min(new.start),
            Item::Compact(index) => remains.indexes.start = remains.indexes.start.max(*index),
            Item::Clean => *remains = RegionRemains::default(),
            Item::Put { key, .. } | Item::Delete { key } => {
                remains.values.remove(*key);
            }
        }
    }

    /// Drops what an item of the rewrite queue has copied. That item may be older than the files.
    fn rewrite(&mut self, region: u64, item: &Item<'_>) {
        let Some(remains) = self.regions.get_mut(&region) else { return };
        match item {
            // A rewrite starts at a region's first entry, so it leaves no earlier one behind.
            Item::Entries(copied) if copied.end >= remains.indexes.end => remains.indexes = 0..0,
            Item::Put { key, value }
                if remains.values.get(*key) == Some(&self.hasher.hash_one(value)) =>
            {
                remains.values.remove(*key);
            }
            _ => {}
        }
    }

    fn is_empty(&self) -> bool {
        self.regions.values().all(|it| it.indexes.is_empty() && it.values.is_empty())
    }
}
