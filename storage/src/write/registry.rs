//! The groups of a directory, as the writer knows them: who lives, and who wrote since the last marker.
//!
//! ```text
//!   key ──▶ number ──▶ log: its newest version says when the group wrote last
//!                        ╰─▶ links in batches, lists in markers, rows in State
//! ```
//!
//! A single log is group 0 alone. It has no number for another one, and says nothing of itself.
//!
//! Above: `write`, whose lock guards it. Below: `read::published`, the codec of groups.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::{Arc, Weak},
};

use crate::{
    batch::groups::{
        GroupNumber, NewGroup, SharedState,
        corruption::GroupCorruption,
        seq_distance,
        summary::{MarkerSummary, encode},
        write::GroupOps,
    },
    error::{Damage, Evidence, Reason},
    fs::Dir,
    group::{Effect, GroupEntry, GroupList, Version},
    layout::{SegmentId, group_snapshot_name, segment_name},
    read::published::{PublishedLog, ReadShared},
    segment::Segment,
};

/// Held by the handle of a log: while it lives, nobody else gets one.
pub(crate) type HandleToken = Arc<()>;

/// A group that lives.
#[derive(Debug)]
pub(crate) struct RegisteredGroup {
    pub(crate) key: u64,
    pub(crate) log: Arc<PublishedLog>,
    /// Why nobody gets its handle, if it is corrupt.
    pub(crate) corruption: Option<GroupCorruption>,
    owner: Weak<()>,
}

/// All groups that live.
#[derive(Debug)]
pub(crate) struct GroupRegistry {
    /// In the order of their numbers. Group 0 is always there.
    living: BTreeMap<GroupNumber, RegisteredGroup>,
    /// Those that were added.
    keys: BTreeMap<u64, GroupNumber>,
    /// The number that the next one gets; None where there is a single log.
    next: Option<GroupNumber>,
    /// Files before this segment may go, as the newest State says and its marker.
    oldest: SegmentId,
    /// Sequence of the last marker, and the groups that wrote since.
    marker: u64,
    wrote: Vec<GroupNumber>,
    /// Where the next batch behind that marker began.
    marked_at: Option<u64>,
}

impl GroupRegistry {
    pub(super) fn new(roster: GroupList, memory: &Arc<ReadShared>, oldest: SegmentId) -> Self {
        let GroupList { groups: members, next } = roster;
        let living =
            members.into_iter().map(|GroupEntry { number, key, corruption: harm, version }| {
                let log = Arc::new(PublishedLog::new(number, Arc::clone(memory), version));
                (number, RegisteredGroup { key, log, corruption: harm, owner: Weak::new() })
            });
        let living: BTreeMap<_, _> = living.collect();
        let added = living.iter().filter(|(number, _)| **number != 0);
        let keys = added.map(|(&number, living)| (living.key, number)).collect();
        Self { living, keys, next, oldest, marker: 0, wrote: Vec::new(), marked_at: None }
    }

    /// Whether batches say whose they are.
    pub(crate) const fn is_multi_group(&self) -> bool {
        self.next.is_some()
    }

    /// Says whether the next segment is one of many groups.
    pub(super) const fn enable_groups(&mut self, many: bool) {
        self.next = if many { Some(1) } else { None };
    }

    /// The number of groups, including group 0.
    pub(super) fn count(&self) -> u32 {
        u32::try_from(self.living.len()).unwrap_or(u32::MAX)
    }

    /// The log that every directory has.
    pub(super) fn group0(&self) -> &Arc<PublishedLog> {
        &self.living[&0].log
    }

    /// The logs of all groups, in the order of their numbers.
    pub(crate) fn logs(&self) -> impl Iterator<Item = &Arc<PublishedLog>> {
        self.living.values().map(|living| &living.log)
    }

    /// All groups, in the order of their numbers.
    pub(crate) fn all(&self) -> impl Iterator<Item = &RegisteredGroup> {
        self.living.values()
    }

    /// Why nobody gets the handle of a group, if it is corrupt. `chain` are the files in use under `root`.
    pub(crate) fn damage(
        &self,
        number: GroupNumber,
        (root, chain): (&Path, &[Arc<Segment>]),
    ) -> Option<Damage> {
        let RegisteredGroup { key, log, corruption: harm, .. } = self.living.get(&number)?;
        let GroupCorruption { segment, offset, reason } = (*harm)?;
        let (file, evidence) = match (reason, log.version().state.mark) {
            (Reason::MissingSnapshot, Some(mark)) => {
                let name = group_snapshot_name(number, mark.id.index, mark.id.term);
                (root.join(Dir::Snapshots.name()).join(name), Evidence::Marked)
            }
            _ => {
                let is_kept = reason == Reason::MissingSegment
                    || chain.iter().any(|kept| kept.id() == segment);
                let dir = if is_kept { Dir::Root } else { Dir::Quarantine };
                (root.join(dir.name()).join(segment_name(segment)), Evidence::Noted)
            }
        };
        let group = (number != 0).then_some(*key);
        let (indexes, is_untold) = (None, false);
        Some(Damage { file, offset, indexes, reason, evidence, group, is_unattributed: is_untold })
    }

    /// The log of a group that lives.
    pub(crate) fn log(&self, number: GroupNumber) -> Option<&Arc<PublishedLog>> {
        self.living.get(&number).map(|living| &living.log)
    }

    /// The logs of the groups from this number on.
    pub(super) fn logs_from(
        &self,
        number: GroupNumber,
    ) -> impl Iterator<Item = &Arc<PublishedLog>> {
        self.living.range(number..).map(|(_, living)| &living.log)
    }

    /// The number of the group with this key.
    pub(crate) fn find(&self, key: u64) -> Option<GroupNumber> {
        self.keys.get(&key).copied()
    }

    /// A handle on a group that lives. None while somebody has one.
    pub(crate) fn acquire(
        &mut self,
        number: GroupNumber,
    ) -> Option<(Arc<PublishedLog>, HandleToken)> {
        let living = self.living.get_mut(&number)?;
        if living.owner.strong_count() > 0 {
            return None;
        }
        let owner = HandleToken::default();
        living.owner = Arc::downgrade(&owner);
        Some((Arc::clone(&living.log), owner))
    }

    /// Numbers for so many groups that are to be created, the first of them. None where there are no more.
    pub(crate) fn allocate_numbers(&mut self, count: usize) -> Option<GroupNumber> {
        let first = self.next?;
        self.next = Some(first.checked_add(GroupNumber::try_from(count).ok()?)?);
        Some(first)
    }

    /// The marker behind the batch of this sequence; `batch` is what that does, unless it was there before.
    pub(super) fn marker(&self, seq: u64, batch: &[(&GroupOps<'_>, &Effect)]) -> Vec<u8> {
        let now: BTreeSet<GroupNumber> = batch.iter().map(|(part, _)| part.number).collect();
        let before = self.wrote.iter().filter(|number| !now.contains(number));
        let before = before.filter_map(|number| {
            Some((*number, seq_distance(seq, self.living.get(number)?.log.seq())))
        });
        let parts = || batch.iter().map(|(part, _)| *part);
        let promises =
            batch.iter().filter(|(part, effect)| effect.changes_hard_state && !part.is_destroyed);
        encode(&MarkerSummary {
            since: Some(self.marker),
            shared: self.shared(),
            writers: before.chain(now.iter().map(|&number| (number, 0))).collect(),
            created: parts().filter_map(|part| Some((part.number, part.created?))).collect(),
            destroyed: parts().filter(|part| part.is_destroyed).map(|part| part.number).collect(),
            hard_states: promises.map(|(part, effect)| (part.number, &effect.after)).collect(),
        })
    }

    fn shared(&self) -> SharedState {
        SharedState { next_group: self.next.unwrap_or_default(), oldest_segment: self.oldest }
    }

    /// A marker of this sequence was written.
    pub(super) fn record_marker(&mut self, seq: u64) {
        self.marker = seq;
        self.wrote.clear();
        self.marked_at = None;
    }

    /// Whether a marker is due behind the batch at `end`, since much was written after the last. If a page rots
    /// then, the marker says of which groups.
    pub(super) fn is_marker_due(&mut self, end: u64) -> bool {
        const FAR: u64 = 1 << 20;
        let from = *self.marked_at.get_or_insert(end);
        // A lower place is one of another segment, whose marker comes first.
        end.saturating_sub(from) >= FAR
    }

    /// Records that a group wrote a batch. `before` is its previous version.
    pub(super) fn record_write(&mut self, number: GroupNumber, before: &Version) {
        if self.is_multi_group() && before.seq <= self.marker {
            self.wrote.push(number);
        }
    }

    /// A group was created.
    pub(super) fn add(&mut self, log: &Arc<PublishedLog>, created: NewGroup) {
        let (key, log, harm) = (created.key, Arc::clone(log), None);
        let number = log.number;
        let living = RegisteredGroup { key, log, corruption: harm, owner: Weak::new() };
        self.living.insert(number, living);
        self.keys.insert(key, number);
    }

    /// A group was destroyed.
    pub(super) fn remove(&mut self, number: GroupNumber) {
        if let Some(gone) = self.living.remove(&number) {
            self.keys.remove(&gone.key);
        }
    }

    /// What the next State records for all groups. It retains the segments from `kept` on even if
    /// they hold no live entry. None for a single log.
    pub(super) fn next_shared(&self, kept: SegmentId) -> Option<SharedState> {
        let logs = self.logs().filter_map(|log| log.version().index.oldest());
        let oldest = logs.fold(kept, SegmentId::min);
        Some(SharedState { next_group: self.next?, oldest_segment: oldest })
    }

    /// A segment was begun whose State says this, and whose marker has this sequence.
    pub(super) fn record_new_segment(&mut self, shared: SharedState, seq: u64) {
        self.oldest = shared.oldest_segment;
        self.record_marker(seq);
    }
}
