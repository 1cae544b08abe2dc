//! Everything a log means that is not entries, and how each section of a batch changes it.
//!
//! One function, [`LogState::apply`], serves the live log and recovery alike: what a batch means is
//! said once. It is pure; where entries lie is `index`'s business.

use std::{collections::BTreeMap, sync::Arc};

use crate::{
    batch::{
        BatchHeader, Class, DecodeError, Section, Sections, Slot, SnapshotMark, change::Change,
    },
    entry::{EntryId, Index, Term},
    error::Result,
    hard_state::HardState,
};

/// What a State section holds (FORMAT.md, "State").
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogState {
    /// First index of the window.
    pub(crate) first: Index,
    /// One past the last index; equal to `first` while the window is empty.
    pub(crate) next: Index,
    /// Id of the entry just before the window, if known.
    pub(crate) prev: Option<EntryId>,
    /// Id of the last entry, while the window is not empty.
    pub(crate) last: Option<EntryId>,
    pub(crate) hard_state: HardState,
    pub(crate) slots: Arc<BTreeMap<u64, Slot>>,
    pub(crate) mark: Option<SnapshotMark>,
    pub(crate) maybe_lost: Option<Index>,
}

impl LogState {
    /// The state of a new log that begins at `first`.
    pub(crate) fn new(first: Index) -> Self {
        Self { first, next: first, ..Self::default() }
    }

    /// Whether the window holds no entry.
    pub(crate) fn is_empty(&self) -> bool {
        self.first == self.next
    }

    /// One past the last entry; 0 while there is none.
    pub(crate) fn end(&self) -> Index {
        if self.is_empty() { 0 } else { self.next }
    }

    /// Id of the last entry, or of the one before an empty window.
    pub(crate) fn last_id(&self) -> Option<EntryId> {
        if self.is_empty() { self.prev } else { self.last }
    }

    /// Term of [`Self::last_id`]; 0 where there is none.
    pub(crate) fn last_term(&self) -> Term {
        self.last_id().map_or(0, |id| id.term)
    }

    /// The lowest index that a lost batch can have touched: a committed entry is never replaced.
    pub(crate) fn first_uncommitted(&self) -> Index {
        // Commit 0 says that nothing is committed, so entry 0 may be lost as well.
        let commit = self.hard_state.commit;
        if commit == 0 { 0 } else { commit.saturating_add(1) }.max(self.first)
    }

    /// Says that bytes at the end of the log are lost, and nothing proves that they were not durable.
    pub(crate) fn mark_tail_lost(&mut self) {
        let low = self.first_uncommitted();
        self.maybe_lost = Some(self.maybe_lost.map_or(low, |older| older.min(low)));
    }

    /// Applies one change. The caller has checked that it fits. `before` is the id of the entry in
    /// front of the place where a truncation or a trim cuts, if it is known; no other change needs it.
    pub(crate) fn apply(&mut self, change: &Change, before: Option<EntryId>) {
        match change {
            Change::Entries(run) => {
                let last = run.last();
                self.last = Some(last);
                self.next = last.index + 1;
            }
            Change::Truncate(from) => {
                self.next = *from;
                self.last = before;
            }
            Change::Trim(first, _) => {
                self.first = *first;
                self.prev = before;
                self.next = self.next.max(*first);
            }
            Change::Reset(first, prev) => {
                (self.first, self.next, self.prev) = (*first, *first, *prev);
                let covered = prev.map_or(0, |id| id.index);
                self.hard_state.commit = self.hard_state.commit.max(covered);
            }
            Change::HardState(hard_state) => self.hard_state = *hard_state,
            Change::Meta(key, slot) => self.set_slot(*key, slot.clone()),
            Change::Mark(mark) => self.mark = Some(*mark),
            Change::AcknowledgeLoss => self.maybe_lost = None,
            // It brings back the bytes of an entry that is there.
            Change::Refill(_) => {}
        }
        if self.is_empty() {
            self.last = None;
        }
        if self.maybe_lost.is_some_and(|lost| lost < self.first) {
            self.maybe_lost = None;
        }
    }

    pub(crate) fn set_slot(&mut self, key: u64, slot: Slot) {
        Arc::make_mut(&mut self.slots).insert(key, slot);
    }

    /// The slots that are promises.
    pub(crate) fn promise_slots(&self) -> impl Iterator<Item = (u64, &Slot)> {
        let slots = self.slots.iter().map(|(&key, slot)| (key, slot));
        slots.filter(|(_, slot)| slot.class == Class::Promise)
    }

    /// Whether the promises of the two are the same.
    #[inline(always)]
    pub(crate) fn has_same_hard_state(&self, other: &Self) -> bool {
        self.hard_state.same_promise(&other.hard_state)
            && (Arc::ptr_eq(&self.slots, &other.slots)
                || self.promise_slots().eq(other.promise_slots()))
    }
}

/// The state that a State batch holds whose head checks, without the slots whose values do not.
pub(crate) fn decode_state_lossy(head: &BatchHeader, bytes: &[u8]) -> Option<LogState> {
    let Section::State(said) = Sections::of(head, bytes).next()?.ok()? else { return None };
    let (mut state, slots) = *said;
    for slot in slots {
        let value = slot.value(bytes).ok();
        if let Some(value) = value.filter(|found| crc32fast::hash(&found.value) == slot.crc) {
            state.set_slot(slot.key, value);
        }
    }
    Some(state)
}

/// The state that a State batch holds; None if its first section is none.
///
/// # Errors
/// `DecodeError::Malformed` where a slot has no value.
pub(crate) fn decode_state(
    head: &BatchHeader,
    bytes: &[u8],
) -> Result<Option<LogState>, DecodeError> {
    let Some(Section::State(said)) = Sections::of(head, bytes).next().transpose()? else {
        return Ok(None);
    };
    let (mut state, slots) = *said;
    for slot in slots {
        state.set_slot(slot.key, slot.value(bytes)?);
    }
    Ok(Some(state))
}
