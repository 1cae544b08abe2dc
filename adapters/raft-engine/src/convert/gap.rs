//! Decides whether a purge explains a gap in the numbers of raft-engine's `.raftlog` files.
//!
//! A purge keeps the oldest obsolete files for reuse, and deletes the next ones if the queue would
//! otherwise exceed its *capacity*, one and a half times the purge threshold. The kept files get
//! other names at a clean stop, and are permanent after a kill. raft-engine therefore ignores all
//! files before the last gap, also if a file was lost. Nothing records which of the two has happened.
//!
//! A gap is accepted if the later files compact, replace, delete or rewrite everything before it.
//! But a purge may also have deleted the very record that made some data obsolete, such as the last
//! compaction of an idle region. Such data counts as obsolete if the queue has exceeded its capacity,
//! and the files show that the application purges.
//!
//! INVARIANT: the files before a gap are deleted only if all their data is known to be obsolete.
//! No deletion makes a later attempt refuse a gap that was accepted, or delete more.

use std::{
    collections::HashMap,
    hash::{BuildHasher, RandomState},
    ops::Range,
};

use super::{
    error::{Result, SourceError},
    file::{QueueFile, Reader},
    items::Item,
    progress::Progress,
};
use crate::Config;

/// The position of the first file after the last gap, or 0 if there is none.
pub(super) fn last_run_start(files: &[QueueFile]) -> usize {
    let is_gap = |pair: &[QueueFile]| pair[0].number.checked_add(1) != Some(pair[1].number);
    files.windows(2).rposition(is_gap).map_or(0, |before| before + 1)
}

/// The error for the gap before the file at position `next`.
pub(super) fn refusal(files: &[QueueFile], next: usize) -> SourceError {
    SourceError::NotInOrder { file: files[next - 1].path.clone(), next: files[next].path.clone() }
}

/// The unneeded `.raftlog` files that a conversion may delete.
pub(super) enum Deletable {
    All,
    /// The files before the gap may hold live data.
    AfterGap,
    /// The next attempt needs the files on both sides to judge the gap in the same way. If the
    /// missing files return, for example from a `spill-dir`, raft-engine needs the later ones too.
    Nothing,
}

/// The data of the files before a gap that nothing has made obsolete so far.
#[derive(Default)]
pub(super) struct Remains {
    regions: HashMap<u64, RegionRemains>,
    hasher: RandomState,
    /// Whether a part of those files is unreadable.
    is_incomplete: bool,
    /// Whether the last of them has format 1, which a purge never keeps for reuse.
    ends_in_format_1: bool,
    /// Whether the later files have a compaction, and whether the rewrite queue has any item.
    has_compacted: bool,
    has_rewritten: bool,
}

#[derive(Default)]
struct RegionRemains {
    indexes: Range<u64>,
    /// The hash of each key's value.
    values: HashMap<Vec<u8>, u64>,
    /// The hashes of the differing values that the rewrite queue has for those keys.
    rewritten_values: HashMap<Vec<u8>, u64>,
    /// The end of the entries that the rewrite queue has.
    rewritten_end: u64,
}

impl Remains {
    /// Reads the files before a gap.
    ///
    /// # Errors
    /// `Io`.
    pub(super) fn read(files: &[QueueFile], progress: &mut Progress) -> Result<Self> {
        let mut remains = Self::default();
        let mut footer = Vec::new();
        for file in files {
            progress.advance(1);
            let mut reader = match Reader::open(file, false) {
                Err(SourceError::Unreadable(_)) => {
                    remains.is_incomplete = true;
                    continue;
                }
                opened => opened?,
            };
            while let Some(batch) = reader.next_batch(&mut footer)? {
                batch.items.iter().for_each(|(region, item)| remains.add(*region, item));
            }
            remains.is_incomplete |= !reader.is_at_end();
            remains.ends_in_format_1 = reader.signature == 0;
        }
        Ok(remains)
    }

    fn add(&mut self, region: u64, item: &Item<'_>) {
        let remains = self.regions.entry(region).or_default();
        remains.supersede(item);
        match item {
            Item::Entries(new) if remains.indexes.is_empty() => {
                remains.indexes = new.indexes.clone();
            }
            Item::Entries(new) => remains.indexes.end = new.indexes.end,
            Item::Put { key, value } => {
                remains.values.insert(key.to_vec(), self.hasher.hash_one(value));
            }
            Item::Clean | Item::Compact(_) | Item::Delete { .. } => {}
        }
    }

    /// Drops what an item after the gap makes obsolete.
    pub(super) fn supersede(&mut self, region: u64, item: &Item<'_>) {
        self.has_compacted |= matches!(item, Item::Compact(_));
        if let Some(remains) = self.regions.get_mut(&region) {
            remains.supersede(item);
        }
    }

    /// Drops what an item of the rewrite queue has copied. That item may be older than the files.
    pub(super) fn rewrite(&mut self, region: u64, item: &Item<'_>) {
        self.has_rewritten = true;
        let Some(remains) = self.regions.get_mut(&region) else { return };
        match item {
            // A rewrite starts at a region's first entry, so it leaves no earlier one behind.
            Item::Entries(copied) => remains.rewritten_end = copied.indexes.end,
            Item::Put { key, value }
                if remains.values.get(*key) == Some(&self.hasher.hash_one(value)) =>
            {
                remains.values.remove(*key);
            }
            Item::Put { key, value } if remains.values.contains_key(*key) => {
                remains.rewritten_values.insert(key.to_vec(), self.hasher.hash_one(value));
            }
            _ => {}
        }
    }

    /// Judges the last gap in `files`, if any, after all other items.
    ///
    /// # Errors
    /// `NotInOrder`, `Io`.
    pub(super) fn judge(mut self, files: &[QueueFile], config: &Config) -> Result<Deletable> {
        let next = last_run_start(files);
        if next == 0 {
            return Ok(Deletable::All);
        }
        if self.ends_in_format_1 {
            return Err(refusal(files, next));
        }
        // Two directories can have a file of the same number.
        let missing_count = (files[next].number - files[next - 1].number).checked_sub(1);
        let missing_count = missing_count.ok_or_else(|| refusal(files, next))?;
        self.regions.retain(|_, remains| !remains.is_empty());
        let first = files[next].path.display();
        let missing = files[next - 1].number + 1..=files[next].number - 1;
        let threshold = config.purge_threshold.0 / config.target_file_size.0.max(1);
        let capacity = threshold.saturating_mul(3) / 2;
        let kept = &files[last_run_start(&files[..next])..next];
        let span = files[files.len() - 1].number - kept[0].number;
        let has_overflowed = (kept.len() as u64) < capacity && span >= capacity;
        let fits_config = config.enable_log_recycle && has_overflowed;
        if self.regions.is_empty() && !self.is_incomplete {
            tracing::warn!(
                %first,
                ?missing,
                "ignoring the obsolete files before a gap, as raft-engine does; if the missing \
                 files were not purged, but lost or left in a spill-dir, any region may lack \
                 entries or votes, so replace the node"
            );
            return Ok(if fits_config { Deletable::All } else { Deletable::Nothing });
        }
        let has_purged = self.has_rewritten || files[0].number > 1;
        // A first purge that rewrites nothing leaves no trace. It is assumed only if no vote can be
        // at stake, and if the loss of one file does not explain the gap.
        let has_keys = self.is_incomplete || self.regions.values().any(|it| !it.values.is_empty());
        let is_first_purge = self.has_compacted && !has_keys && missing_count > 1;
        let deletable = if fits_config && has_purged {
            Deletable::AfterGap
        } else if fits_config && is_first_purge || self.is_replaced_by_rewrites(&files[..next])? {
            Deletable::Nothing
        } else {
            return Err(refusal(files, next));
        };
        tracing::warn!(
            %first,
            ?missing,
            regions = ?self.regions.keys(),
            "ignoring the purged files before this one, as raft-engine does; if a file was lost \
             or left in a spill-dir instead, these and other regions may lack data, so replace the \
             node"
        );
        Ok(deletable)
    }

    /// Whether only keys remain, and the rewrite queue has newer values for all. A value is known to
    /// be newer if the `stale` files are the whole history up to the gap, and have never held it.
    fn is_replaced_by_rewrites(&self, stale: &[QueueFile]) -> Result<bool> {
        let is_whole = stale[0].number == 1 && last_run_start(stale) == 0 && !self.is_incomplete;
        let is_rewritten = |it: &RegionRemains| {
            !it.has_entries() && it.values.keys().all(|key| it.rewritten_values.contains_key(key))
        };
        if !is_whole || !self.regions.values().all(is_rewritten) {
            return Ok(false);
        }
        let is_original = |(region, item): &(u64, Item<'_>)| match (self.regions.get(region), item)
        {
            (Some(remains), Item::Put { key, value }) if remains.values.contains_key(*key) => {
                remains.rewritten_values[*key] == self.hasher.hash_one(value)
            }
            _ => false,
        };
        let mut footer = Vec::new();
        for file in stale {
            let mut reader = Reader::open(file, false)?;
            while let Some(batch) = reader.next_batch(&mut footer)? {
                if batch.items.iter().any(is_original) {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }
}

impl RegionRemains {
    fn supersede(&mut self, item: &Item<'_>) {
        match item {
            Item::Entries(new) => self.indexes.end = self.indexes.end.min(new.indexes.start),
            Item::Compact(index) => self.indexes.start = self.indexes.start.max(*index),
            Item::Clean => *self = Self::default(),
            Item::Put { key, .. } | Item::Delete { key } => {
                self.values.remove(*key);
            }
        }
    }

    fn is_empty(&self) -> bool {
        self.values.is_empty() && !self.has_entries()
    }

    fn has_entries(&self) -> bool {
        self.indexes.start.max(self.rewritten_end) < self.indexes.end
    }
}
