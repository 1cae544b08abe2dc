//! The logical state of a Raft group: validates batches, applies them and indexes their entries.
//!
//! The physical side (bytes, write order and syncs) is in `stream`. Neither module depends on the
//! other.

pub(crate) mod format;
pub(crate) mod index;
pub(crate) mod retention;
pub(crate) mod rules;
pub(crate) mod undo;

use std::{borrow::Cow, ops::Deref, sync::Arc};

use smallvec::SmallVec;

use self::{
    format::ReplayedChange,
    index::{EntryIndex, SegmentIndex},
    rules::{can_follow, index_changes, plan, plan_ops, resolve_trims},
};
pub(crate) use crate::space::SpaceClass;
use crate::{
    batch::{
        Op,
        change::{AppendedRun, Change, Changes, changes_of_ops},
        groups::{
            GroupNumber,
            corruption::GroupCorruption,
            slot_bytes_of, state_bytes_of,
            write::{GroupOps, encode_groups},
        },
        hard_state::GroupHardState,
        state::LogState,
        vectored::EncodedBatch,
    },
    entry::Index,
    envelope::BlockCompressor,
    error::Result,
    segment::{Segment, header::BATCH_LEN_MAX},
};

/// A view of a group's log, as readers see it. It does not change while anyone holds a reference.
#[derive(Clone, Debug)]
pub(crate) struct Version {
    pub(crate) state: LogState,
    pub(crate) index: EntryIndex,
    /// Sequence number of the group's last batch. It differs for every logical state of the group.
    pub(crate) seq: u64,
}

/// An existing group and the current version of its log.
#[derive(Clone, Debug)]
pub(crate) struct GroupEntry {
    pub(crate) number: GroupNumber,
    /// The application's ID for the group. 0 for group 0.
    pub(crate) key: u64,
    /// Set if the group is corrupt and cannot be opened.
    pub(crate) corruption: Option<GroupCorruption>,
    pub(crate) version: Arc<Version>,
}

/// All groups in a directory.
#[derive(Clone, Debug)]
pub(crate) struct GroupList {
    /// Sorted by group number, starting with group 0.
    pub(crate) groups: Vec<GroupEntry>,
    /// The number to assign to the next group. `None` in a single-log store, whose batches have no
    /// group numbers.
    pub(crate) next: Option<GroupNumber>,
}

impl GroupList {
    /// Creates the list for a single-log store.
    pub(crate) fn single(version: Arc<Version>) -> Self {
        Self {
            groups: vec![GroupEntry { number: 0, key: 0, corruption: None, version }],
            next: None,
        }
    }
}

/// A validated and encoded batch that has not been written. It does not depend on its file offset.
pub(crate) struct PlannedBatch {
    pub(crate) bytes: EncodedBatch,
    /// The marker that follows the batch, if it changes hard state. Planning leaves the vector
    /// empty, and the writer encodes the marker under its lock.
    pub(crate) marker: Option<Vec<u8>>,
    pub(crate) space_class: SpaceClass,
    /// The effect on each group.
    pub(crate) effects: SmallVec<Effect, 1>,
    /// Bytes by which State and its marker grow or shrink.
    pub(crate) growth: i64,
}

/// The change that a batch makes to one group once it is written.
pub(crate) struct Effect {
    /// Sequence number of the version that the batch was planned against. The effect must not be
    /// applied to any other version.
    pub(crate) before: u64,
    /// The batch's changes, apart from those of the hard state and the slots.
    changes: Changes,
    /// The [update](LogState::without_slots) of the group's state. If it changes the hard state, it has
    /// all slots, for the marker.
    pub(crate) after: LogState,
    /// Whether the batch changes the term, the vote or a `Class::Promise` slot.
    pub(crate) changes_hard_state: bool,
}

impl Effect {
    /// Returns whether a marker must follow `part`, which has this effect. A reader can infer that.
    #[inline(always)]
    pub(crate) const fn needs_marker(&self, part: &GroupOps<'_>) -> bool {
        self.changes_hard_state || part.created.is_some() || part.is_destroyed
    }

    /// The effect of no operations.
    #[inline(always)]
    fn none(before: &Version) -> Self {
        let after = before.state.without_slots();
        Self { before: before.seq, changes: Changes::default(), after, changes_hard_state: false }
    }

    /// Adds operations that have been through `resolve_trims`, and returns their space class.
    // Inlined because every append calls this. An effect is too large to be returned by value.
    #[inline(always)]
    fn plan(&mut self, before: &Version, ops: &[Op<'_>]) -> Result<SpaceClass> {
        plan_ops(before, ops, self)?;
        self.changes_hard_state = !before.state.has_same_hard_state(&self.after);
        if self.changes_hard_state {
            let mut set = std::mem::replace(&mut self.after.slots, before.state.slots.clone());
            self.after.slots.take_from(&mut set);
            rules::check_promises(&before.state, &self.after)?;
        }
        let has_payload = |op: &Op<'_>| {
            matches!(op, Op::Entries(_) | Op::Refill(_) | Op::Stored(_) | Op::StoredRefill(_))
        };
        if ops.iter().any(has_payload) {
            return Ok(SpaceClass::Entries);
        }
        Ok(before.class_without_entries(&self.after))
    }

    /// Whether the batch appends one run of entries to the group, and changes at most its hard state
    /// and its slots beside that.
    pub(crate) fn is_plain_append(&self) -> bool {
        matches!(self.changes[..], [Change::Entries(_)])
    }

    /// Whether [`undo::Undo::Ends`] can revert this effect on the version `before`.
    #[inline(always)]
    fn moves_only_the_ends(&self, before: &Version) -> bool {
        self.changes.iter().all(|change| match change {
            Change::Entries(run) => before.index.continues_last_run(run.first),
            Change::Trim(to, _) => *to < before.state.next && before.index.trims_only_spans(*to),
            _ => false,
        }) && self.after.slots.keys().all(|key| before.state.slots.get(key).is_some())
    }

    /// The stored length of the payloads that the batch appends to the group.
    pub(crate) fn payload_len(&self) -> u64 {
        let len = |change: &Change| if let Change::Entries(run) = change { run.bytes } else { 0 };
        self.changes.iter().map(len).sum()
    }

    pub(crate) fn drops_entries(&self) -> bool {
        let drops =
            |c: &Change| matches!(c, Change::Truncate(_) | Change::Trim(..) | Change::Reset(..));
        self.changes.iter().any(drops)
    }
}

impl PlannedBatch {
    /// A batch that has yet to be planned. It is too large to be moved for each write.
    #[inline(always)]
    pub(crate) fn new() -> Self {
        let (bytes, effects) = (EncodedBatch::default(), SmallVec::new());
        Self { bytes, marker: None, space_class: SpaceClass::Vote, effects, growth: 0 }
    }

    /// Whether the batch is a plain append to each of its groups, and adds none.
    #[inline(always)]
    pub(crate) fn is_plain_append(&self) -> bool {
        self.growth == 0 && self.effects.iter().all(Effect::is_plain_append)
    }

    /// Validates and encodes one batch, in place of any earlier plan. `versions` yields the current
    /// version of each part's group.
    ///
    /// # Errors
    /// `Invalid` or `HardState` if any operation is not allowed in its group's version. `TooLarge` if
    /// the batch exceeds `max` bytes.
    // Inlined because every append calls this. An append to one group allocates only the bytes.
    #[inline(always)]
    pub(crate) fn plan(
        &mut self,
        parts: &[GroupOps<'_>],
        versions: impl IntoIterator<Item: Deref<Target = Arc<Version>>>,
        (max, compressor): (u64, Option<&BlockCompressor>),
    ) -> Result<()> {
        (self.marker, self.space_class, self.growth) = (None, SpaceClass::Vote, 0);
        self.effects.clear();
        self.effects.reserve_exact(parts.len());
        let mut with_trims = Vec::new();
        for (at, (part, before)) in parts.iter().zip(versions).enumerate() {
            let ops = resolve_trims(part.ops, &before)?;
            let effect = self.effects.push_mut(Effect::none(&before));
            let class = effect.plan(&before, &ops)?;
            if effect.needs_marker(part) {
                self.marker = Some(Vec::new());
            }
            let class = match parts {
                _ if part.is_destroyed => SpaceClass::Reclaim,
                // A program may trim only after it has acknowledged a torn write. Many groups would
                // use up the room of the trims, so this applies only to the default log.
                [GroupOps { ops: [Op::AcknowledgeLoss], number: 0, .. }] => SpaceClass::Trim,
                _ => class,
            };
            self.space_class = self.space_class.max(class);
            self.growth += state_growth(part, &before.state, &effect.after);
            if let Cow::Owned(ops) = ops {
                with_trims.push((at, ops));
            }
        }
        let mut parts = Cow::Borrowed(parts);
        for (at, ops) in &with_trims {
            parts.to_mut()[*at].ops = ops;
        }
        self.encode(&parts, max, compressor)
    }

    /// Encodes the batch, and completes each appended run with what a replay will find.
    #[inline(always)]
    fn encode(
        &mut self,
        parts: &[GroupOps<'_>],
        max: u64,
        compressor: Option<&BlockCompressor>,
    ) -> Result<()> {
        self.bytes = encode_groups(parts, max, compressor)?;
        let mut locate = self.bytes.places.run_locator(&self.bytes.copied);
        for (part, effect) in parts.iter().zip(&mut self.effects) {
            for change in effect.changes.iter_mut() {
                if let Change::Entries(run) = change {
                    locate(part.number, run);
                }
            }
        }
        Ok(())
    }
}

/// Encodes a batch that truncates a group's entries and appends them again. Unlike a caller's batch,
/// it may truncate committed entries.
///
/// # Errors
/// As [`PlannedBatch::plan`].
pub(crate) fn plan_relocation(part: &GroupOps<'_>, before: &Version) -> Result<PlannedBatch> {
    let changes = changes_of_ops(part.ops);
    let after = plan(before, &changes)?;
    let mut batch = PlannedBatch { space_class: SpaceClass::Rewrite, ..PlannedBatch::new() };
    batch.effects.push(Effect { before: before.seq, changes, after, changes_hard_state: false });
    let compressor = before.index.active_header().encoding.compressor_for_copies();
    batch.encode(std::slice::from_ref(part), BATCH_LEN_MAX, compressor.as_ref())?;
    Ok(batch)
}

/// The bytes by which `part` makes State and its marker grow.
#[inline(always)]
fn state_growth(part: &GroupOps<'_>, before: &LogState, update: &LogState) -> i64 {
    let bytes_of = |slot| slot_bytes_of(slot).cast_signed();
    let growth = |(key, slot)| bytes_of(slot) - before.slots.get(key).map_or(0, bytes_of);
    let growth = update.slots.iter().map(growth).sum();
    match (part.created.is_some(), part.is_destroyed) {
        (false, false) => growth,
        (true, false) => growth + state_bytes_of(before).cast_signed(),
        (false, true) => -state_bytes_of(before).cast_signed(),
        (true, true) => 0,
    }
}

impl Version {
    /// Creates the empty log of a new group, starting at index `first`.
    pub(crate) fn empty(first: Index, active: Arc<Segment>) -> Self {
        Self { state: LogState::new(first), index: EntryIndex::new(active), seq: 0 }
    }

    /// Drops all entries, as a trim does, and with them the references to all segments but `active`.
    pub(crate) fn clear(&mut self, active: &Arc<Segment>) {
        self.state.prev = self.state.last_id();
        self.state.last = None;
        self.state.first = self.state.next;
        self.index = EntryIndex::new(Arc::clone(active));
    }

    /// Returns the space class of a batch that appends no entries and results in the state `after`.
    ///
    /// A trim is large if it drops half of the entries, or all of them in the oldest segment. Only
    /// a few large trims are possible before the log is empty, so a share of the ballast can be set
    /// aside for them.
    fn class_without_entries(&self, after: &LogState) -> SpaceClass {
        let state = &self.state;
        let count = state.next - state.first;
        let left = after.next - after.first;
        if left < count && (left <= count / 2 || self.index.releases_segment(after.first)) {
            SpaceClass::Reclaim
        } else if left < count || after.first != state.first || after.mark != state.mark {
            SpaceClass::Trim
        } else {
            SpaceClass::Vote
        }
    }

    /// Applies a batch that was planned against this version and written at `offset` of the active
    /// segment. This takes the new state out of `effect`.
    #[inline(always)]
    pub(crate) fn apply(&mut self, effect: &mut Effect, seq: u64, offset: u64) {
        debug_assert_eq!(effect.before, self.seq, "the batch was planned against another version");
        index_changes(&mut self.index, &self.state, &effect.changes, offset);
        self.state.take_from(&mut effect.after);
        self.seq = seq;
    }

    /// Returns the index of the active segment, as if it were sealed now.
    pub(crate) fn active_index(&self) -> SegmentIndex {
        self.index.active_index(self.state.next)
    }

    /// Returns the group's index for a segment that has just been sealed. It is empty if the group
    /// last wrote to an earlier segment.
    pub(crate) fn sealed_index(&self, segment: &Arc<Segment>) -> SegmentIndex {
        if self.is_active(segment) {
            return self.active_index();
        }
        SegmentIndex { next: self.state.next, ..SegmentIndex::default() }
    }

    /// Returns whether `segment` is the active segment of this version.
    #[inline(always)]
    pub(crate) fn is_active(&self, segment: &Arc<Segment>) -> bool {
        self.index.is_active(segment)
    }

    /// Makes `next` the active segment.
    pub(crate) fn rotate(&mut self, next: &Arc<Segment>) {
        self.index.rotate(self.state.next, Arc::clone(next));
        if self.state.is_empty() {
            // Trimmed entries before a truncation must not keep their segment alive.
            self.index.trim(self.state.first);
        }
    }

    /// Returns the version after a batch that was copied to `offset` of the active segment.
    pub(crate) fn after_copy(&self, change: &ReplayedChange, seq: u64, offset: u64) -> Self {
        let mut after = self.clone();
        match change {
            ReplayedChange::Change(changes) => {
                after.add(changes, seq, offset).expect("the batch was valid for this version");
            }
            ReplayedChange::Rewrite(run) => after.record_rewrite(run, offset),
        }
        after
    }

    /// Records that the batch at `offset` of the active segment rewrote live entries. This is not a
    /// write by the group, so `seq` is unchanged.
    pub(crate) fn record_rewrite(&mut self, run: &AppendedRun, offset: u64) {
        self.index.record_rewrite(self.state.first..self.state.next, run, offset);
    }

    /// Replaces the term, the vote and the promise slots with the values that `newest` has.
    ///
    /// # Errors
    /// If no batch could have written one of those slots. The version is then unchanged.
    pub(crate) fn restore_hard_state(&mut self, newest: &GroupHardState) -> Result<()> {
        let changed =
            newest.slots.iter().filter(|(key, slot)| self.state.slots.get(key) != Some(slot));
        let changes: Vec<Change> =
            changed.map(|(&key, slot)| Change::Meta(key, slot.clone())).collect();
        if !changes.is_empty() {
            plan(self, &changes)?;
        }
        newest.copy_to(&mut self.state);
        Ok(())
    }

    /// Applies the changes of the batch at `offset` of the active segment.
    ///
    /// # Errors
    /// If a change is invalid for this version. The version is then unchanged.
    pub(crate) fn add(&mut self, changes: &[Change], seq: u64, offset: u64) -> Result<()> {
        if let [appended @ Change::Entries(run)] = changes {
            // Fast path for plain appends, of which recovery replays hundreds of thousands.
            can_follow(&self.state, run)?;
            self.index.append(run, offset);
            self.state.apply(appended, None);
        } else {
            let mut update = plan(self, changes)?;
            index_changes(&mut self.index, &self.state, changes, offset);
            self.state.take_from(&mut update);
        }
        self.seq = seq;
        Ok(())
    }
}
