//! Applies the tail of a staged rotation to the groups' versions in the successor. This module does no
//! I/O, and takes none of the writer's locks.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use crate::{
    batch::{
        BatchHeader,
        groups::{
            GroupNumber,
            changes::{GroupChanges, decode_changes},
        },
    },
    core::registry::GroupVersions,
    cpu::prefetch::prefetch_shared,
    group::{Version, index::IndexLifetime},
    layout::SegmentId,
    read::{batch_cache::CachedBatch, published::PublishedLog},
    segment::Segment,
};

/// Finds `number` among items whose numbers ascend. Each probe misses the cache, so this uses that
/// a position is below its number by at most the count of removed groups.
fn position<T>(
    items: &[T],
    number: GroupNumber,
    number_of: impl Fn(&T) -> GroupNumber,
) -> Option<usize> {
    let last = items.len().checked_sub(1)?;
    let removed_count = number_of(&items[last]) as usize - last;
    let start = (number as usize).saturating_sub(removed_count);
    let candidates = items.get(start..=last.min(number as usize))?;
    candidates.binary_search_by_key(&number, number_of).ok().map(|at| start + at)
}

fn position_in(groups: &GroupVersions, number: GroupNumber) -> Option<usize> {
    position(groups, number, |(log, _)| log.number)
}

/// A group that has written in the tail.
pub(super) struct ReplayedGroup {
    /// `None` if the tail has created the group.
    pub(super) log: Option<Arc<PublishedLog>>,
    pub(super) version: Arc<Version>,
    /// That of `version`. The commit would wait for a cache miss to read it there.
    pub(super) seq: u64,
}

/// The effect of the batches that have been copied to the successor.
pub(super) struct Replay {
    pub(super) successor: Arc<Segment>,
    /// All groups at the sealed length.
    pub(super) sealed: GroupVersions,
    /// The oldest segment that those groups need.
    pub(super) oldest: SegmentId,
    /// In this order, the commit visits the logs about as they lie in memory.
    pub(super) groups: BTreeMap<GroupNumber, ReplayedGroup>,
    /// The batches at their old locations, and the replaced versions that may refer to them there.
    pub(super) batches: VecDeque<CachedBatch>,
    pub(super) lifetimes: Vec<IndexLifetime>,
}

impl Replay {
    pub(super) fn new(successor: Arc<Segment>, sealed: GroupVersions, oldest: SegmentId) -> Self {
        let groups = BTreeMap::new();
        Self { successor, sealed, oldest, groups, batches: VecDeque::new(), lifetimes: Vec::new() }
    }

    /// Applies a batch that was copied to `offset` of the successor.
    pub(super) fn apply(&mut self, mut batch: CachedBatch, offset: u64) {
        let bytes = batch.bytes.contiguous();
        let header = BatchHeader::peek_any(&bytes).expect("a written batch has a valid header");
        match decode_changes(&header, &bytes).expect("a written batch can be decoded") {
            GroupChanges::Writes(writes) => {
                self.prefetch(writes.iter().map(|write| write.number));
                for write in writes.iter() {
                    if let Some(created) = &write.created {
                        let empty = Version::empty(created.first, Arc::clone(&self.successor));
                        let group = ReplayedGroup { log: None, version: Arc::new(empty), seq: 0 };
                        self.groups.insert(write.number, group);
                    }
                    if write.is_destroyed {
                        self.groups.remove(&write.number);
                        continue;
                    }
                    let group = self.group(write.number);
                    group.seq = batch.seq;
                    let added = group.version_mut().add(&write.changes, batch.seq, offset);
                    added.expect("the batch was valid for this version");
                }
            }
            GroupChanges::Rewritten(rewrites) => {
                for rewrite in rewrites {
                    let version = self.group(rewrite.number()).version_mut();
                    version.record_rewrite(&rewrite.run(), offset);
                }
            }
            GroupChanges::Marker(_) => {}
        }
        let undo = std::mem::take(&mut batch.undo);
        let replaced = undo.iter().filter_map(|(_, undo)| undo.version());
        self.lifetimes.extend(replaced.map(|version| version.index.lifetime()));
        self.batches.push_back(batch);
    }

    /// Starts to load the versions that these groups are about to change or copy.
    fn prefetch(&self, numbers: impl Iterator<Item = GroupNumber>) {
        let mut copied = Vec::new();
        for number in numbers {
            match self.groups.get(&number) {
                Some(group) => prefetch_shared(&group.version),
                None => copied.push(number),
            }
        }
        let positions = copied.into_iter().filter_map(|number| position_in(&self.sealed, number));
        let versions: Vec<_> = positions.map(|at| &self.sealed[at].1).collect();
        Version::prefetch_for_rotation(versions.into_iter());
    }

    fn group(&mut self, number: GroupNumber) -> &mut ReplayedGroup {
        self.groups.entry(number).or_insert_with(|| {
            let at = position_in(&self.sealed, number).expect("only an existing group is written");
            let (log, at_seal) = &self.sealed[at];
            let mut version = Version::clone(at_seal);
            version.rotate(&self.successor);
            let log = Some(Arc::clone(log));
            ReplayedGroup { log, seq: version.seq, version: Arc::new(version) }
        })
    }
}

impl ReplayedGroup {
    fn version_mut(&mut self) -> &mut Version {
        Arc::get_mut(&mut self.version).expect("the version is not published yet")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_is_found_whichever_others_were_removed() {
        for set in 0..256_u32 {
            let numbers: Vec<GroupNumber> = (0..8).filter(|bit| set >> bit & 1 == 1).collect();
            for number in 0..12 {
                let expected = numbers.iter().position(|it| *it == number);
                assert_eq!(position(&numbers, number, |it| *it), expected, "{numbers:?}");
            }
        }
    }
}
