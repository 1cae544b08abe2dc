//! Validates the changes in a batch and applies them to a log.
//!
//! Before anything is written, [`plan`] computes the new state or rejects the batch.
//! [`index_changes`] then records the locations of its entries. Recovery calls the same two
//! functions, so a running log and a recovered one cannot interpret a batch differently. This
//! module does no I/O.

use std::borrow::Cow;

use crate::{
    batch::{
        META_LEN_MAX, META_SLOTS_MAX, OneOrMany, Op, Slot,
        change::{AppendedRun, Change, try_for_each_change},
        slots::Slots,
        state::LogState,
    },
    entry::{EntryId, INDEX_MAX, Index, Term},
    error::{Error, InvalidBatch, Result},
    group::{Effect, Version, index::EntryIndex},
    hard_state::{HardStateError, data_loss::DataLoss},
};

/// Where changes come from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    /// They get additional checks.
    Caller,
    /// A batch on disk, which has passed those checks, or one that the log builds itself.
    Log,
}

/// Returns the [update](LogState::without_slots) that the log's own `changes` make to `before`.
///
/// # Errors
/// The error for the first invalid change.
pub(super) fn plan(before: &Version, changes: &[Change]) -> Result<LogState> {
    let mut state = before.state.without_slots();
    let mut planner = Planner::new(&mut state, before, Source::Log);
    for change in changes {
        planner.change(change)?;
    }
    Ok(state)
}

/// Like [`plan`], for a caller's ops and an `effect` that starts as [`Effect::none`]. It records the
/// changes other than those of the hard state and the slots, which only the new state needs. The
/// usual Ready then has one change, which needs no allocation.
#[inline(always)]
pub(super) fn plan_ops(before: &Version, ops: &[Op<'_>], effect: &mut Effect) -> Result<()> {
    let mut planner = Planner::new(&mut effect.after, before, Source::Caller);
    try_for_each_change(
        ops,
        #[inline(always)]
        |change| {
            planner.change(&change)?;
            if !matches!(change, Change::HardState(_) | Change::Meta(..)) {
                effect.changes.push(change);
            }
            Ok(())
        },
    )
}

/// Checks that a log which may have lost a vote gives no new vote and changes no promise slot. It
/// may still follow a leader into a later term. `after` has all slots.
pub(super) fn check_promises(before: &LogState, after: &LogState) -> Result<()> {
    let votes =
        || after.hard_state.vote.is_some() && !after.hard_state.same_promise(&before.hard_state);
    if after.loss == Some(DataLoss::Vote)
        && (votes() || !after.promise_slots().eq(before.promise_slots()))
    {
        return Err(Error::HardState(HardStateError::VoteMaybeLost));
    }
    Ok(())
}

struct Planner<'a> {
    state: &'a mut LogState,
    source: Source,
    /// Runs appended by this batch, which `entry_index` does not contain yet.
    appended: OneOrMany<AppendedRun>,
    entry_index: &'a EntryIndex,
    /// The slots before the batch. `state` has those that it sets.
    old_slots: &'a Slots,
}

impl<'a> Planner<'a> {
    /// `state` is a copy of that of `before`, without its slots.
    #[inline(always)]
    fn new(state: &'a mut LogState, before: &'a Version, source: Source) -> Self {
        let (entry_index, old_slots) = (&before.index, &before.state.slots);
        Self { state, source, appended: OneOrMany::default(), entry_index, old_slots }
    }

    fn is_strict(&self) -> bool {
        self.source == Source::Caller
    }

    #[inline(always)]
    fn change(&mut self, change: &Change) -> Result<()> {
        let mut before = None;
        match change {
            Change::Entries(run) => self.entries(run)?,
            Change::Truncate(from) => before = self.truncate(*from)?,
            Change::Trim(first, prev) => before = self.trim(*first, *prev)?,
            Change::Reset(first, prev) => self.reset(*first, *prev)?,
            Change::HardState(next) if self.is_strict() => {
                let LogState { hard_state, next: end, .. } = &*self.state;
                hard_state.check_change(next, *end).map_err(Error::HardState)?;
            }
            Change::Meta(key, slot) => self.meta(*key, slot)?,
            Change::Refill(id) => self.refill(id)?,
            Change::Mark(mark) if self.is_strict() => self.mark(mark.id)?,
            Change::HardState(_) | Change::Mark(_) | Change::AcknowledgeLoss => {}
        }
        self.state.apply(change, before);
        Ok(())
    }

    /// Returns the ID of a live entry, if it is known.
    fn id(&self, index: Index) -> Option<EntryId> {
        if let Some(run) = self.appended.iter().rev().find(|run| run.first.index <= index) {
            return Some(EntryId { index, ..run.first });
        }
        // Recovery may not know where an entry is, because it scans a segment in isolation or has
        // not reached the entry's rewrite yet. The term run of an earlier entry then extends to it.
        if !self.is_strict() && !self.entry_index.covers(index, index + 1) {
            return None;
        }
        self.entry_index.id(index)
    }

    #[inline(always)]
    fn entries(&mut self, run: &AppendedRun) -> Result<()> {
        can_follow(self.state, run)?;
        let before = self.state.last_term();
        if self.is_strict() && run.first.term < before {
            return invalid(InvalidBatch::TermWentBack { before, found: run.first.term });
        }
        if self.is_strict() && (run.first.term, run.first.tag) == (Term::MAX, u64::MAX) {
            return invalid(InvalidBatch::ReservedId);
        }
        self.appended.push(*run);
        Ok(())
    }

    /// Validates a truncation and returns the ID of the last remaining entry.
    fn truncate(&mut self, from: Index) -> Result<Option<EntryId>> {
        let LogState { first, next, .. } = *self.state;
        if !(first..=next).contains(&from) {
            return invalid(InvalidBatch::OutsideWindow { index: from, first, next });
        }
        self.check_uncommitted(from)?;
        check_index(from)?;
        if from == next {
            return Ok(self.state.last);
        }
        self.appended.retain(|run| run.first.index < from);
        Ok(if from > first { self.id(from - 1) } else { None })
    }

    /// Validates a trim and returns the ID of the entry before the new first index.
    fn trim(&self, to: Index, prev: Option<EntryId>) -> Result<Option<EntryId>> {
        let LogState { first, next, .. } = *self.state;
        if to < first {
            return invalid(InvalidBatch::OutsideWindow { index: to, first, next });
        }
        let held = match to.checked_sub(1) {
            Some(before) if to > first && to <= next => self.id(before),
            _ if to == first => self.state.prev,
            _ => None,
        };
        let follows = |id: EntryId| id.index.checked_add(1) == Some(to);
        let contradicts = |id| held.is_some_and(|held| held != id);
        if self.is_strict() && prev.is_some_and(|id| !follows(id) || contradicts(id)) {
            return invalid(InvalidBatch::BadPrevious);
        }
        if let Some(mark) = self.state.mark.filter(|_| self.is_strict() && to > first) {
            check_same_entry(mark.id, held)?;
        }
        Ok(prev.or(held))
    }

    /// Checks that the log can be replayed on top of the snapshot `id`. An application may trim past
    /// its snapshots, so a gap is refused only if the current snapshot is newer.
    #[cold]
    fn mark(&self, id: EntryId) -> Result<()> {
        let LogState { first, next, prev, mark, .. } = *self.state;
        let index = id.index;
        if let Some(current) = mark.map(|mark| mark.id).filter(|current| index < current.index) {
            // The reset that completes the installation would open the gap.
            let is_installing = || {
                current.index >= next || check_same_entry(current, self.id(current.index)).is_err()
            };
            // A caller that goes back on purpose first resets the log to the older snapshot.
            let is_rolled_back = first == next && index + 1 == first;
            if index + 1 < first || !is_rolled_back && is_installing() {
                let current = current.index;
                return invalid(InvalidBatch::OutdatedSnapshot { index, current, first });
            }
        }
        check_same_entry(id, prev)?;
        check_index(index)
    }

    fn reset(&mut self, first: Index, prev: Option<EntryId>) -> Result<()> {
        if prev.is_some_and(|id| id.index.checked_add(1) != Some(first)) {
            return invalid(InvalidBatch::BadPrevious);
        }
        self.check_uncommitted(first)?;
        self.appended = OneOrMany::default();
        Ok(())
    }

    /// Checks that the log may continue at `from`. New entries would otherwise count as committed.
    fn check_uncommitted(&self, from: Index) -> Result<()> {
        let commit = self.state.hard_state.commit;
        if self.is_strict() && commit != 0 && from <= commit && from < self.state.next {
            return invalid(InvalidBatch::Committed { from, commit });
        }
        Ok(())
    }

    fn meta(&self, key: u64, slot: &Slot) -> Result<()> {
        let Self { state, old_slots, .. } = self;
        let old = old_slots.get(&key).or_else(|| state.slots.get(&key));
        let added = || state.slots.keys().filter(|key| old_slots.get(key).is_none()).count();
        let full = old.is_none() && old_slots.len() + added() >= META_SLOTS_MAX;
        let overhead = self.entry_index.active_header().mode().slot_overhead();
        if full || slot.value.len() > META_LEN_MAX + overhead {
            return invalid(InvalidBatch::Slots);
        }
        if old.is_some_and(|old| old.class != slot.class) {
            return invalid(InvalidBatch::SlotClass(key));
        }
        Ok(())
    }

    fn refill(&self, id: &EntryId) -> Result<()> {
        let inside = (self.state.first..self.state.next).contains(&id.index);
        // When a sealed segment is scanned in isolation, the IDs in older segments are unknown.
        let matches_id = self.id(id.index).map_or(!self.is_strict(), |found| found == *id);
        if inside && matches_id {
            return Ok(());
        }
        invalid(InvalidBatch::NotFaulty(id.index))
    }
}

/// Checks that `run` starts at the end of the log and does not exceed the maximum index.
pub(super) fn can_follow(state: &LogState, run: &AppendedRun) -> Result<()> {
    let found = run.first.index;
    let expected = state.next;
    if found != expected {
        return invalid(InvalidBatch::Gap { found, expected });
    }
    if INDEX_MAX.checked_sub(found).is_none_or(|remaining| remaining < run.count - 1) {
        return invalid(InvalidBatch::IndexSpace);
    }
    Ok(())
}

/// Refuses an index that no reader accepts. A batch with it would make the directory unreadable.
fn check_index(index: Index) -> Result<()> {
    if index > INDEX_MAX { invalid(InvalidBatch::IndexSpace) } else { Ok(()) }
}

/// Checks that a log which starts after the entry `prev` does not contradict the snapshot `id`.
fn check_same_entry(id: EntryId, prev: Option<EntryId>) -> Result<()> {
    // Term 0 shows nothing, and the id of a snapshot may lack the entry's tag.
    let is_other = |prev: EntryId| prev.term != id.term && prev.term.min(id.term) > 0;
    if prev.is_some_and(|prev| prev.index == id.index && is_other(prev)) {
        return invalid(InvalidBatch::ConflictingSnapshot(id.index));
    }
    Ok(())
}

fn invalid<T>(invalid: InvalidBatch) -> Result<T> {
    Err(Error::Invalid(invalid))
}

/// Fills in the ID of the preceding entry for each trim, because it is stored with the trim. If only
/// the mark has that ID, a batch that replaces the mark gets a trim that stores it.
// Inlined for the same reason as `Effect::plan`.
#[inline(always)]
pub(super) fn resolve_trims<'a, 'b>(
    ops: &'b [Op<'a>],
    before: &Version,
) -> Result<Cow<'b, [Op<'a>]>> {
    let mut resolved = Cow::Borrowed(ops);
    let mut only_in_mark = None;
    for (at, op) in ops.iter().enumerate() {
        if let Op::TrimBefore { first, .. } = *op {
            let mut effect = Effect::none(before);
            plan_ops(before, &ops[..=at], &mut effect)?;
            let prev = effect.after.prev_id();
            resolved.to_mut()[at] = Op::TrimBefore { first, prev };
        } else if let Op::SnapshotMark(mark) = op
            && before.state.prev.is_none()
        {
            only_in_mark = before.state.prev_id().filter(|prev| prev.index < mark.id.index);
        }
    }
    if let prev @ Some(_) = only_in_mark {
        resolved.to_mut().insert(0, Op::TrimBefore { first: before.state.first, prev });
    }
    Ok(resolved)
}

/// Updates the index for the batch at `offset` of the active segment. `before` is the state before
/// the batch, and [`plan`] must have accepted the changes.
pub(super) fn index_changes(
    entry_index: &mut EntryIndex,
    before: &LogState,
    changes: &[Change],
    offset: u64,
) {
    let mut first = before.first;
    let mut next = before.next;
    for change in changes {
        match change {
            Change::Entries(run) => {
                entry_index.append(run, offset);
                next = run.last().index + 1;
            }
            Change::Truncate(from) if *from < next => {
                entry_index.truncate(*from);
                entry_index.trim(first);
                next = *from;
            }
            Change::Trim(to, _) if *to >= next => {
                entry_index.trim_all(*to);
                first = *to;
                next = *to;
            }
            Change::Trim(to, _) if *to > first => {
                entry_index.trim(*to);
                first = *to;
            }
            Change::Reset(to, _) => {
                entry_index.truncate(0);
                first = *to;
                next = *to;
            }
            Change::Refill(id) => entry_index.refill(id.index, offset),
            Change::Truncate(_)
            | Change::Trim(..)
            | Change::HardState(_)
            | Change::Meta(..)
            | Change::Mark(_)
            | Change::AcknowledgeLoss => {}
        }
    }
}
