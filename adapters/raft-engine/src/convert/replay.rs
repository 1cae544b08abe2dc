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
    file::{Batch, Block, FilePosition, Reader},
    items::{Item, Place},
};
use crate::batch::RESERVED_KEY;

/// Where an entry is stored.
#[derive(Debug)]
pub(super) struct Location {
    pub(super) block: Block,
    pub(super) place: Place,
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

#[derive(Default)]
pub(super) struct Replay {
    pub(super) rewritten: Regions,
    appended: Regions,
    /// The batches of the unfinished *atomic groups*, which are rewrites of several batches, by id.
    unfinished: HashMap<u64, Vec<Batch>>,
    /// The first append file that deletes a key or a region of the rewrite queue.
    first_deletion: Option<FilePosition>,
}

impl Replay {
    /// Applies a batch of the rewrite queue.
    pub(super) fn rewrite(&mut self, reader: &mut Reader, mut batch: Batch) -> Result<()> {
        const BEGIN: u8 = 0;
        const END: u8 = 2;
        add_fingerprints(reader, &mut batch)?;
        let group = batch.items.iter().find_map(|(id, item)| match item {
            Item::Put { key, value } if key == RESERVED_KEY && value.len() == 1 => {
                Some((*id, value[0]))
            }
            _ => None,
        });
        let Some((id, status)) = group else {
            apply_all(&mut self.rewritten, batch);
            return Ok(());
        };
        let earlier = self.unfinished.remove(&id);
        let earlier = if status == BEGIN { Some(Vec::new()) } else { earlier };
        // A purge has deleted the start of this group, so all of it is obsolete.
        let Some(mut all) = earlier else { return Ok(()) };
        all.push(batch);
        if status == END {
            all.into_iter().for_each(|batch| apply_all(&mut self.rewritten, batch));
        } else {
            self.unfinished.insert(id, all);
        }
        Ok(())
    }

    /// Applies a batch of the append queue.
    pub(super) fn append(&mut self, reader: &mut Reader, mut batch: Batch) -> Result<()> {
        let may_have_copy = |(id, item): &(u64, Item)| match (item, self.rewritten.get(id)) {
            (Item::Entries { first, places }, Some(old)) => {
                *first < old.indexes().end && old.first < first + places.len() as u64
            }
            _ => false,
        };
        if batch.items.iter().any(may_have_copy) {
            add_fingerprints(reader, &mut batch)?;
        }
        for (id, item) in batch.items {
            if let Item::Entries { first, .. } = item
                && let Some(region) = self.appended.get(&id)
                && !region.entries.is_empty()
                && first > region.indexes().end
            {
                let why = format!("region {id} lacks the entries before {first}");
                return Err(damaged(&reader.path, batch.block.offset, &why));
            }
            self.drop_rewritten(id, &item, batch.block.file);
            apply(&mut self.appended, id, item, batch.block);
        }
        Ok(())
    }

    fn drop_rewritten(&mut self, id: u64, item: &Item, file: FilePosition) {
        let Some(region) = self.rewritten.get_mut(&id) else { return };
        let has_deleted = match item {
            Item::Clean => self.rewritten.remove(&id).is_some(),
            Item::Delete { key } => region.values.remove(key).is_some(),
            Item::Compact(index) => {
                let repeats = region.compacted_in.is_some() && *index >= region.first;
                if region.compact(*index) || repeats {
                    region.compacted_in = Some(file);
                }
                false
            }
            Item::Entries { .. } | Item::Put { .. } => false,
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
    pub(super) fn count_before(&self, index: u64) -> usize {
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
    pub(super) fn compact(&mut self, index: u64) -> bool {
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
            let copy = rewritten.entry(*index).and_then(|copy| copy.place.fingerprint);
            truncates || copy.is_none() || copy != entry.place.fingerprint
        };
        let entry = self.indexes().zip(&self.entries).find(lacks_copy);
        let values = self.values.iter().filter(|(key, (value, _))| {
            rewritten.values.get(*key).is_none_or(|(copy, _)| copy != value)
        });
        let files = values.map(|(_, (_, file))| *file).chain(rewritten.compacted_in);
        files.chain(entry.map(|(_, entry)| entry.block.file)).min()
    }
}

pub(super) fn apply_all(regions: &mut Regions, Batch { block, items }: Batch) {
    items.into_iter().for_each(|(id, item)| apply(regions, id, item, block));
}

fn apply(regions: &mut Regions, id: u64, item: Item, block: Block) {
    if matches!(&item, Item::Put { key, .. } | Item::Delete { key } if key == RESERVED_KEY) {
        return;
    }
    let region = regions.entry(id).or_default();
    match item {
        Item::Entries { first, places } => {
            region.append(first, places.into_iter().map(|place| Location { block, place }))
        }
        Item::Clean => _ = regions.remove(&id),
        Item::Compact(index) => _ = region.compact(index),
        Item::Put { key, value } => _ = region.values.insert(key, (value, block.file)),
        Item::Delete { key } => _ = region.values.remove(&key),
    }
}

/// Reads the entries of a batch, and gives each its fingerprint unless they are damaged.
fn add_fingerprints(reader: &mut Reader, batch: &mut Batch) -> Result<()> {
    let Some(bytes) = reader.block(batch.block)? else { return Ok(()) };
    for (_, item) in &mut batch.items {
        if let Item::Entries { places, .. } = item {
            places.iter_mut().for_each(|it| it.fingerprint = fingerprint(payload(&bytes, it)));
        }
    }
    Ok(())
}

/// An entry of a block, whose length `Reader::block` has checked.
pub(super) fn payload<'a>(block: &'a [u8], place: &Place) -> &'a [u8] {
    &block[place.range.start as usize..place.range.end as usize]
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
            let entries = [Location { block, place: Place { range: 0..40, fingerprint } }].into();
            Region { first: 1, entries, ..Region::default() }
        };
        assert_eq!(region(5, 1).oldest_needed(&region(0, 1)), None);
        assert_eq!(region(5, 2).oldest_needed(&region(0, 1)), Some(5));
    }
}
