//! What the batches mean to one Raft group: which of them fit, what they change, which holds an entry.
//!
//! `stream` stands beside it: it knows the bytes, their order and the syncs. Neither names the other.

pub(crate) mod index;
pub(crate) mod retention;
pub(crate) mod rules;

use std::sync::Arc;

use self::{
    index::{EntryIndex, SegmentIndex},
    rules::{can_follow, index_changes, plan, resolve_trims},
};
use crate::{
    batch::{
        BatchHeader, Op,
        change::{AppendedRun, Change, Changes, changes_of_batch, changes_of_ops},
        encode, encode_vectored,
        groups::{
            GroupNumber,
            changes::{GroupChanges, decode_changes},
            corruption::GroupCorruption,
            write::{GroupOps, encode_groups},
        },
        hard_state_ops,
        state::LogState,
        validate::is_decodable,
        vectored::EncodedBatch,
    },
    entry::Index,
    error::{Error, Misfit, Result},
    segment::Segment,
};

/// One version of a group's log, as its readers see it. It never changes.
#[derive(Clone, Debug)]
pub(crate) struct Version {
    pub(crate) state: LogState,
    pub(crate) index: EntryIndex,
    /// Sequence of the group's last batch: no two states of the group have the same.
    pub(crate) seq: u64,
}

/// A group that lives in a directory, and its log now.
#[derive(Clone, Debug)]
pub(crate) struct GroupEntry {
    pub(crate) number: GroupNumber,
    /// By which programs know it; 0 for group 0.
    pub(crate) key: u64,
    /// Why nobody gets it, if it is corrupt.
    pub(crate) corruption: Option<GroupCorruption>,
    pub(crate) version: Arc<Version>,
}

/// All groups that live in a directory.
#[derive(Clone, Debug)]
pub(crate) struct GroupList {
    /// In the order of their numbers, group 0 first.
    pub(crate) groups: Vec<GroupEntry>,
    /// The number that the next group gets. None where there is a single log, and batches do not say whose
    /// they are.
    pub(crate) next: Option<GroupNumber>,
}

impl GroupList {
    /// A single log.
    pub(crate) fn single(version: Arc<Version>) -> Self {
        Self {
            groups: vec![GroupEntry { number: 0, key: 0, corruption: None, version }],
            next: None,
        }
    }
}

/// What a write needs space for, which decides how much of the ballast it may use on a full disk.
/// A batch has the greatest need of its parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SpaceClass {
    /// Hard state, metadata, a new group or an open.
    Vote,
    /// A snapshot mark, or a small trim or truncation.
    Trim,
    /// A group removal, a large trim, or a step that the log needs to delete files or stay durable.
    Reclaim,
    /// Live entries of an old segment.
    Rewrite,
    /// New entries, which use no ballast.
    Entries,
}

/// A batch that fits, not written yet. Nothing in it depends on its place.
pub(crate) struct PlannedBatch {
    pub(crate) bytes: EncodedBatch,
    /// The marker that follows the batch, if it changes hard state. Empty until the writer fills it.
    pub(crate) marker: Option<Vec<u8>>,
    pub(crate) space_class: SpaceClass,
    pub(crate) effect: Effect,
    /// What it does to other groups.
    pub(crate) others: Vec<Effect>,
    /// Bytes by which State and its marker grow or shrink. The writer computes this.
    pub(crate) growth: i64,
}

/// What a batch does to a group once it is written.
pub(crate) struct Effect {
    /// Sequence of the version that it was planned for. It fits no later one.
    pub(crate) before: u64,
    changes: Changes,
    pub(crate) after: LogState,
    /// It changes a promise.
    pub(crate) changes_hard_state: bool,
}

impl Effect {
    /// Whether the batch appends one run of entries to the group and does nothing else to it.
    pub(crate) const fn is_plain_append(&self) -> bool {
        matches!(self.changes, Changes::One(Change::Entries(_)))
    }

    pub(crate) fn drops_entries(&self) -> bool {
        let drops =
            |c: &Change| matches!(c, Change::Truncate(_) | Change::Trim(..) | Change::Reset(..));
        self.changes.iter().any(drops)
    }
}

impl PlannedBatch {
    /// Whether the batch only appends one run of entries. Planning has fully validated such a batch.
    pub(crate) const fn is_plain_append(&self) -> bool {
        self.effect.is_plain_append() && self.others.is_empty()
    }

    /// Rejects a batch that the reader could not decode.
    pub(crate) fn validate(&mut self, groups: bool) -> Result<()> {
        if is_decodable(self.bytes.prefix_mut(), groups) {
            return Ok(());
        }
        // Planning has checked everything except the range of indexes.
        Err(Error::Invalid(Misfit::IndexSpace))
    }

    /// What it does to each group.
    pub(crate) fn effects(&self) -> impl Iterator<Item = &Effect> {
        std::iter::once(&self.effect).chain(&self.others)
    }
}

/// What the ops of several groups come to as one batch. `before` are their logs now.
///
/// # Errors
/// As [`Version::plan`]: one that does not fit refuses all.
pub(crate) fn plan_groups(
    parts: &[GroupOps<'_>],
    before: &[Arc<Version>],
    max: u64,
) -> Result<PlannedBatch> {
    let mut all = Vec::with_capacity(parts.len());
    let (mut effects, mut need) = (Vec::with_capacity(parts.len()), SpaceClass::Vote);
    let mut is_told = false;
    for (part, before) in parts.iter().zip(before) {
        let ops = resolve_trims(part.ops, before)?;
        let (effect, its) = before.foresee(&ops)?;
        is_told |= effect.changes_hard_state || part.created.is_some() || part.is_destroyed;
        need = need.max(if part.is_destroyed { SpaceClass::Reclaim } else { its });
        effects.push(effect);
        all.push((part, ops));
    }
    let parts: Vec<GroupOps<'_>> =
        all.iter().map(|(part, ops)| GroupOps { ops, ..**part }).collect();
    let bytes = encode_groups(&parts, max)?;
    let vow = is_told.then(Vec::new);
    let mut effects = effects.into_iter();
    let effect = effects.next().expect("a batch is of one group at least");
    Ok(PlannedBatch {
        bytes,
        marker: vow,
        space_class: need,
        effect,
        others: effects.collect(),
        growth: 0,
    })
}

/// The same of one group, as nearly all batches are.
///
/// # Errors
/// As [`plan_groups`].
pub(crate) fn plan_single(part: GroupOps<'_>, before: &Version, max: u64) -> Result<PlannedBatch> {
    let ops = &*resolve_trims(part.ops, before)?;
    let (effect, need) = before.foresee(ops)?;
    let bytes = encode_groups(&[GroupOps { ops, ..part }], max)?;
    let vow = effect.changes_hard_state.then(Vec::new);
    Ok(PlannedBatch {
        bytes,
        marker: vow,
        space_class: need,
        effect,
        others: Vec::new(),
        growth: 0,
    })
}

/// What a batch that was written did to a group.
pub(crate) enum ReplayedChange {
    Change(Changes),
    Rewrite(AppendedRun),
}

/// Tells what a batch that was written did, of each group that it names. `many` says whether it names any.
pub(crate) fn for_each_change(
    bytes: &[u8],
    many: bool,
    mut tell: impl FnMut(GroupNumber, ReplayedChange),
) {
    let head = BatchHeader::peek_any(bytes).expect("a batch that was written");
    if !many {
        let changes = changes_of_batch(&head, bytes).expect("a batch that was planned");
        return tell(0, ReplayedChange::Change(changes));
    }
    match decode_changes(&head, bytes).expect("a batch that was planned") {
        GroupChanges::One(done) => tell(done.number, ReplayedChange::Change(done.changes)),
        GroupChanges::Many(all) => {
            all.into_iter()
                .for_each(|done| tell(done.number, ReplayedChange::Change(done.changes)));
        }
        GroupChanges::Rewritten(all) => {
            for carried in all {
                tell(carried.number(), ReplayedChange::Rewrite(carried.run()));
            }
        }
        GroupChanges::Marker(_) => {}
    }
}

impl Version {
    /// The log of a new group that begins at `first`, while `active` is written.
    pub(crate) fn empty(first: Index, active: Arc<Segment>) -> Self {
        Self { state: LogState::new(first), index: EntryIndex::new(active), seq: 0 }
    }

    /// What a caller's ops come to.
    ///
    /// # Errors
    /// `Invalid`, `HardState` where they do not fit; `TooLarge` beyond `max` bytes.
    pub(crate) fn plan(&self, ops: &[Op<'_>], max: u64) -> Result<PlannedBatch> {
        let ops = &*resolve_trims(ops, self)?;
        let (effect, need) = self.foresee(ops)?;
        let bytes = encode_vectored(ops, max)?;
        let vow = effect.changes_hard_state.then(Vec::new);
        Ok(PlannedBatch {
            bytes,
            marker: vow,
            space_class: need,
            effect,
            others: Vec::new(),
            growth: 0,
        })
    }

    /// What ops do, whose trims say where they lead.
    // Each append comes here, and many groups at once rarely.
    #[inline(always)]
    fn foresee(&self, ops: &[Op<'_>]) -> Result<(Effect, SpaceClass)> {
        let state = &self.state;
        let changes = changes_of_ops(ops);
        let after = plan(self, &changes, true)?;
        let vows = !after.has_same_hard_state(state);
        let need = if ops.iter().any(|op| matches!(op, Op::Entries(_) | Op::Refill(_))) {
            SpaceClass::Entries
        } else {
            self.need_without_entries(&after)
        };
        Ok((Effect { before: self.seq, changes, after, changes_hard_state: vows }, need))
    }

    /// A trim is large if it drops half of the entries, or all of them in the oldest segment. A log
    /// allows only a few of those, so they can have a share of the ballast to themselves.
    fn need_without_entries(&self, after: &LogState) -> SpaceClass {
        let state = &self.state;
        let (count, left) = (state.next - state.first, after.next - after.first);
        if left < count && (left <= count / 2 || self.index.releases_segment(after.first)) {
            SpaceClass::Reclaim
        } else if left < count || after.first != state.first || after.mark != state.mark {
            SpaceClass::Trim
        } else {
            SpaceClass::Vote
        }
    }

    /// The version after a batch that was planned for this one, and written at `offset` of the active
    /// segment.
    #[inline(always)]
    pub(crate) fn after(&self, effect: Effect, seq: u64, offset: u64) -> Self {
        let mut map = self.index.clone();
        index_changes(&mut map, &self.state, &effect.changes, offset);
        Self { state: effect.after, index: map, seq }
    }

    /// The content of a marker.
    pub(crate) fn hard_state_ops(&self) -> Result<Vec<u8>> {
        encode(&hard_state_ops(&self.state), u64::MAX)
    }

    /// What the index file of the active segment says, should it end here.
    pub(crate) fn active_index(&self) -> SegmentIndex {
        self.index.active_index(self.state.next)
    }

    /// What the index file of a segment says that has a successor now. The group may have written last
    /// before it.
    pub(crate) fn sealed_index(&self, segment: &Arc<Segment>) -> SegmentIndex {
        if self.is_active(segment) {
            return self.active_index();
        }
        SegmentIndex { next: self.state.next, ..SegmentIndex::default() }
    }

    /// Whether the next entries of the group stand in `segment`, as far as this version knows.
    #[inline(always)]
    pub(crate) fn is_active(&self, segment: &Arc<Segment>) -> bool {
        self.index.is_active(segment)
    }

    /// The same log with `next` for its active segment.
    pub(crate) fn in_successor(&self, next: &Arc<Segment>) -> Self {
        let mut after = self.clone();
        after.index.rotate(self.state.next, Arc::clone(next));
        if self.state.is_empty() {
            // Trimmed entries before a truncation must not keep their segment alive.
            after.index.trim(self.state.first);
        }
        after
    }

    /// The version after a batch that was written again at `offset` of the active segment.
    pub(crate) fn after_copy(&self, did: &ReplayedChange, seq: u64, offset: u64) -> Self {
        let mut after = self.clone();
        match did {
            ReplayedChange::Change(changes) => {
                after.add(changes, seq, offset).expect("a batch that was planned in this order");
            }
            ReplayedChange::Rewrite(run) => after.record_rewrite(run, offset),
        }
        after
    }

    /// Entries of the window now stand in the batch at `offset` of the active segment. The group did not write.
    pub(crate) fn record_rewrite(&mut self, run: &AppendedRun, offset: u64) {
        self.index.record_rewrite(self.state.first, run, offset);
    }

    /// Adds what a batch changes that stands at `offset` of the active segment.
    ///
    /// # Errors
    /// Where it does not fit; no entry was added then.
    pub(crate) fn add(&mut self, changes: &[Change], seq: u64, offset: u64) -> Result<()> {
        if let [appended @ Change::Entries(run)] = changes {
            // As below, for the one kind of which recovery meets some hundred thousand.
            can_follow(&self.state, run)?;
            self.index.append(run, offset);
            self.state.apply(appended, None);
        } else {
            let after = plan(self, changes, false)?;
            index_changes(&mut self.index, &self.state, changes, offset);
            self.state = after;
        }
        self.seq = seq;
        Ok(())
    }
}
