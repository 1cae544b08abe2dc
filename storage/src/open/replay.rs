//! Builds the index of each group from the batches of a segment, with the writer's own rules.
//!
//! ```text
//!   State, one row per group ─▶ batches in order ─▶ latest hard state from any valid header
//! ```
//!
//! `open` indexes the newest segment, and `sealed` older ones in isolation. What damage means is
//! for `assess` to decide: this module only stops at the point that it is given. Does no I/O.

use std::{collections::BTreeMap, sync::Arc};

use crate::{
    assess::effect::tail_loss,
    batch::{
        groups::{
            GroupNumber, NewGroup,
            changes::GroupChanges,
            corruption::{CorruptGroups, GroupCorruption},
            hard_states::LiveGroup,
        },
        state::LogState,
    },
    error::{Error, Evidence, Reason, Result},
    group::{
        GroupEntry, GroupList, Version,
        index::{SegmentIndex, rewritten::SegmentRelease},
    },
    hard_state::data_loss::{DataLoss, InheritedLoss},
    layout::SegmentId,
    open::{batch_list::BatchRecord, index_builders::IndexBuilders, outline::SegmentOutline},
    segment::{Segment, file::SegmentFile},
};

/// The log of every group at some point in a segment.
#[derive(Debug)]
pub(crate) struct ReplayState {
    pub(super) segment: Arc<Segment>,
    /// The existing groups. Group 0 is always one of them.
    pub(crate) groups: BTreeMap<GroupNumber, ReplayedGroup>,
    /// The groups known to be corrupt.
    pub(crate) corrupt_groups: CorruptGroups,
}

/// The key and the log of a group.
#[derive(Debug)]
pub(crate) struct ReplayedGroup {
    pub(crate) key: u64,
    pub(crate) version: Version,
}

impl ReplayState {
    /// Starts from the State of `file` and the entries of the sealed segments. `builders` must
    /// have been created from `outline`.
    pub(crate) fn begin(
        outline: &SegmentOutline,
        builders: IndexBuilders,
        file: &SegmentFile,
    ) -> Self {
        let segment = Arc::new(file.clone().into_segment(outline.group0().end()));
        let groups = outline.rows.values().zip(builders.0).map(|(row, (_, builder))| {
            let mut index = builder.build(Arc::clone(&segment));
            index.trim(row.state.first);
            let version = Version { state: row.state.clone(), index, seq: row.last_write_seq };
            (row.number, ReplayedGroup { key: row.key, version })
        });
        let groups = groups.collect();
        let mut replayed = Self { segment, groups, corrupt_groups: outline.all_corrupt_groups() };
        for &number in &outline.lost_rows {
            let Some(Version { state, index, .. }) = replayed.get_mut(number) else { continue };
            // The group's State row is lost, so take its index range from the sealed segments. The
            // group cannot be opened, but this keeps its remaining entries on disk.
            let (first, next) = index.sealed_bounds().unwrap_or((state.first, state.first));
            state.first = if number == 0 { first } else { state.first.min(next) };
            state.next = next;
            state.last = if state.is_empty() { None } else { index.id(next - 1) };
        }
        replayed
    }

    /// Returns the log of a group, or `None` if the group does not exist.
    fn get_mut(&mut self, number: GroupNumber) -> Option<&mut Version> {
        self.groups.get_mut(&number).map(|group| &mut group.version)
    }

    /// Returns the state of group 0.
    pub(super) fn group0(&self) -> &LogState {
        &self.groups[&0].version.state
    }

    /// Creates a group unless it exists. State may already list a group whose creating batch was
    /// copied into this segment.
    fn create(&mut self, number: GroupNumber, created: NewGroup) {
        self.groups.entry(number).or_insert_with(|| ReplayedGroup {
            key: created.key,
            version: Version::empty(created.first, Arc::clone(&self.segment)),
        });
    }

    /// Returns the current versions of the logs that a batch is about to change.
    pub(crate) fn versions_before(&self, item: &BatchRecord) -> Vec<(GroupNumber, Version)> {
        let changed = item.changes.iter().flat_map(GroupChanges::per_group);
        let changed = changed.map(|group| (group.number, group.created.as_deref()));
        let rewritten = match &item.changes {
            Some(GroupChanges::Rewritten(all)) => &all[..],
            _ => &[],
        };
        let empty = |created: &NewGroup| Version::empty(created.first, Arc::clone(&self.segment));
        let all = changed.chain(rewritten.iter().map(|it| (it.number(), None)));
        all.filter_map(|(number, created)| {
            let current = self.groups.get(&number).map(|group| group.version.clone());
            Some((number, current.or_else(|| created.map(empty))?))
        })
        .collect()
    }

    /// Applies a batch of the segment.
    ///
    /// # Errors
    /// `Corrupt` if the batch is inconsistent with the batches before it, and the format cannot
    /// mark its group as corrupt.
    pub(crate) fn replay(&mut self, item: &BatchRecord) -> Result<()> {
        let changes = match &item.changes {
            None if item.marker => return Ok(()),
            None => {
                // Readers scan from the start of a row and cannot cross a gap.
                self.versions().for_each(|version| version.index.end_row());
                return Ok(());
            }
            Some(GroupChanges::Rewritten(all)) => {
                for rewrite in all {
                    if let Some(version) = self.get_mut(rewrite.number()) {
                        version.record_rewrite(&rewrite.run(), item.offset);
                    }
                }
                return Ok(());
            }
            Some(changes) => changes,
        };
        for group in changes.per_group() {
            if let Some(created) = &group.created {
                self.create(group.number, **created);
            }
            // Copied batches may belong to a group that has since been removed.
            let segment = self.segment.id();
            let offset = item.offset;
            let precedes_batch = |corruption: &GroupCorruption| {
                corruption.segment != segment || corruption.offset <= offset
            };
            let is_corrupt = self.corrupt_groups.get(&group.number).is_some_and(precedes_batch);
            let Some(version) = self.get_mut(group.number) else { continue };
            if !is_corrupt && let Err(e) = version.add(&group.changes, item.seq, offset) {
                tracing::error!(
                    error = %e,
                    offset,
                    number = group.number,
                    "replay failed: batch is inconsistent with the log"
                );
                let Segment { header, path, .. } = &*self.segment;
                let reason = Reason::Entries;
                header.confine(|| Error::corrupt(path, offset, reason, Evidence::Chain))?;
                let corruption = GroupCorruption { segment, offset, reason };
                self.corrupt_groups.insert(group.number, corruption);
            }
            if group.is_destroyed {
                self.groups.remove(&group.number);
                self.corrupt_groups.remove(&group.number);
            }
        }
        Ok(())
    }

    /// Takes the set of groups and their hard state from the newest valid batch headers, including
    /// those past the end of valid data, and records what that end may have lost. A log that
    /// `is_restored` from a backup lacks all later writes, like a truncated one.
    ///
    /// # Errors
    /// `Corrupt` if a promise slot contradicts the group's other slots, which no writer and no disk
    /// fault can cause.
    pub(super) fn apply_ending(
        &mut self,
        outline: &SegmentOutline,
        is_restored: bool,
    ) -> Result<()> {
        let SegmentOutline { ending, hard_states: latest, .. } = outline;
        let exists = |number: &GroupNumber| *number == 0 || latest.others.contains_key(number);
        self.groups.retain(|number, _| exists(number));
        self.corrupt_groups.retain(|number, _| exists(number));
        for (&number, LiveGroup { created, .. }) in &latest.others {
            self.create(number, *created);
        }
        for (number, group) in &mut self.groups {
            let newest = latest.others.get(number).map_or(&latest.group0, |it| &it.hard_state);
            if let Err(e) = group.version.restore_hard_state(newest) {
                tracing::error!(error = %e, number, "replay failed: hard state is inconsistent with the log");
                let path = &self.segment.path;
                let end = ending.valid_end;
                return Err(Error::corrupt(path, end, Reason::Meaning, Evidence::Chain));
            }
            let Version { state, seq, .. } = &mut group.version;
            let loss = tail_loss(ending, latest, *number, *seq);
            let Some(loss) = loss.max(is_restored.then_some(DataLoss::Vote)) else { continue };
            state.mark_tail_lost();
            if loss == DataLoss::Vote {
                // The successor's State stores this mark. The application therefore learns that the
                // file was truncated even if the process crashes before it reads the report.
                state.record_loss(loss);
            }
        }
        Ok(())
    }

    /// Drops the references to the segments before `oldest`, whose entries a later batch removes.
    pub(super) fn release_before(&mut self, oldest: SegmentId) {
        let mut release = SegmentRelease::before(oldest);
        self.versions().for_each(|version| version.index.release_before(&mut release));
    }

    /// Adds `losses` to the records of the groups with these keys.
    pub(super) fn inherit_losses(&mut self, losses: &BTreeMap<Option<u64>, InheritedLoss>) {
        for (&number, ReplayedGroup { key, version }) in &mut self.groups {
            let Some(inherited) = losses.get(&(number != 0).then_some(*key)) else { continue };
            let state = &mut version.state;
            state.record_loss(inherited.loss);
            let from = state.maybe_lost.into_iter().chain(inherited.maybe_lost).min();
            state.maybe_lost = from.map(|from| from.max(state.first));
        }
    }

    /// Takes the segment's index for group 0 and for each other group that it changed.
    pub(crate) fn take_indexes(&mut self) -> impl Iterator<Item = (GroupNumber, SegmentIndex)> {
        let groups = std::mem::take(&mut self.groups).into_iter();
        let all = groups.map(|(number, group)| (number, group.version.active_index()));
        all.filter(|(number, index)| *number == 0 || !index.is_empty())
    }

    pub(crate) fn versions(&mut self) -> impl Iterator<Item = &mut Version> {
        self.groups.values_mut().map(|group| &mut group.version)
    }

    /// Converts the result for the writer. `next` is the next group number in a multi-group store.
    pub(crate) fn into_group_list(self, next: Option<GroupNumber>) -> GroupList {
        let groups = self.groups.into_iter().map(|(number, ReplayedGroup { key, version })| {
            let corruption = self.corrupt_groups.get(&number).copied();
            GroupEntry { number, key, corruption, version: Arc::new(version) }
        });
        GroupList { groups: groups.collect(), next }
    }
}

#[cfg(test)]
mod tests;
