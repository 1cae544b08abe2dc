//! Computes the regions from the items of raft-engine's two queues, with the same result as its
//! recovery on one thread.
//!
//! Each queue is replayed on its own, the rewrite queue first. The compactions, deletions and cleans
//! of the append queue apply to both. At the end, the append queue's data overrides the other's.
//!
//! INVARIANT: without the append files before the oldest *needed* one, a replay finds the same
//! entries and key-values.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    hash::{DefaultHasher, Hasher},
    num::NonZeroU64,
    ops::Range,
};

use super::{
    error::{Result, damaged},
    file::{Batch, Reader},
    items::{Entries, Item},
};
use crate::batch::RESERVED_KEY;

/// The position of a file among those of the rewrite queue, followed by those of the append queue.
pub(super) type FilePosition = u32;

/// Identifies the entries of one batch. Blocks compare in the order of the replay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Block {
    pub(super) file: FilePosition,
    pub(super) offset: u64,
    pub(super) len: u32,
}

/// Where an entry is stored.
#[derive(Debug)]
pub(super) struct Location {
    pub(super) block: Block,
    pub(super) place: Range<u32>,
    /// The entry's [`fingerprint`], if it is readable and both queues may have it.
    fingerprint: Option<NonZeroU64>,
}

/// The contents of a region.
#[derive(Debug, Default)]
pub(super) struct Region {
    first: u64,
    pub(super) entries: VecDeque<Location>,
    pub(super) values: BTreeMap<Vec<u8>, (Vec<u8>, FilePosition)>,
    /// For the rewrite queue: the append file with the latest compaction that drops its entries.
    compacted_in: Option<FilePosition>,
}

pub(super) type Regions = BTreeMap<u64, Region>;

/// An item that no longer depends on the bytes of its batch.
enum Change {
    Entries(u64, Vec<Location>),
    Clean,
    Compact(u64),
    Put(Vec<u8>, (Vec<u8>, FilePosition)),
    Delete(Vec<u8>),
}

#[derive(Default)]
pub(super) struct Replay {
    rewritten: Regions,
    appended: Regions,
    /// The changes of the unfinished *atomic groups*, which are rewrites of several batches, by id.
    unfinished: HashMap<u64, Vec<(u64, Change)>>,
    /// The first append file that deletes a key or a region of the rewrite queue.
    first_deletion: Option<FilePosition>,
}

impl Replay {
    /// Applies a batch of the rewrite queue.
    pub(super) fn rewrite(
        &mut self,
        reader: &mut Reader,
        block: Block,
        batch: &Batch<'_>,
    ) -> Result<()> {
        const BEGIN: u8 = 0;
        const END: u8 = 2;
        let bytes = reader.block(block.offset, block.len)?;
        let mut changes: Vec<_> = changes_of(batch, block, bytes.as_deref()).collect();
        let group = batch.items.iter().find_map(|(id, item)| match item {
            Item::Put { key: RESERVED_KEY, value: [status] } => Some((*id, *status)),
            _ => None,
        });
        if let Some((id, status)) = group {
            let earlier = self.unfinished.remove(&id);
            let earlier = if status == BEGIN { Some(Vec::new()) } else { earlier };
            // A purge has deleted the start of this group, so all of it is obsolete.
            let Some(mut all) = earlier else { return Ok(()) };
            all.append(&mut changes);
            if status != END {
                self.unfinished.insert(id, all);
                return Ok(());
            }
            changes = all;
        }
        changes.into_iter().for_each(|(id, change)| apply(&mut self.rewritten, id, change));
        Ok(())
    }

    /// Applies a batch of the append queue.
    pub(super) fn append(
        &mut self,
        reader: &mut Reader,
        block: Block,
        batch: &Batch<'_>,
    ) -> Result<()> {
        let may_have_copy = batch.items.iter().any(|(id, item)| {
            let (Item::Entries(new), Some(old)) = (item, self.rewritten.get(id)) else {
                return false;
            };
            new.indexes.start < old.indexes().end && old.first < new.indexes.end
        });
        let bytes = if may_have_copy { reader.block(block.offset, block.len)? } else { None };
        for (id, change) in changes_of(batch, block, bytes.as_deref()) {
            if let Change::Entries(first, _) = change
                && let Some(region) = self.appended.get(&id)
                && !region.entries.is_empty()
                && first > region.indexes().end
            {
                let why = format!("region {id} lacks the entries before {first}");
                return Err(damaged(&reader.path, block.offset, &why));
            }
            self.drop_rewritten(id, &change, block.file);
            apply(&mut self.appended, id, change);
        }
        Ok(())
    }

    fn drop_rewritten(&mut self, id: u64, change: &Change, file: FilePosition) {
        let Some(region) = self.rewritten.get_mut(&id) else { return };
        let has_deleted = match change {
            Change::Clean => self.rewritten.remove(&id).is_some(),
            Change::Delete(key) => region.values.remove(key).is_some(),
            Change::Compact(index) => {
                let repeats = region.compacted_in.is_some() && *index >= region.first;
                if region.compact(*index) || repeats {
                    region.compacted_in = Some(file);
                }
                false
            }
            Change::Entries(..) | Change::Put(..) => false,
        };
        if has_deleted {
            self.first_deletion.get_or_insert(file);
        }
    }

    /// Returns the regions, and the oldest append file that is needed.
    pub(super) fn finish(self) -> (Regions, Option<FilePosition>) {
        let Self { rewritten: mut regions, appended, first_deletion: mut needed, .. } = self;
        for (id, mut newer) in appended {
            let region = regions.entry(id).or_default();
            needed = needed.into_iter().chain(newer.oldest_needed(region)).min();
            if !newer.entries.is_empty() {
                region.append(newer.first, newer.entries);
            }
            region.values.append(&mut newer.values);
        }
        (regions, needed)
    }
}

impl Region {
    pub(super) fn indexes(&self) -> Range<u64> {
        self.first..self.first + self.entries.len() as u64
    }

    pub(super) fn entry(&self, index: u64) -> Option<&Location> {
        self.entries.get(usize::try_from(index.checked_sub(self.first)?).ok()?)
    }

    /// The number of entries before `index`.
    fn count_before(&self, index: u64) -> usize {
        let count = usize::try_from(index.saturating_sub(self.first)).unwrap_or(usize::MAX);
        count.min(self.entries.len())
    }

    /// Entries that do not continue the log replace all of it.
    fn append(&mut self, first: u64, entries: impl IntoIterator<Item = Location>) {
        if first < self.first || first > self.indexes().end {
            self.first = first;
        }
        self.entries.truncate(self.count_before(first));
        self.entries.extend(entries);
    }

    /// Returns whether it has dropped an entry.
    fn compact(&mut self, index: u64) -> bool {
        let count = self.count_before(index);
        self.entries.drain(..count);
        self.entries.shrink_to(4 * self.entries.len());
        self.first += count as u64;
        count > 0
    }

    /// The oldest append file without which this region would differ. After a kill, the files that
    /// wait for reuse are part of the queue again, but `rewritten` has copies of their data.
    fn oldest_needed(&self, rewritten: &Self) -> Option<FilePosition> {
        let truncates = self.indexes().end < rewritten.indexes().end;
        let lacks_copy = |(index, entry): &(u64, &Location)| {
            let copy = rewritten.entry(*index).and_then(|copy| copy.fingerprint);
            truncates || copy.is_none() || copy != entry.fingerprint
        };
        let entry = self.indexes().zip(&self.entries).find(lacks_copy);
        let values = self.values.iter().filter(|(key, (value, _))| {
            rewritten.values.get(*key).is_none_or(|(copy, _)| copy != value)
        });
        let files = values.map(|(_, (_, file))| *file).chain(rewritten.compacted_in);
        files.chain(entry.map(|(_, entry)| entry.block.file)).min()
    }
}

fn apply(regions: &mut Regions, id: u64, change: Change) {
    let region = regions.entry(id).or_default();
    match change {
        Change::Entries(first, entries) => region.append(first, entries),
        Change::Clean => _ = regions.remove(&id),
        Change::Compact(index) => _ = region.compact(index),
        Change::Put(key, value) => _ = region.values.insert(key, value),
        Change::Delete(key) => _ = region.values.remove(&key),
    }
}

/// The changes of a batch. The entries get fingerprints if there are the `bytes` of the block.
fn changes_of(
    batch: &Batch<'_>,
    block: Block,
    bytes: Option<&[u8]>,
) -> impl Iterator<Item = (u64, Change)> {
    let locate = move |place: Range<u32>| {
        let fingerprint = bytes.and_then(|bytes| fingerprint(payload(bytes, &place)));
        Location { block, place, fingerprint }
    };
    let locate_all = move |entries: &Entries<'_>| entries.places().map(locate).collect();
    batch.items.iter().filter_map(move |(id, item)| {
        let change = match item {
            Item::Put { key: RESERVED_KEY, .. } | Item::Delete { key: RESERVED_KEY } => {
                return None;
            }
            Item::Entries(entries) => Change::Entries(entries.indexes.start, locate_all(entries)),
            Item::Clean => Change::Clean,
            Item::Compact(index) => Change::Compact(*index),
            Item::Put { key, value } => Change::Put(key.to_vec(), (value.to_vec(), block.file)),
            Item::Delete { key } => Change::Delete(key.to_vec()),
        };
        Some((*id, change))
    })
}

/// An entry of a block, whose length `Reader::block` has checked.
pub(super) fn payload<'a>(block: &'a [u8], place: &Range<u32>) -> &'a [u8] {
    &block[place.start as usize..place.end as usize]
}

/// Stands for the bytes of an entry. A CRC would be the same for all that end in their own CRC.
fn fingerprint(entry: &[u8]) -> Option<NonZeroU64> {
    let mut hasher = DefaultHasher::new();
    hasher.write(entry);
    NonZeroU64::new(hasher.finish())
}

#[cfg(test)]
mod tests {
    use hardlog_effort::payloads::Payloads;

    use super::*;

    #[test]
    fn an_append_file_is_needed_if_the_rewritten_entry_only_has_the_same_crc() {
        let region = |file, id| {
            let fingerprint = fingerprint(&Payloads::colliding(1).distinct(id, 40));
            let block = Block { file, offset: 0, len: 40 };
            let entries = [Location { block, place: 0..40, fingerprint }].into();
            Region { first: 1, entries, ..Region::default() }
        };
        assert_eq!(region(5, 1).oldest_needed(&region(0, 1)), None);
        assert_eq!(region(5, 2).oldest_needed(&region(0, 1)), Some(5));
    }
}
