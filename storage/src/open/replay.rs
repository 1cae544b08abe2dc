//! The logs of all groups while the batches of a segment are replayed: what each batch means, and who lives.
//!
//! ```text
//!   State: a row for each group ─▶ batches, in their order ─▶ what was heard of promises, also behind X
//! ```
//!
//! Above: `open`, for the last segment; `chain`, for a sealed one alone. Below: `group`. Pure.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use crate::{
    batch::groups::{
        GroupNumber, IDLE_SEQS, NewGroup,
        changes::{GroupChanges, RewriteRecord},
        corruption::{CorruptGroups, GroupCorruption},
        hard_states::{self, LatestHardStates},
    },
    error::{Error, Evidence, Reason, Result},
    group::{GroupEntry, GroupList, Version, index::SegmentIndex},
    open::{batch_list::BatchRecord, index_builders::IndexBuilders, outline::SegmentOutline},
    read::batch_cache::ReplacedVersions,
    segment::Segment,
};

/// The log of each group as of a place in a segment.
#[derive(Debug)]
pub(crate) struct ReplayState {
    pub(super) segment: Arc<Segment>,
    /// That of group 0, which every directory has.
    pub(crate) group0: Version,
    pub(crate) others: BTreeMap<GroupNumber, ReplayedGroup>,
    /// Those that are corrupt.
    pub(crate) corrupt_groups: CorruptGroups,
}

/// A group that was added.
#[derive(Debug)]
pub(crate) struct ReplayedGroup {
    pub(crate) key: u64,
    pub(crate) version: Version,
}

impl ReplayState {
    /// As State of `segment` says, with the entries that stand in sealed segments: `maps`, made for `outline`.
    pub(crate) fn begin(
        outline: &SegmentOutline,
        maps: IndexBuilders,
        segment: Arc<Segment>,
    ) -> Self {
        let rows = std::iter::once(&outline.group0).chain(outline.others.values());
        let mut all = rows.zip(maps.into_builders()).map(|(row, map)| {
            let mut map = map.build(Arc::clone(&segment));
            map.trim(row.state.first);
            (row, Version { state: row.state.clone(), index: map, seq: row.last_write_seq })
        });
        let (_, own) = all.next().expect("the map of group 0 comes first");
        let others = all
            .map(|(row, version)| (row.number, ReplayedGroup { key: row.key, version }))
            .collect();
        let mut living =
            Self { segment, group0: own, others, corrupt_groups: outline.all_corrupt_groups() };
        for &number in &outline.lost.rows {
            let Some(Version { state, index: map, .. }) = living.get_mut(number) else { continue };
            // Nobody reads it. But what is there is kept.
            let (first, next) = map.sealed_bounds().unwrap_or((state.first, state.first));
            state.first = if number == 0 { first } else { state.first.min(next) };
            state.next = next;
            state.last = if state.is_empty() { None } else { map.id(next - 1) };
        }
        living
    }

    /// The log of a group; None where it does not live.
    pub(crate) fn get(&self, number: GroupNumber) -> Option<&Version> {
        match number {
            0 => Some(&self.group0),
            _ => self.others.get(&number).map(|other| &other.version),
        }
    }

    fn get_mut(&mut self, number: GroupNumber) -> Option<&mut Version> {
        match number {
            0 => Some(&mut self.group0),
            _ => self.others.get_mut(&number).map(|other| &mut other.version),
        }
    }

    /// Changes nothing where the group lives: State knows of it, and its beginning stands again behind that.
    fn create(&mut self, number: GroupNumber, created: NewGroup) {
        if !self.others.contains_key(&number) {
            let version = Version::empty(created.first, Arc::clone(&self.segment));
            self.others.insert(number, ReplayedGroup { key: created.key, version });
        }
    }

    /// The logs that a batch changes, as they are before it.
    pub(crate) fn versions_before(&self, item: &BatchRecord) -> ReplacedVersions {
        let mut replaced = ReplacedVersions::default();
        for done in item.changes.iter().flat_map(GroupChanges::per_group) {
            let empty =
                |created: &NewGroup| Version::empty(created.first, Arc::clone(&self.segment));
            let created = || done.created.as_deref().map(empty);
            if let Some(version) = self.get(done.number).cloned().or_else(created) {
                replaced.and(done.number, Arc::new(version));
            }
        }
        if let Some(GroupChanges::Rewritten(all)) = &item.changes {
            for number in all.iter().map(RewriteRecord::number) {
                if let Some(version) = self.get(number) {
                    replaced.and(number, Arc::new(version.clone()));
                }
            }
        }
        replaced
    }

    /// Applies a batch of the segment.
    ///
    /// # Errors
    /// `Corrupt` where a valid batch does not fit what came before.
    pub(crate) fn replay(&mut self, item: &BatchRecord, path: &Path) -> Result<()> {
        let deeds = match &item.changes {
            None => {
                if !item.marker {
                    // Readers look for an entry from the beginning of its row on, and not behind a gap.
                    self.versions().for_each(|version| version.index.end_row());
                }
                return Ok(());
            }
            Some(GroupChanges::Rewritten(all)) => {
                for carried in all {
                    if let Some(version) = self.get_mut(carried.number()) {
                        version.record_rewrite(&carried.run(), item.offset);
                    }
                }
                return Ok(());
            }
            Some(deeds) => deeds,
        };
        for done in deeds.per_group() {
            if let Some(created) = &done.created {
                self.create(done.number, **created);
            }
            // What stood behind P was written again, also of a group that was destroyed since.
            let (segment, offset) = (self.segment.id(), item.offset);
            let stops = |harm: &GroupCorruption| harm.segment != segment || harm.offset <= offset;
            let is_stopped = self.corrupt_groups.get(&done.number).is_some_and(stops);
            let Some(version) = self.get_mut(done.number) else { continue };
            if !is_stopped && let Err(e) = version.add(&done.changes, item.seq, offset) {
                tracing::error!(error = %e, offset, number = done.number, "a valid batch does not fit");
                if !self.segment.header.groups {
                    return Err(Error::corrupt(path, offset, Reason::Entries, Evidence::Chain));
                }
                self.corrupt_groups.insert(
                    done.number,
                    GroupCorruption { segment, offset, reason: Reason::Entries },
                );
            }
            if done.is_destroyed {
                self.others.remove(&done.number);
                self.corrupt_groups.remove(&done.number);
            }
        }
        Ok(())
    }

    /// Who lives and what was promised is as the newest head says, wherever that stands. `lost`: batches from
    /// this sequence on are lost, and nothing proves that they were not durable.
    pub(crate) fn apply_hard_states(&mut self, heard: &LatestHardStates, lost: Option<u64>) {
        self.others.retain(|number, _| heard.others.contains_key(number));
        self.corrupt_groups.retain(|number, _| *number == 0 || heard.others.contains_key(number));
        for (&number, hard_states::LiveGroup { created, .. }) in &heard.others {
            self.create(number, *created);
        }
        let others = self.others.iter_mut().zip(heard.others.values());
        let others = others
            .map(|((&number, other), member)| (number, &mut other.version, &member.hard_state));
        let own = std::iter::once((0, &mut self.group0, &heard.group0));
        for (number, Version { state, seq, .. }, promises) in own.chain(others) {
            // Had it been silent for longer, a marker would stand behind its next batch.
            let may_lose = |lost: u64| {
                lost.saturating_sub(*seq) <= IDLE_SEQS.into()
                    || heard.wrote_after_end.contains(&number)
            };
            if lost.is_some_and(may_lose) {
                // What a valid head at X says of the commit index raises nothing: what else was lost behind
                // it is not known.
                state.mark_tail_lost();
            }
            promises.copy_to(state);
        }
    }

    /// What the segment brought to each other group that it changed.
    pub(crate) fn segment_indexes(&self) -> impl Iterator<Item = (GroupNumber, SegmentIndex)> {
        let all = self.others.iter().map(|(&number, other)| (number, other.version.active_index()));
        all.filter(|(_, summary)| !summary.is_empty())
    }

    /// The logs of all groups, with their numbers.
    pub(crate) fn iter(&mut self) -> impl Iterator<Item = (GroupNumber, &mut Version)> {
        let others = self.others.iter_mut().map(|(&number, other)| (number, &mut other.version));
        std::iter::once((0, &mut self.group0)).chain(others)
    }

    pub(crate) fn versions(&mut self) -> impl Iterator<Item = &mut Version> {
        let others = self.others.values_mut().map(|other| &mut other.version);
        std::iter::once(&mut self.group0).chain(others)
    }

    /// What the writer goes on with; `next` is the number that the next group gets, where there are any.
    pub(crate) fn into_group_list(self, next: Option<GroupNumber>) -> GroupList {
        let harms = self.corrupt_groups;
        let member = |number, key, version| {
            let harm = harms.get(&number).copied();
            GroupEntry { number, key, corruption: harm, version: Arc::new(version) }
        };
        let own = member(0, 0, self.group0);
        let others = self.others.into_iter();
        let others =
            others.map(|(number, ReplayedGroup { key, version })| member(number, key, version));
        let members = std::iter::once(own).chain(others).collect();
        GroupList { groups: members, next }
    }
}

#[cfg(test)]
mod tests;
